//! Decides which writers of a very large file are worth a copy of it.
//!
//! Passthrough hides the writes, so it needs a copy, but it serves random writes five times faster than the node.
//! Threads: any; the lock is a leaf.

use std::num::NonZeroUsize;
use std::sync::Mutex;

use cellfs_base::id::FileId;
use cellfs_base::sync::lock;
use lru::LruCache;

use crate::inodes::inode::InodeContent;

/// An open with so many scattered writes makes the next one use passthrough.
const MANY_WRITES: u64 = 32;
const FILES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

#[derive(Debug, Default)]
struct WriteCount {
    scattered: u64,
    /// The end of the last write.
    end: u64,
}

/// Counts the scattered writes of the latest open of each file.
#[derive(Debug)]
pub(crate) struct WriteCounts(Mutex<LruCache<FileId, WriteCount>>);

impl Default for WriteCounts {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(FILES_MAX)))
    }
}

impl WriteCounts {
    /// Takes note of a write through the node.
    pub(crate) fn note_write(&self, file: FileId, at: u64, len: u64) {
        let mut counts = lock(&self.0);
        let count = counts.get_or_insert_mut(file, WriteCount::default);
        count.scattered += u64::from(count.end != at);
        count.end = at + len;
    }

    /// Takes note of the chunks that a commit has found changed after writes by passthrough.
    pub(crate) fn note_commit(&self, file: FileId, content: &InodeContent) {
        if let Some(overlay) = content.overlay().filter(|overlay| overlay.is_watched()) {
            let mut counts = lock(&self.0);
            let count = counts.get_or_insert_mut(file, WriteCount::default);
            count.scattered += overlay.take_new_chunks();
        }
    }

    pub(crate) fn had_many_writes(&self, file: FileId) -> bool {
        let mut counts = lock(&self.0);
        counts
            .get(&file)
            .is_some_and(|count| count.scattered >= MANY_WRITES)
    }

    /// Begins the count of a new open.
    pub(crate) fn restart(&self, file: FileId) {
        lock(&self.0).pop(&file);
    }
}
