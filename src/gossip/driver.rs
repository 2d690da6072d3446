//! The task that connects a protocol state machine to its transport, the clock and the seeds.
//!
//! Invariants: the lock is never held across an await or a call into the application. The task
//! polls its sources in a fixed order, so a run in virtual time is reproducible.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use futures::future::{BoxFuture, Fuse};
use futures::{FutureExt, future};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::error::GossipError;
use super::protocol::GossipProtocol;
use super::seeds::SeedSource;
use super::transport::GossipTransport;

/// Frames handled before the answers are sent and other tasks get their turn.
const FRAMES_AT_ONCE: usize = 64;
/// Seeds contacted in one round.
const SEEDS_AT_ONCE: usize = 3;

/// Where a node is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodePhase {
    Running,
    /// The last broadcasts are on their way.
    Leaving,
    /// The task is closing the transport.
    Stopping,
    Stopped,
}

/// Everything behind a node's lock.
#[derive(Debug)]
pub(super) struct DrivenProtocol {
    pub(super) protocol: GossipProtocol,
    pub(super) phase: NodePhase,
    /// Whether the last round of seeds found no other node.
    pub(super) lacks_seeds: bool,
    /// The real time that the task has spent on frames and timers.
    pub(super) busy: Duration,
}

impl DrivenProtocol {
    pub(super) fn check_running(&self) -> Result<(), GossipError> {
        match (self.protocol.superseded_by, self.phase) {
            (Some(addr), _) => Err(GossipError::NameTaken(addr)),
            (None, NodePhase::Running) => Ok(()),
            (None, _) => Err(GossipError::Stopped),
        }
    }
}

/// The state that a node's handles share with its task.
#[derive(Debug)]
pub(super) struct NodeShared {
    state: Mutex<DrivenProtocol>,
    started: Instant,
    /// Wakes the task after a call of the application.
    pub(super) has_work: Notify,
    /// Wakes callers that wait for acknowledgements, for room, or for a phase.
    pub(super) progress: Notify,
    /// Wakes the readers of events.
    pub(super) has_events: Notify,
}

impl NodeShared {
    pub(super) fn new(protocol: GossipProtocol) -> Self {
        Self {
            state: Mutex::new(DrivenProtocol {
                protocol,
                phase: NodePhase::Running,
                lacks_seeds: false,
                busy: Duration::ZERO,
            }),
            started: Instant::now(),
            has_work: Notify::new(),
            progress: Notify::new(),
            has_events: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, DrivenProtocol> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the protocol's time.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Calls `check` after each signal, until it returns a value.
    pub(super) async fn wait_for<T>(
        &self,
        signal: &Notify,
        mut check: impl FnMut(&mut DrivenProtocol) -> Option<T>,
    ) -> T {
        loop {
            let notified = signal.notified();
            if let Some(value) = check(&mut self.lock()) {
                return value;
            }
            notified.await;
        }
    }

    /// Moves the node to a later phase.
    pub(super) fn advance(&self, phase: NodePhase) {
        let mut state = self.lock();
        state.phase = state.phase.max(phase);
        drop(state);
        self.has_work.notify_one();
        self.progress.notify_waiters();
        self.has_events.notify_waiters();
    }
}

/// Marks the node as stopped, also after a panic in a transport or at the end of the runtime.
struct StopGuard(Arc<NodeShared>);

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.0.advance(NodePhase::Stopped);
    }
}

/// Runs a node until it stops.
pub(super) async fn run(
    shared: Arc<NodeShared>,
    mut transport: Box<dyn GossipTransport>,
    seeds: SeedSource,
    (own_addr, mut rng): (SocketAddr, fastrand::Rng),
) {
    let _guard = StopGuard(shared.clone());
    let mut lookup: Fuse<BoxFuture<'_, _>> = seeds.clone().resolve().boxed().fuse();
    let mut timer = pin!(sleep_until(shared.started));
    let mut frames = Vec::new();
    loop {
        let (mut found, mut is_closed) = (None, false);
        let mut has_work = pin!(shared.has_work.notified());
        poll_fn(|cx| {
            while frames.len() < FRAMES_AT_ONCE && !is_closed {
                match transport.poll_recv(cx) {
                    Poll::Ready(Some(frame)) => frames.push(frame),
                    Poll::Ready(None) => is_closed = true,
                    Poll::Pending => break,
                }
            }
            if let Poll::Ready(addrs) = lookup.poll_unpin(cx) {
                found = Some(addrs);
            }
            let is_ready = !frames.is_empty() || is_closed || found.is_some();
            match is_ready || has_work.poll_unpin(cx).is_ready() {
                true => Poll::Ready(()),
                false => timer.poll_unpin(cx),
            }
        })
        .await;

        let (begun, now) = (std::time::Instant::now(), shared.now());
        let is_full = frames.len() == FRAMES_AT_ONCE;
        let (outgoing, deadline, has_events) = {
            let mut state = shared.lock();
            if is_closed || state.phase > NodePhase::Leaving {
                break;
            }
            if let Some(mut addrs) = found {
                addrs.retain(|addr| *addr != own_addr);
                state.lacks_seeds = addrs.is_empty();
                for addr in rng.choose_multiple(addrs, SEEDS_AT_ONCE) {
                    state.protocol.join(addr);
                }
            }
            let protocol = &mut state.protocol;
            for (from, frame) in frames.drain(..) {
                protocol.receive(from, &frame, now);
            }
            if let Some(addr) = protocol.superseded_by {
                tracing::error!(%addr, "another node has taken this node's name");
                break;
            }
            protocol.tick(now);
            if std::mem::take(&mut protocol.wants_seeds)
                && future::FusedFuture::is_terminated(&lookup)
            {
                lookup = seeds.clone().resolve().boxed().fuse();
            }
            let outgoing = protocol.take_frames(now);
            let result = (outgoing, protocol.deadline(), !protocol.events.is_empty());
            state.busy += begun.elapsed();
            result
        };
        for (to, frame) in outgoing {
            transport.send(to, frame);
        }
        if timer.deadline() != shared.started + deadline {
            timer.as_mut().reset(shared.started + deadline);
        }
        shared.progress.notify_waiters();
        if has_events {
            shared.has_events.notify_waiters();
        }
        if is_full {
            tokio::task::yield_now().await;
        }
    }
    shared.advance(NodePhase::Stopping);
    transport.close().await;
}
