//! The file `stopped`, in which a clean stop records how long some files are, and how they end.
//!
//! A log that has lost its end looks like one that a crash has torn, and a text file has no checksum.
//! The record shows such damage at the next start.
//!
//! Invariant: a record counts only until a node locks the state directory again. Threads: one.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::io_error::ignore_not_found;
use crate::state_file::StateFormat;
use crate::{durable, format};

const FILE_NAME: &str = "stopped";
const FILE_FORMAT: StateFormat = StateFormat::new(format::STOP_RECORD);
/// The checksum covers this much of a file's end. The records of a longer file have their own checksums.
const END_BYTES: u64 = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct RecordedFile {
    /// The path from the state directory.
    path: PathBuf,
    len: u64,
    end_checksum: u32,
}

/// See the module documentation.
#[derive(Debug, Serialize, Deserialize)]
pub struct StopRecord {
    /// When the lock file was last written, in seconds. Archives keep no finer time.
    locked_at: i64,
    files: Vec<RecordedFile>,
}

fn read_lock_time(state_dir: &Path) -> io::Result<i64> {
    Ok(fs::metadata(state_dir.join("lock"))?.mtime())
}

fn read_end_checksum(file: &File, len: u64) -> io::Result<u32> {
    let end_len = len.min(END_BYTES);
    let mut end = vec![0; usize::try_from(end_len).map_err(io::Error::other)?];
    file.read_exact_at(&mut end, len - end_len)?;
    Ok(crc32fast::hash(&end))
}

impl StopRecord {
    /// Records those of the files that exist. Their paths begin at the state directory.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn write(state_dir: &Path, paths: Vec<PathBuf>) -> io::Result<()> {
        let mut files = Vec::new();
        for path in paths {
            if let Some(file) = ignore_not_found(File::open(state_dir.join(&path)).map(Some))? {
                let len = file.metadata()?.len();
                let end_checksum = read_end_checksum(&file, len)?;
                files.push(RecordedFile {
                    path,
                    len,
                    end_checksum,
                });
            }
        }
        let locked_at = read_lock_time(state_dir)?;
        FILE_FORMAT.write(&state_dir.join(FILE_NAME), &Self { locked_at, files })
    }

    /// Returns the record, unless a node has run since. The call must precede the locking.
    #[must_use]
    pub fn read(state_dir: &Path) -> Option<Self> {
        let record: Self = FILE_FORMAT.read(&state_dir.join(FILE_NAME)).ok()??;
        (read_lock_time(state_dir).ok()? == record.locked_at).then_some(record)
    }

    /// Returns whether the stop has recorded a file.
    #[must_use]
    pub fn has(&self, path: &Path) -> bool {
        self.files.iter().any(|file| file.path == path)
    }

    /// Takes a file out of the record, so that a command can change the file while the node is stopped.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn leave_out(state_dir: &Path, path: &Path) -> io::Result<()> {
        let Some(mut record) = Self::read(state_dir) else {
            return Ok(());
        };
        record.files.retain(|file| file.path != path);
        FILE_FORMAT.write(&state_dir.join(FILE_NAME), &record)
    }

    /// Removes the record. The call must precede the first change of a recorded file.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn remove(state_dir: &Path) -> io::Result<()> {
        let removed = fs::remove_file(state_dir.join(FILE_NAME));
        ignore_not_found(removed.and_then(|()| durable::sync_dir(state_dir)))
    }

    /// Lists the files that no longer begin with their recorded content. A missing file is left out,
    /// because the list of expected files shows its loss.
    #[must_use]
    pub fn list_changed(self, state_dir: &Path) -> Vec<PathBuf> {
        let is_changed = |recorded: &RecordedFile| match File::open(state_dir.join(&recorded.path))
        {
            Ok(file) => read_end_checksum(&file, recorded.len).ok() != Some(recorded.end_checksum),
            Err(_) => false,
        };
        let changed = self.files.into_iter().filter(is_changed);
        changed.map(|recorded| recorded.path).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn a_lost_or_changed_end_shows_until_the_directory_is_locked_again() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path();
        let names = ["emptied", "cut", "flipped", "grown", "removed", "kept"];
        for name in names.into_iter().chain(["lock"]) {
            fs::write(state.join(name), "abc").unwrap();
        }
        StopRecord::write(state, names.map(PathBuf::from).to_vec()).unwrap();
        for (name, content) in names.into_iter().zip(["", "ab", "abb", "abcd"]) {
            fs::write(state.join(name), content).unwrap();
        }
        fs::remove_file(state.join("removed")).unwrap();
        let changed = StopRecord::read(state).unwrap().list_changed(state);
        assert_eq!(changed, ["emptied", "cut", "flipped"].map(PathBuf::from));

        let lock = File::open(state.join("lock")).unwrap();
        lock.set_modified(UNIX_EPOCH).unwrap();
        assert!(StopRecord::read(state).is_none());
    }
}
