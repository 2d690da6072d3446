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

use super::gate::Gate;
use crate::base::sys;

/// Raises the file creation rate by a quarter. Longer polls gain nothing.
const LOOK: Duration = Duration::from_micros(20);
/// Consecutive misses allowed before backing off, since programs also compute between requests.
const MISSES_FREE: u32 = 16;
/// Caps the backoff at a poll every 64 requests.
const MISSES_MAX: u32 = MISSES_FREE + 6;

thread_local! {
    static HABIT: Cell<Habit> = const { Cell::new(Habit { misses: 0, left_out: 0 }) };
}

/// Per-thread backoff state.
#[derive(Clone, Copy, Debug)]
struct Habit {
    misses: u32,
    /// Number of upcoming requests after which polling is skipped.
    left_out: u32,
}

impl Habit {
    /// Polls after a request unless backing off. `poll` returns whether a request arrived.
    fn after(&mut self, look: impl FnOnce() -> bool) {
        if self.left_out > 0 {
            self.left_out -= 1;
            return;
        }
        self.misses = if look() {
            0
        } else {
            MISSES_MAX.min(self.misses + 1)
        };
        self.left_out = (1 << self.misses.saturating_sub(MISSES_FREE)) - 1;
    }
}

/// The FUSE device descriptor, with a limit on concurrent pollers.
#[derive(Debug, Default)]
pub(super) struct Door {
    device: OnceLock<RawFd>,
    /// Number of further threads allowed to poll.
    places: AtomicUsize,
}

/// Polls on drop, if no request is in progress.
#[derive(Debug)]
pub(super) struct Linger<'a>(pub(super) &'a Door, pub(super) &'a Gate);

impl Door {
    /// Enables polling of `device` on a multi-core machine.
    pub(super) fn watch(&self, device: RawFd) {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        if cores > 1 && self.device.set(device).is_ok() {
            self.places.store(cores, Ordering::Relaxed);
        }
    }

    /// Polls and returns whether a request arrived.
    fn look(&self, device: RawFd) -> bool {
        let taken = |n: usize| n.checked_sub(1);
        let order = Ordering::Relaxed;
        if self.places.fetch_update(order, order, taken).is_err() {
            return false;
        }
        let began = Instant::now();
        let came = loop {
            if sys::is_ready(device) {
                break true;
            }
            if began.elapsed() > LOOK {
                break false;
            }
        };
        self.places.fetch_add(1, order);
        came
    }
}

impl Drop for Linger<'_> {
    fn drop(&mut self) {
        if let Some(device) = self.0.device.get()
            && self.1.is_empty()
        {
            let mut habit = HABIT.get();
            habit.after(|| self.0.look(*device));
            HABIT.set(habit);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn who_looks_for_nothing_does_it_ever_more_seldom_until_something_comes() {
        let mut habit = HABIT.get();
        let mut looks = |came| {
            let mut n = 0;
            for _ in 0..1_000 {
                habit.after(|| {
                    n += 1;
                    came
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
    fn a_request_that_is_there_is_seen_and_each_place_is_given_back() {
        let (device, mut kernel) = std::os::unix::net::UnixStream::pair().unwrap();
        let door = Door::default();
        door.device.set(device.as_raw_fd()).unwrap();
        door.places.store(1, Ordering::Relaxed);
        let gate = Gate::default();
        drop(Linger(&door, &gate));
        assert_eq!(HABIT.get().misses, 1, "nothing came");
        kernel.write_all(b"request").unwrap();
        let others = gate.enter();
        drop(Linger(&door, &gate));
        assert_eq!(HABIT.get().misses, 1, "somebody else is served");
        drop(others);
        drop(Linger(&door, &gate));
        assert_eq!(HABIT.get().misses, 0, "it came");
        assert_eq!(door.places.load(Ordering::Relaxed), 1);
        door.places.store(0, Ordering::Relaxed);
        assert!(!door.look(device.as_raw_fd()), "others look already");
    }
}
