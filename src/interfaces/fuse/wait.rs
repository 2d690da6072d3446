//! Thread pool for requests that wait for remote content, so the FUSE workers stay free.
//!
//! Invariant: at most [`THREADS_MAX`] requests run and [`QUEUE_MAX`] are queued; further requests
//! fail. Every request finishes, because fetches have a deadline. Threads: started on demand, and
//! exit when the queue is empty.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cellfs_base::interrupt;
use cellfs_base::sync::lock;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::FsResult;

use super::FuseAdapter;
use super::requester::RequestingThread;

/// How often the queue is searched for requests of interrupted programs.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of threads.
const THREADS_MAX: usize = 16;
/// Maximum number of queued requests.
const QUEUE_MAX: usize = 1024;

/// Whether a deferred request may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PoolAdmission {
    Admitted,
    /// The queue is full, or the program was interrupted.
    Rejected,
}

/// Answers a request.
type DeferredFuseRequest = Box<dyn FnOnce(PoolAdmission) + Send>;

#[derive(Default)]
struct DeferredPoolState {
    threads: usize,
    queue: VecDeque<(RequestingThread, DeferredFuseRequest)>,
    swept_at: Option<Instant>,
}

/// A bounded thread pool for blocking requests. See the module documentation.
#[derive(Default, Clone)]
pub(super) struct DeferredRequestPool(Arc<Mutex<DeferredPoolState>>);

cellfs_base::opaque_debug!(DeferredRequestPool);

impl DeferredRequestPool {
    fn lock(&self) -> MutexGuard<'_, DeferredPoolState> {
        lock(&self.0)
    }

    /// Runs `job` on a pool thread.
    pub(super) fn submit(
        &self,
        thread: RequestingThread,
        job: impl FnOnce(PoolAdmission) + Send + 'static,
    ) {
        let mut s = self.lock();
        if s.queue.len() >= QUEUE_MAX {
            drop(s);
            return job(PoolAdmission::Rejected);
        }
        s.queue.push_back((thread, Box::new(job)));
        if s.threads == THREADS_MAX {
            return;
        }
        s.threads += 1;
        drop(s);
        let me = self.clone();
        let spawned = std::thread::Builder::new()
            .name("fuse-wait".to_owned())
            .spawn(move || me.run());
        if let Err(e) = spawned {
            tracing::warn!(error = %e, "cannot start a thread for a request that needs remote content");
            let mut s = self.lock();
            s.threads -= 1;
            // A running thread drains the queue. Without any thread, reject the queued requests.
            let left = match s.threads {
                0 => std::mem::take(&mut s.queue),
                _ => VecDeque::new(),
            };
            drop(s);
            left.into_iter()
                .for_each(|(_, job)| job(PoolAdmission::Rejected));
        }
    }

    fn run(&self) {
        loop {
            let mut s = self.lock();
            let Some((thread, job)) = s.queue.pop_front() else {
                s.threads -= 1;
                return;
            };
            drop(s);
            let pool = self.clone();
            let check = move || {
                pool.answer_interrupted();
                thread.is_interrupted()
            };
            interrupt::with_check(check, || job(PoolAdmission::Admitted));
        }
    }

    /// Answers the queued requests of interrupted programs while all threads are waiting.
    fn answer_interrupted(&self) {
        let mut state = self.lock();
        let is_recent = |at: Instant| at.elapsed() < SWEEP_INTERVAL;
        if state.swept_at.is_some_and(is_recent) {
            return;
        }
        state.swept_at = Some(Instant::now());
        let (interrupted, waiting) = state.queue.drain(..).partition(|(t, _)| t.is_interrupted());
        state.queue = waiting;
        drop(state);
        for (_, job) in interrupted {
            job(PoolAdmission::Rejected);
        }
    }
}

impl FuseAdapter {
    /// Runs `answer` inline, or on a separate thread if the request may block on a fetch. If too
    /// many requests are waiting, `answer` receives an error to reply with.
    pub(super) fn run_or_defer(
        &self,
        thread: RequestingThread,
        ino: u64,
        answer: impl FnOnce(&Self, FsResult<()>) + Send + 'static,
    ) {
        if self.fs.may_need_fetch(ino) {
            self.defer(&self.shared.waiters, thread, answer);
        } else {
            answer(self, Ok(()));
        }
    }

    /// Answers a request on a thread of `pool`.
    pub(super) fn defer(
        &self,
        pool: &DeferredRequestPool,
        thread: RequestingThread,
        answer: impl FnOnce(&Self, FsResult<()>) + Send + 'static,
    ) {
        let this = self.clone();
        pool.submit(thread, move |admission| match admission {
            PoolAdmission::Admitted => {
                let _inside = this.shared.gate.enter();
                answer(&this, Ok(()));
            }
            // A rejection runs inline, on a thread that has already entered the gate.
            PoolAdmission::Rejected if thread.is_interrupted() => {
                answer(&this, Err(VolumeError::Interrupted));
            }
            PoolAdmission::Rejected => answer(&this, Err(VolumeError::TooManyWaiters)),
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc::{channel, sync_channel};

    use super::*;

    #[test]
    fn pool_limits_threads_and_rejects_overflow() {
        let w = DeferredRequestPool::default();
        let (go, wait) = channel::<()>();
        let wait = Arc::new(Mutex::new(wait));
        let (done, all) = sync_channel(2 * QUEUE_MAX);
        let now = Arc::new(AtomicUsize::new(0));
        let most = Arc::new(AtomicUsize::new(0));
        let count = THREADS_MAX + QUEUE_MAX + 50;
        for _ in 0..count {
            let wait = wait.clone();
            let done = done.clone();
            let now = now.clone();
            let most = most.clone();
            w.submit(RequestingThread::default(), move |admission| {
                let admitted = admission == PoolAdmission::Admitted;
                if admitted {
                    let n = now.fetch_add(1, Ordering::SeqCst) + 1;
                    most.fetch_max(n, Ordering::SeqCst);
                    let _ended = wait.lock().unwrap().recv();
                    now.fetch_sub(1, Ordering::SeqCst);
                }
                done.send(admitted).unwrap();
            });
        }
        drop(go);
        let soon = Duration::from_secs(90);
        let told: Vec<bool> = (0..count)
            .map(|_| all.recv_timeout(soon).unwrap())
            .collect();
        let refused = told.iter().filter(|admitted| !**admitted).count();
        // The upper bound applies if no thread had taken a job yet.
        assert!((50..=50 + THREADS_MAX).contains(&refused), "{refused}");
        assert!(most.load(Ordering::SeqCst) <= THREADS_MAX);
        w.submit(RequestingThread::default(), move |admission| {
            let admitted = admission == PoolAdmission::Admitted;
            done.send(admitted).unwrap();
        });
        assert!(all.recv_timeout(soon).unwrap(), "it goes on");
    }
}
