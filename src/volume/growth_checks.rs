//! The state that `growth.rs` keeps in the inode table. Plain data, under the table's lock.

use std::collections::{HashMap, VecDeque};

use super::inode::InodeNumber;
use crate::base::id::Oid;
use crate::model::merge::visible::VisibleEntry;
use crate::storage::chunk::ChunkRef;

/// The open large files whose new version waits for a chunk.
#[derive(Debug, Default)]
pub(super) struct GrowthChecks {
    pub(super) queue: VecDeque<GrowthCheck>,
    pub(super) states: HashMap<InodeNumber, CheckState>,
    pub(super) has_thread: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckState {
    Fetching,
    Failed,
}

#[derive(Debug)]
pub(super) struct GrowthCheck {
    pub(super) ino: InodeNumber,
    pub(super) old: Oid,
    pub(super) new: VisibleEntry,
    pub(super) tail: UnprovenTail,
}

/// The end of an old version, which the new version must repeat at the same offset.
#[derive(Debug)]
pub(super) struct UnprovenTail {
    pub(super) offset: u64,
    pub(super) chunks: Vec<ChunkRef>,
}
