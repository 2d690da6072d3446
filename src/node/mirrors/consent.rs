//! Keeps a member from cutting past a mirror that its plan does not account for.
//!
//! A member of this release stops at the mirrors that it knows. It therefore gets the settings
//! before it gets a consent, and checks afterwards that its mirrors are still those of its plan.
//! Release 0.1.0 ignores mirrors, so the asked node checks the point for it. Threads: the runtime.

use super::{ABLE_KEY, MIRROR_PREFIX, STOPS_CUTS, positions};
use crate::base::clock;
use crate::base::id::{NodeId, VolumeName};
use crate::control::failure::CommandError;
use crate::node::{NodeInner, settings};
use crate::services::settings::map::CellSettings;
use crate::volume::gaps::HistoryRule;

/// Returns whether the mirrors allow `asker` to cut at the commit with the stamp `point_ms`.
pub(in crate::node) async fn allows_cut(
    node: &NodeInner,
    asker: NodeId,
    (volume, rule): (&VolumeName, HistoryRule),
    point_ms: u64,
) -> bool {
    let Some(peers) = node.peers().filter(|_| node.has_mirror(volume)) else {
        return true;
    };
    if node.gossiped(asker, ABLE_KEY).as_deref() == Some(STOPS_CUTS) {
        let offered = settings::offer(peers, asker, &node.settings()).await;
        return offered.unwrap_or(false);
    }
    let Some(volume) = node.volume(volume) else {
        return false;
    };
    let plan = node.blocking(move |node| {
        let mirrors = positions::list(node, volume.name());
        let plan = volume.plan_cut(&rule, clock::now_ms(), &mirrors);
        plan.map_err(CommandError::failed)
    });
    plan.await.is_ok_and(|plan| {
        let mut allowed = plan.cut.points.iter();
        plan.held_by.is_empty() || allowed.any(|it| point_ms <= it.stamp.hlc.wall_ms())
    })
}

/// Returns why a plan is void, if the mirrors have changed since the settings were `planned`.
pub(in crate::node) fn find_change(node: &NodeInner, planned: &CellSettings) -> Option<String> {
    let current = node.settings();
    let is_same = current.list(MIRROR_PREFIX).eq(planned.list(MIRROR_PREFIX));
    (!is_same).then(|| "a mirror has changed while the cut was planned; try again".to_owned())
}
