//! Retention of large files, and on-demand fetching of missing content.
//!
//! After a view changes, a background scan finds the new large files and fetches the missing
//! content of wanted files. [`rules`] defines the wanted files, [`state`] caches the decisions, and
//! [`eviction`] removes unwanted content.
//!
//! Invariant: a scan starts after every scan request, although requests are coalesced. Tasks: a
//! single task, running scans on blocking threads.

pub(super) mod eviction;
mod outgrown;
pub(super) mod pack_scrub;
pub(super) mod rules;
pub(super) mod scrub;
pub(super) mod state;
pub(super) mod tags;

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use super::NodeInner;
use crate::base::id::{Oid, VolumeName};
use crate::base::sync::lock;
use crate::network::transfer::{TransferService, TransferStorage};
use crate::storage::chunk::store::ChunkStore;
use crate::storage::git::objects::ObjectStore;
use crate::volume::error::ContentUnavailable;
use crate::volume::large::{ContentFetcher, LargeFileChanges};
use crate::volume::{Volume, VolumeResult};

/// Delay before retrying a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Gives the transfer service access to the node's volumes.
pub(super) struct NodeVolumes(pub(super) Weak<NodeInner>);

impl TransferStorage for NodeVolumes {
    fn chunks(&self, volume: &VolumeName) -> Option<Arc<ChunkStore>> {
        let v = self.0.upgrade()?.volume(volume)?;
        let opened = v.chunks();
        opened
            .map_err(|e| tracing::warn!(%volume, error = %e, "cannot open the chunk store"))
            .ok()
    }

    fn objects(&self, volume: &VolumeName) -> Option<Arc<dyn ObjectStore>> {
        let v = self.0.upgrade()?.volume(volume)?;
        let repo: Arc<dyn ObjectStore> = v.repo().clone();
        Some(repo)
    }

    fn on_complete(&self, volume: &VolumeName, head: &Oid) {
        let v = self.0.upgrade().and_then(|n| n.volume(volume));
        if let Some(Err(e)) = v.map(|v| v.mark_retained_unless_cached(&[*head])) {
            tracing::warn!(%volume, %head, error = %e, "cannot mark the file as retained");
        }
        if let Some(node) = self.0.upgrade() {
            node.arrivals.notify_waiters();
            node.placement.request_pass();
        }
    }

    fn on_superseded(&self, volume: &VolumeName, old: &Oid, new: &Oid) {
        let v = self.0.upgrade().and_then(|n| n.volume(volume));
        if let Some(Err(e)) = v.map(|v| v.dissolve_if_mostly_shared(old, new)) {
            tracing::warn!(%volume, %old, error = %e, "cannot release the container of an older version");
        }
    }

    fn is_cached(&self, volume: &VolumeName, head: &Oid) -> bool {
        let v = self.0.upgrade().and_then(|n| n.volume(volume));
        v.is_some_and(|v| v.is_cached_only(head))
    }
}

/// Fetches a volume's missing content from peers.
pub(super) struct PeerContentFetcher {
    pub(super) node: Weak<NodeInner>,
    pub(super) volume: VolumeName,
    pub(super) transfers: TransferService,
}

impl ContentFetcher for PeerContentFetcher {
    fn fetch(
        &self,
        head: Oid,
        range: Range<u64>,
        silence_max: Duration,
    ) -> Result<(), ContentUnavailable> {
        // A read can arrive before the background scan has seen the file. Scan first, so the
        // transfer can use the previous version as a delta base.
        if let Some(node) = self.node.upgrade()
            && let Some(v) = node.volume(&self.volume)
            && let Ok(guard) = node.scans.scan_lock.try_lock()
            && node.scan_locked(&v, &guard).is_err()
        {
            node.scans.request(&self.volume);
        }
        let came = self.transfers.fetch(&self.volume, head, range, silence_max);
        came.map_err(|e| ContentUnavailable(e.0))
    }
}

/// The volumes waiting for a scan.
#[derive(Debug, Default)]
pub(super) struct ScanQueue {
    volumes: Mutex<BTreeSet<VolumeName>>,
    requested: Notify,
    /// Held for the duration of a scan.
    scan_lock: Mutex<()>,
}

impl ScanQueue {
    /// Requests a scan after a volume's view has changed.
    pub(super) fn request(&self, volume: &VolumeName) {
        let mut all = lock(&self.volumes);
        all.insert(volume.clone());
        drop(all);
        self.requested.notify_one();
    }

    /// Keeps scans from running while the guard lives.
    pub(super) fn exclude_scans(&self) -> MutexGuard<'_, ()> {
        lock(&self.scan_lock)
    }

    fn next(&self) -> Option<VolumeName> {
        let mut all = lock(&self.volumes);
        all.pop_first()
    }
}

/// Runs requested scans until the node stops.
pub(super) async fn run(node: Arc<NodeInner>) {
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.scans.requested.notified() => {}
        }
        while let Some(name) = node.scans.next() {
            let Some(v) = node.volume(&name) else {
                continue;
            };
            let n = node.clone();
            let scanned =
                tokio::task::spawn_blocking(move || n.scan_locked(&v, &lock(&n.scans.scan_lock)));
            let scanned = scanned.await;
            let why = match scanned {
                Ok(Ok(())) => continue,
                Ok(Err(e)) => e.to_string(),
                Err(e) => e.to_string(),
            };
            tracing::warn!(volume = %name, error = why, "large-file scan failed; retrying");
            let n = node.clone();
            tokio::spawn(async move {
                tokio::time::sleep(RETRY_DELAY).await;
                n.scans.request(&name);
            });
        }
    }
}

impl NodeInner {
    /// Scans a volume immediately. Blocking.
    pub(super) fn scan_now(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        self.scan_locked(v, &lock(&self.scans.scan_lock))
    }

    /// Like [`Self::scan_now`]. With `needs_items`, describes the files even if none has a number.
    pub(super) fn scan_with_items(&self, v: &Arc<Volume>, needs_items: bool) -> VolumeResult<()> {
        let guard = self.scans.exclude_scans();
        if self.update_keep_basis(v, needs_items)? {
            v.reset_large_file_changes();
        }
        self.scan_locked(v, &guard)
    }

    /// Scans a volume under the scan lock, so a second caller finds the downloads already started.
    fn scan_locked(&self, v: &Arc<Volume>, _guard: &MutexGuard<'_, ()>) -> VolumeResult<()> {
        let mut found = v.take_large_file_changes()?;
        if self.update_keep_basis(v, found.mentions_copies)? {
            v.reset_large_file_changes();
            found = v.take_large_file_changes()?;
        }
        let done = self.apply_retention(v, &found);
        if done.is_err() {
            // The changes are consumed, so the next scan must visit every file.
            v.reset_large_file_changes();
        }
        done
    }

    fn apply_retention(&self, v: &Arc<Volume>, m: &LargeFileChanges) -> VolumeResult<()> {
        let w = self.plan_retention(v, m)?;
        // git-lfs requests files by the SHA-256 in the pointer.
        let heads = m.added.iter().map(|m| m.head);
        let noted = self.large_file_index(v).and_then(|s| s.insert_heads(heads));
        if let Err(e) = noted {
            tracing::warn!(volume = %v.name(), error = %e, "cannot index large files for git-lfs");
        }
        let back: Vec<Oid> = w.wanted.iter().map(|(h, _)| *h).collect();
        v.unmark_cached(&back)?;
        let found: HashMap<Oid, bool> = m.added.iter().map(|m| (m.head, m.is_incomplete)).collect();
        let (mut incomplete, mut whole) = (Vec::new(), Vec::new());
        for (head, over) in w.wanted {
            let lacks = match found.get(&head) {
                Some(lacks) => *lacks,
                None => !v.missing_chunks(&head, 1)?.is_empty(),
            };
            match lacks {
                true => incomplete.push((head, over)),
                false => whole.push(head),
            }
        }
        let outgrown: HashMap<Oid, Oid> = (m.added.iter())
            .filter_map(|it| Some((it.head, it.outgrows?)))
            .collect();
        for (head, blob) in incomplete
            .iter()
            .filter_map(|it| outgrown.get_key_value(&it.0))
        {
            if let Err(error) = outgrown::store_shared_chunks(v, head, blob) {
                tracing::debug!(%head, %error, "cannot use the file's small version");
            }
        }
        let found = m.added.iter().filter(|m| !m.is_incomplete);
        whole.extend(found.map(|m| m.head));
        v.mark_retained_unless_cached(&whole)?;
        if !incomplete.is_empty() {
            self.transfers.keep(v.name(), incomplete);
        }
        if !w.unwanted.is_empty() {
            self.transfers.unkeep(v.name(), w.unwanted.clone());
            self.mark_incomplete_as_cached(v, &w.unwanted)?;
            self.eviction_needed.notify_one();
        }
        Ok(())
    }
}
