//! The name of a state that only the command line knows: `previous`.
//!
//! A branch or a tag keeps its meaning, so a command translates a name only after the node has refused it.

use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_history::commands::{DiffCommand, LogCommand, RestoreCommand};
use cellfs_history::reports::LogEntry;

/// Stands for the version before the last change of a path's content.
const PREVIOUS: &str = "previous";
/// What the node says about a word that names no state.
const UNKNOWN_STATE: &str = "is not a time, commit, branch or tag";

/// Returns whether the node has refused the name of a state.
pub(super) fn is_unknown_state(failure: &CommandError) -> bool {
    failure.what.contains(UNKNOWN_STATE)
}

/// Returns the state of a path that `name` stands for, if it is the command line's own name.
pub(super) fn translate(
    client: &mut ControlClient,
    of: &PathRequest,
    name: &str,
) -> CommandResult<Option<RestoreCommand>> {
    if name == PREVIOUS {
        let change = find_last_change(client, of.clone())?;
        return Ok(Some(RestoreCommand {
            follows_file: change.follows_file,
            ..RestoreCommand::new(change.of, change.a)
        }));
    }
    Ok(None)
}

fn has_change(entry: &LogEntry, word: &str) -> bool {
    entry.what.iter().any(|what| what == word)
}

/// Returns the entries of a log directly before and after the last change of the content.
fn pick_last_change(log: &[LogEntry]) -> Option<[&LogEntry; 2]> {
    let mut entries = log.iter().filter(|entry| !entry.id.is_empty());
    let mut after = entries.next()?;
    for before in entries {
        // A save that removes the file first can take two commits, and has no version between them.
        if has_change(after, "restored") && has_change(before, "deleted") {
            continue;
        }
        if after.content.is_none() || after.content != before.content {
            return Some([before, after]);
        }
        after = before;
    }
    None
}

/// Returns the comparison of the commits before and after the last change of a path's content.
pub(super) fn find_last_change(
    client: &mut ControlClient,
    of: PathRequest,
) -> CommandResult<DiffCommand> {
    let log = client.call(&LogCommand {
        volume: of.volume.clone(),
        path: Some(of.path.clone()),
        limit: LogCommand::default_limit(),
    })?;
    let Some([before, after]) = pick_last_change(&log) else {
        let what = format!("the history has no earlier version of /{}", of.path);
        return Err(CommandError::failed(what).hint("cellfs log PATH lists the changes"));
    };

    let had_other_path =
        |entry: &&LogEntry| entry.path.as_ref().is_some_and(|path| *path != of.path);
    let follows_file = [before, after].iter().any(had_other_path);
    Ok(DiffCommand {
        of,
        a: before.id.clone(),
        b: after.id.clone(),
        follows_file,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses entries of the form `WHAT=CONTENT`, newest first. Their ids are their positions.
    fn parse_log(text: &str) -> Vec<LogEntry> {
        let parse = |(position, word): (usize, &str)| {
            let (what, content) = word.split_once('=').unwrap_or((word, ""));
            LogEntry {
                id: position.to_string(),
                what: vec![what.to_owned()],
                content: (!content.is_empty()).then(|| content.to_owned()),
                ..LogEntry::default()
            }
        };
        text.split(' ').enumerate().map(parse).collect()
    }

    #[test]
    fn the_last_change_is_the_last_one_that_gave_other_content() {
        for (log, expected) in [
            ("edited=b moved=a created=a", Some(["1", "0"])),
            ("moved=b edited=b created=a", Some(["2", "1"])),
            ("edited=b edited=b created=a", Some(["2", "1"])),
            ("restored=b deleted created=a", Some(["2", "0"])),
            ("restored=b deleted edited=b created=a", Some(["3", "2"])),
            ("deleted moved=a created=a", Some(["1", "0"])),
            ("mode=b edited=b created=a", Some(["2", "1"])),
            ("moved=a created=a", None),
        ] {
            let entries = parse_log(log);
            let found = pick_last_change(&entries).map(|pair| pair.map(|entry| entry.id.as_str()));
            assert_eq!(found, expected, "{log}");
        }
    }
}
