//! The volume's side of an `fsync` that waits for other nodes. Threads: any that may block.

use std::sync::Arc;
use std::time::Instant;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::path::VolumePath;

use super::demand::DemandScope;
use super::plan::CommitPurpose;
use crate::error::VolumeError;
use crate::inodes::inode::InodeNumber;
use crate::{Volume, VolumeResult};

/// Asks other nodes to confirm a volume's commits.
pub trait LevelWaiter: Send + Sync {
    /// Blocks until `level` nodes have the view on disk, with the content of the file at `file`.
    ///
    /// # Errors
    /// Says how far the writes have spread when the deadline passes or the caller is interrupted.
    fn wait(
        &self,
        file: Option<&VolumePath>,
        level: ConsistencyLevel,
        deadline: Instant,
    ) -> Result<(), String>;
}

impl Volume {
    /// Connects the volume to other nodes. Only the first call has an effect.
    pub fn set_level_waiter(&self, waiter: Arc<dyn LevelWaiter>) {
        self.level_waiter.get_or_init(|| waiter);
    }

    /// Commits the writes that an `fsync` of the inode has covered.
    pub(crate) fn commit_synced(&self, ino: InodeNumber) -> VolumeResult<()> {
        self.lock().end_waits_for_fsync(ino);
        self.commit(CommitPurpose::Fsync, DemandScope::Inodes(vec![ino]))
    }

    /// See [`LevelWaiter::wait`].
    pub(crate) fn wait_for_level(
        &self,
        file: Option<&VolumePath>,
        level: ConsistencyLevel,
        deadline: Instant,
    ) -> VolumeResult<()> {
        let waiter = self.level_waiter.get().ok_or(VolumeError::Stopped)?;
        waiter
            .wait(file, level, deadline)
            .map_err(VolumeError::LevelNotReached)
    }
}
