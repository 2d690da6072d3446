//! Finds the paths of a volume below a plain directory, one name at a time, and renames entries there.
//!
//! Invariant: no symbolic link is followed, and the length of a path is not limited.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, renameat, renameat_with, statat};
use rustix::io::Errno;

use crate::name::EntryName;
use crate::path::VolumePath;

/// Opens a subdirectory without following a symbolic link.
pub fn open_directory(parent: impl AsFd, name: &[u8]) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?)
}

/// Moves the entry `name` of `dir` to `new_name` in `new_dir`. Fails with `EXIST` instead of replacing an entry.
pub fn rename_to_free(
    dir: impl AsFd,
    name: &[u8],
    new_dir: impl AsFd,
    new_name: &[u8],
) -> Result<(), Errno> {
    match renameat_with(&dir, name, &new_dir, new_name, RenameFlags::NOREPLACE) {
        // NFS and some other file systems lack the flag.
        Err(Errno::INVAL | Errno::NOSYS) => {
            match statat(&new_dir, new_name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => renameat(dir, name, new_dir, new_name),
                found => Err(found.err().unwrap_or(Errno::EXIST)),
            }
        }
        renamed => renamed,
    }
}

/// Keeps the directories along the last path open.
#[derive(Debug, Default)]
pub struct OpenDirectoryTrail(Vec<(EntryName, OwnedFd)>);

impl OpenDirectoryTrail {
    /// Returns the directory that holds `path`, and the name in that directory.
    pub fn locate<'a>(
        &'a mut self,
        root: &'a OwnedFd,
        path: &VolumePath,
    ) -> io::Result<(BorrowedFd<'a>, Vec<u8>)> {
        let mut dirs = path.names();
        let Some(name) = dirs.pop() else {
            return Ok((root.as_fd(), b".".to_vec()));
        };
        let shared = self.0.iter().zip(&dirs).take_while(|(a, b)| a.0 == **b);
        self.0.truncate(shared.count());
        for dir in dirs.split_off(self.0.len()) {
            let parent = self.0.last().map_or(root, |(_, handle)| handle);
            let opened = open_directory(parent, dir.as_bytes())?;
            self.0.push((dir, opened));
        }
        let parent = self.0.last().map_or(root, |(_, handle)| handle);
        Ok((parent.as_fd(), name.as_bytes().to_vec()))
    }
}
