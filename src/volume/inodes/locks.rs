//! The locks that programs hold on the files of a volume, through any of its folders.
//!
//! The kernel keeps locks by inode, and a version from another node is a new inode. Here the locks of a replaced inode
//! also count for the successor: the inode that has taken over the file or the name. Threads: any, under the lock of
//! the inode table.

use std::collections::{BTreeSet, HashMap};

use cellfs_base::id::{FileId, LeaseId};
use cellfs_model::merge::visible::EntryRole;
use cellfs_model::record::model::FileKind;
use cellfs_programs::is_shared_memory;

use super::inode::{InodeNumber, VolumeInode};
use super::inode_table::InodeTable;
use super::ordering::board::LeaseGuard;

mod ranges;

pub use ranges::{FileLock, LockFamily};

/// The most ranges on one file. Each request scans all ranges of the file.
const RANGES_MAX: usize = 100_000;

#[derive(Debug, Default)]
struct LockedFile {
    ranges: ranges::LockRanges,
    /// In an ordered directory, keeps the lease on this node.
    lease: Option<(LeaseId, LeaseGuard)>,
}

/// The files that have locks.
#[derive(Debug, Default)]
pub struct LockTable {
    files: HashMap<InodeNumber, LockedFile>,
    /// The locked inodes that have lost their name to a remote change.
    replaced: BTreeSet<InodeNumber>,
}

/// The effects of ending some locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockRelease {
    /// A lock has ended, or has become weaker.
    pub has_released: bool,
    /// The lock had stopped counting before, because another node took the lease.
    pub was_lost: bool,
}

impl LockTable {
    /// Returns the locks on an inode.
    #[must_use]
    pub fn on(&self, ino: InodeNumber) -> &[FileLock] {
        self.files.get(&ino).map_or(&[], |file| &file.ranges.0)
    }

    /// Lists all locks with their inodes.
    pub fn all(&self) -> impl Iterator<Item = (InodeNumber, &FileLock)> {
        self.files
            .iter()
            .flat_map(|(ino, file)| file.ranges.0.iter().map(|lock| (*ino, lock)))
    }

    pub(crate) fn is_under(&self, ino: InodeNumber, lease: LeaseId) -> bool {
        self.files
            .get(&ino)
            .is_some_and(|file| file.lease.as_ref().is_some_and(|(id, _)| *id == lease))
    }

    /// Returns whether the locks on an inode have stopped counting.
    #[must_use]
    pub fn are_lost(&self, ino: InodeNumber) -> bool {
        let lease = self.files.get(&ino).and_then(|file| file.lease.as_ref());
        lease.is_some_and(|(_, guard)| !guard.is_intact())
    }

    /// Returns whether the owner or the process of a request holds a lock under a lease.
    #[must_use]
    pub fn has_holder(&self, lease: LeaseId, request: &FileLock) -> bool {
        let is_same = |lock: &FileLock| {
            lock.owner == request.owner || lock.pid == request.pid && lock.pid != 0
        };
        self.files
            .iter()
            .any(|(ino, file)| self.is_under(*ino, lease) && file.ranges.0.iter().any(is_same))
    }

    /// Returns whether a file has room for one more range.
    #[must_use]
    pub fn has_room(&self, ino: InodeNumber) -> bool {
        self.on(ino).len() < RANGES_MAX
    }

    /// Unlocks the range of `request` for the request's owner.
    pub fn unlock(&mut self, ino: InodeNumber, request: &FileLock) -> LockRelease {
        self.release(ino, |ranges| ranges.remove(request))
    }

    /// Ends the selected locks of an inode.
    pub fn unlock_all(
        &mut self,
        ino: InodeNumber,
        is_selected: impl Fn(&FileLock) -> bool,
    ) -> LockRelease {
        self.release(ino, |ranges| {
            ranges.0.extract_if(.., |lock| is_selected(lock)).count() > 0
        })
    }

    fn release(
        &mut self,
        ino: InodeNumber,
        remove: impl FnOnce(&mut ranges::LockRanges) -> bool,
    ) -> LockRelease {
        let is_lost = self.are_lost(ino);
        let Some(file) = self.files.get_mut(&ino) else {
            return LockRelease::default();
        };
        let has_released = remove(&mut file.ranges);
        if file.ranges.0.is_empty() {
            self.files.remove(&ino);
            self.replaced.remove(&ino);
        }
        LockRelease {
            has_released,
            was_lost: has_released && is_lost,
        }
    }

    /// Records that a remote change has taken the name from an inode.
    pub(crate) fn note_replaced(&mut self, ino: InodeNumber) {
        self.replaced
            .extend(self.files.contains_key(&ino).then_some(ino));
    }
}

/// Returns whether two inodes count as the same file for locks.
fn are_versions(a: &VolumeInode, b: &VolumeInode) -> bool {
    let counts = |inode: &VolumeInode| {
        !inode.removed && inode.lease.is_none() && inode.kind == FileKind::File
    };
    let are_main = a.shown.role == EntryRole::Main && b.shown.role == EntryRole::Main;
    let have_one_name = a.shown.name == b.shown.name
        && a.shown
            .parents
            .iter()
            .any(|parent| b.shown.parents.contains(parent));
    counts(a)
        && counts(b)
        && (a.place.is_none() || b.place.is_none())
        && (are_main && a.id() == b.id() || have_one_name)
}

impl InodeTable {
    /// Lists the locks that keep a request from being granted.
    pub fn conflicting_locks<'a>(
        &'a self,
        ino: InodeNumber,
        request: &'a FileLock,
    ) -> impl Iterator<Item = &'a FileLock> {
        let inode = self.inodes.get(&ino);
        let others: Vec<InodeNumber> = if inode.is_some_and(|inode| inode.place.is_none()) {
            self.locks.files.keys().copied().collect()
        } else {
            self.locks.replaced.iter().copied().collect()
        };
        let is_version = move |other: &InodeNumber| {
            *other != ino
                && inode
                    .zip(self.inodes.get(other))
                    .is_some_and(|(a, b)| are_versions(a, b))
        };
        // Each mount maps a separate copy of SQLite's shared memory, so only one mount may use the file.
        let is_mapped = inode.is_some_and(|inode| is_shared_memory(&inode.shown.name));
        let inodes = std::iter::once(ino).chain(others.into_iter().filter(is_version));
        inodes
            .flat_map(|ino| self.locks.on(ino))
            .filter(move |lock| {
                lock.excludes(request) || is_mapped && lock.handle.0 != request.handle.0
            })
    }

    /// Lists the files in ordered directories on which a program holds a lock.
    pub(crate) fn locked_ordered_files(&self) -> Vec<FileId> {
        let locked = self
            .locks
            .files
            .iter()
            .filter(|(_, file)| file.lease.is_some());
        locked
            .filter_map(|(ino, _)| Some(self.inodes.get(ino)?.id()))
            .collect()
    }

    /// Grants a lock that has no conflict. Returns whether an exclusive lock has become shared.
    pub fn grant_lock(&mut self, ino: InodeNumber, lock: FileLock) -> bool {
        let inode = self.inodes.get(&ino);
        let file = self.locks.files.entry(ino).or_default();
        if let Some(lease) = inode
            .and_then(|inode| inode.lease)
            .filter(|_| file.lease.is_none())
        {
            file.lease = self
                .ordered
                .board
                .guard_locks(lease)
                .map(|guard| (lease, guard));
        }
        let is_downgrade = file.ranges.is_downgraded_by(&lock);
        file.ranges.insert(lock);
        if inode.is_some_and(|inode| inode.place.is_none()) {
            self.locks.note_replaced(ino);
        }
        self.note_database_lock(ino, &lock);
        is_downgrade
    }
}
