//! Commits the large files that are too small for a container, such as the blocks of an IPFS store.
//!
//! The chunks of such files go into packs, and all files of a commit share one flush.
//!
//! Invariant: [`Volume::flush_packed`] succeeds before a head record names such a file. Threads: the
//! worker, and recovery.

use super::large::put_manifest;
use super::{Volume, VolumeResult};
use crate::base::id::Oid;
use crate::base::sync::lock;
use crate::storage::chunk::store::ChunkError;
use crate::storage::chunk::{ChunkedFile, cut};
use crate::storage::git::objects::ObjectStore;

impl Volume {
    /// Puts content into packs without flushing, and stages its manifest. Returns the manifest head.
    pub(super) fn store_packed(&self, stage: &dyn ObjectStore, bytes: &[u8]) -> VolumeResult<Oid> {
        let (chunks, file) = (
            self.chunks()?,
            cut::chunk_bytes_into(bytes, &mut |_, _| Ok(()))?,
        );
        let mut rest = bytes;
        for chunk in &file.chunks {
            let (own, after) = rest.split_at(chunk.len as usize);
            chunks.put_or_mend(&chunk.id, own)?;
            rest = after;
        }
        let head = put_manifest(stage, &file)?;
        lock(&self.large.unflushed).push((head, file));
        Ok(head)
    }

    /// Runs the storing part of a commit. If the commit fails, the next attempt stores the files again.
    pub(super) fn with_packed<T>(&self, commit: impl FnOnce() -> T) -> T {
        let done = commit();
        lock(&self.large.unflushed).clear();
        done
    }

    /// Makes the files of [`Self::store_packed`] durable, and marks the files as retained.
    pub(super) fn flush_packed(&self) -> VolumeResult<()> {
        let files: Vec<(Oid, ChunkedFile)> = std::mem::take(&mut *lock(&self.large.unflushed));
        if files.is_empty() {
            return Ok(());
        }
        let chunks = self.chunks()?;
        chunks.flush()?;
        // A failed flush of another thread drops chunks.
        let mut all = files.iter().flat_map(|it| &it.1.chunks);
        if let Some(lost) = all.find(|it| !chunks.has(&it.id)) {
            return Err(ChunkError::Missing(lost.id).into());
        }
        self.mark_all_retained(&Vec::from_iter(files.iter().map(|it| it.0)))
    }
}
