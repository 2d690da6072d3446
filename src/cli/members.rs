//! The commands `invite`, `node list`, `node tickets` and `node admit`.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use cellfs_base::{duration, named_cells};
use cellfs_cell::members::commands::{AdmitCommand, InviteCommand, MemberRole, MembersCommand};
use cellfs_cell::members::tickets::{ListTicketsCommand, RevokeTicketCommand};
use cellfs_cell::volumes::admission::describe_admission;
use cellfs_cell::volumes::commands::ListVolumesCommand;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use clap::Args;

use super::args::{OutputArgs, StateArgs};
use super::output::{
    TextTable, format_time, note_names, print_json_list, print_line, print_note, short_id,
};
use super::paths::{lexical, quoted};
use super::volume_paths::require_folder;

pub(super) fn list(args: &OutputArgs) -> CommandResult<()> {
    let members = args.call(&MembersCommand)?;
    if args.json {
        return print_json_list("members", &members);
    }
    TextTable::new(&members)
        .column("NODE", |row| short_id(&row.node))
        .column("NAME", |row| &row.name)
        .column("STATE", |row| match (row.read_only, row.surplus) {
            (true, true) => format!("{} (read-only, surplus)", row.state),
            (true, false) => format!("{} (read-only)", row.state),
            (false, true) => format!("{} (surplus)", row.state),
            (false, false) => row.state.to_string(),
        })
        .optional("ROLE", |row| row.role)
        .optional("SINCE", |row| {
            (row.since != 0).then(|| format_time(row.since))
        })
        .optional("ADDRESS", |row| row.addr.as_ref())
        .optional("CODE", |row| row.code.as_ref())
        .print()?;
    for member in members.iter().filter(|m| m.surplus) {
        print_line(format!(
            "{} joined with a ticket that was already used up; to remove the node: cellfs node forget {}",
            member.name,
            short_id(&member.node)
        ))?;
    }
    Ok(())
}

#[derive(Debug, Args)]
pub(super) struct InviteArgs {
    /// The folder to share; refused if its cell has anything else, because a ticket opens the whole cell
    #[arg(value_name = "FOLDER")]
    path: Option<PathBuf>,
    /// How many nodes may join with the ticket
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// Lifetime of the ticket: 30s, 10min, 24h, 7d
    #[arg(long, value_name = "DURATION", default_value = "24h")]
    expires: String,
    /// Print only the token, for `--join HOST --token TOKEN`
    #[arg(long)]
    token: bool,
    /// What the nodes may change: files, members and settings (admin), only files (writer), or nothing (reader)
    /// [default: admin, and writer in a named cell]
    #[arg(long, value_name = "ROLE")]
    role: Option<MemberRole>,
    /// The same as --role reader
    #[arg(long, conflicts_with = "role")]
    read_only: bool,
    #[command(flatten)]
    state: StateArgs,
}

pub(super) fn invite(args: &InviteArgs) -> CommandResult<()> {
    let expires_s = duration::parse_lifetime(&args.expires).map_err(|why| {
        CommandError::usage(format!("--expires {}: {why}", args.expires))
            .hint("for example: --expires 30min, --expires 24h, --expires 7d")
    })?;
    let mut client = args.state.connect()?;
    if let Some(path) = &args.path {
        refuse_wider_ticket(&mut client, path)?;
    }
    let state = args.state.dir();
    let role = match args.role {
        _ if args.read_only => MemberRole::Reader,
        Some(role) => role,
        None if named_cells::is_named(&state) => MemberRole::Writer,
        None => MemberRole::Admin,
    };
    let opening = describe_opening(&mut client, role)?;
    let ticket = client.call(&InviteCommand {
        role,
        uses: args.uses,
        expires_s,
        only_token: args.token,
    })?;
    print_line(ticket)?;
    print_note(opening);
    if io::stdout().is_terminal() && !args.token {
        let dir = named_cells::name_of(&state)
            .map_or_else(|| "DIR".to_owned(), |name| format!("~/{name}"));
        print_note(format!(
            "Treat this ticket like a password. On the other machine, run: cellfs mount {dir} --join TICKET"
        ));
        if !named_cells::is_named(&state) {
            print_note(
                "To give another person only one folder, make a cell for it: cellfs mount DIR --cell NAME",
            );
        }
    }
    Ok(())
}

/// Fails unless `path` shows all that a ticket of its cell opens.
fn refuse_wider_ticket(client: &mut ControlClient, path: &Path) -> CommandResult<()> {
    let (volume, inner) = require_folder(client, path)?;
    let is_named = |name: &str| {
        volume
            .as_ref()
            .is_some_and(|volume| volume.as_str() == name)
    };
    let mut others = client.call(&ListVolumesCommand)?;
    others.retain(|other| !other.removed && !is_named(&other.name));

    let mut excess = Vec::new();
    if !inner.is_root() {
        excess.push("the rest of its folder".to_owned());
    }
    excess.extend(
        others
            .iter()
            .map(|other| format!("the volume {}", other.shown_name())),
    );
    if excess.is_empty() {
        return Ok(());
    }

    let what = format!(
        "a ticket would open more than {}: also {}",
        quoted(&lexical(path)),
        excess.join(", ")
    );
    Err(CommandError::refused(what).hint(
        "to share only this, copy it to a directory DIR outside your folders, and run \
         `cellfs mount DIR --adopt --cell NAME` and `cellfs invite --cell NAME`. \
         For a machine that may have everything, run `cellfs invite` without a path",
    ))
}

/// Says which folders a new member gets, and what it may do.
fn describe_opening(client: &mut ControlClient, role: MemberRole) -> CommandResult<String> {
    let volumes = client.call(&ListVolumesCommand)?;
    let mounts = client.call(&StatusCommand)?.mounts;
    Ok(describe_admission(role, &volumes, &mounts))
}

#[derive(Debug, Args)]
pub(super) struct AdmitArgs {
    /// The pairing code shown by `cellfs node list`
    code: String,
    #[command(flatten)]
    state: StateArgs,
}

pub(super) fn admit(args: AdmitArgs) -> CommandResult<()> {
    let opening = describe_opening(&mut args.state.connect()?, MemberRole::Admin)?;
    let member = args.state.call(&AdmitCommand { code: args.code })?;
    print_note(opening);
    print_line(format!("admitted {} ({})", member.node, member.name))
}

#[derive(Debug, Args)]
pub(super) struct TicketsArgs {
    /// Make all members refuse this ticket; nodes that have joined with it stay
    #[arg(long, value_name = "ID|TICKET")]
    revoke: Option<String>,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn tickets(args: TicketsArgs) -> CommandResult<()> {
    let report = match args.revoke {
        Some(ticket) => args.show.call(&RevokeTicketCommand { ticket })?,
        None => args.show.call(&ListTicketsCommand)?,
    };
    note_names(
        "these members accept the ticket until they reconnect",
        &report.unreached,
    );
    args.show.print(&report, |report| {
        TextTable::new(&report.tickets)
            .column("ID", |row| &row.id)
            .column("STATE", |row| &row.state)
            .column("ROLE", |row| row.role)
            .column("USES", |row| {
                format!("{} of {}", row.used_by.len(), row.uses)
            })
            .column("EXPIRES", |row| format_time(row.expires))
            .column("ISSUER", |row| &row.issuer)
            .optional("USED BY", |row| {
                (!row.used_by.is_empty()).then(|| row.used_by.join(", "))
            })
            .print_or("no tickets")
    })
}
