//! The command `cellfs node forget`, and its report on what a node leaves behind.

use cellfs_cell::members::commands::MemberEntry;
use cellfs_control::failure::CommandResult;
use cellfs_handover::forget::{ForgetNodesCommand, ForgetReport};
use clap::Args;

use super::args::OutputArgs;
use super::leave::{print_cut_off, print_losses, require_yes};
use super::output::{format_time, note_names, print_line, print_note, short_id};

#[derive(Debug, Args)]
pub(super) struct ForgetArgs {
    /// The id, id prefix or name of each node
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    /// Also remove its mirrors and replace the secret; does not ask, and waits for no voter
    #[arg(long)]
    stolen: bool,
    /// Take back a member that the removed node has itself removed
    #[arg(long, value_name = "NODE")]
    readmit: Vec<String>,
    /// Do not ask, even if content is lost with the node
    #[arg(short, long)]
    yes: bool,
    /// Remove a voter even if the others cannot replace it; `cellfs order --recover` must follow
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    show: OutputArgs,
}

/// Removes other nodes. Needs a confirmation if content or a path is lost with them.
pub(super) fn run(args: ForgetArgs) -> CommandResult<()> {
    let state = &args.show.state;
    let mut loses_something = false;
    for node in &args.nodes {
        loses_something |= print_losses(state, Some(node.clone()))?;
        loses_something |= print_cut_off(state, Some(node.clone()))?;
    }
    // A stolen machine is lost in any case.
    if loses_something && !args.yes && !args.stolen {
        require_yes(
            "Forget the node anyway?",
            "the node is still a member",
            "--yes",
        )?;
    }

    let command = ForgetNodesCommand {
        nodes: args.nodes,
        force: args.force,
        stolen: args.stolen,
        readmit: args.readmit,
    };
    let report = state.call(&command)?;
    args.show.print(&report, |report| {
        for member in &report.forgotten {
            print_line(format!("forgot {} ({})", member.node, member.name))?;
        }
        for member in &report.readmitted {
            print_line(format!("readmitted {} ({})", member.node, member.name))?;
        }
        if !report.readmitted.is_empty() {
            print_note(
                "Every member that had accepted the earlier revocation now reports a dispute, and can be a readmitted one. \
                 Run `cellfs status` on each member, and repeat `cellfs node forget` where it is red.",
            );
        }
        if let Some(secret) = &report.new_secret {
            print_line(format!("new secret: {}", secret.0))?;
        }
        note_what_ends(report);
        note_what_stays(report, command.stolen);
        Ok(())
    })
}

fn note_what_ends(report: &ForgetReport) {
    let revoked = report
        .tickets
        .iter()
        .filter(|ticket| ticket.state.has_ended());
    note_names(
        "these tickets admit nobody any more",
        &Vec::from_iter(revoked.map(|ticket| ticket.id.clone())),
    );
    note_names(
        "these tokens were created on it, and stop working",
        &report.void_tokens,
    );
    let keys = report.void_keys.iter().map(|key| {
        format!(
            "{} of {}",
            key.key.fingerprint,
            key.token.as_deref().unwrap_or_default()
        )
    });
    note_names("these SSH keys stop working", &Vec::from_iter(keys));

    for mirror in report.mirrors.iter().filter(|mirror| mirror.removed) {
        print_note(format!(
            "the mirror {} was set up on it, and is removed. If the server is yours, change its credentials, and run `cellfs mirror add` again",
            mirror.url
        ));
    }
    if report.new_secret.is_some() {
        print_note("put the new secret into the settings of all nodes; it is not shown again");
    }
    if !report.voters.is_empty() {
        print_note(
            "it was a voter. The other voters fill its seat; without a majority of them, run: cellfs order --recover",
        );
    }
}

fn note_members(title: &str, members: &[MemberEntry], verb: &str) {
    if !members.is_empty() {
        print_note(title);
    }
    for member in members {
        print_note(format!(
            "  {} ({}), {verb} {}",
            member.name,
            short_id(&member.node),
            format_time(member.since)
        ));
    }
}

fn note_what_stays(report: &ForgetReport, is_stolen: bool) {
    let title = "these machines were admitted by it or with a ticket that it had, and stay. To remove one: cellfs node forget NODE";
    note_members(title, &report.admitted, "joined");
    note_members(
        "it had forgotten these machines, which stay out:",
        &report.forgotten_by_them,
        "forgotten",
    );

    for ticket in report
        .tickets
        .iter()
        .filter(|ticket| !ticket.state.has_ended())
    {
        print_note(format!(
            "Warning: it has joined with a ticket that still admits nodes. To prevent that: cellfs node tickets --revoke {}",
            ticket.id
        ));
    }
    if report.secret_is_valid {
        print_note(
            "Warning: whoever holds the cell's secret can join again as a new node. To prevent that: \
             cellfs node secret replace",
        );
    }
    for mirror in report.mirrors.iter().filter(|mirror| !mirror.removed) {
        print_note(format!(
            "Warning: it has the credentials of the mirror {}. Change them on that server, and run `cellfs mirror add` again",
            mirror.url
        ));
    }
    if is_stolen {
        let title = "these tokens keep working. If the machine had one of them, run `cellfs token remove NAME`";
        note_names(title, &report.other_tokens);
        print_note(
            "the machine keeps the files that it had, so change the passwords and keys among them",
        );
    }
    note_names(
        "Warning: these members have not heard yet, and trust it until they meet one that has",
        &report.unreached,
    );
}
