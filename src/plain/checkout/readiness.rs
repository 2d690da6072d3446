//! Finds out what a new checkout must have before it counts as complete: all that another member has.

use std::collections::BTreeMap;
use std::time::Duration;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use tokio::time::Instant;

use super::CheckoutService;

/// How long the questions of one attempt may delay the writing of files.
const ATTEMPT_TIME: Duration = Duration::from_secs(5);

/// The heads that each volume's checkout must have shown.
pub(super) type CheckoutGoal = BTreeMap<VolumeName, Vec<Dot>>;

impl CheckoutService {
    /// Returns the goal of the first checkout, or `None` while the node may lack commits of the cell.
    pub(super) async fn find_goal(&self) -> Option<CheckoutGoal> {
        let is_alone = self.members.others().is_empty();
        if !is_alone && !self.catch_up().await {
            return None;
        }
        let mut goal = CheckoutGoal::new();
        for volume in self.volumes.all() {
            if self.volumes.is_awaited(volume.name()) {
                return None;
            }
            goal.insert(volume.name().clone(), volume.view().head_dots());
        }

        let is_empty = |id: &VolumeName| goal.get(id).is_none_or(Vec::is_empty);
        // Nodes that are all new cannot tell each other what a silent host has.
        let awaits_member = self.members.may_be_in_larger_cell();
        let is_incomplete = self.replication.list_behind().iter().any(is_empty)
            || awaits_member && goal.keys().all(is_empty);
        (!is_incomplete).then_some(goal)
    }

    /// Returns whether this node has the commits that another host has of each volume.
    async fn catch_up(&self) -> bool {
        if !self.members.has_connected_peers() {
            return false;
        }
        // The settings name the volumes.
        self.settings.await_arrival(ATTEMPT_TIME).await;
        for volume in self.volumes.all() {
            let level = ConsistencyLevel::Count(2);
            let deadline = Instant::now() + ATTEMPT_TIME;
            let asked = self
                .levels
                .catch_up(volume.name(), VolumePath::ROOT, level, deadline);
            if !asked
                .await
                .is_ok_and(|report| report.reached || report.nodes < 2)
            {
                return false;
            }
        }
        true
    }
}
