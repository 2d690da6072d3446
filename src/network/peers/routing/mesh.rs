//! The shape of a cell: which links a node keeps, and which members the gossiped links lead to. Pure.
//!
//! A large cell orders the members on several rings, each ring by a different hash, and links the neighbours on each
//! ring. A new member thus moves only one link per ring, and a few links connect any two members.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::NodeId;
use cellfs_gossip::hash::hash_numbers;
use data_encoding::BASE64URL_NOPAD;

use super::route::{HOP_BYTES, HopId, parse_hops};
use crate::peers::spreading::gossip::STATE_VALUE_BYTES_MAX;

/// If 30 % of the members fail at once, one member in 15,000 loses the links on all rings.
const RINGS: u64 = 4;
/// The most members that one gossiped value can list.
const LISTED_MAX: usize = (STATE_VALUE_BYTES_MAX - 2) * 3 / 4 / HOP_BYTES;

/// The direct links of a member, in gossiped form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LinkList {
    pub(crate) forwards: bool,
    /// Whether `hops` are the members without a link. An inverted list is empty in a full mesh.
    is_inverted: bool,
    hops: BTreeSet<HopId>,
}

impl LinkList {
    /// Takes the shorter of the two lists. If both are too long, some links stay unknown.
    pub(crate) fn new(forwards: bool, linked: Vec<HopId>, unlinked: Vec<HopId>) -> Self {
        let is_inverted = unlinked.len() < linked.len().min(LISTED_MAX);
        let hops = if is_inverted { unlinked } else { linked };
        Self {
            forwards,
            is_inverted,
            hops: hops.into_iter().take(LISTED_MAX).collect(),
        }
    }

    pub(crate) fn encode(&self) -> String {
        let role = if self.forwards { 'f' } else { 'n' };
        let sign = if self.is_inverted { '-' } else { '+' };
        let bytes: Vec<u8> = self.hops.iter().flat_map(|hop| hop.0).collect();
        format!("{role}{sign}{}", BASE64URL_NOPAD.encode(&bytes))
    }

    pub(crate) fn decode(text: &str) -> Option<Self> {
        let (&[role, sign], hops) = text.as_bytes().split_first_chunk()?;
        Some(Self {
            forwards: role == b'f',
            is_inverted: sign == b'-',
            hops: parse_hops(&BASE64URL_NOPAD.decode(hops).ok()?).collect(),
        })
    }

    pub(crate) fn has(&self, member: HopId) -> bool {
        self.hops.contains(&member) != self.is_inverted
    }

    /// Removes the linked members from `members`, and returns the removed members.
    pub(super) fn take_linked(&self, members: &mut BTreeSet<HopId>) -> Vec<HopId> {
        let mut linked: Vec<HopId> = if self.is_inverted {
            members.difference(&self.hops).copied().collect()
        } else {
            self.hops.iter().copied().collect()
        };
        linked.retain(|member| members.remove(member));
        linked
    }
}

/// Returns the neighbours of `me` on all rings, among `candidates`.
pub(crate) fn choose_neighbours(me: NodeId, candidates: &[NodeId]) -> BTreeSet<NodeId> {
    let on_ring = |ring| {
        let place = |node: NodeId| hash_numbers(&[ring, u64::from_le_bytes(HopId::of(node).0)]);
        let ahead = candidates
            .iter()
            .map(|candidate| (place(*candidate).wrapping_sub(place(me)), *candidate));
        [ahead.clone().min(), ahead.max()]
    };
    let nearest = (0..RINGS).flat_map(on_ring).flatten();
    nearest.map(|(_, node)| node).collect()
}

/// Returns up to `count` members, so that successive turns go round all members.
pub(crate) fn take_turn(members: &[NodeId], count: usize, turn: u64) -> Vec<NodeId> {
    let first = turn
        .wrapping_mul(count as u64)
        .checked_rem(members.len() as u64);
    let first = first
        .and_then(|first| usize::try_from(first).ok())
        .unwrap_or(0);
    let from_first = members[first..].iter().chain(&members[..first]);
    from_first.take(count).copied().collect()
}

/// Removes `start` from `unreached`, with every member that gossiped links lead to from there.
///
/// The list of a dead member is outdated, but the links of living members soon stop leading to the dead member.
pub(crate) fn follow_links(
    start: HopId,
    lists: &BTreeMap<HopId, LinkList>,
    unreached: &mut BTreeSet<HopId>,
) {
    let mut open = Vec::from_iter(unreached.take(&start));
    while let Some(member) = open.pop() {
        if let Some(list) = lists.get(&member) {
            open.extend(list.take_linked(unreached));
        }
    }
}

/// Returns the members to which every way from `start` passes `gone`.
pub(super) fn find_cut_off(
    start: HopId,
    gone: HopId,
    lists: &BTreeMap<HopId, LinkList>,
) -> BTreeSet<HopId> {
    let mut unreached_now: BTreeSet<HopId> = lists.keys().copied().collect();
    let mut unreached_then = unreached_now.clone();
    unreached_then.remove(&gone);
    follow_links(start, lists, &mut unreached_now);
    follow_links(start, lists, &mut unreached_then);
    &unreached_then - &unreached_now
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_members(rng: &mut fastrand::Rng, count: usize) -> Vec<NodeId> {
        let make = |_| NodeId(std::array::from_fn(|_| rng.u8(..)));
        (0..count).map(make).collect()
    }

    fn link_all(members: &[NodeId]) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        let choose = |me: &NodeId| {
            let others: Vec<_> = members
                .iter()
                .copied()
                .filter(|member| member != me)
                .collect();
            (*me, choose_neighbours(*me, &others))
        };
        members.iter().map(choose).collect()
    }

    #[test]
    fn both_ends_choose_each_link_and_a_new_member_moves_few() {
        for seed in 0..20 {
            let members = make_members(&mut fastrand::Rng::with_seed(seed), 200);
            let links = link_all(&members);
            let before = link_all(&members[1..]);
            for (member, chosen) in &links {
                assert!((4..=8).contains(&chosen.len()), "seed {seed}");
                assert!(chosen.iter().all(|index| links[index].contains(member)));
            }
            let moved = before
                .iter()
                .filter(|(member, chosen)| links[member] != **chosen);
            assert!(moved.count() <= 8, "seed {seed}");
        }
    }

    #[test]
    fn outdated_lists_of_dead_members_make_nobody_reachable() {
        for seed in 0..20 {
            let members = make_members(&mut fastrand::Rng::with_seed(seed), 200);
            let (dead, living) = members.split_at(60);
            let mut links = link_all(&members);
            links.extend(link_all(living));
            let hops = |nodes: &[NodeId]| nodes.iter().copied().map(HopId::of).collect::<Vec<_>>();
            let gossip = |(member, chosen): (&NodeId, &BTreeSet<NodeId>)| {
                let (linked, unlinked): (Vec<_>, Vec<_>) =
                    members.iter().partition(|member| chosen.contains(member));
                let text = LinkList::new(true, hops(&linked), hops(&unlinked)).encode();
                (HopId::of(*member), LinkList::decode(&text).unwrap())
            };
            let lists = links.iter().map(gossip).collect();
            let mut unreached = BTreeSet::from_iter(hops(&members));
            follow_links(HopId::of(living[0]), &lists, &mut unreached);
            assert_eq!(unreached, BTreeSet::from_iter(hops(dead)), "seed {seed}");
        }
    }

    #[test]
    fn turns_are_bounded_and_leave_nobody_out() {
        for count in [0, 3, 4, 41, 200] {
            let members = make_members(&mut fastrand::Rng::with_seed(1), count);
            let turns = (77..)
                .take(count.div_ceil(4))
                .map(|round| take_turn(&members, 4, round));
            let turns: Vec<_> = turns.collect();
            assert!(turns.iter().all(|turn| turn.len() == count.min(4)));
            assert_eq!(BTreeSet::from_iter(turns.concat()).len(), count);
            assert!(take_turn(&members, 4, u64::MAX).len() <= 4);
        }
    }

    #[test]
    fn a_list_fits_a_value_and_claims_no_false_link() {
        let members = make_members(&mut fastrand::Rng::with_seed(1), 1000);
        let members: Vec<_> = members.into_iter().map(HopId::of).collect();
        for count in [0, 8, 383, 500, 700, 1000] {
            let (linked, unlinked) = members.split_at(count);
            let text = LinkList::new(false, linked.into(), unlinked.into()).encode();
            let list = LinkList::decode(&text).unwrap();
            assert!(text.len() <= STATE_VALUE_BYTES_MAX && !list.forwards);
            assert!(!unlinked.iter().any(|hop| list.has(*hop)));
            assert_eq!(linked.iter().all(|hop| list.has(*hop)), count != 500);
        }
        assert!(["", "f", "f+!", "é+é"].map(LinkList::decode) == [None, None, None, None]);
    }
}
