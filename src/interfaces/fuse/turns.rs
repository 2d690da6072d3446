//! Lets one worker read the FUSE device while that is enough, and calls in the others when it is not.
//!
//! The kernel wakes an idle reader for each request, even if another one is about to take it. So a worker that finds
//! another one reading parks at the end of its request. One parked worker watches: it takes over when requests queue
//! up while nobody reads.
//!
//! Invariants: the last reader never parks, a queued request waits at most about [`WATCH_INTERVAL`] for a free worker, and
//! an idle mount wakes nobody. Threads: the FUSE workers.

use std::cell::OnceCell;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use cellfs_base::sync::lock;

const WATCH_INTERVAL: Duration = Duration::from_millis(2);

thread_local! {
    /// A worker serves only one mount.
    static WORKER: OnceCell<WorkerExitGuard> = const { OnceCell::new() };
}

/// Sends the parked workers back to the device when the first one has found the mount gone.
struct WorkerExitGuard(Arc<ReaderTurns>);

impl Drop for WorkerExitGuard {
    fn drop(&mut self) {
        lock(&self.0.state).is_over = true;
        self.0.watcher_wakes.notify_all();
        self.0.spare_wakes.notify_all();
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum WatcherState {
    #[default]
    Absent,
    /// Waits for the next request to begin.
    Dozing,
    Watching,
    /// Is to read at once.
    Called,
}

#[derive(Debug, Default)]
struct TurnState {
    /// The workers that are neither parked nor in a request. A worker counts from its first request on.
    readers: usize,
    requests: u64,
    watcher: WatcherState,
    is_over: bool,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct ReaderTurns {
    state: Mutex<TurnState>,
    watcher_wakes: Condvar,
    spare_wakes: Condvar,
}

impl ReaderTurns {
    /// Takes note that the calling worker has read a request.
    pub(super) fn begin(self: &Arc<Self>) {
        let mut is_known = true;
        WORKER.with(|guard| {
            guard.get_or_init(|| {
                is_known = false;
                WorkerExitGuard(self.clone())
            });
        });
        let mut state = lock(&self.state);
        state.readers -= usize::from(is_known);
        state.requests += 1;
        if state.watcher == WatcherState::Dozing {
            state.watcher = WatcherState::Watching;
            self.watcher_wakes.notify_one();
        }
    }

    /// Has another worker read, because the caller's request will take long.
    pub(super) fn hand_over(&self) {
        let mut state = lock(&self.state);
        if state.readers == 0 && state.watcher == WatcherState::Watching {
            state.watcher = WatcherState::Called;
            self.watcher_wakes.notify_one();
        }
    }

    /// Ends the calling worker's request, and parks the worker until it is needed. Returns whether it has parked.
    pub(super) fn end(&self, has_queued_request: &dyn Fn() -> bool) -> bool {
        let mut state = lock(&self.state);
        if state.readers == 0 || state.is_over {
            state.readers += 1;
            return false;
        }

        let is_spare =
            |state: &mut TurnState| state.watcher != WatcherState::Absent && !state.is_over;
        let waited = self.spare_wakes.wait_while(state, is_spare);
        state = waited.unwrap_or_else(PoisonError::into_inner);
        state.watcher = WatcherState::Watching;
        while !state.is_over && state.watcher != WatcherState::Called {
            if state.watcher == WatcherState::Dozing {
                state = self
                    .watcher_wakes
                    .wait(state)
                    .unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            let requests = state.requests;
            let waited = self.watcher_wakes.wait_timeout(state, WATCH_INTERVAL);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if state.readers == 0 && has_queued_request() {
                break;
            }
            if state.readers > 0
                && state.requests == requests
                && state.watcher == WatcherState::Watching
            {
                state.watcher = WatcherState::Dozing;
            }
        }
        state.watcher = WatcherState::Absent;
        state.readers += 1;
        self.spare_wakes.notify_one();
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_parked_worker_returns_when_the_reader_blocks_or_ends() {
        let turns = Arc::new(ReaderTurns::default());
        let is_queued = Arc::new(AtomicBool::new(false));
        let (to_reader, orders) = channel::<()>();
        let (reports, reported) = channel();
        let reader = std::thread::spawn({
            let turns = turns.clone();
            let reports = reports.clone();
            move || {
                turns.begin();
                reports.send(turns.end(&|| false)).unwrap();
                orders.recv().unwrap();
                turns.begin();
                orders.recv().unwrap();
            }
        });
        assert!(!reported.recv().unwrap(), "the only reader does not park");

        let park = || {
            let turns = turns.clone();
            let is_queued = is_queued.clone();
            let reports = reports.clone();
            std::thread::spawn(move || {
                turns.begin();
                reports
                    .send(turns.end(&|| is_queued.load(Ordering::SeqCst)))
                    .unwrap();
                // The end of a worker would free the others.
                while !lock(&turns.state).is_over {
                    std::thread::yield_now();
                }
            })
        };
        let others = [park(), park()];
        while lock(&turns.state).requests < 3 || lock(&turns.state).watcher != WatcherState::Dozing
        {
            std::thread::yield_now();
        }
        is_queued.store(true, Ordering::SeqCst);
        assert!(
            reported.recv_timeout(20 * WATCH_INTERVAL).is_err(),
            "the reader is free"
        );
        to_reader.send(()).unwrap();
        reported.recv().unwrap();
        assert!(
            reported.recv_timeout(20 * WATCH_INTERVAL).is_err(),
            "one more reader is enough"
        );
        to_reader.send(()).unwrap();
        reported.recv().unwrap();
        for worker in others.into_iter().chain([reader]) {
            worker.join().unwrap();
        }
    }
}
