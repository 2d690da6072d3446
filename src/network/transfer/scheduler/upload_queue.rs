//! Orders uploads: urgent requests first, then round-robin across peers.
//!
//! Invariants: at most [`SERVED_MAX`] uploads run concurrently, and at most [`SERVED_PER_PEER_MAX`]
//! per peer. Requests beyond [`QUEUED_PER_PEER_MAX`] are refused. A peer's requests of a class are
//! served in arrival order. A busy peer delays the remaining peers by at most its turn. The module
//! runs no threads.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::NodeId;

use super::RequestClass;

/// Maximum number of concurrent uploads. An upload holds a chunk in memory.
pub(crate) const SERVED_MAX: usize = 16;
/// Maximum number of concurrent uploads per peer.
pub(crate) const SERVED_PER_PEER_MAX: usize = 4;
/// Maximum number of queued requests per peer. Exceeds a peer's limit on outstanding requests.
pub(crate) const QUEUED_PER_PEER_MAX: usize = 128;

/// A caller-assigned request number, which grows in the order of arrival.
pub(crate) type UploadTicket = u64;

#[derive(Debug, Default)]
struct PeerUploadQueue {
    /// In the order of service.
    waiting: BTreeSet<(RequestClass, UploadTicket)>,
    served: usize,
}

/// A fair priority queue of chunk requests.
#[derive(Debug, Default)]
pub(crate) struct UploadQueue {
    peers: BTreeMap<NodeId, PeerUploadQueue>,
    /// The peer served last.
    last: Option<NodeId>,
    served: usize,
}

impl UploadQueue {
    /// Queues a request. Returns false if the peer's queue is full.
    pub(crate) fn enqueue(
        &mut self,
        peer: NodeId,
        class: RequestClass,
        ticket: UploadTicket,
    ) -> bool {
        let queue = self.peers.entry(peer).or_default();
        queue.waiting.len() < QUEUED_PER_PEER_MAX && queue.waiting.insert((class, ticket))
    }

    /// Removes a queued request.
    pub(crate) fn withdraw(&mut self, peer: NodeId, ticket: UploadTicket) {
        if let Some(queue) = self.peers.get_mut(&peer) {
            queue.waiting.retain(|(_, waiting)| *waiting != ticket);
        }
        self.remove_if_idle(peer);
    }

    /// Releases the slot of a finished upload.
    pub(crate) fn finish(&mut self, peer: NodeId) {
        if let Some(queue) = self.peers.get_mut(&peer)
            && queue.served > 0
        {
            queue.served -= 1;
            self.served -= 1;
        }
        self.remove_if_idle(peer);
    }

    /// Returns whether no request is queued or running.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    fn remove_if_idle(&mut self, peer: NodeId) {
        let idle = |l: &PeerUploadQueue| l.served == 0 && l.waiting.is_empty();
        if self.peers.get(&peer).is_some_and(idle) {
            self.peers.remove(&peer);
        }
    }

    /// Starts the next request, if a slot is free.
    pub(crate) fn start_next(&mut self) -> Option<UploadTicket> {
        if self.served >= SERVED_MAX {
            return None;
        }
        let eligible = self
            .peers
            .iter()
            .filter(|(_, queue)| queue.served < SERVED_PER_PEER_MAX);
        // Pick the most urgent class, and break ties by round-robin order.
        let (.., peer) = eligible
            .filter_map(|(n, queue)| Some((queue.waiting.first()?.0, Some(*n) <= self.last, *n)))
            .min()?;
        let queue = self.peers.get_mut(&peer)?;
        let (_, ticket) = queue.waiting.pop_first()?;
        queue.served += 1;
        self.served += 1;
        debug_assert!(
            queue.served <= self.served,
            "each upload of a peer counts in the total"
        );
        self.last = Some(peer);
        Some(ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    #[test]
    fn peers_are_served_round_robin() {
        let mut t = UploadQueue::default();
        for n in 0..100 {
            assert!(t.enqueue(peer(1), RequestClass::Background, n));
        }
        assert!(t.enqueue(peer(2), RequestClass::Background, 1000));
        assert!(t.enqueue(peer(3), RequestClass::Background, 1001));
        let first: Vec<_> = std::iter::from_fn(|| t.start_next()).take(3).collect();
        assert_eq!(first, [0, 1000, 1001]);
        let more = std::iter::from_fn(|| t.start_next()).count();
        assert_eq!(more, SERVED_PER_PEER_MAX - 1, "one peer has but its share");
    }

    #[test]
    fn urgent_requests_go_first() {
        let mut t = UploadQueue::default();
        t.enqueue(peer(1), RequestClass::Background, 1);
        t.enqueue(peer(1), RequestClass::Ahead, 2);
        t.enqueue(peer(2), RequestClass::Background, 3);
        t.enqueue(peer(2), RequestClass::Urgent, 4);
        t.enqueue(peer(1), RequestClass::Urgent, 5);
        let order: Vec<_> = std::iter::from_fn(|| t.start_next()).collect();
        assert_eq!(order, [5, 4, 2, 3, 1]);
    }

    #[test]
    fn queued_and_running_requests_are_bounded() {
        let mut t = UploadQueue::default();
        for p in 0..40 {
            for n in 0..QUEUED_PER_PEER_MAX as u64 {
                assert!(t.enqueue(peer(p), RequestClass::Background, n));
            }
            assert!(!t.enqueue(peer(p), RequestClass::Urgent, 0));
        }
        assert_eq!(std::iter::from_fn(|| t.start_next()).count(), SERVED_MAX);
        t.finish(peer(0));
        assert!(t.start_next().is_some() && t.start_next().is_none());
        for p in 0..40 {
            for n in 0..QUEUED_PER_PEER_MAX as u64 {
                t.withdraw(peer(p), n);
            }
            for _ in 0..SERVED_PER_PEER_MAX {
                t.finish(peer(p));
            }
        }
        assert!(t.is_empty() && t.served == 0, "{t:?}");
    }
}
