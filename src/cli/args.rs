//! The arguments that many commands share: the node to ask, the volume, and `--json`.

use std::path::{Path, PathBuf};

use cellfs_base::cid::Cid;
use cellfs_base::config::paths::{ROOT_STATE, default_state, expand_home};
use cellfs_base::id::VolumeName;
use cellfs_base::named_cells;
use cellfs_base::readable::format_names;
use cellfs_cell::objects::commands::ObjectQuery;
use cellfs_control::Command;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use clap::Args;
use serde::Serialize;

use super::cells::{self, LocalCell};
use super::output::print_json;
use super::volume_paths::select_volume;

#[derive(Clone, Debug, Args)]
pub(super) struct StateArgs {
    /// State directory of the node [default: /var/lib/cellfs for root, else
    /// ~/.local/state/cellfs]
    // A printed command has the flag, and may be pasted after a shell function that adds it too.
    #[arg(
        long,
        value_name = "DIR",
        env = "CELLFS_STATE",
        overrides_with = "state"
    )]
    pub(super) state: Option<PathBuf>,
    /// Cell on this machine, by its name [default: that of the folder, else the default cell]
    #[arg(long, value_name = "NAME", value_parser = cells::parse_name)]
    pub(super) cell: Option<String>,
}

impl StateArgs {
    /// Returns whether a flag, a variable or a folder has chosen the node.
    pub(super) fn is_chosen(&self) -> bool {
        self.state.is_some() || self.cell.is_some()
    }

    /// Returns the chosen state directory as it was given. `--cell` takes precedence over the variable.
    pub(super) fn given_dir(&self) -> Option<PathBuf> {
        let named = self.cell.as_deref().map(named_cells::state_of);
        named.or_else(|| self.state.clone())
    }

    pub(super) fn dir(&self) -> PathBuf {
        let dir = self.given_dir().unwrap_or_else(default_state);
        let dir = expand_home(dir.clone()).unwrap_or(dir);
        std::path::absolute(&dir).unwrap_or(dir)
    }

    pub(super) fn connect(&self) -> CommandResult<ControlClient> {
        let dir = self.dir();
        ControlClient::connect(&dir).map_err(|failure| {
            let cell = LocalCell::with_state(&dir);
            let named = LocalCell::list().into_iter().filter(|cell| !cell.is_default());
            let named = format_names(named.map(|cell| cell.name));
            // An ordinary user cannot look into root's state directory.
            let belongs_to_root = !self.is_chosen() && !dir.join("cell").exists();
            if let Some(cell) = cell.filter(|cell| !cell.is_default()) {
                failure.hint(format!("to start it again: cellfs mount --cell {}", cell.name))
            } else if !self.is_chosen() && !named.is_empty() {
                failure.hint(format!(
                    "that is the default cell; for {named}, run the command in its folder or add --cell NAME"
                ))
            } else if belongs_to_root && dir != Path::new(ROOT_STATE) && Path::new(ROOT_STATE).is_dir() {
                failure.hint(format!(
                    "root has a node on this machine, in {ROOT_STATE}; run the command with sudo"
                ))
            } else {
                failure
            }
        })
    }

    /// Sends a command on a new connection. The node closes one that idles, as during a question.
    pub(super) fn call<C: Command<Stream = ()>>(&self, command: &C) -> CommandResult<C::Answer> {
        self.connect()?.call(command)
    }
}

#[derive(Debug, Args)]
pub(super) struct OutputArgs {
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) state: StateArgs,
}

impl OutputArgs {
    pub(super) fn connect(&self) -> CommandResult<ControlClient> {
        self.state.connect()
    }

    pub(super) fn call<C: Command<Stream = ()>>(&self, command: &C) -> CommandResult<C::Answer> {
        self.state.call(command)
    }

    /// Prints a report as JSON if `--json` is given, and otherwise with `as_text`.
    pub(super) fn print<R: Serialize>(
        &self,
        report: &R,
        as_text: impl FnOnce(&R) -> CommandResult<()>,
    ) -> CommandResult<()> {
        if self.json {
            print_json(report)
        } else {
            as_text(report)
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct VolumeArgs {
    /// Volume [default: that of the folder in which the command runs]
    #[arg(long, value_name = "NAME", env = "CELLFS_VOLUME")]
    volume: Option<String>,
}

impl VolumeArgs {
    pub(super) fn name(&self) -> CommandResult<Option<VolumeName>> {
        let name = self.volume.as_deref().map(str::parse).transpose();
        name.map_err(|e| CommandError::usage(format!("--volume: {e}")))
    }

    /// Names content of the volume by its id.
    pub(super) fn object(&self, client: &mut ControlClient, id: Cid) -> CommandResult<ObjectQuery> {
        let volume = select_volume(client, self)?;
        Ok(ObjectQuery { volume, id })
    }
}
