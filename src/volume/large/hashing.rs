//! Passes over overlay files: finds their chunks and SHA-256, and stores the chunks that are new.
//!
//! Each pass starts from the [record of the writes](crate::inodes::write_record). An unchanged chunk keeps its id, so
//! damage cannot become content. Threads: any that may block, without the table's lock.

use std::cell::Cell;
use std::io;
use std::os::unix::fs::FileExt;

use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_storage::chunk::cut::{FilePass, KnownChunks};
use cellfs_storage::chunk::manifest::PositionedChunk;
use cellfs_storage::chunk::{ChunkId, ChunkRef, ChunkedFile};

use super::LargeFiles;
use super::container_check::{self, AbsentChunks};
use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::overlay_file::OverlayFile;
use crate::inodes::write_record::RecordPass;

/// Stores a chunk that a pass has cut.
type StoreChunkFn<'a> = dyn Fn(&ChunkRef, &[u8]) -> VolumeResult<()> + 'a;

/// What the caller of a pass can wait for.
#[derive(Clone, Copy)]
pub(crate) struct PassLimits<'a> {
    pub(crate) should_continue: &'a dyn Fn() -> bool,
    pub(crate) absent: AbsentChunks,
}

impl<'a> PassLimits<'a> {
    /// The worker waits for no other node.
    pub(crate) const ON_WORKER: Self = Self {
        should_continue: &|| true,
        absent: AbsentChunks::Fail,
    };

    pub(crate) fn in_background(should_continue: &'a dyn Fn() -> bool) -> Self {
        Self {
            should_continue,
            absent: AbsentChunks::Fetch,
        }
    }
}

/// What a pass starts from.
struct PassStart<'a> {
    pass: &'a RecordPass<'a>,
    known: KnownChunks,
    /// How much of the file is hashed.
    len: u64,
}

/// Marks the record if a pass has failed at a damaged chunk.
fn note_damage<T>(file: &OverlayFile, result: VolumeResult<T>) -> VolumeResult<T> {
    use VolumeError::{ContentMissing, Expired, FetchFailed};
    if let Err(ContentMissing { .. } | FetchFailed(_) | Expired) = &result {
        file.record.note_damage();
    }
    result
}

impl LargeFiles {
    /// Chunks and hashes an overlay file.
    pub(crate) fn hash_overlay(
        &self,
        file: &OverlayFile,
        limits: PassLimits<'_>,
    ) -> VolumeResult<ChunkedFile> {
        self.hash_beginning(file, u64::MAX, limits)
    }

    /// Chunks and hashes an overlay file up to the offset `end`, or as far as an earlier pass has come.
    pub(crate) fn hash_beginning(
        &self,
        file: &OverlayFile,
        end: u64,
        limits: PassLimits<'_>,
    ) -> VolumeResult<ChunkedFile> {
        let pass = file.record.begin_pass(file.file()?)?;
        let known = valid_part(file, &pass.known);
        let len = pass.len.min(end.max(known.end()));
        let hashed =
            container_check::repair_reported_damage(self, file, limits.absent).and_then(|()| {
                self.run_pass(
                    file,
                    PassStart {
                        pass: &pass,
                        known,
                        len,
                    },
                    &|_, _| Ok(()),
                    limits,
                )
            });
        let chunked_file = note_damage(file, hashed)?;
        pass.finish(&chunked_file.chunks);
        Ok(chunked_file)
    }

    /// Durably copies the chunks of a possibly changing overlay file into the store, unless they are there.
    pub(crate) fn store_chunks(
        &self,
        file: &OverlayFile,
        limits: PassLimits<'_>,
    ) -> VolumeResult<ChunkedFile> {
        if file.is_watched() {
            file.begin_snapshot()?;
        }
        let chunks = self.chunks()?;
        // Store exactly the bytes that were hashed. Concurrent writes go into the next commit.
        let store = |chunk: &ChunkRef, bytes: &[u8]| {
            // The unchanged chunks of an edited copy have just come from the store.
            if !file.is_derived() {
                chunks.put_or_mend(&chunk.id, bytes)?;
            } else if chunks.put(&chunk.id, bytes)? {
                file.count_new_chunk();
            }
            Ok(())
        };
        let pass = file.record.begin_pass(file.file()?)?;
        let mut known = valid_part(file, &pass.known);
        let hashed = self
            .store_known_chunks(file, &mut known, limits)
            .and_then(|()| {
                self.run_pass(
                    file,
                    PassStart {
                        pass: &pass,
                        known,
                        len: pass.len,
                    },
                    &store,
                    limits,
                )
            });
        let chunked_file = note_damage(file, hashed)?;
        pass.finish(&chunked_file.chunks);
        chunks.flush()?;
        Ok(chunked_file)
    }

    /// Stores the unchanged chunks that the store lacks, because an earlier pass only hashed them.
    fn store_known_chunks(
        &self,
        file: &OverlayFile,
        known: &mut KnownChunks,
        limits: PassLimits<'_>,
    ) -> VolumeResult<()> {
        let chunks = self.chunks()?;
        let is_missing = |place: &&PositionedChunk| !chunks.has(&place.chunk.id);
        let mut bytes = Vec::new();
        for place in Vec::from_iter(known.unchanged().filter(is_missing).copied()) {
            if !(limits.should_continue)() {
                return Err(io::Error::from(io::ErrorKind::Interrupted).into());
            }
            bytes.resize(place.chunk.len as usize, 0);
            let read = file.file()?.read_exact_at(&mut bytes, place.at);
            if read.is_ok() && ChunkId::of(&bytes) == place.chunk.id {
                chunks.put(&place.chunk.id, &bytes)?;
            } else if container_check::restore_chunk(self, file, &place, limits.absent)?.is_none() {
                known.note_change(&(place.at..place.end()));
            }
        }
        Ok(())
    }

    fn run_pass(
        &self,
        file: &OverlayFile,
        start: PassStart<'_>,
        store: &StoreChunkFn<'_>,
        limits: PassLimits<'_>,
    ) -> VolumeResult<ChunkedFile> {
        let PassStart { pass, known, len } = start;
        let operation = if known.end() > 0 { "rehash" } else { "hash" };
        let _timer = OperationTimer::start(OperationLabel::Volume(operation));
        let failure = Cell::new(None);
        let fail = |error: VolumeError| {
            failure.set(Some(error));
            io::Error::other("the pass has failed")
        };
        let data = file.file()?;
        let pass = FilePass {
            file: &data,
            len,
            known,
            on_read: &|at, bytes| pass.undo_writes(at, bytes),
            on_chunk: &mut |chunk, bytes| store(chunk, bytes).map_err(fail),
            on_mismatch: &mut |place, buffer| {
                let intact = container_check::restore_chunk(self, file, place, limits.absent);
                let intact = intact.map_err(fail)?;
                Ok(intact.map(|bytes| buffer.copy_from_slice(&bytes)).is_some())
            },
            should_continue: limits.should_continue,
        };
        let chunked_file = pass.run();
        failure.take().map_or_else(|| Ok(chunked_file?), Err)
    }
}

/// The record misses the writes by passthrough.
pub(super) fn valid_part(file: &OverlayFile, known: &KnownChunks) -> KnownChunks {
    if file.is_watched() {
        KnownChunks::default()
    } else {
        known.clone()
    }
}
