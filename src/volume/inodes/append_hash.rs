//! Chunks and hashes an overlay file behind a program that writes it from start to end.
//!
//! The pages are still in memory then, and the commit after the close has only the tail to read.
//!
//! Invariant: the kept state covers only bytes that have not changed since they were read, because
//! every write that does not continue the previous one discards it. Threads: any; the lock is a leaf,
//! and is not held while the file is read.

use std::fs::File;
use std::io;
use std::sync::Mutex;

use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::sync::lock;
use cellfs_storage::chunk::ChunkedFile;
use cellfs_storage::chunk::cut::GrowingFileChunker;
use cellfs_storage::chunk::manifest::PositionedChunk;
use tokio::sync::mpsc;

/// The bytes that are hashed between two checks for a cancellation.
const STEP_BYTES: u64 = 16 << 20;
/// Fewer new bytes are not worth a step.
const STEP_BYTES_MIN: u64 = 4 << 20;

/// A reader that is this many steps behind gets no more.
const QUEUED_STEPS_MAX: usize = 1024;

/// The chunks of a growing file, in order, step by step. Ends with the file, or at a write out of order.
pub type HashedChunks = mpsc::Receiver<Vec<PositionedChunk>>;

/// Chunks a growing file, and reports the chunks.
#[derive(Debug, Default)]
struct ReportingChunker {
    chunker: GrowingFileChunker,
    reader: Option<mpsc::Sender<Vec<PositionedChunk>>>,
    /// The number and the total length of the reported chunks.
    reported: (u32, u64),
}

impl ReportingChunker {
    fn covered(&self) -> u64 {
        self.chunker.covered()
    }

    fn advance(&mut self, file: &File, len: u64) -> io::Result<()> {
        self.chunker.advance(file, len)?;
        let new = self.chunker.chunks()[self.reported.0 as usize..].iter();
        let new = Vec::from_iter(new.map(|&chunk| {
            let (index, at) = self.reported;
            self.reported = (index + 1, at + u64::from(chunk.len));
            PositionedChunk { index, at, chunk }
        }));
        self.reader
            .take_if(|reader| !new.is_empty() && reader.try_send(new).is_err());
        Ok(())
    }
}

#[derive(Debug, Default)]
struct AppendState {
    /// Where the next write must begin, or `None` if the writes have no order.
    end: Option<u64>,
    /// Counts the writes out of order.
    breaks: u64,
    /// Absent before the first step and during a step.
    chunker: Option<Box<ReportingChunker>>,
}

/// Follows the writes to one file.
#[derive(Debug, Default)]
pub(crate) struct AppendHasher(Mutex<AppendState>);

impl AppendHasher {
    /// Takes note of a finished write.
    pub(crate) fn note_write(&self, at: u64, len: u64) {
        let mut state = lock(&self.0);
        if state.end == Some(at) {
            state.end = Some(at + len);
        } else {
            // A file has left the memory by this offset.
            Self::restart(&mut state, (at <= SMALL_FILE_BYTES_MAX).then_some(at + len));
        }
    }

    /// Takes note that any byte may change.
    pub(crate) fn discard(&self) {
        Self::restart(&mut lock(&self.0), None);
    }

    fn restart(state: &mut AppendState, end: Option<u64>) {
        state.end = end;
        state.breaks += 1;
        state.chunker = None;
    }

    /// Returns whether enough has been written for a step.
    pub(crate) fn is_behind(&self) -> bool {
        let state = lock(&self.0);
        let hashed = state
            .chunker
            .as_ref()
            .map_or(0, |chunker| chunker.covered());
        state.end.is_some_and(|end| end >= hashed + STEP_BYTES_MIN)
    }

    /// Hashes some new bytes. Only one thread may call this. The first step calls `on_begin`.
    ///
    /// Starts no writeback, because each sync of the journal would then wait behind these bytes.
    pub(crate) fn step(&self, file: &File, on_begin: &dyn Fn(HashedChunks)) -> io::Result<()> {
        let mut state = lock(&self.0);
        let breaks = state.breaks;
        let Some(end) = state.end else {
            return Ok(());
        };
        let chunker = state.chunker.take();
        drop(state);
        let mut chunker = chunker.unwrap_or_else(|| {
            let (reader, hashed) = mpsc::channel(QUEUED_STEPS_MAX);
            on_begin(hashed);
            Box::new(ReportingChunker {
                reader: Some(reader),
                ..ReportingChunker::default()
            })
        });
        let start = chunker.covered();
        let done = chunker.advance(file, end.min(start + STEP_BYTES));
        let mut state = lock(&self.0);
        if state.breaks == breaks {
            match done {
                Ok(()) => state.chunker = Some(chunker),
                Err(_) => Self::restart(&mut state, None),
            }
        }
        done
    }

    /// Returns the chunks of a file that nobody writes, or `None` if it is faster to hash the whole file,
    /// which takes two threads.
    pub(crate) fn finish(
        &self,
        file: &File,
        should_continue: &dyn Fn() -> bool,
    ) -> io::Result<Option<ChunkedFile>> {
        let len = file.metadata()?.len();
        let mut state = lock(&self.0);
        let is_whole = state.end == Some(len);
        let chunker = state.chunker.take();
        Self::restart(&mut state, None);
        drop(state);
        let Some(mut chunker) = chunker.filter(|chunker| is_whole && chunker.covered() >= len / 2)
        else {
            return Ok(None);
        };
        while len - chunker.covered() > STEP_BYTES {
            if !should_continue() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            chunker.advance(file, chunker.covered() + STEP_BYTES)?;
        }
        chunker.advance(file, len)?;
        chunker.chunker.finish(file, len).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use cellfs_storage::chunk::cut::chunk_file;

    use crate::inodes::overlay_file::OverlayFile;

    #[test]
    fn the_result_is_that_of_the_whole_file_or_none() {
        let mut results = 0;
        for seed in 0..24 {
            let dir = tempfile::tempdir().unwrap();
            let mut random = fastrand::Rng::with_seed(seed);
            let overlay = OverlayFile::create(dir.path(), 1).unwrap();
            let file = overlay.file().unwrap();
            let mut end = 0;
            let mut is_in_order = true;
            let mut noise = vec![0; 3 << 20];
            for round in 0..7 {
                random.fill(&mut noise);
                let bytes = &noise[..random.usize(2 << 20..3 << 20)];
                end += u64::from(overlay.write_at(bytes, end).unwrap());
                overlay.appends.step(&file, &drop).unwrap();
                match random.u8(..24).max(if round < 2 { 3 } else { 0 }) {
                    0 => drop(overlay.write_at(b"header", 0).unwrap()),
                    1 => drop(overlay.write_at(b"middle", end / 2).unwrap()),
                    2 => overlay.writer().unwrap().set_len(end / 2).unwrap(),
                    _ => continue,
                }
                is_in_order = false;
            }
            let result = overlay.appends.finish(&file, &|| true).unwrap();
            assert_eq!(result.is_some(), is_in_order, "seed {seed}");
            if let Some(result) = result {
                assert_eq!(result, chunk_file(&file).unwrap(), "seed {seed}");
                results += 1;
            }
        }
        assert!((4..20).contains(&results), "{results}");
    }
}
