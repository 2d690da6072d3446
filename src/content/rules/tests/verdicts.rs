//! Tests of the verdict on an item.

use cellfs_base::config::KeepPolicy;

use super::share_node;
use crate::promises::DropTerms;
use crate::rules::claims::{CopyClaim, KeepStance};
use crate::rules::layout::{CellLayout, LayoutNode, StorageRole};
use crate::rules::plan::PlacementPass;
use crate::rules::verdict::{ContentVerdict, ItemAssignment, KeepBasis, LocalCopy};
use crate::rules::{NodeCondition, PlacedContent, SLOTS};

const POLICIES: [KeepPolicy; 5] = [
    KeepPolicy::Share,
    KeepPolicy::All,
    KeepPolicy::Pinned,
    KeepPolicy::Tagged,
    KeepPolicy::None,
];
const STANCES: [KeepStance; 3] = [KeepStance::Declines, KeepStance::Neutral, KeepStance::Keeps];

fn basis(keep: KeepPolicy) -> KeepBasis {
    KeepBasis {
        keep,
        ..KeepBasis::default()
    }
}

#[test]
fn the_verdict_follows_the_rules_then_the_number_then_the_disk() {
    use ContentVerdict::{Fetch, HandOver, Ignore, Keep};
    use ItemAssignment::{Everyone, Others, ThisNode};
    use KeepStance::{Declines, Keeps, Neutral};
    use LocalCopy::{Absent, Arriving, Complete, Damaged};

    let share = basis(KeepPolicy::Share);
    let pinned = basis(KeepPolicy::Pinned);
    let draining = KeepBasis {
        is_draining: true,
        ..basis(KeepPolicy::None)
    };
    let terms = || {
        Some(DropTerms {
            promises: 1,
            peers: vec![share_node(1, 1).id],
            counts_for_number: true,
        })
    };
    let cases = [
        (share, Neutral, Everyone, Absent, Fetch),
        (share, Neutral, Everyone, Damaged, Fetch),
        (share, Neutral, Everyone, Complete, Keep),
        (share, Declines, Everyone, Absent, Ignore),
        (
            share,
            Declines,
            Everyone,
            Complete,
            ContentVerdict::Drop(None),
        ),
        (pinned, Neutral, Everyone, Absent, Ignore),
        (
            pinned,
            Neutral,
            Everyone,
            Damaged,
            ContentVerdict::Drop(None),
        ),
        (pinned, Keeps, Everyone, Arriving, Fetch),
        (draining, Neutral, Everyone, Complete, HandOver),
        (share, Neutral, ThisNode, Absent, Fetch),
        (share, Neutral, ThisNode, Complete, Keep),
        (share, Neutral, Others(None), Arriving, Ignore),
        (share, Neutral, Others(None), Complete, HandOver),
        (
            share,
            Neutral,
            Others(terms()),
            Complete,
            ContentVerdict::Drop(terms()),
        ),
        (share, Keeps, Others(terms()), Complete, Keep),
        (
            draining,
            Neutral,
            Others(terms()),
            Damaged,
            ContentVerdict::Drop(terms()),
        ),
    ];
    for (row, (basis, stance, assignment, local, expected)) in cases.into_iter().enumerate() {
        assert_eq!(
            basis.judge(stance, assignment, local),
            expected,
            "row {row}"
        );
    }
}

#[test]
fn only_share_and_all_want_unnamed_content_and_the_old_versions_of_a_pinned_file() {
    let expected = [true, true, false, false, false];
    assert_eq!(
        POLICIES.map(|keep| basis(keep).wants_by_default()),
        expected
    );
    let wants_old_version = |keep| {
        let stance = basis(keep).stance_on_old_version(KeepStance::Keeps);
        basis(keep).wants(stance, &ItemAssignment::Everyone)
    };
    assert_eq!(POLICIES.map(wants_old_version), expected);
}

fn pick<T: Copy>(rng: &mut fastrand::Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

#[test]
fn no_verdict_lets_a_copy_go_that_must_stay() {
    use LocalCopy::{Absent, Arriving, Complete, Damaged};
    use StorageRole::{All, Share, Tagged, Voluntary};

    let mut drop_count = 0;
    for seed in 0..5000 {
        let rng = &mut fastrand::Rng::with_seed(seed);
        let mut nodes = Vec::new();
        let mut conditions = Vec::new();
        let mut claims = Vec::new();
        for number in 0..rng.u64(1..7) {
            nodes.push(LayoutNode {
                role: pick(rng, &[Share, Share, Share, All, Tagged, Voluntary]),
                is_draining: rng.u8(..8) == 0,
                ..share_node(number, rng.u64(1..9))
            });
            conditions.push(NodeCondition {
                is_connected: rng.u8(..5) > 0,
                is_lost: rng.u8(..8) == 0,
                is_full: rng.u8(..8) == 0,
                is_excluded: rng.u8(..8) == 0,
            });
            claims.push(CopyClaim {
                is_held: rng.u8(..4) > 0,
                stance: pick(rng, &STANCES),
            });
        }
        let layout = CellLayout::new(nodes);
        let content = PlacedContent {
            slot: rng.u16(..SLOTS),
            len: 100,
            copies: rng.u8(1..4),
            tags: &[],
        };
        let mut pass = PlacementPass {
            basis: basis(pick(rng, &POLICIES)),
            layout: &layout,
            conditions: &conditions,
            own: 0,
            promises_min: rng.u32(1..3),
            room: rng.u64(..200),
            declined_bytes: 0,
        };
        let local = pick(rng, &[Absent, Arriving, Damaged, Complete]);
        let is_pinned = claims[0].stance == KeepStance::Keeps;

        let (verdict, owners) = pass.plan(&content, local, &mut claims);
        let must_stay = is_pinned || owners.contains(&0);
        let stays = matches!(verdict, ContentVerdict::Fetch | ContentVerdict::Keep);
        assert_eq!(stays, must_stay, "seed {seed}");
        assert_eq!(
            verdict == ContentVerdict::Keep,
            must_stay && local == Complete,
            "seed {seed}"
        );
        assert!(
            owners.iter().all(|at| !layout.nodes()[*at].is_draining),
            "seed {seed}"
        );
        if let ContentVerdict::Drop(terms) = verdict {
            drop_count += 1;
            let terms = terms.expect("a copy with a number needs the promises of its holders");
            assert!(
                terms.promises >= pass.promises_min.max(content.copies.into()),
                "seed {seed}"
            );
            assert!(terms.peers.len() >= terms.promises as usize, "seed {seed}");
            for peer in terms.peers {
                let at = layout
                    .nodes()
                    .iter()
                    .position(|node| node.id == peer)
                    .unwrap();
                assert!(
                    at != 0 && claims[at].is_held && conditions[at].is_connected,
                    "seed {seed}"
                );
            }
        }
    }
    assert!(drop_count > 20, "only {drop_count} drops were drawn");
}
