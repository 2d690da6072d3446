//! Deletes the content of large files that has expired under the retention policy.
//!
//! The caller decides on an earlier view. The last check and the deletion run on the worker, which
//! excludes commits, and under the eviction lock, which excludes uploads. The check spares all
//! content that came into use after the decision. No git object is deleted.
//!
//! Invariants: the commits that made content expire are durable before the content goes. A file is
//! marked as cached only after its content is gone, so the next pass finishes an interrupted
//! deletion. Threads: any thread that may block, and the worker.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak};

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_commits::chain::CommitStorage;
use cellfs_commits::view::View;
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::{ChunkId, ChunkRef, Sha256};

use super::versions::visit_large_contents;
use crate::committing::holds::FolderHolds;
use crate::large::LargeFiles;
use crate::large::evict::{EvictionCandidate, KnownFilesFn};
use crate::{PartHandles, VolumeResult};

/// After a deletion, packs are rewritten if more than this percentage of their bytes is dead.
const DEAD_PERCENT_MAX: u64 = 5;

/// Keeps the content of a large file from expiring while any clone lives.
#[derive(Debug, Clone)]
pub struct ContentHold(Arc<()>);

/// Knows the uses of content that no commit shows, and deletes expired content that has none.
#[derive(Debug)]
pub struct ContentExpiry {
    handles: PartHandles,
    large: Arc<LargeFiles>,
    folder_holds: Arc<FolderHolds>,
    holds: Mutex<HashMap<Oid, Weak<()>>>,
    /// When clients last uploaded content, or were told that the node has the content.
    uploads: Mutex<HashMap<Sha256, u64>>,
}

/// The content to delete, with the basis of that decision.
#[derive(Debug, Clone)]
pub struct ExpiryOrder {
    /// The view in which the content has expired.
    pub view: View,
    /// A time before the decision read the uploads.
    pub decided_ms: u64,
    /// The manifest heads of the content.
    pub heads: Vec<Oid>,
    /// The manifest heads of all content that the history names.
    pub all_heads: Arc<Vec<Oid>>,
}

impl ContentExpiry {
    pub(crate) fn new(
        handles: PartHandles,
        large: Arc<LargeFiles>,
        folder_holds: Arc<FolderHolds>,
    ) -> Self {
        Self {
            handles,
            large,
            folder_holds,
            holds: Mutex::default(),
            uploads: Mutex::default(),
        }
    }

    /// Protects content from deletions that start later.
    #[must_use]
    pub fn hold_content(&self, head: Oid) -> ContentHold {
        let mut holds = lock(&self.holds);
        if holds.len() == holds.capacity() {
            holds.retain(|_, hold| hold.strong_count() > 0);
        }
        let slot = holds.entry(head).or_default();
        let hold = ContentHold(slot.upgrade().unwrap_or_default());
        *slot = Arc::downgrade(&hold.0);
        hold
    }

    /// Records that a client relies on content for a commit to come. The caller must hold
    /// [`LargeFiles::block_eviction`], and store or find the content afterwards.
    pub fn note_upload(&self, sha256: Sha256) {
        lock(&self.uploads).insert(sha256, clock::now_ms());
    }

    /// Returns the recorded uploads with their times.
    #[must_use]
    pub fn recent_uploads(&self) -> HashMap<Sha256, u64> {
        lock(&self.uploads).clone()
    }

    /// Forgets one upload, whose content the history names.
    pub fn forget_upload(&self, sha256: &Sha256) {
        lock(&self.uploads).remove(sha256);
    }

    /// Forgets the uploads before a time. No deletion may be running.
    pub fn forget_uploads_before(&self, time_ms: u64) {
        lock(&self.uploads).retain(|_, ms| *ms >= time_ms);
    }

    /// Returns the manifest heads that open files, uncommitted changes, holds and commits that wait for the voters use.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn contents_in_use(&self) -> VolumeResult<HashSet<Oid>> {
        let holds = lock(&self.holds);
        let live = holds.iter().filter(|(_, hold)| hold.strong_count() > 0);
        let mut heads: HashSet<Oid> = live.map(|(head, _)| *head).collect();
        drop(holds);
        heads.extend(self.folder_holds.needed_heads());
        let table = self.handles.table.lock();
        for inode in table.inodes.values() {
            if inode.opens > 0
                || table.is_dirty(inode.ino)
                || table.uncommitted.is_committing(inode.ino)
            {
                heads.extend(inode.data.manifest());
                heads.extend((inode.shown.kind == FileKind::Large).then_some(inode.shown.blob));
            }
        }
        let pending = table
            .uncommitted
            .changes()
            .iter()
            .map(|pending| &pending.change);
        let pending = pending.filter(|change| change.kind() == Some(FileKind::Large));
        heads.extend(pending.filter_map(|change| change.blob()));

        let proposal = table.ordered.proposal.clone();
        drop(table);
        if let Some(proposal) = proposal {
            heads.extend(proposal.list_large_contents(&self.handles.store)?);
        }
        Ok(heads)
    }

    /// Deletes the ordered content, except content that has come into use since the decision.
    /// Returns the deleted manifest heads.
    ///
    /// # Errors
    /// Fails on a journal or store error. A later call can finish the deletion.
    pub fn delete(&self, order: &ExpiryOrder, known: &KnownFilesFn) -> VolumeResult<Vec<Oid>> {
        if self.large.needs_backup(&order.heads) {
            return Ok(Vec::new());
        }

        self.handles.store.sync(self.handles.store.last())?;
        let mut deleted = Vec::new();
        let mut heads = order.heads.iter().copied();
        while let Some(batch) = self
            .large
            .next_batch(&mut heads, LargeFiles::for_each_valid_chunk)?
        {
            deleted.append(&mut self.delete_batch(batch, order, known)?);
        }
        Ok(deleted)
    }

    fn delete_batch(
        &self,
        mut batch: Vec<EvictionCandidate>,
        order: &ExpiryOrder,
        known: &KnownFilesFn,
    ) -> VolumeResult<Vec<Oid>> {
        let mut unneeded: HashSet<ChunkId> = batch
            .iter()
            .flat_map(|content| &content.chunks)
            .copied()
            .collect();
        // Files of other batches count as needed, because a later check may spare them.
        let mut checked: BTreeSet<Oid> = batch.iter().map(|content| content.head).collect();
        let others = [&order.all_heads[..], &known(), &self.large.retained_files()].concat();
        let walk = LargeFiles::for_each_valid_chunk;
        self.large
            .spare_replicas(others, &mut checked, &mut unneeded, walk)?;
        let order = order.clone();
        let known = known.clone();
        self.handles.worker.run(move |worker| {
            let v = worker.volume;
            let _eviction_guard = v.large.lock_for_eviction();
            let view = v.view();
            // A push can bring pointers to any content.
            if view.state.refs != order.view.state.refs {
                return Ok(Vec::new());
            }
            let mut needed = v.expiry.contents_in_use()?;
            let mut named = HashSet::new();
            visit_large_contents(v, Some(&order.view), &view, &mut |_, (sha256, head), _| {
                named.insert(sha256);
                needed.extend(head);
            })?;
            let uploads = v.expiry.recent_uploads().into_iter();
            named.extend(
                uploads.filter_map(|(sha256, ms)| (ms >= order.decided_ms).then_some(sha256)),
            );
            let renamed = batch
                .iter()
                .filter(|content| named.contains(&content.sha256));
            needed.extend(renamed.map(|content| content.head));
            batch.retain(|content| !needed.contains(&content.head));
            for head in &needed {
                walk(&v.large, head, &mut |chunk| _ = unneeded.remove(&chunk.id))?;
            }
            let others = [known(), v.large.retained_files()].concat();
            v.large
                .spare_replicas(others, &mut checked, &mut unneeded, walk)?;
            v.large.delete_checked(&batch, &unneeded)
        })?
    }
}

impl LargeFiles {
    /// Returns the bytes of the stored chunks of a file that are not in `counted`, and adds the
    /// chunks to `counted`.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn count_stored_bytes(
        &self,
        head: &Oid,
        counted: &mut HashSet<ChunkId>,
    ) -> VolumeResult<u64> {
        let chunks = self.chunks()?;
        let mut bytes = 0;
        self.for_each_valid_chunk(head, &mut |ChunkRef { id, len }| {
            if chunks.takes_space(&id) && counted.insert(id) {
                bytes += u64::from(len);
            }
        })?;
        Ok(bytes)
    }

    /// Returns the space of deleted chunks to the disk.
    ///
    /// # Errors
    /// Fails on a store error, without losing chunks.
    pub fn compact_chunk_packs(&self) -> VolumeResult<()> {
        let chunks = self.chunks()?;
        // Packs with hardly any live chunks go first, which makes room on a full disk.
        chunks.compact(99)?;
        Ok(chunks.compact(DEAD_PERCENT_MAX)?)
    }

    fn delete_checked(
        &self,
        batch: &[EvictionCandidate],
        unneeded: &HashSet<ChunkId>,
    ) -> VolumeResult<Vec<Oid>> {
        let chunks = self.chunks()?;
        let mut deleted = Vec::new();
        for file in batch {
            if self.remove_unless_open(&file.sha256, || self.remove_container(file, unneeded))? {
                deleted.push(file.head);
            }
        }
        chunks.remove_without_compacting(&unneeded.iter().copied().collect::<Vec<_>>());
        chunks.flush()?;
        self.mark_cached(&deleted)?;
        Ok(deleted)
    }
}
