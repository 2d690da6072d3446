//! Declares and serves `cellfs space`, and the sizes of directories. Threads: blocking threads of the runtime.

use std::ffi::OsString;
use std::sync::Arc;

use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::command;
use cellfs_control::failure::CommandResult;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::SpaceService;
use super::reports::{DirectorySizes, SetAsideRemoval, SpaceReport};

/// The most bytes of subdirectories in an answer, which must fit one line.
const LISTED_BYTES_MAX: usize = 768 << 10;

/// Asks what takes this node's disk space.
#[derive(Debug, Serialize, Deserialize)]
pub struct SpaceCommand;
command!(SpaceCommand, "space" => SpaceReport, NO_TIMEOUT);

/// Asks for the size of a directory and of its subdirectories.
#[derive(Debug, Serialize, Deserialize)]
pub struct DirectorySizesCommand {
    /// The directory.
    pub of: PathRequest,
    /// The most subdirectories.
    pub limit: usize,
}
command!(DirectorySizesCommand, "directory-sizes" => DirectorySizes, NO_TIMEOUT);

/// Deletes things that the node has set aside.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveSetAsideCommand {
    /// The paths of items, or of the directories that hold them: absolute, or from the state directory.
    pub names: Vec<OsString>,
    /// Lists the items, and deletes nothing.
    pub dry_run: bool,
}
command!(RemoveSetAsideCommand, "remove-set-aside" => SetAsideRemoval, NO_TIMEOUT);

impl SpaceService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_blocking(self, |this, SpaceCommand| Ok(this.report()));
        table.add_blocking(self, Self::list_directory_sizes);
        table.add_blocking(self, |this, command: RemoveSetAsideCommand| {
            this.remove_set_aside(&command.names, command.dry_run)
        });
    }

    fn list_directory_sizes(
        &self,
        command: DirectorySizesCommand,
    ) -> CommandResult<DirectorySizes> {
        let volume = self.volumes.require(command.of.volume)?;
        drop(volume.settled_view(&command.of.path));
        let mut sizes = self.measure_directory(&volume, &command.of.path)?;

        let count = sizes.subdirectories.len();
        sizes.subdirectories.truncate(command.limit);
        let mut bytes = 0;
        sizes.subdirectories.retain(|row| {
            bytes += serde_json::to_vec(row).map_or(0, |json| json.len() + 1);
            bytes <= LISTED_BYTES_MAX
        });
        sizes.more = (count - sizes.subdirectories.len()) as u64;
        Ok(sizes)
    }
}
