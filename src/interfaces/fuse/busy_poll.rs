//! Briefly busy-polls the FUSE device after a reply. A program walking many files sends the next
//! request immediately, and waking a thread takes longer than serving most requests.
//!
//! Invariants: a poll lasts at most [`POLL_DURATION`], and repeated misses cause exponential
//! backoff. Polling is skipped on a single core and while any request is in progress, because
//! programs need the CPU then. Threads: the FUSE workers.

use std::cell::Cell;
use std::os::fd::RawFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use cellfs_base::sys;

use super::gate::RequestGate;

/// Raises the file creation rate by a tenth. Polls of 100 µs gain no more, and those of 300 µs lose.
const POLL_DURATION: Duration = Duration::from_micros(20);
/// Consecutive misses allowed before backing off, since programs also compute between requests.
const MISSES_FREE: u32 = 16;
/// Caps the backoff at a poll every 64 requests.
const MISSES_MAX: u32 = MISSES_FREE + 6;

thread_local! {
    static BACKOFF: Cell<PollBackoff> = const { Cell::new(PollBackoff { misses: 0, skips: 0 }) };
}

/// Per-thread backoff state.
#[derive(Clone, Copy, Debug)]
struct PollBackoff {
    misses: u32,
    /// Number of upcoming requests after which polling is skipped.
    skips: u32,
}

impl PollBackoff {
    /// Polls after a request unless backing off. `poll` returns whether a request arrived.
    fn maybe_poll(&mut self, poll: impl FnOnce() -> bool) {
        if self.skips > 0 {
            self.skips -= 1;
            return;
        }
        self.misses = if poll() {
            0
        } else {
            MISSES_MAX.min(self.misses + 1)
        };
        self.skips = (1 << self.misses.saturating_sub(MISSES_FREE)) - 1;
    }
}

/// The FUSE device descriptor, with a limit on concurrent pollers.
#[derive(Debug, Default)]
pub(super) struct DeviceFd {
    device: OnceLock<RawFd>,
    /// Number of further threads allowed to poll.
    free_slots: AtomicUsize,
}

impl DeviceFd {
    /// Sets the device, and enables busy polling on a multi-core machine.
    pub(super) fn enable_polling(&self, device: RawFd) {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        if self.device.set(device).is_ok() && cores > 1 {
            self.free_slots.store(cores, Ordering::Relaxed);
        }
    }

    /// Returns whether the kernel has a request that no worker has read yet.
    pub(super) fn has_queued_request(&self) -> bool {
        self.device.get().copied().is_some_and(sys::is_ready)
    }

    /// Polls after a reply, if no request is in progress.
    pub(super) fn poll_unless_busy(&self, gate: &RequestGate) {
        if let Some(device) = self.device.get()
            && gate.is_empty()
        {
            let mut backoff = BACKOFF.get();
            backoff.maybe_poll(|| self.poll(*device));
            BACKOFF.set(backoff);
        }
    }

    /// Polls and returns whether a request arrived.
    fn poll(&self, device: RawFd) -> bool {
        let taken = |n: usize| n.checked_sub(1);
        let order = Ordering::Relaxed;
        if self.free_slots.try_update(order, order, taken).is_err() {
            return false;
        }
        let began = Instant::now();
        let arrived = loop {
            if sys::is_ready(device) {
                break true;
            }
            if began.elapsed() > POLL_DURATION {
                break false;
            }
        };
        self.free_slots.fetch_add(1, order);
        arrived
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn polling_backs_off_until_a_request_arrives() {
        let mut backoff = BACKOFF.get();
        let mut looks = |arrived| {
            let mut n = 0;
            for _ in 0..1_000 {
                backoff.maybe_poll(|| {
                    n += 1;
                    arrived
                });
            }
            n
        };
        let seldom = looks(false);
        assert!((30..45).contains(&seldom), "{seldom}");
        let often = looks(true);
        assert!(often > 900, "{often}");
    }

    #[test]
    fn poll_sees_pending_request_and_frees_its_slot() {
        let (device, mut kernel) = std::os::unix::net::UnixStream::pair().unwrap();
        let device_fd = DeviceFd::default();
        device_fd.device.set(device.as_raw_fd()).unwrap();
        device_fd.free_slots.store(1, Ordering::Relaxed);
        let gate = RequestGate::default();
        device_fd.poll_unless_busy(&gate);
        assert_eq!(BACKOFF.get().misses, 1, "nothing came");
        kernel.write_all(b"request").unwrap();
        let others = gate.enter();
        device_fd.poll_unless_busy(&gate);
        assert_eq!(BACKOFF.get().misses, 1, "somebody else is served");
        drop(others);
        device_fd.poll_unless_busy(&gate);
        assert_eq!(BACKOFF.get().misses, 0, "it came");
        assert_eq!(device_fd.free_slots.load(Ordering::Relaxed), 1);
        device_fd.free_slots.store(0, Ordering::Relaxed);
        assert!(!device_fd.poll(device.as_raw_fd()), "others look already");
    }
}
