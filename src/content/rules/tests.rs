//! Tests of the layout and the claims.

mod balance;
mod verdicts;

use cellfs_base::id::NodeId;

use super::claims::{ClaimLog, ClaimMap, ContentKey, CopyClaim, MemberClaims};
use super::layout::{LayoutNode, StorageRole};
use super::mix;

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
