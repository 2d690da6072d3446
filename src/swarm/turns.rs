//! Orders uploads: urgent requests first, then round-robin across peers.
//!
//! Invariants: at most [`SERVED_MAX`] uploads run concurrently, and at most [`SERVED_PER_PEER_MAX`]
//! per peer. Requests beyond [`QUEUED_PER_PEER_MAX`] are refused. A peer's requests of a class are
//! served in arrival order. A busy peer delays the remaining peers by at most its turn. The module
//! runs no threads.

use std::collections::{BTreeMap, VecDeque};

use super::Class;
use crate::base::id::NodeId;

/// Maximum number of concurrent uploads. An upload holds a chunk in memory.
pub const SERVED_MAX: usize = 16;
/// Maximum number of concurrent uploads per peer.
pub const SERVED_OF_ONE_MAX: usize = 4;
/// Maximum number of queued requests per peer. Exceeds a peer's limit on outstanding requests.
pub const WAITING_OF_ONE_MAX: usize = 128;

/// A caller-assigned request number.
pub type Ticket = u64;

#[derive(Debug, Default)]
struct Line {
    waiting: BTreeMap<Class, VecDeque<Ticket>>,
    served: usize,
}

impl Line {
    fn first(&self) -> Option<Class> {
        let there = |(_, q): &(&Class, &VecDeque<Ticket>)| !q.is_empty();
        self.waiting.iter().find(there).map(|(c, _)| *c)
    }

    fn len(&self) -> usize {
        self.waiting.values().map(VecDeque::len).sum()
    }
}

/// A fair priority queue of chunk requests.
#[derive(Debug, Default)]
pub struct Turns {
    lines: BTreeMap<NodeId, Line>,
    /// The peer served last.
    last: Option<NodeId>,
    served: usize,
}

impl Turns {
    /// Queues a request. Returns false if the peer's queue is full.
    pub fn enter(&mut self, peer: NodeId, class: Class, ticket: Ticket) -> bool {
        let line = self.lines.entry(peer).or_default();
        if line.len() >= WAITING_OF_ONE_MAX {
            return false;
        }
        line.waiting.entry(class).or_default().push_back(ticket);
        true
    }

    /// Removes a queued request.
    pub fn withdraw(&mut self, peer: NodeId, ticket: Ticket) {
        if let Some(line) = self.lines.get_mut(&peer) {
            for q in line.waiting.values_mut() {
                q.retain(|t| *t != ticket);
            }
        }
        self.sweep(peer);
    }

    /// Releases the slot of a finished upload.
    pub fn leave(&mut self, peer: NodeId) {
        if let Some(line) = self.lines.get_mut(&peer)
            && line.served > 0
        {
            line.served -= 1;
            self.served -= 1;
        }
        self.sweep(peer);
    }

    /// Returns whether no request is queued or running.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    fn sweep(&mut self, peer: NodeId) {
        let idle = |l: &Line| l.served == 0 && l.len() == 0;
        if self.lines.get(&peer).is_some_and(idle) {
            self.lines.remove(&peer);
        }
    }

    /// Starts the next request, if a slot is free.
    pub fn call(&mut self) -> Option<Ticket> {
        if self.served >= SERVED_MAX {
            return None;
        }
        let may = self
            .lines
            .iter()
            .filter(|(_, l)| l.served < SERVED_OF_ONE_MAX);
        let last = self.last;
        // Pick the most urgent class, and break ties by round-robin order.
        let (class, _, peer) = may
            .filter_map(|(n, l)| Some((l.first()?, Some(*n) <= last, *n)))
            .min()?;
        let line = self.lines.get_mut(&peer)?;
        let ticket = line.waiting.get_mut(&class)?.pop_front()?;
        line.served += 1;
        self.served += 1;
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
    fn peers_are_served_in_turn_whatever_one_asks_for() {
        let mut t = Turns::default();
        for n in 0..100 {
            assert!(t.enter(peer(1), Class::Background, n));
        }
        assert!(t.enter(peer(2), Class::Background, 1000));
        assert!(t.enter(peer(3), Class::Background, 1001));
        let first: Vec<_> = std::iter::from_fn(|| t.call()).take(3).collect();
        assert_eq!(first, [0, 1000, 1001]);
        let more = std::iter::from_fn(|| t.call()).count();
        assert_eq!(more, SERVED_OF_ONE_MAX - 1, "one peer has but its share");
    }

    #[test]
    fn what_a_reader_waits_for_goes_first() {
        let mut t = Turns::default();
        t.enter(peer(1), Class::Background, 1);
        t.enter(peer(1), Class::Ahead, 2);
        t.enter(peer(2), Class::Background, 3);
        t.enter(peer(2), Class::Urgent, 4);
        t.enter(peer(1), Class::Urgent, 5);
        let order: Vec<_> = std::iter::from_fn(|| t.call()).collect();
        assert_eq!(order, [5, 4, 2, 3, 1]);
    }

    #[test]
    fn what_waits_and_what_is_served_is_bounded() {
        let mut t = Turns::default();
        for p in 0..40 {
            for n in 0..WAITING_OF_ONE_MAX as u64 {
                assert!(t.enter(peer(p), Class::Background, n));
            }
            assert!(!t.enter(peer(p), Class::Urgent, 0));
        }
        assert_eq!(std::iter::from_fn(|| t.call()).count(), SERVED_MAX);
        t.leave(peer(0));
        assert!(t.call().is_some() && t.call().is_none());
        for p in 0..40 {
            for n in 0..WAITING_OF_ONE_MAX as u64 {
                t.withdraw(peer(p), n);
            }
            for _ in 0..SERVED_OF_ONE_MAX {
                t.leave(peer(p));
            }
        }
        assert!(t.is_empty() && t.served == 0, "{t:?}");
    }
}
