//! The state that `growth.rs` keeps in the inode table. Plain data, under the table's lock.

use std::collections::{HashMap, VecDeque};

use cellfs_base::id::Oid;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_storage::chunk::ChunkRef;

use super::inode::InodeNumber;

/// The open large files whose new version waits for a chunk.
#[derive(Debug, Default)]
pub(crate) struct GrowthChecks {
    pub(crate) queue: VecDeque<GrowthCheck>,
    pub(crate) states: HashMap<InodeNumber, CheckState>,
    pub(crate) has_thread: bool,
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
