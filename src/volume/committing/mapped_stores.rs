//! Gets the stores to mapped files out of the kernel's page cache, so that a flush covers them without passthrough.
//!
//! Threads: any that may block, but no FUSE worker and not the volume's worker.

use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::path::VolumePath;

use super::room::claim_disk_room;
use crate::error::VolumeError;
use crate::{Volume, VolumeResult};

/// Only the kernel knows how much it keeps, so the node asks for the room of a whole file, up to this much.
const CLAIMED_BYTES_MAX: u64 = 8 << 20;

/// Collects the stores to the files at or below `path`. Fails if those of some file may be missing.
pub(super) fn collect(volume: &Volume, path: &VolumePath) -> VolumeResult<()> {
    for mount in volume.mounts.list_close_sources() {
        for ino in mount.list_mappable_files() {
            let table = volume.lock();
            let file = VolumePath::from_names(&table.path_of(ino));
            let Some(inode) = table.inodes.get(&ino) else {
                continue;
            };
            let is_covered = file.starts_with(path) || inode.has_other_names();
            if inode.removed || inode.writers == 0 || !is_covered {
                continue;
            }
            let bytes = inode.data.len().saturating_mul(3).min(CLAIMED_BYTES_MAX);
            drop(table);

            // The kernel forgets a store that the node refuses, so it had better keep the stores until there is room.
            volume.check_writable()?;
            if let Some(reserve) = volume.disk_reserve.get() {
                reserve.forget_measurement();
            }
            if claim_disk_room(volume, RoomUse::LargeWrite, bytes).is_err() {
                return Err(VolumeError::Uncommitted(format!(
                    "a program has {file} open, and the disk has no room for the changes that may still be in its \
                     memory. Free some space, or end that program"
                )));
            }
            if !mount.collect_stores(ino) {
                return Err(VolumeError::Uncommitted(format!(
                    "the changes of the mapped file {file} could not be stored, and its program gets an error. The \
                     node's log has the cause"
                )));
            }
        }
    }
    Ok(())
}
