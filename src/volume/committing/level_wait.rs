//! The volume's side of an `fsync` that waits for other nodes. Threads: any that may block.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::path::VolumePath;

use crate::VolumeResult;
use crate::error::VolumeError;

/// Asks other nodes to confirm a volume's commits.
pub trait LevelWaiter: std::fmt::Debug + Send + Sync {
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

/// A volume's way to its [`LevelWaiter`].
#[derive(Debug, Default)]
pub struct LevelConnection(OnceLock<Arc<dyn LevelWaiter>>);

impl LevelConnection {
    /// Connects the volume to other nodes. Only the first call has an effect.
    pub fn connect(&self, waiter: Arc<dyn LevelWaiter>) {
        self.0.get_or_init(|| waiter);
    }

    /// See [`LevelWaiter::wait`].
    pub(crate) fn wait(
        &self,
        file: Option<&VolumePath>,
        level: ConsistencyLevel,
        deadline: Instant,
    ) -> VolumeResult<()> {
        let waiter = self.0.get().ok_or(VolumeError::Stopped)?;
        waiter
            .wait(file, level, deadline)
            .map_err(VolumeError::LevelNotReached)
    }
}
