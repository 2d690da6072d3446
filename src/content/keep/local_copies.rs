//! Lets an adoption supply content that this node would otherwise download.
//!
//! A command defers the background downloads by a lock on `STATE/adopting`. It can take that lock before the node
//! starts, and the lock ends with the command. Reads still fetch what they need. All functions block.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;

use cellfs_base::durable;
use cellfs_base::id::Oid;
use cellfs_volume::{Volume, VolumeResult};

use super::KeepService;

const LOCK_FILE: &str = "adopting";

/// Keeps the node of a state directory from starting background downloads, until it is dropped.
#[derive(Debug)]
pub struct DownloadDeferral {
    _lock: File,
}

impl DownloadDeferral {
    /// Begins a deferral, and creates the state directory if it is missing. Several deferrals can overlap.
    pub fn begin(state: &Path) -> io::Result<Self> {
        durable::create_dirs_with_mode(state, 0o700)?;
        let path = state.join(LOCK_FILE);
        let file = File::open(&path).or_else(|_| File::create(&path))?;
        file.lock_shared()?;
        Ok(Self { _lock: file })
    }

    pub(super) fn is_active(state: &Path) -> bool {
        let file = File::open(state.join(LOCK_FILE));
        file.is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }
}

impl KeepService {
    /// Lists the manifest heads of the files and old versions that this node may keep, and does not have in full.
    pub fn list_missing_content(&self, volume: &Arc<Volume>) -> VolumeResult<Vec<Oid>> {
        // The scan marks the content that no rule wants as cached.
        self.scan_now(volume)?;
        let large = &volume.large;
        let mut heads = large.with_file_list(|list| list.unsecured().clone())?;
        heads.retain(|head| !large.is_cached_only(head));
        let old_versions = self.list_wanted_old_versions(volume)?;
        heads.extend(old_versions.iter().filter_map(|version| version.head));
        heads.retain(|head| matches!(large.is_complete(head), Ok(false)));
        Ok(Vec::from_iter(heads))
    }

    /// Tells the jobs and the waiting clients that content has arrived without a download.
    pub fn note_local_copy(&self) {
        self.volumes.note_arrival();
        self.passes.sources.request_review();
        self.passes.request_pass();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deferral_can_precede_the_state_directory_and_overlap_another() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        assert!(!DownloadDeferral::is_active(&state));
        let first = DownloadDeferral::begin(&state).unwrap();
        let _second = DownloadDeferral::begin(&state).unwrap();
        drop(first);
        assert!(DownloadDeferral::is_active(&state));
    }
}
