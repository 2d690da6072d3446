//! Per-volume disk state of the git-lfs gateway: partial uploads and locks.
//!
//! Invariant: partial uploads from an earlier run are removed before the first new upload.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use super::locks::{LockError, Locks};
use super::wire::disk;
use super::{LfsDoor, LfsRefusal};
use crate::base::durable;
use crate::base::id::VolumeName;

/// The upload directory and lock table of a volume.
#[derive(Debug)]
pub(super) struct Room {
    incoming: PathBuf,
    locks_path: PathBuf,
    /// Loaded lazily, so a damaged lock file does not block uploads.
    locks: Mutex<Option<Locks>>,
}

impl Room {
    fn open(dir: &Path) -> io::Result<Self> {
        let incoming = dir.join("incoming");
        durable::dirs_with(&incoming, 0o700)?;
        for e in std::fs::read_dir(&incoming)? {
            std::fs::remove_file(e?.path())?;
        }
        Ok(Self {
            incoming,
            locks_path: dir.join("locks"),
            locks: Mutex::default(),
        })
    }

    /// Returns the directory for uploads in progress.
    pub(super) fn incoming(&self) -> &Path {
        &self.incoming
    }

    /// Runs `work` on the lock table. Blocks on disk I/O, so must not run on an async worker
    /// thread.
    pub(super) fn with_locks<T>(
        &self,
        work: impl FnOnce(&mut Locks) -> Result<T, LockError>,
    ) -> Result<T, LockError> {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        match &mut *locks {
            Some(locks) => work(locks),
            none => {
                let read = Locks::open(&self.locks_path);
                work(none.insert(read.map_err(|e| LockError::Io("read the locks", e))?))
            }
        }
    }
}

impl LfsDoor {
    /// Returns the state of a volume, opened on first use. With `create`, creates a missing volume.
    pub(super) async fn room(
        &self,
        volume: &VolumeName,
        create: bool,
    ) -> Result<Arc<Room>, LfsRefusal> {
        let dir = self.host.dir(volume, create).await?;
        let mut rooms = self.rooms.lock().await;
        if let Some(room) = rooms.get(volume) {
            return Ok(Arc::clone(room));
        }
        let opened = tokio::task::spawn_blocking(move || Room::open(&dir));
        let opened = opened.await.map_err(io::Error::other);
        let room = opened
            .flatten()
            .map_err(|e| disk("open the git-lfs directory of the volume", &e))?;
        let room = Arc::new(room);
        rooms.insert(volume.clone(), Arc::clone(&room));
        Ok(room)
    }
}
