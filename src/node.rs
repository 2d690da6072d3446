//! The daemon, which connects the services to the peers, the TCP port, the control socket and mounts.
//!
//! Owns the start, the restart, and the order of the shutdown: detach mounts, commit journals, notify
//! peers.
//!
//! Invariant: a commit is announced only after the commit is durable locally. Threads: a tokio
//! runtime for sockets and child processes, a thread per volume, and the FUSE workers.

mod discovery;
mod handlers;
mod http_port;
mod join;
mod late_address;
mod lone_join;
mod new_identity;
mod restart;
mod start;
mod state_check;

use std::path::Path;
use std::sync::{Arc, Mutex};

use cellfs_base::id::VolumeName;
use cellfs_base::known_folders::KnownFolders;
use cellfs_base::mount_options::MountOptions;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_interfaces::fuse::folders::FolderTable;
use cellfs_wiring::Services;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use start::{StartObserver, run, run_observed};

/// The running node: its services, and what belongs to the process.
pub(crate) struct NodeInner {
    services: Arc<Services>,
    folders: Arc<FolderTable>,
    /// The folders that the previous process has handed over.
    inherited: Mutex<restart::InheritedMounts>,
    /// The prepared restart, if any. The lock decides between a restart and a concurrent stop.
    pending_restart: Mutex<Option<restart::PendingRestart>>,
    /// Held while the node asks another cell for admission.
    changing_cell: tokio::sync::Mutex<()>,
    /// Cancelled once the start has succeeded.
    startup: CancellationToken,
    /// The running commands that end the process.
    final_answers: TaskTracker,
}

impl std::ops::Deref for NodeInner {
    type Target = Services;

    fn deref(&self) -> &Services {
        &self.services
    }
}

cellfs_base::opaque_debug!(NodeInner);

impl NodeInner {
    /// Mounts a volume on a directory and waits until the mount responds. Blocking.
    fn mount(&self, dir: &Path, volume: &VolumeName, options: MountOptions) -> CommandResult<()> {
        if self.cell.members.is_leaving() {
            return Err(CommandError::failed("this node is leaving the cell"));
        }
        let open = || self.cell.volumes.open_or_create(volume);
        self.folders
            .mount(dir, options, self.cell.options.read_only, open)?;
        self.remember_folder(dir, volume, options);
        Ok(())
    }

    /// Notes the volume and the options of a directory for later commands. A full disk must not fail the mount.
    fn remember_folder(&self, dir: &Path, volume: &VolumeName, mut options: MountOptions) {
        options.read_only |= self.cell.options.read_only;
        let id = self.cell.volumes.id_of(volume.clone());
        let known = KnownFolders::of(&self.cell.options.state);
        if let Err(error) = known.note_mount(dir, &id, options) {
            tracing::warn!(dir = %dir.display(), %error, "cannot remember the folder");
        }
    }
}
