//! Replaces damaged chunks when the same content is stored again.
//!
//! Invariant: new content relies on a stored chunk only after comparing the two. Otherwise a good
//! file would be dropped in favor of a copy that has rotted.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::{ChunkError, ChunkLocation, ChunkStore, container, io_error, is_damage, read};
use crate::chunk::{ChunkId, ChunkedFile};

/// Returns whether a stored copy differs from the right bytes, or cannot be read.
fn is_damaged(stored: io::Result<Vec<u8>>, bytes: &[u8]) -> Result<bool, ChunkError> {
    match stored {
        Ok(stored) => Ok(stored != bytes),
        Err(error) if is_damage(&error) || error.raw_os_error() == Some(libc::EIO) => Ok(true),
        Err(error) => Err(io_error("read a chunk")(error)),
    }
}

impl ChunkStore {
    /// Like [`Self::put`], but replaces a stored copy that is damaged.
    ///
    /// # Errors
    /// See [`Self::put`].
    pub fn put_or_mend(&self, id: &ChunkId, bytes: &[u8]) -> Result<(), ChunkError> {
        // After a damaged copy, the store falls back to the next one.
        while !self.put(id, bytes)? && !read::is_zero_chunk(id) {
            let Some((location, stored)) = self.read_unverified(id) else {
                continue;
            };
            if !is_damaged(stored, bytes)? {
                break;
            }
            if self.table().is_at(id, location) {
                self.replace_damaged(id, location, bytes)?;
            }
        }
        Ok(())
    }

    /// Compares the stored chunks of a file with `file`, and durably replaces the damaged ones. Adds
    /// no chunk that is absent.
    ///
    /// # Errors
    /// Fails on I/O errors, or if `file` does not match `chunked`.
    pub fn mend_from(&self, file: &File, chunked: &ChunkedFile) -> Result<(), ChunkError> {
        let mut end = 0;
        let damaged_before = self.damaged_count();
        for (index, chunk) in (0u32..).zip(&chunked.chunks) {
            let at = end;
            end += u64::from(chunk.len);
            if !self.takes_space(&chunk.id) {
                continue;
            }
            let mut bytes = vec![0; chunk.len as usize];
            file.read_exact_at(&mut bytes, at)
                .map_err(io_error("read a file to store"))?;
            // Readers use the file's own container, whichever copy the table names.
            let own = self.locate_in_container(&chunked.sha256, index).ok();
            let own =
                own.filter(|place| place.chunk == *chunk && place.at == at && place.is_present);
            let own = own.map(|place| ChunkLocation::Container {
                slot: place.slot,
                index,
            });
            let read_own = || container::read(&self.dir, &chunked.sha256, at, chunk.len);
            if let Some(location) = own
                && is_damaged(read_own(), &bytes)?
            {
                self.replace_damaged(&chunk.id, location, &bytes)?;
            }
            let named = self.table().chunks.get(&chunk.id).copied();
            if named != own {
                self.put_or_mend(&chunk.id, &bytes)?;
            }
        }
        if self.damaged_count() == damaged_before {
            Ok(())
        } else {
            self.flush()
        }
    }

    /// A container is repaired in place, because readers have it open.
    fn replace_damaged(
        &self,
        id: &ChunkId,
        location: ChunkLocation,
        bytes: &[u8],
    ) -> Result<(), ChunkError> {
        if ChunkId::of(bytes) != *id {
            return Err(ChunkError::Mismatch(*id));
        }
        self.discard_damaged(id, location);
        if let ChunkLocation::Container { slot, index } = location {
            let sha256 = self
                .table()
                .containers
                .get(&slot)
                .map(|container| container.sha256);
            if sha256.is_some_and(|sha256| self.fill(&sha256, index, bytes).is_ok()) {
                return Ok(());
            }
        }
        self.put(id, bytes).map(drop)
    }
}
