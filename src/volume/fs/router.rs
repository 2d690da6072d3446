//! Routes each operation to the inode table, to the virtual `.cellfs` directory, or to the paths
//! that stay on this node.
//!
//! Invariant: only this module tells `.cellfs` apart. Every change passes
//! [`VolumeFs::check_inode_writable`] or [`VolumeFs::check_name_writable`], or uses a handle whose
//! open did. Threads: any.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;

use cellfs_base::name::EntryName;
use cellfs_model::record::model::XattrName;

use self::InodeRoute::{Local, Table, Virtual};
use super::holes::seek_without_holes;
use super::{
    FsResult, InodeStat, OpenAccess, OpenMode, ReaddirEntry, SeekTarget, VolumeFs, snapshot_dir,
    trash,
};
use crate::error::VolumeError;
use crate::inodes::inode::InodeNumber;
use crate::large::container_check::AbsentChunks;
use crate::local::{LocalParent, is_local_inode};

/// The part of a folder that serves an inode.
enum InodeRoute<'a> {
    /// The volume's current files.
    Table,
    /// The paths that stay on this node.
    Local,
    /// The read-only `.cellfs` directory.
    Virtual(&'a snapshot_dir::SnapshotDir),
}

impl VolumeFs {
    fn route(&self, ino: InodeNumber) -> InodeRoute<'_> {
        if snapshot_dir::is_snapshot_inode(ino) {
            Virtual(&self.snapshot_dir)
        } else if self.is_local(ino) {
            Local
        } else {
            Table
        }
    }

    /// Returns whether an inode is a local file or directory.
    #[must_use]
    pub fn is_local(&self, ino: InodeNumber) -> bool {
        self.volume.local.contains(ino)
    }

    /// Runs an operation, and runs it again if a rename may have moved the inode between the table
    /// and the local tree meanwhile; see [`super::local_save`] and [`super::shared_save`].
    pub(super) fn with_rerouting<T>(
        &self,
        ino: InodeNumber,
        operation: impl Fn() -> FsResult<T>,
    ) -> FsResult<T> {
        match operation() {
            Err(VolumeError::Stale) if !is_local_inode(ino) => operation(),
            done => done,
        }
    }

    /// Like [`Self::check_writable`], and also rejects inodes under `.cellfs`. A trash that was only
    /// offered so far is created now.
    pub(super) fn check_inode_writable(&self, ino: InodeNumber) -> FsResult<()> {
        match self.route(ino) {
            Virtual(_) => Err(VolumeError::ReadOnly),
            Table if trash::may_be_offered(ino) => {
                self.check_writable()?;
                self.create_offered_trash(ino)
            }
            Table | Local => self.check_writable(),
        }
    }

    /// Like [`Self::check_inode_writable`], for a name in a directory.
    pub(super) fn check_name_writable(&self, dir: InodeNumber, name: &EntryName) -> FsResult<()> {
        if snapshot_dir::is_snapshot_dir_name(dir, name.as_bytes()) {
            return Err(VolumeError::ReadOnly);
        }
        self.check_inode_writable(dir)
    }

    /// Returns an inode's extended attributes as programs see them.
    pub(super) fn all_xattrs(&self, ino: InodeNumber) -> FsResult<BTreeMap<XattrName, Vec<u8>>> {
        self.with_rerouting(ino, || match self.route(ino) {
            Virtual(tree) => tree.xattrs(ino, self.past_guard()),
            Local => Ok(BTreeMap::new()),
            Table => self.table_xattrs(ino),
        })
    }

    /// Returns an inode's attributes.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn getattr(&self, ino: InodeNumber) -> FsResult<InodeStat> {
        self.with_rerouting(ino, || match self.route(ino) {
            Virtual(tree) => tree.getattr(ino),
            Local => self.local_getattr(ino),
            Table => self.table_getattr(ino),
        })
    }

    /// Looks up a name and increments the inode's lookup count. Returns `None` if the name does not
    /// exist.
    ///
    /// # Errors
    /// Fails with `NotDir`, or on an object store error.
    pub fn lookup(&self, dir: InodeNumber, name: &[u8]) -> FsResult<Option<InodeStat>> {
        match self.route(dir) {
            Virtual(tree) => tree.lookup(dir, name, self.past_guard()),
            Table if snapshot_dir::is_snapshot_dir_name(dir, name) => {
                self.snapshot_dir.getattr(snapshot_dir::TOP).map(Some)
            }
            Local => self.local_lookup(dir, name),
            Table => match self.local_lookup(dir, name)? {
                None if self.is_foreign_lock(dir, name)? => Ok(None),
                None => {
                    let Some(stored) = self.own_trash().to_stored(dir, name)? else {
                        return Ok(None);
                    };
                    match self.table_lookup(dir, &stored)? {
                        None => self.offer_trash(dir, name),
                        replicated => Ok(replicated),
                    }
                }
                local => Ok(local),
            },
        }
    }

    /// Returns whether a name in a directory can mean another entry without any change, as `at/10min` does.
    #[must_use]
    pub fn has_moving_names(&self, dir: InodeNumber) -> bool {
        dir == snapshot_dir::AT
    }

    /// Returns whether the entries of a directory depend on the user and on today's permissions. The kernel
    /// shares its caches among all users, so it must keep neither the names nor the listing.
    #[must_use]
    pub fn has_guarded_names(&self, dir: InodeNumber) -> bool {
        snapshot_dir::is_snapshot_inode(dir)
            && ![snapshot_dir::TOP, snapshot_dir::AT].contains(&dir)
    }

    /// Fails unless the reader may list a directory of the past.
    ///
    /// # Errors
    /// Fails with `Denied`, for a stale inode, or on an object store error.
    pub fn check_listable(&self, dir: InodeNumber) -> FsResult<()> {
        match self.route(dir) {
            Virtual(tree) => tree.check_listable(dir, self.past_guard()),
            Local | Table => Ok(()),
        }
    }

    /// Drops `n` kernel references to an inode.
    pub fn forget(&self, ino: InodeNumber, n: u64) {
        match self.route(ino) {
            Virtual(tree) => tree.forget(ino),
            Local if is_local_inode(ino) => self.volume.local.forget(ino, n),
            Local | Table => {
                let mut table = self.volume.lock();
                // A rename may have moved the file to the other side before the lock was free.
                if self.is_local(ino) {
                    self.volume.local.forget(ino, n);
                } else {
                    table.forget(ino, n);
                }
            }
        }
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// Fails with `Invalid` if the inode is not a symbolic link, or on an object store error.
    pub fn readlink(&self, ino: InodeNumber) -> FsResult<Vec<u8>> {
        self.with_rerouting(ino, || match self.route(ino) {
            Virtual(tree) => tree.readlink(ino, self.past_guard()),
            Local => self.volume.local.with_path(ino, |path| {
                Ok(path.read_link()?.into_os_string().into_vec())
            }),
            Table => self.table_readlink(ino),
        })
    }

    /// Lists a directory, sorted by cookie, without `.` and `..`.
    ///
    /// # Errors
    /// Fails with `NotDir`, or on an object store error.
    pub fn list(&self, dir: InodeNumber) -> FsResult<Vec<ReaddirEntry>> {
        let mut entries = match self.route(dir) {
            Virtual(tree) => return tree.list(dir, self.past_guard()),
            Local => Vec::new(),
            Table => self.volume.table.list(self.volume.cx(), dir)?,
        };
        entries.retain(|entry| {
            let name = entry.name.as_bytes();
            !snapshot_dir::is_snapshot_dir_name(dir, name)
                && !self.is_foreign_lock(dir, name).unwrap_or(false)
        });
        self.own_trash().rename_in(dir, &mut entries)?;
        self.add_local_entries(dir, &mut entries)?;
        Ok(entries)
    }

    /// Returns a directory's parent.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn parent(&self, dir: InodeNumber) -> FsResult<InodeNumber> {
        match self.route(dir) {
            Virtual(tree) => tree.parent(dir),
            Local => match self.volume.local.parent_of(dir) {
                Some(LocalParent::Local(parent)) => Ok(parent),
                Some(LocalParent::Replicated(id)) => {
                    let parent = self.volume.lock().by_id.get(&id).copied();
                    parent.ok_or(VolumeError::Stale)
                }
                None => Err(VolumeError::Stale),
            },
            Table => self.volume.table.parent(dir),
        }
    }

    /// Opens a file, using passthrough if allowed and worthwhile.
    ///
    /// # Errors
    /// Fails with `IsDir` or `ReadOnly`, for a stale inode, or on a journal error.
    pub fn open_with_access(&self, ino: InodeNumber, access: OpenAccess) -> FsResult<OpenMode> {
        if access.write {
            self.check_inode_writable(ino)?;
        }
        self.with_rerouting(ino, || match self.route(ino) {
            Virtual(tree) => tree.open(ino, self.past_guard()),
            // An earlier handle may have written past the page cache.
            Local => self
                .open_local(ino, access.write)
                .map(|_| OpenMode::DropCache),
            Table => self.table_open(ino, access),
        })
    }

    /// Like [`VolumeFs::release`], using a handle from [`VolumeFs::open_with_access`].
    pub fn release_handle(&self, ino: InodeNumber, handle: u64, write: bool) {
        match self.route(ino) {
            Virtual(tree) => tree.release(ino, handle),
            Local => self.local_release(ino, write),
            Table => self.release(ino, write),
        }
    }

    /// Like [`VolumeFs::read`], using a handle from [`VolumeFs::open_with_access`].
    ///
    /// # Errors
    /// See [`VolumeFs::read`].
    pub fn read_handle(
        &self,
        ino: InodeNumber,
        handle: u64,
        at: u64,
        len: u32,
    ) -> FsResult<Vec<u8>> {
        self.with_rerouting(ino, || match self.route(ino) {
            Virtual(tree) => tree.read(ino, handle, at, len),
            Local => self.local_read(ino, at, len),
            Table => self.read(ino, at, len),
        })
    }

    /// Like [`VolumeFs::read_handle`], but does not wait for the repair of a chunk that turns out to be damaged.
    ///
    /// # Errors
    /// Fails with [`VolumeError::ContentMissing`] in that case.
    pub fn read_handle_at_once(
        &self,
        ino: InodeNumber,
        handle: u64,
        at: u64,
        len: u32,
    ) -> FsResult<Vec<u8>> {
        self.with_rerouting(ino, || match self.route(ino) {
            Virtual(tree) => tree.read(ino, handle, at, len),
            Local => self.local_read(ino, at, len),
            Table => self.read_content(ino, at, len, AbsentChunks::Fail),
        })
    }

    /// Returns whether reading or changing a file may block on fetching content from peers.
    #[must_use]
    pub fn may_need_fetch(&self, ino: InodeNumber) -> bool {
        self.volume.large.has_fetcher()
            && match self.route(ino) {
                Virtual(tree) => tree.may_need_fetch(ino),
                Local => false,
                Table => self.table_may_wait(ino),
            }
    }

    /// Makes a file durable.
    ///
    /// # Errors
    /// Fails on a journal or I/O error.
    pub fn fsync(&self, ino: InodeNumber) -> FsResult<()> {
        self.with_rerouting(ino, || match self.route(ino) {
            Virtual(_) => Ok(()),
            // The journal may hold the creation of the directory above the file.
            Local => self
                .volume
                .local
                .sync_file(ino)
                .and_then(|()| self.fsync_dir()),
            // Writes with passthrough cannot be refused, so the check follows the sync.
            Table => self
                .table_fsync(ino)
                .and_then(|()| self.volume.write_stops.check_not_sealed()),
        })
    }

    /// Returns the offset of the next data region or hole at or after `at`.
    ///
    /// # Errors
    /// Fails with `PastEnd` if `at` is not inside the file or no data follows, with `IsDir`, or for
    /// a stale inode.
    pub fn seek(&self, ino: InodeNumber, handle: u64, what: SeekTarget, at: u64) -> FsResult<u64> {
        self.with_rerouting(ino, || match self.route(ino) {
            Virtual(tree) => seek_without_holes(what, at, tree.len(ino, handle)?),
            Local => self.local_seek(ino, what, at),
            Table => self.volume.table.seek(ino, what, at),
        })
    }
}
