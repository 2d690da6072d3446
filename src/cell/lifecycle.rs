//! The commands that mount and unmount folders, and restart and stop the node.
//!
//! They concern the whole process, so the module `node` serves them.

use std::path::PathBuf;
use std::time::Duration;

use cellfs_base::id::VolumeName;
use cellfs_base::mount_options::MountOptions;
use cellfs_control::failure::CommandError;
use cellfs_control::readiness::ReadyInfo;
use cellfs_control::{Command, WithProgress, command};
use serde::{Deserialize, Serialize};

/// A folder to mount on a running node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachCommand {
    /// The folder, absolute.
    pub dir: PathBuf,
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// The mount options.
    pub options: MountOptions,
}
command!(AttachCommand, "attach" => ReadyInfo);

/// Unmounts a folder and waits for completion.
#[derive(Debug, Serialize, Deserialize)]
pub struct DetachCommand {
    /// The folder.
    pub dir: PathBuf,
}
command!(DetachCommand, "detach" => ());

/// Commits every change of a volume. Fails if one stays, or if a file is open for writing.
#[derive(Debug, Serialize, Deserialize)]
pub struct FinishWritesCommand {
    /// The volume.
    pub volume: VolumeName,
    /// A folder that first stops taking writes, for as long as the caller has a lock on the volume's directory.
    pub stopped_folder: Option<PathBuf>,
}
command!(FinishWritesCommand, "finish-writes" => (), NO_TIMEOUT);

/// Like [`DetachCommand`], but fails unless the folder has refused all writes since a [`FinishWritesCommand`].
#[derive(Debug, Serialize, Deserialize)]
pub struct DetachStoppedCommand {
    /// The folder.
    pub dir: PathBuf,
}
command!(DetachStoppedCommand, "detach-stopped" => (), NO_TIMEOUT);

/// Tells the user what a [`ChangeCellCommand`] has done.
pub const FORMER_CELL_NOTE: &str = "This node was alone, and has joined the cell with its files. The cell's settings, \
    such as tokens, mirrors and retention, replace its own.";

/// Lets the only member of a cell ask another cell for admission. The node moves at its next start.
#[derive(Clone, Serialize, Deserialize)]
pub struct ChangeCellCommand {
    /// The values of `--join`.
    pub join: Vec<String>,
    /// The value of `--token`.
    pub token: Option<String>,
    /// How long to wait for a member.
    pub timeout: Duration,
    /// The pairing code that the user has confirmed.
    pub yes: Option<String>,
}

cellfs_base::opaque_debug!(ChangeCellCommand);

impl Command for ChangeCellCommand {
    const NAME: &'static str = "change-cell";
    type Answer = ChangeCellOutcome;
    type Stream = WithProgress<String>;
}

/// The answer to a [`ChangeCellCommand`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeCellOutcome {
    /// The node is not alone, or `--join` names no other cell.
    Stays,
    /// The user must compare a pairing code.
    Unconfirmed {
        /// The code.
        code: String,
        /// The error to report if nobody can be asked.
        failure: CommandError,
    },
    /// The other cell has admitted the node.
    Admitted,
}

/// Starts a restart that keeps open files open. The node answers before its `exec`. The line is the same in every protocol.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestartCommand {
    /// The absolute path of the new program.
    pub program: PathBuf,
}
command!(RestartCommand, "restart" => (), ENDS_NODE);

/// Unmounts every folder and stops the node. The node answers at once. The line is the same in every protocol.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShutdownCommand;
command!(ShutdownCommand, "shutdown" => (), ENDS_NODE);
