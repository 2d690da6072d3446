//! Counts how many of this node's commits each peer lacks, for `cellfs status`.
//!
//! Each peer gossips its heads, and each head lists the last commit that it contains of every
//! branch. The count therefore needs no request, and also works for a peer that is down or stuck.

use std::collections::{BTreeMap, HashMap};

use cellfs_base::id::NodeId;
use cellfs_commits::view::View;
use cellfs_model::record::commit;
use cellfs_network::replicator::{GOSSIPED_HEADS_MAX, HeadAnnouncement};

use super::{GOSSIP_KEY, ReplicationService, decode_gossiped_heads};

impl ReplicationService {
    /// Returns the missing commits over all volumes. Peers with an unknown lag have no entry.
    /// Blocks on the repositories.
    pub fn peer_lags(&self) -> BTreeMap<NodeId, u64> {
        let mut states = self.members.peers().map(|p| p.states()).unwrap_or_default();
        states.retain(|node, state| *node != self.members.id() && !state.is_empty());
        let mut lags: BTreeMap<NodeId, u64> = states.keys().map(|node| (*node, 0)).collect();
        for volume in self.volumes.all() {
            let key = format!("{GOSSIP_KEY}{}", volume.name());
            let view = volume.view();
            // Most peers report the same heads.
            let mut by_report = HashMap::new();
            lags.retain(|node, total| {
                if !self.roles.hosts_volume(*node, volume.name()) {
                    return true;
                }
                let report = states
                    .get(node)
                    .and_then(|s| s.get(&key))
                    .map_or("", String::as_str);
                let lag = *by_report
                    .entry(report)
                    .or_insert_with(|| missing_commits(&view, &decode_gossiped_heads(report)));
                *total = total.saturating_add(lag.unwrap_or(0));
                lag.is_some()
            });
        }
        lags
    }
}

/// Counts the commits of `view` that `heads` do not contain; `None` if a head is not here yet.
fn missing_commits(view: &View, heads: &[HeadAnnouncement]) -> Option<u64> {
    // A full list may have been cut off, and the omitted heads would look like a lag.
    if heads.len() >= GOSSIPED_HEADS_MAX && view.heads.len() > heads.len() {
        return None;
    }
    let mut vectors = Vec::new();
    for head in heads {
        vectors.push(commit::decode(&*view.stage, &head.id).ok()?.head.seen);
    }
    let theirs: HashMap<_, _> = commit::join_seen(vectors.iter().map(Vec::as_slice))
        .into_iter()
        .collect();
    let missing = view
        .seen()
        .into_iter()
        .map(|(branch, seq)| seq.saturating_sub(theirs.get(&branch).copied().unwrap_or(0)));
    Some(missing.fold(0, u64::saturating_add))
}
