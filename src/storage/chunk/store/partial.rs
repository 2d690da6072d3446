//! Keeps the beginnings of chunks that arrive slowly, so that an interrupted download goes on.
//!
//! Each is a file in `partial`, named by the chunk's id. The files are neither synced nor verified:
//! the whole chunk is hashed when it is stored.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Mutex;

use cellfs_base::io_error::ignore_not_found;
use cellfs_base::sync::lock;

use crate::chunk::{CHUNK_BYTES_MAX, ChunkId};

/// Beyond this count, the oldest beginning goes.
const PARTIAL_CHUNKS_MAX: usize = 64;

/// The beginnings of chunks in one store.
#[derive(Debug)]
pub struct PartialChunks {
    dir: PathBuf,
    /// The names of the files, oldest first.
    names: Mutex<VecDeque<String>>,
}

impl PartialChunks {
    pub(super) fn open(dir: PathBuf) -> Self {
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let names = Mutex::new(names.collect());
        Self { dir, names }
    }

    /// Returns whether there is a beginning of a chunk. Does not touch the disk.
    #[must_use]
    pub fn has(&self, id: &ChunkId) -> bool {
        let names = lock(&self.names);
        !names.is_empty() && names.contains(&id.to_string())
    }

    /// Returns the beginning of a chunk, which is empty if there is none.
    #[must_use]
    pub fn read(&self, id: &ChunkId) -> Vec<u8> {
        let file = File::open(self.dir.join(id.to_string()));
        let mut bytes = Vec::new();
        let read = file.and_then(|file| file.take(CHUNK_BYTES_MAX.into()).read_to_end(&mut bytes));
        read.map_or_else(|_| Vec::new(), |_| bytes)
    }

    /// Stores the beginning of a chunk. A longer beginning stays.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&self, id: &ChunkId, bytes: &[u8]) -> io::Result<()> {
        let name = id.to_string();
        let mut names = lock(&self.names);
        // Not the parents: they are missing only if the volume has been removed.
        if !self.dir.is_dir() {
            fs::create_dir(&self.dir)?;
        }
        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        let file = options.open(self.dir.join(&name))?;
        if !names.contains(&name) {
            names.push_back(name);
        }
        file.write_all_at(bytes, 0)?;
        let excess = names.len().saturating_sub(PARTIAL_CHUNKS_MAX);
        names
            .drain(..excess)
            .try_for_each(|name| fs::remove_file(self.dir.join(name)))
    }

    /// Removes the beginning of a chunk, if there is one.
    pub fn remove(&self, id: &ChunkId) {
        if self.has(id) {
            let name = id.to_string();
            let mut names = lock(&self.names);
            names.retain(|other| *other != name);
            let _found_again_at_the_next_start = fs::remove_file(self.dir.join(name));
        }
    }

    /// Removes all beginnings, as a purge must.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn clear(&self) -> io::Result<()> {
        let mut names = lock(&self.names);
        names.clear();
        ignore_not_found(fs::remove_dir_all(&self.dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beginnings_outlast_a_restart_and_stay_few() {
        let dir = tempfile::tempdir().unwrap();
        let open = || PartialChunks::open(dir.path().join("partial"));
        let first = open();
        let id = |n: u8| ChunkId([n; 32]);
        for n in 0..70 {
            first.save(&id(n), b"begin").unwrap();
        }
        first.save(&id(69), b"be").unwrap();
        first.remove(&id(68));
        let second = open();
        assert_eq!(
            [5, 6, 68, 69].map(|n| second.has(&id(n))),
            [false, true, false, true]
        );
        assert_eq!(second.read(&id(69)), b"begin");
        second.clear().unwrap();
        assert!(!open().has(&id(69)));
    }
}
