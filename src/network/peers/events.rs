//! Events from the peer network to the application.
//!
//! Invariant: emitting an event never blocks the network. The queue holds [`EVENTS_MAX`] events.
//! When the queue is full, new events are dropped and later reported by [`PeerEvent::Lagged`]. The
//! application must then reread `members()` and `states()`.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use cellfs_base::id::NodeId;
use tokio::sync::{Notify, mpsc};

use super::error::PeerRefusal;

/// Capacity of the event queue.
const EVENTS_MAX: usize = 4096;

/// A change in the cell.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerEvent {
    /// A member is connected. In a large cell, each new link to a connected member repeats the event.
    Up {
        /// The connected node.
        node: NodeId,
        /// The node's current address.
        addr: Option<SocketAddr>,
    },
    /// A member is no longer connected.
    Down {
        /// The disconnected node.
        node: NodeId,
    },
    /// A node is alive, according to a connection or to gossip.
    Alive {
        /// The live node.
        node: NodeId,
    },
    /// A node has stopped sending heartbeats. The node remains a member.
    Lost {
        /// The unreachable node.
        node: NodeId,
    },
    /// A node became a member.
    Joined {
        /// The new member.
        node: NodeId,
        /// The member's name.
        name: String,
    },
    /// A node is no longer a member.
    Left {
        /// The former member, possibly the local node.
        node: NodeId,
        /// Whether the node left voluntarily.
        graceful: bool,
        /// A human-readable reason.
        reason: String,
    },
    /// The membership log or a dispute has changed, and with it perhaps the standing of a former member.
    MembershipChanged,
    /// A member's announcement, delivered at most once.
    Announce {
        /// The signer.
        author: NodeId,
        /// The opaque payload.
        payload: Vec<u8>,
    },
    /// A key in a member's gossiped state changed.
    State {
        /// The member.
        node: NodeId,
        /// The changed key.
        key: String,
        /// The new value, or `None` after a deletion.
        value: Option<String>,
    },
    /// The list of pending joiners changed. Like [`Self::Refused`], it wakes the services that reread
    /// the members after any change.
    Pending,
    /// A node's clock is far from the local clock. Informational only.
    Skew {
        /// The remote node.
        node: NodeId,
        /// The remote clock minus the local clock.
        seconds: i64,
    },
    /// A member refused the local node's connection.
    Refused {
        /// The refusing member.
        node: NodeId,
        /// The reason given.
        reason: PeerRefusal,
    },
    /// Events were dropped because the queue was full.
    Lagged {
        /// The number of dropped events.
        missed: u64,
    },
}

/// The sending end of the event queue.
#[derive(Debug)]
pub(crate) struct PeerEventSender {
    to: mpsc::Sender<PeerEvent>,
    missed: AtomicU64,
    /// Signalled with each event, also before the application reads the queue.
    pub(crate) emitted: Notify,
}

impl PeerEventSender {
    /// Creates the event queue.
    pub(crate) fn new() -> (Self, mpsc::Receiver<PeerEvent>) {
        let (to, from) = mpsc::channel(EVENTS_MAX);
        let missed = AtomicU64::new(0);
        let emitted = Notify::new();
        (
            Self {
                to,
                missed,
                emitted,
            },
            from,
        )
    }

    /// Queues an event, or counts the event as missed if the queue is full.
    pub(crate) fn emit(&self, event: PeerEvent) {
        self.emitted.notify_waiters();
        let missed = self.missed.swap(0, Ordering::AcqRel);
        if missed > 0 && self.to.try_send(PeerEvent::Lagged { missed }).is_err() {
            self.missed.fetch_add(missed + 1, Ordering::AcqRel);
            return;
        }
        if self.to.try_send(event).is_err() {
            self.missed.fetch_add(1, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_consumer_receives_lagged() {
        let (events, mut from) = PeerEventSender::new();
        for _ in 0..EVENTS_MAX + 3 {
            events.emit(PeerEvent::Pending);
        }
        for _ in 0..EVENTS_MAX {
            assert_eq!(from.try_recv(), Ok(PeerEvent::Pending));
        }
        events.emit(PeerEvent::Pending);
        assert_eq!(from.try_recv(), Ok(PeerEvent::Lagged { missed: 3 }));
        assert_eq!(from.try_recv(), Ok(PeerEvent::Pending));
    }
}
