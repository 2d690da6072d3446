//! Keeps the copy of a large file's new chunks from filling the disk.
//!
//! Only a pass can tell how many chunks are new. If the whole file would not fit a second time, the pass therefore
//! counts them before it stores any. A file whose chunks do not fit waits for room, or for the end of its writers,
//! and then becomes a [container](super::containers). Threads: any.

use std::collections::HashSet;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use cellfs_base::disk_reserve::{FLOOR_BYTES, HELD_BYTES};
use cellfs_base::disk_space;
use cellfs_storage::chunk::store::ChunkError;
use cellfs_storage::chunk::{ChunkId, ChunkedFile};

use super::LargeFiles;
use super::hashing::StoreChunkFn;
use super::whole_read::PassSource;
use crate::VolumeResult;
use crate::inodes::overlay_file::OverlayFile;

/// Returns the room that the contents of a commit may take on the disk with `dir`. The rest is for its trees and records.
pub(crate) fn measure_content_room(dir: &Path) -> u64 {
    disk_space::measure_usable(dir).saturating_sub(FLOOR_BYTES / 2)
}

/// Returns the room that a file's chunks must leave. No room was kept for passthrough writes and reservations, so
/// their chunks must not take that of other commits and of deletions.
fn count_spared_bytes(file: &OverlayFile) -> u64 {
    if file.is_watched() || file.is_reserved_to(1) {
        HELD_BYTES + FLOOR_BYTES
    } else {
        0
    }
}

/// Returns the room that a file needs if all its chunks are new.
fn count_copy_room(file: &OverlayFile) -> u64 {
    let bytes = file
        .metadata()
        .map_or(0, |metadata| metadata.len().min(metadata.blocks() * 512));
    bytes + count_spared_bytes(file)
}

impl LargeFiles {
    /// Returns whether the disk has room for all chunks of a file.
    pub(crate) fn fits_twice(&self, file: &OverlayFile) -> bool {
        count_copy_room(file) <= measure_content_room(&self.content_dir)
    }

    /// Fails unless the disk has room for `bytes` of a file's chunks. The file remembers a refusal.
    pub(super) fn require_chunk_room(&self, file: &OverlayFile, bytes: u64) -> VolumeResult<()> {
        let needed = bytes + count_spared_bytes(file);
        if bytes == 0 || needed <= measure_content_room(&self.content_dir) {
            return Ok(());
        }
        file.set_refused_room(Some(needed));
        Err(ChunkError::Full.into())
    }

    /// Stores the new chunks of a state that a pass has hashed, if all of them fit. Returns false if the source no
    /// longer has one of them.
    pub(super) fn store_new_chunks(
        &self,
        file: &OverlayFile,
        source: &PassSource<'_>,
        hashed: &ChunkedFile,
        keep: &StoreChunkFn<'_>,
    ) -> VolumeResult<bool> {
        let store = self.chunks()?;
        let mut ids = HashSet::new();
        let mut new_chunks = Vec::new();
        let mut end = 0;
        for chunk in &hashed.chunks {
            if !store.has(&chunk.id) && ids.insert(chunk.id) {
                new_chunks.push((end, chunk));
            }
            end += u64::from(chunk.len);
        }
        let mut missing_bytes = new_chunks
            .iter()
            .map(|(_, chunk)| u64::from(chunk.len))
            .sum();

        let mut bytes = Vec::new();
        for (at, chunk) in new_chunks {
            // Programs go on taking room meanwhile.
            self.require_chunk_room(file, missing_bytes)?;
            bytes.resize(chunk.len as usize, 0);
            source.data.read_exact_at(&mut bytes, at)?;
            (source.undo)(at, &mut bytes);
            if !(source.should_continue)() || ChunkId::of(&bytes) != chunk.id {
                return Ok(false);
            }
            keep(chunk, &bytes)?;
            missing_bytes -= u64::from(chunk.len);
        }
        Ok(true)
    }
}
