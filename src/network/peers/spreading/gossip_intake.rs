//! Decides which gossiped states enter the table, and which leave it again.
//!
//! Invariant: the table takes only the states of members, and of runs that no link disproves. chitchat and the partial
//! digests of a large cell both deliver through [`take_delta`].

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_gossip::table::MemberDelta;

use super::gossip::TableMember;
use crate::peers::core::PeerContext;

/// Each restart of chitchat raises a node's generation by one, within the same run of the node.
const LOOP_RESTARTS_MAX: u64 = 16;

/// Returns whether a restored backup has undone a run of a node. Such a run can have a much higher generation than the
/// current run, which a link proves.
fn is_undone(core: &PeerContext, node: NodeId, generation: u64) -> bool {
    core.link(node)
        .is_some_and(|link| generation.saturating_sub(link.boot) > LOOP_RESTARTS_MAX)
}

/// Takes news about a member. Returns whether the member's state has advanced.
pub(super) fn take_delta(core: &PeerContext, delta: &MemberDelta<TableMember>) -> bool {
    let Some(TableMember { node }) = lock(&core.gossip.table).identify(delta) else {
        return false;
    };
    core.is_member(node)
        && !is_undone(core, node, delta.generation)
        && core.gossip.apply(node, delta)
}

/// Removes the states of former members, and lets any news replace the state of an undone run.
pub(super) fn drop_outdated_states(core: &PeerContext) {
    let table = &core.gossip.table;
    let runs: Vec<_> = lock(table)
        .records()
        .map(|(key, record)| (key, record.identity.node, record.generation))
        .collect();
    for (key, node, generation) in runs {
        if !core.is_member(node) {
            lock(table).remove(key);
        } else if is_undone(core, node, generation) {
            lock(table).update(key, |record| record.generation = 0);
        }
    }
}
