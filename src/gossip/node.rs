//! The application's handles to a running node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use tokio::time::{sleep, timeout};

use super::builder::NodeBuilder;
use super::driver::{self, DrivenProtocol, NodePhase, NodeShared};
use super::error::GossipError;
use super::event::{BroadcastReceipt, GossipEvent, GossipMember, GossipMetrics};
use super::hash::hash_bytes;
use super::limits;
use super::protocol::{GossipProtocol, MemberIdentity, ProtocolSetup};
use super::router::BroadcastId;
use super::seeds::SeedSource;
use super::transport::GossipTransport;
use super::typed::Broadcast;

const BROADCAST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node that ends waits for its neighbours to confirm its last broadcasts.
const LINGER: Duration = Duration::from_secs(2);

/// A member of a gossip group. Dropping the node stops it at once, as a crash would.
#[derive(Debug)]
pub struct GossipNode {
    shared: Arc<NodeShared>,
    identity: MemberIdentity,
}

impl Drop for GossipNode {
    fn drop(&mut self) {
        self.shared.advance(NodePhase::Stopping);
    }
}

impl GossipNode {
    /// Returns a builder with the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    pub(super) async fn start(
        setup: ProtocolSetup,
        transport: Box<dyn GossipTransport>,
        seeds: SeedSource,
    ) -> Result<Self, GossipError> {
        let (identity, join_timeout) = (setup.identity.clone(), setup.config.join_timeout);
        let choices = (identity.addr, fastrand::Rng::with_seed(!setup.random_seed));
        let shared = Arc::new(NodeShared::new(GossipProtocol::new(setup)));
        tokio::spawn(driver::run(shared.clone(), transport, seeds, choices));
        let node = Self { shared, identity };
        let joined = node.shared.wait_for(&node.shared.progress, |state| {
            let is_running = state.check_running();
            (is_running.is_err() || state.protocol.has_joined || state.lacks_seeds)
                .then_some(is_running)
        });
        match timeout(join_timeout, joined).await {
            Ok(result) => result?,
            Err(_) => tracing::warn!("no seed has answered yet; the node keeps trying"),
        }
        Ok(node)
    }

    /// Returns the node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.identity.name
    }

    /// Returns the address that other nodes can use as a seed.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.identity.addr
    }

    /// Returns the handle to the node's own key-value state.
    #[must_use]
    pub fn state(&self) -> OwnState<'_> {
        OwnState(self)
    }

    /// Returns all members by name, including this node and members that are lost or have left.
    #[must_use]
    pub fn members(&self) -> Vec<GossipMember> {
        let mut members = self.shared.lock().protocol.members();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// Returns one member.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<GossipMember> {
        let key = hash_bytes(name.as_bytes());
        self.shared.lock().protocol.member(key)
    }

    /// Returns the last known value of a member's key.
    #[must_use]
    pub fn lookup(&self, member: &str, key: &str) -> Option<String> {
        self.member(member)?.state.remove(key)
    }

    /// Contacts a further node, in the background. Two separate groups become one.
    pub fn join(&self, addr: SocketAddr) {
        self.shared.lock().protocol.join(addr);
        self.shared.has_work.notify_one();
    }

    /// Returns a reader of the node's events. Events are queued from the start. All readers share
    /// one queue, so each event goes to one of them.
    #[must_use]
    pub fn events(&self) -> EventReader {
        EventReader(self.shared.clone())
    }

    /// Sends a value to all other members, when the result is awaited.
    pub fn broadcast<T: Broadcast>(&self, value: &T) -> PendingBroadcast<'_> {
        self.prepare(T::TAG, value.encode().map(Bytes::from))
    }

    /// Sends bytes with a tag to all other members, when the result is awaited.
    pub fn broadcast_raw(&self, tag: &str, body: impl Into<Bytes>) -> PendingBroadcast<'_> {
        self.prepare(tag, Ok(body.into()))
    }

    fn prepare(&self, tag: &str, body: Result<Bytes, GossipError>) -> PendingBroadcast<'_> {
        PendingBroadcast {
            shared: &self.shared,
            tag: tag.to_owned(),
            body,
            acks: 0,
            timeout: BROADCAST_TIMEOUT,
        }
    }

    /// Returns the node's counters.
    #[must_use]
    pub fn metrics(&self) -> GossipMetrics {
        self.shared.lock().protocol.metrics
    }

    /// Returns the real time that the node has spent on frames and timers.
    #[must_use]
    pub fn busy_time(&self) -> Duration {
        self.shared.lock().busy
    }

    /// Tells the group why this node leaves, and closes the transport.
    ///
    /// # Errors
    /// The reason is too long, or the node has stopped already.
    pub async fn leave(&self, reason: &str) -> Result<(), GossipError> {
        limits::check_size("the reason", reason.len(), limits::VALUE_BYTES_MAX)?;
        {
            let mut state = self.shared.lock();
            state.check_running()?;
            state.phase = NodePhase::Leaving;
            state.protocol.leave(reason, self.shared.now());
        }
        self.shutdown().await;
        Ok(())
    }

    /// Passes the last broadcasts on and closes the transport, without leaving the group. The other
    /// members report this node as lost unless it restarts in time.
    pub async fn shutdown(&self) {
        let shared = &self.shared;
        shared.lock().protocol.flush(shared.now());
        shared.advance(NodePhase::Leaving);
        let is_flushed = |s: &mut DrivenProtocol| {
            (s.protocol.is_flushed() || s.phase > NodePhase::Leaving).then_some(())
        };
        let _ = timeout(LINGER, shared.wait_for(&shared.progress, is_flushed)).await;
        shared.advance(NodePhase::Stopping);
        let is_stopped = |s: &mut DrivenProtocol| (s.phase == NodePhase::Stopped).then_some(());
        shared.wait_for(&shared.progress, is_stopped).await;
    }
}

/// A node's own key-value state. Only the node itself can change the state.
#[derive(Debug, Clone, Copy)]
pub struct OwnState<'a>(&'a GossipNode);

impl OwnState<'_> {
    /// Sets a key and sends the change to all members. Setting the current value sends nothing.
    /// Waits while the group's updates exceed [`super::GossipConfig::update_bytes_per_second`].
    ///
    /// # Errors
    /// The key, the value or the whole state exceeds a limit, or the node has stopped.
    pub async fn set(self, key: &str, value: &str) -> Result<(), GossipError> {
        self.write(key, Some(value)).await
    }

    /// Deletes a key, like [`Self::set`].
    ///
    /// # Errors
    /// The key is invalid, or the node has stopped.
    pub async fn delete(self, key: &str) -> Result<(), GossipError> {
        self.write(key, None).await
    }

    /// Returns the value of a key.
    #[must_use]
    pub fn get(self, key: &str) -> Option<String> {
        self.0.lookup(self.0.name(), key)
    }

    async fn write(self, key: &str, value: Option<&str>) -> Result<(), GossipError> {
        let shared = &self.0.shared;
        loop {
            let now = shared.now();
            let blocked_until = {
                let mut state = shared.lock();
                state.check_running()?;
                state.protocol.set_state(key, value, now)?
            };
            let Some(until) = blocked_until else { break };
            sleep(until.saturating_sub(now)).await;
        }
        shared.has_work.notify_one();
        // A caller in a tight loop must not starve the node's task.
        tokio::task::coop::consume_budget().await;
        Ok(())
    }
}

/// Reads a node's events.
#[derive(Debug, Clone)]
pub struct EventReader(Arc<NodeShared>);

impl EventReader {
    /// Returns the next event, or `None` once the node has stopped. Safe to cancel.
    pub async fn next(&self) -> Option<GossipEvent> {
        let pop = |state: &mut DrivenProtocol| {
            let event = state.protocol.events.pop();
            (event.is_some() || state.phase > NodePhase::Leaving).then_some(event)
        };
        self.0.wait_for(&self.0.has_events, pop).await
    }

    /// Returns the events as a stream.
    pub fn into_stream(self) -> impl Stream<Item = GossipEvent> + Send + Unpin {
        let next = |reader: Self| async { Some((reader.next().await?, reader)) };
        Box::pin(futures::stream::unfold(self, next))
    }

    /// Returns the events as an iterator that blocks, for threads outside the runtime.
    pub fn into_blocking(self) -> impl Iterator<Item = GossipEvent> + Send {
        futures::executor::block_on_stream(self.into_stream())
    }
}

/// A broadcast that is sent when awaited. Fails with [`GossipError::NoPeers`] if no other member is
/// alive, and with [`GossipError::TooLarge`] above [`limits::BODY_BYTES_MAX`].
#[derive(Debug)]
#[must_use = "a broadcast is sent only when it is awaited"]
pub struct PendingBroadcast<'a> {
    shared: &'a NodeShared,
    tag: String,
    body: Result<Bytes, GossipError>,
    acks: usize,
    timeout: Duration,
}

/// Ends the wait for acknowledgements, also if the caller drops the future.
struct AckWait<'a>(&'a NodeShared, BroadcastId);

impl Drop for AckWait<'_> {
    fn drop(&mut self) {
        self.0.lock().protocol.finish_acks(self.1);
    }
}

impl PendingBroadcast<'_> {
    /// Waits until this many other members have confirmed.
    pub fn acks(mut self, count: usize) -> Self {
        self.acks = count;
        self
    }

    /// Limits the wait for room and for acknowledgements. The default is 5 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn send(self) -> Result<BroadcastReceipt, GossipError> {
        let (shared, wanted, body, begun) = (self.shared, self.acks, self.body?, self.shared.now());
        limits::check_message(&self.tag, body.len())?;
        let sent = shared.wait_for(&shared.progress, |state| {
            let is_running = state.check_running();
            let send = |()| (state.protocol).broadcast(&self.tag, &body, wanted > 0, shared.now());
            is_running.and_then(send).transpose()
        });
        let sent = timeout(self.timeout, sent).await;
        let id = sent.map_err(|_| GossipError::Congested)??;
        let _wait = AckWait(shared, id);
        shared.has_work.notify_one();
        let confirmed = shared.wait_for(&shared.progress, |state| {
            (state.protocol.ack_count(id) >= wanted || state.check_running().is_err()).then_some(())
        });
        let left = self.timeout.saturating_sub(shared.now() - begun);
        let _ = timeout(left, confirmed).await;
        let receipt = shared.lock().protocol.finish_acks(id);
        // A caller in a tight loop must not starve the node's task.
        tokio::task::coop::consume_budget().await;
        if receipt.confirmed.len() < wanted {
            return Err(GossipError::Unconfirmed { wanted, receipt });
        }
        Ok(receipt)
    }
}

impl<'a> IntoFuture for PendingBroadcast<'a> {
    type Output = Result<BroadcastReceipt, GossipError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.send().boxed()
    }
}
