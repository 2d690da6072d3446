//! Keeps releases that lack a version of the merge rules out of a cell that has switched to that version.
//!
//! Invariant: a node that has switched makes no link to such a release, and admits no such joiner.

use std::net::{Ipv4Addr, SocketAddr};

use cellfs_base::format::MergeRules;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;

use crate::peers::config::PeerConfig;
use crate::peers::core::PeerContext;
use crate::peers::error::PeerRefusal;

/// What the sender of a hello or a join says about a version of the merge rules.
#[derive(Clone, Copy)]
enum RuleClaim {
    Knows = 5,
    HasSwitched = 6,
}

impl RuleClaim {
    /// Returns the address that stands for the claim. Older releases skip every address with port 0.
    fn mark(self, rules: MergeRules) -> SocketAddr {
        let step = rules.number() - MergeRules::V3.number();
        SocketAddr::new(Ipv4Addr::new(0, 0, step, self as u8).into(), 0)
    }

    /// Returns the latest version for which the addresses have the claim.
    fn read(self, addrs: &[SocketAddr]) -> MergeRules {
        let mut switches = MergeRules::LATEST.switches();
        let claimed = switches.rfind(|rules| addrs.contains(&self.mark(*rules)));
        claimed.unwrap_or_default()
    }

    /// Makes the claim for every version up to `rules`, because each release looks for the marks of its own versions.
    fn marks(self, rules: MergeRules) -> impl Iterator<Item = SocketAddr> {
        rules.switches().map(move |rules| self.mark(rules))
    }
}

/// Every older release shows both versions, and advises to install the same release on both nodes.
fn too_old(needed: MergeRules, known: MergeRules) -> PeerRefusal {
    PeerRefusal::Version {
        theirs: needed.number().into(),
        ours: known.number().into(),
    }
}

impl PeerConfig {
    /// Returns what this node says about the merge rules.
    pub(crate) fn rule_marks(&self) -> Vec<SocketAddr> {
        let known = RuleClaim::Knows.marks(self.known_rules);
        let switched = RuleClaim::HasSwitched.marks(self.cell_rules.get());
        known.chain(switched).collect()
    }

    /// Refuses a node that is too old for the cell. `addrs` are those of its hello or its join.
    pub(crate) fn check_rule_marks(&self, addrs: &[SocketAddr]) -> Result<(), PeerRefusal> {
        let needed = self.cell_rules.get();
        let known = RuleClaim::Knows.read(addrs);
        if known < needed {
            return Err(too_old(needed, known));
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
    lock(&core.knows_rules).insert(node, RuleClaim::Knows.read(addrs));
    let switched = RuleClaim::HasSwitched
        .read(addrs)
        .min(core.config.known_rules);
    if switched > core.config.cell_rules.get() && core.may_write(node) {
        // A machine that began alone has switched on its own, and must not lock the others out.
        let mut links = core.links().into_iter();
        if links.any(|link| rules_of(core, link.node).is_some_and(|known| known < switched)) {
            return Err(PeerRefusal::AwaitsUpgrade);
        }
        core.config.cell_rules.raise_to(switched);
    }
    core.config.check_rule_marks(addrs)
}

/// Returns the latest rules that a member knew at its last handshake.
fn rules_of(core: &PeerContext, node: NodeId) -> Option<MergeRules> {
    lock(&core.knows_rules).get(&node).copied()
}

/// Ends the links to older releases, after a switch. From here on, a member counts as too old only
/// if this node has refused it.
pub(crate) fn end_old_links(core: &PeerContext) {
    let needed = core.config.cell_rules.get();
    let mut refused = Vec::new();
    for link in core.links() {
        if let Some(known) = rules_of(core, link.node).filter(|known| *known < needed) {
            link.conn.refuse(&too_old(needed, known));
            refused.push(link.node);
        }
    }
    lock(&core.knows_rules).retain(|node, known| *known >= needed || refused.contains(node));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marks_of_version_3_are_those_of_its_release() {
        let marks = [RuleClaim::Knows, RuleClaim::HasSwitched]
            .map(|claim| Vec::from_iter(claim.marks(MergeRules::V4).map(|mark| mark.to_string())));
        assert_eq!(
            marks,
            [["0.0.0.5:0", "0.0.1.5:0"], ["0.0.0.6:0", "0.0.1.6:0"]]
        );
        for rules in MergeRules::ALL {
            let marks = Vec::from_iter(RuleClaim::Knows.marks(rules));
            assert_eq!(RuleClaim::Knows.read(&marks), rules);
            assert_eq!(RuleClaim::HasSwitched.read(&marks), MergeRules::V2);
        }
    }
}
