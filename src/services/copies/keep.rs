//! Keeps the large files that this node wants, and fetches missing content on demand.
//!
//! After a view changes, a background scan finds the new large files and fetches the missing
//! content of wanted files. [`rules`] defines the wanted files, [`state`] caches the decisions, and
//! the placement's eviction removes unwanted content.
//!
//! Invariant: a scan starts after every scan request, although requests are coalesced. Tasks: a
//! single task, running scans on blocking threads.

pub(crate) mod contents;
pub(crate) mod old_versions;
pub(crate) mod outgrown;
pub(crate) mod rules;
pub(crate) mod state;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use self::old_versions::OldVersions;
use self::state::KeepState;
use super::pass_trigger::PassTrigger;
use super::promises::book::PromiseBook;
use super::scan_queue::ScanQueue;
use crate::base::config::NodeOptions;
use crate::base::id::{Oid, VolumeName};
use crate::base::jobs;
use crate::base::sync::lock;
use crate::control::failure::CommandError;
use crate::network::transfer::{TransferService, TransferStorage};
use crate::services::blocking::Blocking;
use crate::services::inventory::InventoryService;
use crate::services::members::MemberService;
use crate::services::objects::ObjectService;
use crate::services::roles::RoleService;
use crate::services::volumes::VolumeService;
use crate::storage::chunk::store::ChunkStore;
use crate::storage::git::objects::ObjectStore;
use crate::volume::error::ContentUnavailable;
use crate::volume::large::{ContentFetcher, LargeFileChanges};
use crate::volume::{Volume, VolumeResult};

/// Delay before retrying a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Fetches the large files that this node's own rules want.
pub(crate) struct KeepService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) transfers: TransferService,
    pub(crate) scans: Arc<ScanQueue>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) promise_book: Arc<PromiseBook>,
    pub(crate) state: KeepTables,
}

/// Gives the transfer service access to the node's volumes.
pub(crate) struct VolumeTransferStorage {
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) passes: Arc<PassTrigger>,
}

impl TransferStorage for VolumeTransferStorage {
    fn chunks(&self, volume: &VolumeName) -> Option<Arc<ChunkStore>> {
        let v = self.volumes.get(volume)?;
        let opened = v.chunks();
        opened
            .map_err(|e| tracing::warn!(%volume, error = %e, "cannot open the chunk store"))
            .ok()
    }

    fn objects(&self, volume: &VolumeName) -> Option<Arc<dyn ObjectStore>> {
        let v = self.volumes.get(volume)?;
        let repo: Arc<dyn ObjectStore> = v.repo().clone();
        Some(repo)
    }

    fn on_complete(&self, volume: &VolumeName, head: &Oid) {
        let v = self.volumes.get(volume);
        if let Some(Err(e)) = v.map(|v| v.mark_retained_unless_cached(&[*head])) {
            tracing::warn!(%volume, %head, error = %e, "cannot mark the file as retained");
        }
        self.volumes.note_arrival();
        self.passes.request_pass();
    }

    fn on_superseded(&self, volume: &VolumeName, old: &Oid, new: &Oid) {
        let v = self.volumes.get(volume);
        if let Some(Err(e)) = v.map(|v| v.dissolve_if_mostly_shared(old, new)) {
            tracing::warn!(%volume, %old, error = %e, "cannot release the container of an older version");
        }
    }

    fn is_cached(&self, volume: &VolumeName, head: &Oid) -> bool {
        let v = self.volumes.get(volume);
        v.is_some_and(|v| v.is_cached_only(head))
    }
}

/// Fetches a volume's missing content from peers.
pub(crate) struct PeerContentFetcher {
    pub(crate) keep: Weak<KeepService>,
    pub(crate) volume: VolumeName,
    pub(crate) transfers: TransferService,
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
        if let Some(keep) = self.keep.upgrade()
            && let Some(v) = keep.volumes.get(&self.volume)
            && let Ok(guard) = keep.scans.scan_lock.try_lock()
            && keep.scan_locked(&v, &guard).is_err()
        {
            keep.scans.request(&self.volume);
        }
        let came = self
            .transfers
            .download_range(&self.volume, head, range, silence_max);
        came.map_err(|e| ContentUnavailable(e.0))
    }
}

/// The job that runs the requested scans.
pub(crate) async fn run(service: Arc<KeepService>) {
    // A run that panicked has taken a request without serving it.
    service
        .volumes
        .all()
        .iter()
        .for_each(|it| service.scans.request(it.name()));
    loop {
        while let Some(name) = service.scans.next() {
            let Some(volume) = service.volumes.get(&name) else {
                continue;
            };
            let scan =
                service.blocking(move |this| this.scan_now(&volume).map_err(CommandError::failed));
            let failure = format!("volume {name}: cannot scan the large files; retrying");
            if jobs::try_round(&failure, scan).await.is_none() {
                let scans = service.scans.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(RETRY_DELAY).await;
                    scans.request(&name);
                });
            }
        }
        service.scans.requested.notified().await;
    }
}

/// What the scans and passes have found.
#[derive(Debug, Default)]
pub(crate) struct KeepTables {
    volumes: Mutex<BTreeMap<VolumeName, Arc<Mutex<KeepState>>>>,
    old_versions: Mutex<BTreeMap<VolumeName, Arc<OldVersions>>>,
    /// Wakes the eviction when a file is no longer wanted.
    pub(super) eviction_needed: Notify,
}

impl KeepService {
    /// Scans a volume immediately. Blocking.
    pub(crate) fn scan_now(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        self.scan_locked(v, &lock(&self.scans.scan_lock))
    }

    /// Like [`Self::scan_now`]. With `needs_items`, describes the files even if none has a number.
    pub(crate) fn scan_with_items(&self, v: &Arc<Volume>, needs_items: bool) -> VolumeResult<()> {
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
        // The changes are consumed, so after an error or a panic the next scan must visit every file.
        let done = catch_unwind(AssertUnwindSafe(|| self.apply_keep_plan(v, &found)));
        if !matches!(done, Ok(Ok(()))) {
            v.reset_large_file_changes();
        }
        done.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn apply_keep_plan(&self, v: &Arc<Volume>, m: &LargeFileChanges) -> VolumeResult<()> {
        let w = self.plan_keeping(v, m)?;
        // git-lfs requests files by the SHA-256 in the pointer.
        let heads = m.added.iter().map(|m| m.head);
        let noted = self
            .volumes
            .large_file_index(v)
            .and_then(|s| s.insert_heads(heads));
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
            self.state.eviction_needed.notify_one();
        }
        Ok(())
    }

    /// Marks the given unwanted files as cached if the local copy was never complete.
    pub(crate) fn mark_incomplete_as_cached(
        &self,
        v: &Arc<Volume>,
        heads: &[Oid],
    ) -> VolumeResult<()> {
        let copies = self.promise_book.lock_promises();
        let mut cached_files = Vec::new();
        for head in heads {
            let is_known = v.is_cached_only(head) || v.is_retained(head);
            let is_free = !is_known && !copies.is_bound(v.name(), head);
            if is_free && !v.missing_chunks(head, 1)?.is_empty() {
                cached_files.push(*head);
            }
        }
        v.mark_cached_unless_retained(&cached_files)
    }
}
