//! `flock` and `fcntl` locks, and the leases that locks and changes need in ordered directories.
//!
//! Invariant: a lock in an ordered directory is granted only under the lease, and keeps the lease on
//! this node. Threads: any. Only the functions that say so wait for other nodes.

use std::time::Duration;

use cellfs_base::clock;
use cellfs_base::id::LeaseId;
use cellfs_base::name::EntryName;
use cellfs_model::lease::LeaseRefusal;
use cellfs_model::lease::tenure::LeasePurpose;
use cellfs_programs::is_shared_memory;

use super::{FolderName, FsResult, VolumeFs};
use crate::error::VolumeError;
use crate::inodes::inode::{InodeNumber, ROOT_INO};
use crate::inodes::locks::{FileLock, LockFamily, LockRelease};
use crate::ordered::FlushScope;
use crate::ordered::board::{LeaseGuard, LeaseTicket};
use crate::receiving::open_databases;

/// How long a change waits while programs on another node hold locks.
const CHANGE_PATIENCE: Duration = Duration::from_secs(30);

/// A request for a lock, over all its attempts.
#[derive(Debug)]
pub struct LockAttempt {
    /// The file.
    pub ino: InodeNumber,
    /// The wanted lock.
    pub lock: FileLock,
    /// Whether the program only asks which lock is in the way.
    pub is_query: bool,
    ticket: Option<LeaseTicket>,
    /// Whether the request has waited for its database to follow the view.
    has_caught_up: bool,
}

impl LockAttempt {
    /// Begins a request.
    #[must_use]
    pub fn new(ino: InodeNumber, lock: FileLock, is_query: bool) -> Self {
        Self {
            ino,
            lock,
            is_query,
            ticket: None,
            has_caught_up: false,
        }
    }
}

/// The result of one attempt to lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockProgress {
    /// Nothing is in the way. The program has the lock, unless the request was a query.
    Granted(LockRelease),
    /// These locks are in the way. A lock on another node appears as a lock of process 0 on the whole file.
    Excluded(Vec<FileLock>),
    /// The answer is not known yet.
    Pending,
}

impl VolumeFs {
    /// Returns the lease that changes of an inode need.
    ///
    /// # Errors
    /// Fails if the inode's writes were set aside.
    pub fn lease_of(&self, ino: InodeNumber) -> FsResult<Option<LeaseId>> {
        if self.volume.ordered.board().is_in_use() {
            self.volume.lock().lease_of(ino)
        } else {
            Ok(None)
        }
    }

    /// Returns whether an inode is an ordered directory, or lies in an ordered directory.
    #[must_use]
    pub fn is_ordered(&self, ino: InodeNumber) -> bool {
        !matches!(self.lease_of(ino), Ok(None))
    }

    /// Returns whether SQLite needs to map a file. SQLite uses such a file only under a lock.
    #[must_use]
    pub fn is_shared_memory(&self, ino: InodeNumber) -> bool {
        self.test_inode(ino, |inode| is_shared_memory(&inode.shown.name))
    }

    /// Returns a guard if a lease can be used without waiting.
    #[must_use]
    pub fn try_use_lease(&self, lease: LeaseId) -> Option<LeaseGuard> {
        let board = self.volume.ordered.board();
        let is_free = board.inspect(lease, |tenure, now| {
            tenure.admits(LeasePurpose::Work, None, now)
        })?;
        is_free.then(|| board.try_enter(lease, LeasePurpose::Work, &mut None).ok()?)?
    }

    /// Waits for the lease of an inode, if the inode has a lease.
    ///
    /// # Errors
    /// Fails if the lease cannot be had.
    pub fn use_lease(&self, ino: InodeNumber) -> FsResult<Option<LeaseGuard>> {
        self.use_lease_to_create(ino, None)
    }

    /// Like [`Self::use_lease`], for a directory that is to get the entry `name`.
    ///
    /// # Errors
    /// Also fails with `Exists` if the entry arrives from the holder, whose locks then need not end first.
    pub fn use_lease_to_create(
        &self,
        ino: InodeNumber,
        name: Option<&[u8]>,
    ) -> FsResult<Option<LeaseGuard>> {
        let Some(lease) = self.lease_of(ino)? else {
            return Ok(None);
        };
        self.check_writable()?;
        let name = name.map(EntryName::new).transpose()?;
        let entry = name.as_ref().map(|name| FolderName::new(ino, name));
        match self.enter_unless_created(lease, entry) {
            Err(_) if self.lease_of(ino)? != Some(lease) => self.use_lease(ino),
            entered => entered.map(Some),
        }
    }

    /// Waits for a lease. Fails with `Exists` if `entry` arrives from a holder that keeps the lease.
    fn enter_unless_created(
        &self,
        lease: LeaseId,
        entry: Option<FolderName<'_>>,
    ) -> FsResult<LeaseGuard> {
        let has_arrived =
            || entry.is_some_and(|at| matches!(self.replicated_kind(at), Ok(Some(_))));
        let deadline = clock::since_boot() + CHANGE_PATIENCE;
        let is_patient = || clock::since_boot() < deadline && !has_arrived();
        match self.volume.ordered.board().enter_while(lease, is_patient) {
            Err(VolumeError::Lease(LeaseRefusal::InUse(_))) if has_arrived() => {
                Err(VolumeError::Exists)
            }
            entered => entered,
        }
    }

    /// Waits for the view to have an ordered directory at or below a missing name. The setting can arrive before the
    /// commit, and a second directory of that name would hide the files of the first until both are merged.
    pub(super) fn await_ordered_directory(&self, at: FolderName<'_>) -> FsResult<()> {
        if !self.volume.ordered.board().is_in_use() {
            return Ok(());
        }
        let lease = self.volume.lock().lease_below(at.dir, at.name);
        match lease {
            // A lease opens only once the view has the directory.
            Some(lease) if self.replicated_kind(at)?.is_none() => {
                self.enter_unless_created(lease, Some(at)).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Waits for the lease in order to empty a file. Returns `None` if the file is empty while programs on another
    /// node hold locks: a shell empties its lock file before it asks for the lock.
    ///
    /// # Errors
    /// Fails if the file is not empty, and the lease cannot be had.
    pub fn use_lease_to_empty(
        &self,
        ino: InodeNumber,
        lease: LeaseId,
    ) -> FsResult<Option<LeaseGuard>> {
        self.check_writable()?;
        let deadline = clock::since_boot() + CHANGE_PATIENCE;
        let mut refusals = 0;
        let mut is_empty = false;
        let is_patient = || {
            refusals += 1;
            // Before the second refusal, the keeper has fetched all that was accepted before this call.
            is_empty = refusals > 1 && self.test_inode(ino, |inode| inode.data.is_empty());
            !is_empty && clock::since_boot() < deadline
        };
        match self.volume.ordered.board().enter_while(lease, is_patient) {
            Err(_) if is_empty => Ok(None),
            entered => entered.map(Some),
        }
    }

    /// Fails if another node has deleted or replaced an inode of an ordered directory. The kernel then
    /// looks a path up again, and a write through a descriptor is not lost in silence.
    ///
    /// # Errors
    /// Fails with `Stale`, or if the inode's writes were set aside.
    pub fn check_current(&self, ino: InodeNumber) -> FsResult<()> {
        let is_gone =
            |inode: &crate::inodes::inode::VolumeInode| inode.place.is_none() && !inode.removed;
        if self.lease_of(ino)?.is_some() && ino != ROOT_INO && self.test_inode(ino, is_gone) {
            Err(VolumeError::Stale)
        } else {
            Ok(())
        }
    }

    /// Refuses to move or link an entry from one directory's order into another's.
    pub(super) fn check_same_order(&self, a: InodeNumber, b: InodeNumber) -> FsResult<()> {
        if self.lease_of(a)? == self.lease_of(b)? || self.is_local(a) || self.is_local(b) {
            Ok(())
        } else {
            Err(VolumeError::CrossesOrderedBorder)
        }
    }

    /// Refuses to move or remove an ordered directory, or any ancestor of an ordered directory.
    pub(super) fn check_movable(&self, at: FolderName<'_>) -> FsResult<()> {
        let FolderName { dir, name } = at;
        if self.volume.ordered.board().is_in_use()
            && self.volume.lock().lease_below(dir, name).is_some()
        {
            return Err(super::errno::busy());
        }
        Ok(())
    }

    /// Returns a number for [`Self::await_voters`].
    #[must_use]
    pub fn withdrawal_count(&self) -> u64 {
        self.volume.ordered.board().withdrawal_count()
    }

    /// Returns whether anything in the ordered directory of an inode waits for a commit or for the voters.
    #[must_use]
    pub fn has_unaccepted_changes(&self, ino: InodeNumber) -> bool {
        let lease = self.lease_of(ino).ok().flatten();
        lease.is_some_and(|lease| self.volume.ordered.has_changes(lease))
    }

    /// Returns whether a file was only emptied so far. A shell closes a descriptor right after the truncation.
    #[must_use]
    pub fn is_only_truncated(&self, ino: InodeNumber) -> bool {
        let table = self.volume.lock();
        let inode = table.inodes.get(&ino).filter(|_| table.is_dirty(ino));
        inode.is_some_and(|inode| inode.data.is_empty() && !inode.is_new)
    }

    /// Waits until the voters have accepted the names and the content of `ino`, or all changes so far.
    ///
    /// # Errors
    /// Fails without a majority, or if changes were set aside since the count was `withdrawals`.
    pub fn await_voters(
        &self,
        ino: InodeNumber,
        withdrawals: u64,
        scope: FlushScope,
    ) -> FsResult<()> {
        self.volume.lock().uncommitted.note_flush(ino);
        self.volume.ordered.flush(withdrawals, scope)?;
        self.lease_of(ino).map(drop)
    }

    /// Returns whether a reader holds a lock on the file, and so relies on the lease.
    #[must_use]
    pub fn reads_under_lock(&self, ino: InodeNumber, handle: u64, owner: Option<u64>) -> bool {
        let is_own =
            |lock: &FileLock| lock.handle == (self.mount, handle) || Some(lock.owner) == owner;
        self.volume.lock().locks.on(ino).iter().any(is_own)
    }

    /// Returns whether a file has locks.
    #[must_use]
    pub fn is_locked(&self, ino: InodeNumber) -> bool {
        !self.volume.lock().locks.on(ino).is_empty()
    }

    /// Returns the mount and the handle that name an open file in a [`FileLock`].
    #[must_use]
    pub fn lock_handle(&self, handle: u64) -> (crate::MountId, u64) {
        (self.mount, handle)
    }

    /// Makes one attempt to get a lock. Does not block.
    ///
    /// # Errors
    /// Fails without a majority of the voters, in a deadlock between directories, or if the program's earlier locks
    /// were lost.
    pub fn try_lock(&self, attempt: &mut LockAttempt) -> FsResult<LockProgress> {
        let ino = attempt.ino;
        let lock = attempt.lock;
        let board = self.volume.ordered.board();
        let mut table = self.volume.lock();
        let mut _guard = None;
        if let Some(lease) = table.lease_of(ino)? {
            let is_holder = table.locks.has_holder(lease, &lock);
            let purpose = if is_holder {
                LeasePurpose::Work
            } else {
                LeasePurpose::FirstLock
            };
            let start = 0;
            let end = i64::MAX.cast_unsigned();
            let pid = 0;
            let elsewhere = FileLock {
                start,
                end,
                pid,
                owner: 0,
                is_exclusive: true,
                ..lock
            };
            match board.try_enter(lease, purpose, &mut attempt.ticket) {
                Ok(None) => return Ok(LockProgress::Pending),
                Ok(entered) => _guard = entered,
                Err(LeaseRefusal::LockLost) if is_holder => {
                    return Err(LeaseRefusal::LockLost.into());
                }
                Err(LeaseRefusal::InUse(_) | LeaseRefusal::LockLost) => {
                    let ticket = attempt.ticket.as_ref();
                    if ticket.is_some_and(|ticket| ticket.wait_as_locker(lock.pid)) {
                        return Err(VolumeError::Deadlock);
                    }
                    return Ok(LockProgress::Excluded(vec![elsewhere]));
                }
                Err(refusal) => return Err(refusal.into()),
            }
        }

        let conflicts = Vec::from_iter(table.conflicting_locks(ino, &lock).copied());
        let mut release = LockRelease::default();
        if !conflicts.is_empty() {
            // Linux gives up the old `flock` before waiting for the new lock.
            if lock.family == LockFamily::Flock && table.locks.unlock(ino, &lock).has_released {
                board.note_change();
            }
            return Ok(LockProgress::Excluded(conflicts));
        } else if attempt.is_query {
            return Ok(LockProgress::Granted(release));
        } else if table.is_outdated_database(ino, &lock)
            && !open_databases::reclaim_name(&self.volume, &mut table, ino)?
        {
            return Err(VolumeError::Stale);
        } else if lock.is_on_database()
            && open_databases::must_catch_up(&self.volume, &mut table, ino, attempt.has_caught_up)?
        {
            attempt.has_caught_up = true;
            return Ok(LockProgress::Pending);
        } else if table.must_pause(ino, &lock) {
            return Ok(LockProgress::Pending);
        } else if !table.locks.has_room(ino) {
            return Err(VolumeError::TooManyLocks);
        }
        release.has_released = table.grant_lock(ino, lock);
        Ok(LockProgress::Granted(self.finish_release(table, release)))
    }

    /// Unlocks the range of `lock` for the lock's owner.
    pub fn unlock(&self, ino: InodeNumber, lock: &FileLock) -> LockRelease {
        let mut table = self.volume.lock();
        let release = table.locks.unlock(ino, lock);
        self.finish_release(table, release)
    }

    /// Ends the `fcntl` locks of a process that closes a descriptor of the file.
    pub fn unlock_owner(&self, ino: InodeNumber, owner: u64) -> LockRelease {
        let mut table = self.volume.lock();
        let release = table.locks.unlock_all(ino, |lock| {
            (lock.family, lock.owner) == (LockFamily::Range, owner)
        });
        self.finish_release(table, release)
    }

    /// Ends the `fcntl` locks of a process that has ended.
    pub fn unlock_process(&self, ino: InodeNumber, owner: u64, pid: u32) {
        let mut table = self.volume.lock();
        let release = table.locks.unlock_all(ino, |lock| {
            (lock.family, lock.owner, lock.pid) == (LockFamily::Range, owner, pid)
        });
        self.finish_release(table, release);
    }

    /// Ends the locks that were taken through a handle.
    pub fn unlock_handle(&self, ino: InodeNumber, handle: u64) {
        let mut table = self.volume.lock();
        let release = table
            .locks
            .unlock_all(ino, |lock| lock.handle == (self.mount, handle));
        self.finish_release(table, release);
    }

    /// Lists the locks that were taken through this mount.
    #[must_use]
    pub fn list_locks(&self) -> Vec<(InodeNumber, FileLock)> {
        let table = self.volume.lock();
        let own = table
            .locks
            .all()
            .filter(|(_, held)| held.handle.0 == self.mount);
        own.map(|(ino, lock)| (ino, *lock)).collect()
    }

    /// Takes over the locks that this mount had in the previous process.
    pub fn restore_locks(&self, locks: &[(InodeNumber, FileLock)]) {
        let mut table = self.volume.lock();
        for (ino, lock) in locks {
            table.grant_lock(
                *ino,
                FileLock {
                    handle: (self.mount, lock.handle.1),
                    ..*lock
                },
            );
        }
        open_databases::recognize_open_files(&self.volume, &mut table);
        self.volume.ordered.board().note_change();
    }

    fn finish_release(
        &self,
        table: std::sync::MutexGuard<'_, crate::inodes::inode_table::InodeTable>,
        release: LockRelease,
    ) -> LockRelease {
        let wakes_worker = release.has_released && table.awaits_unlock();
        drop(table);
        if release.has_released {
            self.volume.ordered.board().wake_locks();
        }
        if wakes_worker {
            self.volume.work.wake();
        }
        release
    }
}
