//! Adoption: taking the files that a folder hides into that folder.
//!
//! The command `mount` copies the files through the folder, because a node that waits for its own mount cannot be
//! killed. The node does what no file system call can: it catches up with the cell, takes missing content from the
//! originals, compares them with the files and their history, puts a second version at a name, and adds refs to a
//! repository. `originals` and `ledger` serve both processes.
//!
//! Invariant: the node only reads the originals, and removes no version from the volume.

mod catch_up;
pub mod commands;
pub mod exceptions;
mod former;
pub mod ledger;
pub mod originals;
mod outdated;
mod repositories;
pub mod siblings;
mod stores;
mod supply;
mod versions;

use std::path::Path;
use std::sync::Arc;

use cellfs_base::path::VolumePath;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::service;
use cellfs_cell::volumes::{MountedFolders, VolumeService};
use cellfs_cell::wiring::CellServices;
use cellfs_content::keep::KeepService;
use cellfs_content::promises::PromiseService;
use cellfs_content::wiring::ContentServices;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_replication::ReplicationService;
use cellfs_replication::levels::LevelService;
use cellfs_replication::wiring::ReplicaServices;
use cellfs_retention::survey::ContentSurveyor;
use cellfs_volume::Volume;
use cellfs_volume::fs::own_trash::to_stored_path;

/// Serves the requests of a running adoption.
pub struct AdoptionService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) folders: Arc<dyn MountedFolders>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) levels: Arc<LevelService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) surveyor: Arc<ContentSurveyor>,
}

cellfs_base::opaque_debug!(AdoptionService);

impl AdoptionService {
    /// Builds the service, without starting any job.
    pub fn new(
        cell: &CellServices,
        content: &ContentServices,
        replicas: &ReplicaServices,
        surveyor: &Arc<ContentSurveyor>,
    ) -> Arc<Self> {
        service!(Self
            cell[members, roles, volumes, folders] content[keep, promises]
            replicas[replication, levels] [surveyor]
        )
    }

    /// Turns a path from the top of a folder into the path that the volume has there.
    fn use_stored_path(&self, folder: &Path, path: &mut VolumePath) -> CommandResult<()> {
        *path = to_stored_path(&self.volume_of(folder)?, path)?;
        Ok(())
    }

    /// Returns the volume that a folder shows.
    fn volume_of(&self, folder: &Path) -> CommandResult<Arc<Volume>> {
        let mut mounts = self.folders.list().into_iter();
        let mount = mounts.find(|mount| mount.dir == folder);
        let volume = mount.and_then(|mount| self.volumes.get(&mount.volume.parse().ok()?));
        volume.ok_or_else(|| {
            CommandError::unreachable(format!("{} is no longer mounted", folder.display()))
        })
    }
}
