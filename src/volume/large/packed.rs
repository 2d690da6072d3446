//! Commits the large files that are too small for a container, such as the blocks of an IPFS store.
//!
//! The chunks of such files go into packs, and all files of a commit share one flush.
//!
//! Invariant: [`LargeFiles::flush_packed`] succeeds before a head record names such a file. Threads: the
//! worker, and recovery.

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_storage::chunk::store::ChunkError;
use cellfs_storage::chunk::{ChunkedFile, cut};
use cellfs_storage::git::objects::ObjectStore;

use super::LargeFiles;
use super::put_manifest;
use crate::VolumeResult;

impl LargeFiles {
    /// Puts content into packs without flushing, and stages its manifest. Returns the manifest head.
    pub(crate) fn store_packed(&self, stage: &dyn ObjectStore, bytes: &[u8]) -> VolumeResult<Oid> {
        let chunks = self.chunks()?;
        let file = cut::chunk_bytes_into(bytes, &mut |_, _| Ok(()))?;
        let mut rest = bytes;
        for chunk in &file.chunks {
            let (own, after) = rest.split_at(chunk.len as usize);
            chunks.put_or_mend(&chunk.id, own)?;
            rest = after;
        }
        let head = put_manifest(stage, &file)?;
        lock(&self.unflushed).push((head, file));
        Ok(head)
    }

    /// Runs the storing part of a commit. If the commit fails, the next attempt stores the files again.
    pub(crate) fn with_packed<T>(&self, commit: impl FnOnce() -> T) -> T {
        let done = commit();
        lock(&self.unflushed).clear();
        done
    }

    /// Makes the files of [`Self::store_packed`] durable, and marks the files as retained.
    pub(crate) fn flush_packed(&self) -> VolumeResult<()> {
        let files: Vec<(Oid, ChunkedFile)> = std::mem::take(&mut *lock(&self.unflushed));
        if files.is_empty() {
            return Ok(());
        }
        let chunks = self.chunks()?;
        chunks.flush()?;
        // A failed flush of another thread drops chunks.
        let mut all = files.iter().flat_map(|(_, file)| &file.chunks);
        if let Some(lost) = all.find(|chunk| !chunks.has(&chunk.id)) {
            return Err(ChunkError::Missing(lost.id).into());
        }
        self.mark_all_retained(&Vec::from_iter(files.iter().map(|(head, _)| *head)))
    }
}
