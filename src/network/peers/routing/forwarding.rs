//! Carries the packets of two members that cannot reach each other over the links of other members.
//!
//! To iroh that is one more path, so the two have an ordinary link, encrypted from end to end. Packets travel as
//! QUIC datagrams, which nobody sends again, so the ends see the losses and delays of a real path.
//!
//! Invariants: datagrams are read only from links, so only from members. They travel only over direct links, so
//! routes never nest. Full queues drop packets. Tasks: two jobs, and a reader for each link.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::rate_limits::RateLimits;
use cellfs_base::sync::lock;
use tokio::sync::mpsc;

use super::mesh::{self, LinkList};
use super::route::{HopId, PieceJoiner, Route, RouteStep};
use crate::peers::config::PeerConfig;
use crate::peers::connections::throttle::{Direction, LinkThrottle, NodeThrottle, PeerLocality};
use crate::peers::core::PeerContext;
use crate::peers::links::link::PeerLink;
use crate::peers::membership::key::take_random;
use crate::peers::spreading::gossip::KEY_LINKS;

/// The datagrams of other members that wait for their turn under the rate limits.
const TRANSIT_QUEUE_MAX: usize = 256;

/// The way to a member, and what has arrived from it.
#[derive(Debug)]
struct ForwardedPeer {
    route: Route,
    packets_sent: u8,
    pieces: PieceJoiner,
}

/// A datagram between two other members.
struct TransitDatagram {
    from: LinkThrottle,
    to: HopId,
    bytes: Bytes,
}

/// The routes of this node, and the traffic that it forwards.
pub(crate) struct ForwardingState {
    /// Has at most one entry for each node of the membership log.
    peers: Mutex<HashMap<HopId, ForwardedPeer>>,
    transit: mpsc::Sender<TransitDatagram>,
    waiting: tokio::sync::Mutex<mpsc::Receiver<TransitDatagram>>,
    throttle: LinkThrottle,
    /// The sender and the content of each packet that has arrived.
    #[cfg(test)]
    pub(crate) delivered: Mutex<Vec<(HopId, Vec<u8>)>>,
}

impl ForwardingState {
    pub(crate) fn new(config: &PeerConfig) -> Self {
        let (transit, waiting) = mpsc::channel(TRANSIT_QUEUE_MAX);
        let limits = RateLimits {
            upload: config.reach.forward_rate,
            ..RateLimits::default()
        };
        Self {
            peers: Mutex::default(),
            transit,
            waiting: waiting.into(),
            throttle: LinkThrottle {
                node: Arc::new(NodeThrottle::new(limits)),
                locality: PeerLocality::new(Box::new(|| None)),
            },
            #[cfg(test)]
            delivered: Mutex::default(),
        }
    }

    /// Makes packets to `to` take a route, and calls `then` with the member's entry.
    fn use_route<T>(
        &self,
        to: HopId,
        route: Route,
        then: impl FnOnce(&mut ForwardedPeer) -> T,
    ) -> T {
        let mut peers = lock(&self.peers);
        let peer = peers.entry(to).or_insert_with(|| ForwardedPeer {
            route: route.clone(),
            packets_sent: 0,
            pieces: PieceJoiner::default(),
        });
        peer.route = route;
        then(peer)
    }

    /// Keeps the next dial from a detour: iroh sends a handshake over every path that it has ever known.
    pub(crate) fn forget_route(&self, node: NodeId) {
        lock(&self.peers).remove(&HopId::of(node));
    }
}

/// Returns whether a link can be a step of a route.
pub(crate) fn carries_routes(link: &PeerLink) -> bool {
    !link.conn.is_forwarded()
}

/// Gossips the direct links of this node.
pub(crate) fn publish(core: &PeerContext) {
    core.gossip
        .set_own(KEY_LINKS, Some(list_own_links(core).encode()));
}

fn list_own_links(core: &PeerContext) -> LinkList {
    let members: Vec<NodeId> = core.with_log(|log| log.members().collect());
    let others = members.into_iter().filter(|member| *member != core.me);
    let is_linked = |hop: &HopId| core.link_at(*hop).is_some_and(|link| carries_routes(&link));
    let (linked, unlinked) = others.map(HopId::of).partition(is_linked);
    LinkList::new(core.config.reach.forwards, linked, unlinked)
}

/// Returns the members that only the links of `node` lead to. If that is this node, a neighbour's view counts.
pub(crate) fn list_cut_off_without(core: &PeerContext, node: NodeId) -> Vec<NodeId> {
    let mut lists = read_link_lists(core);
    lists.insert(HopId::of(core.me), list_own_links(core));
    let neighbours = core.links().into_iter().filter(|link| carries_routes(link));
    let mut starts = std::iter::once(core.me).chain(neighbours.map(|link| link.node));
    let Some(start) = starts.find(|start| *start != node && lists.contains_key(&HopId::of(*start)))
    else {
        return Vec::new();
    };
    let cut_off = mesh::find_cut_off(HopId::of(start), HopId::of(node), &lists);
    let is_cut_off = |member: &NodeId| cut_off.contains(&HopId::of(*member));
    core.with_log(|log| log.members().filter(is_cut_off).collect())
}

/// Returns the links that the other members gossip.
pub(crate) fn read_link_lists(core: &PeerContext) -> BTreeMap<HopId, LinkList> {
    let members: Vec<NodeId> = core.with_log(|log| log.members().collect());
    let read = |member| {
        let list = LinkList::decode(&core.gossip.value(member, KEY_LINKS)?)?;
        Some((HopId::of(member), list))
    };
    members.into_iter().filter_map(read).collect()
}

/// Chooses a route to a member for the next dial. Returns whether there is one.
pub(crate) fn choose_route(core: &PeerContext, node: NodeId) -> bool {
    let mut links = core.links();
    links.retain(|link| carries_routes(link));
    // A random order spreads the load, and lets the next dial avoid a forwarder whose gossip is outdated.
    let shuffled = std::iter::from_fn(|| take_random(&mut links));
    let neighbours: Vec<_> = shuffled.map(|link| HopId::of(link.node)).collect();
    let to = HopId::of(node);
    let route = Route::find(HopId::of(core.me), to, &neighbours, &read_link_lists(core));
    route
        .map(|route| core.forwarding.use_route(to, route, |_| ()))
        .is_some()
}

/// Returns the members between this node and `node`, nearest first.
pub(crate) fn list_forwarders(core: &PeerContext, node: NodeId) -> Vec<NodeId> {
    let route = lock(&core.forwarding.peers)
        .get(&HopId::of(node))
        .map(|peer| peer.route.clone());
    let hops = route.iter().flat_map(Route::forwarders);
    core.with_log(|log| {
        hops.filter_map(|hop| Some(*hop.find_in(log.statuses())?.0))
            .collect()
    })
}

fn send_datagrams(core: &PeerContext, to: HopId, datagrams: impl IntoIterator<Item = Bytes>) {
    if let Some(link) = core.link_at(to).filter(|link| carries_routes(link)) {
        link.usage.touch();
        datagrams
            .into_iter()
            .for_each(|datagram| link.conn.send_datagram(datagram));
    }
}

/// Sends the packets of this node's own forwarded paths, until shutdown.
pub(crate) async fn send_own_packets(core: Arc<PeerContext>) {
    let mut outbox = core.transport.tunnels().forwarded_outbox.lock().await;
    while let Some(Some((to, packet))) = core.until_stopped(outbox.recv()).await {
        let wrapped = lock(&core.forwarding.peers).get_mut(&to).map(|peer| {
            peer.packets_sent = peer.packets_sent.wrapping_add(1);
            (
                peer.route.forwarders()[0],
                peer.route.wrap(peer.packets_sent, &packet),
            )
        });
        if let Some((first, datagrams)) = wrapped {
            send_datagrams(&core, first, datagrams);
        }
        if outbox.is_empty() {
            jobs::note_run();
        }
    }
}

/// Passes on the datagrams of other members within the rate limits, until shutdown.
pub(crate) async fn forward_datagrams(core: Arc<PeerContext>) {
    let mut waiting = core.forwarding.waiting.lock().await;
    while let Some(Some(TransitDatagram { from, to, bytes })) =
        core.until_stopped(waiting.recv()).await
    {
        let Some(next) = core.link_at(to) else {
            continue;
        };
        let limits = [
            (&core.forwarding.throttle, Direction::Upload),
            (&from, Direction::Download),
            (&next.throttle, Direction::Upload),
        ];
        for (limit, direction) in limits {
            let mut throttle = limit.for_stream(direction);
            poll_fn(|context| throttle.poll_turn(context)).await;
            throttle.count(bytes.len());
        }
        send_datagrams(&core, to, [bytes]);
        if waiting.is_empty() {
            jobs::note_run();
        }
    }
}

/// Reads the datagrams of a link until the link ends.
pub(crate) async fn read_datagrams(core: Arc<PeerContext>, link: Arc<PeerLink>) {
    let from = HopId::of(link.node);
    let me = HopId::of(core.me);
    while let Some(bytes) = link.conn.read_datagram().await {
        let Some((route, piece)) = Route::unwrap(&bytes) else {
            continue;
        };
        link.usage.touch();
        let sender = route.sender();
        let is_from_member = core.with_log(|log| {
            sender
                .find_in(log.statuses())
                .is_some_and(|(node, _)| log.is_member(*node))
        });
        match route.step(from, me).filter(|_| is_from_member) {
            Some(RouteStep::Deliver) => {
                // The answer takes the way that has just worked.
                let add = |peer: &mut ForwardedPeer| peer.pieces.add(piece);
                if let Some(packet) = core.forwarding.use_route(sender, route.reversed(), add) {
                    #[cfg(test)]
                    lock(&core.forwarding.delivered).push((sender, packet.to_vec()));
                    core.transport.tunnels().deliver_forwarded(sender, packet);
                }
            }
            Some(RouteStep::ForwardTo(to)) if core.config.reach.forwards => {
                let from = link.throttle.clone();
                let _dropped_if_full =
                    core.forwarding
                        .transit
                        .try_send(TransitDatagram { from, to, bytes });
            }
            _ => {}
        }
    }
}
