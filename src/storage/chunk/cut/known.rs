//! What an earlier pass has found in a file, and which of those chunks have been written since.
//!
//! Plain data. A clone shares the list of chunks.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use crate::chunk::ChunkRef;
use crate::chunk::manifest::PositionedChunk;

/// The end of a chunk depends on so many bytes after it.
const LOOKAHEAD_BYTES: u64 = 2;

/// The chunks of the beginning of a file. Nothing is known about the bytes after them.
#[derive(Debug, Clone, Default)]
pub struct KnownChunks {
    chunks: Arc<Vec<PositionedChunk>>,
    /// The indexes of the chunks that the file may no longer have.
    changed: BTreeSet<u32>,
}

impl KnownChunks {
    /// Describes a file that consists of these chunks.
    #[must_use]
    pub fn new(chunks: &[ChunkRef]) -> Self {
        let mut end = 0;
        let place = |(index, chunk): (u32, &ChunkRef)| {
            let at = end;
            end += u64::from(chunk.len);
            PositionedChunk {
                index,
                at,
                chunk: *chunk,
            }
        };
        Self {
            chunks: Arc::new((0..).zip(chunks).map(place).collect()),
            changed: BTreeSet::new(),
        }
    }

    /// Returns all chunks, changed or not.
    #[must_use]
    pub fn chunks(&self) -> &[PositionedChunk] {
        &self.chunks
    }

    /// Returns the end of the last chunk.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.chunks.last().map_or(0, PositionedChunk::end)
    }

    /// Returns the chunks that have bytes of a range.
    #[must_use]
    pub fn overlapping(&self, range: &Range<u64>) -> &[PositionedChunk] {
        if range.is_empty() {
            return &[];
        }
        let first = self
            .chunks
            .partition_point(|chunk| chunk.end() <= range.start);
        let rest = &self.chunks[first..];
        &rest[..rest.partition_point(|chunk| chunk.at < range.end)]
    }

    /// Takes note that a range may have other bytes.
    pub fn note_change(&mut self, range: &Range<u64>) {
        let indexes = Vec::from_iter(self.overlapping(range).iter().map(|chunk| chunk.index));
        self.changed.extend(indexes);
    }

    /// Returns whether one of these chunks has been written.
    #[must_use]
    pub fn is_changed(&self, place: &PositionedChunk) -> bool {
        self.changed.contains(&place.index)
    }

    /// Returns whether this chunk is known at this offset, and has not been written.
    #[must_use]
    pub fn has_unchanged(&self, place: &PositionedChunk) -> bool {
        matches!(self.overlapping(&(place.at..place.end())), [own]
            if (own.at, own.chunk) == (place.at, place.chunk) && !self.is_changed(own))
    }

    /// Lists the chunks that have been written, in order.
    pub fn changed(&self) -> impl Iterator<Item = &PositionedChunk> {
        let indexes = self.changed.iter();
        indexes.filter_map(|index| self.chunks.get(*index as usize))
    }

    /// Lists the chunks that have not been written, in order.
    pub fn unchanged(&self) -> impl Iterator<Item = &PositionedChunk> {
        self.chunks.iter().filter(|place| !self.is_changed(place))
    }

    /// Returns whether the file, which now has `len` bytes, would be cut into this chunk again.
    pub(super) fn is_reusable(&self, place: &PositionedChunk, len: u64) -> bool {
        let is_end_known =
            place.end() + LOOKAHEAD_BYTES <= self.end().min(len) || self.end() == len;
        is_end_known && !self.is_changed(place) && !self.changed.contains(&(place.index + 1))
    }

    /// Returns the chunks with which the file, which now has `len` bytes, still begins.
    pub(super) fn reusable_prefix(&self, len: u64) -> &[PositionedChunk] {
        let all = self.chunks.iter();
        &self.chunks[..all.take_while(|place| self.is_reusable(place, len)).count()]
    }
}
