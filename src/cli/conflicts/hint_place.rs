//! Makes the commands that `conflicts` and `resolve` print work in the directory in which they were printed.
//!
//! The node names files from the top of the volume. With `--volume`, a command reads them in that way anywhere.

use std::path::{Path, PathBuf};

use cellfs_base::named_cells::DEFAULT_CELL;
use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_services::health::commands::StatusCommand;

use crate::cli::args::{StateArgs, VolumeArgs};

/// The commands in messages that take a volume.
const VOLUME_COMMANDS: [&str; 4] = ["conflicts", "resolve", "restore", "log"];

/// What a printed command needs in order to reach the volume of the running command.
#[derive(Debug, Default)]
pub(super) struct HintPlace {
    /// A folder that shows the volume.
    pub(super) folder: Option<PathBuf>,
    /// Empty at the top of a folder of the volume.
    volume_flag: String,
    /// Empty if the command finds the node by itself. Every note names a cell other than the default one anyway.
    pub(super) node_flag: String,
}

impl HintPlace {
    pub(super) fn find(
        client: &mut ControlClient,
        volume: &str,
        volume_args: &VolumeArgs,
        state: &StateArgs,
    ) -> CommandResult<Self> {
        let mut mounts = client.call(&StatusCommand)?.mounts;
        mounts.retain(|mount| mount.volume == volume);
        let here = std::env::current_dir().unwrap_or_default();
        let is_at_top = mounts.iter().any(|mount| mount.dir == here);
        let is_inside = mounts.iter().any(|mount| here.starts_with(&mount.dir));

        let volume_flag = if is_at_top && volume_args.name()?.is_none() {
            String::new()
        } else {
            format!(" --volume {volume}")
        };
        let variable = std::env::var_os("CELLFS_STATE").map(PathBuf::from);
        let node_flag = match state.cell.as_deref() {
            Some(DEFAULT_CELL) if !is_inside || variable.is_some() => {
                format!(" --cell {DEFAULT_CELL}")
            }
            None if state.state.is_some() && state.state != variable => {
                format!(" --state {}", quote_for_shell(&state.dir()))
            }
            _ => String::new(),
        };
        let folder = mounts.into_iter().min_by_key(|mount| mount.read_only);
        Ok(Self {
            folder: folder.map(|mount| mount.dir),
            volume_flag,
            node_flag,
        })
    }

    /// Returns the command that resolves `path`, which is quoted or a placeholder.
    pub(super) fn resolve_command(&self, path: &str, choice: &str) -> String {
        let Self {
            volume_flag,
            node_flag,
            ..
        } = self;
        format!("cellfs resolve {path}{volume_flag} {choice}{node_flag}")
    }

    /// Returns a path by which other programs find a file from here, if the volume has a folder.
    pub(super) fn locate(&self, path: &VolumePath) -> String {
        match &self.folder {
            Some(folder) if !self.volume_flag.is_empty() => {
                format!("{}/{}", quote_for_shell(folder), path.for_shell())
            }
            _ => path.for_shell(),
        }
    }

    /// Completes the commands in a message of the node.
    pub(super) fn complete(&self, text: &str) -> String {
        let mut text = text.to_owned();
        let volume_flag = if text.contains(" --volume ") {
            ""
        } else {
            &self.volume_flag
        };
        for name in VOLUME_COMMANDS {
            let command = format!("cellfs {name}");
            let completed = format!("{command}{volume_flag}{}", self.node_flag);
            text = text.replace(&command, &completed);
        }
        match self.folder.as_deref().filter(|_| !volume_flag.is_empty()) {
            Some(folder) => text.replacen(": mv ", &change_directory(folder), 1),
            None => text,
        }
    }

    pub(super) fn complete_failure(&self, failure: CommandError) -> CommandError {
        CommandError {
            hint: failure.hint.as_deref().map(|hint| self.complete(hint)),
            ..failure
        }
    }
}

fn change_directory(folder: &Path) -> String {
    format!(": cd {} && mv ", quote_for_shell(folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hints_of_the_node_get_the_volume_and_the_node() {
        let place = HintPlace {
            folder: Some("/mnt/my music".into()),
            volume_flag: " --volume music".to_owned(),
            node_flag: " --state /s".to_owned(),
        };
        for (hint, expected) in [
            (
                "cellfs resolve db --take NODE",
                "cellfs resolve --volume music --state /s db --take NODE",
            ),
            (
                "see: cellfs conflicts --volume music",
                "see: cellfs conflicts --state /s --volume music",
            ),
            (
                "move the blocking entry: mv db OTHER",
                "move the blocking entry: cd '/mnt/my music' && mv db OTHER",
            ),
        ] {
            assert_eq!(place.complete(hint), expected);
            assert_eq!(HintPlace::default().complete(hint), hint);
        }
    }
}
