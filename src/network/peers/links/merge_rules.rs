//! Keeps releases that lack the latest merge rules out of a cell that has switched to them.
//!
//! Invariant: a node that has switched makes no link to such a release, and admits no such joiner.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::atomic::Ordering;

use cellfs_base::format::MergeRules;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;

use crate::peers::config::PeerConfig;
use crate::peers::core::PeerContext;
use crate::peers::error::PeerRefusal;

/// Among the addresses of a hello or a join, says that the sender knows the latest merge rules.
/// Older releases skip every address with port 0.
const KNOWS_RULES_MARK: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::new(0, 0, 0, 5), 0));
/// Like [`KNOWS_RULES_MARK`]; says that the sender has switched to those rules.
const SWITCHED_MARK: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::new(0, 0, 0, 6), 0));

/// Every older release shows both versions, and advises to install the same release on both nodes.
const TOO_OLD: PeerRefusal = PeerRefusal::Version {
    theirs: MergeRules::LATEST.number() as u16,
    ours: MergeRules::V2.number() as u16,
};

impl PeerConfig {
    pub(crate) fn has_switched(&self) -> bool {
        self.has_switched_rules.load(Ordering::SeqCst)
    }

    /// Returns what this node says about the merge rules.
    pub(crate) fn rule_marks(&self) -> Vec<SocketAddr> {
        let known = self.knows_latest_rules.then_some(KNOWS_RULES_MARK);
        let switched = self.has_switched().then_some(SWITCHED_MARK);
        known.into_iter().chain(switched).collect()
    }

    /// Refuses a node that is too old for the cell. `addrs` are those of its hello or its join.
    pub(crate) fn check_rule_marks(&self, addrs: &[SocketAddr]) -> Result<(), PeerRefusal> {
        if self.has_switched() && !addrs.contains(&KNOWS_RULES_MARK) {
            return Err(TOO_OLD);
        }
        Ok(())
    }
}

/// Notes what a member's hello says, and follows the switch of a member that may write.
pub(crate) fn check_hello(
    core: &PeerContext,
    node: NodeId,
    addrs: &[SocketAddr],
) -> Result<(), PeerRefusal> {
    lock(&core.knows_rules).insert(node, addrs.contains(&KNOWS_RULES_MARK));
    if addrs.contains(&SWITCHED_MARK) && !core.config.has_switched() && core.may_write(node) {
        // A machine that began alone has switched on its own, and must not lock the others out.
        let mut links = core.links().into_iter();
        if links.any(|link| is_too_old(core, link.node)) {
            return Err(PeerRefusal::AwaitsUpgrade);
        }
        core.config.has_switched_rules.store(true, Ordering::SeqCst);
    }
    core.config.check_rule_marks(addrs)
}

/// Returns whether a member lacked the latest rules at its last handshake.
fn is_too_old(core: &PeerContext, node: NodeId) -> bool {
    lock(&core.knows_rules).get(&node) == Some(&false)
}

/// Ends the links to older releases, after the switch. From here on, a member counts as too old only
/// if this node has refused it.
pub(crate) fn end_old_links(core: &PeerContext) {
    let mut links = core.links();
    links.retain(|link| is_too_old(core, link.node));
    let is_linked = |node: &NodeId| links.iter().any(|link| link.node == *node);
    lock(&core.knows_rules).retain(|node, knows| *knows || is_linked(node));
    for link in links {
        link.conn.refuse(&TOO_OLD);
    }
}
