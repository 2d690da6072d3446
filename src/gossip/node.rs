//! The application's handles to a running node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use tokio::time::{sleep, timeout};

use crate::builder::NodeBuilder;
use crate::driver::{self, DrivenProtocol, NodePhase, NodeShared};
use crate::error::GossipError;
use crate::event::{BroadcastReceipt, GossipEvent, GossipMember, GossipMetrics, ReceivedMessage};
use crate::hash::hash_bytes;
use crate::limits;
use crate::protocol::{AwaitedAnswers, GossipProtocol, MemberIdentity, ProtocolSetup};
use crate::router::BroadcastId;
use crate::seeds::SeedSource;
use crate::status::{GossipHealth, GossipStatus};
use crate::transport::GossipTransport;
use crate::typed::Broadcast;

const BROADCAST_TIMEOUT: Duration = Duration::from_secs(5);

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

    pub(crate) async fn start(
        setup: ProtocolSetup,
        transport: Box<dyn GossipTransport>,
        seeds: SeedSource,
    ) -> Result<Self, GossipError> {
        let identity = setup.identity.clone();
        let join_timeout = setup.config.join_timeout;
        let rng = fastrand::Rng::with_seed(!setup.random_seed);
        let shared = Arc::new(NodeShared::new(GossipProtocol::new(setup)));
        tokio::spawn(driver::run(
            shared.clone(),
            transport,
            seeds,
            identity.addr,
            rng,
        ));
        let node = Self { shared, identity };
        let joined = node.shared.wait_for(&node.shared.progress, |state| {
            let is_running = state.check_running();
            (is_running.is_err() || state.protocol.has_joined || state.joining.is_exhausted())
                .then_some(is_running)
        });
        match timeout(join_timeout, joined).await {
            Ok(result) => result?,
            Err(_) => {
                tracing::warn!(target: "cellfs::gossip::node", "no seed has answered yet; the node keeps trying");
            }
        }
        Ok(node)
    }

    /// Waits until the node has read the member table of a seed, so that a broadcast finds its
    /// peers. After [`Self::join`], waits for the node at that address instead. A node without
    /// seeds starts a group, and returns at once. After an error, the node keeps trying its seeds.
    ///
    /// # Errors
    /// [`GossipError::WrongSecret`] or [`GossipError::BadSeed`] if no seed is usable, and
    /// [`GossipError::NoAnswer`] after [`crate::GossipConfig::join_timeout`] without a new member.
    /// Also fails if the node has stopped.
    pub async fn joined(&self) -> Result<(), GossipError> {
        let shared = &self.shared;
        let (target, config, mut members) = {
            let state = shared.lock();
            let protocol = &state.protocol;
            (state.joining.target, protocol.config, protocol.met_members)
        };
        let mut heard_at = shared.now();
        let result = loop {
            let decided = shared.wait_for(&shared.progress, |state| match state.check_running() {
                Ok(()) => state.joining.result(target, &state.protocol),
                stopped => Some(stopped),
            });
            let left = config.join_timeout.saturating_sub(shared.now() - heard_at);
            if let Ok(result) = timeout(left.min(config.heartbeat), decided).await {
                break result;
            }
            let mut state = shared.lock();
            let has_news = state.protocol.met_members > members;
            members = state.protocol.met_members;
            // While the target is silent, new members are none of its doing.
            if has_news && (target.is_none() || state.joining.has_target_answered) {
                heard_at = shared.now();
                continue;
            }
            if left <= config.heartbeat {
                break state.joining.final_result(target, &state.protocol);
            }
            // A frame may have been lost.
            match target {
                Some(addr) => state.protocol.join(addr),
                None => state.protocol.wants_seeds = true,
            }
            shared.has_work.notify_one();
        };
        let is_reported = |addr: &mut SocketAddr| Some(*addr) == target;
        shared.lock().joining.target.take_if(is_reported);
        // A caller that retries in a tight loop must not starve the node's task.
        tokio::task::coop::consume_budget().await;
        result
    }

    /// Returns where the node is in its life.
    #[must_use]
    pub fn status(&self) -> GossipStatus {
        self.shared.lock().status()
    }

    /// Returns how much of the group the node reaches. A lost member counts until it is back, or is
    /// removed after [`crate::GossipConfig::remove_after`].
    #[must_use]
    pub fn health(&self) -> GossipHealth {
        let state = self.shared.lock();
        match state.status() {
            GossipStatus::Running => state.protocol.health(),
            _ => GossipHealth::Red,
        }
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
    /// [`Self::joined`] waits for the result.
    pub fn join(&self, addr: SocketAddr) {
        if addr != self.addr() {
            let mut state = self.shared.lock();
            state.joining.set_target(addr);
            state.protocol.table_source = None;
            state.protocol.join(addr);
        }
        self.shared.has_work.notify_one();
    }

    /// Returns a reader of the node's events. Events are queued from the start. All readers share
    /// one queue, so each event goes to one of them. See also [`Self::subscribe`].
    #[must_use]
    pub fn events(&self) -> EventReader {
        EventReader(self.shared.clone(), None)
    }

    /// Returns a reader with a queue of its own. The queue begins with a `Joined` event for each
    /// other live member, and then gets every event. Clones of the reader share the queue.
    #[must_use]
    pub fn subscribe(&self) -> EventReader {
        let number = self.shared.lock().protocol.subscribe();
        let subscription = EventSubscription(self.shared.clone(), number);
        EventReader(self.shared.clone(), Some(Arc::new(subscription)))
    }

    /// Answers a message whose author waits for [replies](PendingBroadcast::replies). The node
    /// delivers the reply in the background. Only a member's first reply to a message counts.
    ///
    /// # Errors
    /// The author wants no reply, the value exceeds a limit, too many replies are on their way, or
    /// the node has stopped.
    pub fn reply<T: Broadcast>(&self, to: &ReceivedMessage, value: &T) -> Result<(), GossipError> {
        self.reply_raw(to, T::TAG, value.encode()?)
    }

    /// Answers a message with a tag and bytes.
    ///
    /// # Errors
    /// As for [`Self::reply`].
    pub fn reply_raw(
        &self,
        to: &ReceivedMessage,
        tag: &str,
        body: impl Into<Bytes>,
    ) -> Result<(), GossipError> {
        let address = to.reply_to.ok_or(GossipError::ReplyNotWanted)?;
        let body = body.into();
        limits::check_message(tag, body.len())?;
        let mut state = self.shared.lock();
        state.check_running()?;
        state
            .protocol
            .reply(address, tag, body, self.shared.now())?;
        self.shared.has_work.notify_one();
        Ok(())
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
            replies: None,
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
        self.shared.leave(reason).await
    }

    /// Makes the node [leave](Self::leave) after a delay, and returns at once. The node works as
    /// usual until then. Of several calls, the one that is due first takes effect.
    ///
    /// # Errors
    /// The reason is too long, or the node has stopped already.
    pub fn leave_in(&self, delay: Duration, reason: &str) -> Result<(), GossipError> {
        limits::check_size("the reason", reason.len(), limits::VALUE_BYTES_MAX)?;
        let runtime = {
            let state = self.shared.lock();
            state.check_running()?;
            state.runtime.clone()
        };
        let shared = self.shared.clone();
        let reason = reason.to_owned();
        let begun = self.shared.now();
        runtime.spawn(async move {
            let left = delay.saturating_sub(shared.now() - begun);
            if timeout(left, shared.stopped()).await.is_err() {
                let _fails_if_stopping = shared.leave(&reason).await;
            }
        });
        Ok(())
    }

    /// Passes the last broadcasts on and closes the transport, without leaving the group. The other
    /// members report this node as lost unless it restarts in time.
    pub async fn shutdown(&self) {
        self.shared.shutdown().await;
    }

    /// Waits until the node has stopped, for any cause, and has closed its transport.
    pub async fn stopped(&self) {
        self.shared.stopped().await;
    }
}

/// A node's own key-value state. Only the node itself can change the state.
#[derive(Debug, Clone, Copy)]
pub struct OwnState<'a>(&'a GossipNode);

impl OwnState<'_> {
    /// Sets a key and sends the change to all members. Setting the current value sends nothing.
    /// Waits while the group's updates exceed [`crate::GossipConfig::update_bytes_per_second`].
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
pub struct EventReader(Arc<NodeShared>, Option<Arc<EventSubscription>>);

/// Removes a subscription's queue when its last reader is dropped.
#[derive(Debug)]
struct EventSubscription(Arc<NodeShared>, u64);

impl Drop for EventSubscription {
    fn drop(&mut self) {
        self.0.lock().protocol.events.unsubscribe(self.1);
    }
}

impl EventReader {
    /// Returns the next event, or `None` once the node has stopped. Safe to cancel.
    pub async fn next(&self) -> Option<GossipEvent> {
        let subscription = self.1.as_ref().map(|subscription| subscription.1);
        let pop = |state: &mut DrivenProtocol| {
            let event = state.protocol.events.pop(subscription);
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
    replies: Option<usize>,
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

    /// Asks the members' applications to [reply](GossipNode::reply), and waits until this many have
    /// replied. The receipt holds the replies, also in [`GossipError::TooFewReplies`].
    ///
    /// ```
    /// # mod cellfs { pub use cellfs_gossip as gossip; }
    /// use cellfs::gossip::{Error, Event, Node};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Error> {
    /// let worker = Node::builder().name("worker").start().await?;
    /// let node = Node::builder().seeds([worker.addr()]).start().await?;
    /// node.joined().await?;
    /// tokio::spawn(async move {
    ///     while let Some(event) = worker.events().next().await {
    ///         if let Event::Message(message) = event {
    ///             worker.reply_raw(&message, "load", "0.4")?;
    ///         }
    ///     }
    ///     Ok::<_, Error>(())
    /// });
    /// let receipt = node.broadcast_raw("load?", "").replies(1).await?;
    /// assert_eq!(receipt.replies[0].from, "worker");
    /// assert_eq!(receipt.replies[0].body, "0.4");
    /// # Ok(())
    /// # }
    /// ```
    pub fn replies(mut self, count: usize) -> Self {
        self.replies = Some(count).filter(|count| *count > 0);
        self
    }

    /// Limits the wait for room, for acknowledgements and for replies. The default is 5 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn send(self) -> Result<BroadcastReceipt, GossipError> {
        let shared = self.shared;
        let wanted = self.acks;
        let body = self.body?;
        let begun = self.shared.now();
        limits::check_message(&self.tag, body.len())?;
        let awaited = match self.replies {
            Some(_) => AwaitedAnswers::Replies(self.timeout),
            None if wanted > 0 => AwaitedAnswers::Acks,
            None => AwaitedAnswers::Nothing,
        };
        let wanted_replies = self.replies.unwrap_or(0);
        let sent = shared.wait_for(&shared.progress, |state| {
            let is_running = state.check_running();
            let send = |()| {
                state
                    .protocol
                    .broadcast(&self.tag, &body, awaited, shared.now())
            };
            is_running.and_then(send).transpose()
        });
        let sent = timeout(self.timeout, sent).await;
        let id = sent.map_err(|_| GossipError::Congested)??;
        let _wait = AckWait(shared, id);
        shared.has_work.notify_one();
        let confirmed = shared.wait_for(&shared.progress, |state| {
            let answers = state.protocol.count_answers(id);
            let is_complete = answers.acks >= wanted && answers.replies >= wanted_replies;
            (is_complete || state.check_running().is_err()).then_some(())
        });
        let left = self.timeout.saturating_sub(shared.now() - begun);
        let _ = timeout(left, confirmed).await;
        let receipt = shared.lock().protocol.finish_acks(id);
        // A caller in a tight loop must not starve the node's task.
        tokio::task::coop::consume_budget().await;
        if receipt.replies.len() < wanted_replies {
            let wanted = wanted_replies;
            return Err(GossipError::TooFewReplies { wanted, receipt });
        }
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
