//! `--join` on a running node that is the only member of its cell.

use cellfs_base::config::NodeOptions;
use cellfs_cell::lifecycle::{
    ChangeCellCommand, ChangeCellOutcome, FORMER_CELL_NOTE, RestartCommand,
};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::StartupListener;

use super::output::print_note;
use super::restart::wait_for_successor;
use super::startup_screen::StartupScreen;

/// Moves a lone running node into the cell that `--join` names. Returns whether the node has moved.
pub(super) fn change_cell(options: &NodeOptions, yes: Option<String>) -> CommandResult<bool> {
    let mut command = ChangeCellCommand {
        join: options.join.clone(),
        token: options.token.clone(),
        timeout: options.join_timeout,
        yes,
    };
    loop {
        let Some(mut client) = ControlClient::try_connect(&options.state)? else {
            return Ok(false);
        };
        let mut shown = None;
        let outcome = client.call_with_progress(&command, |note: Option<&String>| {
            if note != shown.as_ref() {
                shown = note.cloned();
                shown.iter().for_each(print_note);
            }
        })?;
        match outcome {
            ChangeCellOutcome::Admitted => break,
            ChangeCellOutcome::Stays => return Ok(false),
            ChangeCellOutcome::Unconfirmed { code, failure } => {
                match StartupScreen::new().confirm_code(&code) {
                    Some(true) => command.yes = Some(code),
                    Some(false) => {
                        return Err(CommandError::refused("the pairing code was not confirmed"));
                    }
                    None => return Err(failure),
                }
            }
        }
    }

    let program = std::env::current_exe()?;
    let begun = ControlClient::connect(&options.state)?.call(&RestartCommand { program });
    begun
        .and_then(|()| wait_for_successor(&options.state))
        .map_err(|failure| {
            CommandError::failed(format!(
                "the cell has admitted this node, which cannot restart to join it: {}",
                failure.what
            ))
            .hint("run `cellfs node stop`, and mount again; the node then joins without a ticket")
        })?;
    print_note(FORMER_CELL_NOTE);
    Ok(true)
}
