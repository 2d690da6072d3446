//! Tells the transactions of a SQLite database from the writes that a reader causes.
//!
//! A reader can apply a write-ahead log to the database, empty or delete that log, and roll back the journal of a
//! program that died. It never writes content to a log, and never takes the lock that announces a transaction.
//!
//! Invariant: every write that these rules do not explain counts as work. Threads: any, under the lock of the inode
//! table.

use cellfs_base::name::EntryName;
use cellfs_model::merge::databases::{SHARED_MEMORY, database_name};

use crate::inodes::database_table::{DatabaseActivity, OpenDatabase};
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::locks::{FileLock, LockFamily};

/// The byte of a database that SQLite locks before it writes a rollback journal.
const RESERVED_BYTE: u64 = 0x4000_0001;
/// The byte of the shared memory that SQLite locks during a checkpoint.
const CHECKPOINT_BYTE: u64 = 121;

fn locks_exclusively(lock: &FileLock, byte: u64) -> bool {
    lock.is_exclusive && lock.family == LockFamily::Range && (lock.start..=lock.end).contains(&byte)
}

/// Returns whether the uncommitted writes to a log are a transaction.
fn has_transaction(log: &VolumeInode, activity: DatabaseActivity) -> bool {
    let had_content = !log.shown.blob.is_null() && !log.shown.blob.is_empty_blob();
    !log.data.is_empty() || had_content && !activity.has_checkpoint
}

impl InodeTable {
    /// Notes a lock on a database.
    pub(super) fn note_write_lock(&mut self, ino: InodeNumber, lock: &FileLock) {
        if lock.is_exclusive {
            self.update_activity(ino, |activity, has_log| {
                activity.has_work |= locks_exclusively(lock, RESERVED_BYTE);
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
        if locks_exclusively(lock, CHECKPOINT_BYTE)
            && name.as_bytes().ends_with(SHARED_MEMORY)
            && let Some(ino) = database_name(name).and_then(|name| self.bound_inode(dir, &name))
        {
            self.update_activity(ino, |activity, has_log| {
                activity.has_checkpoint = true;
                activity.applies_log |= has_log;
            });
        }
    }

    /// Notes the writes to a file before it loses its name, if the file is a log.
    pub(crate) fn note_log_removal(&mut self, log: InodeNumber) {
        if !self.databases.open.is_empty()
            && let Some((dir, name)) = self.inodes.get(&log).and_then(|log| log.place.as_ref())
            && let Some(ino) = database_name(name).and_then(|name| self.bound_inode(*dir, &name))
        {
            self.update_activity(ino, |_, _| {});
        }
    }

    /// Reviews the writes so far, and then calls `update` with whether a log has content.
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
            let has_log = self.logs_of(ino, &database).any(|log| !log.data.is_empty());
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
            .any(|log| self.is_dirty(log.ino) && has_transaction(log, activity));
        activity.has_work |= is_rewritten || is_logged;
        activity
    }

    fn logs_of(
        &self,
        ino: InodeNumber,
        database: &OpenDatabase,
    ) -> impl Iterator<Item = &VolumeInode> {
        let sidecars = self.members_of(ino, database).into_iter().skip(1);
        sidecars
            .filter_map(|sidecar| self.inodes.get(&sidecar))
            .filter(|sidecar| !sidecar.shown.name.as_bytes().ends_with(SHARED_MEMORY))
    }
}
