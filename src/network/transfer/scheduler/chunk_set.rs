//! Sets of chunk indices within a file, and a peer's reported availability.
//!
//! Invariant: every index is below the set's length. A set takes a bit per chunk: about 425 bytes
//! for 1 GiB, and 425 kB for 1 TiB.

use std::ops::Range;

/// A bitmap of a file's chunk indices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ChunkSet {
    words: Vec<u64>,
    len: u32,
    count: u32,
}

impl ChunkSet {
    /// Creates an empty set for a file of `len` chunks.
    #[must_use]
    pub(crate) fn none(len: u32) -> Self {
        Self {
            words: vec![0; (len as usize).div_ceil(64)],
            len,
            count: 0,
        }
    }

    /// Creates a full set for a file of `len` chunks.
    #[must_use]
    pub(crate) fn all(len: u32) -> Self {
        let mut out = Self::none(len);
        out.words.fill(u64::MAX);
        if let Some(last) = out.words.last_mut()
            && !len.is_multiple_of(64)
        {
            *last = (1 << (len % 64)) - 1;
        }
        out.count = len;
        out
    }

    /// Returns the number of chunks in the file.
    #[must_use]
    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether the set holds every chunk.
    #[must_use]
    pub(crate) fn is_all(&self) -> bool {
        self.count == self.len
    }

    /// Returns whether the set holds chunk `n`.
    #[must_use]
    pub(crate) fn has(&self, n: u32) -> bool {
        self.word(n as usize / 64) & (1 << (n % 64)) != 0
    }

    /// Inserts a chunk. Returns whether the set changed.
    pub(crate) fn insert(&mut self, n: u32) -> bool {
        self.set(n, true)
    }

    /// Removes a chunk. Returns whether the set changed.
    pub(crate) fn remove(&mut self, n: u32) -> bool {
        self.set(n, false)
    }

    fn set(&mut self, n: u32, to: bool) -> bool {
        if n >= self.len || self.has(n) == to {
            return false;
        }
        self.words[n as usize / 64] ^= 1 << (n % 64);
        self.count = if to { self.count + 1 } else { self.count - 1 };
        true
    }

    /// Returns the first index at or after `from`.
    #[must_use]
    pub(crate) fn next(&self, from: u32) -> Option<u32> {
        let first = from as usize / 64;
        let mut mask = u64::MAX << (from % 64);
        for (at, w) in self.words.iter().enumerate().skip(first) {
            let found = w & mask;
            if found != 0 {
                return Some(u32::try_from(at * 64).ok()? + found.trailing_zeros());
            }
            mask = u64::MAX;
        }
        None
    }

    /// Iterates in order over the indices at or after `from`.
    pub(crate) fn iter_from(&self, from: u32) -> impl Iterator<Item = u32> + '_ {
        let mut at = Some(from);
        std::iter::from_fn(move || {
            let n = self.next(at?)?;
            at = n.checked_add(1);
            Some(n)
        })
    }

    /// Iterates in order over the indices within a range.
    pub(crate) fn iter_in(&self, range: &Range<u32>) -> impl Iterator<Item = u32> {
        self.iter_from(range.start).take_while(|n| *n < range.end)
    }

    /// Iterates over runs of consecutive indices, as (start, length).
    pub(crate) fn runs(&self) -> impl Iterator<Item = (u32, u32)> + '_ {
        let mut at = 0;
        std::iter::from_fn(move || {
            let first = self.next(at)?;
            let mut end = first + 1;
            while self.has(end) {
                // Skip full words, since long runs are common.
                let is_full = end.is_multiple_of(64) && self.word(end as usize / 64) == u64::MAX;
                end += if is_full { 64 } else { 1 };
            }
            at = end;
            Some((first, end - first))
        })
    }

    /// Returns a 64-bit word of the bitmap, or zero past the end.
    pub(crate) fn word(&self, at: usize) -> u64 {
        self.words.get(at).copied().unwrap_or(0)
    }

    /// Returns the number of words in the bitmap.
    pub(super) fn words(&self) -> usize {
        self.words.len()
    }
}

/// The chunks of a file held by a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ChunkAvailability {
    /// The peer has no chunks or does not know the file.
    Nothing,
    /// The peer has the listed chunks.
    Some(ChunkSet),
    /// The peer has the whole file.
    Whole,
}

impl ChunkAvailability {
    /// Classifies a set as empty, partial or complete.
    #[must_use]
    pub(crate) fn from_set(chunks: ChunkSet) -> Self {
        if chunks.is_empty() {
            Self::Nothing
        } else if chunks.is_all() {
            Self::Whole
        } else {
            Self::Some(chunks)
        }
    }

    /// Returns whether the peer has chunk `n`.
    #[must_use]
    pub(crate) fn has(&self, n: u32) -> bool {
        match self {
            Self::Nothing => false,
            Self::Some(p) => p.has(n),
            Self::Whole => true,
        }
    }

    pub(super) fn word(&self, at: usize) -> u64 {
        match self {
            Self::Nothing => 0,
            Self::Some(p) => p.word(at),
            Self::Whole => u64::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_btree_set(len in 0u32..300, puts in proptest::collection::vec((0u32..320, any::<bool>()), 0..200)) {
            let mut set = ChunkSet::none(len);
            let mut model = BTreeSet::new();
            for (n, to) in puts {
                if to {
                    prop_assert_eq!(set.insert(n), n < len && model.insert(n));
                } else {
                    prop_assert_eq!(set.remove(n), model.remove(&n));
                }
                model.retain(|n| *n < len);
            }
            prop_assert_eq!(set.count as usize, model.len());
            prop_assert!(set.iter_from(0).eq(model.iter().copied()));
            prop_assert!(set.iter_from(70).eq(model.range(70..).copied()));
            let by_runs: Vec<u32> = set.runs().flat_map(|(n, count)| n..n + count).collect();
            prop_assert!(by_runs.into_iter().eq(model.iter().copied()));
            let gaps = set.runs().zip(set.runs().skip(1)).all(|((a, n), (b, _))| a + n < b);
            prop_assert!(gaps, "stretches touch");
        }
    }

    #[test]
    fn full_set_ends_at_the_file_length() {
        for len in [0, 1, 63, 64, 65, 128, 200] {
            let all = ChunkSet::all(len);
            assert!(all.iter_from(0).eq(0..len));
            assert!(all.is_all() && !all.has(len));
            assert_eq!(all.runs().count(), usize::from(len > 0));
        }
    }
}
