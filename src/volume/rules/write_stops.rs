//! Stops writes: on a read-only member, on a node that leaves, and in single mounts.
//!
//! A command that replaces a mount's folder by plain files holds a shared lock on the volume's directory. A refused write
//! first tests that lock, so a folder takes writes again in the instant in which the command fails or is killed. Threads: any.

use std::collections::HashMap;
use std::fs::{File, TryLockError};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use cellfs_base::sync::lock;

use crate::error::VolumeError;
use crate::inodes::inode::VolumeInode;
use crate::{MountId, Volume, VolumeResult};

#[derive(Debug)]
enum WriteStop {
    /// Lasts while another process locks this directory.
    WhileLocked(File),
    /// The folder is gone, but programs may still have their working directory in it.
    ForGood,
}

/// The reasons for which a volume or one of its mounts refuses writes.
#[derive(Debug, Default)]
pub struct WriteStops {
    /// Set on a read-only member, whose commits no other node would accept.
    refuses_commits: AtomicBool,
    /// Set while the node hands its last writes over.
    is_sealed: AtomicBool,
    /// Spares each write the mutex, until the first stop.
    was_used: AtomicBool,
    by_mount: Mutex<HashMap<MountId, WriteStop>>,
}

impl WriteStops {
    /// Makes a mount refuse writes as long as another process has a lock on `locked`.
    pub fn begin(&self, mount: MountId, locked: File) {
        lock(&self.by_mount).insert(mount, WriteStop::WhileLocked(locked));
        self.was_used.store(true, Ordering::SeqCst);
    }

    /// Makes a stop outlast its lock. Returns false if the stop has ended already.
    #[must_use]
    pub fn make_permanent(&self, mount: MountId) -> bool {
        let mut stops = lock(&self.by_mount);
        let is_stopped = review_stop(&mut stops, mount);
        if is_stopped {
            stops.insert(mount, WriteStop::ForGood);
        }
        is_stopped
    }

    pub(crate) fn check(&self, mount: MountId) -> VolumeResult<()> {
        if self.was_used.load(Ordering::SeqCst) && review_stop(&mut lock(&self.by_mount), mount) {
            return Err(VolumeError::ReadOnly);
        }
        Ok(())
    }

    /// Makes every later write and commit fail with [`VolumeError::ReadOnly`].
    pub fn refuse_commits(&self) {
        self.refuses_commits.store(true, Ordering::Release);
    }

    /// Makes writes and `fsync` in the volume's folders fail, or work again. Files stay open after an
    /// unmount, and a node that leaves must not acknowledge what no member will get.
    pub fn set_sealed(&self, is_sealed: bool) {
        self.is_sealed.store(is_sealed, Ordering::SeqCst);
    }

    pub(crate) fn check_not_sealed(&self) -> VolumeResult<()> {
        if self.is_sealed.load(Ordering::SeqCst) {
            Err(VolumeError::ReadOnly)
        } else {
            Ok(())
        }
    }

    pub(crate) fn require_commits(&self) -> VolumeResult<()> {
        if self.refuses_commits.load(Ordering::Acquire) {
            Err(VolumeError::ReadOnly)
        } else {
            Ok(())
        }
    }
}

/// Returns whether a mount is stopped, and removes a stop whose command has ended.
fn review_stop(stops: &mut HashMap<MountId, WriteStop>, mount: MountId) -> bool {
    let is_stopped = match stops.get(&mount) {
        None => return false,
        Some(WriteStop::ForGood) => true,
        Some(WriteStop::WhileLocked(dir)) => {
            // A child that the node is just starting shares the descriptor, so closing it would not end the lock.
            let probe = dir.try_lock().inspect(|()| drop(dir.unlock()));
            matches!(probe, Err(TryLockError::WouldBlock))
        }
    };
    if !is_stopped {
        stops.remove(&mount);
    }
    is_stopped
}

/// Returns whether a program can write a file without opening it again.
fn has_writer(inode: &VolumeInode) -> bool {
    // With passthrough, a mapping outlives its handle.
    let is_mapped = || {
        inode.data.overlay().is_some_and(|file| {
            file.has_unseen_writers() && (inode.opens > 0 || file.has_writers().unwrap_or(true))
        })
    };
    !inode.removed && (inode.writers > 0 || is_mapped())
}

/// Names a file that a program has open for writing, in any folder of the volume. No stop can refuse such writes,
/// because they may bypass the node.
#[must_use]
pub fn find_written_file(volume: &Volume) -> Option<String> {
    let table = volume.lock();
    let written = table.inodes.values().find(|inode| has_writer(inode));
    let replicated = written.map(|inode| {
        let path = table.list_paths(inode).unwrap_or_default().pop();
        path.map_or_else(|| "a file".to_owned(), |path| path.to_string())
    });
    drop(table);
    replicated.or_else(|| volume.local.find_written_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_concerns_one_mount_and_ends_with_its_lock_unless_it_is_permanent() {
        let dir = tempfile::tempdir().unwrap();
        let open = || File::open(dir.path()).unwrap();
        let command = open();
        command.lock_shared().unwrap();
        let stops = WriteStops::default();
        stops.begin(1, open());
        stops.begin(2, open());
        let list_stopped = || [1, 2, 3].map(|mount| stops.check(mount).is_err());
        assert_eq!(list_stopped(), [true, true, false]);

        assert!(stops.make_permanent(2));
        command.unlock().unwrap();
        assert_eq!(list_stopped(), [false, true, false]);

        // Writes may have come in between, so a later lock revives nothing.
        command.lock_shared().unwrap();
        assert!(!stops.make_permanent(1));
    }
}
