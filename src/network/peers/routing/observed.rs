//! Tells each member at which address its packets arrive, so that nodes behind routers can punch holes.
//!
//! iroh offers a node's public addresses inside every connection, also a forwarded one. Both ends then send to
//! each other at the same time, which opens the way through most routers.
//!
//! Invariant: a reported address is only a candidate. QUIC validates a path before using it.

use std::net::SocketAddr;
use std::sync::Arc;

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;

use crate::peers::core::PeerContext;
use crate::peers::joining::ticket::distinct_addrs;
use crate::peers::links::link::PeerLink;
use crate::peers::wire;

/// A router that cannot be punched shows each member another port, so more addresses would not help.
const PUBLIC_ADDRS_MAX: usize = 4;

/// Where the two ends of a link see each other.
#[derive(Debug, Default)]
pub(crate) struct ObservedAddrs {
    /// What this node has last told the member.
    theirs: Option<SocketAddr>,
    /// What the member has last told this node.
    ours: Option<SocketAddr>,
}

/// Tells a member its address, if that is news.
pub(crate) fn report(link: &PeerLink) {
    let addr = link.conn.udp_addr();
    if let Some(addr) = addr.filter(|addr| !addr.ip().is_loopback())
        && lock(&link.observed).theirs.replace(addr) != Some(addr)
    {
        link.send_observed_addr(wire::encode(&addr).into());
    }
}

/// Takes a member's report.
pub(crate) fn receive(core: &PeerContext, from: NodeId, body: &[u8]) {
    if let (Some(link), Ok(addr)) = (core.link(from), wire::decode::<SocketAddr>(body))
        && !(addr.ip().is_loopback() || addr.ip().is_unspecified() || addr.ip().is_multicast())
        && lock(&link.observed).ours.replace(addr) != Some(addr)
    {
        core.notify_changed();
    }
}

/// Exchanges news with all members, and gives iroh the addresses that they report.
pub(crate) async fn refresh(core: &Arc<PeerContext>) {
    let links = core.links();
    links.iter().for_each(|link| report(link));
    let reported = links.iter().filter_map(|link| lock(&link.observed).ours);
    let reported: Vec<_> = core.mapped_addr().into_iter().chain(reported).collect();
    // While no member is connected, the last addresses remain the best guess.
    if !reported.is_empty() {
        let reported = distinct_addrs(reported.iter(), usize::MAX);
        core.transport
            .set_public_addrs(reported, PUBLIC_ADDRS_MAX)
            .await;
    }
}
