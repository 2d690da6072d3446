//! Keeps uploads, pushes and pulls from taking the room that pending writes and deletions need.
//!
//! A claim counts only until the next measurement of the disk, so a transfer claims each piece before it writes that
//! piece. Threads: the runtime, unless a method is marked as blocking.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::disk_reserve::{DiskReserve, RoomUse};
use cellfs_base::id::VolumeName;
use cellfs_base::tasks;
use cellfs_volume::Volume;
use cellfs_volume::committing::room::claim_disk_room;

use super::VolumeService;

const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The room for one transfer. Each refusal is an error of the kind `StorageFull`.
#[derive(Clone)]
pub struct IncomingRoom {
    reserve: Arc<DiskReserve>,
    /// `None` if the content only passes through this node.
    volume: Option<Arc<Volume>>,
    purpose: RoomUse,
}

cellfs_base::opaque_debug!(IncomingRoom);

impl IncomingRoom {
    /// Returns the room for the content of files.
    #[must_use]
    pub fn for_content(volumes: &VolumeService, name: &VolumeName) -> Self {
        Self {
            reserve: volumes.reserve.clone(),
            volume: volumes.get(name),
            purpose: RoomUse::LargeWrite,
        }
    }

    /// Returns the room for git objects.
    #[must_use]
    pub fn for_objects(volumes: &VolumeService, name: &VolumeName) -> Self {
        Self {
            purpose: RoomUse::SmallWrite,
            ..Self::for_content(volumes, name)
        }
    }

    /// Fails unless `bytes` more may be written. Blocking.
    pub fn claim_blocking(&self, bytes: u64) -> io::Result<()> {
        match &self.volume {
            Some(volume) => match claim_disk_room(volume, self.purpose, bytes) {
                Err(error) if error.is_full() => {}
                claimed => return claimed.map_err(io::Error::other),
            },
            None if self.reserve.claim(self.purpose, bytes) => return Ok(()),
            None => {}
        }
        let why = "the disk of the node is full";
        Err(io::Error::new(io::ErrorKind::StorageFull, why))
    }

    /// Fails unless `bytes` more may be written.
    pub async fn claim(&self, bytes: u64) -> io::Result<()> {
        let room = self.clone();
        let claiming = tasks::spawn_blocking(move || room.claim_blocking(bytes));
        claiming.await.map_err(io::Error::other)?
    }

    /// Fails if writes without a claim have taken too much.
    pub async fn check(&self) -> io::Result<()> {
        self.reserve.forget_measurement();
        self.claim(0).await
    }

    /// Runs work that makes no claims, such as git. Drops the work, or its result, once it has taken too much.
    pub async fn watch<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = Box::pin(work);
        loop {
            self.check().await?;
            if let Ok(done) = tokio::time::timeout(WATCH_INTERVAL, &mut work).await {
                return self.check().await.map(|()| done);
            }
        }
    }
}
