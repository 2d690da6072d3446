//! Fetches the content that this node is to keep, and missing content on demand.
//!
//! [`rules`] defines the files that the node wants by itself, `state` caches the verdicts, and a
//! `scan` requests those files after a view has changed. `objects` does the same for objects.
//! `downloads` queues the copies that must wait their turn, out of the content that `lookup`
//! and `old_versions` list. The placement's eviction removes unwanted content.

pub mod contents;
pub mod downloads;
pub mod local_copies;
mod lookup;
mod objects;
mod old_versions;
mod outgrown;
mod replaced;
pub mod rules;
mod scan;
mod state;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use cellfs_base::config::{KeepPolicy, NodeOptions};
use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::sync::lock;
use cellfs_base::{interrupt, timeouts};
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_network::transfer::{TransferError, TransferService, TransferStorage};
use cellfs_storage::chunk::store::ChunkStore;
use cellfs_storage::chunk::{PACKED_BYTES_MAX, Sha256};
use cellfs_storage::git::objects::ObjectStore;
use cellfs_volume::error::{ContentFetchError, ContentUnavailable};
use cellfs_volume::large::ContentFetcher;
use cellfs_volume::{Volume, VolumeResult};
use tokio::sync::Notify;

use self::contents::OldVersions;
use self::downloads::DownloadQueue;
use self::local_copies::DownloadDeferral;
use self::rules::PinRules;
use self::state::KeepState;
use super::pass_trigger::PassTrigger;
use super::promises::book::PromiseBook;
use super::rules::verdict::KeepBasis;
use super::scan_queue::ScanQueue;

/// Fetches the large files that this node's own rules want.
pub struct KeepService {
    /// The options with which the node has started.
    pub options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    /// Moves the chunks of large files.
    pub transfers: TransferService,
    /// The volumes whose large files need a scan.
    pub scans: Arc<ScanQueue>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) promise_book: Arc<PromiseBook>,
    /// What this node keeps and fetches.
    pub state: KeepTables,
}

cellfs_base::opaque_debug!(KeepService);

/// Gives the transfer service access to the node's volumes.
pub(crate) struct VolumeTransferStorage {
    pub(crate) state_dir: PathBuf,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) passes: Arc<PassTrigger>,
}

impl TransferStorage for VolumeTransferStorage {
    fn chunks(&self, volume: &VolumeName) -> Option<Arc<ChunkStore>> {
        let opened = self.volumes.get(volume)?.chunks();
        opened
            .map_err(|e| tracing::warn!(%volume, error = %e, "cannot open the chunk store"))
            .ok()
    }

    fn objects(&self, volume: &VolumeName) -> Option<Arc<dyn ObjectStore>> {
        let repo: Arc<dyn ObjectStore> = self.volumes.get(volume)?.repo.clone();
        Some(repo)
    }

    fn on_complete(&self, volume: &VolumeName, heads: &[Oid]) {
        let v = self.volumes.get(volume);
        if let Some(Err(e)) = v.map(|v| v.large.mark_retained_unless_cached(heads)) {
            tracing::warn!(%volume, error = %e, "cannot mark files as retained");
        }
        self.volumes.note_arrival();
        self.passes.sources.request_review();
        self.passes.request_pass();
    }

    fn on_superseded(&self, volume: &VolumeName, old: &Oid, new: &Oid) {
        let v = self.volumes.get(volume);
        if let Some(Err(e)) = v.map(|v| v.large.dissolve_if_mostly_shared(old, new)) {
            tracing::warn!(%volume, %old, error = %e, "cannot release the container of an older version");
        }
    }

    fn unless_container_is_open(
        &self,
        volume: &VolumeName,
        sha256: &Sha256,
        work: &mut dyn FnMut(),
    ) {
        if let Some(volume) = self.volumes.get(volume) {
            volume.large.unless_container_is_open(sha256, work);
        }
    }

    fn claim_room(&self, purpose: RoomUse, bytes: u64) -> bool {
        self.volumes.reserve.claim(purpose, bytes)
    }

    fn defers_downloads(&self) -> bool {
        DownloadDeferral::is_active(&self.state_dir)
    }

    fn is_cached(&self, volume: &VolumeName, head: &Oid) -> bool {
        let v = self.volumes.get(volume);
        v.is_some_and(|v| v.large.is_cached_only(head))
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
    ) -> Result<(), ContentFetchError> {
        // A read can arrive before the background scan has seen the file. Scan first, so the
        // transfer can use the previous version as a delta base.
        if let Some(keep) = self.keep.upgrade()
            && let Some(v) = keep.volumes.get(&self.volume)
            && let Ok(guard) = keep.scans.scan_lock.try_lock()
            && keep.scan_locked(&v, &guard).is_err()
        {
            keep.scans.request(&self.volume);
        }
        let download = |silence_max| {
            self.transfers
                .download_range(&self.volume, head, range.clone(), silence_max)
                .map_err(|error| match error {
                    TransferError::Unavailable(why) => {
                        ContentFetchError::Unavailable(ContentUnavailable(why))
                    }
                    TransferError::NoRoom => ContentFetchError::NoRoom,
                })
        };
        let time_alone = || {
            let keep = self.keep.upgrade()?;
            keep.passes.sources.time_alone(&keep.members)
        };
        // All reads share one wait for a connection. A file manager reads each file of a directory.
        if let Some(time) = time_alone() {
            let outcome = download(silence_max.min(timeouts::READ.saturating_sub(time)));
            if outcome.is_ok() || time_alone().is_some() || interrupt::is_requested() {
                return outcome;
            }
        }
        download(silence_max)
    }

    fn note_removal(&self) {
        self.transfers.reload_read_files(&self.volume);
    }

    fn read_local(&self, sha256: &Sha256) -> Option<Vec<u8>> {
        let volumes = &self.keep.upgrade()?.volumes;
        let index = volumes.large_file_index(&volumes.get(&self.volume)?).ok()?;
        let mut source = index.local_source(sha256).ok()??;
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < source.len().min(PACKED_BYTES_MAX) {
            let part = source.read(bytes.len() as u64, 1 << 20).ok();
            bytes.extend_from_slice(&part.filter(|part| !part.is_empty())?);
        }
        Some(bytes)
    }
}

/// What the scans and passes have found.
#[derive(Debug, Default)]
pub struct KeepTables {
    volumes: Mutex<BTreeMap<VolumeName, Arc<Mutex<KeepState>>>>,
    old_versions: Mutex<BTreeMap<VolumeName, Arc<OldVersions>>>,
    /// Held during a pass, so only a thread that may block waits for it.
    pub(super) downloads: Mutex<DownloadQueue>,
    /// The bytes per second of the last seconds, while the placement's downloads make progress.
    pub(super) download_rate: Mutex<Option<u64>>,
    /// Wakes the eviction when a file is no longer wanted.
    pub(super) eviction_needed: Notify,
}

impl KeepTables {
    /// Frees what is known of a removed volume.
    pub fn forget(&self, volume: &VolumeName) {
        lock(&self.volumes).remove(volume);
        lock(&self.old_versions).remove(volume);
    }
}

impl KeepService {
    /// Returns a volume's retention state. The first call reads from disk.
    pub fn keep_state(&self, v: &Volume) -> VolumeResult<Arc<Mutex<KeepState>>> {
        let mut all = lock(&self.state.volumes);
        if let Some(state) = all.get(v.name()) {
            return Ok(state.clone());
        }
        let rules = PinRules::open(&PinRules::path_in(v.dir()))?;
        let state = Arc::new(Mutex::new(KeepState::new(rules, self.keep_basis(v.name()))));
        all.insert(v.name().clone(), state.clone());
        Ok(state)
    }

    /// Returns whether this node wants every large file of a volume. Blocking.
    pub(crate) fn keeps_all(&self, name: &VolumeName) -> bool {
        let state = self
            .volumes
            .get(name)
            .map(|volume| self.keep_state(&volume));
        state.is_some_and(|result| result.is_ok_and(|state| lock(&state).wants_all()))
    }

    pub(crate) fn keep_basis(&self, volume: &VolumeName) -> KeepBasis {
        // Any administrator can drain a node, but only a command on its own machine empties one with backups.
        let is_exempt =
            self.options.backups.is_some() && !self.roles.is_handing_over.load(Ordering::SeqCst);
        let is_draining = self.roles.is_going() && !is_exempt;
        KeepBasis {
            keep: match self.options.keep {
                _ if is_draining => KeepPolicy::None,
                KeepPolicy::None => KeepPolicy::None,
                _ if !self.roles.hosts_volume(self.members.id(), volume) => KeepPolicy::Pinned,
                // A read-only member gets no share, and would otherwise keep nothing.
                KeepPolicy::Share if self.members.is_read_only => KeepPolicy::All,
                keep => keep,
            },
            number: self.roles.cell_copies(),
            is_draining,
        }
    }

    /// Marks a file as retained if all its chunks are here. Blocking.
    pub fn retain_if_complete(&self, volume: &Volume, head: Oid) -> VolumeResult<bool> {
        // No eviction may remove a shared chunk between the check and the mark.
        let _eviction_guard = volume.large.block_eviction();
        let is_complete = volume.large.missing_chunks(&head, 1)?.is_empty();
        if is_complete {
            // The mark lets peers rely on the copy, so the chunks must be durable first.
            volume.large.make_durable(&head)?;
            volume.large.mark_retained_unless_cached(&[head])?;
            self.passes.request_pass();
        }
        Ok(is_complete)
    }

    /// Marks the given unwanted files as cached if the local copy was never complete.
    pub(crate) fn mark_incomplete_as_cached(
        &self,
        v: &Arc<Volume>,
        heads: &[Oid],
    ) -> VolumeResult<()> {
        // No promise may be made between the check and the mark.
        let copies = self.promise_book.lock_promises();
        let mut cached_files = Vec::new();
        for head in heads {
            let is_known = v.large.is_cached_only(head) || v.large.is_retained(head);
            let is_free = !is_known && !copies.is_bound(v.name(), head);
            if is_free && !v.large.missing_chunks(head, 1)?.is_empty() {
                cached_files.push(*head);
            }
        }
        v.large.mark_cached_unless_retained(&cached_files)
    }
}

#[cfg(test)]
mod tests {
    use cellfs_cell::roles::node_setting;

    use super::*;
    use crate::test_kit::TestContentServices;

    #[tokio::test]
    async fn the_drain_of_an_earlier_membership_does_not_count() {
        let services = TestContentServices::new().await;
        let roles = &services.cell.roles;
        let id = services.cell.members.id();
        let key = node_setting("draining", id);
        services
            .cell
            .settings
            .set(&key, Some(b"1".to_vec()))
            .await
            .unwrap();
        assert!(!roles.is_going());
        let mark = roles.drain_mark(id).map(String::into_bytes);
        services.cell.settings.set(&key, mark).await.unwrap();
        assert!(roles.is_going());
        let basis = services
            .content
            .keep
            .keep_basis(&services.cell.options.volume);
        assert_eq!(basis.keep, KeepPolicy::None);
    }
}
