//! Stores the content of a written file for a commit: as a blob, in packs, or as a container.
//!
//! Each `threshold` is the large-file threshold set for the file's path, if any. Threads: the worker, and recovery.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cellfs_base::id::Oid;
use cellfs_base::limit::FILE_BYTES_MAX;
use cellfs_base::sync::lock;
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::pointer::{POINTER_BYTES_MAX, parse_pointer};
use cellfs_storage::chunk::{ChunkedFile, PACKED_BYTES_MAX, cut};
use cellfs_storage::git::objects::{GitObject, ObjectKind, ObjectStore, id_of};

use super::contents::FileContents;
use super::hashing::PassLimits;
use super::in_place::grows_in_place;
use super::{put_manifest, whole_read};
use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::inode::InodeContent;
use crate::inodes::overlay_file::OverlayFile;

/// A batch takes a file that a program can write unseen only after it was read, so this error is rare.
const CHANGES_TOO_FAST: VolumeError = VolumeError::Busy("a file changes while its commit reads it");

impl FileContents {
    /// Stores content for the next commit, in the stage or in the chunk store. Returns the kind and
    /// the object id.
    ///
    /// # Errors
    /// Fails on an I/O or store error. The call can be retried.
    pub(crate) fn store(
        &self,
        stage: &dyn ObjectStore,
        kind: FileKind,
        threshold: Option<u64>,
        data: &InodeContent,
        prehashed: Option<&ChunkedFile>,
    ) -> VolumeResult<(FileKind, Oid)> {
        if let (InodeContent::Overlay(overlay), Some(hashed)) = (data, prehashed) {
            if hashed.len > PACKED_BYTES_MAX && self.large.is_large_len(kind, threshold, hashed.len)
            {
                let head = self.store_and_retain(stage, overlay, prehashed)?;
                return Ok((FileKind::Large, head));
            }
            // The file itself may be in another state by now.
            if let Some(bytes) = self.join_chunks(hashed)? {
                let data = InodeContent::Memory(Arc::new(bytes));
                return self.store(stage, kind, threshold, &data, None);
            }
        }

        let is_large = self.large.is_large(kind, threshold, data);
        match data {
            InodeContent::Blob { id, chunked, .. } if *chunked => {
                return Ok((FileKind::Large, *id));
            }
            _ if threshold == Some(0) && self.is_known_pointer(stage, data)? => {}
            _ if is_large && data.len() <= PACKED_BYTES_MAX => {
                return Ok((
                    FileKind::Large,
                    self.large.store_packed(stage, &self.snapshot(data)?)?,
                ));
            }
            InodeContent::Overlay(overlay) if is_large => {
                return Ok((
                    FileKind::Large,
                    self.store_and_retain(stage, overlay, prehashed)?,
                ));
            }
            // Large content can be in memory after a merge. It is a blob if an editor's temporary
            // file was committed under a name with another threshold.
            _ if is_large => {
                let overlay = self.copy_to_overlay(data)?;
                return Ok((
                    FileKind::Large,
                    self.store_and_retain(stage, &overlay, None)?,
                ));
            }
            _ => {}
        }
        if data.len() > FILE_BYTES_MAX {
            return Err(VolumeError::TooLarge(FILE_BYTES_MAX));
        }

        let id = stage.put(ObjectKind::Blob, self.snapshot(data)?)?;
        // The stage drops content that the repository has, even if that copy has rotted.
        if !matches!(data, InodeContent::Blob { .. }) && self.large.repo.is_unreadable(&id) {
            let spare = GitObject::new(ObjectKind::Blob, self.snapshot(data)?);
            self.large.repo.add_spares(&[spare])?;
        }
        Ok((kind, id))
    }

    /// Reads all of the content, in a state that it really had.
    fn snapshot(&self, data: &InodeContent) -> VolumeResult<Vec<u8>> {
        match data {
            InodeContent::Overlay(file) => {
                whole_read::read_into_memory(file, PassLimits::ON_WORKER)?.ok_or(CHANGES_TOO_FAST)
            }
            _ => self.read(data, 0, u32::MAX),
        }
    }

    /// Returns the bytes of a hashed file, if they fit into a blob and the store has them.
    fn join_chunks(&self, hashed: &ChunkedFile) -> VolumeResult<Option<Vec<u8>>> {
        if hashed.len > FILE_BYTES_MAX {
            return Ok(None);
        }
        let store = self.large.chunks()?;
        let mut bytes = Vec::new();
        for chunk in &hashed.chunks {
            let Some(part) = store.read(&chunk.id)? else {
                return Ok(None);
            };
            bytes.extend(part);
        }
        Ok(Some(bytes))
    }

    /// Returns whether content is a copy of a git-lfs pointer of the volume. As in git-lfs, the copy stands for the same
    /// file, and does not become a large file of its own.
    fn is_known_pointer(&self, stage: &dyn ObjectStore, data: &InodeContent) -> VolumeResult<bool> {
        if data.len() >= POINTER_BYTES_MAX as u64 {
            return Ok(false);
        }
        let bytes = self.snapshot(data)?;
        Ok(parse_pointer(&bytes).is_some() && stage.has(&id_of(ObjectKind::Blob, &bytes))?)
    }

    /// Stores a large file and marks the file as retained, even if cached-only before: no peer has
    /// promised to keep a local write.
    fn store_and_retain(
        &self,
        stage: &dyn ObjectStore,
        overlay: &Arc<OverlayFile>,
        prehashed: Option<&ChunkedFile>,
    ) -> VolumeResult<Oid> {
        let head = self.put_large(stage, overlay, prehashed)?;
        self.large.mark_retained(&head)?;
        Ok(head)
    }

    fn put_large(
        &self,
        stage: &dyn ObjectStore,
        overlay: &Arc<OverlayFile>,
        prehashed: Option<&ChunkedFile>,
    ) -> VolumeResult<Oid> {
        // Eviction may have removed shared chunks since the prehash.
        if let Some(chunked_file) = prehashed
            && self
                .large
                .chunks()?
                .missing_chunks(&chunked_file.chunks, 1)
                .is_empty()
        {
            // A growing file was only hashed, and its chunks may have just arrived for another file.
            self.large.chunks()?.flush()?;
            return Ok(put_manifest(stage, chunked_file)?);
        }
        if let Some((_, head)) = overlay.container_id()
            && self.large.repo.has(&head)?
        {
            return Ok(head);
        }
        if overlay.is_frozen() {
            let generation = overlay.prehash_generation();
            let chunked_file = match overlay.prehash_result() {
                Some(known) => known,
                None => Arc::new(self.large.hash_overlay(overlay, PassLimits::ON_WORKER)?),
            };
            match self.make_container(overlay, generation, &chunked_file) {
                Ok(true) => {
                    self.large.has_duplicates.store(true, Ordering::Relaxed);
                    return Ok(put_manifest(stage, &chunked_file)?);
                }
                Ok(false) => {}
                Err(e) if e.is_full() => return Err(e),
                Err(e) => {
                    tracing::warn!(error = %e, "cannot create a container; storing the large file in packs");
                }
            }
        }
        if grows_in_place(overlay) {
            let hash = || self.large.hash_overlay(overlay, PassLimits::ON_WORKER);
            let grown = prehashed.cloned().map_or_else(hash, Ok)?;
            if self.store_growth(overlay, &grown)? {
                return Ok(put_manifest(stage, &grown)?);
            }
        }
        let stored = self.large.store_chunks(overlay, PassLimits::ON_WORKER)?;
        Ok(put_manifest(stage, &stored.ok_or(CHANGES_TOO_FAST)?)?)
    }

    /// Like [`Self::store`], for a full disk: computes the object id but leaves large content in
    /// the overlay file.
    pub(crate) fn store_provisionally(
        &self,
        stage: &dyn ObjectStore,
        kind: FileKind,
        threshold: Option<u64>,
        data: &InodeContent,
    ) -> VolumeResult<(FileKind, Oid)> {
        let overlay = match data {
            InodeContent::Overlay(overlay) if self.large.is_large(kind, threshold, data) => overlay,
            // There is no disk space for an overlay file to chunk.
            InodeContent::Memory(bytes) => {
                return Ok((kind, stage.put(ObjectKind::Blob, bytes.as_ref().clone())?));
            }
            _ => return self.store(stage, kind, threshold, data, None),
        };
        let head = put_manifest(stage, &cut::chunk_file(&*overlay.file()?)?)?;
        lock(&self.large.provisional).insert(head, overlay.clone());
        Ok((FileKind::Large, head))
    }
}
