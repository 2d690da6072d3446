//! Finds out which versions a connected member has.
//!
//! In a large cell, all nodes have this question at about the same time, and a question to every member would link each
//! node to every other. So a node asks its neighbours again and again, and further members only while no content reaches
//! the neighbours. Invariant: a version counts as absent only after all members were asked. Threads: the runtime.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, Oid};
use cellfs_volume::Volume;
use futures::StreamExt;

use super::PromiseService;
use super::wire::CopyStatus;

/// The most files about which the members are asked at once.
const INQUIRIES_AT_ONCE: usize = 8;
/// The pause between two rounds, in units of the cell's gathering time.
const ROUND_GATHERINGS: u32 = 20;
/// Each further round asks this many times as many members without a link.
const GROWTH: usize = 4;

/// Chooses the members without a link that each round asks. Pure.
#[derive(Debug)]
struct WideningInquiry {
    unasked: Vec<NodeId>,
    next_count: usize,
    /// The most bytes that the neighbours have had in any round.
    most_stored: Option<u64>,
}

impl WideningInquiry {
    /// Each node begins at another member, the one after itself.
    fn new(me: NodeId, mut unlinked: Vec<NodeId>) -> Self {
        unlinked.sort_unstable();
        let first = unlinked.partition_point(|member| *member < me);
        unlinked.rotate_left(first);
        Self {
            unasked: unlinked,
            next_count: 1,
            most_stored: None,
        }
    }

    /// Takes the bytes that the neighbours have now, and returns the further members to ask. The first round has none.
    fn next_round(&mut self, stored: u64) -> Vec<NodeId> {
        if Some(stored) > self.most_stored {
            self.most_stored = Some(stored);
            return Vec::new();
        }
        let count = self.next_count.min(self.unasked.len());
        self.next_count = self.next_count.saturating_mul(GROWTH);
        self.unasked.drain(..count).collect()
    }
}

impl PromiseService {
    /// Returns those of `heads` of which one of `members` has all content.
    pub async fn find_obtainable(
        &self,
        volume: &Volume,
        heads: &HashSet<Oid>,
        members: &[NodeId],
    ) -> HashSet<Oid> {
        let on_demand = self.members.peers().map(|peers| peers.list_on_demand());
        let on_demand = on_demand.unwrap_or_default();
        let (unlinked, linked): (Vec<NodeId>, Vec<NodeId>) = members
            .iter()
            .partition(|member| on_demand.contains(member));
        let mut inquiry = WideningInquiry::new(self.members.id(), unlinked);
        let mut absent = heads.clone();
        loop {
            let stored = self.remove_obtainable(volume, &mut absent, &linked).await;
            let further = inquiry.next_round(stored);
            self.remove_obtainable(volume, &mut absent, &further).await;
            if absent.is_empty() || inquiry.unasked.is_empty() {
                return heads - &absent;
            }
            tokio::time::sleep(ROUND_GATHERINGS * self.members.gathering_time()).await;
        }
    }

    /// Removes the heads of which one of `members` has all content. Returns the bytes that they have of the others.
    async fn remove_obtainable(
        &self,
        volume: &Volume,
        heads: &mut HashSet<Oid>,
        members: &[NodeId],
    ) -> u64 {
        let find = |head: Oid| async move {
            let file = (volume.name().clone(), head);
            let stored = AtomicU64::new(0);
            let asked = FanOut::new(members, |member| self.peer_copy_status(*member, &file));
            let is_whole = asked.any(|status| {
                stored.fetch_max(status.map_or(0, |status| status.stored), Ordering::Relaxed);
                status.is_some_and(CopyStatus::is_whole)
            });
            let is_whole = is_whole.await;
            (head, (!is_whole).then(|| stored.into_inner()))
        };
        let answers = futures::stream::iter(Vec::from_iter(heads.iter().copied())).map(find);
        let answers: Vec<_> = answers.buffer_unordered(INQUIRIES_AT_ONCE).collect().await;
        let mut total = 0_u64;
        for (head, partial_bytes) in answers {
            match partial_bytes {
                Some(bytes) => total = total.saturating_add(bytes),
                None => drop(heads.remove(&head)),
            }
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inquiry_widens_only_while_nothing_arrives_and_ends_with_all_members() {
        let others = (0..200)
            .filter(|byte| *byte != 7)
            .map(|byte| NodeId([byte; 32]));
        let mut inquiry = WideningInquiry::new(NodeId([7; 32]), others.collect());
        let rounds = [0, 0, 5, 9, 9, 3, 9, 9].map(|stored| inquiry.next_round(stored));
        assert_eq!(
            rounds.each_ref().map(Vec::len),
            [0, 1, 0, 0, 4, 16, 64, 114]
        );
        assert_eq!(rounds[1], [NodeId([8; 32])]);
        assert_eq!(
            rounds.concat().into_iter().collect::<HashSet<_>>().len(),
            199
        );
    }
}
