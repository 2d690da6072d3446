//! Lanes: TCP connections beside a link, for the bytes of large files.
//!
//! QUIC costs three times the processor time of TLS over TCP, and more headers. So a member that
//! is near is asked for pieces on a few TCP connections, one request at a time on each; all else
//! stays on its link. Where no lane can be had, requests go over the link, and nobody waits to
//! find out: lanes are dialled in the background.
//!
//! Invariant: a lane belongs to a link, and ends with it at once; both ends have proved their node
//! keys. At most [`LANES_MAX`] are dialled and [`SERVED_MAX`] served for one member. What readers
//! wait for never waits for a lane.
//!
//! Tasks: one per link while it dials, one per lane that is served.

pub(super) mod exchange;
pub(super) mod keys;

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, Semaphore};

pub(crate) use self::exchange::Exchange;
use self::exchange::Lane;
pub(crate) use self::keys::{ALPN_LANE, Badge};
use super::locks::lock;

/// Lanes that are dialled to one member.
pub(super) const LANES_MAX: usize = 8;
/// Of those, how many are used at a time for what no reader waits for: as many pieces as one member
/// is given at a time.
const PATIENT_MAX: usize = 4;
/// Lanes from one member: those of its last run may not have ended yet.
pub(crate) const SERVED_MAX: usize = 2 * LANES_MAX;
/// The first pause after nothing could be dialled; doubled each time.
pub(super) const PAUSE_MIN: Duration = Duration::from_secs(1);
/// A lane that was not used for so long is closed by the end that dialled it.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(30);

/// The lanes of one link.
#[derive(Debug)]
pub(crate) struct Lanes {
    pub(super) ours: Mutex<Ours>,
    /// A lane is free, or there is none any more.
    pub(super) freed: Notify,
    /// Places for lanes that the member dials.
    pub(super) served: Arc<Semaphore>,
    #[cfg(test)]
    pub(crate) sent: Arc<std::sync::atomic::AtomicU64>,
}

/// Those that we dialled.
#[derive(Debug)]
pub(super) struct Ours {
    pub(super) idle: Vec<(Lane, Instant)>,
    pub(super) busy: Vec<Weak<Exchange>>,
    /// How many of those are used for what is not urgent.
    patient: usize,
    pub(super) open: usize,
    pub(super) is_dialling: bool,
    /// When it may be dialled again, and the pause after that.
    pub(super) try_at: Instant,
    pub(super) pause: Duration,
    /// The link has ended.
    pub(super) is_over: bool,
}

impl Default for Lanes {
    fn default() -> Self {
        Self {
            ours: Mutex::new(Ours {
                idle: Vec::new(),
                busy: Vec::new(),
                patient: 0,
                open: 0,
                is_dialling: false,
                try_at: Instant::now(),
                pause: PAUSE_MIN,
                is_over: false,
            }),
            freed: Notify::new(),
            served: Arc::new(Semaphore::new(SERVED_MAX)),
            #[cfg(test)]
            sent: Arc::default(),
        }
    }
}

impl Ours {
    /// The lane that was used last, if one may be taken.
    pub(super) fn take(&mut self, is_urgent: bool) -> Option<Lane> {
        if !is_urgent && self.patient >= PATIENT_MAX {
            return None;
        }
        while let Some((mut lane, _)) = self.idle.pop() {
            if lane.is_quiet() {
                self.patient += usize::from(!is_urgent);
                return Some(lane);
            }
            // The other end closed it meanwhile.
            self.open -= 1;
        }
        None
    }
}

impl Lanes {
    /// Takes a lane back from a request.
    pub(super) fn back(&self, mut lane: Lane, is_urgent: bool) {
        let is_good = lane.is_settled();
        let mut ours = lock(&self.ours);
        ours.patient -= usize::from(!is_urgent);
        ours.busy.retain(|b| b.strong_count() > 0);
        if is_good && !ours.is_over {
            ours.idle.push((lane, Instant::now()));
        } else {
            ours.open -= 1;
        }
        let is_none_left = ours.open == 0;
        drop(ours);
        if is_none_left {
            self.freed.notify_waiters();
        } else {
            self.freed.notify_one();
        }
    }

    /// Closes lanes that nobody has used for so long.
    pub(crate) fn tidy(&self, idle_max: Duration) {
        let mut ours = lock(&self.ours);
        let before = ours.idle.len();
        ours.idle.retain(|(_, since)| since.elapsed() < idle_max);
        ours.open -= before - ours.idle.len();
    }

    /// Lanes that the member may still dial.
    #[cfg(test)]
    pub(crate) fn places(&self) -> usize {
        self.served.available_permits()
    }

    /// Ends them all, for the link has ended.
    pub(crate) fn end(&self) {
        lock(&self.ours).is_over = true;
        self.hang_up();
    }

    /// Closes the outgoing connections and delays the next dial.
    ///
    /// The connections share a network path, so the first failure condemns the rest. Trying them
    /// in turn would cost a TCP timeout per connection.
    pub(crate) fn suspend(&self) {
        {
            let mut ours = lock(&self.ours);
            ours.try_at = ours.try_at.max(Instant::now() + PAUSE_MIN);
        }
        self.hang_up();
    }

    /// Ends those that we dialled, whoever uses them.
    pub(crate) fn hang_up(&self) {
        let (idle, busy) = {
            let mut ours = lock(&self.ours);
            ours.open -= ours.idle.len();
            (
                std::mem::take(&mut ours.idle),
                std::mem::take(&mut ours.busy),
            )
        };
        drop(idle);
        for exchange in busy.iter().filter_map(Weak::upgrade) {
            exchange.hang_up();
        }
        self.freed.notify_waiters();
    }
}
