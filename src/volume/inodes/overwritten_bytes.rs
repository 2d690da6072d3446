//! Keeps the bytes that programs overwrite during a pass, so that the pass finds a state that the file really had.
//!
//! A program that writes more than [`BYTES_MAX`] during one pass is not slowed down, and the pass then mixes states.
//! Plain data, under the lock of the [record of the writes](super::write_record).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const BYTES_MAX: u64 = 16 << 20;
/// A shorter part counts as this long, which bounds the number of parts.
const PART_BYTES_MIN: u64 = 4096;

/// See the module documentation.
#[derive(Debug)]
pub(super) struct OverwrittenBytes {
    file: Arc<File>,
    /// The length of the file when the pass began.
    pub(super) len: u64,
    /// The offset and the earlier bytes of each write, the oldest first.
    parts: Vec<(u64, Vec<u8>)>,
    room: u64,
}

impl OverwrittenBytes {
    pub(super) fn new(file: Arc<File>) -> io::Result<Self> {
        Ok(Self {
            len: file.metadata()?.len(),
            file,
            parts: Vec::new(),
            room: BYTES_MAX,
        })
    }

    /// Saves a range that is about to change, if there is room and the range can be read.
    pub(super) fn save(&mut self, range: &Range<u64>) {
        let count = range.end.min(self.len).saturating_sub(range.start);
        let room = self.room.checked_sub(count.max(PART_BYTES_MIN));
        if let (Some(room), Ok(count @ 1..)) = (room, usize::try_from(count)) {
            let mut bytes = vec![0; count];
            if self.file.read_exact_at(&mut bytes, range.start).is_ok() {
                self.parts.push((range.start, bytes));
                self.room = room;
            }
        }
    }

    /// Undoes the writes in bytes that have been read from the offset `at`.
    pub(super) fn restore(&self, at: u64, buffer: &mut [u8]) {
        let distance =
            |from: u64, to: u64| usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX);
        for (start, bytes) in self.parts.iter().rev() {
            let source = bytes.get(distance(*start, at)..).unwrap_or_default();
            let target = buffer.get_mut(distance(at, *start)..).unwrap_or_default();
            let count = source.len().min(target.len());
            target[..count].copy_from_slice(&source[..count]);
        }
    }
}
