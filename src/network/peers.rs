//! Cell membership and communication between nodes.
//!
//! Controls admission ([`CellMembership`], tickets, pairing codes, the replicated membership log),
//! connects to every reachable member with encryption, floods signed announcements, gossips
//! small state, and carries requests. Payloads are opaque to the module.
//!
//! The folders follow a node into the cell: `joining` leads to a `membership`, `routing` finds a way
//! to each member, `connections` encrypts the way, `links` keeps one connection for each member, and
//! `spreading` passes small data over the links. They share the state in `core`.
//!
//! Invariants: a node without a valid certificate receives nothing but a refusal. Remote input is
//! bounded before being stored. Every queue is bounded and drops new items when full; later rounds
//! repair membership, state and announcements. Authorization never depends on a clock, except for
//! ticket expiry. A clock can keep a dispute from opening, but never decides one.
//!
//! Tasks, on the caller's tokio runtime: the jobs that [`PeerNetwork::start`] names, a dialler per member,
//! and six tasks per connection. The tasks end on [`PeerNetwork::shutdown`] or when [`PeerNetwork`] is
//! dropped.

mod config;
mod connections;
mod core;
mod error;
mod events;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handler;
mod joining;
mod links;
mod membership;
mod routing;
mod spreading;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::compression::CompressionEffort;
use cellfs_base::config::TcpProxy;
use cellfs_base::id::NodeId;
use cellfs_base::local_wait;
use cellfs_base::rate_limits::RateLimits;
use cellfs_base::sync::lock;
use cellfs_base::{clock, timeouts};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::server::StartHandshake;

use self::connections::bulk_connections::BulkPool;
use self::connections::throttle::Direction;
use self::connections::transport::QuicTransport;
use self::connections::tunnel::TunnelHub;
use self::connections::{bulk_connections, streams};
use self::core::PeerContext;
use self::events::PeerEventSender;
use self::joining::verifier_sync;
use self::links::link::{LinkRequestKind, PeerLink};
use self::links::{bulk_serve, demand, dial};
use self::membership::membership_log::MemberStatus;
use self::membership::{members, revocation_exchange, statement_relay};
use self::routing::{forwarding, nearby, port_mapping};
use self::spreading::{gossip, gossip_tasks, set_sync};
use crate::replicated_set::SetReplica;

pub use self::config::PeerConfig;
pub use self::connections::silence::{PeerSilent, limit_silence};
pub use self::connections::streams::{RecvStream, SendStream};
pub use self::connections::transport::PeerTraffic;
pub use self::error::{PeerRefusal, PeersError};
pub use self::events::PeerEvent;
pub use self::handler::PeerRequestHandler;
pub use self::joining::join::ConfirmPairing;
pub use self::joining::nodeinfo::{NodeInfo, fetch_node_info};
pub use self::joining::ticket::{InviteTicket, InviteToken, NodeAddr};
pub use self::joining::ticket_list::{TicketInfo, TicketState};
pub use self::links::hello::PROTOCOL_VERSION;
pub use self::membership::cell::{CellMembership, StoredMembership};
pub use self::membership::clones::ClonedIdentity;
pub use self::membership::key::{NodeKey, verify};
pub use self::membership::members::{MemberInfo, MemberState, PeerPath};
pub use self::membership::membership_log::SignerStanding;
pub use self::membership::membership_log::disputes::MemberDispute;
pub use self::membership::role::MemberRole;
pub use self::routing::nearby::{NearbyCell, find_nearby_cells};
pub use self::spreading::flood::ANNOUNCE_BYTES_MAX;
pub use self::spreading::gossip::{STATE_KEY_BYTES_MAX, STATE_KEYS_MAX, STATE_VALUE_BYTES_MAX};

/// Handle to the running peer network.
pub struct PeerNetwork {
    core: Arc<PeerContext>,
    started: Instant,
}

impl fmt::Debug for PeerNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Peers({:?} of {:?})", self.core.me, self.core.cell)
    }
}

impl Drop for PeerNetwork {
    fn drop(&mut self) {
        self.core.cancel();
    }
}

impl PeerNetwork {
    /// Binds the port and starts the tasks on the current tokio runtime.
    ///
    /// # Errors
    /// Fails if the port is taken, or if the state directory cannot be read or written.
    pub async fn start(
        config: PeerConfig,
        cell: CellMembership,
        handler: Arc<dyn PeerRequestHandler>,
    ) -> Result<(Arc<Self>, mpsc::Receiver<PeerEvent>), PeersError> {
        let transport = QuicTransport::bind(&config.key, config.listen).await?;
        let transport = transport.with_proxy(config.reach.tcp_proxy.clone());
        let (events, from) = PeerEventSender::new();
        let core = Arc::new(PeerContext::new(config, cell, transport, handler, events)?);
        // A stored ticket may lack its verifier.
        let now_s = clock::now_ms() / 1000;
        let unused = core.invites.lock().await.unused_terms(core.me, now_s);
        verifier_sync::add_own(&core, unused).await;
        members::publish(&core);
        let started = Instant::now();
        demand::update_plan(&core, &mut Instant::now());
        core.spawn_job("peer-plan", demand::keep_planning);
        if core.config.reach.uses_mdns && !core.config.listen.ip().is_loopback() {
            core.spawn_job("peer-nearby", nearby::run);
        }
        if core.config.reach.maps_port {
            core.spawn_job("port-mapping", port_mapping::run);
        }

        let diallers = Arc::default();
        core.spawn_job("peer-dial", move |core| {
            dial::keep_dialling(core, Arc::clone(&diallers))
        });
        core.spawn_job("peer-accept", dial::accept);
        core.spawn_job("peer-paths", dial::end_narrow_links);
        core.spawn_job("peer-routes", forwarding::send_own_packets);
        core.spawn_job("peer-forward", forwarding::forward_datagrams);
        core.spawn_job("peer-housekeeping", members::run_housekeeping);
        core.spawn_job("gossip", gossip_tasks::run_chitchat);
        core.spawn_job("gossip-rounds", gossip_tasks::observe);
        core.spawn_job("membership-save", PeerContext::save_on_change);
        core.spawn_job("membership-relay", statement_relay::send_batches);
        core.spawn_job("membership-sync", set_sync::replicate_log);
        core.spawn_job("verifier-sync", verifier_sync::replicate);
        core.spawn_job("revocations", revocation_exchange::keep_calling);
        Ok((Arc::new(Self { core, started }), from))
    }

    /// Returns the local node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.core.me
    }

    /// Returns the cell id: the founder's public key.
    #[must_use]
    pub fn cell(&self) -> NodeId {
        self.core.cell
    }

    /// Returns the response to the unauthenticated `GET /v1/node`. Do not add fields.
    #[must_use]
    pub fn node_info(&self) -> NodeInfo {
        NodeInfo {
            node: self.core.me.to_string(),
            addresses: self.core.own_addrs(),
            protocol: self.core.config.protocol,
        }
    }

    /// Signs a payload and floods it to all members.
    ///
    /// # Errors
    /// The payload is above [`ANNOUNCE_BYTES_MAX`].
    pub fn announce(&self, payload: Vec<u8>) -> Result<(), PeersError> {
        PeersError::check_size("an announcement", payload.len(), ANNOUNCE_BYTES_MAX)?;
        self.core.announce(payload);
        Ok(())
    }

    /// Opens a stream to a member's [`PeerRequestHandler`], if the member is connected.
    pub(crate) async fn open_stream(&self, peer: NodeId) -> Option<(SendStream, RecvStream)> {
        let link = demand::reach(&self.core, peer).await?;
        link.open_request(LinkRequestKind::Application).await.ok()
    }

    /// Like [`Self::open_stream`], but on a bulk connection if there is one.
    pub(crate) async fn open_bulk_stream(
        &self,
        peer: NodeId,
        is_urgent: bool,
    ) -> Option<(SendStream, RecvStream)> {
        let link = demand::reach(&self.core, peer).await?;
        let Some(bulk) = BulkPool::acquire(&self.core, &link, is_urgent).await else {
            return self.open_stream(peer).await;
        };
        let (send, recv) = streams::of_bulk_exchange(bulk);
        Some(link.throttled(send, recv))
    }

    /// Keeps the members' copies of a set in step with this node's, until the network shuts down.
    pub async fn replicate_set(&self, replica: &impl SetReplica) {
        set_sync::replicate(&self.core, replica).await;
    }

    /// Returns the value of a key for each connected member that may write and gossips the key.
    #[must_use]
    pub fn values_of_connected_writers(&self, key: &str) -> Vec<(NodeId, String)> {
        let connected = self.connected().into_iter().map(|(node, _)| node);
        let writers = connected.filter(|node| self.may_write(*node));
        writers
            .filter_map(|node| Some((node, self.state_value(node, key)?)))
            .collect()
    }

    /// Returns how hard to compress for a member, by the present speed of the link.
    #[must_use]
    pub fn compression_effort(&self, peer: NodeId) -> CompressionEffort {
        let rate = self.core.link(peer).and_then(|link| {
            let limit = link.throttle.limit(Direction::Upload).map(|rate| rate.0);
            link.conn.send_rate().into_iter().chain(limit).min()
        });
        CompressionEffort::for_rate(rate.unwrap_or(u64::MAX))
    }

    /// Like [`Self::compression_effort`], for git objects. A nearby member gets them as they are stored, if the link is fast.
    #[must_use]
    pub fn object_compression_effort(&self, peer: NodeId) -> CompressionEffort {
        const NEARBY_ROUND_TRIP_MAX: Duration = Duration::from_millis(20);
        let is_nearby = self.core.link(peer).is_some_and(|link| {
            let is_near = link
                .conn
                .rtt()
                .is_some_and(|time| time <= NEARBY_ROUND_TRIP_MAX);
            is_near && link.throttle.limit(Direction::Upload).is_none()
        });
        match self.compression_effort(peer) {
            CompressionEffort::Low | CompressionEffort::Medium if is_nearby => {
                CompressionEffort::None
            }
            effort => effort,
        }
    }

    /// Returns the bytes that may be in flight to a member, unless an upload limit sets the pace.
    #[must_use]
    pub fn congestion_window(&self, peer: NodeId) -> Option<u64> {
        let link = self.core.link(peer)?;
        let is_free = link.throttle.limit(Direction::Upload).is_none();
        link.conn.congestion_window().filter(|_| is_free)
    }

    /// Returns whether the window of one stream can be what limits a download from a member.
    #[must_use]
    pub fn may_outgrow_a_stream(&self, peer: NodeId) -> bool {
        self.core.link(peer).is_some_and(|link| {
            !link.throttle.locality.is_local() && link.throttle.limit(Direction::Download).is_none()
        })
    }

    /// Returns the limits of the traffic with other nodes.
    #[must_use]
    pub fn rate_limits(&self) -> RateLimits {
        self.core.throttle.limits()
    }

    /// Changes the limits, also for running transfers.
    pub fn set_rate_limits(&self, limits: RateLimits) {
        self.core.throttle.set_limits(limits);
    }

    /// Returns whether the node is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.core.is_paused()
    }

    /// Ends all links and makes no new ones, or makes them again.
    pub fn set_paused(&self, is_paused: bool) {
        self.core.set_paused(is_paused);
    }

    /// Sends bulk requests to `peer` over QUIC until a new TCP connection succeeds.
    pub fn suspend_bulk_connections(&self, peer: NodeId) {
        if let Some(link) = self.core.link(peer) {
            link.bulk.suspend();
        }
    }

    /// The ALPN name selecting a bulk connection on the TCP port. See [`Self::accept_bulk`].
    pub const BULK_ALPN: &'static [u8] = bulk_connections::ALPN_BULK;

    /// Accepts a bulk connection or a tunnel on the node's TCP port, and returns after the TLS
    /// handshake. Only a connected member gets a bulk connection.
    pub async fn accept_bulk(&self, begun: StartHandshake<TcpStream>) {
        if !TunnelHub::is_wanted(&begun) {
            return bulk_serve::accept(&self.core, begun).await;
        }
        let tunnels = self.core.transport.tunnels();
        if let Err(error) = tunnels.accept(begun, |node| self.is_member(node)).await {
            tracing::debug!(%error, "cannot accept a tunnel");
        }
    }

    /// Returns the connected members with round-trip times, nearest first. Those of [`Self::list_on_demand`] come
    /// last, with the longest known time.
    #[must_use]
    pub fn connected(&self) -> Vec<(NodeId, Duration)> {
        let describe = |link: &Arc<PeerLink>| (link.node, link.conn.rtt().unwrap_or(Duration::MAX));
        let mut all: Vec<_> = self.core.links().iter().map(describe).collect();
        all.sort_by_key(|(_, rtt)| *rtt);
        let mut unlinked = self.core.demand.list_available();
        for (node, _) in &all {
            unlinked.remove(node);
        }
        let longest = all.last().map_or(Duration::ZERO, |(_, rtt)| *rtt);
        all.extend(unlinked.into_iter().map(|node| (node, longest)));
        all
    }

    /// Returns whether [`Self::connected`] lists a member.
    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        self.core.link(node).is_some() || self.core.demand.is_available(node)
    }

    /// Returns the connected members for which a request must first make a link. Only a large cell has any.
    #[must_use]
    pub fn list_on_demand(&self) -> BTreeSet<NodeId> {
        let mut members = self.core.demand.list_available();
        members.retain(|member| self.core.link(*member).is_none());
        members
    }

    /// Returns how long to gather changes before a pass over all members. That is zero in a small cell.
    #[must_use]
    pub fn gathering_time(&self) -> Duration {
        self.core.demand.gathering_time()
    }

    /// Returns whether the cell is too large for a link to every member.
    #[must_use]
    pub fn is_large_cell(&self) -> bool {
        self.core.demand.is_large()
    }

    /// Returns whether a member is not connected only because the first dial or the first gossip is under way.
    #[must_use]
    pub fn awaits_first_dial(&self, node: NodeId) -> bool {
        let core = &self.core;
        let awaits_gossip = core.demand.is_large() && self.started.elapsed() < timeouts::DIAL;
        let is_awaited = awaits_gossip || dial::addrs_to_dial(core, node).is_some();
        is_awaited
            && node != core.me
            && !core.is_connected(node)
            && !lock(&core.tried).contains(&node)
    }

    /// Waits until a condition on the members, their links or their gossip holds.
    pub async fn until(&self, condition: impl Fn() -> bool) {
        local_wait::until(&self.core.events.emitted, condition).await;
    }

    /// Returns the proxy for TCP connections to other nodes.
    #[must_use]
    pub fn tcp_proxy(&self) -> Option<&TcpProxy> {
        self.core.config.reach.tcp_proxy.as_ref()
    }

    /// Returns why the router has not mapped the node's port, and why the proxy leads to no member.
    #[must_use]
    pub fn describe_reach_failures(&self) -> Vec<String> {
        let core = &self.core;
        let mapping = lock(&core.mapping).clone().and_then(Result::err);
        let members: Vec<NodeId> = core.with_log(|log| log.members().collect());
        let mut absent = members
            .into_iter()
            .filter(|member| !core.is_connected(*member));
        let proxy = absent.find_map(|node| {
            let why = core.transport.tunnels().describe_proxy_failure(node)?;
            Some(format!(
                "node {} is not reached through {why}",
                node.short()
            ))
        });
        mapping.into_iter().chain(proxy).collect()
    }

    /// Returns the members that lose their last path to the rest of the cell if `node` goes.
    #[must_use]
    pub fn list_cut_off_without(&self, node: NodeId) -> Vec<NodeId> {
        forwarding::list_cut_off_without(&self.core, node)
    }

    /// Returns the bytes received from and sent to a member since this node started, or `None` if
    /// the member was never connected.
    #[must_use]
    pub fn traffic_bytes(&self, node: NodeId) -> Option<PeerTraffic> {
        self.core.traffic_bytes(node)
    }

    /// Returns a value of the node's own gossiped state.
    #[must_use]
    pub fn own_state(&self, key: &str) -> Option<String> {
        self.core.gossip.own_value(key)
    }

    /// Sets a key in the node's gossiped state.
    ///
    /// # Errors
    /// Fails if the key or value is too large, the key is reserved, or there are too many keys.
    pub fn set_state(&self, key: &str, value: &str) -> Result<(), PeersError> {
        self.core.gossip.set(key, Some(value.to_owned()))
    }

    /// Deletes a key from the node's gossiped state.
    ///
    /// # Errors
    /// Fails if the key is invalid.
    pub fn delete_state(&self, key: &str) -> Result<(), PeersError> {
        self.core.gossip.set(key, None)
    }

    /// Returns the last known gossiped state of every member, reachable or not.
    #[must_use]
    pub fn states(&self) -> BTreeMap<NodeId, BTreeMap<String, String>> {
        self.states_with_keys(|_| true)
    }

    /// Like [`Self::states`], with only some keys. In a large cell, a copy of all keys is costly.
    #[must_use]
    pub fn states_with_keys(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> BTreeMap<NodeId, BTreeMap<String, String>> {
        self.core.gossip.states(&is_wanted)
    }

    /// Lists the nodes that have left or were forgotten.
    #[must_use]
    pub fn departed(&self) -> Vec<NodeId> {
        self.core.with_log(|log| {
            let nodes = log.statuses().keys().copied();
            nodes.filter(|node| !log.is_member(*node)).collect()
        })
    }

    /// Lists the last known values of other members whose keys start with `prefix`.
    #[must_use]
    pub fn state_values_below(&self, prefix: &str) -> Vec<(NodeId, String)> {
        let found = self.core.gossip.values_below(prefix).into_iter();
        found.map(|found| (found.node, found.value)).collect()
    }

    /// Returns the last known gossiped state of one member.
    #[must_use]
    pub fn state_of(&self, node: NodeId) -> BTreeMap<String, String> {
        self.core.gossip.state_of(node)
    }

    /// Returns one value of another member's last known gossiped state.
    #[must_use]
    pub fn state_value(&self, node: NodeId, key: &str) -> Option<String> {
        self.core.gossip.value(node, key)
    }

    /// Returns whether another member's gossiped state has arrived since this node started.
    #[must_use]
    pub fn has_state(&self, node: NodeId) -> bool {
        self.state_value(node, gossip::KEY_ADDRS).is_some()
    }

    /// Lists the members, including departed, forgotten and pending nodes.
    #[must_use]
    pub fn members(&self) -> Vec<MemberInfo> {
        members::list(&self.core)
    }

    /// Returns whether a node is a member according to the local log.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.core.is_member(node)
    }

    /// Returns whether a node is a member whose changes count.
    #[must_use]
    pub fn may_write(&self, node: NodeId) -> bool {
        self.core.may_write(node)
    }

    /// Returns whether a node is a member whose changes to the membership and the settings count.
    #[must_use]
    pub fn may_administer(&self, node: NodeId) -> bool {
        self.core.may_administer(node)
    }

    /// Returns whether a node is a member that no dispute suspends, or was a member until it left voluntarily.
    #[must_use]
    pub fn is_member_or_left(&self, node: NodeId) -> bool {
        self.core.with_log(|r| {
            r.status(node)
                .is_some_and(|s| !matches!(s, MemberStatus::Forgotten { .. }))
                && !r.is_suspended(node)
        })
    }

    /// Connects to another member at the given addresses, unless a connection exists.
    ///
    /// # Errors
    /// The node does not answer, is not a member, or refuses this node.
    pub async fn connect(&self, to: &NodeAddr) -> Result<(), PeersError> {
        dial::connect(&self.core, to).await
    }

    /// The members that refuse this node, with their reasons.
    #[must_use]
    pub fn refusals(&self) -> BTreeMap<NodeId, PeerRefusal> {
        let mut refusals = lock(&self.core.refusals).clone();
        // The word of a side in a dispute counts for nothing.
        refusals.retain(|node, _| self.is_member(*node) && !self.core.is_suspended(*node));
        for node in lock(&self.core.misled).iter() {
            if let Some(refusal @ PeerRefusal::Forgotten) = refusals.get_mut(node) {
                *refusal = PeerRefusal::Disputed;
            }
        }
        refusals
    }

    /// Shuts down and notifies the peers. The node remains a member.
    pub async fn shutdown(&self) {
        self.core.shutdown().await;
    }
}
