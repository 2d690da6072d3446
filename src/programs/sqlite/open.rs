//! The SQLite databases that programs have open. Plain data, under the lock of the inode table.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::time::Instant;

use cellfs_base::id::{FileId, InodeNumber, Oid};
use cellfs_base::name::EntryName;
use lru::LruCache;
use serde::{Deserialize, Serialize};

/// The bytes of a database that SQLite locks, according to SQLite's file format.
pub const LOCK_BYTES: Range<u64> = 0x4000_0000..0x4000_0200;
/// The byte of a database that SQLite locks before it writes a rollback journal.
pub const RESERVED_BYTE: u64 = 0x4000_0001;
/// The first byte of the range that SQLite locks exclusively before it writes a database.
pub const EXCLUSIVE_BYTE: u64 = 0x4000_0002;
/// The byte of the shared memory that SQLite locks during a checkpoint.
pub const CHECKPOINT_BYTE: u64 = 121;

const WRITTEN_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not 0");

/// What programs have done to a database since its last commit.
#[derive(Clone, Copy, Debug, Default)]
pub struct DatabaseActivity {
    /// A program may have written a transaction.
    pub has_work: bool,
    /// A program has locked the database while a log had content, and so may have applied the log.
    pub applies_log: bool,
}

/// The thread that prepares a database for the next transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CatchUpStage {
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
pub enum CachedVersions {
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
    pub fn after_lock(self, counter: u32, connections: u32) -> Self {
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

/// Alters the counters that programs read in a database's header, so that every connection drops its cache.
///
/// SQLite compares the counters only for equality, so the altered header describes the same database.
#[derive(Clone, Copy, Debug)]
pub struct CounterMask([u8; 4]);

impl CounterMask {
    /// Where the header has the change counter, the counter of the schema, and the copy of the change counter that
    /// vouches for the number of pages.
    const OFFSETS: [u64; 3] = [24, 40, 92];

    /// Returns a mask that differs between the versions of a database.
    pub fn for_version(blob: &Oid) -> Self {
        let mut mask = blob.as_bytes().first_chunk().copied().unwrap_or([0; 4]);
        // Real counters are small, and the schema's counter is signed.
        mask[0] = 0x40 | mask[0] & 0x1f;
        Self(mask)
    }

    /// Returns whether a write at this offset can replace the counters.
    fn is_overwritten_at(at: u64) -> bool {
        at <= Self::OFFSETS[0]
    }

    /// Alters `bytes`, which were read at the offset `at`.
    pub fn apply(self, at: u64, bytes: &mut [u8]) {
        for start in Self::OFFSETS {
            for (offset, addend) in (start..).zip(self.0) {
                let index = offset
                    .checked_sub(at)
                    .and_then(|index| usize::try_from(index).ok());
                if let Some(byte) = index.and_then(|index| bytes.get_mut(index)) {
                    *byte = byte.wrapping_add(addend);
                }
            }
        }
    }
}

/// How far the open inode of a database has followed the versions of other nodes.
#[derive(Clone, Copy, Debug, Default)]
pub struct DatabaseProgress {
    /// The inode cannot take the view's version yet, and keeps its name while it is open.
    pub is_held: bool,
    /// The kernel may still cache pages of an earlier version.
    pub has_old_pages: bool,
    /// The kernel may still have another inode at the database's name.
    pub has_old_name: bool,
    /// Set while connections could take the inode's version for one that they have cached.
    pub mask: Option<CounterMask>,
    /// How many connections the inode had at its last lock, if it was locked since it took a version.
    pub connections_at_lock: Option<u32>,
    /// What connections may have cached before that.
    pub cached: CachedVersions,
    /// What the thread that catches up is doing.
    pub stage: CatchUpStage,
}

/// A database that a program has locked, or has open for writing.
#[derive(Debug)]
pub struct OpenDatabase {
    /// The directory of the database.
    pub dir: InodeNumber,
    /// The name of the database.
    pub name: EntryName,
    /// Since when new transactions wait.
    pub paused_at: Option<Instant>,
    /// When the running commit took the files.
    pub taken_at: Option<Instant>,
    /// No commit holds the program up again before this time.
    pub rests_until: Instant,
    /// The journals and logs since the last commit. Their deletion must not be committed alone.
    pub sidecars: BTreeSet<FileId>,
    /// What programs have done since the last commit.
    pub activity: DatabaseActivity,
    /// The holder of the lock has written pages that no journal on the disk can take back, and has not synced them.
    pub has_unlogged_writes: bool,
    /// The databases that a program has locked for writing together with this one, since the last commit.
    pub partners: BTreeSet<InodeNumber>,
    /// How far the inode has followed other nodes.
    pub progress: DatabaseProgress,
    /// A program had a lock in the previous process, and its mount has not restored the lock yet.
    pub awaits_lock: bool,
}

/// An open database during a restart in place. The next process commits and merges before it has the mounts and their locks.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandedDatabase {
    ino: InodeNumber,
    dir: InodeNumber,
    name: EntryName,
    is_locked: bool,
}

impl OpenDatabase {
    /// Returns a database that no program has changed.
    pub fn new(dir: InodeNumber, name: EntryName) -> Self {
        Self {
            dir,
            name,
            paused_at: None,
            taken_at: None,
            rests_until: Instant::now(),
            sidecars: BTreeSet::new(),
            activity: DatabaseActivity::default(),
            has_unlogged_writes: false,
            partners: BTreeSet::new(),
            progress: DatabaseProgress::default(),
            awaits_lock: false,
        }
    }

    /// Notes a write at the offset `at`, which may apply a log, or have a log that can take it back.
    pub fn note_write(&mut self, at: u64, is_from_log: bool, is_logged: bool) {
        self.activity.has_work |= !is_from_log;
        self.has_unlogged_writes |= !is_logged;
        if self.progress.mask.is_some() && CounterMask::is_overwritten_at(at) {
            if is_from_log {
                // A rollback brings counters back that still need the mask, and the kernel has cached them without it.
                self.progress.has_old_pages = true;
            } else {
                self.progress.mask = None;
            }
        }
    }
}

/// The databases that programs on this node use.
#[derive(Debug)]
pub struct DatabaseTable {
    /// The databases by their inodes.
    pub open: HashMap<InodeNumber, OpenDatabase>,
    /// The open files that another node has changed before any lock. One may be a connection without a statement.
    pub never_locked: HashSet<InodeNumber>,
    /// The databases that this node has written.
    pub written: LruCache<FileId, ()>,
}

impl DatabaseTable {
    /// Lists the open databases for the next process.
    pub fn hand_over(&self, is_locked: impl Fn(InodeNumber) -> bool) -> Vec<HandedDatabase> {
        let describe = |(ino, database): (&InodeNumber, &OpenDatabase)| HandedDatabase {
            ino: *ino,
            dir: database.dir,
            name: database.name.clone(),
            is_locked: is_locked(*ino),
        };
        self.open.iter().map(describe).collect()
    }

    /// Continues with the open databases of the previous process.
    pub fn take_over(&mut self, databases: Vec<HandedDatabase>) {
        for handed in databases {
            let mut database = OpenDatabase::new(handed.dir, handed.name);
            database.awaits_lock = handed.is_locked;
            self.open.insert(handed.ino, database);
        }
    }

    /// Returns the mask for the reads of an inode.
    pub fn mask_of(&self, ino: InodeNumber) -> Option<CounterMask> {
        self.open.get(&ino)?.progress.mask
    }

    /// Notes that no connection has cached anything of an inode any more.
    pub fn note_last_close(&mut self, ino: InodeNumber) {
        if let Some(database) = self.open.get_mut(&ino) {
            database.progress.mask = None;
        }
    }

    /// Notes an `fsync`. SQLite syncs a database only when a transaction has written all its pages.
    pub fn note_sync(&mut self, ino: InodeNumber) {
        if let Some(database) = self.open.get_mut(&ino) {
            database.has_unlogged_writes = false;
        }
    }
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
    fn a_mask_alters_the_same_bytes_however_they_are_read() {
        let mask = CounterMask([1, 2, 3, 4]);
        let mut whole = [0; 100];
        mask.apply(0, &mut whole);
        assert_eq!(whole.iter().filter(|byte| **byte != 0).count(), 12);
        assert_eq!(whole[24..28], whole[92..96]);
        let mut pieces = [0; 100];
        for (at, piece) in (0..).step_by(5).zip(pieces.chunks_mut(5)) {
            mask.apply(at, piece);
        }
        assert_eq!(pieces, whole);
    }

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
