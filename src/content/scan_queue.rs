//! The volumes whose large files wait for a scan. Threads: any.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use tokio::sync::Notify;

/// The volumes waiting for a scan.
#[derive(Debug, Default)]
pub struct ScanQueue {
    volumes: Mutex<BTreeSet<VolumeName>>,
    /// Whether the scan of a volume that has left the queue still runs.
    is_scanning: AtomicBool,
    pub(super) requested: Notify,
    /// Held for the duration of a scan.
    pub(super) scan_lock: Mutex<()>,
}

impl ScanQueue {
    /// Requests a scan after a volume's view has changed.
    pub fn request(&self, volume: &VolumeName) {
        lock(&self.volumes).insert(volume.clone());
        self.requested.notify_one();
    }

    /// Keeps scans from running while the guard lives.
    pub(crate) fn exclude_scans(&self) -> MutexGuard<'_, ()> {
        lock(&self.scan_lock)
    }

    /// Returns whether a scan may yet find large files to download.
    pub fn is_busy(&self) -> bool {
        let volumes = lock(&self.volumes);
        !volumes.is_empty() || self.is_scanning.load(Ordering::Relaxed)
    }

    pub(super) fn next(&self) -> Option<VolumeName> {
        let mut volumes = lock(&self.volumes);
        self.is_scanning
            .store(!volumes.is_empty(), Ordering::Relaxed);
        volumes.pop_first()
    }
}
