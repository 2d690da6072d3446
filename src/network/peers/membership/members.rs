//! The member list for display, and periodic housekeeping.
//!
//! The list combines the membership log, liveness from links and gossip, and the pending lists of
//! every node. No decision depends on the list. Every few seconds, a task republishes the local
//! addresses and the links, and drops expired verifiers, stale joiners and idle bulk connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use tokio::time::{sleep, timeout};

use super::clones;
use super::membership_log::{MemberStatus, MembershipLog};
use super::role::MemberRole;
use super::statement::NODE_NAME_BYTES_MAX;
use crate::peers::connections::bulk_connections::IDLE_MAX;
use crate::peers::core::PeerContext;
use crate::peers::joining::admit::{PendingAdmission, all_pending, prune_pending};
use crate::peers::joining::verifier_sync;
use crate::peers::links::link::PeerLink;
use crate::peers::routing::{forwarding, observed};
use crate::peers::spreading::gossip::{KEY_ADDRS, KEY_NAME};

/// Housekeeping waits this much longer while links, members and tickets do not change.
const IDLE_PAUSE: Duration = Duration::from_secs(8);
/// Pause between rounds of housekeeping.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(2);

/// A node's state in the member list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberState {
    /// The local node.
    Us,
    /// Recently seen, over a connection or through gossip.
    Alive,
    /// Not seen recently.
    Unreachable,
    /// The node left voluntarily.
    Left,
    /// The membership was revoked.
    Forgotten,
    /// The node waits for admission by pairing code.
    Pending {
        /// The code to compare and to admit.
        code: String,
        /// The member contacted by the joiner.
        at: NodeId,
    },
}

/// The way that the packets of a link take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerPath {
    /// UDP on the local network.
    Local,
    /// UDP to another network.
    Direct,
    /// A tunnel on TCP.
    Tcp,
    /// Through these members, nearest first.
    Forwarded(Vec<NodeId>),
    /// No link now, but other members have one. A request makes a link.
    OnDemand,
}

fn describe_path(core: &PeerContext, link: &PeerLink) -> PeerPath {
    match link.conn.udp_addr() {
        Some(_) if link.throttle.locality.is_local() => PeerPath::Local,
        Some(_) => PeerPath::Direct,
        None if link.conn.is_forwarded() => {
            PeerPath::Forwarded(forwarding::list_forwarders(core, link.node))
        }
        None => PeerPath::Tcp,
    }
}

/// A line of `cellfs node list`.
#[derive(Debug, Clone)]
pub struct MemberInfo {
    /// The node's id.
    pub node: NodeId,
    /// The node's display name.
    pub name: String,
    /// The node's membership and liveness.
    pub state: MemberState,
    /// Whether the node is connected.
    pub connected: bool,
    /// The current or last known address.
    pub addr: Option<SocketAddr>,
    /// The port that the node names as its own. A router can give `addr` another one.
    pub port: Option<u16>,
    /// The path of the connection.
    pub path: Option<PeerPath>,
    /// Unix time in milliseconds at which the last connection ended, unless there is one again.
    pub last_seen_ms: Option<u64>,
    /// Round-trip time of the connection.
    pub rtt_ms: Option<f64>,
    /// The release reported in the handshake.
    pub version: Option<String>,
    /// Unix time in milliseconds of the last membership change, by the signer's clock.
    pub since_ms: u64,
    /// Whether the node joined with a ticket that was used more often than it allows.
    pub surplus: bool,
    /// Whether the node is a member that may only read.
    pub read_only: bool,
    /// The role of a member.
    pub role: Option<MemberRole>,
}

/// Lists the nodes of the log by id, followed by pending joiners.
pub(crate) fn list(core: &PeerContext) -> Vec<MemberInfo> {
    let statuses = core.with_log(|r| r.statuses().clone());
    let surplus = core.with_log(MembershipLog::surplus_members);
    let mut all: Vec<MemberInfo> = statuses
        .into_iter()
        .map(|(node, status)| member_info(core, node, status, surplus.contains(&node)))
        .collect();
    for admission in all_pending(core) {
        let PendingAdmission {
            joiner: node,
            member: at,
            code,
            addr,
            name,
        } = admission;
        all.push(MemberInfo {
            node,
            name,
            state: MemberState::Pending { code, at },
            connected: false,
            addr: Some(addr),
            port: None,
            path: None,
            last_seen_ms: None,
            rtt_ms: None,
            version: None,
            since_ms: 0,
            surplus: false,
            read_only: false,
            role: None,
        });
    }
    all
}

fn member_info(
    core: &PeerContext,
    node: NodeId,
    status: MemberStatus,
    surplus: bool,
) -> MemberInfo {
    let is_us = node == core.me;
    let link = core.link(node);
    let is_connected = core.is_connected(node);
    let is_alive = is_connected || core.gossip.is_alive(node);
    let (name, since_ms, state) = match status {
        MemberStatus::Forgotten { name, since_ms } => (name, since_ms, MemberState::Forgotten),
        MemberStatus::Left { name, since_ms } => (name, since_ms, MemberState::Left),
        MemberStatus::Member { name, since_ms, .. } if is_us => (name, since_ms, MemberState::Us),
        MemberStatus::Member { name, since_ms, .. } if is_alive => {
            (name, since_ms, MemberState::Alive)
        }
        MemberStatus::Member { name, since_ms, .. } => (name, since_ms, MemberState::Unreachable),
    };
    let conn = link.as_ref().map(|link| &link.conn);
    let (full_name, addr, version) = if is_us {
        let version = Some(env!("CARGO_PKG_VERSION").to_owned());
        let addr = core.own_addrs().first().copied();
        (Some(core.config.name.clone()), addr, version)
    } else {
        let version = link.as_ref().map(|link| link.release.clone());
        let addr = conn.and_then(|conn| conn.addr());
        let addr = addr.or_else(|| core.addrs_of(node).first().copied());
        (core.gossip.value(node, KEY_NAME), addr, version)
    };
    // A certificate holds only the start of a long name.
    let full_name = full_name.filter(|full_name| {
        full_name[..full_name.floor_char_boundary(NODE_NAME_BYTES_MAX)] == name
    });
    let last_seen_ms = lock(&core.last_seen_ms).get(&node).copied();
    MemberInfo {
        node,
        name: full_name.unwrap_or(name),
        state,
        connected: is_connected,
        addr,
        port: core.addrs_of(node).last().map(SocketAddr::port),
        path: is_connected.then(|| {
            link.as_ref()
                .map_or(PeerPath::OnDemand, |link| describe_path(core, link))
        }),
        last_seen_ms: last_seen_ms.filter(|_| !is_connected),
        rtt_ms: conn.and_then(|conn| Some(conn.rtt()?.as_secs_f64() * 1000.0)),
        version,
        since_ms,
        surplus,
        read_only: core.with_log(|r| r.is_read_only(node)),
        role: core.with_log(|log| log.role(node)),
    }
}

/// Gossips the local addresses, the links, and the name if the certificate has only its beginning.
pub(crate) fn publish(core: &PeerContext) {
    let addrs: Vec<String> = core.own_addrs().iter().map(ToString::to_string).collect();
    forwarding::publish(core);
    core.gossip.set_own(KEY_ADDRS, Some(addrs.join(",")));
    if core.config.name.len() > NODE_NAME_BYTES_MAX {
        core.gossip
            .set_own(KEY_NAME, Some(core.config.name.clone()));
    }
}

/// Does the periodic work of the module, until shutdown.
pub(crate) async fn run_housekeeping(core: Arc<PeerContext>) {
    let mut changes = core.changes.subscribe();
    loop {
        let pause = async {
            let _idle = timeout(
                IDLE_PAUSE.max(30 * core.demand.gathering_time()),
                changes.changed(),
            )
            .await;
            sleep(HOUSEKEEPING_INTERVAL.max(4 * core.demand.gathering_time())).await;
        };
        if core.until_stopped(pause).await.is_none() {
            return;
        }
        verifier_sync::merge(&core, Vec::new()).await;
        observed::refresh(&core).await;
        publish(&core);
        prune_pending(&core);
        clones::publish(&core);
        for link in core.links() {
            link.bulk.close_idle(IDLE_MAX);
        }
        jobs::note_run();
    }
}
