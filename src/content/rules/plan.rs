//! Applies the layout to each piece of content that has a number of copies, within the room on the disk.

use cellfs_base::id::NodeId;

use super::claims::{CopyClaim, KeepStance};
use super::layout::CellLayout;
use super::verdict::{ContentVerdict, ItemAssignment, KeepBasis, LocalCopy};
use super::{NodeCondition, PlacedContent};
use crate::promises::DropTerms;

/// One pass of a node over the content of a volume. The order of the content decides what fits on the disk.
#[derive(Debug)]
pub(crate) struct PlacementPass<'a> {
    pub(crate) basis: KeepBasis,
    pub(crate) layout: &'a CellLayout,
    /// The condition of each node of the layout.
    pub(crate) conditions: &'a [NodeCondition],
    /// The position of the planning node.
    pub(crate) own: usize,
    /// The value of `--copies-before-drop`.
    pub(crate) promises_min: u32,
    /// The bytes that new copies may still take.
    pub(crate) room: u64,
    /// The bytes of the copies that were declined for lack of room.
    pub(crate) declined_bytes: u64,
}

impl PlacementPass<'_> {
    /// Returns the verdict and the owners. `claims` has the claim of each node; the planning node's
    /// entry must have its stance, and is updated to the claim that the node is to publish.
    pub(crate) fn plan(
        &mut self,
        content: &PlacedContent<'_>,
        local: LocalCopy,
        claims: &mut [CopyClaim],
    ) -> (ContentVerdict, Vec<usize>) {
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

        let assignment = match local {
            _ if owners.contains(&self.own) => ItemAssignment::ThisNode,
            LocalCopy::Absent | LocalCopy::Arriving => ItemAssignment::Others(None),
            _ => ItemAssignment::Others(self.find_drop_terms(content, &owners, claims)),
        };
        let verdict = self.basis.judge(claims[self.own].stance, assignment, local);
        (verdict, owners)
    }

    /// Returns `None` while too few other nodes hold the content.
    fn find_drop_terms(
        &self,
        content: &PlacedContent<'_>,
        owners: &[usize],
        claims: &[CopyClaim],
    ) -> Option<DropTerms> {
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
        (peers.len() >= promises as usize).then_some(DropTerms {
            promises,
            peers,
            counts_for_number: true,
        })
    }
}
