//! Says what takes this node's disk space, and removes what the node has set aside.
//!
//! A report measures the state directory as `du` does. It then divides the bytes of each repository and chunk store
//! among current files, old versions and deleted files. `docs/dev/space.md` explains the method and its costs.
//!
//! Invariants: the parts of a report add up to its total. Only [`commands::RemoveSetAsideCommand`] deletes anything.
//! Threads: any that may block. Tasks: one job, which frees the caches.

mod cache;
mod census;
pub mod commands;
mod content;
mod directories;
mod disk;
mod originals;
mod parts;
pub mod reports;
mod set_aside;
mod survey;
mod tally;

use std::sync::Arc;
use std::time::Duration;

use cellfs_backups::BackupService;
use cellfs_base::config::NodeOptions;
use cellfs_base::jobs;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::service;
use cellfs_cell::volumes::{MountedFolders, VolumeService};
use cellfs_cell::wiring::CellServices;

use self::cache::VolumeCache;
use self::content::ContentCounter;
use self::directories::DirectoryIndex;

/// A cache keeps the packs of a removed volume open for at most this time.
const RELEASE_PAUSE: Duration = Duration::from_secs(10);

/// See the module documentation.
pub struct SpaceService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) folders: Arc<dyn MountedFolders>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) caches: SpaceCaches,
}

cellfs_base::opaque_debug!(SpaceService);

/// What lets a repeated question cost only the changes since the last one.
#[derive(Default)]
pub(crate) struct SpaceCaches {
    contents: VolumeCache<ContentCounter>,
    directories: VolumeCache<DirectoryIndex>,
}

impl SpaceService {
    /// Builds the service, without starting any job.
    pub fn new(cell: &CellServices, backups: &Arc<BackupService>) -> Arc<Self> {
        service!(Self
            cell[options, volumes, folders, inventory] [backups], caches: Default::default()
        )
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RELEASE_PAUSE).await;
            if self.caches.contents.is_empty() && self.caches.directories.is_empty() {
                continue;
            }
            let release = self.blocking(|this| {
                this.caches.contents.release_idle();
                this.caches.directories.release_idle();
                Ok(())
            });
            jobs::try_round("cannot free the counts of disk space", release).await;
        }
    }
}
