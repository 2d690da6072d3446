//! Tests of a pass's decisions and of their reports, in a cell of this node and one other.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{NodeId, Oid};
use cellfs_cell::roles::NodeFacts;

use super::facts::{CellSnapshot, MemberSnapshot, VolumePlacement};
use super::planner::{PassOutcome, SlotOrder, VolumePlanner};
use crate::keep::contents::ItemKind::{File, Object, OldVersion};
use crate::keep::contents::{StoredItem, test_item};
use crate::keep::downloads::DownloadQueue;
use crate::rules::NodeCondition;
use crate::rules::claims::{ClaimMap, CopyClaim, KeepStance};
use crate::rules::layout::{CellLayout, LayoutNode, StorageRole};
use crate::rules::plan::PlacementPass;
use crate::rules::tally::PlacementTally;
use crate::rules::verdict::KeepBasis;
use crate::test_kit::TestContentServices;

const OWN: usize = 0;
const OTHER: usize = 1;
const HELD: CopyClaim = CopyClaim {
    is_held: true,
    stance: KeepStance::Neutral,
};
/// Content written at this time or later is new.
const RESHUFFLED_MS: u64 = 1_000_000;

/// Returns two connected nodes without claims. Only `owner` takes a share, so it owns everything.
fn cell(owner: usize) -> CellSnapshot {
    let node = |n: u8| LayoutNode {
        id: NodeId([n; 32]),
        role: if usize::from(n) == owner {
            StorageRole::Share
        } else {
            StorageRole::Voluntary
        },
        weight: 1,
        zone: None,
        machine: n.to_string(),
        tags: Vec::new(),
        is_draining: false,
    };
    let member = |name: &str| MemberSnapshot {
        name: name.to_owned(),
        facts: Some(NodeFacts::default()),
        keeps: String::new(),
        is_read_only: false,
        absent_s: None,
        claims: Some(Arc::default()),
    };
    let connected = NodeCondition {
        is_connected: true,
        ..NodeCondition::default()
    };
    CellSnapshot {
        layout: Arc::new(CellLayout::new(vec![node(0), node(1)])),
        members: vec![member("own"), member("other")],
        conditions: vec![connected; 2],
        own: OWN,
        number: CopyNumber::Count(1),
        heal_after_s: 1800,
    }
}

/// Plans a pass with room for two items. Each item comes with the nodes that hold it. Returns the
/// outcome, and the content that is to be marked.
async fn plan(owner: usize, items: &[(StoredItem, &[usize])]) -> (PassOutcome, Vec<Oid>) {
    let services = TestContentServices::new().await;
    let mut cell = cell(owner);
    let volume = services.cell.open_volume();
    let mut claims = ClaimMap::new();
    for (item, holders) in items {
        if holders.contains(&OWN) {
            volume
                .large
                .mark_retained_unless_cached(item.head.as_slice())
                .unwrap();
        }
        let key = VolumePlacement::new(&cell, volume.name()).key_of(item);
        claims.extend(holders.contains(&OTHER).then_some((key, HELD)));
    }
    cell.members[OTHER].claims = Some(Arc::new(claims));
    let mut outcome = PassOutcome {
        tally: PlacementTally::new(2),
        ..PassOutcome::default()
    };
    let placement = VolumePlacement::new(&cell, volume.name());
    let downloads = DownloadQueue::default();
    let damaged = HashSet::new();
    let mut planner = VolumePlanner {
        volume: &volume,
        placement: &placement,
        pass: PlacementPass {
            basis: KeepBasis::default(),
            layout: &cell.layout,
            conditions: &cell.conditions,
            own: OWN,
            promises_min: 1,
            room: 200,
            declined_bytes: 0,
        },
        downloads: &downloads,
        damaged: &damaged,
        now_ms: RESHUFFLED_MS,
        reshuffled_ms: RESHUFFLED_MS,
        outcome: &mut outcome,
        slots: SlotOrder::default(),
        unmarked: Vec::new(),
    };
    for (item, _) in items {
        planner.plan(item);
    }
    let (_, unmarked) = planner.finish();
    (outcome, unmarked)
}

fn written_now(item: StoredItem) -> StoredItem {
    StoredItem {
        written_ms: RESHUFFLED_MS,
        ..item
    }
}

fn fetched(outcome: &PassOutcome) -> Vec<u8> {
    outcome
        .missing
        .iter()
        .map(|copy| copy.item.sha256[0])
        .collect()
}

fn dropped(outcome: &PassOutcome) -> Vec<u8> {
    outcome
        .surplus
        .iter()
        .map(|copy| copy.head.as_slice()[0])
        .collect()
}

#[tokio::test]
async fn an_owner_fetches_what_fits_and_declines_the_rest() {
    let items = [1, 2, 3].map(|n| (test_item(n, n.into(), Object), &[OTHER][..]));
    let (outcome, _) = plan(OWN, &items).await;
    assert_eq!(
        (fetched(&outcome), outcome.declined_bytes),
        (vec![1, 2], 100)
    );
    let stances: Vec<_> = outcome.claims.values().map(|claim| claim.stance).collect();
    assert_eq!(stances, [KeepStance::Declines]);
}

#[tokio::test]
async fn an_old_version_waits_for_its_file_unless_nobody_has_the_file() {
    let file = test_item(1, 7, File);
    let old = test_item(2, 7, OldVersion);
    let (outcome, _) = plan(OWN, &[(file.clone(), &[OTHER]), (old.clone(), &[OTHER])]).await;
    assert_eq!(fetched(&outcome), [1]);
    let (outcome, _) = plan(OWN, &[(file, &[]), (old, &[OTHER])]).await;
    assert_eq!(fetched(&outcome), [1, 2]);
}

#[tokio::test]
async fn a_surplus_file_stays_until_the_owner_has_its_old_versions() {
    let file = test_item(1, 7, File);
    let old = test_item(2, 7, OldVersion);
    let (outcome, _) = plan(
        OTHER,
        &[(file.clone(), &[OWN, OTHER]), (old.clone(), &[OWN])],
    )
    .await;
    assert!(outcome.surplus.is_empty());
    let (outcome, _) = plan(OTHER, &[(file, &[OWN, OTHER]), (old, &[OWN, OTHER])]).await;
    assert_eq!(dropped(&outcome), [1, 2]);
    let terms = outcome.surplus[0].terms.as_ref().unwrap();
    assert_eq!(terms.peers, [NodeId([1; 32])]);
}

#[tokio::test]
async fn only_a_new_file_stays_in_the_cache_after_its_drop() {
    let items = [
        written_now(test_item(1, 1, File)),
        test_item(2, 2, File),
        written_now(test_item(3, 3, Object)),
    ];
    let (outcome, _) = plan(OTHER, &items.map(|item| (item, &[OWN, OTHER][..]))).await;
    let stays: Vec<_> = outcome
        .surplus
        .iter()
        .map(|copy| copy.stays_cached)
        .collect();
    assert_eq!(stays, [true, false, false]);
}

#[tokio::test]
async fn neither_new_content_nor_an_old_version_without_copies_is_overdue() {
    let items = [
        written_now(test_item(1, 1, File)),
        test_item(2, 2, File),
        test_item(3, 3, OldVersion),
    ];
    let (outcome, unmarked) = plan(OTHER, &items.map(|item| (item, &[][..]))).await;
    assert_eq!((outcome.overdue, outcome.tally.current.under.files), (1, 2));
    assert_eq!((outcome.tally.old.all.files, unmarked.len()), (0, 3));
}

#[tokio::test]
async fn the_status_names_what_is_missing_and_what_moves() {
    let (outcome, _) = plan(
        OTHER,
        &[
            (test_item(1, 1, File), &[OWN]),
            (test_item(2, 2, File), &[]),
        ],
    )
    .await;
    let notes = cell(OTHER).summarize(&outcome.tally).notes;
    let beginnings = [
        "with too few replicas on connected nodes: 1 file (",
        "without a copy on a connected node: 1 file (",
        "still to reach their nodes: 2 copies (",
        "surplus until the other nodes have confirmed their replicas: 1 copy (",
    ];
    assert_eq!(notes.len(), beginnings.len(), "{notes:?}");
    for (note, beginning) in notes.iter().zip(beginnings) {
        assert!(note.starts_with(beginning), "{note}");
    }
}

#[test]
fn an_owner_without_claims_is_not_said_to_lack_its_copy() {
    let mut cell = cell(OTHER);
    let claims = [CopyClaim::default(); 2];
    assert_eq!(
        cell.describe_copies(1, &[OTHER], &claims),
        "0 of 1 copy on connected nodes; assigned to other; still to reach other"
    );
    cell.members[OTHER].claims = None;
    assert_eq!(
        cell.describe_copies(1, &[OTHER], &claims),
        "1 copy, still being counted; assigned to other"
    );
}

#[test]
fn advice_names_a_member_by_id_if_its_name_is_ambiguous() {
    let mut cell = cell(OWN);
    cell.conditions[OTHER].is_lost = true;
    let id = cell.layout.nodes()[OTHER].id.short();
    let own_id = cell.layout.nodes()[OWN].id.short();
    for (name, argument) in [
        ("other", "other"),
        ("own", id.as_str()),
        (own_id.as_str(), id.as_str()),
    ] {
        cell.members[OTHER].name = name.to_owned();
        let notes = cell.summarize(&PlacementTally::new(2)).notes;
        let advice = format!("cellfs node forget {argument}");
        assert!(
            notes.iter().any(|note| note.ends_with(&advice)),
            "{notes:?}"
        );
    }
}
