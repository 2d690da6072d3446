//! Decides which originals of a working tree need no copy, because the cell's repository keeps their content.

use std::io::{self, Read};
use std::os::fd::OwnedFd;

use cellfs_base::directory_trail::open_directory;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_plain::adoption::originals::{GIT_DIRECTORY, IndexedFiles, OriginalStat, open_file};
use rustix::fs::FileType;

/// A longer file is not read into memory, and is adopted like an untracked one.
const TRACKED_BYTES_MAX: u64 = 256 << 20;

pub(super) fn read_file(dir: &OwnedFd, name: &EntryName) -> io::Result<Vec<u8>> {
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

/// Returns why an original git directory lacks objects that the folder's would expect, if it does.
pub(super) fn describe_missing_objects(
    original: &OwnedFd,
    folder: &OwnedFd,
) -> Option<&'static str> {
    let differs = |path: &[&str]| {
        let content = read_below(original, path).filter(|content| !content.is_empty());
        content.is_some() && content != read_below(folder, path)
    };
    if differs(&["shallow"]) {
        Some(
            "a shallow clone would break the cell's repository; run `git fetch --unshallow` in the original",
        )
    } else if differs(&["objects", "info", "alternates"]) {
        Some(
            "the clone borrows objects from another repository; run `git repack -a -d` in the original, and remove its objects/info/alternates",
        )
    } else if is_partial_clone(original) && !is_partial_clone(folder) {
        Some(
            "a partial clone would break the cell's repository; push its branches to the folder's repository with git",
        )
    } else {
        None
    }
}

fn read_below(dir: &OwnedFd, path: &[&str]) -> Option<Vec<u8>> {
    match path {
        [] => None,
        [name] => read_file(dir, &EntryName::new(*name).ok()?).ok(),
        [first, rest @ ..] => read_below(&open_directory(dir, first.as_bytes()).ok()?, rest),
    }
}

/// Returns whether a git directory has a remote that promises the objects that were not fetched.
fn is_partial_clone(git_dir: &OwnedFd) -> bool {
    let config = read_below(git_dir, &["config"]).unwrap_or_default();
    let config = String::from_utf8_lossy(&config).to_lowercase();
    config.lines().any(|line| {
        let setting = line.split_whitespace().collect::<String>();
        setting == "promisor=true" || setting.starts_with("partialclone=")
    })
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
        let git_dir = open_directory(dir, GIT_DIRECTORY).ok()?;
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
