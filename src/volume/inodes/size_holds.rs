//! Delays the new size of a grown file until a mount's kernel has dropped the old last page.
//!
//! The kernel pads the cached last page of a file with zeros. If the kernel learned the new size
//! first, a reader would get that padding as content. Threads: any; no lock is taken under this
//! one.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use cellfs_base::sync::lock;

use super::inode::InodeNumber;
use crate::MountId;

#[derive(Debug, Clone, Copy)]
struct HeldSize {
    reported: u64,
    actual: u64,
}

/// The sizes that each mount reports for files that have just grown.
#[derive(Debug, Default)]
pub struct SizeHolds(Mutex<BTreeMap<MountId, BTreeMap<InodeNumber, HeldSize>>>);

impl SizeHolds {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<MountId, BTreeMap<InodeNumber, HeldSize>>> {
        lock(&self.0)
    }

    /// Starts holding sizes for a mount that has a page cache.
    pub fn add_mount(&self, mount: MountId) {
        self.lock().entry(mount).or_default();
    }

    /// Stops holding sizes for a mount.
    pub fn remove_mount(&self, mount: MountId) {
        self.lock().remove(&mount);
    }

    /// Makes every mount report the size `old` for a file that now has `actual` bytes.
    pub(crate) fn hold(&self, ino: InodeNumber, old: u64, actual: u64) {
        for holds in self.lock().values_mut() {
            let earlier = holds.get(&ino).filter(|held| held.actual == old);
            let reported = earlier.map_or(old, |held| held.reported);
            holds.insert(ino, HeldSize { reported, actual });
        }
    }

    /// Returns the size that a mount reports for a file of `actual` bytes.
    #[must_use]
    pub fn reported_size(&self, mount: MountId, ino: InodeNumber, actual: u64) -> u64 {
        let all = self.lock();
        let held = all.get(&mount).and_then(|holds| holds.get(&ino));
        held.filter(|held| held.actual == actual)
            .map_or(actual, |held| held.reported)
    }

    /// Lets a mount report up to `len` bytes. Returns whether its kernel may still be behind.
    pub fn reveal(&self, mount: MountId, ino: InodeNumber, len: u64) -> bool {
        let mut all = self.lock();
        let Some(held) = all.get_mut(&mount).and_then(|holds| holds.get_mut(&ino)) else {
            return false;
        };
        held.reported = held.reported.max(len).min(held.actual);
        true
    }

    /// Records that a mount's kernel has caught up with the size `len`.
    pub fn release(&self, mount: MountId, ino: InodeNumber, len: u64) {
        if let Some(holds) = self.lock().get_mut(&mount)
            && holds.get(&ino).is_some_and(|held| held.actual == len)
        {
            holds.remove(&ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SizeHolds;

    #[test]
    fn each_mount_reveals_each_growth_separately() {
        let holds = SizeHolds::default();
        holds.add_mount(1);
        holds.add_mount(2);
        holds.hold(7, 10, 20);
        holds.hold(7, 20, 30);
        holds.reveal(1, 7, 20);
        holds.release(1, 7, 20);
        assert_eq!(
            [1, 2, 3].map(|mount| holds.reported_size(mount, 7, 30)),
            [20, 10, 30]
        );
        assert_eq!(holds.reported_size(2, 7, 5), 5, "truncated in the meantime");
        holds.release(1, 7, 30);
        assert!(!holds.reveal(1, 7, u64::MAX));
    }
}
