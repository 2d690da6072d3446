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
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::error::GossipError;
use crate::joining::JoinProgress;
use crate::protocol::GossipProtocol;
use crate::seeds::SeedSource;
use crate::status::GossipStatus;
use crate::transport::GossipTransport;

/// Frames handled before the answers are sent and other tasks get their turn.
const FRAMES_AT_ONCE: usize = 64;
/// Seeds contacted in one round.
const SEEDS_AT_ONCE: usize = 3;
/// How long a node that ends waits for the confirmation of its last broadcasts and replies.
const LINGER: Duration = Duration::from_secs(2);

/// Where a node is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodePhase {
    Running,
    /// The last broadcasts are on their way.
    Leaving,
    /// The task is closing the transport.
    Stopping,
    Stopped,
}

/// Everything behind a node's lock.
#[derive(Debug)]
pub(crate) struct DrivenProtocol {
    pub(crate) protocol: GossipProtocol,
    pub(crate) phase: NodePhase,
    pub(crate) joining: JoinProgress,
    /// The runtime of the node's task.
    pub(crate) runtime: Handle,
    /// The real time that the task has spent on frames and timers.
    pub(crate) busy: Duration,
}

impl DrivenProtocol {
    pub(crate) fn check_running(&self) -> Result<(), GossipError> {
        match (self.protocol.superseded_by, self.phase) {
            (Some(addr), _) => Err(GossipError::NameTaken(addr)),
            (None, NodePhase::Running) => Ok(()),
            (None, _) => Err(GossipError::Stopped),
        }
    }

    pub(crate) fn status(&self) -> GossipStatus {
        let is_member = self.protocol.met_members > 0 || self.joining.is_founder();
        match (self.phase, self.protocol.leave_reason()) {
            (NodePhase::Running, _) if is_member => GossipStatus::Running,
            (NodePhase::Running, _) => GossipStatus::Joining,
            (NodePhase::Leaving | NodePhase::Stopping, _) => GossipStatus::Stopping,
            (NodePhase::Stopped, Some(reason)) => GossipStatus::Left(reason.to_owned()),
            (NodePhase::Stopped, None) => GossipStatus::Stopped,
        }
    }
}

/// The state that a node's handles share with its task.
#[derive(Debug)]
pub(crate) struct NodeShared {
    state: Mutex<DrivenProtocol>,
    started: Instant,
    /// Wakes the task after a call of the application.
    pub(crate) has_work: Notify,
    /// Wakes callers that wait for acknowledgements, for room, or for a phase.
    pub(crate) progress: Notify,
    /// Wakes the readers of events.
    pub(crate) has_events: Notify,
}

impl NodeShared {
    pub(crate) fn new(protocol: GossipProtocol) -> Self {
        Self {
            state: Mutex::new(DrivenProtocol {
                protocol,
                phase: NodePhase::Running,
                joining: JoinProgress::default(),
                runtime: Handle::current(),
                busy: Duration::ZERO,
            }),
            started: Instant::now(),
            has_work: Notify::new(),
            progress: Notify::new(),
            has_events: Notify::new(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, DrivenProtocol> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the protocol's time.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Calls `check` after each signal, until it returns a value.
    pub(crate) async fn wait_for<T>(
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

    /// Tells the group why the node leaves, and stops the node.
    pub(crate) async fn leave(&self, reason: &str) -> Result<(), GossipError> {
        {
            let mut state = self.lock();
            state.check_running()?;
            state.phase = NodePhase::Leaving;
            state.protocol.leave(reason, self.now());
        }
        self.shutdown().await;
        Ok(())
    }

    /// Passes the last broadcasts on, and stops the node.
    pub(crate) async fn shutdown(&self) {
        self.lock().protocol.flush(self.now());
        self.advance(NodePhase::Leaving);
        let is_flushed = |s: &mut DrivenProtocol| {
            (s.protocol.is_flushed() || s.phase > NodePhase::Leaving).then_some(())
        };
        let _ = timeout(LINGER, self.wait_for(&self.progress, is_flushed)).await;
        self.advance(NodePhase::Stopping);
        self.stopped().await;
    }

    pub(crate) async fn stopped(&self) {
        let is_stopped = |s: &mut DrivenProtocol| (s.phase == NodePhase::Stopped).then_some(());
        self.wait_for(&self.progress, is_stopped).await;
    }

    /// Moves the node to a later phase.
    pub(crate) fn advance(&self, phase: NodePhase) {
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
pub(crate) async fn run(
    shared: Arc<NodeShared>,
    mut transport: Box<dyn GossipTransport>,
    seeds: SeedSource,
    own_addr: SocketAddr,
    mut rng: fastrand::Rng,
) {
    let _guard = StopGuard(shared.clone());
    let mut lookup: Fuse<BoxFuture<'_, _>> = seeds.clone().resolve().boxed().fuse();
    let mut timer = pin!(sleep_until(shared.started));
    let mut frames = Vec::new();
    let mut refusals = Vec::new();
    let local = transport.local_addr();
    let is_own = |addr: &SocketAddr| {
        let is_local = local.ip().is_unspecified() && addr.ip().is_loopback();
        *addr == own_addr || (is_local && addr.port() == local.port())
    };
    loop {
        let mut found = None;
        let mut is_closed = false;
        let mut has_work = pin!(shared.has_work.notified());
        poll_fn(|cx| {
            while frames.len() < FRAMES_AT_ONCE && !is_closed {
                match transport.poll_recv(cx) {
                    Poll::Ready(Some(frame)) => frames.push(frame),
                    Poll::Ready(None) => is_closed = true,
                    Poll::Pending => break,
                }
            }
            while refusals.len() < FRAMES_AT_ONCE
                && let Poll::Ready(addr) = transport.poll_refusal(cx)
            {
                refusals.push(addr);
            }
            if let Poll::Ready(seeds) = lookup.poll_unpin(cx) {
                found = Some(seeds);
            }
            let is_ready =
                !frames.is_empty() || !refusals.is_empty() || is_closed || found.is_some();
            if is_ready || has_work.poll_unpin(cx).is_ready() {
                Poll::Ready(())
            } else {
                timer.poll_unpin(cx)
            }
        })
        .await;

        let begun = std::time::Instant::now();
        let now = shared.now();
        let is_full = frames.len().max(refusals.len()) == FRAMES_AT_ONCE;
        let (outgoing, deadline, has_events) = {
            let mut state = shared.lock();
            if is_closed || state.phase > NodePhase::Leaving {
                break;
            }
            if let Some(mut seeds) = found {
                seeds.addrs.retain(|addr| !is_own(addr));
                for addr in rng.choose_multiple(&seeds.addrs, SEEDS_AT_ONCE) {
                    state.protocol.join(*addr);
                }
                state.joining.set_seeds(seeds);
            }
            for addr in refusals.drain(..) {
                state.joining.note_refusal(addr);
            }
            if let Some(target) = state.joining.target {
                state.joining.has_target_answered |= frames.iter().any(|(from, _)| *from == target);
            }
            let protocol = &mut state.protocol;
            for (from, frame) in frames.drain(..) {
                protocol.receive(from, &frame, now);
            }
            if let Some(addr) = protocol.superseded_by {
                tracing::error!(target: "cellfs::gossip::driver", %addr, "another node has taken this node's name");
                break;
            }
            protocol.tick(now);
            if std::mem::take(&mut protocol.wants_seeds)
                && future::FusedFuture::is_terminated(&lookup)
            {
                lookup = seeds.clone().resolve().boxed().fuse();
            }
            let outgoing = protocol.take_frames(now);
            let has_events = std::mem::take(&mut protocol.events.has_news);
            let result = (outgoing, protocol.deadline(), has_events);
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
