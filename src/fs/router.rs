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

    /// Like [`Self::check_writable`], and also rejects inodes under `.cellfs`.
    pub(super) fn may_change(&self, ino: Ino) -> Result<()> {
        match self.route(ino) {
            Virtual(_) => Err(VolumeError::ReadOnly),
            Table => self.may_write(),
        }
    }

    /// Like [`Self::check_inode_writable`], for a name in a directory.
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

    /// Returns an inode's attributes.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn getattr(&self, ino: Ino) -> Result<Stat> {
        match self.route(ino) {
            Virtual(tree) => tree.getattr(ino),
            Table => self.table_getattr(ino),
        }
    }

    /// Looks up a name and increments the inode's lookup count. Returns `None` if the name does not
    /// exist.
    ///
    /// # Errors
    /// Fails with `NotDir`, or on an object store error.
    pub fn lookup(&self, dir: Ino, name: &[u8]) -> Result<Option<Stat>> {
        match self.route(dir) {
            Virtual(tree) => tree.lookup(dir, name),
            Table if own::is_own_name(dir, name) => self.own.top(),
            Table => self.table_lookup(dir, name),
        }
    }

    /// Returns whether the kernel may cache a directory's entries until invalidated.
    #[must_use]
    pub fn may_keep(&self, dir: Ino) -> bool {
        own::Own::may_keep(dir)
    }

    /// Drops `n` kernel references to an inode.
    pub fn forget(&self, ino: Ino, n: u64) {
        match self.route(ino) {
            Virtual(tree) => tree.forget(ino),
            Table => self.volume.lock().forget(ino, n),
        }
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// Fails with `Invalid` if the inode is not a symbolic link, or on an object store error.
    pub fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        match self.route(ino) {
            Virtual(tree) => tree.readlink(ino),
            Table => self.table_readlink(ino),
        }
    }

    /// Lists a directory, sorted by cookie, without `.` and `..`.
    ///
    /// # Errors
    /// Fails with `NotDir`, or on an object store error.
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

    /// Returns a directory's parent.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn parent(&self, dir: Ino) -> Result<Ino> {
        match self.route(dir) {
            Virtual(tree) => tree.parent(dir),
            Table => self.table_parent(dir),
        }
    }

    /// Opens a file, using passthrough if allowed and worthwhile.
    ///
    /// # Errors
    /// Fails with `IsDir` or `ReadOnly`, for a stale inode, or on a journal error.
    pub fn open_as(&self, ino: Ino, access: Access) -> Result<Opened> {
        if access.write {
            self.may_change(ino)?;
        }
        match self.route(ino) {
            Virtual(tree) => Ok(tree.open(ino)?.map_or(Opened::Bytes, Opened::Text)),
            Table => self.table_open(ino, access),
        }
    }

    /// Like [`VolumeFs::release`], using a handle from [`VolumeFs::open`].
    pub fn release_by(&self, ino: Ino, handle: u64, write: bool) {
        match self.route(ino) {
            Virtual(tree) => tree.release(ino, handle),
            Table => self.release(ino, write),
        }
    }

    /// Like [`VolumeFs::read`], using a handle from [`VolumeFs::open`].
    ///
    /// # Errors
    /// See [`VolumeFs::read`].
    pub fn read_by(&self, ino: Ino, handle: u64, at: u64, len: u32) -> Result<Vec<u8>> {
        match self.route(ino) {
            Virtual(tree) => tree.read(ino, handle, at, len),
            Table => self.read(ino, at, len),
        }
    }

    /// Returns whether reading or changing a file may block on fetching content from peers.
    #[must_use]
    pub fn may_wait(&self, ino: Ino) -> bool {
        self.volume.is_supplied()
            && match self.route(ino) {
                Virtual(tree) => tree.may_wait(ino),
                Table => self.table_may_wait(ino),
            }
    }

    /// Makes a file durable.
    ///
    /// # Errors
    /// Fails on a journal or I/O error.
    pub fn fsync(&self, ino: Ino) -> Result<()> {
        match self.route(ino) {
            Virtual(_) => Ok(()),
            Table => self.table_fsync(ino),
        }
    }

    /// Returns the offset of the next data region or hole at or after `at`.
    ///
    /// # Errors
    /// Fails with `PastEnd` if `at` is not inside the file or no data follows, with `IsDir`, or for
    /// a stale inode.
    pub fn seek(&self, ino: Ino, handle: u64, what: Seek, at: u64) -> Result<u64> {
        match self.route(ino) {
            Virtual(tree) => seek_without_holes(what, at, tree.len(ino, handle)?),
            Table => self.table_seek(ino, what, at),
        }
    }
}
