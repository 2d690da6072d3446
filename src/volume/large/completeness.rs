//! Tells how much of a large file this node has. Threads: any that may block.

use cellfs_base::id::Oid;
use cellfs_base::interrupt;
use cellfs_base::sync::lock;
use cellfs_storage::chunk::manifest::PositionedChunk;
use cellfs_storage::chunk::store::ChunkSalvager;

use super::LargeFiles;
use crate::VolumeResult;
use crate::error::VolumeError;

impl LargeFiles {
    /// Returns the first `limit` chunks of a large file that are missing locally.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn missing_chunks(&self, head: &Oid, limit: usize) -> VolumeResult<Vec<PositionedChunk>> {
        let k = self.open_large(head)?;
        let chunks = self.chunks()?;
        // Opening the container shows that its file is still there.
        if chunks.has_complete_container(&k.head.sha256, head)?
            && let Some(container) = chunks.container_matching(&k.head.sha256, head)?
            && container.is_complete
        {
            return Ok(Vec::new());
        }
        let all = self.chunks_from(&k.head, 0);
        let missing = all.filter(|p| !p.as_ref().is_ok_and(|p| chunks.has(&p.chunk.id)));
        missing.take(limit).collect()
    }

    /// Returns whether no chunk of a large file is known to be missing. Unlike [`Self::missing_chunks`], this opens
    /// no container, and counts as no use of it.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn is_complete(&self, head: &Oid) -> VolumeResult<bool> {
        let manifest = self.manifest_head(head)?;
        let chunks = self.chunks()?;
        if chunks.has_complete_container(&manifest.sha256, head)? {
            return Ok(true);
        }
        for place in self.chunks_from(&manifest, 0) {
            if !chunks.has(&place?.chunk.id) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether this node has had all of a large file, and is known to lack a part now.
    #[must_use]
    pub fn is_damaged(&self, head: &Oid) -> bool {
        self.is_retained(head) && matches!(self.is_complete(head), Ok(false))
    }

    /// Returns whether a copy that shares the chunks of a large file must verify them first. Content that this node
    /// has only in part, and does not retain, is the business of its holders.
    pub(crate) fn needs_check_for_copy(&self, head: &Oid) -> VolumeResult<bool> {
        if lock(&self.provisional).contains_key(head) || self.is_verified(head)? {
            return Ok(false);
        }
        Ok(self.is_retained(head) || self.is_complete(head)?)
    }

    /// Verifies and repairs the chunks that a copy is about to share, as a read would. May block on the network.
    pub(crate) fn check_for_copy(&self, head: &Oid) -> VolumeResult<()> {
        if !self.needs_check_for_copy(head)? {
            return Ok(());
        }
        for place in self.chunks_from(&self.manifest_head(head)?, 0) {
            let place = place?;
            if interrupt::is_requested() {
                return Err(VolumeError::Interrupted);
            }
            if !ChunkSalvager::is_hole(&place.chunk) {
                self.retry_with_fetch(|| self.read_large(head, place.at, place.chunk.len))?;
            }
        }
        Ok(())
    }

    /// Flushes the chunk store, unless the chunks of a large file are durable already. While other files arrive, each
    /// flush costs syncs.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn make_durable(&self, head: &Oid) -> VolumeResult<()> {
        let chunks = self.chunks()?;
        for place in self.chunks_from(&self.manifest_head(head)?, 0) {
            if !chunks.is_durable(&place?.chunk.id) {
                return Ok(chunks.flush()?);
            }
        }
        Ok(())
    }

    /// Returns the number of damaged chunks that have been found since the start.
    pub(super) fn count_damaged_chunks(&self) -> u64 {
        let store = lock(&self.chunk_store);
        store.as_ref().map_or(0, |chunks| chunks.damaged_count())
    }

    /// Returns the git id that the content of a large file would have as a small file.
    ///
    /// # Errors
    /// Fails if this node does not have all of the content.
    pub fn hash_as_blob(&self, head: &Oid) -> VolumeResult<Oid> {
        const HASHED_BYTES: u32 = 1 << 20;
        let len = self.manifest_head(head)?.len;
        let mut hasher = gix_hash::hasher(gix_hash::Kind::Sha1);
        hasher.update(&gix_object::encode::loose_header(
            gix_object::Kind::Blob,
            len,
        ));
        for at in (0..len).step_by(HASHED_BYTES as usize) {
            hasher.update(&self.read_large(head, at, HASHED_BYTES)?);
        }
        // As in `id_of`, a detected collision attack gives the null id.
        Ok(hasher
            .try_finalize()
            .unwrap_or_else(|_| Oid::null(gix_hash::Kind::Sha1)))
    }
}
