//! File contents that can be recognized anywhere.
//!
//! Each content has a length of its own, so a listing identifies it without a read. Each also
//! contains *markers* with its number, so a search of a disk finds it in any container.

/// The number of a content within one sequence.
pub type ContentId = usize;

/// The text before the numbers of a marker.
pub const MARKER_PREFIX: &str = "cellmark-";
/// The difference between the lengths of successive contents.
const LENGTH_STEP: usize = 48;
/// The distance between the markers of a large content. Every chunk is longer.
const PIECE: usize = 32 << 10;

#[derive(Clone, Copy, Debug)]
struct Content {
    is_large: bool,
    /// The small content that this content repeats before its own line.
    base: Option<ContentId>,
}

/// All contents of one sequence.
#[derive(Debug)]
pub struct Contents {
    all: Vec<Content>,
    /// The length above which a file is a large file.
    large_bytes: usize,
}

impl Contents {
    pub fn new(large_bytes: usize) -> Self {
        let all = Vec::new();
        Self { all, large_bytes }
    }

    pub fn create(&mut self, is_large: bool) -> ContentId {
        let base = None;
        self.all.push(Content { is_large, base });
        self.all.len() - 1
    }

    /// Creates the content that results from appending a line to the small content `base`.
    pub fn extend(&mut self, base: ContentId) -> ContentId {
        let id = self.create(false);
        self.all[id].base = Some(base);
        id
    }

    pub fn is_large(&self, id: ContentId) -> bool {
        self.all[id].is_large
    }

    /// Returns whether `id` contains the markers of `other`.
    pub fn includes(&self, id: ContentId, other: ContentId) -> bool {
        id == other
            || self.all[id]
                .base
                .is_some_and(|base| self.includes(base, other))
    }

    pub fn length(&self, id: ContentId) -> usize {
        (id + 1) * LENGTH_STEP
            + if self.is_large(id) {
                self.large_bytes
            } else {
                0
            }
    }

    pub fn find_by_length(&self, length: u64) -> Option<ContentId> {
        (0..self.all.len()).find(|id| self.length(*id) as u64 == length)
    }

    /// Returns how many different markers the content has.
    pub fn count_pieces(&self, id: ContentId) -> usize {
        (self.length(id) / PIECE).max(1)
    }

    pub fn bytes(&self, id: ContentId) -> Vec<u8> {
        let marker = |piece: usize| format!("{MARKER_PREFIX}{id}-{piece}-");
        if !self.is_large(id) {
            let mut bytes = self.all[id]
                .base
                .map(|base| self.bytes(base))
                .unwrap_or_default();
            bytes.extend(marker(0).bytes());
            bytes.resize(self.length(id) - 1, b'.');
            bytes.push(b'\n');
            return bytes;
        }
        let mut bytes = vec![0; self.length(id)];
        let mut hasher = blake3::Hasher::new();
        hasher.update(&id.to_le_bytes());
        hasher.finalize_xof().fill(&mut bytes);
        for piece in 0..self.count_pieces(id) {
            // A chunk boundary can split one marker, but not both.
            let twice = marker(piece).repeat(2);
            bytes[piece * PIECE..][..twice.len()].copy_from_slice(twice.as_bytes());
        }
        bytes
    }
}
