//! Verifies a container before a writer gets its file.
//!
//! The next commit hashes whatever the file holds, so damage would spread to all nodes as content.
//!
//! Invariant: no write is accepted while the file has a damaged chunk. Threads: any that may block, with
//! the file's freeze lock and without the table's lock.

use std::fs::File;
use std::os::unix::fs::FileExt;

use cellfs_base::id::Oid;
use cellfs_storage::chunk::ChunkId;
use cellfs_storage::chunk::manifest::PositionedChunk;
use cellfs_storage::chunk::store::{ChunkError, ChunkSalvager};
use cellfs_storage::git::objects::ObjectStore;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::LargeFiles;
use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::overlay_file::OverlayFile;

const THREADS_MAX: usize = 4;
/// Fewer chunks are not worth a thread.
const CHUNKS_PER_THREAD_MIN: usize = 16;

/// Returns the chunks of the version `head` after it has repaired the damaged ones in `file`, from other
/// nodes if necessary. Returns `None` if the manifest is not stored, which is so for a file that the
/// running commit has just hashed.
pub(crate) fn verify(
    large: &LargeFiles,
    file: &OverlayFile,
    head: &Oid,
) -> VolumeResult<Option<Vec<PositionedChunk>>> {
    if !large.repo.has(head)? {
        return Ok(None);
    }
    let manifest = large.manifest_head(head)?;
    let store = large.chunks()?;
    let chunks: Vec<_> = large
        .chunks_from(&manifest, 0)
        .collect::<VolumeResult<_>>()?;
    for place in find_damaged(&*file.file()?, &chunks) {
        let intact = large.retry_with_fetch(|| match store.read(&place.chunk.id) {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) | Err(ChunkError::Damaged(_)) => Err(VolumeError::ContentMissing {
                head: *head,
                range: place.at..place.end(),
            }),
            Err(error) => Err(error.into()),
        })?;
        file.repair(&intact, place.at)?;
    }
    Ok(Some(chunks))
}

fn find_damaged(file: &File, chunks: &[PositionedChunk]) -> Vec<PositionedChunk> {
    let check = |part: &[PositionedChunk]| {
        let mut buffer = Vec::new();
        let damaged = part
            .iter()
            .filter(|place| !is_intact(file, place, &mut buffer));
        Vec::from_iter(damaged.copied())
    };
    let threads =
        std::thread::available_parallelism().map_or(1, |cores| cores.get().min(THREADS_MAX));
    let mut parts = chunks.chunks(chunks.len().div_ceil(threads).max(CHUNKS_PER_THREAD_MIN));
    let own = parts.next().unwrap_or_default();
    std::thread::scope(|scope| {
        let others = Vec::from_iter(parts.map(|part| scope.spawn(move || check(part))));
        let mut damaged = check(own);
        for other in others {
            damaged.extend(
                other
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            );
        }
        damaged
    })
}

fn is_intact(file: &File, place: &PositionedChunk, buffer: &mut Vec<u8>) -> bool {
    let is_hole = || match seek(file, SeekFrom::Data(place.at)) {
        Ok(data) => data >= place.end(),
        Err(Errno::NXIO) => file
            .metadata()
            .is_ok_and(|metadata| metadata.len() >= place.end()),
        Err(_) => false,
    };
    if ChunkSalvager::is_hole(&place.chunk) && is_hole() {
        return true;
    }
    buffer.resize(place.chunk.len as usize, 0);
    file.read_exact_at(buffer, place.at).is_ok() && ChunkId::of(buffer) == place.chunk.id
}
