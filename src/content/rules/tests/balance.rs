//! Balance, movement, zones and tags of the layout.

use std::collections::BTreeSet;

use cellfs_base::id::NodeId;

use super::share_node;
use crate::rules::claims::{CopyClaim, KeepStance};
use crate::rules::layout::{CellLayout, LayoutNode, StorageRole};
use crate::rules::{NodeCondition, PlacedContent, SLOTS, object_slot, slot_of};

/// Returns the owners of every slot.
fn assign(
    nodes: &[LayoutNode],
    copies: u8,
    tags: &[String],
    claims: &[CopyClaim],
) -> Vec<Vec<NodeId>> {
    let layout = CellLayout::new(nodes.to_vec());
    let conditions = vec![NodeCondition::default(); nodes.len()];
    let claims: Vec<_> = (0..nodes.len())
        .map(|at| claims.get(at).copied().unwrap_or_default())
        .collect();
    let owners = |slot| {
        let content = PlacedContent {
            slot,
            len: 1,
            copies,
            tags,
        };
        let owners = layout.owners(&content, &conditions, &claims);
        owners.into_iter().map(|at| nodes[at].id).collect()
    };
    (0..SLOTS).map(owners).collect()
}

fn with_weights(weights: &[u64]) -> Vec<LayoutNode> {
    (0..)
        .zip(weights)
        .map(|(number, weight)| share_node(number, weight << 40))
        .collect()
}

#[test]
fn new_nodes_get_their_weight_and_nothing_else_moves() {
    for (weights, old, copies) in [
        (&[1, 1, 1, 1][..], 3, 3),
        (&[1, 1, 1, 1, 1, 1, 1], 5, 3),
        (&[1, 1, 1, 1, 1, 2, 2], 5, 3),
        (&[1, 2, 3, 2, 1, 2, 3], 5, 3),
        (&[1, 2, 4, 2], 3, 1),
        (&[1, 2, 2, 1, 3], 4, 2),
    ] {
        let nodes = with_weights(weights);
        let before = assign(&nodes[..old], copies, &[], &[]);
        let after = assign(&nodes, copies, &[], &[]);
        for (before, after) in before.iter().zip(&after) {
            assert_eq!(BTreeSet::from_iter(after).len(), usize::from(copies));
            let is_old = |id: &&NodeId| nodes[..old].iter().any(|node| node.id == **id);
            assert!(after.iter().filter(is_old).all(|id| before.contains(id)));
        }
        for (node, weight) in nodes.iter().zip(weights) {
            let load = after
                .iter()
                .filter(|owners| owners.contains(&node.id))
                .count() as f64;
            let fair = f64::from(SLOTS) * f64::from(copies) * *weight as f64
                / weights.iter().sum::<u64>() as f64;
            assert!(
                (load / fair - 1.0).abs() < 0.1,
                "{weights:?}: {load} for {fair}"
            );
        }
    }
}

#[test]
fn zones_also_count_on_a_single_machine() {
    let mut nodes = with_weights(&[1; 3]);
    for (node, zone) in nodes.iter_mut().zip(["a", "a", "b"]) {
        node.zone = Some(zone.to_owned());
        node.machine = "one".to_owned();
    }
    let all = assign(&nodes, 2, &[], &[]);
    assert!(all.iter().all(|owners| owners.contains(&nodes[2].id)));
}

#[test]
fn copies_go_to_distinct_zones_then_to_distinct_machines() {
    let mut nodes = with_weights(&[1; 6]);
    for (node, (zone, machine)) in
        nodes
            .iter_mut()
            .zip([("a", 1), ("a", 1), ("a", 1), ("a", 2), ("b", 3), ("b", 3)])
    {
        node.zone = Some(zone.to_owned());
        node.machine = machine.to_string();
    }
    for (copies, zones, machines) in [(2, 2, 2), (3, 2, 3), (4, 2, 3), (9, 2, 3)] {
        for owners in assign(&nodes, copies, &[], &[]) {
            let owning = nodes.iter().filter(|node| owners.contains(&node.id));
            assert_eq!(owning.clone().count(), usize::from(copies).min(6));
            assert_eq!(
                BTreeSet::from_iter(owning.clone().map(|node| &node.zone)).len(),
                zones
            );
            assert_eq!(
                BTreeSet::from_iter(owning.map(|node| &node.machine)).len(),
                machines
            );
        }
    }
    let expected = assign(&nodes, 3, &[], &[]);
    nodes.reverse();
    assert_eq!(assign(&nodes, 3, &[], &[]), expected);
}

#[test]
fn nodes_with_rules_of_their_own_count_and_tags_rank_first() {
    let mut nodes = with_weights(&[1; 7]);
    let tags = ["berlin".to_owned()];
    nodes[0].role = StorageRole::Voluntary;
    nodes[1].role = StorageRole::All;
    nodes[2].role = StorageRole::Tagged;
    nodes[2].tags = tags.to_vec();
    nodes[5].tags = tags.to_vec();
    let pin = CopyClaim {
        is_held: true,
        stance: KeepStance::Keeps,
    };
    let ids = |positions: &[usize]| positions.iter().map(|at| nodes[*at].id).collect::<Vec<_>>();
    assert!(
        assign(&nodes, 3, &tags, &[])
            .iter()
            .all(|owners| *owners == ids(&[1, 2, 5]))
    );
    assert!(
        assign(&nodes, 2, &[], &[pin])
            .iter()
            .all(|owners| *owners == ids(&[0, 1]))
    );
    let has_no_volunteer = |owners: &Vec<NodeId>| {
        owners.len() == 3 && !owners.contains(&nodes[0].id) && !owners.contains(&nodes[2].id)
    };
    assert!(assign(&nodes, 3, &[], &[]).iter().all(has_no_volunteer));
}

/// A release that computed other owners would move all data, and would disagree with older nodes.
#[test]
fn slots_and_owners_never_change() {
    let owners = assign(&with_weights(&[1, 2, 3, 2, 1]), 3, &[], &[]);
    let digest = blake3::hash(
        &owners
            .iter()
            .flatten()
            .flat_map(|id| id.0)
            .collect::<Vec<u8>>(),
    );
    assert_eq!(
        (slot_of(1, 2), object_slot(&[7; 32]), &digest.to_hex()[..16]),
        (1643, 3302, "90459a3a10170e71")
    );
}
