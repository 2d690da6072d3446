//! Tests for placement: properties of the layout, and a simulation with random faults.
//!
//! `CELLFS_TEST_PLACEMENT_SEEDS` sets the number of simulated seeds, 150 by default.

mod balance;
mod world;

use cellfs_base::id::NodeId;

use super::claims::{ClaimLog, ClaimMap, ContentKey, CopyClaim, MemberClaims};
use super::layout::{LayoutNode, StorageRole};
use super::mix;
use world::{PlacementMutant, simulate};

fn share_node(number: u64, weight: u64) -> LayoutNode {
    LayoutNode {
        id: NodeId(blake3::hash(&number.to_le_bytes()).into()),
        role: StorageRole::Share,
        weight,
        zone: None,
        machine: number.to_string(),
        tags: Vec::new(),
        is_draining: false,
    }
}

fn content_key(number: u64) -> ContentKey {
    let mut sha256 = [0; 32];
    sha256[..8].copy_from_slice(&mix(number).to_be_bytes());
    ContentKey::new(&[0; 32], &sha256)
}

#[test]
fn bad_luck_changes_nothing() {
    let seeds =
        std::env::var("CELLFS_TEST_PLACEMENT_SEEDS").map_or(150, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        if let Err(why) = simulate(seed, None) {
            panic!("seed {seed}: {why}");
        }
    }
}

#[test]
fn the_checks_catch_every_mutant() {
    // The search for each mutant starts at a seed that is known to catch the mutant.
    for (mutant, expected, first_seed) in [
        (PlacementMutant::TrustsClaims, "a drop left", 2),
        (PlacementMutant::OnePromiseLess, "a drop left", 18),
        (PlacementMutant::PromisesUnread, "a drop left", 7),
        (PlacementMutant::HealsAtOnce, "a short absence", 0),
        (PlacementMutant::NeverHeals, "too few copies", 1),
        (PlacementMutant::IgnoresReserve, "beyond its reserve", 0),
        (PlacementMutant::HidesDeclines, "too few copies", 60),
        (PlacementMutant::KeepsSurplus, "surplus", 1),
        (PlacementMutant::IgnoresZones, "zones", 12),
        (PlacementMutant::IgnoresDrain, "draining", 810),
    ] {
        let is_caught =
            |seed| simulate(seed, Some(mutant)).is_err_and(|why| why.contains(expected));
        let mut seeds = first_seed..first_seed + 1000;
        assert!(seeds.any(is_caught), "{mutant:?} survives");
    }
}

#[test]
fn a_member_sees_old_claims_until_a_new_run_is_complete() {
    let held = CopyClaim {
        is_held: true,
        ..CopyClaim::default()
    };
    let claims =
        |keys: std::ops::Range<u64>| -> ClaimMap { keys.map(|n| (content_key(n), held)).collect() };
    let mut log = ClaimLog::new(1);
    let mut member = MemberClaims::default();
    for start in (0..5000).step_by(500) {
        log.replace(claims(start..start + 600));
        assert!(!member.apply(log.page_after(member.cursor())));
        assert_eq!(member.current(), Some(log.current()));
    }

    let before = member.current();
    let mut restarted = ClaimLog::new(99);
    restarted.replace(claims(10_000..80_000));
    assert!(member.apply(restarted.page_after(member.cursor())));
    assert_eq!(member.current(), before);
    assert!(!member.apply(restarted.page_after(member.cursor())));
    assert_eq!(member.current(), Some(restarted.current()));
}
