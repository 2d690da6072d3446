//! Finds the transactions that no other node could take back, and the databases that one transaction has written.
//!
//! An unfinished transaction can travel with its journal. That fails if the journal is in memory or switched off, and
//! if the journal names a super-journal: the name is an absolute path, and SQLite discards a journal whose super-journal
//! it does not find. Threads: any, under the lock of the inode table.

use cellfs_programs::{EXCLUSIVE_BYTE, OpenDatabase};

use crate::committing::plan::StayReason;
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::locks::FileLock;

impl InodeTable {
    /// Notes a lock that lets a program write pages. SQLite takes that lock on all attached databases of a transaction
    /// before it finishes the first.
    pub(super) fn note_exclusive_lock(&mut self, ino: InodeNumber, lock: &FileLock) {
        if !lock.excludes_from(EXCLUSIVE_BYTE) {
            return;
        }
        let is_same_writer =
            |held: &FileLock| held.owner == lock.owner && held.excludes_from(EXCLUSIVE_BYTE);
        let mut partners = Vec::new();
        for (other, database) in &mut self.databases.open {
            if *other != ino && self.locks.on(*other).iter().any(is_same_writer) {
                database.partners.insert(ino);
                partners.push(*other);
            }
        }
        if let Some(database) = self.databases.open.get_mut(&ino) {
            database.partners.extend(partners);
            database.has_unlogged_writes = false;
        }
    }

    /// Returns why other nodes could not recover a finished transaction from the files of a database as they are now.
    pub(super) fn find_unfinished(
        &self,
        main: &VolumeInode,
        database: &OpenDatabase,
    ) -> Option<StayReason> {
        let logs = || self.logs_of(main.ino, database);
        if logs().any(|log| log.is_dirty && log.spans_databases()) {
            return Some(StayReason::AttachedTransaction);
        }

        // The node cannot tell which journal a write that has bypassed it had, but SQLite keeps the file while it locks.
        let has_unseen_writes = || {
            let dirty = self.uncommitted.dirty(main.ino);
            main.is_write_passthrough()
                && dirty.is_some_and(|dirty| !dirty.is_flushed)
                && logs().next().is_none()
        };
        (self.is_byte_locked(main.ino, EXCLUSIVE_BYTE)
            && (database.has_unlogged_writes || has_unseen_writes()))
        .then_some(StayReason::UnloggedTransaction)
    }
}
