//! The sizes at which a node changes its way of working.
//!
//! No setting changes them. The simulation draws small values, so that a short run crosses each.
//! Invariant: the values stay the same from their first use to the end of the process.

use std::num::{NonZeroU64, NonZeroUsize};
use std::sync::OnceLock;

use crate::limit::LARGE_FILE_THRESHOLD;

static CHOSEN: OnceLock<Thresholds> = OnceLock::new();

/// See the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// A longer file is stored in chunks, unless an attribute says otherwise.
    pub large_file_bytes: u64,
    /// From this size, a write changes a large file in its container. A smaller file is copied in about the time that a
    /// few changes in place take.
    pub in_place_bytes: u64,
    /// A voter takes a snapshot after this many entries of its log.
    pub snapshot_entries: u64,
    /// A cell with more members dials most links on demand. Up to this size, a node has at most eight links anyway.
    pub small_cell_members: usize,
    /// The journal begins a new segment at this size. A start after a crash reads about as much.
    pub journal_segment_bytes: u64,
    /// A repository with more packs is repacked.
    pub git_packs: usize,
    /// The size at which a pack of chunks is closed.
    pub chunk_pack_bytes: u64,
    /// The most memory for the decoded nodes of each trie, within the [budget](crate::memory_budget).
    pub trie_cache_bytes: usize,
    /// The number of chunks that each volume keeps in memory for readers.
    pub cached_chunks: NonZeroUsize,
    /// A volume at rest renews the caches of its history after this many commits.
    pub upkeep_commits: u64,
    /// The generation of a commit is remembered once in this many generations.
    pub landmark_generations: NonZeroU64,
    /// With more large files, a node asks members about all files at once before it asks about each.
    pub single_file_questions: usize,
    /// A volume asks the kernel to forget its closed large files once so many inodes have been added.
    pub idle_inodes: usize,
    /// A long history travels in slices of about so many objects.
    pub slice_objects: u64,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            large_file_bytes: LARGE_FILE_THRESHOLD,
            in_place_bytes: 32 << 20,
            snapshot_entries: 2000,
            small_cell_members: 9,
            journal_segment_bytes: 8 << 20,
            git_packs: 200,
            chunk_pack_bytes: 256 << 20,
            trie_cache_bytes: usize::MAX,
            cached_chunks: NonZeroUsize::new(8).expect("8 is not zero"),
            upkeep_commits: 250,
            landmark_generations: NonZeroU64::new(256).expect("256 is not zero"),
            single_file_questions: 200,
            idle_inodes: 2000,
            slice_objects: 100_000,
        }
    }
}

impl Thresholds {
    /// Returns the values of this process.
    #[must_use]
    pub fn current() -> &'static Self {
        CHOSEN.get_or_init(Self::default)
    }

    /// Makes these the values of this process.
    ///
    /// # Panics
    /// If other values are in use already.
    pub fn install(self) {
        assert_eq!(
            *CHOSEN.get_or_init(|| self),
            self,
            "the thresholds are in use"
        );
    }
}
