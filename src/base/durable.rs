//! Creates directories and small files durably: the result survives a power loss once the call
//! returns.
//!
//! A new directory entry is durable only after an fsync of the parent directory, so every created
//! ancestor needs an fsync. Existing directories are synced too, because an earlier run may have
//! crashed between mkdir and fsync.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

use crate::descriptors::open_with_eviction;

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(p) if !p.as_os_str().is_empty() => p,
        Some(_) => Path::new("."),
        None => path,
    }
}

/// Makes the entries of a directory durable.
///
/// # Errors
/// Fails on I/O errors.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    open_with_eviction(|| File::open(dir))?.sync_all()
}

/// Durably creates a directory and any missing parents.
///
/// # Errors
/// Fails on I/O errors.
pub fn create_dirs(path: &Path) -> io::Result<()> {
    create_dirs_with_mode(path, 0o777)
}

/// Like [`create_dirs`], with `mode` as the permissions of new directories.
///
/// # Errors
/// Fails on I/O errors.
pub fn create_dirs_with_mode(path: &Path, mode: u32) -> io::Result<()> {
    let up = parent(path);
    match DirBuilder::new().mode(mode).create(path) {
        Ok(()) => {}
        Err(e) if e.kind() == ErrorKind::NotFound && up != path => {
            create_dirs_with_mode(up, mode)?;
            return create_dirs_with_mode(path, mode);
        }
        Err(e) if path.is_dir() => {
            // A user with access to a directory may lack read permission on the parent.
            tracing::trace!(path = %path.display(), error = %e, "directory already exists");
            return match sync_dir(up) {
                Err(e) if e.kind() == ErrorKind::PermissionDenied => Ok(()),
                done => done,
            };
        }
        Err(e) => return Err(e),
    }
    sync_dir(up)
}

/// Replaces a file atomically: writes a sibling file, fsyncs, renames, then fsyncs the directory.
///
/// # Errors
/// Fails on I/O errors, leaving either the old or the new file.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let (file, written) = write_beside(path, bytes, mode)?;
    file.sync_all()?;
    fs::rename(written, path)?;
    sync_dir(parent(path))
}

/// Writes the sibling file that is to replace `path`.
pub(crate) fn write_beside(path: &Path, bytes: &[u8], mode: u32) -> io::Result<(File, PathBuf)> {
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(".new");
    let temp_path = path.with_file_name(name);
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temp_path)?;
    file.write_all(bytes)?;
    Ok((file, temp_path))
}

/// Removes a tree whose directories may have modes that forbid it. Follows no link, and syncs nothing.
///
/// # Errors
/// Fails on I/O errors, and if there is no such directory.
pub fn remove_tree(top: &Path) -> io::Result<()> {
    match fs::remove_dir_all(top) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
        removed => return removed,
    }
    // The walk opens a directory only after it has yielded it.
    for entry in WalkDir::new(top).follow_root_links(false) {
        let entry = entry?;
        if entry.file_type().is_dir() {
            fs::set_permissions(entry.path(), fs::Permissions::from_mode(0o700))?;
        }
    }
    fs::remove_dir_all(top)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_goes_whatever_its_modes_and_no_link_is_followed() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        fs::create_dir_all(top.join("a/b")).unwrap();
        std::os::unix::fs::symlink(dir.path(), top.join("a/b/link")).unwrap();
        for locked in ["a/b", "a"] {
            fs::set_permissions(top.join(locked), fs::Permissions::from_mode(0o000)).unwrap();
        }
        remove_tree(&top).unwrap();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }

    #[test]
    fn create_dirs_is_recursive_and_idempotent() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b/c");
        create_dirs(&deep).unwrap();
        create_dirs(&deep).unwrap();
        let file = deep.join("f");
        replace(&file, b"one", 0o600).unwrap();
        replace(&file, b"two", 0o600).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"two");
        assert_eq!(fs::read_dir(&deep).unwrap().count(), 1);
        assert!(create_dirs(&file.join("x")).is_err());
    }
}
