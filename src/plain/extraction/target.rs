//! Creates the entries of an extraction in the target directory, and sets their attributes.
//!
//! Invariants: no call replaces an entry or follows a symbolic link. Paths are resolved one name at
//! a time, so their length is not limited. Until the end, only the caller's user can enter the
//! directory, so nobody else can swap an entry or read a file before it has its mode. Threads: one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cellfs_base::clock;
use cellfs_base::directory_trail::{OpenDirectoryTrail, open_directory, rename_to_free};
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::{CommandError, CommandResult};
use rustix::fs::{
    Advice, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use super::plan::ItemAttributes;
use super::{ExtractionRemark, ExtractionReport};

const ACL_NAMES: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];
const OWNER: &str = "owner";
const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
const PRIVATE_DIR: Mode = Mode::RWXU;
const PRIVATE_FILE: Mode = Mode::RUSR.union(Mode::WUSR);

/// Returns whether an error would repeat for every further entry.
pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    [StorageFull, QuotaExceeded, ReadOnlyFilesystem].contains(&error.kind())
}

/// Resolves the links in a path whose last components need not exist.
fn resolve(dir: &Path) -> io::Result<PathBuf> {
    match (dir.canonicalize(), dir.parent().zip(dir.file_name())) {
        (Err(error), Some((parent, name)))
            if error.kind() == io::ErrorKind::NotFound && !dir.is_symlink() =>
        {
            Ok(resolve(parent)?.join(name))
        }
        (resolved, _) => resolved,
    }
}

/// Returns the resolved target, which must be absent or empty and outside the state directory.
pub(super) fn check_destination(given: &Path, state: &Path) -> CommandResult<PathBuf> {
    let shown = given.display();
    let hint = "name a new or empty directory outside the state directory";
    let unusable = |error| CommandError::failed(format!("cannot use {shown}: {error}")).hint(hint);
    let dir = std::path::absolute(given)
        .and_then(|dir| resolve(&dir))
        .map_err(unusable)?;
    // Inodes also reveal a second mount of the state directory.
    let inode = |path: &Path| {
        fs::metadata(path)
            .ok()
            .map(|metadata| (metadata.dev(), metadata.ino()))
    };
    let mut ancestors = dir.ancestors().filter_map(inode);
    if ancestors.any(|ancestor| Some(ancestor) == inode(state)) {
        let what = format!("{shown} is inside the state directory");
        return Err(CommandError::usage(what).hint(hint));
    }

    let entries = match fs::read_dir(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(dir),
        entries => entries.map_err(unusable)?,
    };
    for entry in entries {
        // A freshly made file system has this directory.
        if entry.map_err(unusable)?.file_name() != "lost+found" {
            return Err(CommandError::failed(format!("{shown} is not empty")).hint(hint));
        }
    }
    Ok(dir)
}

/// Returns whether a directory lies in a FUSE file system, whose program never learns of a `syncfs`.
fn is_on_fuse(dir: impl AsFd) -> bool {
    rustix::fs::fstatfs(dir).is_ok_and(|found| found.f_type == FUSE_SUPER_MAGIC)
}

/// Opens a file or a directory for `fsync`. No other entry can be synced.
fn open_for_sync(dir: BorrowedFd<'_>, name: &[u8]) -> io::Result<Option<File>> {
    let stat = match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(None),
        stat => stat?,
    };
    let kind = FileType::from_raw_mode(stat.st_mode);
    if ![FileType::RegularFile, FileType::Directory].contains(&kind) {
        return Ok(None);
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(Some(
        rustix::fs::openat(dir, name, flags, Mode::empty())?.into(),
    ))
}

/// The directory that an extraction fills.
pub(super) struct ExtractionTarget {
    dir: PathBuf,
    root: OwnedFd,
    trail: OpenDirectoryTrail,
    /// The name of the file being written, in the top directory.
    unfinished: String,
    /// For each attribute that could not be set and each cause: the first path, and the count.
    unset: BTreeMap<(String, i32), (VolumePath, u64)>,
    /// Whether each file and directory needs an `fsync` of its own.
    syncs_each_entry: bool,
    /// The first such `fsync` that has failed.
    sync_failure: Option<io::Error>,
}

impl ExtractionTarget {
    /// Creates or takes over a directory that [`check_destination`] has returned.
    pub(super) fn create(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let root = open_directory(rustix::fs::CWD, dir.as_os_str().as_bytes())?;
        // These calls fail on another user's directory and on some file systems. The report then
        // has the same failures from the final attributes.
        let _ = rustix::fs::fchown(&root, Some(rustix::process::geteuid()), None);
        let _ = rustix::fs::fchmod(&root, PRIVATE_DIR);
        for name in ACL_NAMES {
            let _ = rustix::fs::fremovexattr(&root, name);
        }
        Ok(Self {
            dir: dir.to_owned(),
            syncs_each_entry: is_on_fuse(&root),
            sync_failure: None,
            root,
            trail: OpenDirectoryTrail::default(),
            unfinished: format!(".cellfs-unfinished-{:x}", clock::now_ns()),
            unset: BTreeMap::new(),
        })
    }

    pub(super) fn create_directory(&mut self, path: &VolumePath) -> io::Result<()> {
        match path.as_bytes() {
            b"" => Ok(()),
            b"lost+found" => self.ensure_directory(path),
            _ => {
                let (dir, name) = self.trail.locate(&self.root, path)?;
                Ok(rustix::fs::mkdirat(dir, name, PRIVATE_DIR)?)
            }
        }
    }

    /// Creates a directory in the top directory, unless it exists.
    pub(super) fn ensure_directory(&self, path: &VolumePath) -> io::Result<()> {
        match rustix::fs::mkdirat(&self.root, path.as_bytes(), PRIVATE_DIR) {
            Err(Errno::EXIST) => open_directory(self.root.as_fd(), path.as_bytes()).map(drop),
            made => Ok(made?),
        }
    }

    pub(super) fn create_symlink(&mut self, path: &VolumePath, text: &[u8]) -> io::Result<()> {
        let (dir, name) = self.trail.locate(&self.root, path)?;
        Ok(rustix::fs::symlinkat(text, dir, name)?)
    }

    pub(super) fn create_node(
        &mut self,
        path: &VolumePath,
        kind: FileType,
        device: u64,
    ) -> io::Result<()> {
        let (dir, name) = self.trail.locate(&self.root, path)?;
        Ok(rustix::fs::mknodat(dir, name, kind, PRIVATE_FILE, device)?)
    }

    pub(super) fn link(&mut self, existing: &VolumePath, path: &VolumePath) -> io::Result<()> {
        let mut other_trail = OpenDirectoryTrail::default();
        let (old_dir, old_name) = other_trail.locate(&self.root, existing)?;
        let (dir, name) = self.trail.locate(&self.root, path)?;
        let flags = AtFlags::empty();
        Ok(rustix::fs::linkat(old_dir, old_name, dir, name, flags)?)
    }

    /// Creates a file under a temporary name. [`Self::name_file`] or [`Self::discard_file`] follows.
    pub(super) fn begin_file(&self) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.root, &self.unfinished, flags, PRIVATE_FILE)?.into())
    }

    /// Like [`Self::begin_file`], with a file that exists on the same file system.
    pub(super) fn take_file(&self, file: &Path) -> io::Result<()> {
        let cwd = rustix::fs::CWD;
        Ok(rustix::fs::renameat(
            cwd,
            file,
            &self.root,
            &self.unfinished,
        )?)
    }

    pub(super) fn name_file(&mut self, path: &VolumePath) -> io::Result<()> {
        let (dir, name) = self.trail.locate(&self.root, path)?;
        let from = self.unfinished.as_bytes();
        Ok(rename_to_free(&self.root, from, dir, &name)?)
    }

    pub(super) fn discard_file(&self) {
        let _may_not_exist = rustix::fs::unlinkat(&self.root, &self.unfinished, AtFlags::empty());
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.root)?)
    }

    pub(super) fn read_type(&mut self, path: &VolumePath) -> io::Result<FileType> {
        let (dir, name) = self.trail.locate(&self.root, path)?;
        let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(FileType::from_raw_mode(stat.st_mode))
    }

    pub(super) fn read_symlink(&mut self, path: &VolumePath) -> io::Result<Vec<u8>> {
        let (dir, name) = self.trail.locate(&self.root, path)?;
        Ok(rustix::fs::readlinkat(dir, name, Vec::new())?.into_bytes())
    }

    /// Opens a file so that reads get what [`Self::sync`] has put on the disk, and not the kernel's copy.
    pub(super) fn open_uncached(&mut self, path: &VolumePath) -> io::Result<File> {
        let (dir, name) = self.trail.locate(&self.root, path)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = rustix::fs::openat(dir, name, flags, Mode::empty())?;
        let _only_advice = rustix::fs::fadvise(&file, 0, None, Advice::DontNeed);
        Ok(file.into())
    }

    /// Makes an entry durable, unless the `syncfs` of [`Self::finish`] does so.
    pub(super) fn sync_entry(&mut self, path: &VolumePath) {
        self.sync_after(path, |_| ());
    }

    /// Opens the entry before `change`, because a new mode may forbid that.
    fn sync_after(&mut self, path: &VolumePath, change: impl FnOnce(&mut Self)) {
        if !self.syncs_each_entry {
            return change(self);
        }
        let located = self.trail.locate(&self.root, path);
        let opened = located.and_then(|(dir, name)| open_for_sync(dir, &name));
        change(self);
        let synced = opened.and_then(|entry| entry.map_or(Ok(()), |entry| entry.sync_all()));
        if let Err(error) = synced {
            let what = format!("cannot sync /{path}: {error}");
            self.sync_failure
                .get_or_insert_with(|| io::Error::new(error.kind(), what));
        }
    }

    /// Sets as many of the attributes as possible, as the last change of an entry. [`Self::finish`] reports the others.
    pub(super) fn set_attributes(&mut self, path: &VolumePath, attributes: &ItemAttributes) {
        self.sync_after(path, |this| this.try_attributes(path, attributes));
    }

    fn try_attributes(&mut self, path: &VolumePath, attributes: &ItemAttributes) {
        let failures = match self.trail.locate(&self.root, path) {
            Ok((dir, name)) => {
                // Extended attributes of links and special files can only be set by path.
                let mut by_path = [self.dir.as_os_str().as_bytes(), b"/", path.as_bytes()].concat();
                if by_path.len() > PATH_BYTES_MAX {
                    by_path = format!("/proc/self/fd/{}/", dir.as_raw_fd()).into();
                    by_path.extend(&name);
                }
                apply_attributes(dir, &name, &by_path, attributes)
            }
            Err(error) => {
                let errno = Errno::from_io_error(&error).unwrap_or(Errno::IO);
                vec![("attributes".to_owned(), errno)]
            }
        };
        for (what, errno) in failures {
            let entry = self.unset.entry((what, errno.raw_os_error()));
            entry.or_insert_with(|| (path.clone(), 0)).1 += 1;
        }
    }

    /// Reports the attributes that could not be set, and makes the extraction durable.
    pub(super) fn finish(self, report: &mut ExtractionReport) -> io::Result<()> {
        let is_root = rustix::process::geteuid().is_root();
        for ((what, code), (path, count)) in self.unset {
            let errno = Errno::from_raw_os_error(code);
            let reason = match count - 1 {
                0 => format!("cannot set the {what}: {errno}"),
                more => format!("cannot set the {what} here and on {more} more entries: {errno}"),
            };
            // A user namespace refuses an id that it does not map as invalid.
            let lacks_privilege =
                !is_root && errno == Errno::PERM || what == OWNER && errno == Errno::INVAL;
            if lacks_privilege {
                report
                    .notes
                    .push(ExtractionRemark::new(Some(&path), reason));
            } else {
                report.add_target_problem(&path, reason);
            }
        }

        if let Some(failure) = self.sync_failure {
            return Err(failure);
        }
        // The extraction may have created the directories above its own.
        let parents = self
            .dir
            .ancestors()
            .skip(1)
            .map_while(|dir| File::open(dir).ok());
        for parent in parents.take_while(|parent| is_on_fuse(parent)) {
            parent.sync_all()?;
        }
        Ok(rustix::fs::syncfs(&self.root)?)
    }
}

/// Returns the attributes that could not be set, with the causes.
fn apply_attributes(
    dir: BorrowedFd<'_>,
    name: &[u8],
    by_path: &[u8],
    attributes: &ItemAttributes,
) -> Vec<(String, Errno)> {
    let mut failures = Vec::new();
    let mut check = |what: &str, result: Result<(), Errno>| {
        failures.extend(result.err().map(|errno| (what.to_owned(), errno)));
        result.is_ok()
    };
    let flags = AtFlags::SYMLINK_NOFOLLOW;
    let mut mode = attributes.mode;
    // The owner comes first, because a change of the owner clears set-id bits and capabilities.
    if let Some((uid, gid)) = attributes.owner {
        let uid = (uid != u32::MAX).then(|| Uid::from_raw(uid));
        let gid = (gid != u32::MAX).then(|| Gid::from_raw(gid));
        if !check(OWNER, rustix::fs::chownat(dir, name, uid, gid, flags)) {
            // A program must not run with the rights of the user who happens to extract it.
            for (bit, uid, gid) in [(0o4000, uid, None), (0o2000, None, gid)] {
                if rustix::fs::chownat(dir, name, uid, gid, flags).is_err() {
                    mode = mode.map(|mode| mode & !bit);
                }
            }
        }
    }
    if let Some(mtime) = attributes.mtime {
        let time = Timespec {
            tv_sec: mtime.div_euclid(1_000_000_000),
            tv_nsec: mtime.rem_euclid(1_000_000_000),
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        check("time", rustix::fs::utimensat(dir, name, &times, flags));
    }

    // An ACL can take away the permission that other attributes need, so ACLs come after them. The
    // mode then gives an ACL its mask, as in the folder.
    let mut xattrs: Vec<_> = attributes.xattrs.iter().collect();
    xattrs.sort_by_key(|(key, _)| ACL_NAMES.contains(&key.as_slice()));
    for (key, value) in xattrs {
        let set = rustix::fs::lsetxattr(by_path, key.as_slice(), value, XattrFlags::empty());
        check(&format!("attribute {}", String::from_utf8_lossy(key)), set);
    }
    if let Some(mode) = mode.map(Mode::from_raw_mode) {
        let set = match name {
            b"." => rustix::fs::fchmod(dir, mode),
            _ => rustix::fs::chmodat(dir, name, mode, AtFlags::empty()),
        };
        check("mode", set);
    }
    failures
}
