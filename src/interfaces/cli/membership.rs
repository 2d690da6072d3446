//! The command-line side of `cellfs invite`, and of `--join` while the node is running.

use std::io::{self, Write};

use super::args::InviteArgs;
use super::output::{CommandOutput, sanitize};
use super::paths::lexical;
use crate::base::config::NodeOptions;
use crate::base::{duration, pasted};
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::wire::{ControlRequest, InviteRequest, ReadOnlyTicket};

pub(super) fn invite(args: &InviteArgs) -> CommandResult<()> {
    let expires_s = duration::parse(&args.expires).map_err(|why| {
        CommandError::usage(format!("--expires {}: {why}", args.expires))
            .hint("for example: --expires 30m, --expires 24h, --expires 7d")
    })?;
    let request = InviteRequest {
        uses: args.uses,
        expires_s,
        only_token: args.token,
    };
    let mut client = ControlClient::connect(&args.state.dir())?;
    if !args.read_only {
        return CommandOutput::new().line(client.invite(request)?);
    }
    let issued: ReadOnlyTicket = client.call(ControlRequest::InviteReadOnly(request))?;
    if !issued.outdated.is_empty() {
        print_note(&format!(
            "these members refuse connections of read-only members until they are upgraded: {}",
            issued.outdated.join(", ")
        ));
    }
    CommandOutput::new().line(issued.ticket)
}

/// Passes `--join` to the running node, if there is one.
///
/// Returns true if that node also serves the requested folder, so nothing is left to start.
pub(super) fn reconnect_running_node(options: &NodeOptions) -> CommandResult<bool> {
    let Some(mut client) = ControlClient::try_connect(&options.state)? else {
        return Ok(false);
    };
    let join = options.join.clone();
    match client.call::<Vec<String>>(ControlRequest::Reconnect { join }) {
        Ok(notes) => notes.iter().for_each(|note| print_note(note)),
        Err(failure) if failure.code == CommandExitCode::Usage => {
            print_note(
                "the running node is too old to use --join; upgrade it with `cellfs restart`",
            );
            return Ok(false);
        }
        Err(failure) => return Err(failure),
    }
    let Some(dir) = &options.dir else {
        return Ok(true);
    };
    let dir = dir.canonicalize().unwrap_or_else(|_| lexical(dir));
    let mounts = client.status()?.mounts;
    Ok(mounts
        .iter()
        .any(|m| m.dir == dir && m.volume == options.volume.as_str()))
}

/// Removes tickets and tokens from a failure, which may quote a misplaced argument.
pub(super) fn redact(failure: CommandError) -> CommandError {
    CommandError {
        what: pasted::redact(&failure.what),
        hint: failure.hint.as_deref().map(pasted::redact),
        ..failure
    }
}

pub(super) fn print_note(text: &str) {
    let _ = writeln!(io::stderr(), "{}", sanitize(text));
}
