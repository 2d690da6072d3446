//! Evicts the content of cached-only large files.
//!
//! Invariant: a chunk stays if any file that is not cached-only lists the chunk, even a file added
//! during the eviction. The final check and the removal run on the worker, which excludes commits,
//! and under the eviction lock, which excludes uploads ([`LargeFiles::block_eviction`]). Open files are
//! not evicted, nor are the earlier versions that the folders show or may have to show.
//!
//! Threads: any thread that may block, and the worker.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, RwLockReadGuard, RwLockWriteGuard};

use cellfs_base::id::Oid;
use cellfs_base::sync::{read_lock, write_lock};
use cellfs_storage::chunk::store::ChunkError;
use cellfs_storage::chunk::{ChunkId, ChunkRef, Sha256};
use cellfs_storage::git::objects::ObjectError;

use super::LargeFiles;
use super::contents::FileContents;
use crate::VolumeResult;
use crate::error::VolumeError;

/// Chunks evicted per batch. Bounds the memory used for chunk ids.
const BATCH_CHUNKS_MAX: usize = 1 << 20;

/// Lists the manifest heads of known large files: files stored outside commits, and files seen in a
/// view.
pub type KnownFilesFn = Arc<dyn Fn() -> Vec<Oid> + Send + Sync>;

/// Visits the chunks of the file with a manifest head.
type ChunkWalk = fn(&LargeFiles, &Oid, &mut dyn FnMut(ChunkRef)) -> VolumeResult<()>;

/// A file selected for eviction.
pub(crate) struct EvictionCandidate {
    pub(crate) head: Oid,
    pub(crate) sha256: Sha256,
    pub(crate) chunks: Vec<ChunkId>,
}

impl LargeFiles {
    /// Blocks eviction while the guard lives. Required for storing content outside a commit, since
    /// the content may reuse existing chunks. [`KnownFilesFn`] must list the new file before the
    /// guard is dropped.
    pub fn block_eviction(&self) -> RwLockReadGuard<'_, ()> {
        read_lock(&self.eviction_lock)
    }

    /// Keeps uploads from storing content while the guard lives.
    pub(crate) fn lock_for_eviction(&self) -> RwLockWriteGuard<'_, ()> {
        write_lock(&self.eviction_lock)
    }

    /// Returns whether the deletion of these files must wait for a backup.
    pub fn needs_backup(&self, heads: &[Oid]) -> bool {
        self.store.deletion_guard.get().is_some_and(|guard| {
            let mut whole = heads.to_vec();
            whole.retain(|head| self.is_complete(head).unwrap_or(false));
            !guard.has_files(&whole)
        })
    }

    /// Takes files from `heads` until a batch is full. Returns `None` if no file is left.
    pub(crate) fn next_batch(
        &self,
        heads: &mut impl Iterator<Item = Oid>,
        walk: ChunkWalk,
    ) -> VolumeResult<Option<Vec<EvictionCandidate>>> {
        let mut batch = Vec::new();
        let mut chunk_count = 0;
        while chunk_count < BATCH_CHUNKS_MAX
            && let Some(head) = heads.next()
        {
            let mut chunks = Vec::new();
            walk(self, &head, &mut |chunk| chunks.push(chunk.id))?;
            chunk_count += chunks.len();
            let sha256 = self.manifest_head(&head)?.sha256;
            batch.push(EvictionCandidate {
                head,
                sha256,
                chunks,
            });
        }
        Ok(Some(batch).filter(|batch| !batch.is_empty()))
    }

    /// Removes from `evictable` the chunks of the files that are neither cached-only nor `seen`.
    pub(crate) fn spare_replicas(
        &self,
        all: Vec<Oid>,
        seen: &mut BTreeSet<Oid>,
        evictable: &mut HashSet<ChunkId>,
        walk: ChunkWalk,
    ) -> VolumeResult<()> {
        for head in all {
            // Cached-only files are not marked as seen, because the state may change before the
            // second pass.
            if !evictable.is_empty() && !self.is_cached_only(&head) && seen.insert(head) {
                walk(self, &head, &mut |chunk| _ = evictable.remove(&chunk.id))?;
            }
        }
        Ok(())
    }

    pub(crate) fn for_each_chunk(
        &self,
        head: &Oid,
        f: &mut dyn FnMut(ChunkRef),
    ) -> VolumeResult<()> {
        let head = self.manifest_head(head)?;
        self.chunks_from(&head, 0)
            .try_for_each(|p| p.map(|p| f(p.chunk)))
    }

    /// Visits the chunks of a file up to a defect in the manifest. No reader gets further.
    pub(crate) fn for_each_valid_chunk(
        &self,
        head: &Oid,
        visit: &mut dyn FnMut(ChunkRef),
    ) -> VolumeResult<()> {
        match self.for_each_chunk(head, visit) {
            Err(VolumeError::Objects(ObjectError::Malformed { .. })) => Ok(()),
            result => result,
        }
    }

    fn remove_bytes(
        &self,
        g: &EvictionCandidate,
        evictable: &HashSet<ChunkId>,
    ) -> VolumeResult<()> {
        self.remove_container(g, evictable)?;
        let gone = g.chunks.iter().filter(|id| evictable.contains(id));
        self.chunks()?
            .remove_without_compacting(&Vec::from_iter(gone.copied()));
        Ok(())
    }

    /// Removes a file's container, if any. The chunks that are not evictable move into packs.
    pub(crate) fn remove_container(
        &self,
        g: &EvictionCandidate,
        evictable: &HashSet<ChunkId>,
    ) -> VolumeResult<()> {
        self.close_container(&g.sha256);
        let chunks = self.chunks()?;
        match chunks.evict_matching(&g.sha256, &g.head, &mut |id| !evictable.contains(id)) {
            Ok(_) | Err(ChunkError::NoSuchContainer(..)) => {}
            Err(e) => return Err(e.into()),
        }
        // After a crash, a lent container may have shared the file.
        chunks.restore_returned_containers();
        Ok(())
    }
}

impl FileContents {
    /// Evicts the files in `heads` that are cached-only and not open, and returns the evicted
    /// heads. Blocks for a time linear in the total chunk count of the known files.
    ///
    /// # Errors
    /// Fails on a store error. The remaining files stay cached-only.
    pub fn evict(&self, heads: Vec<Oid>, known: &KnownFilesFn) -> VolumeResult<Vec<Oid>> {
        if self.large.needs_backup(&heads) {
            return Ok(Vec::new());
        }

        let mut gone = Vec::new();
        let mut heads = heads
            .into_iter()
            .filter(|head| self.large.is_cached_only(head));
        while let Some(batch) = self
            .large
            .next_batch(&mut heads, LargeFiles::for_each_chunk)?
        {
            gone.append(&mut self.evict_batch(batch, known)?);
        }
        // Not on the worker, where commits would wait for the chunks of running downloads.
        if !gone.is_empty() {
            self.large.note_removal();
            self.large.chunks()?.reclaim()?;
            self.large.chunks()?.flush()?;
        }
        Ok(gone)
    }

    fn evict_batch(
        &self,
        batch: Vec<EvictionCandidate>,
        known: &KnownFilesFn,
    ) -> VolumeResult<Vec<Oid>> {
        let mut evictable: HashSet<ChunkId> =
            batch.iter().flat_map(|g| &g.chunks).copied().collect();
        let mut seen = BTreeSet::new();
        // Do the bulk of the scan on the calling thread, so the worker only checks late arrivals.
        let early = [known(), self.large.retained_files()].concat();
        self.large
            .spare_replicas(early, &mut seen, &mut evictable, LargeFiles::for_each_chunk)?;
        let known = known.clone();
        self.handles.worker.run(move |w| {
            let v = w.volume;
            let _eviction_guard = v.large.lock_for_eviction();
            let mut late = [known(), v.large.retained_files()].concat();
            late.extend(v.large.unreported_large_files()?);
            v.large
                .spare_replicas(late, &mut seen, &mut evictable, LargeFiles::for_each_chunk)?;
            let held = BTreeSet::from_iter(v.holds.needed_heads());
            for head in &held {
                let mut spare = |chunk: ChunkRef| _ = evictable.remove(&chunk.id);
                v.large.for_each_valid_chunk(head, &mut spare)?;
            }
            let mut gone = Vec::new();
            for g in batch.into_iter().filter(|g| !held.contains(&g.head)) {
                let remove = || v.large.remove_bytes(&g, &evictable);
                if v.large.is_cached_only(&g.head)
                    && v.large.remove_unless_open(&g.sha256, remove)?
                {
                    gone.push(g.head);
                }
            }
            Ok(gone)
        })?
    }
}
