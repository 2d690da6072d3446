//! Chooses the links that carry announcements, for the gossip library's [`BroadcastRouter`].
//!
//! A small cell floods over plain neighbours, which needs no timer and no further message. A large
//! cell uses the tree, over neighbours at fixed distances on the ring of ids, so that both ends
//! choose each other. A node of an older release is always a plain neighbour. Pure logic.

use std::collections::BTreeMap;
use std::time::Duration;

use super::flood;
use crate::base::id::NodeId;
use crate::gossip::hash::hash_bytes;
use crate::gossip::router::{
    BroadcastId, BroadcastPayload, BroadcastRouter, LinkStatus, RouterMessage, RouterTiming,
};

/// A neighbour that chose this node is kept for this many intervals after its last status.
const GUEST_INTERVALS: u32 = 5;
const RETENTION: Duration = Duration::from_secs(30);

/// A connected member.
#[derive(Debug, Clone, Copy)]
pub(super) struct LinkedMember {
    pub(super) node: NodeId,
    pub(super) rtt_us: u128,
    /// Whether the member understands the messages of a large cell.
    pub(super) is_scalable: bool,
}

/// A message for a member, and whether this node has chosen that member as a neighbour.
pub(super) type RoutedMessage = (NodeId, RouterMessage, bool);

/// The router of a cell's announcements, and its neighbours.
#[derive(Debug)]
pub(super) struct AnnouncementRouting {
    me: NodeId,
    interval: Duration,
    router: BroadcastRouter,
    /// The neighbours that this node chose, by key.
    chosen: BTreeMap<u64, LinkedMember>,
    /// Members that chose this node because they see other links, and when each was last heard.
    guests: BTreeMap<u64, (NodeId, Duration)>,
    is_tree: bool,
}

/// Returns a node's key in the router and in the state table.
pub(super) fn key_of(node: NodeId) -> u64 {
    hash_bytes(&node.0)
}

impl AnnouncementRouting {
    pub(super) fn new(me: NodeId, gossip_interval: Duration) -> Self {
        let timing = RouterTiming {
            interval: gossip_interval * 2,
            fetch_after: gossip_interval,
            retention: RETENTION,
        };
        Self {
            me,
            interval: timing.interval,
            router: BroadcastRouter::new(key_of(me), timing),
            chosen: BTreeMap::new(),
            guests: BTreeMap::new(),
            is_tree: false,
        }
    }

    /// Chooses the neighbours among `links`, which are sorted by id.
    pub(super) fn choose(&mut self, links: &[LinkedMember], is_large: bool, now: Duration) {
        let place = links.partition_point(|link| link.node < self.me);
        let chosen = if is_large {
            ring_neighbors(links, place)
        } else {
            let peers: Vec<_> = links.iter().map(|link| (link.rtt_us, *link)).collect();
            flood::choose_recipients(&peers, place, links.len() + 1)
        };
        self.chosen = chosen.into_iter().map(|l| (key_of(l.node), l)).collect();
        let first = links.iter().find(|link| link.is_scalable);
        let root = first.map_or(self.me, |link| link.node.min(self.me));
        self.router.set_root(is_large.then(|| key_of(root)));
        self.is_tree = is_large;
        self.update_neighbors(now);
    }

    fn update_neighbors(&mut self, now: Duration) {
        let oldest = now.saturating_sub(self.interval * GUEST_INTERVALS);
        self.guests
            .retain(|_, (_, at)| self.is_tree && *at >= oldest);
        let is_plain = |link: &LinkedMember| !(self.is_tree && link.is_scalable);
        let chosen = self.chosen.iter().map(|(key, link)| (*key, is_plain(link)));
        let neighbors = chosen.chain(self.guests.keys().map(|key| (*key, false)));
        self.router.set_neighbors(&neighbors.collect(), now);
    }

    /// Forwards a verified announcement.
    pub(super) fn forward(
        &mut self,
        payload: &BroadcastPayload,
        from: Option<NodeId>,
        now: Duration,
    ) {
        self.router.accept(payload, from.map(key_of), now);
    }

    pub(super) fn hear_status(
        &mut self,
        from: NodeId,
        status: &LinkStatus,
        is_chosen: bool,
        now: Duration,
    ) {
        if is_chosen {
            self.guests.insert(key_of(from), (from, now));
            self.update_neighbors(now);
        }
        self.router.hear_status(key_of(from), status, now);
    }

    pub(super) fn hear_fetch(&mut self, from: NodeId, ids: &[BroadcastId], now: Duration) {
        self.router.hear_fetch(key_of(from), ids, now);
    }

    /// Returns when [`Self::tick`] has work. A flood has no timers.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.is_tree.then(|| self.router.deadline())
    }

    pub(super) fn tick(&mut self, now: Duration) {
        self.update_neighbors(now);
        self.router.tick(now);
    }

    pub(super) fn take_outbox(&mut self) -> Vec<RoutedMessage> {
        let address = |(key, message)| match self.chosen.get(&key) {
            Some(link) => Some((link.node, message, true)),
            None => Some((self.guests.get(&key)?.0, message, false)),
        };
        let outbox = self.router.take_outbox();
        outbox.into_iter().filter_map(address).collect()
    }
}

/// Returns the members at the distances 1, s and s², in both directions, where s³ is about the size
/// of the cell. Any two members are then at most about 1.5 s links apart.
fn ring_neighbors(links: &[LinkedMember], place: usize) -> Vec<LinkedMember> {
    let count = links.len();
    let step = (2..).find(|s| s * s * s >= count).unwrap_or(2);
    let distances = [1, step, step * step].into_iter().filter(|d| *d <= count);
    let places = distances.flat_map(|d| [place + d - 1, place + count - d]);
    places.map(|at| links[at % count]).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_large_cell_sends_one_payload_to_each_member() {
        const NODES: usize = 300;
        let id = |n: usize| {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&n.to_be_bytes());
            NodeId(id)
        };
        let numbers: BTreeMap<NodeId, usize> = (0..NODES).map(|n| (id(n), n)).collect();
        let start = |n: usize| {
            let link = |other: usize| LinkedMember {
                node: id(other),
                rtt_us: 1,
                is_scalable: true,
            };
            // Node 7 lacks most links, so its neighbours do not choose it.
            let is_linked = |other: &usize| {
                *other != n && (n.min(*other) != 7 || n.max(*other).is_multiple_of(50))
            };
            let links: Vec<_> = (0..NODES).filter(is_linked).map(link).collect();
            let mut routing = AnnouncementRouting::new(id(n), Duration::from_millis(500));
            routing.choose(&links, true, Duration::ZERO);
            routing
        };
        let mut cell: Vec<_> = (0..NODES).map(start).collect();
        let mut received = [0; NODES];
        for step in 0..200 {
            let now = Duration::from_millis(50 * step);
            if step == 100 {
                let id = BroadcastId {
                    stream: 1,
                    number: 0,
                };
                cell[7].forward(&BroadcastPayload::new(id, Bytes::new()), None, now);
            }
            cell.iter_mut().for_each(|routing| routing.tick(now));
            let mut is_busy = true;
            while std::mem::take(&mut is_busy) {
                let outboxes: Vec<_> = cell.iter_mut().map(|r| r.take_outbox()).collect();
                for (from, outbox) in outboxes.into_iter().enumerate() {
                    for (to, message, is_chosen) in outbox {
                        let (from, to) = (id(from), numbers[&to]);
                        is_busy = true;
                        match message {
                            RouterMessage::Payload(payload) => {
                                received[to] += 1;
                                cell[to].forward(&payload, Some(from), now);
                            }
                            RouterMessage::Status(s) => {
                                cell[to].hear_status(from, &s, is_chosen, now);
                            }
                            RouterMessage::Fetch(ids) => cell[to].hear_fetch(from, &ids, now),
                        }
                    }
                }
            }
        }
        let expected: Vec<_> = (0..NODES).map(|n| i32::from(n != 7)).collect();
        assert_eq!(received.as_slice(), expected);
    }
}
