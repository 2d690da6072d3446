//! Random orders of answers, checked against the copies that exist, and the spread of owners.

use proptest::prelude::*;

use super::ReplicaState::{Durable, NotKept, Pending, Surplus};
use super::*;

fn nodes(count: u8) -> Vec<NodeId> {
    (0..count).map(|n| NodeId([n; 32])).collect()
}

fn any_level() -> impl Strategy<Value = ConsistencyLevel> {
    prop_oneof![
        (1..6_u16).prop_map(ConsistencyLevel::Count),
        Just(ConsistencyLevel::Quorum),
        Just(ConsistencyLevel::All),
    ]
}

proptest! {
    /// Each step lets a node store an item, or report what it has. Node 0 keeps everything.
    #[test]
    fn level_is_reached_only_when_enough_keepers_have_every_item(
        level in any_level(),
        keeps in prop::array::uniform5(any::<[bool; 2]>()),
        steps in prop::collection::vec((0..5_usize, 0..2_usize, any::<bool>()), 0..60),
    ) {
        let members = nodes(5);
        let keeps = |node: usize, item: usize| node == 0 || keeps[node][item];
        let mut stored = [[false; 2]; 5];
        let answer = |stored: &[[bool; 2]; 5], node: usize| {
            [0, 1].map(|item| match (keeps(node, item), stored[node][item]) {
                (true, true) => Durable,
                (true, false) => Pending,
                (false, true) => Surplus,
                (false, false) => NotKept,
            })
        };
        let holds = |stored: &[[bool; 2]; 5]| (0..2).all(|item| {
            let keepers = (0..5).filter(|node| keeps(*node, item));
            let copies = keepers.clone().filter(|node| stored[*node][item]).count();
            copies >= level.required(keepers.count())
        });
        let mut tally = ReplicaTally::new(level, &members, 2);
        for (node, item, stores) in steps {
            if stores {
                stored[node][item] = true;
            } else {
                tally.record(members[node], &answer(&stored, node));
            }
            prop_assert!(!tally.is_reached() || holds(&stored));
        }
        for (node, id) in members.iter().enumerate() {
            tally.record(*id, &answer(&stored, node));
        }
        prop_assert_eq!(tally.is_reached(), holds(&stored));
    }
}

#[test]
fn holders_count_only_if_no_node_is_to_keep_the_item() {
    let members = nodes(2);
    let mut tally = ReplicaTally::new(ConsistencyLevel::All, &members, 1);
    tally.record(members[0], &[Surplus]);
    tally.record(NodeId([9; 32]), &[Durable]);
    tally.record(members[1], &[Durable, Durable]);
    assert!(!tally.is_reached() && tally.is_lacking(members[1]));
    tally.record(members[1], &[NotKept]);
    assert!(tally.is_reached());
}

/// Returns a tally of one item that `owners` own, out of three members.
fn tally_with_owners(level: ConsistencyLevel, owners: &[NodeId]) -> ReplicaTally {
    let mut tally = ReplicaTally::new(level, &nodes(3), 1);
    tally.set_expected(owned_by(owners));
    tally
}

fn owned_by(owners: &[NodeId]) -> Vec<ExpectedKeepers> {
    vec![ExpectedKeepers {
        nodes: owners.to_vec(),
        are_owners: true,
    }]
}

fn numbers(tally: &ReplicaTally) -> [usize; 3] {
    let count = tally.count();
    [count.durable, count.keepers, count.required]
}

#[test]
fn the_copy_of_a_writer_that_owns_nothing_satisfies_only_lazy() {
    let members = nodes(3);
    for level in [ConsistencyLevel::Lazy, ConsistencyLevel::Leader] {
        let mut tally = tally_with_owners(level, &members[1..2]);
        tally.record(members[0], &[Surplus]);
        if level == ConsistencyLevel::Leader {
            assert!(!tally.is_reached());
            tally.record(members[1], &[Durable]);
        }
        assert!(tally.is_reached());
        assert_eq!(numbers(&tally), [1, 1, 1], "the silent member owns nothing");
    }
}

#[test]
fn an_owner_that_declines_is_awaited_until_the_layout_replaces_it() {
    let members = nodes(3);
    let mut tally = tally_with_owners(ConsistencyLevel::All, &members[..2]);
    tally.record(members[0], &[Durable]);
    tally.record(members[1], &[NotKept]);
    tally.record(members[2], &[NotKept]);
    assert!(!tally.is_reached() && tally.is_denying(members[1]));
    assert!(tally.could_stand_in(members[2]));
    tally.set_expected(owned_by(&[members[0], members[2]]));
    assert!(!tally.is_lacking(members[1]) && tally.is_lacking(members[2]));
    tally.record(members[2], &[Durable]);
    assert_eq!(numbers(&tally), [2, 2, 2]);
}

#[test]
fn all_awaits_a_member_that_may_have_a_pin_unless_it_is_absent() {
    let members = nodes(3);
    let mut tally = tally_with_owners(ConsistencyLevel::All, &members[..2]);
    tally.record(members[0], &[Durable]);
    tally.record(members[1], &[Durable]);
    assert!(!tally.is_reached());
    tally.record_absence(members[2]);
    assert!(tally.is_reached());
}

#[test]
fn owners_spread_evenly_and_only_the_keys_of_a_lost_node_move() {
    let volume: VolumeName = "cell".parse().unwrap();
    let mut load = BTreeMap::new();
    for key in 0..1000_u32 {
        let ranked = rank_owners(&volume, &key.to_le_bytes(), nodes(5));
        *load.entry(ranked[0]).or_insert(0) += 1;
        let reversed = nodes(4).into_iter().rev().collect();
        let without: Vec<_> = ranked.into_iter().filter(|n| n.0 != [4; 32]).collect();
        assert_eq!(rank_owners(&volume, &key.to_le_bytes(), reversed), without);
    }
    let least = load.values().min().unwrap();
    let most = load.values().max().unwrap();
    assert!(load.len() == 5 && most * 2 < least * 3, "{load:?}");
}
