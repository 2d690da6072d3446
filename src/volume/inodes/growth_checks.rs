//! The state that `growth.rs` keeps in the inode table. Plain data, under the table's lock.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_storage::chunk::ChunkRef;

use super::inode::InodeNumber;

/// For so long after its last growth, a file is expected to grow again.
const GROWING_FOR: Duration = Duration::from_secs(20);
const GROWING_FILES_MAX: usize = 256;

/// The open large files whose new version waits for a chunk, and the large files that have grown.
#[derive(Debug, Default)]
pub(crate) struct GrowthChecks {
    pub(crate) queue: VecDeque<GrowthCheck>,
    pub(crate) states: HashMap<InodeNumber, CheckState>,
    pub(crate) has_thread: bool,
    /// The latest comes last.
    grown: VecDeque<(InodeNumber, Instant)>,
}

impl GrowthChecks {
    /// Takes note that another node has appended to a large file.
    pub(crate) fn note_growth(&mut self, ino: InodeNumber, now: Instant) {
        self.grown.retain(|(other, _)| *other != ino);
        if self.grown.len() == GROWING_FILES_MAX {
            self.grown.pop_front();
        }
        self.grown.push_back((ino, now));
    }

    pub(crate) fn is_growing(&self, ino: InodeNumber, now: Instant) -> bool {
        let mut grown = self.grown.iter();
        grown.any(|(other, time)| *other == ino && now < *time + GROWING_FOR)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckState {
    Fetching,
    Failed,
}

#[derive(Debug)]
pub(crate) struct GrowthCheck {
    pub(crate) ino: InodeNumber,
    pub(crate) old: Oid,
    pub(crate) new: VisibleEntry,
    pub(crate) tail: UnprovenTail,
}

/// The end of an old version, which the new version must repeat at the same offset.
#[derive(Debug)]
pub(crate) struct UnprovenTail {
    pub(crate) offset: u64,
    pub(crate) chunks: Vec<ChunkRef>,
}
