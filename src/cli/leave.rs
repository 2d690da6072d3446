//! The command `leave`, the progress of a handover, which `drain` shows too, and the losses, which `forget` shows too.

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use cellfs_base::readable::{format_bytes, format_count};
use cellfs_cell::members::commands::{MembersCommand, MembershipState};
use cellfs_cell::members::secret::HasSecretCommand;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_handover::commands::{CutOffCommand, HandoverCommand, LeaveCommand, LossesCommand};
use cellfs_handover::leave::LAST_MEMBER;
use cellfs_handover::reports::HandoverProgress;
use cellfs_health::commands::StatusCommand;
use clap::Args;

use super::args::StateArgs;
use super::export::in_place::{NodeExport, export_folders};
use super::output::{can_ask, confirm, print_note, sanitize};
use super::paths::quoted;
use super::umount::{pin_state, stop_node};

/// The time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Asks a question on the terminal, and fails unless the answer is yes. Without a terminal, names the flag that answers it.
pub(super) fn require_yes(question: &str, otherwise: &str, flag: &str) -> CommandResult<()> {
    if !can_ask() {
        let what = format!("there is no terminal to confirm on; {otherwise}");
        return Err(CommandError::failed(what).hint(format!("to go on anyway, add {flag}")));
    }
    if confirm(question) {
        Ok(())
    } else {
        Err(CommandError::failed(format!("not confirmed; {otherwise}")))
    }
}

fn describe_progress(progress: Option<&HandoverProgress>) -> String {
    let Some(progress) = progress else {
        return "waiting for the node to answer".to_owned();
    };
    let volumes = format_count(progress.volumes, "volume", "volumes");
    let copies = format_count(progress.files, "copy", "copies");
    let bytes = format_bytes(progress.bytes);
    let mut line = match (progress.files, progress.volumes) {
        (0, 0) => "checking what is left".to_owned(),
        (0, _) => format!("handing over the commits of {volumes}"),
        _ => format!("handing over: {copies} ({bytes}) left"),
    };
    if let Some(obstacle) = progress.obstacles.first() {
        line += &format!("; waiting for {obstacle}");
    }
    line
}

/// Runs `wait`, and meanwhile prints the progress of a node's handover.
pub(super) fn show_progress_during<T>(
    state: &StateArgs,
    node: Option<String>,
    wait: impl FnOnce() -> CommandResult<T>,
) -> CommandResult<T> {
    let (running, ended) = sync_channel::<()>(0);
    let state = state.clone();
    let question = HandoverCommand { node };
    // The command does not wait for this thread, whose question may wait for a silent node.
    std::thread::spawn(move || {
        let has_ended = |within| ended.recv_timeout(within) != Err(RecvTimeoutError::Timeout);
        while !has_ended(PROGRESS_INTERVAL) {
            if let Ok(progress) = state.call(&question)
                && !has_ended(Duration::ZERO)
            {
                print_note(describe_progress(progress.as_ref()));
            }
        }
    });
    let result = wait();
    drop(running);
    result
}

/// Prints what only a node has. Returns whether anything is lost with it.
pub(super) fn print_losses(state: &StateArgs, node: Option<String>) -> CommandResult<bool> {
    let report = state.call(&LossesCommand { node })?;
    if !report.lost.is_empty() {
        let name = &report.name;
        print_note(format!(
            "Warning: this content is lost with {name}, because no other reachable member has it:"
        ));
    }
    for line in &report.lost {
        print_note(format!("  {line}"));
    }
    if report.more > 0 {
        print_note(format!("  and {} more", report.more));
    }
    if !report.restore_commands.is_empty() {
        print_note(
            "Unless the lost content turns up, go back to the last whole versions on a remaining member:",
        );
    }
    for command in &report.restore_commands {
        print_note(format!("  {command}"));
    }
    if !report.left_with_one_copy.is_empty() {
        let name = &report.name;
        print_note(format!(
            "Warning: without {name}, only one reachable member keeps this content:"
        ));
        for line in &report.left_with_one_copy {
            print_note(format!("  {line}"));
        }
        print_note("For a second copy, let another member run with --keep all.");
    }
    for line in &report.doubts {
        print_note(format!("Note: {line}"));
    }
    Ok(!report.lost.is_empty())
}

/// Prints the members that are reached only through a node. Returns whether there are any.
pub(super) fn print_cut_off(state: &StateArgs, node: Option<String>) -> CommandResult<bool> {
    let subject = node.clone().unwrap_or_else(|| "this node".to_owned());
    let names = state.call(&CutOffCommand { node })?;
    if !names.is_empty() {
        print_note(format!(
            "Warning: the only path to {} leads through {subject}, so the cell falls apart. \
             To prevent that, add a member that both sides reach",
            names.join(", ")
        ));
    }
    Ok(!names.is_empty())
}

#[derive(Debug, Args)]
pub(super) struct LeaveArgs {
    /// Leave at once, even as the last member; lists the content that is lost
    #[arg(long)]
    force: bool,
    /// First turn each mounted folder into plain files, and leave only if that succeeds
    #[arg(long)]
    export: bool,
    /// Do not ask if other members lose their only path to each other, or if --export leaves out a volume
    #[arg(short, long)]
    yes: bool,
    /// Print the result of --export as JSON
    #[arg(long, requires = "export")]
    json: bool,
    #[command(flatten)]
    state: StateArgs,
}

/// Returns what to export before the node leaves, if the flag or the user's answer asks for that.
fn choose_export(args: &LeaveArgs, state: &Path) -> CommandResult<Option<NodeExport>> {
    if !args.export && !can_ask() {
        return Ok(None);
    }
    let plan = match NodeExport::plan(state) {
        // A node that is broken must still be able to go.
        Err(failure) if !args.export => {
            print_note(format!("Warning: cannot list the folders: {failure}"));
            return Ok(None);
        }
        plan => plan?,
    };
    plan.omissions.iter().for_each(print_note);

    if !args.export {
        let dirs = Vec::from_iter(
            plan.folders
                .iter()
                .map(|folder| sanitize(&quoted(&folder.dir))),
        );
        let question = format!(
            "The files in {} will be gone from there.\nKeep them there as plain files?",
            dirs.join(", ")
        );
        if dirs.is_empty() || !confirm(&question) {
            return Ok(None);
        }
    }
    if !plan.omissions.is_empty() && !args.yes {
        require_yes(
            "Leave without the files of unmounted volumes?",
            "this node is still a member",
            "--yes",
        )?;
    }
    Ok(Some(plan))
}

/// Leaves the cell. On a terminal, the last member asks first, and every member offers to export its folders.
pub(super) fn leave(args: &LeaveArgs) -> CommandResult<()> {
    let state = &args.state;
    let dir = args.state.dir();
    let mut force = args.force;
    let members = state.call(&MembersCommand)?;
    let current = members
        .iter()
        .filter(|node| node.state == MembershipState::Member);
    // A node that was forgotten lists only the others as members.
    let own = state.call(&StatusCommand)?.node;
    let is_last = current.map(|member| &member.node).eq([&own]);
    if is_last && !force && can_ask() {
        let question = format!("Warning: {LAST_MEMBER}.\nEnd the cell?");
        require_yes(&question, "this node is still a member", "--force")?;
        force = true;
    }
    // A node that is no member, or is broken, must still be able to go.
    let cuts_off = print_cut_off(state, None).unwrap_or(false);
    if cuts_off && !force && !args.yes {
        require_yes("Leave anyway?", "this node is still a member", "--yes")?;
    }
    if force
        && !is_last
        && let Err(failure) = print_losses(state, None)
    {
        print_note(format!(
            "Warning: cannot list the content that is lost: {failure}"
        ));
    }

    if is_last && !force && args.export {
        // The node would refuse only after the export.
        let hint = "`cellfs node leave --export --force` confirms; `cellfs umount --all --export` keeps the cell";
        return Err(CommandError::failed(LAST_MEMBER).hint(hint));
    }
    let export = choose_export(args, &dir)?;
    if let Some(plan) = &export {
        export_folders(&dir, &plan.folders, args.json)
            .inspect_err(|_| print_note("This node is still a member."))?;
    }
    let exported = export.map(|plan| plan.folders).unwrap_or_default();

    let state = &pin_state(dir.clone());
    let status = state.call(&StatusCommand)?;
    // A node that is no member has no answer.
    let has_secret = state.call(&HasSecretCommand).unwrap_or(false);
    let is_exported = |volume: &str| {
        exported
            .iter()
            .any(|folder| folder.volume.as_str() == volume)
    };
    let unexported = status
        .volumes
        .iter()
        .filter(|entry| !is_exported(&entry.name));
    let local_paths: u64 = unexported.map(|entry| entry.local).sum();
    stop_node(state, |client| {
        if force {
            client.call(&LeaveCommand { force })
        } else {
            show_progress_during(state, None, || client.call(&LeaveCommand { force }))
        }
    })
    .inspect_err(|_| {
        if !exported.is_empty() {
            print_note("The export is complete. Only `cellfs node leave` remains to be repeated.");
        }
    })?;
    print_note("This node has left the cell.");
    if has_secret && !is_last {
        print_note(format!(
            "its files, its key and the cell's secret stay on this disk. Before you give the machine away, run on a \
             member: `cellfs node forget {}` and `cellfs node secret replace`",
            status.node
        ));
    }
    if local_paths > 0 && !force {
        print_note(format!(
            "no other member has this node's {}; `cellfs volume export` copies them out of {}",
            format_count(local_paths, "local path", "local paths"),
            dir.display()
        ));
    }
    if force && !is_last {
        print_note(format!(
            "members that were out of reach may not hear of this. If one still lists this node, run there: \
             cellfs node forget {}",
            status.node
        ));
    }
    if !is_last && !exported.is_empty() {
        print_note(format!(
            "its copy of the history stays in {}. The plain files do not need it; remove that directory before you \
             start a new cell here",
            dir.display()
        ));
    } else if !exported.is_empty() {
        print_note(format!(
            "the last member left, so the cell has ended. Its history stays in {} until you remove that directory",
            dir.display()
        ));
    } else if is_last {
        print_note(format!(
            "the last member left, so the cell has ended. `cellfs volume export DIR` still writes its files to a \
             directory. To start a new cell with the same files, \
             remove {} and mount again",
            dir.join("cell").display()
        ));
    }
    Ok(())
}
