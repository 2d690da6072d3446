//! Rewrites other spellings of a command line, so that each command is defined once.
//!
//! Invariant: every command of a release keeps working. Pure.

use std::ffi::OsString;

use cellfs_control::failure::{CommandError, CommandResult};
use clap::Command;

/// The commands of earlier releases and some natural guesses, with the commands that they stand for.
const SPELLINGS: [(&str, &str); 40] = [
    ("members", "node list"),
    ("admit", "node admit"),
    ("tags", "node tags"),
    ("drain", "node drain"),
    ("leave", "node leave"),
    ("forget", "node forget"),
    ("pause", "node pause"),
    ("resume", "node resume"),
    ("rate", "node rate"),
    ("restart", "node restart"),
    ("gc", "node gc"),
    ("scrub", "node scrub"),
    ("secret", "node secret"),
    ("url", "volume url"),
    ("export", "volume export"),
    ("watch", "volume watch"),
    ("merges", "volume merges"),
    ("ignore", "volume ignore"),
    ("retention", "volume retention"),
    ("purge", "volume purge"),
    ("replicas", "copies"),
    ("layout", "copies layout"),
    ("pin", "copies pin"),
    ("unpin", "copies unpin"),
    ("drop", "copies drop"),
    ("add", "object add"),
    ("get", "object get"),
    ("import", "object import"),
    ("kv", "gossip kv"),
    ("send", "gossip send"),
    ("receive", "gossip receive"),
    ("eval gossip", "gossip eval"),
    ("eval", "gossip eval"),
    ("stop", "node stop"),
    ("nodes", "node list"),
    ("peers", "node list"),
    ("volumes", "volume list"),
    ("unmount", "umount"),
    ("history", "log"),
    ("undelete", "restore"),
];

/// Guesses that stand for no single command, with their hints.
const HINTS: [(&str, &str); 2] = [
    (
        "join",
        "a machine joins when it mounts the folder: cellfs mount DIR --join TICKET",
    ),
    (
        "start",
        "a node starts with its first folder: cellfs mount DIR",
    ),
];

/// Returns the command line in today's spelling, with a `--state` or `--cell` from before the command after it.
///
/// # Errors
/// Fails with a hint for a word that people often guess.
pub(super) fn respell(mut words: Vec<OsString>, program: &Command) -> CommandResult<Vec<OsString>> {
    let mut state = take_state(&mut words, 1);
    let first = 1 + usize::from(words.get(1).is_some_and(|word| word == "help"));
    let starts_with = |words: &[OsString], text: &str| {
        text.split(' ')
            .zip(first..)
            .all(|(word, at)| words.get(at).is_some_and(|given| given == word))
    };
    if let Some((word, hint)) = HINTS.iter().find(|&&(typed, _)| starts_with(&words, typed)) {
        return Err(CommandError::usage(format!("there is no command {word}")).hint(hint));
    }
    if let Some((old, new)) = SPELLINGS
        .iter()
        .find(|&&(typed, _)| starts_with(&words, typed))
    {
        let replaced = first..first + old.split(' ').count();
        words.splice(replaced, new.split(' ').map(OsString::from));
    }

    let mut command = program;
    let mut at = 1;
    while let Some(inner) = words.get(at).and_then(|word| command.find_subcommand(word)) {
        command = inner;
        at += 1;
        if command.has_subcommands() {
            state.extend(take_state(&mut words, at));
        }
    }

    // Without a command, the flag would hide the list of commands.
    if !command.is_subcommand_required_set() {
        words.splice(at..at, state);
    }
    Ok(words)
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

    fn respelled(line: &str) -> String {
        let words = line.split(' ').map(OsString::from).collect();
        let words = respell(words, &build_program()).unwrap();
        words.join(" ".as_ref()).into_string().unwrap()
    }

    #[test]
    fn every_spelling_leads_to_a_command_and_hides_none() {
        let program = build_program();
        for (old, new) in SPELLINGS {
            assert!(program.find_subcommand(old).is_none(), "{old}");
            let found = new
                .split(' ')
                .try_fold(&program, |parent, word| parent.find_subcommand(word));
            assert!(found.is_some(), "{new}");
        }
    }

    #[test]
    fn only_the_command_is_rewritten_and_the_state_follows_it() {
        for (given, expected) in [
            ("c forget forget", "c node forget forget"),
            ("c help pin", "c help copies pin"),
            ("c eval gossip --nodes 3", "c gossip eval --nodes 3"),
            ("c --state gc gc --json", "c node gc --state gc --json"),
            (
                "c kv --state=s set k --state",
                "c gossip kv set --state=s k --state",
            ),
            ("c replicas --state s 3", "c copies --state s 3"),
            ("c copies --state s pin f", "c copies pin --state s f"),
            ("c --state s mount -- d", "c mount --state s -- d"),
            ("c --cell trip node stop", "c node stop --cell trip"),
            ("c --state", "c --state"),
            ("c --state s node", "c node"),
        ] {
            assert_eq!(respelled(given), expected);
        }
    }
}
