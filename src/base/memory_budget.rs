//! Divides the setting `memory-budget` among the caches of a node.
//!
//! The parts are for all volumes together. The buffers of running requests are in [`crate::memory`].
//! Invariant: the budget is set before the first cache exists. Threads: any.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The default keeps a tree of 100,000 files in memory.
pub const DEFAULT_BYTES: u64 = 256 << 20;
/// A smaller number is probably meant as MiB.
pub const BYTES_MIN: u64 = 16 << 10;

/// The budget has this many parts.
const PARTS: u64 = 32;
const INODE_PARTS: u64 = 16;
/// The memory of an inode, with its name and its entries in the tables.
const INODE_BYTES: u64 = 1100;

/// The decoded nodes of the tries of records.
pub static RECORD_NODES: CachePool = CachePool::new(3);
/// The decoded nodes of the tries of names.
pub static NAME_NODES: CachePool = CachePool::new(3);
/// Decoded git objects.
pub static SMALL_OBJECTS: CachePool = CachePool::new(3);
/// The default has room for the last three versions of a directory with 200,000 entries.
pub static WIDE_TREES: CachePool = CachePool::new(3);
/// The small files that programs are reading.
pub static FILE_CONTENTS: CachePool = CachePool::new(1);
/// The small files that clients of the gateways have read.
pub static HOT_FILES: CachePool = CachePool::new(1);

static BUDGET_BYTES: AtomicU64 = AtomicU64::new(DEFAULT_BYTES);

/// Sets the budget of this process.
pub fn set(bytes: u64) {
    BUDGET_BYTES.store(bytes.max(BYTES_MIN), Ordering::Relaxed);
}

fn bytes_of(parts: u64) -> u64 {
    BUDGET_BYTES.load(Ordering::Relaxed) / PARTS * parts
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Returns how many inodes the node keeps before it asks the kernel to forget some.
#[must_use]
pub fn inodes_max() -> usize {
    to_usize(bytes_of(INODE_PARTS) / INODE_BYTES)
}

/// Returns the memory for the bases of deltas, for each thread that reads packs.
#[must_use]
pub fn delta_base_bytes() -> usize {
    to_usize(bytes_of(2))
}

/// Returns the memory in which a running fetch keeps received objects, on top of the budget.
#[must_use]
pub fn fetch_bytes() -> usize {
    to_usize(bytes_of(8))
}

/// The part of the budget that all caches of one kind share.
#[derive(Debug)]
pub struct CachePool {
    parts: u64,
    used_bytes: AtomicUsize,
}

impl CachePool {
    /// Creates a pool with so many of the budget's 32 parts.
    #[must_use]
    pub const fn new(parts: u64) -> Self {
        Self {
            parts,
            used_bytes: AtomicUsize::new(0),
        }
    }

    /// Returns the size of the pool.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        to_usize(bytes_of(self.parts))
    }

    pub(crate) fn is_overdrawn(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) > self.bytes_max()
    }

    pub(crate) fn take(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn give_back(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}
