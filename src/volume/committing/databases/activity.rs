//! Tells the transactions of a SQLite database from the writes that a reader causes.
//!
//! A reader can apply a write-ahead log to the database, or roll back the journal of a program that died. It then ends
//! that log in the way of its own journal mode. It never writes a transaction to a log, and writes the database only
//! from a log that it has found.
//!
//! Invariant: every write that these rules do not explain counts as work. Threads: any, under the lock of the inode
//! table.

use cellfs_base::name::EntryName;
use cellfs_programs::{
    CHECKPOINT_BYTE, DatabaseActivity, OpenDatabase, RESERVED_BYTE, database_name, is_shared_memory,
};

use super::logs::DatabaseLog;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::locks::FileLock;

impl InodeTable {
    pub(super) fn is_byte_locked(&self, ino: InodeNumber, byte: u64) -> bool {
        let mut locks = self.locks.on(ino).iter();
        locks.any(|lock| lock.excludes_from(byte))
    }

    /// Notes a lock on a database.
    pub(super) fn note_write_lock(&mut self, ino: InodeNumber, lock: &FileLock) {
        // `BEGIN IMMEDIATE` takes this lock without any write, so it counts only where the node may miss the writes. That
        // is so with passthrough, and after a restart, which hands the locks of a transaction over as one range.
        let is_unobserved = lock.start < lock.end
            || self
                .inodes
                .get(&ino)
                .is_some_and(|inode| inode.passthrough.is_some());
        if lock.is_exclusive {
            self.update_activity(ino, |activity, has_log| {
                activity.has_work |= is_unobserved && lock.excludes_from(RESERVED_BYTE);
                activity.applies_log |= has_log;
            });
        }
    }

    /// Notes a lock on a file that may be the shared memory of a database.
    pub(super) fn note_checkpoint_lock(
        &mut self,
        dir: InodeNumber,
        name: &EntryName,
        lock: &FileLock,
    ) {
        if lock.excludes_from(CHECKPOINT_BYTE)
            && is_shared_memory(name)
            && let Some(ino) =
                database_name(name).and_then(|name| self.inodes.bound_inode(dir, &name))
        {
            self.update_activity(ino, |activity, has_log| activity.applies_log |= has_log);
        }
    }

    /// Notes a write at the offset `at` of a file, if the file is a database. A program that keeps its lock announces no
    /// transaction, so the state of the logs during each write decides.
    pub(crate) fn note_database_write(&mut self, ino: InodeNumber, at: u64) {
        let Some(database) = self.databases.open.get(&ino) else {
            return;
        };
        let log = self.logs_of(ino, database).find(|log| log.may_be_live());
        let is_from_log = database.activity.applies_log
            && log.is_some_and(|log| {
                !(log.is_dirty || log.is_journal() && self.is_byte_locked(ino, RESERVED_BYTE))
            });
        let is_logged = is_from_log || log.is_some_and(DatabaseLog::is_live);

        if let Some(database) = self.databases.open.get_mut(&ino) {
            database.note_write(at, is_from_log, is_logged);
        }
    }

    /// Notes the writes to a file before it loses its name or its content, if the file is a log.
    pub(crate) fn note_log_end(&mut self, log: InodeNumber) {
        if !self.databases.open.is_empty()
            && let Some((dir, name)) = self.inodes.get(&log).and_then(|log| log.place.as_ref())
            && let Some(ino) =
                database_name(name).and_then(|name| self.inodes.bound_inode(*dir, &name))
        {
            // A log that is being removed is no longer among the database's files.
            self.detect_writes(log);
            let has_transaction = self
                .log_at(log)
                .is_some_and(DatabaseLog::has_new_transaction);
            self.update_activity(ino, |activity, _| activity.has_work |= has_transaction);
        }
    }

    /// Reviews the writes so far, and then calls `update` with whether a log may hold a transaction.
    fn update_activity(
        &mut self,
        ino: InodeNumber,
        update: impl FnOnce(&mut DatabaseActivity, bool),
    ) {
        // Nothing can turn work into reading, so a writer pays for one review in each commit.
        if self
            .databases
            .open
            .get(&ino)
            .is_some_and(|database| !database.activity.has_work)
            && let Some(mut database) = self.databases.open.remove(&ino)
        {
            database.activity = self.review_activity(ino, &database);
            let has_log = self.logs_of(ino, &database).any(DatabaseLog::may_be_live);
            update(&mut database.activity, has_log);
            self.databases.open.insert(ino, database);
        }
    }

    /// Returns the activity of a database, including the writes that its files have now.
    pub(super) fn review_activity(
        &mut self,
        ino: InodeNumber,
        database: &OpenDatabase,
    ) -> DatabaseActivity {
        for member in self.members_of(ino, database) {
            self.detect_writes(member);
        }
        let mut activity = database.activity;
        let is_rewritten = self.is_dirty(ino) && !activity.applies_log;
        let is_logged = self
            .logs_of(ino, database)
            .any(DatabaseLog::has_new_transaction);
        activity.has_work |= is_rewritten || is_logged;
        activity
    }

    /// Returns the activity with which a database goes on after a commit that has taken it under a program's lock.
    pub(super) fn continue_activity(
        &self,
        ino: InodeNumber,
        database: &OpenDatabase,
        taken: DatabaseActivity,
    ) -> DatabaseActivity {
        let log = self.logs_of(ino, database).find(|log| log.may_be_live());
        DatabaseActivity {
            // Such a transaction can end with nothing but the end of its journal.
            has_work: taken.has_work && log.is_some_and(DatabaseLog::is_journal),
            applies_log: log.is_some(),
        }
    }
}
