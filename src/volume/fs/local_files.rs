//! Reads, writes and changes the attributes of local files; see [`crate::local`].
//!
//! The kernel has checked the caller's permissions. Threads: any.

use std::fs::{self, File, FileType, Permissions};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::sync::Arc;

use cellfs_model::record::model::FileKind;
use rustix::fs::{AtFlags, CWD, FallocateFlags, Timespec, Timestamps, UTIME_OMIT};

use super::{FsResult, InodeStat, SeekTarget, SetAttr, VolumeFs, xattr};
use crate::error::VolumeError;
use crate::inodes::blobs::read_at;
use crate::inodes::inode::{InodeAttr, InodeNumber};
use crate::inodes::inode_table::CacheInvalidation;
use crate::local::{LocalStat, local_error};

const SECOND_NS: i64 = 1_000_000_000;

pub(super) fn kind_of(file_type: FileType, device: u32) -> FileKind {
    match file_type {
        file_type if file_type.is_dir() => FileKind::Dir,
        file_type if file_type.is_symlink() => FileKind::Symlink,
        file_type if file_type.is_fifo() => FileKind::Fifo,
        file_type if file_type.is_socket() => FileKind::Socket,
        file_type if file_type.is_char_device() => FileKind::CharDevice(device),
        file_type if file_type.is_block_device() => FileKind::BlockDevice(device),
        _ => FileKind::File,
    }
}

pub(super) fn to_time_ns(seconds: i64, nanoseconds: i64) -> i64 {
    seconds
        .saturating_mul(SECOND_NS)
        .saturating_add(nanoseconds)
}

pub(super) fn to_inode_stat(stat: &LocalStat) -> InodeStat {
    let stored = &stat.metadata;
    InodeStat {
        is_ordered: false,
        ino: stat.ino,
        kind: kind_of(stored.file_type(), stored.rdev().try_into().unwrap_or(0)),
        attr: InodeAttr {
            mode: stored.mode() & 0o7777,
            uid: Some(stored.uid()),
            gid: Some(stored.gid()),
            mtime: to_time_ns(stored.mtime(), stored.mtime_nsec()),
            ctime: to_time_ns(stored.ctime(), stored.ctime_nsec()),
            atime: to_time_ns(stored.atime(), stored.atime_nsec()),
        },
        size: stored.len(),
        blocks: stored.blocks(),
        nlink: stat.nlink.try_into().unwrap_or(u32::MAX),
        uid: stored.uid(),
        gid: stored.gid(),
    }
}

fn to_timespec(ns: Option<i64>) -> Timespec {
    Timespec {
        tv_sec: ns.unwrap_or(0).div_euclid(SECOND_NS),
        tv_nsec: ns.map_or(UTIME_OMIT, |ns| ns.rem_euclid(SECOND_NS)),
    }
}

impl VolumeFs {
    /// Opens a local file, and returns the descriptor that the kernel may use directly.
    ///
    /// # Errors
    /// Fails with `ReadOnly`, for a stale inode, or on an I/O error.
    pub fn open_local(&self, ino: InodeNumber, write: bool) -> FsResult<Arc<File>> {
        if write {
            self.check_writable()?;
        }
        self.volume.local.open_handle(ino, write)
    }

    pub(super) fn local_release(&self, ino: InodeNumber, write: bool) {
        let was_known = self.volume.local.release_handle(ino, write);
        // The kernel reports a close late, often during the rename that makes the file replicated.
        if !was_known && !self.is_local(ino) {
            return self.release(ino, write);
        }
        // The node has not seen the writes of a passthrough handle.
        if write {
            self.announce_local_write(ino);
        }
    }

    /// Fails with `Stale` if the file has become replicated, perhaps without the change.
    fn finish_local_write(&self, ino: InodeNumber) -> FsResult<()> {
        self.volume.local.count_change(ino)?;
        self.announce_local_write(ino);
        Ok(())
    }

    fn announce_local_write(&self, ino: InodeNumber) {
        let stale = [CacheInvalidation::Content { ino }];
        self.volume.mounts.invalidate(Some(self.mount), &stale);
    }

    pub(super) fn local_getattr(&self, ino: InodeNumber) -> FsResult<InodeStat> {
        Ok(to_inode_stat(&self.volume.local.stat(ino)?))
    }

    pub(super) fn local_setattr(&self, ino: InodeNumber, set: SetAttr) -> FsResult<InodeStat> {
        let local = &self.volume.local;
        if let Some(len) = set.size {
            local
                .writable_file(ino)?
                .set_len(len)
                .map_err(local_error)?;
        }
        local.with_path(ino, |path| {
            if set.uid.or(set.gid).is_some() {
                lchown(path, set.uid, set.gid)?;
            }
            if let Some(mode) = set.mode {
                // `chmod` would follow the link out of the stored tree.
                if path.is_symlink() {
                    return Err(rustix::io::Errno::OPNOTSUPP.into());
                }
                fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))?;
            }
            if set.atime.or(set.mtime).is_some() {
                let times = Timestamps {
                    last_access: to_timespec(set.atime),
                    last_modification: to_timespec(set.mtime),
                };
                rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            Ok(())
        })?;
        self.finish_local_write(ino)?;
        self.local_getattr(ino)
    }

    /// Removes the set-id bits of a file. Returns whether the file had any.
    pub(super) fn local_clear_setid(&self, ino: InodeNumber) -> FsResult<bool> {
        let stat = self.local_getattr(ino)?;
        let mode = xattr::without_setid_bits(stat.attr.mode);
        if stat.kind == FileKind::Dir || mode == stat.attr.mode {
            return Ok(false);
        }
        let set = SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        };
        self.local_setattr(ino, set).map(|_| true)
    }

    pub(super) fn local_read(&self, ino: InodeNumber, at: u64, len: u32) -> FsResult<Vec<u8>> {
        read_at(&*self.volume.local.readable_file(ino)?, at, len.into())
    }

    /// Writes at `at`, or at the end of the file.
    pub(super) fn local_write(
        &self,
        ino: InodeNumber,
        at: Option<u64>,
        bytes: &[u8],
    ) -> FsResult<u32> {
        let file = self.volume.local.writable_file(ino)?;
        let at = at.map_or_else(|| file.metadata().map(|metadata| metadata.len()), Ok);
        let written = at.and_then(|at| file.write_at(bytes, at));
        self.finish_local_write(ino)?;
        u32::try_from(written.map_err(local_error)?).map_err(|_| VolumeError::Invalid("write size"))
    }

    pub(super) fn local_allocate(
        &self,
        ino: InodeNumber,
        flags: FallocateFlags,
        at: u64,
        len: u64,
    ) -> FsResult<()> {
        let file = self.volume.local.writable_file(ino)?;
        rustix::fs::fallocate(&file, flags, at, len).map_err(local_error)?;
        self.finish_local_write(ino)
    }

    pub(super) fn local_seek(&self, ino: InodeNumber, what: SeekTarget, at: u64) -> FsResult<u64> {
        let file = self.volume.local.readable_file(ino)?;
        rustix::fs::seek(file, what.starting_at(at)).map_err(local_error)
    }

    /// Makes the local entries of any directory durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn sync_local_entries(&self, dir: InodeNumber) -> FsResult<()> {
        let mut parents = self.local_parents(dir).into_iter();
        parents.try_for_each(|parent| self.volume.local.sync_dir(parent))
    }
}
