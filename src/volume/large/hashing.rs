//! Passes over overlay files: finds their chunks and SHA-256, and stores the chunks that are new.
//!
//! Each pass starts from the [record of the writes](crate::inodes::write_record). An unchanged chunk keeps its id, so
//! damage cannot become content. Threads: any that may block, without the table's lock.

use std::cell::Cell;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_storage::chunk::cut::{FilePass, KnownChunks};
use cellfs_storage::chunk::manifest::PositionedChunk;
use cellfs_storage::chunk::{ChunkId, ChunkRef, ChunkedFile};

use super::LargeFiles;
use super::container_check::{self, AbsentChunks};
use super::whole_read::{PassSource, SpooledPass, WholeRead};
use crate::VolumeResult;
use crate::error::VolumeError;
use crate::inodes::chunk_spool::ChunkSpool;
use crate::inodes::overlay_file::OverlayFile;

/// Stores a chunk that a pass has cut.
pub(super) type StoreChunkFn<'a> = dyn Fn(&ChunkRef, &[u8]) -> VolumeResult<()> + 'a;

/// The longest pause of a program's writes for a file that can wait for a later commit instead.
pub(crate) const BRIEF_PAUSE: Duration = Duration::from_secs(2);

/// What the caller of a pass can wait for.
#[derive(Clone, Copy)]
pub(crate) struct PassLimits<'a> {
    pub(crate) should_continue: &'a dyn Fn() -> bool,
    pub(crate) absent: AbsentChunks,
    /// How long programs may have to wait with their writes.
    pub(crate) longest_pause: Duration,
}

impl<'a> PassLimits<'a> {
    /// The worker waits for no other node. A file that is in a batch already cannot wait, so its writers do.
    pub(crate) const ON_WORKER: Self = Self {
        should_continue: &|| true,
        absent: AbsentChunks::Fail,
        longest_pause: Duration::from_secs(3600),
    };

    pub(crate) fn in_background(should_continue: &'a dyn Fn() -> bool) -> Self {
        Self {
            should_continue,
            absent: AbsentChunks::Fetch,
            longest_pause: BRIEF_PAUSE,
        }
    }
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
        let data = file.file()?;
        let pass = file.record.begin_pass(data.clone())?;
        let known = valid_part(file, &pass.known);
        let source = PassSource {
            data: &data,
            len: pass.len.min(end.max(known.end())),
            known,
            undo: &|at, bytes| pass.undo_writes(at, bytes),
            should_continue: limits.should_continue,
        };
        let hashed = container_check::repair_reported_damage(self, file, limits.absent)
            .and_then(|()| self.run_pass(file, source, &|_, _| Ok(()), limits.absent));
        let chunked_file = note_damage(file, hashed)?;
        pass.finish(&chunked_file.chunks);
        Ok(chunked_file)
    }

    /// Durably copies the chunks of a possibly changing overlay file into the store, unless they are there. Returns `None`
    /// if the file changes too fast for a [whole read](super::whole_read).
    pub(crate) fn store_chunks(
        &self,
        file: &OverlayFile,
        limits: PassLimits<'_>,
    ) -> VolumeResult<Option<ChunkedFile>> {
        let Some(found) = self.spool_chunks(file, limits)? else {
            return Ok(None);
        };
        found.spool.move_into(&*self.chunks()?)?;
        Ok(Some(found.chunked_file))
    }

    /// Like [`Self::store_chunks`], but leaves the new chunks in a spool.
    pub(crate) fn spool_chunks(
        &self,
        file: &OverlayFile,
        limits: PassLimits<'_>,
    ) -> VolumeResult<Option<SpooledPass>> {
        file.record.note_partial_version();
        let pass = &|source: PassSource<'_>| self.spool_pass(file, source, limits.absent);
        note_damage(file, WholeRead { file, limits, pass }.run())
    }

    /// The pass that keeps exactly the bytes that it hashes.
    pub(super) fn spool_pass(
        &self,
        file: &OverlayFile,
        mut source: PassSource<'_>,
        absent: AbsentChunks,
    ) -> VolumeResult<SpooledPass> {
        let chunks = self.chunks()?;
        let spool = ChunkSpool::default();
        let store = |chunk: &ChunkRef, bytes: &[u8]| {
            if !chunks.has(&chunk.id) {
                self.require_chunk_room(file, chunk.len.into())?;
                if spool.add(&self.content_dir, chunk, bytes)? && file.is_derived() {
                    file.count_new_chunk();
                }
            } else if !file.is_derived() {
                // The unchanged chunks of an edited copy have just come from the store, and need no mending.
                chunks.put_or_mend(&chunk.id, bytes)?;
            }
            Ok(())
        };

        let mut stored = None;
        if !self.fits_twice(file) {
            let mend = |chunk: &ChunkRef, bytes: &[u8]| {
                if chunks.has(&chunk.id) {
                    store(chunk, bytes)
                } else {
                    Ok(())
                }
            };
            let hashed = self.run_pass(file, source.clone(), &mend, absent)?;
            stored = self
                .store_new_chunks(file, &source, &hashed, &store)?
                .then_some(hashed);
        }
        let chunked_file = if let Some(hashed) = stored {
            hashed
        } else {
            self.spool_known_chunks(file, &mut source, &spool, absent)?;
            self.run_pass(file, source, &store, absent)?
        };
        chunks.flush()?;
        file.set_refused_room(None);
        Ok(SpooledPass {
            chunked_file,
            spool,
        })
    }

    /// Spools the unchanged chunks that the store lacks, because an earlier pass only hashed them.
    fn spool_known_chunks(
        &self,
        file: &OverlayFile,
        source: &mut PassSource<'_>,
        spool: &ChunkSpool,
        absent: AbsentChunks,
    ) -> VolumeResult<()> {
        let known = &mut source.known;
        let chunks = self.chunks()?;
        let is_missing = |place: &&PositionedChunk| !chunks.has(&place.chunk.id);
        let mut bytes = Vec::new();
        for place in Vec::from_iter(known.unchanged().filter(is_missing).copied()) {
            if !(source.should_continue)() {
                return Err(io::Error::from(io::ErrorKind::Interrupted).into());
            }
            bytes.resize(place.chunk.len as usize, 0);
            let read = source.data.read_exact_at(&mut bytes, place.at);
            if read.is_ok() && ChunkId::of(&bytes) == place.chunk.id {
                spool.add(&self.content_dir, &place.chunk, &bytes)?;
            } else if container_check::restore_chunk(self, file, &place, absent)?.is_none() {
                known.note_change(&(place.at..place.end()));
            }
        }
        Ok(())
    }

    fn run_pass(
        &self,
        file: &OverlayFile,
        source: PassSource<'_>,
        store: &StoreChunkFn<'_>,
        absent: AbsentChunks,
    ) -> VolumeResult<ChunkedFile> {
        let operation = if source.known.end() > 0 {
            "rehash"
        } else {
            "hash"
        };
        let _timer = OperationTimer::start(OperationLabel::Volume(operation));
        let failure = Cell::new(None);
        let fail = |error: VolumeError| {
            failure.set(Some(error));
            io::Error::other("the pass has failed")
        };
        let pass = FilePass {
            file: source.data,
            len: source.len,
            known: source.known,
            on_read: source.undo,
            on_chunk: &mut |chunk, bytes| store(chunk, bytes).map_err(fail),
            on_mismatch: &mut |place, buffer| {
                let intact = container_check::restore_chunk(self, file, place, absent);
                let intact = intact.map_err(fail)?;
                Ok(intact.map(|bytes| buffer.copy_from_slice(&bytes)).is_some())
            },
            should_continue: source.should_continue,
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
