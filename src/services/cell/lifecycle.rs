//! The commands that mount and unmount folders, and restart and stop the node.
//!
//! They concern the whole process, so the module `node` serves them.

use std::path::PathBuf;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::id::VolumeName;
use cellfs_base::mount_options::MountOptions;
use cellfs_control::command;
use cellfs_control::readiness::ReadyInfo;
use serde::{Deserialize, Serialize};

/// A folder to mount on a running node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachCommand {
    /// The folder, absolute.
    pub dir: PathBuf,
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Whether the mount starts read-only.
    #[serde(default)]
    pub read_only: bool,
    /// The mount options.
    #[serde(default)]
    pub options: MountOptions,
    /// The mount option `level`.
    #[serde(default)]
    pub level: ConsistencyLevel,
}
command!(AttachCommand, "attach" => ReadyInfo);

/// Unmounts a folder and waits for completion.
#[derive(Debug, Serialize, Deserialize)]
pub struct DetachCommand {
    /// The folder.
    pub dir: PathBuf,
}
command!(DetachCommand, "detach" => ());

/// Starts a restart that keeps open files open. The node answers before its `exec`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestartCommand {
    /// The absolute path of the new program.
    pub program: PathBuf,
}
command!(RestartCommand, "restart" => (), ENDS_NODE);

/// Unmounts every folder and stops the node. The node answers at once.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShutdownCommand;
command!(ShutdownCommand, "shutdown" => (), ENDS_NODE);
