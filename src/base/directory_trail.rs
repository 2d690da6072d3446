//! Finds the paths of a volume below a plain directory, one name at a time.
//!
//! Invariant: no symbolic link is followed, and the length of a path is not limited.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags};

use crate::name::EntryName;
use crate::path::VolumePath;

/// Opens a subdirectory without following a symbolic link.
pub fn open_directory(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?)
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
            let opened = open_directory(parent.as_fd(), dir.as_bytes())?;
            self.0.push((dir, opened));
        }
        let parent = self.0.last().map_or(root, |(_, handle)| handle);
        Ok((parent.as_fd(), name.as_bytes().to_vec()))
    }
}
