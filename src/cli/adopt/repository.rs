//! Decides which originals of a working tree need no copy, because the cell's repository keeps their content.

use std::io::{self, Read};
use std::os::fd::OwnedFd;

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_services::adoption::originals::{
    IndexedFiles, OriginalStat, open_file, open_subdirectory,
};
use rustix::fs::FileType;

/// The name of the git directory in a working tree.
pub(super) const GIT_DIRECTORY: &[u8] = b".git";
/// A longer file is not read into memory, and is adopted like an untracked one.
const TRACKED_BYTES_MAX: u64 = 256 << 20;

pub(super) fn is_git_directory(dir: &OwnedFd) -> bool {
    let has = |name: &&[u8]| OriginalStat::read(dir, name).is_ok();
    [&b"HEAD"[..], b"objects", b"refs"].iter().all(has)
}

fn read_file(dir: &OwnedFd, name: &EntryName) -> io::Result<Vec<u8>> {
    let stat = OriginalStat::read(dir, name.as_bytes())?;
    let mut content = Vec::new();
    match stat.kind() {
        FileType::Symlink => {
            content = rustix::fs::readlinkat(dir, name.as_bytes(), content)?.into_bytes();
        }
        FileType::RegularFile if stat.0.stx_size <= TRACKED_BYTES_MAX => {
            open_file(dir, name)?.read_to_end(&mut content)?;
        }
        _ => return Err(io::ErrorKind::Unsupported.into()),
    }
    Ok(content)
}

/// Returns whether the original git directory lacks commits that the folder's would expect.
pub(super) fn is_more_shallow(original: &OwnedFd, folder: &OwnedFd) -> bool {
    let read = |dir| read_file(dir, &EntryName::new("shallow").ok()?).ok();
    read(original).is_some_and(|ends| Some(ends) != read(folder))
}

/// An original working tree whose commits and staged changes the cell's repository has taken in.
#[derive(Debug)]
pub(super) struct AdoptedWorkingTree {
    top: VolumePath,
    index: IndexedFiles,
}

impl AdoptedWorkingTree {
    /// Reads the index of the original working tree `dir`, which is at `top`.
    pub(super) fn read(dir: &OwnedFd, top: &VolumePath) -> Option<Self> {
        let git_dir = open_subdirectory(dir, GIT_DIRECTORY).ok()?;
        let index = read_file(&git_dir, &EntryName::new("index").ok()?).ok()?;
        Some(Self {
            top: top.clone(),
            index: IndexedFiles::parse(&index)?,
        })
    }

    /// Returns whether the original `name` of `dir`, which is at `path`, has no uncommitted edit.
    pub(super) fn is_unedited(&self, dir: &OwnedFd, name: &EntryName, path: &VolumePath) -> bool {
        let inner = VolumePath::from_names(&path.names()[self.top.names().len()..]);
        let inner = inner.as_bytes();
        self.index.tracks(inner)
            && read_file(dir, name).is_ok_and(|content| self.index.has_content(inner, &content))
    }
}
