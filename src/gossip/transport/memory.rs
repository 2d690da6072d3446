//! A network in memory, with seeded delay, loss, duplication, bandwidth and partitions.
//!
//! The network uses tokio's clock. On a single-threaded runtime with paused time, the same seed and
//! the same calls give the same trace. The module runs no tasks.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, Sleep, sleep_until};

use super::GossipTransport;
use crate::hash::hash_numbers;

/// A mailbox drops further frames.
const MAILBOX_FRAMES_MAX: usize = 1 << 14;
/// A sender whose link is busy for longer than this drops frames.
const SEND_QUEUE_MAX: Duration = Duration::from_secs(5);

/// What happens to each frame. The default delivers everything at once.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct LinkConditions {
    /// The mean delay in one direction.
    pub delay: Duration,
    /// Each frame's delay differs from the mean by up to this much, which reorders frames.
    pub jitter: Duration,
    /// The probability that a frame is dropped.
    pub loss: f64,
    /// The probability that a frame arrives twice.
    pub duplication: f64,
    /// What each node can send in a second, if that is limited.
    pub bytes_per_second: Option<u64>,
}

#[derive(Debug, Default)]
struct MemoryMailbox {
    /// By time of arrival and order of sending.
    frames: BTreeMap<(Duration, u64), (SocketAddr, Bytes)>,
    waker: Option<Waker>,
}

#[derive(Debug)]
struct NetworkState {
    started: Instant,
    rng: fastrand::Rng,
    conditions: LinkConditions,
    /// One side of a partition.
    isolated: BTreeSet<SocketAddr>,
    mailboxes: HashMap<SocketAddr, MemoryMailbox>,
    addresses: u32,
    frames: u64,
    trace: u64,
}

/// A simulated network. Clones refer to the same network.
#[derive(Debug, Clone)]
pub struct MemoryNetwork(Arc<Mutex<NetworkState>>);

impl MemoryNetwork {
    /// Creates a network whose random choices follow from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(NetworkState {
            started: Instant::now(),
            rng: fastrand::Rng::with_seed(seed),
            conditions: LinkConditions::default(),
            isolated: BTreeSet::new(),
            mailboxes: HashMap::new(),
            addresses: 0,
            frames: 0,
            trace: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, NetworkState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Attaches a transport at a new address.
    #[must_use]
    pub fn transport(&self) -> MemoryTransport {
        loop {
            let mut state = self.lock();
            state.addresses += 1;
            let ip = Ipv4Addr::from(10 << 24 | state.addresses);
            drop(state);
            if let Some(transport) = self.transport_at((ip, 1).into()) {
                return transport;
            }
        }
    }

    /// Attaches a transport at an address, unless the address is taken.
    #[must_use]
    pub fn transport_at(&self, addr: SocketAddr) -> Option<MemoryTransport> {
        let mut state = self.lock();
        if state.mailboxes.contains_key(&addr) {
            return None;
        }
        state.mailboxes.insert(addr, MemoryMailbox::default());
        Some(MemoryTransport {
            network: self.clone(),
            addr,
            busy_until: Duration::ZERO,
            timer: Box::pin(sleep_until(state.started)),
        })
    }

    /// Sets the conditions for frames that are sent from now on.
    pub fn set_conditions(&self, conditions: LinkConditions) {
        self.lock().conditions = conditions;
    }

    /// Cuts these addresses off from all others. They still reach each other.
    pub fn partition(&self, side: impl IntoIterator<Item = SocketAddr>) {
        self.lock().isolated = side.into_iter().collect();
    }

    /// Ends the partition.
    pub fn heal(&self) {
        self.partition([]);
    }

    /// Returns a hash of the time, the receiver and the content of every frame so far.
    #[must_use]
    pub fn trace(&self) -> u64 {
        self.lock().trace
    }
}

/// One node's connection to a [`MemoryNetwork`].
#[derive(Debug)]
pub struct MemoryTransport {
    network: MemoryNetwork,
    addr: SocketAddr,
    /// When the frames that were sent so far have left the node.
    busy_until: Duration,
    timer: Pin<Box<Sleep>>,
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        self.network.lock().mailboxes.remove(&self.addr);
    }
}

impl GossipTransport for MemoryTransport {
    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn send(&mut self, to: SocketAddr, frame: Bytes) {
        let state = &mut *self.network.lock();
        let now = state.started.elapsed();
        let conditions = state.conditions;
        let receiver = match to {
            SocketAddr::V4(addr) => addr.ip().to_bits(),
            SocketAddr::V6(addr) => addr.port().into(),
        };
        let ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let content = crc32fast::hash(&frame).into();
        state.trace = hash_numbers(&[state.trace, ms, receiver.into(), content]);
        self.busy_until = self.busy_until.max(now);
        if let Some(rate) = conditions.bytes_per_second {
            if self.busy_until > now + SEND_QUEUE_MAX {
                return;
            }
            self.busy_until += Duration::from_secs_f64(frame.len() as f64 / rate.max(1) as f64);
        }

        let is_cut = state.isolated.contains(&self.addr) != state.isolated.contains(&to);
        if is_cut || state.rng.f64() < conditions.loss {
            return;
        }
        let Some(mailbox) = state.mailboxes.get_mut(&to) else {
            return;
        };
        for _ in 0..=usize::from(state.rng.f64() < conditions.duplication) {
            let delay = conditions.delay + conditions.jitter.mul_f64(2.0 * state.rng.f64());
            let place = (
                self.busy_until + delay.saturating_sub(conditions.jitter),
                state.frames,
            );
            state.frames += 1;
            if mailbox.frames.len() < MAILBOX_FRAMES_MAX {
                mailbox.frames.insert(place, (self.addr, frame.clone()));
            }
            if mailbox.frames.keys().next() == Some(&place)
                && let Some(waker) = mailbox.waker.take()
            {
                waker.wake();
            }
        }
    }

    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<(SocketAddr, Bytes)>> {
        let state = &mut *self.network.lock();
        let Some(mailbox) = state.mailboxes.get_mut(&self.addr) else {
            return Poll::Ready(None);
        };
        if let Some(first) = mailbox.frames.first_entry() {
            let due = state.started + first.key().0;
            let is_due = due <= Instant::now() || {
                if self.timer.deadline() != due {
                    self.timer.as_mut().reset(due);
                }
                self.timer.as_mut().poll(cx).is_ready()
            };
            if is_due {
                return Poll::Ready(Some(first.remove()));
            }
        }
        mailbox.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}
