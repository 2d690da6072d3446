//! Room that a node holds back, so that it can delete, purge and collect on a full disk.
//!
//! The room is the file `reserve` in the state directory. Threads: any that may block.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::sync::lock;
use crate::{disk_space, durable};

const RESERVE_BYTES: usize = 2 << 20;
/// The reserve is released below this much free space.
const FULL_BELOW_BYTES: u64 = 1 << 20;
/// The reserve is taken again above this much free space.
const ROOMY_ABOVE_BYTES: u64 = 8 << 20;

/// The reserve of one state directory.
#[derive(Debug)]
pub struct DiskReserve {
    state_dir: PathBuf,
    /// Held while the file is written or removed.
    path: Mutex<PathBuf>,
}

impl DiskReserve {
    /// Returns the reserve of a state directory. Creates nothing.
    #[must_use]
    pub fn new(state_dir: &Path) -> Self {
        Self {
            state_dir: state_dir.to_owned(),
            path: Mutex::new(state_dir.join("reserve")),
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(disk_space::measure(&self.state_dir).ok()?.free_bytes)
    }

    /// Takes the room unless the node has it, or the disk is short of space.
    pub fn take_if_roomy(&self) {
        let path = lock(&self.path);
        let is_whole = fs::metadata(&*path).is_ok_and(|file| file.len() == RESERVE_BYTES as u64);
        if is_whole || self.free_bytes() <= Some(ROOMY_ABOVE_BYTES) {
            return;
        }
        // A disk that compresses would hold back no room for zeros.
        let mut noise = vec![0; RESERVE_BYTES];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        if let Err(error) = durable::replace(&path, &noise, 0o600) {
            tracing::warn!(%error, "cannot hold back room for a full disk");
        }
    }

    /// Frees the room if the disk is full. Returns whether this call has freed it.
    pub fn release_if_full(&self) -> bool {
        let free = self.free_bytes();
        free.is_some_and(|free| free < FULL_BELOW_BYTES) && self.release()
    }

    /// Frees the room. Returns whether this call has freed it.
    pub fn release(&self) -> bool {
        if fs::remove_file(&*lock(&self.path)).is_err() {
            return false;
        }
        // Some file systems reuse blocks only after the removal is durable.
        let _the_room_comes_later_otherwise = durable::sync_dir(&self.state_dir);
        tracing::warn!("the disk is full, so the node uses the room that it has held back");
        true
    }
}
