//! Keeps fetches of commits from filling the disk.
//!
//! A small fetch always goes on. A larger one ends at the disk's reserve, unless it brings a purge, which may be what
//! frees the disk. Threads: any that may block.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::{Arc, Mutex};

use cellfs_base::disk_reserve::{DiskReserve, RoomUse};
use cellfs_base::id::VolumeName;
use cellfs_base::local_wait;
use cellfs_base::sync::lock;
use tokio::sync::Notify;

use super::ReplicationService;

/// A fetch may bring so much without asking for room.
const SMALL_FETCH_BYTES: u64 = 256 << 10;

/// The volumes whose last fetch failed while the disk was at its reserve, each with whether a purge is among the commits.
#[derive(Debug, Default)]
pub(super) struct FetchesWithoutRoom {
    volumes: Mutex<BTreeMap<VolumeName, bool>>,
    added: Notify,
}

impl FetchesWithoutRoom {
    pub(super) fn note(&self, volume: &VolumeName, lacks_room: bool) {
        let mut volumes = lock(&self.volumes);
        if lacks_room {
            volumes.entry(volume.clone()).or_default();
            self.added.notify_waiters();
        } else {
            volumes.remove(volume);
        }
    }

    pub(super) fn has(&self, volume: &VolumeName) -> bool {
        lock(&self.volumes).contains_key(volume)
    }

    pub(super) fn brings_purge(&self, volume: &VolumeName) -> bool {
        lock(&self.volumes).get(volume) == Some(&true)
    }
}

impl ReplicationService {
    /// Waits until the commits of some volumes wait for room on the disk, and lists those volumes.
    pub async fn await_volumes_without_room(&self) -> Vec<VolumeName> {
        let waiting = &self.state.without_room;
        local_wait::until(&waiting.added, || !lock(&waiting.volumes).is_empty()).await;
        Vec::from_iter(lock(&waiting.volumes).keys().cloned())
    }

    /// Lets a volume whose commits wait for room use the disk's reserve, because a purge is among them.
    pub fn expect_purge(&self, volume: &VolumeName) {
        if let Some(brings_purge) = lock(&self.state.without_room.volumes).get_mut(volume) {
            *brings_purge = true;
        }
    }
}

/// Reads a peer's response while the disk has room for it.
pub(super) struct RoomCheckingReader<R> {
    inner: R,
    reserve: Arc<DiskReserve>,
    purpose: RoomUse,
    received_bytes: u64,
}

impl<R> RoomCheckingReader<R> {
    /// `received_bytes` is what the earlier responses of the fetch have brought.
    pub(super) fn new(
        inner: R,
        reserve: Arc<DiskReserve>,
        brings_purge: bool,
        received_bytes: u64,
    ) -> Self {
        let purpose = if brings_purge {
            RoomUse::SmallWrite
        } else {
            RoomUse::Fetch
        };
        Self {
            inner,
            reserve,
            purpose,
            received_bytes,
        }
    }
}

impl<R: Read> Read for RoomCheckingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.received_bytes += count as u64;
        if self.received_bytes > SMALL_FETCH_BYTES
            && !self.reserve.claim(self.purpose, count as u64)
        {
            let why = "no space left on this node's disk beyond its reserve; \
                       free some space, or lower --disk-reserve";
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        Ok(count)
    }
}
