//! Concurrent edits, creates and deletes of a file.

use std::collections::BTreeSet;
use std::sync::Mutex;

use cellfs_base::id::Oid;
use cellfs_storage::git::objects::{GitObject, MemoryStore, ObjectError, ObjectKind, ObjectStore};

use super::{assert_listing, listing, start};
use crate::merge::join::join;
use crate::record::RecordStore;
use crate::record::cache::TrieCache;
use crate::test_kit::MergeTestWorld;

#[test]
fn identical_edits_and_creates_do_not_conflict() {
    let (mut w, o) = start(&["+/x=O", "+/y=O"]);
    let a = w.act(1, &[o], 2, &["=/x=v", "+/new=n", "!/y:mode=755"]);
    let b = w.act(2, &[o], 3, &["=/x=v", "+/new=n", "!/y:mode=755"]);
    assert_listing(&mut w, &[a, b], &["/new = n", "/x = v", "/y = O"]);
    // An edit of the entry replaces the two identical versions.
    let c = w.act(3, &[a, b], 4, &["=/x=v2", "=/new=n2"]);
    assert_listing(&mut w, &[c, a, b], &["/new = n2", "/x = v2", "/y = O"]);
}

/// The earlier edit becomes a conflict copy with a content-derived name.
#[test]
fn later_edit_wins_the_name() {
    for (ta, tb) in [(2, 3), (3, 2), (2, 2)] {
        let (mut w, o) = start(&["+/x.txt=O"]);
        let a = w.act(1, &[o], ta, &["=/x.txt=A"]);
        let b = w.act(2, &[o], tb, &["=/x.txt=B"]);
        let later_a = ["/x.conflict-1f7a7b45.txt = B, copy of x.txt", "/x.txt = A"];
        let later_b = ["/x.conflict-f6787c85.txt = A, copy of x.txt", "/x.txt = B"];
        // On equal times the larger branch id wins.
        let expected = if ta > tb { later_a } else { later_b };
        assert_listing(&mut w, &[a, b], &expected);
    }
}

#[test]
fn identical_losing_edits_share_a_copy() {
    let (mut w, o) = start(&["+/x=O"]);
    let a = w.act(1, &[o], 2, &["=/x=A"]);
    let b = w.act(2, &[o], 3, &["=/x=B"]);
    let c = w.act(3, &[o], 4, &["=/x=A"]);
    let d = w.act(4, &[o], 5, &["=/x=D"]);
    assert_listing(
        &mut w,
        &[a, b, c, d],
        &[
            "/x = D",
            "/x.conflict-1f7a7b45 = B, copy of x",
            "/x.conflict-f6787c85 = A, copy of x",
        ],
    );
}

#[test]
fn edits_of_different_lines_merge() {
    let (mut w, o) = start(&["+/x=1\n2\n3\n4\n5\n"]);
    let a = w.act(1, &[o], 2, &["=/x=1a\n2\n3\n4\n5\n"]);
    let b = w.act(2, &[o], 3, &["=/x=1\n2\n3\n4\n5b\n"]);
    assert_listing(&mut w, &[a, b], &["/x = 1a\n2\n3\n4\n5b\n"]);
    // A third, conflicting edit undoes the merge and makes the three versions visible.
    let c = w.act(3, &[o], 4, &["=/x=1c\n2\n3\n4\n5\n"]);
    let three = [
        "/x = 1c\n2\n3\n4\n5\n",
        "/x.conflict-1f06c1b1 = 1\n2\n3\n4\n5b\n, copy of x",
        "/x.conflict-e6ba6299 = 1a\n2\n3\n4\n5\n, copy of x",
    ];
    assert_listing(&mut w, &[a, b, c], &three);
    // Overwriting the merged text replaces the two source versions.
    let d = w.act(1, &[a, b], 5, &["=/x=done\n"]);
    assert_listing(&mut w, &[a, d], &["/x = done\n"]);
}

#[test]
fn later_create_wins_the_name() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/o=O"]);
        let a = w.act(1, &[o], ta, &["+/x=A"]);
        let b = w.act(2, &[o], tb, &["+/x=B"]);
        let later_a = ["/o = O", "/x = A", "/x.conflict-1f7a7b45 = B, copy of x"];
        let later_b = ["/o = O", "/x = B", "/x.conflict-f6787c85 = A, copy of x"];
        assert_listing(&mut w, &[a, b], if ta > tb { &later_a } else { &later_b });
    }
}

/// New files have no merge base.
#[test]
fn concurrent_creates_are_never_text_merged() {
    let (mut w, o) = start(&["+/other=O"]);
    let a = w.act(1, &[o], 2, &["+/x=1a\n2\n3\n"]);
    let b = w.act(2, &[o], 3, &["+/x=1\n2\n3b\n"]);
    assert_listing(
        &mut w,
        &[a, b],
        &[
            "/other = O",
            "/x = 1\n2\n3b\n",
            "/x.conflict-211c88fe = 1a\n2\n3\n, copy of x",
        ],
    );
}

/// The edit wins even if the delete is later.
#[test]
fn edit_wins_over_delete() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/x=O"]);
        let a = w.act(1, &[o], ta, &["-/x"]);
        let b = w.act(2, &[o], tb, &["=/x=B"]);
        assert_listing(&mut w, &[a, b], &["/x = B"]);
        // A delete made after seeing the edit succeeds.
        let c = w.act(1, &[a, b], 4, &["-/x"]);
        assert_listing(&mut w, &[c, b], &[]);
    }
}

#[test]
fn delete_removes_only_seen_versions() {
    let (mut w, o) = start(&["+/x=O", "+/y=O"]);
    let a = w.act(1, &[o], 2, &["=/x=A", "=/y=A"]);
    let b = w.act(2, &[o], 3, &["=/x=B"]);
    let c = w.act(3, &[a], 4, &["-/x", "-/y"]);
    assert_listing(&mut w, &[b, c], &["/x = B"]);
}

#[test]
fn concurrent_deletes_remove_the_file() {
    let (mut w, o) = start(&["+/x=O", "+/y=O"]);
    let a = w.act(1, &[o], 2, &["-/x"]);
    let b = w.act(2, &[o], 3, &["-/x"]);
    assert_listing(&mut w, &[a, b], &["/y = O"]);
    // A re-created file survives the concurrent delete.
    let c = w.act(1, &[a], 4, &["+/x=O"]);
    assert_listing(&mut w, &[c, b], &["/x = O", "/y = O"]);
}

#[test]
fn unaware_head_does_not_revive_a_deleted_file() {
    // Varying the time changes the commit ids and thus the order of the heads.
    for time in 3..15 {
        let (mut w, o) = start(&["+/o=O"]);
        let made = w.act(1, &[o], 2, &["+/x=X"]);
        let gone = w.act(2, &[made], time, &["-/x"]);
        let kept = w.act(3, &[made], time, &["+/k=K"]);
        let unaware = w.act(4, &[o], time, &["+/u=U"]);
        let expected = ["/k = K", "/o = O", "/u = U"];
        assert_listing(&mut w, &[gone, kept, unaware], &expected);
    }
}

/// Appends touch the same position, like two edits of the same line.
#[test]
fn appends_conflict_unless_merged_by_union() {
    let (mut w, o) = start(&["+/x=1\n"]);
    let a = w.act(1, &[o], 2, &["=/x=1\na\n"]);
    let b = w.act(2, &[o], 3, &["=/x=1\nb\n"]);
    let expected = ["/x = 1\nb\n", "/x.conflict-a8b02fba = 1\na\n, copy of x"];
    assert_listing(&mut w, &[a, b], &expected);
    let (mut w, o) = start(&["+/x=1\n", "+/.gitattributes=x merge=union\n"]);
    let a = w.act(1, &[o], 2, &["=/x=1\na\n"]);
    let b = w.act(2, &[o], 3, &["=/x=1\nb\n"]);
    let c = w.act(3, &[o], 4, &["=/x=1\nc\n"]);
    let expected = ["/.gitattributes = x merge=union\n", "/x = 1\na\nb\nc\n"];
    assert_listing(&mut w, &[a, b, c], &expected);
}

/// A version covers the whole file, so byte ranges of different versions never mix.
#[test]
fn write_and_truncation_conflict() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/x=0123456789"]);
        let a = w.act(1, &[o], ta, &["=/x=01234"]);
        let b = w.act(2, &[o], tb, &["=/x=0123456789abc"]);
        let short = [
            "/x = 01234",
            "/x.conflict-7297d469 = 0123456789abc, copy of x",
        ];
        let long = [
            "/x = 0123456789abc",
            "/x.conflict-e6241b38 = 01234, copy of x",
        ];
        assert_listing(&mut w, &[a, b], if ta > tb { &short } else { &long });
        let c = w.act(3, &[o], 4, &["=/x="]);
        let empty = ["/x = ", "/x.conflict-e6241b38 = 01234, copy of x"];
        assert_listing(&mut w, &[a, c], &empty);
    }

    // Truncating a text at a line boundary is an ordinary line edit.
    let (mut w, o) = start(&["+/x=1\n2\n3\n4\n5\n"]);
    let a = w.act(1, &[o], 2, &["=/x=1\n2\n3\n"]);
    let b = w.act(2, &[o], 3, &["=/x=1b\n2\n3\n4\n5\n"]);
    assert_listing(&mut w, &[a, b], &["/x = 1b\n2\n3\n"]);
}

/// Two nodes resolve the same conflict differently. The resolutions replace the original edits.
#[test]
fn different_resolutions_conflict() {
    let (mut w, o) = start(&["+/x=O"]);
    let a = w.act(1, &[o], 2, &["=/x=A"]);
    let b = w.act(2, &[o], 3, &["=/x=B"]);
    let copy = "/x.conflict-f6787c85";
    let c = w.act(3, &[a, b], 4, &["=/x=C", &format!("-{copy}")]);
    let d = w.act(4, &[a, b], 5, &["=/x=D", &format!("-{copy}")]);
    let expected = ["/x = D", "/x.conflict-136d02c9 = C, copy of x"];
    assert_listing(&mut w, &[c, d], &expected);
    // Choosing the copy wins over merely deleting the copy.
    let c = w.act(3, &[a, b], 4, &[&format!("{copy}>/x")]);
    let d = w.act(4, &[a, b], 5, &[&format!("-{copy}")]);
    assert_listing(&mut w, &[c, d], &["/x = A"]);
    // Identical resolutions do not conflict.
    let d = w.act(4, &[a, b], 5, &[&format!("{copy}>/x")]);
    assert_listing(&mut w, &[c, d], &["/x = A"]);
}

#[test]
fn criss_cross_merge_uses_the_merged_base() {
    let (mut w, o) = start(&["+/x=1\n2\n3\n4\n5\n6\n7\n"]);
    let a = w.act(1, &[o], 2, &["=/x=1a\n2\n3\n4\n5\n6\n7\n"]);
    let b = w.act(2, &[o], 3, &["=/x=1\n2\n3\n4\n5\n6\n7b\n"]);
    let c = w.act(3, &[a, b], 4, &["=/x=1a\n2\n3c\n4\n5\n6\n7b\n"]);
    let d = w.act(4, &[b, a], 5, &["=/x=1a\n2\n3\n4\n5d\n6\n7b\n"]);
    assert_listing(&mut w, &[c, d], &["/x = 1a\n2\n3c\n4\n5d\n6\n7b\n"]);
    // A revert of the first edit is preserved.
    let e = w.act(3, &[a, b], 6, &["=/x=1\n2\n3\n4\n5\n6\n7b\n"]);
    assert_listing(&mut w, &[e, d], &["/x = 1\n2\n3\n4\n5d\n6\n7b\n"]);
    // An edit based on the merge, and an edit based on a single side.
    let f = w.act(1, &[a], 7, &["=/x=1a\n2\n3f\n4\n5\n6\n7\n"]);
    assert_listing(&mut w, &[f, d], &["/x = 1a\n2\n3f\n4\n5d\n6\n7b\n"]);
}

/// An object store hiding a chosen object and logging reads.
struct StoreWithMissingObject<'a> {
    objs: &'a MemoryStore,
    lacks: Option<Oid>,
    asked: Mutex<BTreeSet<Oid>>,
}

impl ObjectStore for StoreWithMissingObject<'_> {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        if self.lacks == Some(*id) {
            return Ok(None);
        }
        let found = self.objs.find(id)?;
        if found.is_some() {
            self.asked.lock().expect("whole").insert(*id);
        }
        Ok(found)
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        self.objs.put(kind, data)
    }
}

/// A missing input must fail the merge instead of producing a different or unreadable view.
#[test]
fn merge_fails_if_any_needed_object_is_missing() {
    let attributes = "+/.gitattributes=t merge=union\n";
    let (mut w, o) = start(&["+/x=O", "+/t=1\n2\n", attributes, "^/d"]);
    let o = w.act(0, &[o], 2, &["+/d/y=O"]);
    let a = w.act(1, &[o], 3, &["=/x=A", "=/t=1a\n2\n", "/d>/e"]);
    let b = w.act(2, &[o], 4, &["=/x=B", "=/t=1b\n2\n", "-/d"]);
    let heads = w.heads(&[a, b]);
    let merge = |w: &MergeTestWorld, lacks| {
        let objs = StoreWithMissingObject {
            objs: &w.objs,
            lacks,
            asked: Mutex::default(),
        };
        let cache = TrieCache::default();
        let state = join(RecordStore::new(&objs, &cache), w, &heads);
        (state, objs.asked.into_inner().expect("whole"))
    };
    let (whole, asked) = merge(&w, None);
    let whole = whole.expect("joins");
    assert!(asked.len() > 10);
    for id in asked {
        assert!(merge(&w, Some(id)).0.is_err(), "{id} was not missed");
    }

    let expected = [
        "/.gitattributes = t merge=union\n",
        "/e/",
        "/t = 1a\n1b\n2\n",
        "/x = B",
        "/x.conflict-f6787c85 = A, copy of x",
    ];
    assert_eq!(listing(&w, &whole), expected);
}
