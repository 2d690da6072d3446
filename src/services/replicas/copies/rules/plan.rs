//! One node's next action for each piece of content.

use cellfs_base::id::NodeId;

use super::claims::{CopyClaim, KeepStance};
use super::layout::CellLayout;
use super::{NodeCondition, PlacedContent};

/// The state of the planning node's own copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalCopy {
    /// The node has nothing, or only cached content.
    Absent,
    /// A download is running, for which room is set aside.
    Arriving,
    /// The copy was complete and has lost chunks.
    Damaged,
    /// The copy is complete.
    Complete,
}

/// What the planning node is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementAction {
    /// The node has the copy that it is to keep.
    Keep,
    /// The node is to get a copy.
    Fetch,
    /// The copy is surplus, and goes if `promises` of the `peers` promise to keep theirs.
    Drop {
        /// The number of promises to collect.
        promises: u32,
        /// The members to ask.
        peers: Vec<NodeId>,
    },
    /// The copy is surplus, but too few other nodes hold the content yet.
    AwaitOwners,
    /// The node neither has a copy nor is to get one.
    Ignore,
}

/// One pass of a node over all content. The order of the content decides what fits on the disk.
#[derive(Debug)]
pub struct PlacementPass<'a> {
    /// The layout.
    pub layout: &'a CellLayout,
    /// The condition of each node of the layout.
    pub conditions: &'a [NodeCondition],
    /// The position of the planning node.
    pub own: usize,
    /// The value of `--copies-before-drop`.
    pub promises_min: u32,
    /// The bytes that new copies may still take.
    pub room: u64,
    /// The bytes of the copies that were declined for lack of room.
    pub declined_bytes: u64,
}

impl PlacementPass<'_> {
    /// Returns the action and the owners. `claims` has the claim of each node; the planning node's
    /// entry must have its stance, and is updated to the claim that the node is to publish.
    pub fn plan(
        &mut self,
        content: &PlacedContent<'_>,
        local: LocalCopy,
        claims: &mut [CopyClaim],
    ) -> (PlacementAction, Vec<usize>) {
        claims[self.own].is_held = local == LocalCopy::Complete;
        let mut owners = self.layout.owners(content, self.conditions, claims);
        let by_rule = claims[self.own].stance == KeepStance::Keeps;
        // A running download has its room already, and a rule of the user outranks the reserve.
        if owners.contains(&self.own) && local == LocalCopy::Absent && !by_rule {
            if let Some(room) = self.room.checked_sub(content.len) {
                self.room = room;
            } else {
                self.declined_bytes = self.declined_bytes.saturating_add(content.len);
                // The published refusal makes every node choose the same next owner.
                claims[self.own].stance = KeepStance::Declines;
                owners = self.layout.owners(content, self.conditions, claims);
            }
        }

        let action = match (by_rule || owners.contains(&self.own), local) {
            (true, LocalCopy::Complete) => PlacementAction::Keep,
            (true, _) => PlacementAction::Fetch,
            (false, LocalCopy::Absent | LocalCopy::Arriving) => PlacementAction::Ignore,
            (false, _) => self.plan_drop(content, &owners, claims),
        };
        debug_assert!(
            owners
                .iter()
                .all(|at| !self.layout.nodes()[*at].is_draining),
            "a draining node owns nothing"
        );
        (action, owners)
    }

    fn plan_drop(
        &self,
        content: &PlacedContent<'_>,
        owners: &[usize],
        claims: &[CopyClaim],
    ) -> PlacementAction {
        // A drop never takes the content below either of the two numbers.
        let promises = self.promises_min.max(content.copies.into());
        // Only owners are asked if there are enough, so the remaining copies are in distinct zones.
        let may_ask = |at: &usize| owners.contains(at) || owners.len() < promises as usize;
        let peers: Vec<NodeId> = (0..claims.len())
            .filter(|at| *at != self.own && claims[*at].is_held)
            .filter(|at| self.conditions[*at].is_connected)
            .filter(may_ask)
            .map(|at| self.layout.nodes()[at].id)
            .collect();
        if peers.len() < promises as usize {
            PlacementAction::AwaitOwners
        } else {
            debug_assert!(!owners.contains(&self.own), "an owner keeps its copy");
            PlacementAction::Drop { promises, peers }
        }
    }
}
