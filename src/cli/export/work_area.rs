//! The two hidden directories beside a folder in which its export is made, and the renames that end the export.
//!
//! One directory becomes the plain files. The other has the fetched files, and two symbolic links from which a
//! repeated command learns how far a killed one has come. They are siblings of the folder, because moving a directory
//! to another parent needs the permission to write it.
//!
//! Invariant: nothing that the folder has hidden ever gets one of these two names, so removing them loses nothing.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use cellfs_base::durable;
use cellfs_base::io_error::if_present;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_plain::adoption::originals::UNMOUNTED_NOTE;
use cellfs_plain::adoption::siblings::{BEFORE_EXPORT_ENDING, name_sibling};
use data_encoding::HEXLOWER;

use crate::cli::mount_point::is_cellfs_mount;
use crate::cli::paths::quoted;

/// The link that exists from before the unmount. Its text is `INODE:TIME`, with the inode number of the verified export
/// and the time of the folder's last mount, or else [`NO_INODE`].
const VERIFIED_LINK: &str = "verified";
const NO_INODE: &str = "none";
/// The link to the place of what the folder has hidden.
const HIDDEN_LINK: &str = "hidden";

/// The work area of one folder, which no other command uses meanwhile.
#[derive(Debug)]
pub(super) struct ExportWorkArea {
    folder: PathBuf,
    /// The directory with the fetched files and the links.
    pub(super) dir: PathBuf,
    /// The directory that takes the folder's place.
    pub(super) files: PathBuf,
    _lock: File,
}

/// Returns a name of a fixed length, because that of the folder may be as long as a name can be.
fn locate(folder: &Path) -> PathBuf {
    let mut hasher = Sha256Hasher::default();
    hasher.update(folder.file_name().unwrap_or_default().as_bytes());
    let hash = HEXLOWER.encode(&hasher.finish()[..6]);
    folder.with_file_name(format!(".cellfs-export-{hash}"))
}

/// Returns whether an export of a folder has come as far as the unmount, and has not ended.
pub(super) fn was_interrupted(folder: &Path) -> bool {
    locate(folder).join(VERIFIED_LINK).is_symlink()
}

/// Returns the first name for what a folder has hidden that `is_free` accepts.
fn name_hidden(folder: &Path, is_free: impl Fn(&Path) -> bool) -> PathBuf {
    let name = folder.file_name().unwrap_or_default().as_bytes();
    let mut number = 1;
    loop {
        let sibling = name_sibling(name, BEFORE_EXPORT_ENDING, number);
        let place = folder.with_file_name(OsStr::from_bytes(&sibling));
        if is_free(&place) {
            return place;
        }
        number += 1;
    }
}

/// Removes the note that says how to mount a folder again. cellfs writes it read-only, so a writable file is the user's.
fn remove_note(folder: &Path) {
    let note = folder.join(UNMOUNTED_NOTE);
    let found = note.symlink_metadata();
    if found.is_ok_and(|found| found.is_file() && found.permissions().readonly()) {
        let _else_it_moves_away = fs::remove_file(note);
    }
}

impl ExportWorkArea {
    /// Creates the work area of a folder, or takes over that of an earlier command.
    pub(super) fn open(folder: &Path) -> CommandResult<Self> {
        let dir = locate(folder);
        let unusable = |error: io::Error| {
            CommandError::failed(format!("cannot use {}: {error}", quoted(&dir)))
        };
        if let Err(error) = DirBuilder::new().mode(0o700).create(&dir)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(unusable(error));
        }
        let metadata = fs::symlink_metadata(&dir).map_err(unusable)?;
        if !metadata.is_dir() || metadata.uid() != rustix::process::geteuid().as_raw() {
            let what = format!(
                "{} is in the way, and is no directory of this user",
                quoted(&dir)
            );
            return Err(CommandError::failed(what).hint("move it away"));
        }

        let lock = File::open(&dir).map_err(unusable)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(unusable(error)),
            Err(TryLockError::WouldBlock) => {
                return Err(CommandError::failed("another command is exporting it")
                    .hint("wait for that command, or interrupt it"));
            }
        }
        Ok(Self {
            folder: folder.to_owned(),
            files: dir.with_extension("files"),
            dir,
            _lock: lock,
        })
    }

    fn set_link(&self, name: &str, text: impl AsRef<Path>) -> io::Result<()> {
        let new = self.dir.join("new-link");
        if_present(fs::remove_file(&new))?;
        symlink(text, &new)?;
        fs::rename(new, self.dir.join(name))?;
        durable::sync_dir(&self.dir)
    }

    /// Returns whether the verified export has the folder's place. The user may have worked in it since.
    ///
    /// An export does not count if the folder was mounted over it later, because it lacks the work of that time.
    pub(super) fn is_placed(&self, mounted_ms: Option<u64>) -> bool {
        let text = fs::read_link(self.dir.join(VERIFIED_LINK)).unwrap_or_default();
        let Some((inode, time)) = text.to_str().and_then(|text| text.split_once(':')) else {
            return false;
        };
        !is_cellfs_mount(&self.folder)
            && mounted_ms.is_none_or(|mounted_ms| time.parse() == Ok(mounted_ms))
            && fs::symlink_metadata(&self.folder)
                .is_ok_and(|found| inode.parse() == Ok(found.ino()))
    }

    /// Removes an export that has not taken the folder's place. The fetched files that it has not used stay.
    pub(super) fn discard_files(&self) -> io::Result<()> {
        // The file system may give the number to another directory.
        if was_interrupted(&self.folder) && self.files.exists() {
            self.set_link(VERIFIED_LINK, NO_INODE)?;
        }
        if_present(durable::remove_tree(&self.files)).map(drop)
    }

    pub(super) fn mark_verified(&self, mounted_ms: Option<u64>) -> io::Result<()> {
        let inode = fs::symlink_metadata(&self.files)?.ino();
        self.set_link(
            VERIFIED_LINK,
            format!("{inode}:{}", mounted_ms.unwrap_or(0)),
        )
    }

    /// Closes the export to other users if the directory that it replaces is closed to them.
    ///
    /// The folder of an ordinary user lets nobody else in, whatever its mode, so that mode may never have been chosen.
    fn keep_private(&self) -> io::Result<()> {
        const OWNER_BITS: u32 = 0o7700;

        let is_private = fs::symlink_metadata(&self.folder)
            .is_ok_and(|found| found.is_dir() && found.mode() & 0o7777 & !OWNER_BITS == 0);
        if !is_private || rustix::process::geteuid().is_root() {
            return Ok(());
        }
        let mode = fs::symlink_metadata(&self.files)?.mode();
        fs::set_permissions(&self.files, Permissions::from_mode(mode & OWNER_BITS))
    }

    /// Moves the export to the place of the unmounted folder, after moving away whatever is there.
    pub(super) fn take_place(&self) -> io::Result<()> {
        use io::ErrorKind::{AlreadyExists, DirectoryNotEmpty};

        self.keep_private()?;
        remove_note(&self.folder);
        // The rename of a directory can replace nothing but an empty directory.
        match fs::rename(&self.files, &self.folder) {
            Err(error) if matches!(error.kind(), DirectoryNotEmpty | AlreadyExists) => {
                let place = name_hidden(&self.folder, |place| place.symlink_metadata().is_err());
                self.set_link(HIDDEN_LINK, &place)?;
                fs::rename(&self.folder, place)?;
                fs::rename(&self.files, &self.folder)?;
            }
            renamed => renamed?,
        }
        durable::sync_dir(self.folder.parent().unwrap_or(&self.folder))
    }

    /// Returns the directory with what the folder has hidden, if this or an interrupted command has moved anything.
    pub(super) fn find_hidden(&self) -> Option<PathBuf> {
        let place = fs::read_link(self.dir.join(HIDDEN_LINK)).ok();
        place.filter(|place| place.exists())
    }

    /// Removes the work area after a success.
    pub(super) fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.dir)
    }

    /// Removes what a repeated command cannot use. Returns whether anything stays.
    pub(super) fn abandon(&self) -> bool {
        let removed = self
            .discard_files()
            .and_then(|()| fs::remove_dir(&self.dir));
        removed.is_err() && self.dir.exists()
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::limit::NAME_BYTES_MAX;

    use super::*;

    #[test]
    fn hidden_files_get_a_free_name_that_fits() {
        let second = name_hidden(Path::new("/a/docs"), |place| {
            !place.ends_with("docs.before-export")
        });
        assert_eq!(second, Path::new("/a/docs.before-export-2"));

        let long = Path::new("/").join("x".repeat(NAME_BYTES_MAX));
        let place = name_hidden(&long, |place| {
            place.extension() == Some("before-export-10".as_ref())
        });
        assert!(place.file_name().unwrap().len() <= NAME_BYTES_MAX);
    }
}
