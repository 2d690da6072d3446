//! Chooses the cell of every command but `mount` and `serve`, once, before the command runs.
//!
//! The order is `--cell` or `--state`, `CELLFS_STATE`, the folder of a path, the folder of the working directory, and the
//! default. A path that belongs to another node than the chosen one is refused where it is resolved, in `volume_paths`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use cellfs_base::config::paths::ROOT_STATE;
use cellfs_base::named_cells::{self, DEFAULT_CELL};
use cellfs_base::readable::format_names;
use cellfs_control::failure::{CommandError, CommandResult};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, FromArgMatches};

use super::LocalCell;
use super::folders::{self, EnclosingFolder};
use crate::cli::args::StateArgs;
use crate::cli::mount_point::canonical_mount_point;
use crate::cli::output::print_note;
use crate::cli::paths::quoted;
use crate::cli::volume_paths::{follow_directory_links, follow_folder_link};

/// The arguments that are paths in a folder. Other paths, such as the target of an export, choose nothing.
const PATH_ARGUMENTS: [&str; 5] = ["path", "paths", "below", "words", "content"];

/// The commands that can give access or destroy something.
const GRANTING_OR_DESTROYING: [&str; 24] = [
    "invite",
    "share",
    "web",
    "restore",
    "undo",
    "resolve",
    "space remove",
    "node admit",
    "node forget",
    "node leave",
    "node drain",
    "node backups",
    "node gc",
    "node secret replace",
    "volume url",
    "volume remove",
    "volume accept-loss",
    "volume retention",
    "volume purge",
    "copies drop",
    "token create",
    "object remove",
    "mirror add",
    "ssh add-key",
];

/// The innermost subcommand of a command line.
#[derive(Debug)]
pub(in crate::cli) struct ParsedCommand<'a> {
    /// The names of the subcommands, which follow the program's name.
    pub(in crate::cli) names: Vec<&'a str>,
    matches: &'a ArgMatches,
    /// The flags that choose a node, unless the command needs none.
    pub(in crate::cli) state: Option<StateArgs>,
}

impl<'a> ParsedCommand<'a> {
    pub(in crate::cli) fn new(program: &Command, matches: &'a ArgMatches) -> Self {
        let mut names = Vec::new();
        let mut matches = matches;
        let mut command = program;
        while let Some((name, inner)) = matches.subcommand() {
            names.push(name);
            matches = inner;
            command = command.find_subcommand(name).unwrap_or(command);
        }
        let has_node = command.get_arguments().any(|flag| flag.get_id() == "cell");
        let state = has_node.then(|| StateArgs::from_arg_matches(matches).ok());
        Self {
            names,
            matches,
            state: state.flatten(),
        }
    }

    /// Returns the cell that a folder chooses, if no flag or variable has chosen a node.
    pub(in crate::cli) fn find_cell_by_folder(&self) -> CommandResult<Option<LocalCell>> {
        let Some(state) = &self.state else {
            return Ok(None);
        };
        let has_state_flag = self.matches.value_source("state") == Some(ValueSource::CommandLine);
        if state.cell.is_some() && has_state_flag {
            return Err(CommandError::usage("--cell and --state both choose a node")
                .hint("leave one of them out"));
        }
        if matches!(self.names[..], ["mount" | "serve"]) {
            return Ok(None);
        }
        if let Some(name) = &state.cell {
            require_cell(&LocalCell::new(name))?;
        }
        if state.is_chosen() {
            return Ok(None);
        }

        match self.find_folder()? {
            None => Ok(None),
            Some(EnclosingFolder { cell, .. }) if cell.is_some() => Ok(cell),
            // Anybody's dead mount can be detached.
            Some(_) if self.names == ["umount"] => Ok(None),
            Some(folder) => Err(describe_unknown_node(&folder.dir)),
        }
    }

    fn find_folder(&self) -> CommandResult<Option<EnclosingFolder>> {
        if let Some(path) = self.find_path()
            && let Some(folder) = folders::find_enclosing(&path)?
        {
            return Ok(Some(folder));
        }
        match std::env::current_dir() {
            Ok(dir) => folders::find_enclosing(&dir),
            Err(_) => Ok(None),
        }
    }

    /// Returns the canonical form of the command's path, unless that starts at the root of `--volume`.
    fn find_path(&self) -> Option<PathBuf> {
        let read = |id: &str| {
            let mut paths = self.matches.try_get_many::<PathBuf>(id).ok()??;
            paths.next_back().cloned()
        };
        let path = match self.names[..] {
            ["umount"] => return read("dir").map(|dir| canonical_mount_point(&dir)),
            ["invite" | "web"] => return read("path").map(|dir| follow_folder_link(&dir)),
            ["order"] => read("dir"),
            ["token", "create"] => self.matches.get_one::<OsString>("path").map(PathBuf::from),
            _ => PATH_ARGUMENTS.into_iter().find_map(read),
        };
        let names_volume = matches!(self.matches.try_get_raw("volume"), Ok(Some(_)));
        let path = path.filter(|path| path.is_absolute() || !names_volume)?;
        Some(follow_directory_links(&path))
    }

    /// Returns the flag with which a command that is typed in the same place reaches the same node, if it needs one.
    pub(in crate::cli) fn spell_node_flag(&self, state: &Path) -> Option<String> {
        if let Some(name) = named_cells::name_of(state) {
            return Some(format!("--cell {name}"));
        }
        // The messages of a start name the state directory themselves, and many are meant for another machine.
        if matches!(self.names[..], ["mount" | "serve"]) {
            return None;
        }

        let source = self.matches.value_source("state");
        if state != LocalCell::new(DEFAULT_CELL).state {
            let is_typed = source == Some(ValueSource::CommandLine);
            return is_typed.then(|| format!("--state {}", quoted(state)));
        }
        let here = std::env::current_dir().ok()?;
        let mut remembered = folders::list_remembered().ok()?.into_iter();
        let leads_elsewhere = std::env::var_os("CELLFS_STATE").is_some_and(|set| set != state)
            || remembered
                .any(|(cell, folder)| !cell.is_default() && here.starts_with(folder.dir()));
        leads_elsewhere.then(|| format!("--cell {DEFAULT_CELL}"))
    }

    /// Says which of several cells a command concerns, if a mistake would be costly.
    pub(in crate::cli) fn name_cell(&self, cell: &LocalCell) {
        if !GRANTING_OR_DESTROYING.contains(&&*self.names.join(" ")) || LocalCell::list().len() < 2
        {
            return;
        }
        let known = folders::list_remembered().unwrap_or_default();
        let own = known.iter().filter(|(owner, _)| owner == cell);
        let dirs = Vec::from_iter(own.map(|(_, folder)| quoted(folder.dir())));
        let place = if dirs.is_empty() {
            String::new()
        } else {
            format!(", with {}", dirs.join(", "))
        };
        print_note(format!("This concerns the cell {}{place}.", cell.name));
    }
}

fn require_cell(cell: &LocalCell) -> CommandResult<()> {
    if cell.is_default() || cell.state.exists() {
        return Ok(());
    }
    let names = format_names(LocalCell::list().iter().map(|cell| &cell.name));
    let create = format!("to make one: cellfs mount DIR --cell {}", cell.name);
    let hint = if names.is_empty() {
        create
    } else {
        format!("it has {names}; {create}")
    };
    Err(CommandError::unreachable(format!("this machine has no cell {}", cell.name)).hint(hint))
}

fn describe_unknown_node(folder: &Path) -> CommandError {
    let what = format!("cannot find the node of the folder {}", quoted(folder));
    let may_be_of_root = !rustix::process::geteuid().is_root() && Path::new(ROOT_STATE).is_dir();
    CommandError::unreachable(what).hint(if may_be_of_root {
        "if root has mounted it, run the command with sudo; otherwise add --state DIR"
    } else {
        "name its state directory with --state DIR, or run the command as the user who has mounted it"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_command_exists_and_takes_a_cell() {
        let program = crate::cli::build_program();
        for line in GRANTING_OR_DESTROYING {
            let command = line
                .split(' ')
                .try_fold(&program, |parent, word| parent.find_subcommand(word));
            let mut flags = command.expect(line).get_arguments();
            assert!(flags.any(|flag| flag.get_id() == "cell"), "{line}");
        }
    }
}
