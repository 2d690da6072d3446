//! What a node reports to its application, and the bounded queues that hold the reports.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use crate::error::GossipError;
use crate::router::BroadcastId;
use crate::typed::Broadcast;

/// The queue drops its oldest events above this weight.
const QUEUE_WEIGHT_MAX: usize = 64 << 20;
/// The weight of an event is its content plus this, which bounds the number of events too.
const EVENT_WEIGHT: usize = 512;

/// Something that happened in the group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum GossipEvent {
    /// A member is new, or is back after it was lost or had left. Carries the member's state.
    Joined(GossipMember),
    /// A member has called `leave`.
    Left {
        /// The member's name.
        member: String,
        /// The reason that the member gave.
        reason: String,
    },
    /// A member has stopped answering.
    Lost {
        /// The member's name.
        member: String,
    },
    /// A key of another member has changed. Quick changes of one key can merge into one event.
    State {
        /// The member's name.
        member: String,
        /// The key.
        key: String,
        /// The new value, or `None` after a deletion.
        value: Option<String>,
    },
    /// Another member's broadcast.
    Message(ReceivedMessage),
    /// The application read too slowly, and the oldest events were dropped.
    Lagged {
        /// The number of dropped events.
        missed: u64,
    },
}

impl GossipEvent {
    fn weight(&self) -> usize {
        let content = match self {
            Self::Joined(member) => member.state.iter().map(|(k, v)| k.len() + v.len()).sum(),
            Self::State { value, .. } => value.as_ref().map_or(0, String::len),
            Self::Message(message) => message.body.len(),
            Self::Left { reason, .. } => reason.len(),
            Self::Lost { .. } | Self::Lagged { .. } => 0,
        };
        EVENT_WEIGHT + content
    }
}

/// A member, as the local node knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GossipMember {
    /// The member's name, which is unique in the group.
    pub name: String,
    /// The member's address.
    pub addr: SocketAddr,
    /// Whether the member answers.
    pub liveness: MemberLiveness,
    /// What the member says of itself.
    pub state: BTreeMap<String, String>,
}

/// Whether a member answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberLiveness {
    /// The member answers.
    Alive,
    /// The member has stopped answering.
    Lost,
    /// The member has left, for this reason.
    Left(String),
}

/// A broadcast or a reply. Every tag is delivered, even if the application has no type for it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReceivedMessage {
    /// The author's name.
    pub from: String,
    /// The tag.
    pub tag: String,
    /// The body, as sent.
    pub body: Bytes,
    /// The number of links that the broadcast crossed.
    pub hops: u32,
    pub(crate) reply_to: Option<ReplyAddress>,
}

/// Where the replies to a broadcast go, and for how long its author waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplyAddress {
    pub(crate) id: BroadcastId,
    pub(crate) to: SocketAddr,
    pub(crate) wait: Duration,
}

impl ReceivedMessage {
    /// Returns whether the author waits for a [reply](crate::GossipNode::reply).
    #[must_use]
    pub fn wants_reply(&self) -> bool {
        self.reply_to.is_some()
    }

    /// Decodes the body, or returns `None` if the tag is not the tag of `T`.
    ///
    /// # Errors
    /// The tag fits, but the body does not hold a `T`.
    pub fn decode<T: Broadcast>(&self) -> Result<Option<T>, GossipError> {
        let is_wanted = self.tag == T::TAG;
        is_wanted.then(|| T::decode(&self.body)).transpose()
    }
}

/// The members that have confirmed a broadcast, by name. Empty if no acknowledgement was asked for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BroadcastReceipt {
    /// Members whose node has queued the broadcast for its application.
    pub confirmed: Vec<String>,
    /// Live members that had not confirmed when the call returned.
    pub unconfirmed: Vec<String>,
    /// Members that were lost or left while the call waited, and had not confirmed.
    pub lost: Vec<String>,
    /// The first reply of each member that replied, sorted by member.
    pub replies: Vec<ReceivedMessage>,
}

/// Counters since the start of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GossipMetrics {
    /// Bytes of frames given to the transport.
    pub sent_bytes: u64,
    /// Bytes of frames taken from the transport.
    pub received_bytes: u64,
    /// Frames skipped because they have another version of the protocol, a newer or an older one.
    pub newer_frames: u64,
    /// Frames skipped because they are damaged or belong to another group.
    pub malformed_frames: u64,
    /// Broadcasts that arrived for the first time, including those that carry state.
    pub first_payloads: u64,
    /// Broadcasts that arrived again. Divided by `first_payloads`, the relative message redundancy.
    pub duplicate_payloads: u64,
    /// The most links that a broadcast crossed on its way here.
    pub hops_max: u32,
    /// The current number of neighbours.
    pub neighbors: usize,
}

/// The node's own queue of events, and one queue for each subscription.
#[derive(Debug, Default)]
pub(crate) struct EventQueues {
    own: EventQueue,
    subscriptions: BTreeMap<u64, EventQueue>,
    next_subscription: u64,
    /// Whether an event has arrived since the driver last woke the readers.
    pub(crate) has_news: bool,
}

impl EventQueues {
    pub(crate) fn push(&mut self, event: GossipEvent) {
        for queue in self.subscriptions.values_mut() {
            queue.push(event.clone());
        }
        self.own.push(event);
        self.has_news = true;
    }

    /// Takes the next event of a subscription, or of the node's own queue.
    pub(crate) fn pop(&mut self, subscription: Option<u64>) -> Option<GossipEvent> {
        match subscription {
            Some(number) => self.subscriptions.get_mut(&number)?.pop(),
            None => self.own.pop(),
        }
    }

    /// Adds a queue that begins with `first`, and returns its number.
    pub(crate) fn subscribe(&mut self, first: impl Iterator<Item = GossipEvent>) -> u64 {
        self.next_subscription += 1;
        let queue = self
            .subscriptions
            .entry(self.next_subscription)
            .or_default();
        first.for_each(|event| queue.push(event));
        self.next_subscription
    }

    pub(crate) fn unsubscribe(&mut self, subscription: u64) {
        self.subscriptions.remove(&subscription);
    }
}

/// Events that a reader has not read.
#[derive(Debug, Default)]
struct EventQueue {
    events: VecDeque<GossipEvent>,
    weight: usize,
    missed: u64,
}

impl EventQueue {
    fn push(&mut self, event: GossipEvent) {
        self.weight += event.weight();
        self.events.push_back(event);
        while self.weight > QUEUE_WEIGHT_MAX && self.pop_front().is_some() {
            self.missed += 1;
        }
    }

    fn pop(&mut self) -> Option<GossipEvent> {
        match std::mem::take(&mut self.missed) {
            0 => self.pop_front(),
            missed => Some(GossipEvent::Lagged { missed }),
        }
    }

    fn pop_front(&mut self) -> Option<GossipEvent> {
        let event = self.events.pop_front()?;
        self.weight -= event.weight();
        if self.events.is_empty() {
            // Joining a large group fills the queue once.
            self.events.shrink_to(16);
        }
        Some(event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_its_oldest_events_and_spares_the_other_queues() {
        let mut queues = EventQueues::default();
        let [slow, fast] = [(); 2].map(|()| Some(queues.subscribe(std::iter::empty())));
        let lost = |n: usize| GossipEvent::Lost {
            member: n.to_string(),
        };
        for n in 0..QUEUE_WEIGHT_MAX / EVENT_WEIGHT + 3 {
            queues.push(lost(n));
            assert_eq!(queues.pop(fast), Some(lost(n)));
        }
        for queue in [None, slow] {
            assert_eq!(queues.pop(queue), Some(GossipEvent::Lagged { missed: 3 }));
            assert_eq!(queues.pop(queue), Some(lost(3)));
        }
    }
}
