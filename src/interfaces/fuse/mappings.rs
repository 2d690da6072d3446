//! Knows the files that programs may have mapped for writing through the kernel's page cache.
//!
//! Without passthrough, a store reaches the node only when the kernel writes its page back, and counts as a write at
//! that time. A mapping keeps its handle open. Threads: any.

use std::collections::BTreeSet;
use std::sync::Mutex;

use cellfs_base::sync::lock;
use cellfs_volume::inodes::inode::InodeNumber;
use fuser::FileHandle;

/// The cached handles that are open for reading and writing, by inode.
#[derive(Debug, Default)]
pub(super) struct MappableHandles {
    handles: Mutex<BTreeSet<(InodeNumber, u64)>>,
}

impl MappableHandles {
    /// Takes note of a handle without passthrough that was opened with `open_flags`.
    pub(super) fn note_open(&self, ino: InodeNumber, handle: FileHandle, open_flags: i32) {
        if open_flags & libc::O_ACCMODE == libc::O_RDWR {
            lock(&self.handles).insert((ino, handle.0));
        }
    }

    /// Takes note of files whose handles an earlier process has opened, with flags that nobody knows any more.
    pub(super) fn note_inherited(&self, inodes: Vec<InodeNumber>) {
        lock(&self.handles).extend(inodes.into_iter().map(|ino| (ino, u64::MAX)));
    }

    pub(super) fn list(&self) -> Vec<InodeNumber> {
        let mut inodes = Vec::from_iter(lock(&self.handles).iter().map(|(ino, _)| *ino));
        inodes.dedup();
        inodes
    }

    pub(super) fn note_release(&self, ino: InodeNumber, handle: FileHandle) {
        lock(&self.handles).remove(&(ino, handle.0));
    }

    /// Returns whether the kernel may have stores to the file that the node has not seen.
    pub(super) fn may_have_stores(&self, ino: InodeNumber) -> bool {
        let handles = lock(&self.handles);
        handles.range((ino, 0)..=(ino, u64::MAX)).next().is_some()
    }
}
