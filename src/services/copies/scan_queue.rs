//! The volumes whose large files wait for a scan. Threads: any.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use tokio::sync::Notify;

use crate::base::id::VolumeName;
use crate::base::sync::lock;

/// The volumes waiting for a scan.
#[derive(Debug, Default)]
pub(crate) struct ScanQueue {
    volumes: Mutex<BTreeSet<VolumeName>>,
    pub(super) requested: Notify,
    /// Held for the duration of a scan.
    pub(super) scan_lock: Mutex<()>,
}

impl ScanQueue {
    /// Requests a scan after a volume's view has changed.
    pub(crate) fn request(&self, volume: &VolumeName) {
        lock(&self.volumes).insert(volume.clone());
        self.requested.notify_one();
    }

    /// Keeps scans from running while the guard lives.
    pub(crate) fn exclude_scans(&self) -> MutexGuard<'_, ()> {
        lock(&self.scan_lock)
    }

    pub(super) fn next(&self) -> Option<VolumeName> {
        lock(&self.volumes).pop_first()
    }
}
