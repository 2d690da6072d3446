//! Routes through forwarding members: how one is found, and how a packet carries it. Pure.
//!
//! Every packet names its whole route, so a forwarding member keeps no state.
//!
//! Invariant: a [`Route`] has one to [`FORWARDERS_MAX`] forwarders, and names no node twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{BufMut, Bytes, BytesMut};
use cellfs_base::id::NodeId;

use super::mesh::LinkList;

/// The most members between the two ends of a route.
pub(super) const FORWARDERS_MAX: usize = 3;
/// With the longest route, this much fits a datagram on a path of QUIC's smallest packet size.
const PIECE_BYTES_MAX: usize = 1000;
/// The first pieces that wait for their second ones, for each sender.
const WAITING_PIECES_MAX: usize = 16;
pub(super) const HOP_BYTES: usize = 8;

/// The start of a node's id. It only steers packets, whose two ends prove their whole keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct HopId(pub(crate) [u8; HOP_BYTES]);

impl HopId {
    pub(crate) fn of(node: NodeId) -> Self {
        Self(std::array::from_fn(|index| node.0[index]))
    }

    /// Returns the entry of the node that has this start.
    pub(crate) fn find_in<T>(self, nodes: &BTreeMap<NodeId, T>) -> Option<(&NodeId, &T)> {
        let lowest = NodeId(std::array::from_fn(|index| {
            *self.0.get(index).unwrap_or(&0)
        }));
        let first = nodes.range(lowest..).next();
        first.filter(|(node, _)| Self::of(**node) == self)
    }
}

pub(super) fn parse_hops(bytes: &[u8]) -> impl Iterator<Item = HopId> {
    bytes.as_chunks().0.iter().copied().map(HopId)
}

/// The sender of a packet, the forwarders, and the receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route(Vec<HopId>);

/// What a node does with a packet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RouteStep {
    Deliver,
    ForwardTo(HopId),
}

impl Route {
    fn new(hops: Vec<HopId>) -> Option<Self> {
        let is_repeated = |index| hops[..index].contains(&hops[index]);
        let fits = (3..=FORWARDERS_MAX + 2).contains(&hops.len());
        (fits && !(1..hops.len()).any(is_repeated)).then_some(Self(hops))
    }

    /// Finds a shortest route. `neighbours` are the direct links of `me`, best first.
    pub(crate) fn find(
        me: HopId,
        to: HopId,
        neighbours: &[HopId],
        lists: &BTreeMap<HopId, LinkList>,
    ) -> Option<Self> {
        let mut unvisited: BTreeSet<HopId> = lists.keys().copied().collect();
        unvisited.retain(|hop| lists[hop].forwards && ![me, to].contains(hop));
        let first = neighbours.iter().filter(|hop| unvisited.remove(hop));
        let mut queue: VecDeque<Vec<HopId>> = first.map(|hop| vec![me, *hop]).collect();
        while let Some(hops) = queue.pop_front() {
            let links = lists.get(hops.last()?)?;
            let extended = |next| [hops.as_slice(), &[next]].concat();
            if links.has(to) {
                return Self::new(extended(to));
            }
            if hops.len() <= FORWARDERS_MAX {
                queue.extend(links.take_linked(&mut unvisited).into_iter().map(extended));
            }
        }
        None
    }

    pub(crate) fn sender(&self) -> HopId {
        self.0[0]
    }

    pub(crate) fn forwarders(&self) -> &[HopId] {
        &self.0[1..self.0.len() - 1]
    }

    pub(crate) fn reversed(&self) -> Self {
        Self(self.0.iter().rev().copied().collect())
    }

    /// Decides about a packet that `me` has got from `from`. Returns `None` if the route has no such step.
    pub(crate) fn step(&self, from: HopId, me: HopId) -> Option<RouteStep> {
        let index = self.0.windows(2).position(|pair| pair == [from, me])?;
        let next = self.0.get(index + 2);
        Some(next.map_or(RouteStep::Deliver, |hop| RouteStep::ForwardTo(*hop)))
    }

    /// Returns the one or two datagrams of a packet. `number` tells its pieces from those of its neighbours.
    pub(crate) fn wrap(&self, number: u8, packet: &[u8]) -> Vec<Bytes> {
        let pieces = match packet.split_at_checked(PIECE_BYTES_MAX) {
            None | Some((_, [])) => vec![(PieceKind::Whole, packet)],
            // QUIC takes the loss of such a packet as the limit of the path.
            Some((_, rest)) if rest.len() > PIECE_BYTES_MAX => Vec::new(),
            Some((first, rest)) => vec![(PieceKind::First, first), (PieceKind::Second, rest)],
        };
        let count = u8::try_from(self.0.len()).unwrap_or(u8::MAX);
        let encode = |(kind, bytes): (PieceKind, &[u8])| {
            let mut datagram = BytesMut::with_capacity(3 + self.0.len() * HOP_BYTES + bytes.len());
            datagram.put_slice(&[kind as u8, number, count]);
            self.0.iter().for_each(|hop| datagram.put_slice(&hop.0));
            datagram.put_slice(bytes);
            datagram.freeze()
        };
        pieces.into_iter().map(encode).collect()
    }

    /// Reads a datagram of [`Self::wrap`].
    pub(crate) fn unwrap(datagram: &Bytes) -> Option<(Self, PacketPiece)> {
        let (&[kind, number, count], rest) = datagram.split_first_chunk()?;
        let (hops, bytes) = rest.split_at_checked(usize::from(count) * HOP_BYTES)?;
        let kinds = [PieceKind::Whole, PieceKind::First, PieceKind::Second];
        let kind = *kinds
            .get(usize::from(kind))
            .filter(|_| bytes.len() <= PIECE_BYTES_MAX)?;
        let bytes = datagram.slice_ref(bytes);
        Some((
            Self::new(parse_hops(hops).collect())?,
            PacketPiece {
                kind,
                number,
                bytes,
            },
        ))
    }
}

/// The first byte of a datagram.
#[derive(Clone, Copy, Debug)]
enum PieceKind {
    Whole = 0,
    First = 1,
    Second = 2,
}

/// A packet, or a part of one.
#[derive(Debug)]
pub(crate) struct PacketPiece {
    kind: PieceKind,
    number: u8,
    bytes: Bytes,
}

/// Joins the pieces of one sender. A wrong pair fails the packet's authentication, and counts as lost.
#[derive(Debug, Default)]
pub(crate) struct PieceJoiner(VecDeque<(u8, Bytes)>);

impl PieceJoiner {
    /// Returns the packet that a piece completes.
    pub(crate) fn add(&mut self, piece: PacketPiece) -> Option<Bytes> {
        match piece.kind {
            PieceKind::Whole => Some(piece.bytes),
            PieceKind::First => {
                self.0.truncate(WAITING_PIECES_MAX - 1);
                self.0.push_front((piece.number, piece.bytes));
                None
            }
            PieceKind::Second => {
                let index = self
                    .0
                    .iter()
                    .position(|(number, _)| *number == piece.number)?;
                Some([self.0.remove(index)?.1, piece.bytes].concat().into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hop(number: u8) -> HopId {
        HopId::of(NodeId([number; 32]))
    }

    #[test]
    fn a_route_is_found_whenever_a_short_chain_of_forwarders_exists() {
        let mut lengths = BTreeSet::new();
        for seed in 0..3000 {
            let rng = &mut fastrand::Rng::with_seed(seed);
            let pairs = (0..9).flat_map(|a| (0..a).map(move |b| (b, a)));
            let links: BTreeSet<(u8, u8)> = pairs
                .filter(|pair| *pair != (0, 1) && rng.u8(..4) == 0)
                .collect();
            let is_linked = |a: u8, b: u8| links.contains(&(a.min(b), a.max(b)));
            let forwarders: Vec<u8> = (0..9).filter(|_| rng.u8(..6) > 0).collect();
            let gossip = |a: u8| {
                let list = |wanted| {
                    (0..9)
                        .filter(|b| is_linked(a, *b) == wanted)
                        .map(hop)
                        .collect()
                };
                (
                    hop(a),
                    LinkList::new(forwarders.contains(&a), list(true), list(false)),
                )
            };
            let neighbours: Vec<_> = (1..9).filter(|node| is_linked(0, *node)).map(hop).collect();
            let route = Route::find(hop(0), hop(1), &neighbours, &(0..9).map(gossip).collect());

            let mut reached = vec![0];
            let shortest = (1..=FORWARDERS_MAX).find(|_| {
                let is_next = |b: &u8| *b > 1 && reached.iter().any(|a| is_linked(*a, *b));
                reached = forwarders.iter().copied().filter(is_next).collect();
                reached.iter().any(|node| is_linked(*node, 1))
            });
            assert_eq!(
                route.as_ref().map(|route| route.forwarders().len()),
                shortest,
                "seed {seed}"
            );
            lengths.insert(shortest);
            if let Some(route) = route {
                assert!(
                    route
                        .0
                        .windows(2)
                        .all(|pair| is_linked(pair[0].0[0], pair[1].0[0])),
                    "seed {seed}"
                );
                assert!(
                    route
                        .forwarders()
                        .iter()
                        .all(|hop| forwarders.contains(&hop.0[0])),
                    "seed {seed}"
                );
            }
        }
        assert_eq!(lengths, [None, Some(1), Some(2), Some(3)].into());
    }

    #[test]
    fn a_node_acts_only_on_a_packet_from_the_hop_before_it() {
        let route = Route::new([1, 2, 3].map(hop).into()).unwrap();
        assert_eq!(
            route.step(hop(1), hop(2)),
            Some(RouteStep::ForwardTo(hop(3)))
        );
        assert_eq!(route.step(hop(2), hop(3)), Some(RouteStep::Deliver));
        for (from, me) in [(9, 2), (3, 2), (1, 3), (2, 1), (1, 9)] {
            assert_eq!(route.step(hop(from), hop(me)), None);
        }
        for hops in [
            &[1, 2][..],
            &[1, 2, 1],
            &[1, 2, 3, 2, 4],
            &[1, 2, 3, 4, 5, 6],
        ] {
            let datagram = Route(hops.iter().copied().map(hop).collect())
                .wrap(0, b"x")
                .remove(0);
            assert!(Route::unwrap(&datagram).is_none(), "{hops:?}");
        }
    }

    #[test]
    fn packets_survive_the_loss_of_pieces_of_others() {
        let route = Route::new([1, 2, 3, 4, 5].map(hop).into()).unwrap();
        let rng = &mut fastrand::Rng::with_seed(1);
        let mut joiner = PieceJoiner::default();
        for len in 1..=2 * PIECE_BYTES_MAX {
            let packet = testkit::noise(len as u64, len);
            let mut datagrams = route.wrap(len.to_le_bytes()[0], &packet);
            let is_lost = rng.u8(..4) == 0;
            datagrams.truncate(datagrams.len() - usize::from(is_lost));
            let mut joined = None;
            for datagram in datagrams {
                assert!(datagram.len() <= 1100);
                assert!((0..43).all(|cut| Route::unwrap(&datagram.slice(..cut)).is_none()));
                let (carried, piece) = Route::unwrap(&datagram).unwrap();
                assert_eq!(carried, route);
                joined = joiner.add(piece);
            }
            assert_eq!(joined, (!is_lost).then(|| packet.into()));
            assert!(joiner.0.len() <= WAITING_PIECES_MAX);
        }
    }
}
