//! Moves the originals from below a mounted folder to a directory beside it, and leaves a note in their place.
//!
//! A mount point cannot be renamed, so its entries are, one by one. They gather in `NAME.originals-unfinished`, which
//! the next command continues after a kill, and which takes a free name at the end.
//!
//! Invariants: no original is copied, replaced or deleted. The note is durable before the first original goes.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cellfs_base::directory_trail::{open_directory, rename_to_free};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_plain::adoption::originals::{OriginalStat, UNMOUNTED_NOTE, list_names};
use cellfs_plain::adoption::siblings::{ORIGINALS_ENDING, UNFINISHED_ENDING, name_sibling};
use rustix::fs::{self, Access, AtFlags, CWD, FileType, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};

use super::copy::{EntryAt, copy_attributes};
use crate::cli::paths::quoted;

/// The directory that a folder covers, and its parent, on one mount.
#[derive(Debug)]
pub(super) struct OriginalsMover {
    source: OwnedFd,
    parent: OwnedFd,
    parent_path: PathBuf,
    folder_name: Vec<u8>,
}

/// What a move has done.
#[derive(Debug, Default)]
pub(super) struct MoveOutcome {
    /// The new directories. A second one has the names that an interrupted move had taken already.
    pub(super) destinations: Vec<PathBuf>,
    /// The entries that stay, each with the reason.
    pub(super) left: Vec<String>,
}

fn has_entry(dir: &OwnedFd, name: &[u8]) -> bool {
    OriginalStat::read(dir, name).is_ok()
}

impl OriginalsMover {
    /// Opens the parent of the folder `dir`, which covers the directory `covered`.
    pub(super) fn open(dir: &Path, covered: OwnedFd) -> io::Result<Self> {
        let parent_path = dir.parent().ok_or(io::ErrorKind::InvalidInput)?;
        let name = dir.file_name().unwrap_or_default().as_bytes();
        let identity = OriginalStat::read(&covered, b"")?.identity();
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;

        // The descriptor of root's node is on a mount of its own, which no rename can leave. A clone of the parent's
        // mount has both directories, and lacks the folder.
        let open_in_clone = || {
            let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
            let tree = open_tree(CWD, parent_path, clone).ok()?;
            let parent = fs::openat(&tree, ".", flags, Mode::empty()).ok()?;
            let source = open_directory(&parent, name).ok()?;
            let is_same = OriginalStat::read(&source, b"").ok()?.identity() == identity;
            is_same.then_some((source, parent))
        };
        let (source, parent) = match open_in_clone() {
            Some(both) => both,
            None => (covered, fs::open(parent_path, flags, Mode::empty())?),
        };
        Ok(Self {
            source,
            parent,
            parent_path: parent_path.to_owned(),
            folder_name: name.to_vec(),
        })
    }

    fn staging_name(&self) -> Vec<u8> {
        name_sibling(&self.folder_name, UNFINISHED_ENDING, 1)
    }

    fn path_of(&self, name: &[u8]) -> PathBuf {
        self.parent_path.join(OsStr::from_bytes(name))
    }

    fn find_free_name(&self) -> Vec<u8> {
        let mut number = 1;
        loop {
            let name = name_sibling(&self.folder_name, ORIGINALS_ENDING, number);
            if !has_entry(&self.parent, &name) {
                return name;
            }
            number += 1;
        }
    }

    /// Returns where a move would put the originals now.
    pub(super) fn destination(&self) -> PathBuf {
        self.path_of(&self.find_free_name())
    }

    /// Fails with the reason if no move can succeed.
    pub(super) fn check(&self) -> io::Result<()> {
        let source = OriginalStat::read(&self.source, b"")?;
        let parent = OriginalStat::read(&self.parent, b"")?;
        let shown = quoted(&self.parent_path);
        if source.is_mount_point() || source.identity().0 != parent.identity().0 {
            let why = format!("they are on another file system than {shown}");
            return Err(io::Error::other(why));
        }
        let check_writable = |dir: &OwnedFd, name: &str| {
            let access = Access::WRITE_OK | Access::EXEC_OK;
            fs::accessat(dir, ".", access, AtFlags::empty())
                .map_err(|errno| io::Error::other(format!("cannot write in {name}: {errno}")))
        };
        check_writable(&self.parent, &shown)?;
        check_writable(&self.source, "their directory")
    }

    /// Moves all originals, and leaves a note with the text `note`.
    pub(super) fn run(&self, note: &str) -> io::Result<MoveOutcome> {
        let names = list_names(&self.source, VolumePath::ROOT)?;
        let is_resumed = has_entry(&self.parent, &self.staging_name());
        let mut outcome = MoveOutcome::default();
        if names.is_empty() && !is_resumed {
            self.write_note(note)?;
            return Ok(outcome);
        }

        self.check()?;
        let mut staging = self.open_staging()?;
        // A program has saved a file again that an interrupted move had taken.
        if names
            .iter()
            .any(|name| has_entry(&staging, name.as_bytes()))
        {
            outcome.destinations.extend(self.finish(&staging)?);
            staging = self.open_staging()?;
        }
        self.write_note(note)?;
        for name in &names {
            if let Err(error) = self.move_entry(name, &staging) {
                outcome.left.push(format!("{name}: {error}"));
            }
        }
        outcome.destinations.extend(self.finish(&staging)?);
        Ok(outcome)
    }

    fn open_staging(&self) -> io::Result<OwnedFd> {
        let name = self.staging_name();
        match fs::mkdirat(&self.parent, &name[..], Mode::RWXU) {
            Ok(()) => return open_directory(&self.parent, &name),
            Err(Errno::EXIST) => {}
            Err(errno) => return Err(errno.into()),
        }

        // In a shared parent, another user could have made the directory in order to get the files.
        let owner = OriginalStat::read(&self.source, b"")?.0.stx_uid;
        let owners = [rustix::process::geteuid().as_raw(), owner];
        let is_own = |dir: &OwnedFd| {
            OriginalStat::read(dir, b"").is_ok_and(|stat| owners.contains(&stat.0.stx_uid))
        };
        let staging = open_directory(&self.parent, &name).ok().filter(is_own);
        staging.ok_or_else(|| {
            io::Error::other(format!("{} is in the way", quoted(&self.path_of(&name))))
        })
    }

    fn write_note(&self, text: &str) -> io::Result<()> {
        match OriginalStat::read(&self.source, UNMOUNTED_NOTE.as_bytes()) {
            // A kill or a full disk has left the note empty.
            Ok(stat) if stat.0.stx_size == 0 => {
                fs::unlinkat(&self.source, UNMOUNTED_NOTE, AtFlags::empty())?;
            }
            Ok(_) => return Ok(()),
            Err(_) => {}
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(0o444);
        let mut note = File::from(fs::openat(&self.source, UNMOUNTED_NOTE, flags, mode)?);
        fs::fchmod(&note, mode)?;
        note.write_all(text.as_bytes())?;
        note.sync_all()?;
        Ok(fs::fsync(&self.source)?)
    }

    fn move_entry(&self, name: &EntryName, staging: &OwnedFd) -> io::Result<()> {
        let name = name.as_bytes();
        let stat = OriginalStat::read(&self.source, name)?;
        let is_locked = stat.kind() == FileType::Directory && stat.mode() & 0o200 == 0;
        match rename_to_free(&self.source, name, staging, name) {
            // A directory gets a new `..`, which needs the permission to write in it.
            Err(Errno::ACCESS) if is_locked => {
                let dir = open_directory(&self.source, name)?;
                fs::fchmod(&dir, Mode::from_raw_mode(stat.mode() | 0o200))?;
                let moved = rename_to_free(&self.source, name, staging, name);
                fs::fchmod(&dir, Mode::from_raw_mode(stat.mode()))?;
                Ok(moved?)
            }
            Err(Errno::BUSY) => Err(io::Error::other("another file system is mounted there")),
            moved => Ok(moved?),
        }
    }

    /// Gives the gathered originals the attributes of their former directory, and a free name. Returns `None` if there
    /// are none.
    fn finish(&self, staging: &OwnedFd) -> io::Result<Option<PathBuf>> {
        let staging_name = self.staging_name();
        if fs::unlinkat(&self.parent, &staging_name[..], AtFlags::REMOVEDIR).is_ok() {
            return Ok(None);
        }
        let stat = OriginalStat::read(&self.source, b"")?;
        let [from, to] = [&self.source, staging].map(|dir| EntryAt { dir, name: b"." });
        copy_attributes(from, &stat, to, Some(staging.as_fd()))?;
        fs::fsync(staging)?;
        fs::fsync(&self.source)?;

        let name = self.find_free_name();
        rename_to_free(&self.parent, &staging_name, &self.parent, &name)?;
        Ok(Some(self.path_of(&name)))
    }
}
