//! Keeps the bytes that programs overwrite during a pass, so that the pass finds a state that the file really had.
//!
//! A program that overwrites more than [`BYTES_MAX`] during one pass is not slowed down, and the pass then counts as mixed.
//! Plain data, under the lock of the [record of the writes](super::write_record).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const BYTES_MAX: usize = 16 << 20;
/// Bytes are saved in aligned blocks of this size, each at most once.
const BLOCK_BYTES: usize = 4096;

/// See the module documentation.
#[derive(Debug)]
pub(super) struct OverwrittenBytes {
    file: Arc<File>,
    /// The length of the file when the pass began.
    pub(super) len: u64,
    /// The earlier bytes of each written block, by offset.
    blocks: BTreeMap<u64, Vec<u8>>,
    is_complete: bool,
}

fn distance(from: u64, to: u64) -> usize {
    usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX)
}

fn block_start(at: u64) -> u64 {
    at - at % BLOCK_BYTES as u64
}

impl OverwrittenBytes {
    pub(super) fn new(file: Arc<File>) -> io::Result<Self> {
        Ok(Self {
            len: file.metadata()?.len(),
            file,
            blocks: BTreeMap::new(),
            is_complete: true,
        })
    }

    /// Returns whether [`Self::restore`] undoes every change since the pass began.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Saves a range that is about to be written, if there is room and the range can be read.
    pub(super) fn save(&mut self, range: &Range<u64>) {
        if range.start >= self.len {
            return;
        }
        for start in (block_start(range.start)..range.end.min(self.len)).step_by(BLOCK_BYTES) {
            if !self.is_complete || self.blocks.contains_key(&start) {
                continue;
            }
            let mut bytes = vec![0; distance(start, self.len).min(BLOCK_BYTES)];
            let has_room = self.blocks.len() < BYTES_MAX / BLOCK_BYTES;
            if has_room && self.file.read_exact_at(&mut bytes, start).is_ok() {
                self.blocks.insert(start, bytes);
            } else {
                self.is_complete = false;
            }
        }
    }

    /// Takes note of a change that cannot be undone. A pass reads neither a new hole nor a range that was cut off.
    pub(super) fn note_loss(&mut self, range: &Range<u64>) {
        self.is_complete &= range.start >= self.len;
    }

    /// Undoes the writes in bytes that have been read from the offset `at`.
    pub(super) fn restore(&self, at: u64, buffer: &mut [u8]) {
        for (start, bytes) in self.blocks.range(block_start(at)..at + buffer.len() as u64) {
            let source = bytes.get(distance(*start, at)..).unwrap_or_default();
            let target = buffer.get_mut(distance(at, *start)..).unwrap_or_default();
            let count = source.len().min(target.len());
            target[..count].copy_from_slice(&source[..count]);
        }
    }
}
