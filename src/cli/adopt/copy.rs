//! Copies one entry with all that `cp -a` keeps: content, holes, owner, extended attributes, mode and times.
//!
//! Invariant: no call follows a symbolic link, because other nodes can replace any entry of the folder.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use cellfs_base::name::EntryName;
use cellfs_plain::adoption::originals::{OriginalStat, copy_ranges, open_file};
use rustix::fs::{
    self, AtFlags, FileType, Gid, Mode, OFlags, StatxTimestamp, Timespec, Timestamps, Uid,
    XattrFlags,
};
use rustix::io::Errno;

use super::progress::AdoptionProgress;

/// The mode of a file until its copy is complete.
pub(super) const UNFINISHED_MODE: u32 = 0o200;
/// The kernel's limit for the value of an attribute, and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// An entry of an open directory. The name `.` is the directory itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryAt<'a> {
    pub(super) dir: &'a OwnedFd,
    pub(super) name: &'a [u8],
}

impl EntryAt<'_> {
    /// Returns a path for the calls that take no directory.
    fn path(self) -> Vec<u8> {
        let dir = format!("/proc/self/fd/{}/", self.dir.as_raw_fd());
        [dir.as_bytes(), self.name].concat()
    }
}

/// Tells a SQLite database from a text whose neighbour has the name of a journal. Even an encrypted one has zeros.
pub(super) fn is_database(dir: &OwnedFd, name: &EntryName) -> bool {
    let stat = OriginalStat::read(dir, name.as_bytes());
    let mut start = Vec::new();
    stat.is_ok_and(|stat| stat.kind() == FileType::RegularFile)
        && open_file(dir, name)
            .and_then(|file| file.take(4096).read_to_end(&mut start))
            .is_ok()
        && start.contains(&0)
}

/// Creates `to` with the content of the original `name` of `dir`. A regular file is returned open.
pub(super) fn copy_content(
    dir: &OwnedFd,
    name: &EntryName,
    stat: &OriginalStat,
    to: EntryAt<'_>,
    progress: &AdoptionProgress,
) -> io::Result<Option<File>> {
    match stat.kind() {
        FileType::RegularFile => {
            let original = open_file(dir, name)?;
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let mode = Mode::from_raw_mode(UNFINISHED_MODE);
            let copy = File::from(fs::openat(to.dir, to.name, flags, mode)?);
            copy_ranges(&original, &copy, stat.0.stx_size, &progress.bytes)?;
            return Ok(Some(copy));
        }
        FileType::Symlink => {
            let target = fs::readlinkat(dir, name.as_bytes(), Vec::new())?;
            fs::symlinkat(target.as_c_str(), to.dir, to.name)?;
        }
        kind => {
            let mode = Mode::from_raw_mode(stat.mode());
            fs::mknodat(to.dir, to.name, kind, mode, stat.device_number())?;
        }
    }
    Ok(None)
}

/// Gives `to` the attributes of the original `from`. `opened` is `to`, if that is a file or a directory.
///
/// Returns the attributes that the folder has refused.
pub(super) fn copy_attributes(
    from: EntryAt<'_>,
    stat: &OriginalStat,
    to: EntryAt<'_>,
    opened: Option<BorrowedFd<'_>>,
) -> io::Result<Vec<String>> {
    let mut refused = Vec::new();
    let mut mode = stat.mode();
    let now = OriginalStat::read(to.dir, to.name)?;
    // The owner comes first, because a new owner clears capabilities and set-id bits.
    if now.0.stx_uid != stat.0.stx_uid && !change_owner(to, Some(stat.0.stx_uid), None)? {
        mode &= !libc::S_ISUID;
        refused.push("the owner".to_owned());
    }
    if now.0.stx_gid != stat.0.stx_gid && !change_owner(to, None, Some(stat.0.stx_gid))? {
        mode &= !libc::S_ISGID;
        refused.push("the group".to_owned());
    }
    refused.extend(copy_xattrs(from, to)?);
    if let Some(opened) = opened {
        fs::fchmod(opened, Mode::from_raw_mode(mode))?;
    }

    let convert = |time: StatxTimestamp| Timespec {
        tv_sec: time.tv_sec,
        tv_nsec: time.tv_nsec.into(),
    };
    let times = Timestamps {
        last_access: convert(stat.0.stx_atime),
        last_modification: convert(stat.0.stx_mtime),
    };
    match opened {
        Some(opened) => fs::futimens(opened, &times)?,
        None => fs::utimensat(to.dir, to.name, &times, AtFlags::SYMLINK_NOFOLLOW)?,
    }
    Ok(refused)
}

/// Returns false if this user may not give the entry away.
fn change_owner(entry: EntryAt<'_>, user: Option<u32>, group: Option<u32>) -> io::Result<bool> {
    let user = user.map(Uid::from_raw);
    let group = group.map(Gid::from_raw);
    match fs::chownat(
        entry.dir,
        entry.name,
        user,
        group,
        AtFlags::SYMLINK_NOFOLLOW,
    ) {
        Ok(()) => Ok(true),
        Err(Errno::PERM | Errno::INVAL) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Copies the extended attributes, which include access control lists. Returns the names of those that fail.
fn copy_xattrs(from: EntryAt<'_>, to: EntryAt<'_>) -> io::Result<Vec<String>> {
    let from = from.path();
    // Most entries have none, and need no large buffers.
    if matches!(
        fs::llistxattr(&from[..], &mut [0u8; 1][..]),
        Ok(0) | Err(Errno::NOTSUP)
    ) {
        return Ok(Vec::new());
    }
    let mut list = vec![0u8; XATTR_BYTES_MAX];
    let len = fs::llistxattr(&from[..], &mut list[..])?;
    let mut names: Vec<_> = list[..len].split(|byte| *byte == 0).collect();
    names.retain(|name| !name.is_empty());
    // An access control list can take away the permission to set the other attributes.
    names.sort_by_key(|name| name.starts_with(b"system."));

    let to = to.path();
    let mut value = vec![0u8; XATTR_BYTES_MAX];
    let mut refused = Vec::new();
    for name in names {
        let copied = fs::lgetxattr(&from[..], name, &mut value[..])
            .and_then(|len| fs::lsetxattr(&to[..], name, &value[..len], XattrFlags::empty()));
        if copied.is_err() {
            refused.push(String::from_utf8_lossy(name).into_owned());
        }
    }
    Ok(refused)
}
