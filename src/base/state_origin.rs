//! Recognizes a state directory that was restored from a backup, or moved to another disk.
//!
//! The file `origin` names the lock file by its time of creation, which no program can set. A disk
//! without such times gives the inode number instead. Threads: any that may block.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::state_file::StateFormat;
use crate::{clock, format};

const FILE_NAME: &str = "origin";
const FILE_FORMAT: StateFormat = StateFormat::new(format::ORIGIN);

/// What tells a file from its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum FileBirth {
    CreatedAt(Duration),
    Inode(u64),
}

/// See the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateOrigin {
    lock_file: FileBirth,
    /// When a node first ran on the latest copy, in milliseconds since 1970.
    pub copied_ms: Option<u64>,
}

impl StateOrigin {
    /// Returns the origin of a locked state directory. A damaged note counts as that of a copy.
    ///
    /// # Errors
    /// Fails if the lock file cannot be examined.
    pub fn read(state_dir: &Path) -> io::Result<Self> {
        let metadata = fs::metadata(state_dir.join("lock"))?;
        let created = metadata.created().ok();
        let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let lock_file =
            created.map_or_else(|| FileBirth::Inode(metadata.ino()), FileBirth::CreatedAt);
        let copied_ms = match FILE_FORMAT.read::<Self>(&state_dir.join(FILE_NAME)) {
            Ok(None) => None,
            Ok(Some(stored)) if stored.lock_file == lock_file => stored.copied_ms,
            _ => Some(clock::now_ms()),
        };
        Ok(Self {
            lock_file,
            copied_ms,
        })
    }

    /// Returns whether the state directory has any note.
    #[must_use]
    pub fn exists(state_dir: &Path) -> bool {
        state_dir.join(FILE_NAME).exists()
    }

    /// Returns whether the state directory has this note already.
    #[must_use]
    pub fn is_stored(&self, state_dir: &Path) -> bool {
        let stored = FILE_FORMAT.read::<Self>(&state_dir.join(FILE_NAME));
        stored.is_ok_and(|stored| stored == Some(*self))
    }

    /// Returns whether the disk records when files are created.
    #[must_use]
    pub fn has_creation_times(&self) -> bool {
        matches!(self.lock_file, FileBirth::CreatedAt(_))
    }

    /// Stores the note durably.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn store(&self, state_dir: &Path) -> io::Result<()> {
        FILE_FORMAT.write(&state_dir.join(FILE_NAME), self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_recognized_and_keeps_its_time() {
        let original = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
        fs::write(original.path().join("lock"), "1").unwrap();
        let first = StateOrigin::read(original.path()).unwrap();
        first.store(original.path()).unwrap();
        assert_eq!(StateOrigin::read(original.path()).unwrap().copied_ms, None);

        // The times of files advance with the kernel's ticks.
        std::thread::sleep(Duration::from_millis(30));
        for name in ["lock", FILE_NAME] {
            fs::copy(original.path().join(name), copy.path().join(name)).unwrap();
        }
        let copied = StateOrigin::read(copy.path()).unwrap();
        assert!(copied.copied_ms.is_some() && !copied.is_stored(copy.path()));
        copied.store(copy.path()).unwrap();
        std::thread::sleep(Duration::from_millis(2));
        assert_eq!(StateOrigin::read(copy.path()).unwrap(), copied);
    }
}
