//! Conversions between FUSE types and file system types, and reply helpers.
//!
//! Invariant: an error is logged once, when converted to an errno. No threads.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cellfs_base::clock;
use cellfs_model::record::model::FileKind;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::{CallerCredentials, FsResult, InodeStat, VolumeFs, errno};
use fuser::{
    Errno, FileAttr, FileType, Generation, INodeNo, Mode, Owner, ReplyAttr, ReplyEmpty, ReplyEntry,
    ReplyXattr, TimeOrNow,
};
use rustix::fs::FallocateFlags;

use super::FOREVER;

/// Cache lifetime of relative snapshot names such as `10min`.
const SNAPSHOT_NAME_TTL: Duration = Duration::from_secs(1);

pub(super) fn fail(op: &'static str, ino: u64, e: &VolumeError) -> Errno {
    let n = errno(e);
    if matches!(e, VolumeError::Lease(_)) {
        tracing::warn!(op, ino, error = %e, "an operation failed");
    } else if n == libc::EIO {
        tracing::error!(op, ino, error = %e, "an operation failed");
    } else {
        tracing::debug!(op, ino, error = %e, errno = n, "refused");
    }
    Errno::from_i32(n)
}

fn time(ns: i64) -> SystemTime {
    let d = Duration::from_nanos(ns.unsigned_abs());
    let t = if ns >= 0 {
        UNIX_EPOCH.checked_add(d)
    } else {
        UNIX_EPOCH.checked_sub(d)
    };
    t.unwrap_or(UNIX_EPOCH)
}

pub(super) fn ns(t: TimeOrNow) -> i64 {
    match t {
        TimeOrNow::Now => clock::now_ns(),
        TimeOrNow::SpecificTime(t) => match t.duration_since(UNIX_EPOCH) {
            Ok(d) => i64::try_from(d.as_nanos()).unwrap_or(i64::MAX),
            Err(e) => i64::try_from(e.duration().as_nanos()).map_or(i64::MIN, |ns| -ns),
        },
    }
}

pub(super) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::Dir | FileKind::Gitlink => FileType::Directory,
        FileKind::File | FileKind::Large => FileType::RegularFile,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice(_) => FileType::CharDevice,
        FileKind::BlockDevice(_) => FileType::BlockDevice,
        // Not reached in practice: a hard link reports the kind of the target file.
        FileKind::Link(_) => FileType::RegularFile,
    }
}

pub(super) fn attr(s: &InodeStat) -> FileAttr {
    FileAttr {
        ino: INodeNo(s.ino),
        size: s.size,
        blocks: s.blocks,
        atime: time(s.attr.atime),
        mtime: time(s.attr.mtime),
        ctime: time(s.attr.ctime),
        crtime: UNIX_EPOCH,
        kind: file_type(s.kind),
        perm: u16::try_from(s.attr.mode & 0o7777).unwrap_or(0),
        nlink: s.nlink,
        uid: s.uid,
        gid: s.gid,
        rdev: match s.kind {
            FileKind::CharDevice(n) | FileKind::BlockDevice(n) => n,
            _ => 0,
        },
        blksize: 4096,
        flags: 0,
    }
}

/// Translates the mode of `fallocate`.
pub(super) fn allocation_of(mode: i32) -> FsResult<FallocateFlags> {
    let flags = FallocateFlags::from_bits_retain(mode.cast_unsigned());
    let is_supported = (FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE).contains(flags)
        || flags == FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let unsupported = VolumeError::Unsupported("this fallocate mode");
    is_supported.then_some(flags).ok_or(unsupported)
}

pub(super) fn caller(owner: Owner, umask: Mode) -> CallerCredentials {
    CallerCredentials {
        uid: owner.uid,
        gid: owner.gid,
        umask: umask.bits().into(),
    }
}

pub(super) const GENERATION: Generation = Generation(0);

/// Returns how long the kernel may cache any name in a directory.
pub(super) fn name_cache_time(fs: &VolumeFs, dir: u64) -> Duration {
    if fs.has_command_locks(dir) || fs.has_guarded_names(dir) {
        Duration::ZERO
    } else if fs.has_moving_names(dir) {
        SNAPSHOT_NAME_TTL
    } else {
        FOREVER
    }
}

/// Returns how long the kernel may cache a name or attributes.
pub(super) fn cache_time(stat: &InodeStat) -> Duration {
    if stat.is_ordered {
        Duration::ZERO
    } else {
        FOREVER
    }
}

pub(super) fn reply_entry(op: &'static str, ino: u64, r: FsResult<InodeStat>, reply: ReplyEntry) {
    match r {
        Ok(s) => reply.entry(&cache_time(&s), &attr(&s), GENERATION),
        Err(e) => reply.error(fail(op, ino, &e)),
    }
}

pub(super) fn reply_attr(op: &'static str, ino: u64, r: FsResult<InodeStat>, reply: ReplyAttr) {
    match r {
        Ok(s) => reply.attr(&cache_time(&s), &attr(&s)),
        Err(e) => reply.error(fail(op, ino, &e)),
    }
}

pub(super) fn reply_empty(op: &'static str, ino: u64, r: FsResult<()>, reply: ReplyEmpty) {
    match r {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(fail(op, ino, &e)),
    }
}

/// Replies with an attribute value, or only with the length if `size` is 0.
pub(super) fn reply_xattr(value: &[u8], size: u32, reply: ReplyXattr) {
    let len = u32::try_from(value.len()).unwrap_or(u32::MAX);
    match size {
        0 => reply.size(len),
        _ if len > size => reply.error(Errno::ERANGE),
        _ => reply.data(value),
    }
}
