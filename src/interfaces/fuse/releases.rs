//! Waits until a mount has served the `release` of every file that programs have closed.
//!
//! `close` returns once the kernel has queued the request. So a closed file's request is in the
//! kernel's queue, or with a worker that has read it. The wait sees the queue empty once, and then
//! sees each worker at a point where it cannot hold an earlier `release`.
//!
//! The node never sends a request to its own mount for this: a process that is killed during such a
//! request cannot exit.
//!
//! Invariant: a worker does not sleep between reading a request and [`WorkerActivity::begin`], which
//! therefore takes no lock. Threads: the FUSE workers report, and any other thread waits.

use std::cell::Cell;
use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use cellfs_volume::CloseSource;
use cellfs_volume::inodes::inode::InodeNumber;
use procfs::FromRead;
use procfs::process::{Process, Stat};

use super::SharedMountState;
use super::mount::WORKERS;

const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// fuser names its workers by this prefix and a number.
const WORKER_NAME_PREFIX: &str = "fuser-";

thread_local! {
    /// The index of this thread's slot. A worker serves only one mount.
    static SLOT_INDEX: Cell<Option<usize>> = const { Cell::new(None) };
}

#[derive(Debug, Default)]
struct WorkerSlot {
    /// 0 until a worker takes the slot with its first request.
    thread_id: AtomicI32,
    finished_requests: AtomicU64,
    serves_release: AtomicBool,
    serves_other: AtomicBool,
}

impl WorkerSlot {
    /// Returns whether the worker is done with any `release` that it held when it had finished
    /// `finished_before` requests.
    fn has_passed(
        &self,
        finished_before: u64,
        is_asleep: impl FnOnce() -> io::Result<bool>,
    ) -> io::Result<bool> {
        if self.serves_other.load(SeqCst) || self.finished_requests.load(SeqCst) > finished_before {
            return Ok(true);
        }
        // The order matters: a worker that sleeps inside a `release` has set the flag before.
        Ok(is_asleep()? && !self.serves_release.load(SeqCst))
    }
}

/// What the workers of a mount are doing.
#[derive(Debug, Default)]
pub(super) struct WorkerActivity {
    slots: [WorkerSlot; WORKERS],
    taken_slots: AtomicUsize,
}

/// Marks the calling worker as serving a request until dropped.
#[derive(Debug)]
pub(super) struct WorkerActivityGuard<'a> {
    finished_requests: &'a AtomicU64,
    is_serving: &'a AtomicBool,
}

impl Drop for WorkerActivityGuard<'_> {
    fn drop(&mut self) {
        self.finished_requests.fetch_add(1, SeqCst);
        self.is_serving.store(false, SeqCst);
    }
}

impl WorkerActivity {
    /// Reports that the calling worker starts a request.
    pub(super) fn begin(&self, is_release: bool) -> Option<WorkerActivityGuard<'_>> {
        let known = SLOT_INDEX.get();
        let index = known.unwrap_or_else(|| self.taken_slots.fetch_add(1, SeqCst));
        let slot = self.slots.get(index)?;
        if known.is_none() {
            SLOT_INDEX.set(Some(index));
            let id = rustix::thread::gettid().as_raw_nonzero().get();
            slot.thread_id.store(id, SeqCst);
        }
        let is_serving = if is_release {
            &slot.serves_release
        } else {
            &slot.serves_other
        };
        is_serving.store(true, SeqCst);
        Some(WorkerActivityGuard {
            finished_requests: &slot.finished_requests,
            is_serving,
        })
    }

    fn has_slot(&self, thread_id: i32) -> bool {
        self.slots
            .iter()
            .any(|slot| slot.thread_id.load(SeqCst) == thread_id)
    }

    /// Waits until every `release` that a worker has read so far is served.
    pub(super) fn await_workers(&self, deadline: Instant) -> io::Result<()> {
        let before = self
            .slots
            .each_ref()
            .map(|slot| slot.finished_requests.load(SeqCst));
        let mut remaining: Vec<_> = self.slots.iter().zip(before).collect();
        // A worker that holds its first request has no slot yet.
        let mut newcomers = if self.has_slot(0) {
            list_workers_of_process()?
        } else {
            Vec::new()
        };
        poll_until(deadline, || {
            newcomers.retain(|id| !self.has_slot(*id) && !is_asleep(*id).unwrap_or(true));
            let mut has_busy_worker = !newcomers.is_empty();
            for (slot, finished) in std::mem::take(&mut remaining) {
                let id = slot.thread_id.load(SeqCst);
                if id == 0 || !slot.has_passed(finished, || is_asleep(id))? {
                    has_busy_worker |= id != 0;
                    remaining.push((slot, finished));
                }
            }
            Ok(!has_busy_worker)
        })
    }
}

impl CloseSource for SharedMountState {
    fn await_closes(&self, deadline: Instant) -> io::Result<()> {
        poll_until(deadline, || Ok(!self.device.has_queued_request()))?;
        self.activity.await_workers(deadline)
    }

    fn list_mappable_files(&self) -> Vec<InodeNumber> {
        self.mappable.list()
    }

    fn collect_stores(&self, ino: InodeNumber) {
        // The kernel sends the stores before it drops the pages. It refuses only for an inode that it no longer has.
        if let Some(kernel) = self.pages.get()
            && let Err(error) = kernel.inval_inode(fuser::INodeNo(ino), 0, 0)
        {
            tracing::debug!(ino, %error, "the kernel refused an invalidation");
        }
    }
}

fn poll_until(deadline: Instant, mut is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    while !is_done()? {
        if Instant::now() >= deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the thread ids of the workers of all mounts.
fn list_workers_of_process() -> io::Result<Vec<i32>> {
    let tasks = Process::myself().and_then(|process| process.tasks());
    // A thread can end during the listing.
    let stats = tasks
        .map_err(io::Error::other)?
        .flatten()
        .flat_map(|task| task.stat());
    let workers = stats.filter(|stat| stat.comm.starts_with(WORKER_NAME_PREFIX));
    Ok(workers.map(|stat| stat.pid).collect())
}

/// Returns whether a thread of this process waits for an event. A preempted thread does not.
fn is_asleep(thread_id: i32) -> io::Result<bool> {
    let stat = Stat::from_file(format!("/proc/self/task/{thread_id}/stat"));
    Ok(stat.map_err(io::Error::other)?.state == 'S')
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn only_a_worker_that_cannot_hold_a_release_has_passed() {
        let passed = |finished, serves_release, serves_other, is_asleep| {
            let slot = WorkerSlot {
                thread_id: AtomicI32::new(1),
                finished_requests: AtomicU64::new(finished),
                serves_release: AtomicBool::new(serves_release),
                serves_other: AtomicBool::new(serves_other),
            };
            slot.has_passed(7, || Ok(is_asleep)).unwrap()
        };
        assert!(passed(7, false, false, true), "idle");
        assert!(passed(7, false, true, false), "in another request");
        assert!(passed(8, true, false, false), "in a later release");
        assert!(!passed(7, false, false, false), "preempted after its read");
        assert!(!passed(7, true, false, true), "blocked in the release");
    }

    #[test]
    fn the_wait_lasts_until_a_blocked_release_is_served() {
        let activity = &WorkerActivity::default();
        let within = |ms| activity.await_workers(Instant::now() + Duration::from_millis(ms));
        let (began, has_begun) = channel();
        let (proceed, may_proceed) = channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let guard = activity.begin(true);
                began.send(()).unwrap();
                may_proceed.recv().unwrap();
                drop(guard);
                may_proceed.recv().unwrap_err();
            });
            has_begun.recv().unwrap();
            assert_eq!(within(50).unwrap_err().kind(), io::ErrorKind::TimedOut);
            proceed.send(()).unwrap();
            within(60_000).unwrap();
            drop(proceed);
        });
    }
}
