//! Turns the times that a user types into those that the node reads.
//!
//! The node takes a time without a zone for UTC and `m` for minutes, as addresses and `.cellfs/at` do. A branch or a tag
//! keeps its meaning, even if its name looks like a time.

use cellfs_base::calendar::typed::{self, DayEnd};
use cellfs_base::commit_time::CLOCK_WARNING_PREFIX;
use cellfs_base::id::VolumeName;
use cellfs_base::{calendar, clock};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use cellfs_history::commands::FixRevisionCommand;

use super::output::print_note;

/// Returns the start of a typed time, in a form that means the same to the node.
pub(super) fn complete_start(text: &str) -> CommandResult<String> {
    complete(text, DayEnd::First)
}

/// Like [`complete_start`], for the name of a state. A day stands for its end.
pub(super) fn complete_state(
    client: &mut ControlClient,
    volume: Option<&VolumeName>,
    text: &str,
) -> CommandResult<String> {
    let meant = complete(text, DayEnd::Last);
    let question = FixRevisionCommand {
        volume: volume.cloned(),
        at: text.to_owned(),
    };
    let is_unchanged = meant.as_ref().is_ok_and(|meant| meant == text);
    if !is_unchanged && client.call(&question)?.is_none() {
        return Ok(question.at);
    }
    meant
}

fn complete(text: &str, end: DayEnd) -> CommandResult<String> {
    let meant = typed::complete(text, end);
    let meant = meant.map_err(|why| CommandError::usage(format!("{text}: {why}")))?;
    Ok(meant.unwrap_or_else(|| text.to_owned()))
}

/// Refuses a time that had to be completed, for a command that cannot be undone.
pub(super) fn require_zone(text: &str, meant: &str) -> CommandResult<()> {
    if text == meant {
        return Ok(());
    }
    let what = format!("{text} has no time zone, so it could be a local time or UTC");
    Err(CommandError::usage(what).hint(format!("for the local time, write '{meant}'")))
}

/// Prints the node's warnings about clocks if one of `revisions` is a time.
pub(super) fn warn_of_clocks<'a>(
    client: &mut ControlClient,
    revisions: impl IntoIterator<Item = &'a String>,
) -> CommandResult<()> {
    let is_time = |text: &String| calendar::parse(text, clock::now_ns() / 1_000_000).is_some();
    if revisions.into_iter().any(is_time) {
        for warning in client.call(&StatusCommand)?.warnings {
            if warning.starts_with(CLOCK_WARNING_PREFIX) {
                print_note(format!("warning: times may be wrong: {warning}"));
            }
        }
    }
    Ok(())
}
