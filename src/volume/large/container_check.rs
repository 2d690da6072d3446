//! Verifies and repairs the bytes that an overlay file shares with a stored version.
//!
//! A pass over the file believes the bytes of a changed chunk, and all bytes once the record of the writes has ended.
//! Damage there would spread to all nodes as content.
//!
//! Invariant: a chunk is verified before the first write to it. Threads: any that may block, without the table's lock.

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

/// What becomes of a damaged chunk of which this node has no other copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AbsentChunks {
    /// The caller waits for other nodes.
    Fetch,
    /// The call fails with [`VolumeError::ContentMissing`].
    Fail,
}

/// Returns the bytes of a known chunk that `file` does not have, and repairs the file unless a program has written there.
/// Returns `None` if the file is the only source.
pub(super) fn restore_chunk(
    large: &LargeFiles,
    file: &OverlayFile,
    place: &PositionedChunk,
    absent: AbsentChunks,
) -> VolumeResult<Option<Vec<u8>>> {
    let store = large.chunks()?;
    let read = || match store.read(&place.chunk.id) {
        Ok(Some(bytes)) if bytes.len() == place.chunk.len as usize => Ok(Some(bytes)),
        Ok(_) | Err(ChunkError::Damaged(_)) => match find_source(large, file, place)? {
            Some(head) => Err(VolumeError::ContentMissing {
                head,
                range: place.at..place.end(),
            }),
            None => Ok(None),
        },
        Err(error) => Err(error.into()),
    };
    let intact = match absent {
        AbsentChunks::Fetch => large.retry_with_fetch(read)?,
        AbsentChunks::Fail => read()?,
    };
    if let Some(bytes) = &intact
        && file.record.has_unchanged(place)
    {
        file.repair(place, bytes)?;
    }
    Ok(intact)
}

/// Returns the stored version that has an unchanged chunk of `file`.
fn find_source(
    large: &LargeFiles,
    file: &OverlayFile,
    place: &PositionedChunk,
) -> VolumeResult<Option<Oid>> {
    let origin = file.record.origin();
    let Some(head) = origin.filter(|_| file.record.has_unchanged(place)) else {
        return Ok(None);
    };
    // The commit of that version is still running.
    if !large.repo.has(&head)? {
        return Ok(Some(head));
    }
    let manifest = large.manifest_head(&head)?;
    let found = large.chunks_from(&manifest, place.at).next().transpose()?;
    Ok(found.filter(|found| found == place).map(|_| head))
}

/// Repairs those of the known chunks `places` that are damaged in `file`.
pub(super) fn repair_chunks(
    large: &LargeFiles,
    file: &OverlayFile,
    places: &[PositionedChunk],
    absent: AbsentChunks,
) -> VolumeResult<()> {
    for place in find_damaged(&*file.file()?, places) {
        restore_chunk(large, file, &place, absent)?;
    }
    Ok(())
}

/// Repairs all unchanged chunks, so that any part of the file may be written.
pub(super) fn repair_all(large: &LargeFiles, file: &OverlayFile) -> VolumeResult<()> {
    let places = Vec::from_iter(file.record.known().unchanged().copied());
    repair_chunks(large, file, &places, AbsentChunks::Fetch)
}

/// Repairs the chunks of a lent container in which a scrub or a reader has found damage. The next container would call them
/// present.
pub(super) fn repair_reported_damage(
    large: &LargeFiles,
    file: &OverlayFile,
    absent: AbsentChunks,
) -> VolumeResult<()> {
    if file.loan().is_none() {
        return Ok(());
    }
    let mut places = large.chunks()?.list_lent_chunks(&*file.file()?)?;
    places.retain(|(place, is_present)| !is_present && file.record.has_unchanged(place));
    let places = Vec::from_iter(places.into_iter().map(|(place, _)| place));
    repair_chunks(large, file, &places, absent)
}

/// Repairs the unreleased chunks of a container that was lent when the last process ended, from other copies on this node.
/// Returns false if damage remains.
pub(crate) fn repair_after_crash(large: &LargeFiles, file: &OverlayFile) -> VolumeResult<bool> {
    if !large.has_chunks() {
        return Ok(true);
    }
    let store = large.chunks()?;
    let places = store.list_lent_chunks(&*file.file()?)?;
    // A released chunk is in the packs. Any other absent one was found damaged.
    let unreleased = places
        .iter()
        .filter(|(place, is_present)| *is_present || !store.has(&place.chunk.id));
    let unreleased = Vec::from_iter(unreleased.map(|(place, _)| *place));
    for place in find_damaged(&*file.file()?, &unreleased) {
        // After a damaged copy, the store falls back to the next one.
        let read = || store.read(&place.chunk.id).ok().flatten();
        let Some(bytes) = read().or_else(read) else {
            return Ok(false);
        };
        file.change(place.at..place.end(), |data| {
            data.write_all_at(&bytes, place.at)
        })?;
    }
    Ok(true)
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
