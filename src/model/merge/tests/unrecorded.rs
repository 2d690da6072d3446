//! Tests content commits arriving before the matching records.

use cellfs_base::id::Oid;

use crate::record::commit::{UnrecordedCommit, join_unrecorded};
use crate::test_kit::MergeTestWorld;

/// Builds a commit writing `/p=v1`, and a commit writing `/p=v1 and more` that knows the first
/// commit by content only.
fn bridged(claim: Oid) -> (MergeTestWorld, usize, usize) {
    let mut w = MergeTestWorld::default();
    let o = w.act(0, &[], 1, &["+/p=O", "^/d"]);
    w.content = Some(Oid::from([7; 20]));
    let a = w.act(1, &[o], 3, &["=/p=v1", "^/e"]);
    w.content = None;
    let b = w.act(2, &[o], 4, &["=/p=v1 and more"]);
    w.heads[b].unrecorded = vec![UnrecordedCommit {
        dot: w.heads[a].stamp.dot(),
        content: claim,
    }];
    (w, a, b)
}

#[test]
fn late_records_add_no_duplicates_and_keep_directories() {
    let (w, a, b) = bridged(Oid::from([7; 20]));
    for heads in [[a, b], [b, a]] {
        let disk = w.disk(&heads);
        assert_eq!(disk["/p"], "v1 and more");
        let paths: Vec<&str> = disk.keys().map(String::as_str).collect();
        assert_eq!(paths, ["/d", "/e", "/p"]);
    }
}

#[test]
fn unconfirmed_content_claim_removes_nothing() {
    let (w, a, b) = bridged(Oid::from([8; 20]));
    let disk = w.disk(&[a, b]);
    assert!(disk.values().any(|t| t == "v1"), "{disk:?}");
    assert!(disk.values().any(|t| t == "v1 and more"), "{disk:?}");
}

#[test]
fn seen_commits_leave_the_unrecorded_list() {
    let (w, a, b) = bridged(Oid::from([7; 20]));
    let list = w.heads[b].unrecorded.clone();
    let both = [list.as_slice(), &list];
    assert_eq!(join_unrecorded(both, &w.heads[b].seen), list);
    assert_eq!(join_unrecorded(both, &w.heads[a].seen), []);
}
