//! Reads the words that name a command, before clap does: moves the choice of the node behind them, and explains a
//! word that names no command. Pure.

use std::ffi::OsString;

use cellfs_control::failure::{CommandError, CommandResult};
use clap::Command;

/// Words that people guess and that no command has as its name, with their hints.
const GUESSES: [(&[&str], &str); 6] = [
    (
        &["join"],
        "a machine joins when it mounts the folder: cellfs mount DIR --join TICKET",
    ),
    (
        &["start"],
        "a node starts with its first folder: cellfs mount DIR",
    ),
    (
        &["members", "nodes", "peers"],
        "did you mean `cellfs node list`?",
    ),
    (&["volumes"], "did you mean `cellfs volume list`?"),
    (&["replicas"], "did you mean `cellfs copies`?"),
    (
        &["locate", "slot", "where", "why"],
        "did you mean `cellfs info`?",
    ),
];

/// Returns the command line with a `--state` or `--cell` from before the command after it.
///
/// # Errors
/// Fails with a hint for a command that lacks its first words, or that people often guess.
pub(super) fn arrange(mut words: Vec<OsString>, program: &Command) -> CommandResult<Vec<OsString>> {
    let mut state = take_state(&mut words, 1);
    let asks_for_help = words.get(1).is_some_and(|word| word == "help");
    let mut command = program;
    let mut at = 1 + usize::from(asks_for_help);
    while let Some(inner) = words.get(at).and_then(|word| command.find_subcommand(word)) {
        command = inner;
        at += 1;
        if command.has_subcommands() {
            state.extend(take_state(&mut words, at));
        }
    }

    // Without a command, the flag would hide the list of commands.
    if command.is_subcommand_required_set() {
        let word = words.get(at).and_then(|word| word.to_str());
        if let Some(word) = word
            && let Some(hint) = suggest_command(program, word)
        {
            return Err(CommandError::usage(format!("there is no command {word}")).hint(hint));
        }
    } else if !asks_for_help {
        words.splice(at..at, state);
    }
    Ok(words)
}

/// Returns a hint for a word that is no command at its place. Clap itself finds the mistakes of typing.
fn suggest_command(program: &Command, word: &str) -> Option<String> {
    if let Some((_, hint)) = GUESSES.iter().find(|(words, _)| words.contains(&word)) {
        return Some((*hint).to_owned());
    }
    let found = find_commands(program, "cellfs", word);
    (!found.is_empty()).then(|| format!("did you mean `{}`?", found.join("` or `")))
}

/// Lists the whole command lines below `parent` that end with `name`. `line` is the one of `parent`.
fn find_commands(parent: &Command, line: &str, name: &str) -> Vec<String> {
    let mut found = Vec::new();
    for command in parent.get_subcommands() {
        let line = format!("{line} {}", command.get_name());
        found.extend(find_commands(command, &line, name));
        if command.get_name() == name && !command.is_hide_set() {
            found.push(line);
        }
    }
    found
}

/// Removes the flag `--state` or `--cell` with its value, if it stands at the index.
fn take_state(words: &mut Vec<OsString>, at: usize) -> Vec<OsString> {
    match words.get(at).map(|word| word.as_encoded_bytes()) {
        Some(b"--state" | b"--cell") if words.len() > at + 1 => words.drain(at..at + 2).collect(),
        Some(word) if word.starts_with(b"--state=") || word.starts_with(b"--cell=") => {
            vec![words.remove(at)]
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::build_program;

    fn arranged(line: &str) -> CommandResult<OsString> {
        let words = line.split(' ').map(OsString::from).collect();
        Ok(arrange(words, &build_program())?.join(" ".as_ref()))
    }

    #[test]
    fn an_unknown_command_names_the_whole_one() {
        for (given, meant) in [
            ("c purge f", "volume purge"),
            ("c help pin", "copies pin"),
            ("c --state s stop", "node stop"),
            ("c node purge", "volume purge"),
            ("c get ID", "object get` or `cellfs gossip kv get"),
            ("c members", "node list"),
            ("c where f", "info"),
        ] {
            let hint = arranged(given).unwrap_err().hint;
            assert_eq!(hint, Some(format!("did you mean `cellfs {meant}`?")));
        }
    }

    #[test]
    fn the_state_follows_the_command() {
        for (given, expected) in [
            ("c node forget forget", "c node forget forget"),
            ("c --state gc node gc --json", "c node gc --state gc --json"),
            (
                "c gossip kv --state=s set k --state",
                "c gossip kv set --state=s k --state",
            ),
            ("c copies --state s 3", "c copies --state s 3"),
            ("c copies --state s pin f", "c copies pin --state s f"),
            ("c --state s mount -- d", "c mount --state s -- d"),
            ("c --cell trip node stop", "c node stop --cell trip"),
            ("c --state", "c --state"),
            ("c --state s node", "c node"),
            ("c mout", "c mout"),
        ] {
            assert_eq!(arranged(given).unwrap(), expected);
        }
    }

    #[test]
    fn the_reload_command_of_an_installed_unit_is_accepted() {
        let words = ["cellfs", "restart", "--state", "/var/lib/cellfs"];
        let words = arrange(words.map(OsString::from).into(), &build_program()).unwrap();
        build_program().try_get_matches_from(words).unwrap();
    }
}
