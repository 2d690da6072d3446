//! Access times by the rule of `relatime`.
//!
//! Invariant: an access time lives in the inode table only. A read causes no journal entry and no
//! commit. Threads: any.

use cellfs_base::clock;

use super::VolumeFs;
use crate::inodes::inode::{InodeAttr, InodeNumber};

const DAY_NS: i64 = 24 * 3600 * 1_000_000_000;

fn is_due(attr: &InodeAttr, now: i64) -> bool {
    // A change time in the future does not count: every read would be due until then.
    let since_access = attr.atime..=now;
    since_access.contains(&attr.mtime)
        || since_access.contains(&attr.ctime)
        || now.saturating_sub(attr.atime) >= DAY_NS
}

impl VolumeFs {
    /// Whether a read would update the inode's access time.
    #[must_use]
    pub fn is_access_due(&self, ino: InodeNumber) -> bool {
        self.test_inode(ino, |inode| is_due(&inode.attr, clock::now_ns()))
    }

    /// Sets the inode's access time to now.
    pub fn record_access(&self, ino: InodeNumber) {
        if let Some(inode) = self.volume.lock().inodes.get_mut(&ino) {
            inode.attr.atime = clock::now_ns();
        }
    }
}
