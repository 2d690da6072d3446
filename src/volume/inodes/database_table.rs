//! The SQLite databases that programs have open. Plain data, under the lock of the inode table.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::time::Instant;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Stamp;
use lru::LruCache;

use super::inode::InodeNumber;
use super::locks::{FileLock, LockFamily};

/// The bytes of a database that SQLite locks, according to SQLite's file format.
const LOCK_BYTES: Range<u64> = 0x4000_0000..0x4000_0200;

const WRITTEN_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not 0");

/// Returns whether a lock is one of those that SQLite takes on a database.
pub(crate) fn is_sqlite_lock(lock: &FileLock) -> bool {
    lock.family == LockFamily::Range
        && LOCK_BYTES.contains(&lock.start)
        && LOCK_BYTES.contains(&lock.end)
}

/// What programs have done to a database since its last commit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseActivity {
    /// A program may have written a transaction.
    pub(crate) has_work: bool,
    /// A program has locked the database while a log had content, and so may have applied the log.
    pub(crate) applies_log: bool,
    /// A program has begun a checkpoint, which may empty the write-ahead log.
    pub(crate) has_checkpoint: bool,
}

/// The thread that prepares a database for the next transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CatchUpStage {
    /// No thread runs.
    #[default]
    Idle,
    /// The inode is to get the view's version.
    Following,
    /// The kernel is dropping the pages of the previous version.
    DroppingPages,
}

/// The change counters of the versions whose pages connections may have cached.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum CachedVersions {
    /// No connection has locked the database.
    #[default]
    Nothing,
    /// A single connection has last locked this version.
    Only(u32),
    /// Several connections may have any version up to this one.
    UpTo(u32),
}

impl CachedVersions {
    /// Adds the version `counter`, which one of `connections` has locked.
    pub(crate) fn after_lock(self, counter: u32, connections: u32) -> Self {
        match self {
            _ if connections == 1 => Self::Only(counter),
            Self::Nothing => Self::UpTo(counter),
            Self::Only(earlier) | Self::UpTo(earlier) => Self::UpTo(counter.max(earlier)),
        }
    }

    /// Returns whether a connection could take the version `counter` for the one that it has cached.
    pub(crate) fn may_include(self, counter: u32) -> bool {
        match self {
            Self::Nothing => false,
            Self::Only(cached) => counter == cached,
            Self::UpTo(highest) => counter <= highest,
        }
    }
}

/// How far the open inode of a database has followed the versions of other nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseProgress {
    /// The inode cannot take the view's version yet, and keeps its name while it is open.
    pub(crate) is_held: bool,
    /// The kernel may still cache pages of an earlier version.
    pub(crate) has_old_pages: bool,
    /// The kernel may still have another inode at the database's name.
    pub(crate) has_old_name: bool,
    /// The inode has taken a version with an unfinished transaction, and no finished transaction since.
    pub(crate) has_met_journal: bool,
    /// How many connections the inode had at its last lock, if it was locked since it took a version.
    pub(crate) connections_at_lock: Option<u32>,
    /// What connections may have cached before that.
    pub(crate) cached: CachedVersions,
    pub(crate) stage: CatchUpStage,
}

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
    pub(crate) activity: DatabaseActivity,
    pub(crate) progress: DatabaseProgress,
}

impl OpenDatabase {
    pub(crate) fn new(dir: InodeNumber, name: EntryName) -> Self {
        Self {
            dir,
            name,
            paused_at: None,
            taken_at: None,
            rests_until: Instant::now(),
            sidecars: BTreeSet::new(),
            activity: DatabaseActivity::default(),
            progress: DatabaseProgress::default(),
        }
    }
}

/// The databases that programs on this node use.
#[derive(Debug)]
pub(crate) struct DatabaseTable {
    pub(crate) open: HashMap<InodeNumber, OpenDatabase>,
    /// The open files that another node has changed before any lock. One may be a connection without a statement.
    pub(crate) never_locked: HashSet<InodeNumber>,
    /// The databases that this node has written. The value is the latest version from another run that a write
    /// replaced.
    pub(crate) written: LruCache<FileId, Option<Stamp>>,
}

impl Default for DatabaseTable {
    fn default() -> Self {
        Self {
            open: HashMap::new(),
            never_locked: HashSet::new(),
            written: LruCache::new(WRITTEN_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sole_connection_can_go_back_to_an_earlier_version() {
        let sole = CachedVersions::Nothing.after_lock(3, 2).after_lock(5, 1);
        assert_eq!(
            [3, 5, 6].map(|counter| sole.may_include(counter)),
            [false, true, false]
        );
        let several = sole.after_lock(2, 2);
        assert_eq!(
            [3, 5, 6].map(|counter| several.may_include(counter)),
            [true, true, false]
        );
    }
}
