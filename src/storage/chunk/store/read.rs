//! Opens and lists containers, and copies chunks into files.
//!
//! Invariant: returned data is hash-verified, except for direct reads of a container file. The
//! maximum-size zero chunk is always available without being stored. Threads: any.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::time::SystemTime;

use cellfs_base::id::Oid;

use super::container::{self, ChunkContainer};
use super::{ChunkError, ChunkLocation, ChunkStore, disk, io_error};
use crate::chunk::manifest;
use crate::chunk::{CHUNK_BYTES_MAX, ChunkId, ChunkRef, Sha256};

/// Maximum number of lookups per acquisition of the table lock.
const LOOKUP_BATCH: usize = 4096;

static ZERO_CHUNK_ID: LazyLock<ChunkId> =
    LazyLock::new(|| ChunkId::of(&vec![0; CHUNK_BYTES_MAX as usize]));

/// Returns whether `id` is the maximum-size zero chunk used for holes.
pub(super) fn is_zero_chunk(id: &ChunkId) -> bool {
    *id == *ZERO_CHUNK_ID
}

/// A container that is open for reading.
#[derive(Debug)]
pub struct OpenedContainer {
    /// The container's data, with each chunk at its offset in the large file.
    pub file: File,
    /// Whether all chunks were present when the container was opened.
    pub is_complete: bool,
}

impl OpenedContainer {
    /// Returns the file, unless it lacks chunks.
    #[must_use]
    pub fn into_complete(self) -> Option<File> {
        self.is_complete.then_some(self.file)
    }
}

/// Size and last use of a container, for eviction decisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerInfo {
    /// The claimed hash of the file.
    pub sha256: Sha256,
    /// Length of the file.
    pub len: u64,
    /// Total size of the present chunks.
    pub bytes: u64,
    /// Time of the last fill or [`ChunkStore::container`] call.
    pub last_used: SystemTime,
}

impl ChunkStore {
    /// Opens a container for reading and updates the last-use time. The flag is true if the
    /// container is complete.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn container(&self, sha256: &Sha256) -> Result<Option<OpenedContainer>, ChunkError> {
        self.open_container(sha256, |_| true)
    }

    /// Like [`ChunkStore::container`], but only if the container matches the manifest `head`. A
    /// peer may claim a false SHA-256, so only the head ties the content to a manifest.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn container_matching(
        &self,
        sha256: &Sha256,
        head: &Oid,
    ) -> Result<Option<OpenedContainer>, ChunkError> {
        self.cache_head_id(sha256);
        self.open_container(sha256, |c| c.head == Some(*head))
    }

    /// Returns whether the file with the manifest `head` has a complete container. Unlike
    /// [`ChunkStore::container_matching`], this counts as no use, and reads a container that is in doubt.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn has_complete_container(&self, sha256: &Sha256, head: &Oid) -> Result<bool, ChunkError> {
        self.check_container_in_doubt(sha256)?;
        Ok(self.container_head(sha256) == Some(*head) && self.container_number(sha256).is_some())
    }

    /// Returns whether a chunk is stored, and needs no flush to survive a power loss.
    #[must_use]
    pub fn is_durable(&self, id: &ChunkId) -> bool {
        let table = self.table();
        match table.chunks.get(id) {
            Some(ChunkLocation::Pack { pack, at, .. }) => table
                .packs
                .get(pack)
                .is_some_and(|pack| u64::from(*at) < pack.durable && !pack.needs_dir_sync),
            Some(ChunkLocation::Container { slot, .. }) => table
                .containers
                .get(slot)
                .is_some_and(|container| container.pending.is_empty() && !container.evicting),
            None => is_zero_chunk(id),
        }
    }

    /// Returns a number for the complete container of a file. No later container gets the number, so the
    /// container's file has not changed while the number stays.
    #[must_use]
    pub fn container_number(&self, sha256: &Sha256) -> Option<u32> {
        let t = self.table();
        let (slot, c) = t.container_of(sha256)?;
        (c.is_complete() && !c.evicting).then_some(slot)
    }

    /// Returns the manifest head id of the container stored under `sha256`.
    #[must_use]
    pub fn container_head(&self, sha256: &Sha256) -> Option<Oid> {
        self.cache_head_id(sha256);
        self.table().container_of(sha256)?.1.head
    }

    /// Returns whether a complete or partial container with the given chunk list exists.
    #[must_use]
    pub fn has_container(&self, sha256: &Sha256, chunks: &[ChunkRef]) -> bool {
        self.table()
            .container_of(sha256)
            .is_some_and(|(_, c)| !c.evicting && !c.is_lent && c.has_chunk_list(chunks))
    }

    /// Computes and caches the manifest head id of a container. See [`manifest::head_id`].
    pub(super) fn cache_head_id(&self, sha256: &Sha256) {
        let (slot, chunked) = match self.table().container_of(sha256) {
            Some((slot, c)) if c.head.is_none() => (slot, c.to_chunked_file()),
            _ => return,
        };
        let head = manifest::head_id(&chunked);
        if let Some(c) = self.table().containers.get_mut(&slot) {
            c.head = Some(head);
        }
    }

    fn open_container(
        &self,
        sha256: &Sha256,
        accept: impl Fn(&ChunkContainer) -> bool,
    ) -> Result<Option<OpenedContainer>, ChunkError> {
        let t = self.table();
        let found = t.container_of(sha256);
        let Some((_, c)) = found.filter(|(_, c)| !c.evicting && accept(c)) else {
            return Ok(None);
        };
        let file = match File::open(container::data_path(&self.dir, sha256)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                drop(t);
                return self.mend_lost_files().map(|()| None);
            }
            file => file.map_err(io_error("open a container"))?,
        };
        let is_complete = c.is_complete();
        // The lock tells `lend` of this reader. Where locks fail, nothing is lent.
        let _is_locked = is_complete && file.try_lock_shared().is_ok();
        drop(t);
        match disk::touch(&container::sidecar_path(&self.dir, sha256)) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => self.record_damage(),
            Err(error) => {
                tracing::debug!(%sha256, %error, "cannot update the last-use time of a container");
            }
        }
        Ok(Some(OpenedContainer { file, is_complete }))
    }

    /// Lists complete and partial containers in arbitrary order. Costs a `stat` per container.
    #[must_use]
    pub fn containers(&self) -> Vec<ContainerInfo> {
        let all: Vec<_> = {
            let t = self.table();
            let there = t.containers.values().filter(|c| !c.evicting);
            there.map(|c| (c.sha256, c.len, c.bytes)).collect()
        };
        let held = |(sha256, len, bytes)| {
            // Skip a concurrently evicted container.
            let sidecar = fs::metadata(container::sidecar_path(&self.dir, &sha256)).ok()?;
            Some(ContainerInfo {
                sha256,
                len,
                bytes,
                last_used: sidecar.modified().ok()?,
            })
        };
        all.into_iter().filter_map(held).collect()
    }

    /// Returns the indexes of the first `limit` missing chunks, without reading any data.
    #[must_use]
    pub fn missing_chunks(&self, chunks: &[ChunkRef], limit: usize) -> Vec<usize> {
        let mut out = Vec::new();
        for (n, batch) in chunks.chunks(LOOKUP_BATCH).enumerate() {
            let t = self.table();
            for (m, p) in batch.iter().enumerate() {
                if out.len() == limit {
                    return out;
                }
                if !is_zero_chunk(&p.id) && !t.holds(&p.id) {
                    out.push(n * LOOKUP_BATCH + m);
                }
            }
        }
        out
    }

    /// Writes a chunk to `to` at offset `at`. Zero chunks are skipped, so the range must be a hole.
    ///
    /// # Errors
    /// Fails on I/O errors or if the chunk is missing or damaged.
    pub fn copy_chunk(&self, chunk: &ChunkRef, at: u64, to: &File) -> Result<(), ChunkError> {
        if is_zero_chunk(&chunk.id) && chunk.len == CHUNK_BYTES_MAX {
            return Ok(());
        }
        let bytes = self.read(&chunk.id)?.ok_or(ChunkError::Missing(chunk.id))?;
        if bytes.len() != chunk.len as usize {
            return Err(ChunkError::Mismatch(chunk.id));
        }
        if bytes.iter().all(|b| *b == 0) {
            return Ok(());
        }
        to.write_all_at(&bytes, at)
            .map_err(io_error("assemble a file from chunks"))
    }
}
