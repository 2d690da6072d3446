//! Evicts the content of cached-only large files.
//!
//! Invariant: a chunk stays if any file that is not cached-only lists the chunk, even a file added
//! during the eviction. The final check and the removal run on the worker, which excludes commits,
//! and under the eviction lock, which excludes uploads ([`Volume::block_eviction`]). Open files are
//! not evicted.
//!
//! Threads: any thread that may block, and the worker.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, PoisonError, RwLockReadGuard};

use super::large::{lock, node};
use super::{Volume, VolumeResult};
use crate::base::id::Oid;
use crate::chunk::manifest::Cursor;
use crate::chunk::store::ChunkError;
use crate::chunk::{ChunkId, Sha256};

/// Chunks evicted per batch. Bounds the memory used for chunk ids.
const PIECES_MAX: usize = 1 << 20;

/// Lists the manifest heads of known large files: files stored outside commits, and files seen in a
/// view.
pub type Known = Arc<dyn Fn() -> Vec<Oid> + Send + Sync>;

/// A file selected for eviction.
struct Going {
    head: Oid,
    sha256: Sha256,
    pieces: Vec<ChunkId>,
}

impl Volume {
    /// Blocks eviction while the guard lives. Required for storing content outside a commit, since
    /// the content may reuse existing chunks. [`KnownFilesFn`] must list the new file before the
    /// guard is dropped.
    pub fn keep_still(&self) -> RwLockReadGuard<'_, ()> {
        self.letting.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Evicts the files in `heads` that are cached-only and not open, and returns the evicted
    /// heads. Blocks for a time linear in the total chunk count of the known files.
    ///
    /// # Errors
    /// Fails on a store error. The remaining files stay cached-only.
    pub fn evict(&self, heads: Vec<Oid>, known: &Known) -> VolumeResult<Vec<Oid>> {
        let mut gone = Vec::new();
        let mut heads = heads.into_iter().peekable();
        while heads.peek().is_some() {
            let (mut some, mut pieces) = (Vec::new(), 0);
            while pieces < PIECES_MAX
                && let Some(head) = heads.next()
            {
                if self.is_away(&head) {
                    let of = self.pieces_of(&head)?;
                    pieces += of.len();
                    let sha256 = self.known(&head)?.head.sha256;
                    some.push(Going {
                        head,
                        sha256,
                        pieces: of,
                    });
                }
            }
            gone.append(&mut self.evict_some(some, known)?);
        }
        Ok(gone)
    }

    fn evict_some(&self, some: Vec<Going>, known: &Known) -> VolumeResult<Vec<Oid>> {
        let mut free: HashSet<ChunkId> = some.iter().flat_map(|g| &g.pieces).copied().collect();
        let mut seen = BTreeSet::new();
        // Do the bulk of the scan on the calling thread, so the worker only checks late arrivals.
        let mut early = known();
        early.extend(self.all_counted());
        self.keep_wanted(early, &mut seen, &mut free)?;
        let known = known.clone();
        self.run(move |w| {
            let v = w.volume;
            let _nothing_comes = v.letting.write().unwrap_or_else(PoisonError::into_inner);
            let mut late = known();
            late.extend(v.all_counted());
            late.extend(v.not_met()?);
            v.keep_wanted(late, &mut seen, &mut free)?;
            let mut gone = Vec::new();
            for g in some {
                if v.is_away(&g.head) && v.evict_one(&g, &free)? {
                    gone.push(g.head);
                }
            }
            Ok(gone)
        })?
    }

    /// Removes from `evictable` the chunks of files that must stay.
    fn keep_wanted(
        &self,
        all: Vec<Oid>,
        seen: &mut BTreeSet<Oid>,
        free: &mut HashSet<ChunkId>,
    ) -> VolumeResult<()> {
        for head in all {
            // Cached-only files are not marked as seen, because the state may change before the
            // second pass.
            if free.is_empty() || self.is_away(&head) || !seen.insert(head) {
                continue;
            }
            self.each_piece(&head, &mut |id| {
                free.remove(&id);
            })?;
        }
        Ok(())
    }

    fn pieces_of(&self, head: &Oid) -> VolumeResult<Vec<ChunkId>> {
        let mut out = Vec::new();
        self.each_piece(head, &mut |id| out.push(id))?;
        Ok(out)
    }

    fn each_piece(&self, head: &Oid, f: &mut dyn FnMut(ChunkId)) -> VolumeResult<()> {
        let k = self.known(head)?;
        let mut cursor = Cursor::new(&k.head, 0);
        let mut get = |id: &Oid, kind| node(&**self.repo(), id, kind);
        while let Some(p) = cursor.next(&mut get)? {
            f(p.piece.id);
        }
        Ok(())
    }

    /// Evicts a file. Returns false if a program has the file open.
    fn evict_one(&self, g: &Going, free: &HashSet<ChunkId>) -> VolumeResult<bool> {
        if !self.begin_leaving(&g.sha256) {
            return Ok(false);
        }
        let done = self.remove_bytes(g, free);
        lock(&self.large.leaving).remove(&g.sha256);
        done.map(|()| true)
    }

    fn remove_bytes(&self, g: &Going, free: &HashSet<ChunkId>) -> VolumeResult<()> {
        self.large.let_go(&g.sha256);
        let chunks = self.chunks()?;
        match chunks.evict_of(&g.sha256, &g.head, &mut |id| !free.contains(id)) {
            Ok(_) | Err(ChunkError::Absent(..)) => {}
            Err(e) => return Err(e.into()),
        }
        let gone: Vec<ChunkId> = g
            .pieces
            .iter()
            .filter(|id| free.contains(id))
            .copied()
            .collect();
        chunks.remove(&gone)?;
        chunks.flush()?;
        Ok(())
    }

    /// Blocks new opens of a container. Returns false if the container is open or already being
    /// removed.
    pub(super) fn begin_leaving(&self, sha256: &Sha256) -> bool {
        let mut held = lock(&self.large.held);
        held.retain(|_, s| s.strong_count() > 0);
        if held.keys().any(|(of, _)| of == sha256) {
            return false;
        }
        lock(&self.large.leaving).insert(*sha256)
    }
}
