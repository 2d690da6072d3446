//! The record of the writes to an overlay file: the chunks that the file is known to have, and which have changed.
//!
//! Every pass over the file starts from the record and renews it, so no pass repeats the work of another. That holds
//! for a commit, the hashing behind a writer, and the conversion to a container.
//!
//! Invariant: a chunk that the record calls unchanged has not been written through the node. A file that programs
//! write by passthrough has no valid record. Threads: any. The state's lock is a leaf, and is held during a write but
//! not during a pass.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use cellfs_base::id::Oid;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::sync::lock;
use cellfs_storage::chunk::ChunkRef;
use cellfs_storage::chunk::cut::KnownChunks;
use cellfs_storage::chunk::manifest::PositionedChunk;
use tokio::sync::mpsc;

use super::overwritten_bytes::OverwrittenBytes;

/// A reader that is this many steps behind gets no more.
const QUEUED_STEPS_MAX: usize = 1024;

/// The chunks of a growing file, in order, step by step. Ends with the file, or at a write out of order.
pub type HashedChunks = mpsc::Receiver<Vec<PositionedChunk>>;

#[derive(Debug, Default)]
struct WriteRecordState {
    known: KnownChunks,
    /// The manifest head of the latest stored version whose bytes the file shares.
    origin: Option<Oid>,
    /// The writes since the running pass began.
    later: Option<Vec<Range<u64>>>,
    /// What those writes have replaced.
    overwritten: Option<OverwrittenBytes>,
    /// Where the next write must begin, or `None` if the writes have no order.
    append_end: Option<u64>,
    /// Whether a known chunk has ever been written.
    is_overwritten: bool,
    /// Who gets the chunks of a growing file, and how many it has.
    reader: Option<(mpsc::Sender<Vec<PositionedChunk>>, usize)>,
    /// A commit takes the file while it may still grow, so the file gets no reader any more.
    has_partial_version: bool,
    /// When a pass last failed at a damaged chunk, unless one has succeeded since.
    damaged_at: Option<Instant>,
}

impl WriteRecordState {
    fn note_change(&mut self, range: Range<u64>) {
        self.is_overwritten |= !self.known.overlapping(&range).is_empty();
        self.known.note_change(&range);
        let Some(later) = &mut self.later else {
            return;
        };
        match later.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => later.push(range),
        }
    }

    /// Reports all chunks but the last, which may still grow.
    fn report_chunks(&mut self) {
        let certain = self.known.chunks().len().saturating_sub(1);
        let new = |from| self.known.chunks().get(from..certain).unwrap_or_default();
        self.reader.take_if(|(reader, count)| {
            let chunks = new(std::mem::replace(count, certain));
            !chunks.is_empty() && reader.try_send(chunks.to_vec()).is_err()
        });
    }
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct WriteRecord {
    state: Mutex<WriteRecordState>,
    /// Held during a pass. A second pass waits, and then finds the work done.
    passes: Mutex<()>,
}

/// The right to pass over a file.
pub(crate) struct RecordPass<'a> {
    record: &'a WriteRecord,
    _guard: MutexGuard<'a, ()>,
    /// The record at the beginning of the pass.
    pub(crate) known: KnownChunks,
    /// The length of the file at that time.
    pub(crate) len: u64,
}

impl WriteRecord {
    /// Takes note that the file has the content of a stored version. Nobody may write the file meanwhile.
    pub(crate) fn start_from(&self, head: Oid, known: KnownChunks) {
        let _guard = lock(&self.passes);
        *lock(&self.state) = WriteRecordState {
            known,
            origin: Some(head),
            ..WriteRecordState::default()
        };
    }

    /// Runs `write`, which writes the beginning of a range and returns the number of bytes.
    pub(crate) fn write(
        &self,
        range: &Range<u64>,
        write: impl FnOnce() -> io::Result<u32>,
    ) -> io::Result<u32> {
        let mut state = lock(&self.state);
        if let Some(overwritten) = &mut state.overwritten {
            overwritten.save(range);
        }
        let count = write()?;
        let at = range.start;
        let end = at + u64::from(count);
        state.note_change(at..end);
        let is_in_order = state.append_end == Some(at);
        if !is_in_order {
            state.reader = None;
        }
        // A file has left the memory by that offset, and a resumed download begins at the known end.
        let is_beginning = at <= SMALL_FILE_BYTES_MAX || at == state.known.end();
        state.append_end = (is_in_order || is_beginning).then_some(end);
        Ok(count)
    }

    /// Runs `change`, which may change any byte of a range.
    pub(crate) fn change<T>(&self, range: Range<u64>, change: impl FnOnce() -> T) -> T {
        let mut state = lock(&self.state);
        if state.append_end.is_some_and(|end| range.start < end) {
            state.append_end = None;
            state.reader = None;
        }
        if let Some(overwritten) = &mut state.overwritten {
            overwritten.note_loss(&range);
        }
        state.note_change(range);
        change()
    }

    /// Runs `repair` unless a known chunk has been written.
    pub(crate) fn repair(
        &self,
        place: &PositionedChunk,
        repair: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let state = lock(&self.state);
        if state.known.has_unchanged(place) {
            repair()?;
        }
        Ok(())
    }

    pub(crate) fn known(&self) -> KnownChunks {
        lock(&self.state).known.clone()
    }

    /// Returns the bytes of the written chunks, and of all that follows the known ones in a file of `len` bytes.
    pub(crate) fn count_changed_bytes(&self, len: u64) -> u64 {
        let state = lock(&self.state);
        let changed = state
            .known
            .changed()
            .map(|place| u64::from(place.chunk.len));
        changed.sum::<u64>() + len.saturating_sub(state.known.end())
    }

    /// Returns whether the file has not been written at the place of a known chunk.
    pub(crate) fn has_unchanged(&self, place: &PositionedChunk) -> bool {
        lock(&self.state).known.has_unchanged(place)
    }

    pub(crate) fn origin(&self) -> Option<Oid> {
        lock(&self.state).origin
    }

    pub(crate) fn set_origin(&self, head: Oid) {
        lock(&self.state).origin = Some(head);
    }

    /// Returns whether the file has only grown since the record began, by writes in order up to `len`.
    pub(crate) fn has_only_grown(&self, len: u64) -> bool {
        let state = lock(&self.state);
        !state.is_overwritten && state.append_end.is_some_and(|end| end >= len)
    }

    /// Runs `work` while no write can happen, if the file has only grown and begins with these chunks.
    pub(crate) fn while_grown_from(&self, chunks: &[ChunkRef], work: impl FnOnce()) -> bool {
        let state = lock(&self.state);
        let known = state.known.chunks().iter().map(|place| &place.chunk);
        let end: u64 = chunks.iter().map(|chunk| u64::from(chunk.len)).sum();
        // A later pass has cut the last chunk anew.
        let certain = chunks.len().saturating_sub(2);
        let is_prefix = !state.is_overwritten
            && end <= state.known.end()
            && known.take(certain).eq(&chunks[..certain]);
        if is_prefix {
            work();
        }
        is_prefix
    }

    /// Returns how far to hash a file that is written in order, if enough has been written for a step.
    pub(crate) fn next_step_end(&self) -> Option<u64> {
        let state = lock(&self.state);
        let least = state.known.next_step_end();
        let end = state.append_end.filter(|end| *end >= least)?;
        Some(end.min(2 * least - state.known.end()))
    }

    /// Returns the chunks that the passes will find, unless the file has had a pass.
    pub(crate) fn subscribe(&self) -> Option<HashedChunks> {
        let mut state = lock(&self.state);
        (state.known.chunks().is_empty() && !state.has_partial_version).then(|| {
            let (reader, hashed) = mpsc::channel(QUEUED_STEPS_MAX);
            state.reader = Some((reader, 0));
            hashed
        })
    }

    /// Ends the early upload before a commit takes a file that may still grow. The receiver would discard the chunks
    /// behind that version.
    pub(crate) fn note_partial_version(&self) {
        let mut state = lock(&self.state);
        state.has_partial_version = true;
        state.reader = None;
    }

    /// Takes note that the file is not to be hashed behind its writer any more.
    pub(crate) fn stop_following(&self) {
        let mut state = lock(&self.state);
        state.append_end = None;
        state.reader = None;
    }

    pub(crate) fn damaged_at(&self) -> Option<Instant> {
        lock(&self.state).damaged_at
    }

    pub(crate) fn note_damage(&self) {
        lock(&self.state).damaged_at = Some(Instant::now());
    }

    /// Waits for a running pass, and begins one.
    pub(crate) fn begin_pass(&self, file: Arc<File>) -> io::Result<RecordPass<'_>> {
        let guard = lock(&self.passes);
        let mut state = lock(&self.state);
        let overwritten = OverwrittenBytes::new(file)?;
        let len = overwritten.len;
        state.overwritten = Some(overwritten);
        state.later = Some(Vec::new());
        Ok(RecordPass {
            len,
            record: self,
            _guard: guard,
            known: state.known.clone(),
        })
    }
}

impl RecordPass<'_> {
    /// Undoes the writes since the beginning of the pass, in bytes that have been read from the offset `at`.
    pub(crate) fn undo_writes(&self, at: u64, bytes: &mut [u8]) {
        if let Some(overwritten) = &lock(&self.record.state).overwritten {
            overwritten.restore(at, bytes);
        }
    }

    /// Returns whether [`Self::undo_writes`] covers every change through the node since the beginning of the pass.
    pub(crate) fn can_undo_all(&self) -> bool {
        let state = lock(&self.record.state);
        let overwritten = state.overwritten.as_ref();
        overwritten.is_some_and(OverwrittenBytes::is_complete)
    }

    /// Renews the record with the chunks that the pass has found.
    pub(crate) fn finish(self, chunks: &[ChunkRef]) {
        let known = KnownChunks::new(chunks);
        let mut state = lock(&self.record.state);
        state.known = known;
        state.damaged_at = None;
        for range in state.later.take().into_iter().flatten() {
            state.note_change(range);
        }
        state.report_chunks();
    }
}

impl Drop for RecordPass<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.record.state);
        state.later = None;
        state.overwritten = None;
    }
}
