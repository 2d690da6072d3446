//! Per-volume disk state of the git-lfs gateway: partial uploads and locks.
//!
//! Invariant: partial uploads from an earlier run are removed before the first new upload.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use cellfs_base::durable;
use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_base::tasks;

use super::locks::{LfsLockError, LfsLockTable};
use super::wire::io_refusal;
use super::{LfsGateway, LfsResult};
use crate::git::MissingVolume;

/// The upload directory and lock table of a volume.
#[derive(Debug)]
pub(super) struct LfsVolumeState {
    /// The directory for uploads in progress.
    pub(super) incoming: PathBuf,
    locks_path: PathBuf,
    /// Loaded lazily, so a damaged lock file does not block uploads.
    locks: Mutex<Option<LfsLockTable>>,
}

impl LfsVolumeState {
    fn open(dir: &Path, content_dir: Option<&Path>) -> io::Result<Self> {
        let incoming = content_dir.unwrap_or(dir).join("incoming");
        durable::create_dirs_with_mode(&incoming, 0o700)?;
        for e in std::fs::read_dir(&incoming)? {
            std::fs::remove_file(e?.path())?;
        }
        Ok(Self {
            incoming,
            locks_path: dir.join("locks"),
            locks: Mutex::default(),
        })
    }

    /// Runs `work` on the lock table. Blocks on disk I/O, so must not run on an async worker
    /// thread.
    pub(super) fn with_locks<T>(
        &self,
        work: impl FnOnce(&mut LfsLockTable) -> Result<T, LfsLockError>,
    ) -> Result<T, LfsLockError> {
        let mut locks = lock(&self.locks);
        match &mut *locks {
            Some(locks) => work(locks),
            none => {
                let read = LfsLockTable::open(&self.locks_path);
                work(none.insert(read.map_err(|e| LfsLockError::Io("read the locks", e))?))
            }
        }
    }
}

impl LfsGateway {
    /// Returns the state of a volume, opened on first use.
    pub(super) async fn volume_state(
        &self,
        volume: &VolumeName,
        missing: MissingVolume,
    ) -> LfsResult<Arc<LfsVolumeState>> {
        let dir = self.host.dir(volume, missing).await?;
        let mut volumes = self.volumes.lock().await;
        if let Some(state) = volumes.get(volume) {
            return Ok(Arc::clone(state));
        }
        let content_dir = self.host.content_dir(volume);
        let opened =
            tasks::spawn_blocking(move || LfsVolumeState::open(&dir, content_dir.as_deref()));
        let state = opened.await.map_err(io::Error::other).flatten();
        let what = "open the git-lfs directory of the volume";
        let state = Arc::new(state.map_err(|e| io_refusal(what, &e))?);
        volumes.insert(volume.clone(), Arc::clone(&state));
        Ok(state)
    }
}
