//! Adds `--cell NAME` to the commands that messages name, so that a pasted hint reaches the same cell from anywhere.

use std::cell::RefCell;

use cellfs_control::failure::CommandError;

const PROGRAM: &str = "cellfs ";
/// The commands that ask a node, and that messages name.
const COMMANDS: [&str; 29] = [
    "config",
    "conflicts",
    "copies",
    "deleted",
    "diff",
    "doctor",
    "gossip",
    "info",
    "invite",
    "log",
    "mirror",
    "mount",
    "node",
    "object",
    "order",
    "resolve",
    "restore",
    "serve",
    "service",
    "share",
    "space",
    "ssh",
    "status",
    "sync",
    "token",
    "umount",
    "undo",
    "volume",
    "web",
];
/// A command with one of these flags has its node already, or is meant for another machine.
const DECISIVE_FLAGS: [&str; 3] = ["--state", "--cell", "--join"];

thread_local! {
    /// The named cell that the command on this thread concerns.
    static NAMED_CELL: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Sets the named cell to which the messages of this thread refer from now on.
pub(in crate::cli) fn set_named_cell(name: Option<&str>) {
    NAMED_CELL.set(name.map(str::to_owned));
}

/// Returns a message whose commands lead to the cell of the running command.
pub(in crate::cli) fn address(text: &str) -> String {
    NAMED_CELL.with_borrow(|name| match name {
        Some(name) => add_flag(text, name),
        None => text.to_owned(),
    })
}

/// Says in a failure which of several cells it concerns.
pub(in crate::cli) fn attribute_failure(failure: CommandError, cell: &str) -> CommandError {
    CommandError {
        what: format!("cell {cell}: {}", failure.what),
        hint: failure.hint.as_deref().map(|hint| add_flag(hint, cell)),
        ..failure
    }
}

fn add_flag(text: &str, cell: &str) -> String {
    let mut pieces = text.split(PROGRAM);
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let mut words = piece.split(|letter: char| !letter.is_ascii_alphabetic());
        let is_command = words.next().is_some_and(|word| COMMANDS.contains(&word));
        let begins_word = result.is_empty() || result.ends_with([' ', '`', '(']);
        let line = piece.split(['`', ';', '\n']).next().unwrap_or_default();
        let is_decided = DECISIVE_FLAGS.iter().any(|flag| line.contains(flag));
        // "no cellfs node answers" and "a cellfs mount" name no command.
        let is_prose = result.ends_with(" a ") || result.ends_with("no ");
        result += PROGRAM;
        if is_command && begins_word && !is_decided && !is_prose {
            result += &format!("--cell {cell} ");
        }
        result += piece;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_without_a_node_get_the_flag() {
        let both = "run `cellfs node stop`, then: cellfs status";
        let addressed = "run `cellfs --cell trip node stop`, then: cellfs --cell trip status";
        assert_eq!(add_flag(both, "trip"), addressed);
        for text in [
            addressed,
            "cellfs mount DIR --join TICKET",
            "cellfs umount /mnt --state /s",
            "upgrade cellfs there",
            "/mnt is not a cellfs mount",
            "no cellfs node answers",
            "/var/lib/cellfs status",
        ] {
            assert_eq!(add_flag(text, "trip"), text);
        }
    }

    #[test]
    fn every_command_with_a_node_is_known() {
        fn takes_cell(command: &clap::Command) -> bool {
            command.get_arguments().any(|flag| flag.get_id() == "cell")
                || command.get_subcommands().any(takes_cell)
        }
        let program = crate::cli::build_program();
        let shown = program.get_subcommands();
        let shown = shown.filter(|command| takes_cell(command) && !command.is_hide_set());
        let mut names = Vec::from_iter(shown.map(clap::Command::get_name));
        names.sort_unstable();
        assert_eq!(names, COMMANDS);
    }
}
