//! Routes each operation to the inode table or to the virtual `.cellfs` directory.
//!
//! Invariant: only this module tells the two apart. Every change passes [`Fs::may_change`] or
//! [`Fs::may_name`], or uses a handle whose open did. Threads: any.

use std::collections::BTreeMap;

use self::InodeRoute::{Table, Virtual};
use super::holes::seek_without_holes;
use super::{Access, DirEntry, Fs, Opened, Result, Seek, Stat, own};
use crate::base::name::EntryName;
use crate::record::model::XattrName;
use crate::volume::error::VolumeError;
use crate::volume::inode::Ino;

/// The part of a folder that serves an inode.
enum InodeRoute<'a> {
    /// The volume's current files.
    Table,
    /// The read-only `.cellfs` directory.
    Virtual(&'a own::Own),
}

impl Fs {
    fn route(&self, ino: Ino) -> InodeRoute<'_> {
        match own::is_own(ino) {
            true => Virtual(&self.own),
            false => Table,
        }
    }

    /// As [`Self::may_write`], for an inode that may be in the past.
    pub(super) fn may_change(&self, ino: Ino) -> Result<()> {
        match self.route(ino) {
            Virtual(_) => Err(VolumeError::ReadOnly),
            Table => self.may_write(),
        }
    }

    /// As [`Self::may_change`], for a name in a directory.
    pub(super) fn may_name(&self, dir: Ino, name: &EntryName) -> Result<()> {
        if own::is_own_name(dir, name.as_bytes()) {
            return Err(VolumeError::ReadOnly);
        }
        self.may_change(dir)
    }

    /// Returns an inode's extended attributes as programs see them.
    pub(super) fn all_xattrs(&self, ino: Ino) -> Result<BTreeMap<XattrName, Vec<u8>>> {
        match self.route(ino) {
            Virtual(tree) => tree.xattrs(ino),
            Table => self.table_xattrs(ino),
        }
    }

    /// Attributes of an inode.
    ///
    /// # Errors
    /// `Stale`.
    pub fn getattr(&self, ino: Ino) -> Result<Stat> {
        match self.route(ino) {
            Virtual(tree) => tree.getattr(ino),
            Table => self.table_getattr(ino),
        }
    }

    /// Follows a name and counts a reference of the kernel. `None`: no such name.
    ///
    /// # Errors
    /// As the store; `NotDir`.
    pub fn lookup(&self, dir: Ino, name: &[u8]) -> Result<Option<Stat>> {
        match self.route(dir) {
            Virtual(tree) => tree.lookup(dir, name),
            Table if own::is_own_name(dir, name) => self.own.top(),
            Table => self.table_lookup(dir, name),
        }
    }

    /// Whether what is known of the names in a directory holds until it is told otherwise.
    #[must_use]
    pub fn may_keep(&self, dir: Ino) -> bool {
        own::Own::may_keep(dir)
    }

    /// The kernel gives up references.
    pub fn forget(&self, ino: Ino, n: u64) {
        match self.route(ino) {
            Virtual(tree) => tree.forget(ino),
            Table => self.volume.lock().forget(ino, n),
        }
    }

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// `Invalid` when it is no link; the store's.
    pub fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        match self.route(ino) {
            Virtual(tree) => tree.readlink(ino),
            Table => self.table_readlink(ino),
        }
    }

    /// The names in a directory at this moment, by cookie; `.` and `..` are not among them.
    ///
    /// # Errors
    /// `NotDir`, the store's.
    pub fn list(&self, dir: Ino) -> Result<Vec<DirEntry>> {
        match self.route(dir) {
            Virtual(tree) => tree.list(dir),
            Table => {
                let mut entries = self.table_list(dir)?;
                entries.retain(|entry| !own::is_own_name(dir, entry.name.as_bytes()));
                Ok(entries)
            }
        }
    }

    /// The directory that a directory is in.
    ///
    /// # Errors
    /// `Stale`.
    pub fn parent(&self, dir: Ino) -> Result<Ino> {
        match self.route(dir) {
            Virtual(tree) => tree.parent(dir),
            Table => self.table_parent(dir),
        }
    }

    /// Opens a file, by its overlay file if that earns its cost.
    ///
    /// # Errors
    /// `IsDir`, `Stale`, `ReadOnly`; the journal's.
    pub fn open_as(&self, ino: Ino, access: Access) -> Result<Opened> {
        if access.write {
            self.may_change(ino)?;
        }
        match self.route(ino) {
            Virtual(tree) => Ok(tree.open(ino)?.map_or(Opened::Bytes, Opened::Text)),
            Table => self.table_open(ino, access),
        }
    }

    /// As [`Fs::release`], by a handle of [`Fs::open`].
    pub fn release_by(&self, ino: Ino, handle: u64, write: bool) {
        match self.route(ino) {
            Virtual(tree) => tree.release(ino, handle),
            Table => self.release(ino, write),
        }
    }

    /// As [`Fs::read`], by a handle of [`Fs::open`].
    ///
    /// # Errors
    /// As [`Fs::read`].
    pub fn read_by(&self, ino: Ino, handle: u64, at: u64, len: u32) -> Result<Vec<u8>> {
        match self.route(ino) {
            Virtual(tree) => tree.read(ino, handle, at, len),
            Table => self.read(ino, at, len),
        }
    }

    /// Whether a read or change of a file may have to wait for bytes that are not on this node.
    #[must_use]
    pub fn may_wait(&self, ino: Ino) -> bool {
        self.volume.is_supplied()
            && match self.route(ino) {
                Virtual(tree) => tree.may_wait(ino),
                Table => self.table_may_wait(ino),
            }
    }

    /// Returns when the file survives a power cut.
    ///
    /// # Errors
    /// The journal's and the disk's.
    pub fn fsync(&self, ino: Ino) -> Result<()> {
        match self.route(ino) {
            Virtual(_) => Ok(()),
            Table => self.table_fsync(ino),
        }
    }

    /// Where the next bytes or hole of a file are, from `at` on.
    ///
    /// # Errors
    /// `PastEnd` at or after the end, or when only a hole is left; `IsDir`, `Stale`.
    pub fn seek(&self, ino: Ino, handle: u64, what: Seek, at: u64) -> Result<u64> {
        match self.route(ino) {
            Virtual(tree) => seek_without_holes(what, at, tree.len(ino, handle)?),
            Table => self.table_seek(ino, what, at),
        }
    }
}
