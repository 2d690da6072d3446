//! Reads the state of SQLite's journals and write-ahead logs from their inodes, according to SQLite's file format.
//!
//! Only content that a program has written on this node is read, so nothing here waits for the store or for other nodes.
//! Threads: any, under the lock of the inode table.

use cellfs_programs::{
    JOURNAL, JOURNAL_HEADER_BYTES, JOURNAL_MAGIC, OpenDatabase, has_journal_ended, is_shared_memory,
};

use crate::inodes::blobs::{copy_range, read_at};
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;

/// A rollback journal or a write-ahead log.
#[derive(Clone, Copy)]
pub(super) struct DatabaseLog<'a> {
    inode: &'a VolumeInode,
    /// Whether the log has uncommitted writes.
    pub(super) is_dirty: bool,
}

impl DatabaseLog<'_> {
    pub(super) fn is_journal(self) -> bool {
        self.inode.shown.name.as_bytes().ends_with(JOURNAL)
    }

    fn read(self, at: u64, len: u32) -> Option<Vec<u8>> {
        match &self.inode.data {
            InodeContent::Memory(bytes) => Some(copy_range(bytes, at, len)),
            InodeContent::Overlay(overlay) => {
                let file = overlay.file().ok()?;
                read_at(&file, at, len.into()).ok()
            }
            _ => None,
        }
    }

    /// Returns whether the log holds a transaction, or `None` if its content is not at hand.
    fn has_transaction(self) -> Option<bool> {
        if self.inode.data.is_empty() || !self.is_journal() {
            return Some(!self.inode.data.is_empty());
        }
        Some(!has_journal_ended(&self.read(0, JOURNAL_HEADER_BYTES)?))
    }

    /// Returns whether the log holds a transaction. A restart in place leaves a committed journal in the store, where
    /// only the handle of its program shows that it is in use.
    pub(super) fn is_live(self) -> bool {
        self.has_transaction().unwrap_or(self.inode.writers > 0)
    }

    /// Returns false only if the log is known to hold no transaction.
    pub(super) fn may_be_live(self) -> bool {
        self.has_transaction() != Some(false)
    }

    /// Returns whether a program may have written a transaction to the log since the last commit.
    pub(super) fn has_new_transaction(self) -> bool {
        self.is_dirty && self.may_be_live()
    }

    /// Returns whether the log belongs to a transaction on several databases that is being committed.
    pub(super) fn spans_databases(self) -> bool {
        let read_mark = || self.read(self.inode.data.len().checked_sub(8)?, 8);
        self.is_journal() && self.is_live() && read_mark().is_some_and(|mark| mark == JOURNAL_MAGIC)
    }
}

impl InodeTable {
    pub(super) fn logs_of(
        &self,
        ino: InodeNumber,
        database: &OpenDatabase,
    ) -> impl Iterator<Item = DatabaseLog<'_>> + use<'_> {
        let sidecars = self.members_of(ino, database).into_iter().skip(1);
        sidecars.filter_map(|sidecar| self.log_at(sidecar))
    }

    /// Returns a sidecar of a database as a log, unless it is the shared memory.
    pub(super) fn log_at(&self, sidecar: InodeNumber) -> Option<DatabaseLog<'_>> {
        let inode = self.inodes.get(&sidecar)?;
        let is_dirty = self.is_dirty(sidecar);
        (!is_shared_memory(&inode.shown.name)).then_some(DatabaseLog { inode, is_dirty })
    }
}
