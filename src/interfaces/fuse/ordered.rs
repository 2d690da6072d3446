//! Runs the requests in ordered directories under the lease, and answers once the voters have accepted.
//!
//! Invariant: a request takes effect and is answered within one pass of the gate, so a restart never makes the kernel
//! repeat the request. Threads: the adapter's, and two pools. The requests that wait for a lease have a separate pool,
//! and so cannot hold up the release of a lock.

use cellfs_base::interrupt;
use cellfs_model::lease::LeaseRefusal;
use cellfs_volume::fs::{FsResult, InodeStat, VolumeFs};
use cellfs_volume::inodes::locks::LockRelease;
use cellfs_volume::ordered::FlushScope;
use fuser::{FopenFlags, INodeNo, ReplyEmpty, ReplyEntry, Request};

use super::reply::{reply_empty, reply_entry};
use super::requester::RequestingThread;
use super::{FuseAdapter, handle};

/// The result of a change of names.
pub(super) trait NameOutcome: Send + 'static {
    /// The inode whose name was created.
    fn created(&self) -> Option<u64>;
}

impl NameOutcome for () {
    fn created(&self) -> Option<u64> {
        None
    }
}

impl NameOutcome for InodeStat {
    fn created(&self) -> Option<u64> {
        Some(self.ino)
    }
}

/// What a change of names has to wait for in an ordered directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameWait {
    /// The voters.
    Voters,
    /// The voters. The change opens a file.
    VotersWithHandle,
    /// Only the lease, because the `close` of the new file waits for the voters.
    Lease,
}

impl FuseAdapter {
    /// Runs `answer` under the lease of `ino`. A request that may wait for the content of `fetched`, or for
    /// the lease, runs on another thread.
    pub(super) fn run_change(
        &self,
        thread: RequestingThread,
        ino: u64,
        fetched: Option<u64>,
        answer: impl FnOnce(&Self, FsResult<()>) + Send + 'static,
    ) {
        let may_fetch = fetched.is_some_and(|ino| self.fs.may_need_fetch(ino));
        self.run_under_lease(thread, ino, may_fetch, answer);
    }

    /// Like [`Self::run_change`], for a caller that knows whether the request may wait for content.
    pub(super) fn run_under_lease(
        &self,
        thread: RequestingThread,
        ino: u64,
        may_fetch: bool,
        answer: impl FnOnce(&Self, FsResult<()>) + Send + 'static,
    ) {
        match self.fs.lease_of(ino) {
            Err(error) => answer(self, Err(error)),
            Ok(None) if may_fetch => self.defer(&self.shared.waiters, thread, answer),
            Ok(None) => answer(self, Ok(())),
            Ok(Some(lease)) => match self.fs.try_use_lease(lease).filter(|_| !may_fetch) {
                Some(_guard) => answer(self, self.fs.check_current(ino)),
                None => self.defer(&self.shared.lease_waiters, thread, move |this, admitted| {
                    match admitted.and_then(|()| this.fs.use_lease(ino)) {
                        Ok(_guard) => answer(this, this.fs.check_current(ino)),
                        Err(error) => answer(this, Err(error)),
                    }
                }),
            },
        }
    }

    /// Serves a request that creates an entry in `dir`.
    pub(super) fn add_entry(
        &self,
        operation: &'static str,
        req: &Request,
        dir: INodeNo,
        reply: ReplyEntry,
        add: impl FnOnce(&VolumeFs) -> FsResult<InodeStat> + Send + 'static,
    ) {
        self.change_names(
            req.pid(),
            dir.0,
            NameWait::Voters,
            None,
            move |this| this.dir_sync(&[dir], add(&this.fs)),
            move |_, done| reply_entry(operation, dir.0, done, reply),
        );
    }

    /// Serves a request that removes an entry, or moves an entry from the first directory to the second.
    pub(super) fn alter_entries(
        &self,
        operation: &'static str,
        req: &Request,
        dirs: [INodeNo; 2],
        reply: ReplyEmpty,
        alter: impl FnOnce(&VolumeFs) -> FsResult<()> + Send + 'static,
    ) {
        let count = if dirs[0] == dirs[1] { 1 } else { 2 };
        let thread = req.pid();
        self.change_names(
            thread,
            dirs[0].0,
            NameWait::Voters,
            None,
            move |this| {
                this.fs.check_current(dirs[1].0)?;
                this.dir_sync(&dirs[..count], alter(&this.fs.for_thread(thread)))
            },
            move |_, done| reply_empty(operation, dirs[0].0, done, reply),
        );
    }

    /// Changes names in `dir`. In an ordered directory, other nodes may rely on the answer.
    pub(super) fn change_names<T: NameOutcome>(
        &self,
        thread: u32,
        dir: u64,
        wait: NameWait,
        new_name: Option<Vec<u8>>,
        change: impl FnOnce(&Self) -> FsResult<T> + Send + 'static,
        answer: impl FnOnce(&Self, FsResult<T>) + Send + 'static,
    ) {
        let Ok(Some(lease)) = self.fs.lease_of(dir) else {
            // A new entry can still wait, for an ordered directory of its name that has not arrived.
            let requester = RequestingThread::killable(thread);
            let is_killed = move || requester.is_interrupted();
            return answer(self, interrupt::with_check(is_killed, || change(self)));
        };
        let guard = self.fs.try_use_lease(lease);
        let pool = match guard {
            Some(_) => &self.shared.syncers,
            None => &self.shared.lease_waiters,
        };
        self.defer(
            pool,
            RequestingThread::killable(thread),
            move |this, admitted| {
                let done = admitted.and_then(|()| {
                    let guard = guard.map_or_else(
                        || this.fs.use_lease_to_create(dir, new_name.as_deref()),
                        |name| Ok(Some(name)),
                    )?;
                    let withdrawals = this.fs.withdrawal_count();
                    this.fs.check_current(dir)?;
                    let outcome = change(this)?;
                    drop(guard);
                    if wait != NameWait::Lease {
                        let accepted = this.fs.await_voters(
                            outcome.created().unwrap_or(dir),
                            withdrawals,
                            FlushScope::ClosedFiles,
                        );
                        accepted.inspect_err(|_| undo_reply(&this.fs, outcome.created(), wait))?;
                    }
                    Ok(outcome)
                });
                answer(this, done);
            },
        );
    }

    /// Returns how the kernel is to treat a file of an ordered directory. Any node can change the file
    /// between two locks, so the page cache stays out.
    pub(super) fn ordered_open_flags(&self, ino: u64) -> FopenFlags {
        if self.fs.is_shared_memory(ino) {
            FopenFlags::empty()
        } else {
            FopenFlags::FOPEN_DIRECT_IO
        }
    }

    /// Answers the end of a lock. In an ordered directory, the voters must first have the writes made under the lock.
    pub(super) fn finish_unlock(
        &self,
        thread: u32,
        ino: u64,
        release: LockRelease,
        withdrawals: u64,
        reply: ReplyEmpty,
    ) {
        if release.was_lost {
            return reply_empty("unlock", ino, Err(LeaseRefusal::LockLost.into()), reply);
        }
        if !release.has_released {
            return reply.ok();
        }
        self.answer_when_accepted(thread, ino, withdrawals, FlushScope::AllFiles, reply);
    }

    fn answer_when_accepted(
        &self,
        thread: u32,
        ino: u64,
        withdrawals: u64,
        scope: FlushScope,
        reply: ReplyEmpty,
    ) {
        if !self.fs.has_unaccepted_changes(ino) {
            let is_lost = self
                .fs
                .lease_of(ino)
                .map(|lease| lease.is_some() && self.fs.withdrawal_count() != withdrawals);
            let done = is_lost.and_then(|is_lost| {
                if is_lost {
                    Err(LeaseRefusal::SetAside.into())
                } else {
                    Ok(())
                }
            });
            return reply_empty("flush", ino, done, reply);
        }
        self.defer(
            &self.shared.syncers,
            RequestingThread::killable(thread),
            move |this, admitted| {
                let done = admitted.and_then(|()| this.fs.await_voters(ino, withdrawals, scope));
                reply_empty("flush", ino, done, reply);
            },
        );
    }

    /// Serves the `close` of a descriptor.
    pub(super) fn serve_flush(
        &self,
        thread: u32,
        ino: u64,
        handle: u64,
        owner: u64,
        reply: ReplyEmpty,
    ) {
        let withdrawals = self.fs.withdrawal_count();
        let mut release = self.fs.unlock_owner(ino, owner);
        if !self.fs.is_ordered(ino) {
            return reply.ok();
        }
        // A `flock` ends with the last descriptor, and the kernel does not wait for the answer to `release`.
        if self.fs.reads_under_lock(ino, handle, None) {
            release.has_released = true;
            release.was_lost |= self.fs.volume().lock().locks.are_lost(ino);
        }

        if handle::is_writer(handle) && !self.fs.is_only_truncated(ino) && !release.has_released {
            self.answer_when_accepted(thread, ino, withdrawals, FlushScope::ClosedFiles, reply);
        } else {
            self.finish_unlock(thread, ino, release, withdrawals, reply);
        }
    }
}

/// Releases the lookup and the handle that a successful reply would have given to the kernel.
fn undo_reply(fs: &VolumeFs, created: Option<u64>, wait: NameWait) {
    if let Some(ino) = created {
        if wait == NameWait::VotersWithHandle {
            let is_writer = true;
            fs.release_handle(ino, 0, is_writer);
        }
        fs.forget(ino, 1);
    }
}
