//! Evicts the content of cached-only large files.
//!
//! Invariant: a chunk stays if any file that is not cached-only lists the chunk, even a file added
//! during the eviction. The final check and the removal run on the worker, which excludes commits,
//! and under the eviction lock, which excludes uploads ([`Volume::block_eviction`]). Open files are
//! not evicted.
//!
//! Threads: any thread that may block, and the worker.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, RwLockReadGuard};

use super::{Volume, VolumeResult};
use crate::base::id::Oid;
use crate::base::sync::{read_lock, write_lock};
use crate::storage::chunk::store::ChunkError;
use crate::storage::chunk::{ChunkId, ChunkRef, Sha256};

/// Chunks evicted per batch. Bounds the memory used for chunk ids.
const BATCH_CHUNKS_MAX: usize = 1 << 20;

/// Lists the manifest heads of known large files: files stored outside commits, and files seen in a
/// view.
pub type KnownFilesFn = Arc<dyn Fn() -> Vec<Oid> + Send + Sync>;

/// Visits the chunks of the file with a manifest head.
type ChunkWalk = fn(&Volume, &Oid, &mut dyn FnMut(ChunkRef)) -> VolumeResult<()>;

/// A file selected for eviction.
pub(super) struct EvictionCandidate {
    pub(super) head: Oid,
    pub(super) sha256: Sha256,
    pub(super) chunks: Vec<ChunkId>,
}

impl Volume {
    /// Blocks eviction while the guard lives. Required for storing content outside a commit, since
    /// the content may reuse existing chunks. [`KnownFilesFn`] must list the new file before the
    /// guard is dropped.
    pub fn block_eviction(&self) -> RwLockReadGuard<'_, ()> {
        read_lock(&self.eviction_lock)
    }

    /// Evicts the files in `heads` that are cached-only and not open, and returns the evicted
    /// heads. Blocks for a time linear in the total chunk count of the known files.
    ///
    /// # Errors
    /// Fails on a store error. The remaining files stay cached-only.
    pub fn evict(&self, heads: Vec<Oid>, known: &KnownFilesFn) -> VolumeResult<Vec<Oid>> {
        let mut gone = Vec::new();
        let mut heads = heads.into_iter().filter(|head| self.is_cached_only(head));
        while let Some(batch) = self.next_batch(&mut heads, Self::for_each_chunk)? {
            gone.append(&mut self.evict_batch(batch, known)?);
        }
        // Not on the worker, where commits would wait for the chunks of running downloads.
        if !gone.is_empty() {
            self.chunks()?.reclaim()?;
            self.chunks()?.flush()?;
        }
        Ok(gone)
    }

    /// Takes files from `heads` until a batch is full. Returns `None` if no file is left.
    pub(super) fn next_batch(
        &self,
        heads: &mut impl Iterator<Item = Oid>,
        walk: ChunkWalk,
    ) -> VolumeResult<Option<Vec<EvictionCandidate>>> {
        let (mut batch, mut chunk_count) = (Vec::new(), 0);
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

    fn evict_batch(
        &self,
        batch: Vec<EvictionCandidate>,
        known: &KnownFilesFn,
    ) -> VolumeResult<Vec<Oid>> {
        let mut evictable: HashSet<ChunkId> =
            batch.iter().flat_map(|g| &g.chunks).copied().collect();
        let mut seen = BTreeSet::new();
        // Do the bulk of the scan on the calling thread, so the worker only checks late arrivals.
        let early = [known(), self.retained_files()].concat();
        self.spare_replicas(early, &mut seen, &mut evictable, Self::for_each_chunk)?;
        let known = known.clone();
        self.run_on_worker(move |w| {
            let v = w.volume;
            let _eviction_guard = write_lock(&v.eviction_lock);
            let mut late = [known(), v.retained_files()].concat();
            late.extend(v.unreported_large_files()?);
            v.spare_replicas(late, &mut seen, &mut evictable, Self::for_each_chunk)?;
            let mut gone = Vec::new();
            for g in batch {
                let remove = || v.remove_bytes(&g, &evictable);
                if v.is_cached_only(&g.head) && v.remove_unless_open(&g.sha256, remove)? {
                    gone.push(g.head);
                }
            }
            Ok(gone)
        })?
    }

    /// Removes from `evictable` the chunks of the files that are neither cached-only nor `seen`.
    pub(super) fn spare_replicas(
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

    pub(super) fn for_each_chunk(
        &self,
        head: &Oid,
        f: &mut dyn FnMut(ChunkRef),
    ) -> VolumeResult<()> {
        let head = self.manifest_head(head)?;
        (self.chunks_from(&head, 0)).try_for_each(|p| p.map(|p| f(p.chunk)))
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
    pub(super) fn remove_container(
        &self,
        g: &EvictionCandidate,
        evictable: &HashSet<ChunkId>,
    ) -> VolumeResult<()> {
        self.large.close_container(&g.sha256);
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
