//! Serves `flock` and `fcntl` locks, and keeps the requests that wait.
//!
//! A waiting request is only a list entry, so any number can wait. A restart does not wait for such requests: the
//! kernel sends the requests again to the next process. Threads: the adapter's, and one more thread while requests
//! wait.

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;
use cellfs_model::lease::LeaseRefusal;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::{FsResult, LockAttempt, LockProgress, errno};
use cellfs_volume::inodes::locks::{FileLock, LockFamily};
use fuser::{Errno, LockType, ReplyEmpty, ReplyLock, Request};

use super::FuseAdapter;
use super::process_waits::ProcessWait;
use super::requester::{LockScope, RequestingThread};

/// How often the waiting programs are checked for signals: a base interval, and an addition per waiting request.
const SIGNAL_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(40), Duration::from_micros(500));
/// The longest wait for a `release` that may end a lock in the way.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

/// The range that the kernel gives to the lock of `flock`.
pub(super) const WHOLE_FILE: (u64, u64) = (0, i64::MAX.cast_unsigned());

/// The reply to a request for a lock.
#[derive(Debug)]
pub(super) enum LockReply {
    /// `F_GETLK`.
    Query(ReplyLock),
    /// The program does not wait for other programs.
    Try(ReplyEmpty),
    /// The program waits.
    Wait(ReplyEmpty),
}

impl LockReply {
    pub(super) fn for_change(waits: bool, reply: ReplyEmpty) -> Self {
        if waits {
            Self::Wait(reply)
        } else {
            Self::Try(reply)
        }
    }

    fn fail(self, errno: i32) {
        match self {
            Self::Query(reply) => reply.error(Errno::from_i32(errno)),
            Self::Try(reply) | Self::Wait(reply) => reply.error(Errno::from_i32(errno)),
        }
    }
}

#[derive(Debug)]
struct WaitingLock {
    attempt: LockAttempt,
    thread: u32,
    reply: LockReply,
    /// The owners of the locks in the way.
    blockers: Vec<u64>,
    /// The visible processes that have those locks.
    holders: Vec<u32>,
    /// Shows the wait to the other mounts.
    shown: Option<ProcessWait>,
    /// The last check found a signal to the process that its main thread blocks.
    has_shared_signal: bool,
    /// The request is for a record lock of a process. Linux looks for deadlocks only among those.
    is_of_process: bool,
}

#[derive(Debug, Default)]
struct WaitList {
    requests: Vec<WaitingLock>,
    has_thread: bool,
}

impl WaitList {
    /// Returns whether the owners in the way of a request are waiting for the request's owner.
    fn would_deadlock(&self, request: &WaitingLock) -> bool {
        let mut stack = request.blockers.clone();
        let mut seen = HashSet::new();
        while let Some(owner) = stack.pop() {
            if owner == request.attempt.lock.owner {
                return request.is_of_process;
            }
            if seen.insert(owner) {
                let waits = |waiter: &&WaitingLock| {
                    waiter.attempt.lock.owner == owner && waiter.is_of_process
                };
                stack.extend(
                    self.requests
                        .iter()
                        .filter(waits)
                        .flat_map(|request| &request.blockers),
                );
            }
        }
        false
    }
}

/// The lock requests of a mount that wait.
#[derive(Debug, Default)]
pub(super) struct LockWaiters {
    list: Mutex<WaitList>,
    has_ended: AtomicBool,
}

/// The fields of a lock request, as fuser passes them.
#[derive(Clone, Copy, Debug)]
pub(super) struct KernelLock {
    pub(super) ino: u64,
    pub(super) handle: u64,
    pub(super) owner: u64,
    pub(super) family: LockFamily,
    pub(super) range: (u64, u64),
    pub(super) kind: LockType,
    pub(super) pid: u32,
}

fn lock_errno(error: &VolumeError) -> i32 {
    tracing::warn!(%error, "cannot lock a file");
    match error {
        VolumeError::Lease(LeaseRefusal::Unavailable(_)) => libc::ENOLCK,
        other => errno(other),
    }
}

impl super::SharedMountState {
    /// Returns whether the connection with the kernel has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.lock_waiters.has_ended.load(Ordering::SeqCst)
    }
}

impl FuseAdapter {
    pub(super) fn serve_lock(&self, req: &Request, request: KernelLock, reply: LockReply) {
        let KernelLock {
            ino,
            handle,
            owner,
            family,
            range: (start, end),
            kind,
            pid,
        } = request;
        let is_exclusive = kind == LockType::Write;
        let handle = self.fs.lock_handle(handle);
        let file_lock = FileLock {
            family,
            owner,
            start,
            end,
            is_exclusive,
            pid,
            handle,
        };
        let reply = match reply {
            LockReply::Try(reply) | LockReply::Wait(reply) if kind == LockType::Unlock => {
                let withdrawals = self.fs.withdrawal_count();
                let release = self.fs.unlock(ino, &file_lock);
                return self.finish_unlock(req.pid(), ino, release, withdrawals, reply);
            }
            other => other,
        };
        let is_query = matches!(reply, LockReply::Query(_));
        if req.pid() == 0 {
            self.shared
                .has_unseen_lockers
                .store(true, Ordering::Relaxed);
        } else if !is_query {
            self.watch_lock_owner(req.pid(), ino, &file_lock);
        }
        let mut attempt = LockAttempt::new(ino, file_lock, is_query);
        let mut progress = self.try_lock(&mut attempt);
        if matches!(progress, Ok(LockProgress::Excluded(_))) && !matches!(reply, LockReply::Wait(_))
        {
            // `close` returns before the node gets the `release`, so another worker may be ending the lock.
            let _judged_as_it_is = self
                .shared
                .activity
                .await_workers(Instant::now() + RELEASE_TIMEOUT);
            progress = self.fs.try_lock(&mut attempt);
        }

        let request = WaitingLock {
            attempt,
            thread: req.pid(),
            reply,
            blockers: Vec::new(),
            holders: Vec::new(),
            shown: None,
            has_shared_signal: false,
            is_of_process: false,
        };
        if let Some(mut request) = self.answer_lock(request, progress) {
            let scope = || RequestingThread::killable(req.pid()).lock_scope();
            request.is_of_process =
                family == LockFamily::Range && scope() != Some(LockScope::Description);
            self.enqueue_lock(request);
        }
    }

    /// Makes one attempt, in which the locks of dead processes do not count.
    fn try_lock(&self, attempt: &mut LockAttempt) -> FsResult<LockProgress> {
        match self.fs.try_lock(attempt)? {
            LockProgress::Excluded(locks) if self.end_dead_locks(&locks) => {
                self.fs.try_lock(attempt)
            }
            progress => Ok(progress),
        }
    }

    /// Answers a request. Returns the request instead if it has to wait.
    fn answer_lock(
        &self,
        mut request: WaitingLock,
        progress: FsResult<LockProgress>,
    ) -> Option<WaitingLock> {
        let ino = request.attempt.ino;
        let thread = request.thread;
        match (progress, request.reply) {
            (Err(error), reply) => reply.fail(lock_errno(&error)),
            (Ok(LockProgress::Granted(_)), LockReply::Query(reply)) => {
                reply.locked(0, 0, LockType::Unlock, 0);
            }
            (
                Ok(LockProgress::Granted(release)),
                LockReply::Try(reply) | LockReply::Wait(reply),
            ) => {
                if release.has_released && self.fs.is_ordered(ino) {
                    self.finish_unlock(thread, ino, release, self.fs.withdrawal_count(), reply);
                } else {
                    reply.ok();
                }
            }
            (Ok(LockProgress::Excluded(locks)), LockReply::Query(reply)) => match locks.first() {
                Some(held) if held.is_exclusive => {
                    reply.locked(held.start, held.end, LockType::Write, held.pid);
                }
                Some(held) => reply.locked(held.start, held.end, LockType::Read, held.pid),
                None => reply.locked(0, 0, LockType::Unlock, 0),
            },
            (Ok(LockProgress::Excluded(_)), LockReply::Try(reply)) => {
                reply.error(Errno::from_i32(libc::EAGAIN));
            }
            (Ok(progress), reply) => {
                request.reply = reply;
                request.blockers.clear();
                request.holders.clear();
                if let LockProgress::Excluded(locks) = progress {
                    request.blockers.extend(locks.iter().map(|lock| lock.owner));
                    let pids = locks.iter().map(|lock| lock.pid);
                    request.holders.extend(pids.filter(|pid| *pid != 0));
                }
                if let Some(shown) = &request.shown {
                    shown.set_holders(request.holders.clone());
                }
                return Some(request);
            }
        }
        None
    }

    fn enqueue_lock(&self, mut request: WaitingLock) {
        let mut list = lock(&self.shared.lock_waiters.list);
        if list.would_deadlock(&request) {
            return request.reply.fail(libc::EDEADLK);
        }
        if request.is_of_process {
            request.shown = ProcessWait::begin(request.attempt.lock.pid, request.holders.clone());
            if request.shown.is_none() {
                return request.reply.fail(libc::EDEADLK);
            }
        }
        if !list.has_thread {
            let this = self.clone();
            let thread = std::thread::Builder::new().name("fuse-locks".to_owned());
            if let Err(error) = thread.spawn(move || this.serve_waiting_locks()) {
                tracing::warn!(%error, "cannot start the thread for waiting locks");
                return request.reply.fail(libc::ENOLCK);
            }
            list.has_thread = true;
        }
        list.requests.push(request);
        drop(list);
        // The lock in the way may have ended since the attempt.
        self.fs.volume().ordered.board().wake_locks();
    }

    fn serve_waiting_locks(&self) {
        let board = self.fs.volume().ordered.board();
        let waiters = &self.shared.lock_waiters;
        let mut checks_at = Instant::now() + SIGNAL_INTERVAL.0;
        loop {
            let seen = board.change_count();
            let inside = self.shared.gate.enter();
            let mut list = lock(&waiters.list);
            let checks_signals = Instant::now() >= checks_at;
            for mut request in std::mem::take(&mut list.requests) {
                let thread = RequestingThread::killable(request.thread);
                if waiters.has_ended.load(Ordering::SeqCst) {
                    request.reply.fail(libc::ENOTCONN);
                } else if checks_signals && thread.has_any_signal(&mut request.has_shared_signal) {
                    // The kernel repeats the call after the signal handler, if the program has asked for restarts.
                    request.reply.fail(libc::EINTR);
                } else {
                    let progress = self.try_lock(&mut request.attempt);
                    list.requests.extend(self.answer_lock(request, progress));
                }
            }
            let count = u32::try_from(list.requests.len()).unwrap_or(u32::MAX);
            if count == 0 {
                list.has_thread = false;
                return;
            }
            drop((list, inside));
            if checks_signals {
                checks_at = Instant::now() + SIGNAL_INTERVAL.0 + SIGNAL_INTERVAL.1 * count;
            }
            board.await_change(seen, checks_at.saturating_duration_since(Instant::now()));
        }
    }

    /// Ends the locks of a mount whose connection has ended.
    pub(super) fn end_locks(&self) {
        self.shared
            .lock_waiters
            .has_ended
            .store(true, Ordering::SeqCst);
        let _no_grant_is_running = lock(&self.shared.lock_waiters.list);
        for (ino, held) in self.fs.list_locks() {
            self.fs.unlock_handle(ino, held.handle.1);
        }
    }
}
