//! Adds the node and the volume to the commands that messages name, so that a pasted hint has the same target as the
//! command that has printed it.

use std::cell::RefCell;

use cellfs_base::id::VolumeName;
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

/// The commands that take `--volume`, and that messages name with no path or with one from the volume's root.
const VOLUME_COMMANDS: [&str; 21] = [
    "conflicts",
    "deleted",
    "info",
    "log",
    "mirror add",
    "object add",
    "object import",
    "object list",
    "object remove",
    "resolve",
    "sync",
    "undo",
    "volume convert",
    "volume default",
    "volume export",
    "volume ignore",
    "volume protect",
    "volume purge",
    "volume quota",
    "volume retention",
    "volume url",
];

thread_local! {
    /// The flag that chooses the node of the command on this thread, if a pasted command needs it.
    static NODE_FLAG: RefCell<Option<String>> = const { RefCell::new(None) };
    /// The volume of that command, if a pasted command must name it.
    static VOLUME: RefCell<Option<VolumeName>> = const { RefCell::new(None) };
}

/// Sets the named cell to which the messages of this thread refer from now on.
pub(in crate::cli) fn set_named_cell(name: Option<&str>) {
    set_node_flag(name.map(|name| format!("--cell {name}")));
}

/// Like [`set_named_cell`], for any flag that chooses a node.
pub(in crate::cli) fn set_node_flag(flag: Option<String>) {
    NODE_FLAG.set(flag);
}

/// Sets the volume to which the messages of this thread refer from now on.
pub(in crate::cli) fn set_volume(volume: Option<&VolumeName>) {
    VOLUME.set(volume.cloned());
}

/// Returns a message whose commands lead to the cell and the volume of the running command.
pub(in crate::cli) fn address(text: &str) -> String {
    let text = VOLUME.with_borrow(|volume| match volume {
        Some(volume) => add_volume(text, volume),
        None => text.to_owned(),
    });
    NODE_FLAG.with_borrow(|flag| match flag {
        Some(flag) => add_flag(&text, flag),
        None => text,
    })
}

/// Says in a failure which of several volumes it concerns.
pub(in crate::cli) fn attribute_to_volume(
    failure: CommandError,
    volume: &VolumeName,
) -> CommandError {
    let label = format!("volume {volume}");
    let mut what = add_volume(&failure.what, volume);
    if !what.starts_with(&label) {
        what = format!("{label}: {what}");
    }
    CommandError {
        what,
        hint: failure.hint.as_deref().map(|hint| add_volume(hint, volume)),
        ..failure
    }
}

fn add_volume(text: &str, volume: &VolumeName) -> String {
    let mut pieces = text.split(PROGRAM);
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let command = find_volume_command(piece).filter(|_| precedes_command(&result));
        result += PROGRAM;
        match command {
            Some((command, rest)) => result += &format!("{command} --volume {volume}{rest}"),
            None => result += piece,
        }
    }
    result
}

/// Splits the text after the program's name behind the words of a command that lacks its volume.
fn find_volume_command(text: &str) -> Option<(&'static str, &str)> {
    let mut commands = VOLUME_COMMANDS.into_iter();
    let (command, rest) =
        commands.find_map(|command| Some((command, text.strip_prefix(command)?)))?;
    let is_whole_word = !rest.starts_with(|letter: char| letter.is_ascii_alphanumeric());
    // A path in a folder, also one that the user has yet to fill in, has its volume already.
    let has_path = [" /", " '/", " PATH", " FILE", " DIR"]
        .iter()
        .any(|start| rest.starts_with(start));
    let is_in_folder = has_path && !command.starts_with("object") && command != "volume export";
    // The paths in the list of conflicts start at the volume's root.
    let is_listed = text.starts_with("resolve PATH");
    let is_decided = is_in_folder && !is_listed || first_line(rest).contains("--volume");
    (is_whole_word && !is_decided).then_some((command, rest))
}

/// Returns the text up to the end of the command with which it starts.
fn first_line(text: &str) -> &str {
    text.split(['`', ';', '\n']).next().unwrap_or_default()
}

/// Returns whether the program's name starts a command if it follows this text.
fn precedes_command(text: &str) -> bool {
    let begins_word = text.is_empty() || text.ends_with([' ', '`', '(']);
    // "no cellfs node answers" and "a cellfs mount" name no command.
    begins_word && !text.ends_with(" a ") && !text.ends_with("no ")
}

/// Says in a failure which of several cells it concerns.
pub(in crate::cli) fn attribute_failure(failure: CommandError, cell: &str) -> CommandError {
    CommandError {
        what: format!("cell {cell}: {}", failure.what),
        hint: failure
            .hint
            .as_deref()
            .map(|hint| add_flag(hint, &format!("--cell {cell}"))),
        ..failure
    }
}

fn add_flag(text: &str, flag: &str) -> String {
    let mut pieces = text.split(PROGRAM);
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let mut words = piece.split(|letter: char| !letter.is_ascii_alphabetic());
        let is_command = words.next().is_some_and(|word| COMMANDS.contains(&word));
        let line = first_line(piece);
        let is_decided = DECISIVE_FLAGS.iter().any(|flag| line.contains(flag));
        let needs_flag = is_command && precedes_command(&result) && !is_decided;
        result += PROGRAM;
        if !needs_flag {
            result += piece;
        } else if flag.starts_with("--cell") {
            result += &format!("{flag} {piece}");
        } else {
            // A long path would hide which command it is.
            let (command, rest) = piece.split_at(measure_command(piece));
            result += &format!("{command} {flag}{rest}");
        }
    }
    result
}

/// Returns the length of the words at the start of a text that name a command.
fn measure_command(text: &str) -> usize {
    let program = crate::cli::build_program();
    let mut command = &program;
    let mut len = 0;
    for word in text.split(' ') {
        let name = word.split(['`', ';', ',', '.', ')', '\n']).next();
        let Some((name, inner)) =
            name.and_then(|name| Some((name, command.find_subcommand(name)?)))
        else {
            break;
        };
        len += usize::from(len > 0) + name.len();
        command = inner;
        if name != word {
            break;
        }
    }
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_without_a_node_get_the_flag() {
        let both = "run `cellfs node stop`, then: cellfs status";
        let addressed = "run `cellfs --cell trip node stop`, then: cellfs --cell trip status";
        assert_eq!(add_flag(both, "--cell trip"), addressed);
        assert_eq!(
            add_flag(&format!("{both}. Or: cellfs resolve db"), "--state /s"),
            "run `cellfs node stop --state /s`, then: cellfs status --state /s. Or: cellfs resolve --state /s db"
        );
        for text in [
            addressed,
            "cellfs mount DIR --join TICKET",
            "cellfs umount /mnt --state /s",
            "upgrade cellfs there",
            "/mnt is not a cellfs mount",
            "no cellfs node answers",
            "/var/lib/cellfs status",
        ] {
            assert_eq!(add_flag(text, "--cell trip"), text);
        }
    }

    #[test]
    fn only_commands_without_a_volume_get_one() {
        let add = |text| add_volume(text, &"v".parse().unwrap());
        assert_eq!(
            add("see: cellfs log a/b; or `cellfs object add FILE`, or cellfs deleted"),
            "see: cellfs log --volume v a/b; or `cellfs object add --volume v FILE`, or cellfs deleted --volume v"
        );
        assert_eq!(add("cellfs resolve PATH"), "cellfs resolve --volume v PATH");
        for text in [
            "cellfs resolve FILE",
            "cellfs log a --volume other",
            "cellfs log /mnt/a",
            "cellfs info PATH",
            "cellfs logs",
            "cellfs status",
            "a cellfs sync",
        ] {
            let text = format!("try {text}");
            assert_eq!(add_volume(&text, &"v".parse().unwrap()), text);
        }

        let program = crate::cli::build_program();
        for line in VOLUME_COMMANDS {
            let mut words = line.split(' ');
            let command = words.try_fold(&program, |parent, word| parent.find_subcommand(word));
            let mut flags = command.expect(line).get_arguments();
            assert!(flags.any(|flag| flag.get_id() == "volume"), "{line}");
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
