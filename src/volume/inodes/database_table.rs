//! The SQLite databases that programs have open. Plain data, under the lock of the inode table.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroUsize;
use std::time::Instant;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Stamp;
use lru::LruCache;

use super::inode::InodeNumber;

const WRITTEN_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not 0");

#[derive(Debug)]
pub(crate) struct OpenDatabase {
    pub(crate) dir: InodeNumber,
    pub(crate) name: EntryName,
    /// Since when new transactions wait.
    pub(crate) paused_at: Option<Instant>,
    /// When the running commit took the files.
    pub(crate) taken_at: Option<Instant>,
    pub(crate) rests_until: Instant,
    /// The journals and logs since the last commit. Their deletion must not be committed alone.
    pub(crate) sidecars: BTreeSet<FileId>,
}

/// The databases that programs on this node use.
#[derive(Debug)]
pub(crate) struct DatabaseTable {
    pub(crate) open: HashMap<InodeNumber, OpenDatabase>,
    /// The databases that this node has written. The value is the latest version from another run that a write
    /// replaced.
    pub(crate) written: LruCache<FileId, Option<Stamp>>,
}

impl Default for DatabaseTable {
    fn default() -> Self {
        Self {
            open: HashMap::new(),
            written: LruCache::new(WRITTEN_MAX),
        }
    }
}
