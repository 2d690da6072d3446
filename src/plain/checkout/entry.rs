//! Compares and changes one name in a directory of the checkout.
//!
//! Invariant: a name goes from one complete file to the next in a single rename. All methods block.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use cellfs_base::directory_trail::open_directory;
use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_model::record::model::FileKind;
use cellfs_past::snapshot::SnapshotEntry;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Stat, Timespec, Timestamps};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::directory::CheckoutDirectory;
use super::large::hash_file;

/// A name in an open directory, and what has that name now.
pub(super) struct DiskEntry<'a> {
    dir: BorrowedFd<'a>,
    name: Vec<u8>,
    pub(super) stat: Option<Stat>,
}

/// Nobody may write a file, and only the node a directory. The node can always read both.
fn choose_mode(entry: &SnapshotEntry) -> u32 {
    match entry.kind {
        FileKind::Dir => entry.mode & 0o755 | 0o700,
        _ => entry.mode & 0o555 | 0o400,
    }
}

fn apply_attributes(dir: BorrowedFd<'_>, name: &[u8], entry: &SnapshotEntry) -> io::Result<()> {
    if entry.kind != FileKind::Symlink {
        fs::chmodat(
            dir,
            name,
            Mode::from_raw_mode(choose_mode(entry)),
            AtFlags::empty(),
        )?;
    }
    let time = Timespec {
        tv_sec: entry.mtime.div_euclid(1_000_000_000),
        tv_nsec: entry.mtime.rem_euclid(1_000_000_000),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(fs::utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

impl<'a> DiskEntry<'a> {
    pub(super) fn find(dir: BorrowedFd<'a>, name: Vec<u8>) -> io::Result<Self> {
        let stat = match fs::statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => None,
            stat => Some(stat?),
        };
        Ok(Self { dir, name, stat })
    }

    pub(super) fn has_type(&self, kind: FileKind) -> bool {
        let wanted = match kind {
            FileKind::Dir => FileType::Directory,
            FileKind::Symlink => FileType::Symlink,
            _ => FileType::RegularFile,
        };
        self.stat
            .is_some_and(|stat| FileType::from_raw_mode(stat.st_mode) == wanted)
    }

    /// Opens a regular file that has this length.
    pub(super) fn open_if_sized(&self, len: u64) -> Option<File> {
        let is_sized =
            self.has_type(FileKind::File) && u64::try_from(self.stat?.st_size) == Ok(len);
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = is_sized.then(|| fs::openat(self.dir, &self.name, flags, Mode::empty()))?;
        file.ok().map(File::from)
    }

    pub(super) fn list_names(&self) -> io::Result<Vec<EntryName>> {
        let mut names = Vec::new();
        for entry in fs::Dir::new(open_directory(self.dir, &self.name)?)? {
            // `.` and `..` are no valid names.
            names.extend(EntryName::new(entry?.file_name().to_bytes()));
        }
        Ok(names)
    }

    pub(super) fn remove(&mut self, out: &mut CheckoutDirectory) -> io::Result<()> {
        if self.has_type(FileKind::Dir) {
            // The standard library follows no link below the path, but takes no descriptor.
            let dir = format!("/proc/self/fd/{}", self.dir.as_raw_fd());
            std::fs::remove_dir_all(Path::new(&dir).join(OsStr::from_bytes(&self.name)))?;
        } else if let Some(stat) = &self.stat {
            fs::unlinkat(self.dir, &self.name, AtFlags::empty())?;
            out.forget_file(stat);
        }
        self.stat = None;
        Ok(())
    }

    /// Returns whether the directory is new.
    pub(super) fn ensure_directory(
        &mut self,
        out: &mut CheckoutDirectory,
        entry: &SnapshotEntry,
    ) -> io::Result<bool> {
        let is_new = !self.has_type(FileKind::Dir);
        let mode = choose_mode(entry);
        if is_new {
            self.remove(out)?;
            fs::mkdirat(self.dir, &self.name, Mode::RWXU)?;
        }
        if self.stat.is_none_or(|stat| stat.st_mode & 0o7777 != mode) {
            fs::chmodat(
                self.dir,
                &self.name,
                Mode::from_raw_mode(mode),
                AtFlags::empty(),
            )?;
        }
        Ok(is_new)
    }

    /// Returns the target, if the name is that of a link.
    pub(super) fn read_link(&self) -> Option<Vec<u8>> {
        let target = fs::readlinkat(self.dir, &self.name, Vec::new()).ok()?;
        Some(target.into_bytes())
    }

    /// Returns whether the name is that of a small file or a link with these bytes.
    pub(super) fn has_content(&self, kind: FileKind, bytes: &[u8]) -> bool {
        if kind == FileKind::Symlink {
            return self.read_link().is_some_and(|target| target == bytes);
        }
        let mut present = Vec::new();
        let file = self.open_if_sized(bytes.len() as u64);
        file.is_some_and(|mut file| file.read_to_end(&mut present).is_ok()) && present == bytes
    }

    /// Returns the SHA-256 of a file, or of the target of a link.
    pub(super) fn hash_content(&self, stop: &CancellationToken) -> io::Result<Option<[u8; 32]>> {
        if let Some(target) = self.read_link() {
            return hash_file(target.as_slice(), stop).map(Some);
        }
        let len = self.stat.map(|stat| stat.st_size.unsigned_abs());
        let file = len.and_then(|len| self.open_if_sized(len));
        file.map(|file| hash_file(&file, stop)).transpose()
    }

    /// Gives the name to a temporary file, which has the content with the id `content`.
    pub(super) fn replace(
        &mut self,
        out: &mut CheckoutDirectory,
        new: &Path,
        entry: &SnapshotEntry,
        content: Oid,
    ) -> io::Result<()> {
        apply_attributes(fs::CWD, new.as_os_str().as_bytes(), entry)?;
        if self.has_type(FileKind::Dir) {
            self.remove(out)?;
        }
        fs::renameat(fs::CWD, new, self.dir, &self.name)?;
        if let Some(old) = &self.stat {
            out.forget_file(old);
        }
        self.mark_verified(out, content)
    }

    /// Corrects the mode and the time of a file that has the content with the id `content`.
    pub(super) fn set_attributes(
        &self,
        out: &mut CheckoutDirectory,
        entry: &SnapshotEntry,
        content: Oid,
    ) -> io::Result<()> {
        let is_right = self.stat.is_some_and(|stat| {
            let mtime = i128::from(stat.st_mtime) * 1_000_000_000 + i128::from(stat.st_mtime_nsec);
            let has_mode =
                entry.kind == FileKind::Symlink || stat.st_mode & 0o7777 == choose_mode(entry);
            has_mode && mtime == i128::from(entry.mtime)
        });
        if !is_right {
            apply_attributes(self.dir, &self.name, entry)?;
        } else if self
            .stat
            .is_some_and(|stat| out.is_verified(&stat, &content))
        {
            return Ok(());
        }
        self.mark_verified(out, content)
    }

    fn mark_verified(&self, out: &mut CheckoutDirectory, content: Oid) -> io::Result<()> {
        let stat = fs::statat(self.dir, &self.name, AtFlags::SYMLINK_NOFOLLOW)?;
        out.mark_verified(&stat, &content);
        Ok(())
    }
}
