//! A gate around request handling, so a restart can wait for requests in progress.
//!
//! Invariant: after [`RequestGate::close`] succeeds, every started request has been answered. New
//! requests block at the gate until the gate reopens or the kernel resends the requests to the next
//! process. Threads: any.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cellfs_base::sync::lock;

#[derive(Debug, Default)]
struct RequestGateState {
    inside: usize,
    is_closed: bool,
}

/// Counts requests in progress and can block new requests.
#[derive(Debug, Default)]
pub(super) struct RequestGate {
    state: Mutex<RequestGateState>,
    changed: Condvar,
}

/// Marks a request as in progress until dropped.
#[derive(Debug)]
pub(super) struct RequestGateGuard<'a>(&'a RequestGate);

impl RequestGate {
    fn lock(&self) -> MutexGuard<'_, RequestGateState> {
        lock(&self.state)
    }

    /// Starts a request, blocking while the gate is closed.
    pub(super) fn enter(&self) -> RequestGateGuard<'_> {
        let s = self.changed.wait_while(self.lock(), |s| s.is_closed);
        s.unwrap_or_else(PoisonError::into_inner).inside += 1;
        RequestGateGuard(self)
    }

    /// Returns whether no request is in progress.
    pub(super) fn is_empty(&self) -> bool {
        self.lock().inside == 0
    }

    /// Blocks new requests and waits for the current requests. On timeout, reopens the gate and
    /// returns false.
    pub(super) fn close(&self, timeout: Duration) -> bool {
        let mut s = self.lock();
        s.is_closed = true;
        let waited = self
            .changed
            .wait_timeout_while(s, timeout, |s| s.inside > 0);
        let (mut s, late) = waited.unwrap_or_else(PoisonError::into_inner);
        if late.timed_out() {
            s.is_closed = false;
            self.changed.notify_all();
        }
        !late.timed_out()
    }

    /// Reopens the gate.
    pub(super) fn open(&self) {
        self.lock().is_closed = false;
        self.changed.notify_all();
    }
}

impl Drop for RequestGateGuard<'_> {
    fn drop(&mut self) {
        let mut s = self.0.lock();
        s.inside -= 1;
        if s.inside == 0 && s.is_closed {
            self.0.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn closed_gate_drains_and_blocks_requests() {
        let gate = Arc::new(RequestGate::default());
        let got_in = Arc::new(AtomicBool::new(false));
        let first = gate.enter();
        assert!(!gate.close(Duration::from_millis(20)), "somebody is inside");
        drop(gate.enter());
        drop(first);
        assert!(gate.close(Duration::from_secs(10)));
        let theirs = gate.clone();
        let got = got_in.clone();
        let late = std::thread::spawn(move || {
            let _inside = theirs.enter();
            got.store(true, Ordering::SeqCst);
        });
        std::thread::sleep(Duration::from_millis(30));
        assert!(!got_in.load(Ordering::SeqCst), "it is closed");
        gate.open();
        late.join().unwrap();
        assert!(got_in.load(Ordering::SeqCst));
    }
}
