//! Spares the download of what a large file shares with its earlier, small version.
//!
//! A small version is a git blob and has no chunks, so a log that grows past the threshold would cross
//! the link once more. Threads: any that may block.

use cellfs_base::id::Oid;
use cellfs_storage::chunk::ChunkId;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::{Volume, VolumeResult};

/// Enough for a blob of 4 MiB, even in chunks of the smallest size.
const CHUNKS_MAX: usize = 1024;

/// Stores the missing chunks of `head` that `blob` has, at the same offset or moved by the growth.
pub(super) fn store_shared_chunks(volume: &Volume, head: &Oid, blob: &Oid) -> VolumeResult<()> {
    let old = volume.repo.get(blob, ObjectKind::Blob)?;
    let chunks = volume.chunks()?;
    let growth = volume
        .large
        .manifest_head(head)?
        .len
        .saturating_sub(old.len() as u64);
    for place in volume.large.missing_chunks(head, CHUNKS_MAX)? {
        let offsets = [Some(place.at), place.at.checked_sub(growth)];
        let read = |at| {
            old.get(usize::try_from(at).ok()?..)?
                .get(..place.chunk.len as usize)
        };
        let mut candidates = offsets.into_iter().flatten().filter_map(read);
        if let Some(bytes) = candidates.find(|bytes| ChunkId::of(bytes) == place.chunk.id) {
            chunks.put(&place.chunk.id, bytes)?;
        }
    }
    Ok(chunks.flush()?)
}
