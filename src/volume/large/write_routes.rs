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

/// The endings of databases and disk images.
const EXTENSIONS: [&str; 22] = [
    "db", "db3", "dbf", "duckdb", "fdb", "ibd", "mdb", "mdf", "sqlite", "sqlite3", "wt", "hdd",
    "img", "qcow", "qcow2", "qed", "raw", "vdi", "vhd", "vhdx", "vmdk", "dmg",
];
/// Their signatures, with the offset of each.
const SIGNATURES: [(usize, &[u8]); 12] = [
    (0, b"SQLite format 3\0"),
    (8, b"DUCK"),
    (0, b"QFI\xfb"),
    (0, b"KDMV"),
    (0, b"vhdxfile"),
    (0, b"conectix"),
    (0, b"<<< "),
    (0, b"LUKS\xba\xbe"),
    (0, b"XFSB"),
    (510, b"\x55\xaa"),
    (512, b"EFI PART"),
    // The superblock of ext2 to ext4.
    (1080, b"\x53\xef"),
];
/// So much of a file is enough for the signatures.
pub(crate) const HEADER_BYTES: u32 = 1082;

/// Returns whether a file is a database or a disk image, by its name or its beginning.
pub(crate) fn is_written_at_random(name: &[u8], header: &[u8]) -> bool {
    let extension = name.rsplit(|byte| *byte == b'.').next();
    let extension = extension.filter(|extension| extension.len() < name.len());
    let has_extension = |known: &&str| {
        extension.is_some_and(|extension| extension.eq_ignore_ascii_case(known.as_bytes()))
    };
    let has_signature = |(at, signature): &(usize, &[u8])| {
        header
            .get(*at..)
            .is_some_and(|rest| rest.starts_with(signature))
    };
    EXTENSIONS.iter().any(has_extension) || SIGNATURES.iter().any(has_signature)
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_and_disk_images_are_known_by_name_or_signature() {
        let mut ext4 = vec![0; HEADER_BYTES as usize];
        ext4[1080..].copy_from_slice(b"\x53\xef");
        assert!(is_written_at_random(b"guest.QCOW2", b""));
        assert!(is_written_at_random(b"places", b"SQLite format 3\0..."));
        assert!(is_written_at_random(b"disk", &ext4));
        assert!(!is_written_at_random(b"img", b"text"));
        assert!(!is_written_at_random(b"film.db.mp4", &ext4[1..]));
    }
}
