//! Renames, similar names and hard links. See also `tests::links`.

use cellfs_base::id::FileId;

use super::{assert_listing, id, start};
use crate::record::change::RecordChange;
use crate::test_kit::name;

#[test]
fn edit_follows_a_rename() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/x=O"]);
        let a = w.act(1, &[o], ta, &["/x>/y"]);
        let b = w.act(2, &[o], tb, &["=/x=B"]);
        assert_listing(&mut w, &[a, b], &["/y = B"]);
        assert_eq!(id(&w, &[a, b], "/y"), id(&w, &[o], "/x"));
    }
}

/// Like an edit, a rename counts as work on the file.
#[test]
fn rename_wins_over_delete() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/x=O"]);
        let a = w.act(1, &[o], ta, &["/x>/y"]);
        let b = w.act(2, &[o], tb, &["-/x"]);
        assert_listing(&mut w, &[a, b], &["/y = O"]);
    }
}

/// A deletion can wait for its commit while a merge brings a location that it does not name. A SQLite reader on another
/// node asserts the name of the log, which must not bring an old log back beside a newer database.
#[test]
fn a_late_deletion_spares_a_new_name_but_not_a_repeated_one() {
    for replaces_location in [false, true] {
        for (asserted, expected) in [("x", &[][..]), ("y", &["/y = O"])] {
            let (mut w, o) = start(&["+/x=O"]);
            let seen = w.state(&[o]);
            let file = id(&w, &[o], "/x");
            let record = seen.record(w.src(), file).unwrap().unwrap();
            let mut base = record.location_dots();
            base.retain(|_| replaces_location);
            let assertion = RecordChange::Move {
                id: file,
                base,
                parent: FileId::ROOT,
                name: name(asserted),
                prev: None,
            };
            let deletion = w.delete(&seen, "/x");

            let a = w.commit(1, &[o], 2, "assert", &[assertion]);
            let b = w.commit(2, &[a], 3, "delete", &deletion);
            assert_listing(&mut w, &[b], expected);
        }
    }
}

#[test]
fn rename_and_edit_combine_despite_a_delete() {
    let (mut w, o) = start(&["+/x=O"]);
    let a = w.act(1, &[o], 2, &["/x>/y"]);
    let b = w.act(2, &[o], 3, &["=/x=B"]);
    let c = w.act(3, &[o], 4, &["-/x"]);
    assert_listing(&mut w, &[a, b, c], &["/y = B"]);
}

#[test]
fn later_rename_wins_without_duplicating_the_file() {
    for (ta, tb, expected) in [(2, 3, "/b = O"), (3, 2, "/a = O"), (2, 2, "/b = O")] {
        let (mut w, o) = start(&["+/x=O"]);
        let a = w.act(1, &[o], ta, &["/x>/a"]);
        let b = w.act(2, &[o], tb, &["/x>/b"]);
        assert_listing(&mut w, &[a, b], &[expected]);
        // A further rename does not revive the losing location.
        let c = w.act(3, &[a, b], 4, &[&format!("{}>/c", &expected[..2])]);
        assert_listing(&mut w, &[c, a, b], &["/c = O"]);
    }
}

#[test]
fn identical_renames_do_not_conflict() {
    let (mut w, o) = start(&["+/x=O"]);
    let a = w.act(1, &[o], 2, &["/x>/y"]);
    let b = w.act(2, &[o], 3, &["/x>/y"]);
    assert_listing(&mut w, &[a, b], &["/y = O"]);
}

/// The later rename wins the name, and the earlier file becomes a conflict copy.
#[test]
fn renames_to_one_name_keep_both_files() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/a=A", "+/b=B"]);
        let a = w.act(1, &[o], ta, &["/a>/x"]);
        let b = w.act(2, &[o], tb, &["/b>/x"]);
        let later_a = ["/x = A", "/x.conflict-1f7a7b45 = B, copy of x"];
        let later_b = ["/x = B", "/x.conflict-f6787c85 = A, copy of x"];
        let expected = if ta > tb { later_a } else { later_b };
        assert_listing(&mut w, &[a, b], &expected);
        // A concurrent edit under the old name follows the file.
        let c = w.act(3, &[o], 1, &["=/a=A2"]);
        let later_a = ["/x = A2", "/x.conflict-1f7a7b45 = B, copy of x"];
        let later_b = ["/x = B", "/x.conflict-544dbe7e = A2, copy of x"];
        let expected = if ta > tb { later_a } else { later_b };
        assert_listing(&mut w, &[a, b, c], &expected);
    }
}

#[test]
fn edits_follow_swapped_names() {
    let (mut w, o) = start(&["+/a=A", "+/b=B"]);
    let s = w.act(1, &[o], 2, &["/a>/t"]);
    let s = w.act(1, &[s], 3, &["/b>/a"]);
    let s = w.act(1, &[s], 4, &["/t>/b"]);
    assert_listing(&mut w, &[s], &["/a = B", "/b = A"]);
    let e = w.act(2, &[o], 5, &["=/a=A2", "=/b=B2"]);
    assert_listing(&mut w, &[s, e], &["/a = B2", "/b = A2"]);
}

/// The rename replaces only the seen version. The later of rename and edit wins the name.
#[test]
fn rename_over_an_edited_file_conflicts() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/new=N", "+/x=O"]);
        let a = w.act(1, &[o], ta, &["/new>/x"]);
        let b = w.act(2, &[o], tb, &["=/x=B"]);
        let later_a = ["/x = N", "/x.conflict-1f7a7b45 = B, copy of x"];
        let later_b = ["/x = B", "/x.conflict-fe976890 = N, copy of x"];
        let expected = if ta > tb { later_a } else { later_b };
        assert_listing(&mut w, &[a, b], &expected);
    }
}

#[test]
fn save_by_rename_merges_like_an_edit() {
    let (mut w, o) = start(&["+/x=1\n2\n3\n"]);
    let n = w.act(1, &[o], 2, &["+/tmp=1a\n2\n3\n"]);
    let a = w.act(1, &[n], 3, &["/tmp>>/x"]);
    let b = w.act(2, &[o], 4, &["=/x=1\n2\n3b\n"]);
    assert_listing(&mut w, &[a, b], &["/x = 1a\n2\n3b\n"]);
    let c = w.act(3, &[o], 5, &["=/x=1c\n2\n3\n"]);
    let expected = [
        "/x = 1c\n2\n3\n",
        "/x.conflict-211c88fe = 1a\n2\n3\n, copy of x",
    ];
    assert_listing(&mut w, &[a, c], &expected);
}

#[test]
fn rename_over_a_moved_or_deleted_file_does_not_conflict() {
    let (mut w, o) = start(&["+/new=N", "+/x=O"]);
    let a = w.act(1, &[o], 2, &["/new>/x"]);
    let b = w.act(2, &[o], 3, &["/x>/y"]);
    assert_listing(&mut w, &[a, b], &["/x = N", "/y = O"]);
    let c = w.act(3, &[o], 4, &["-/x"]);
    assert_listing(&mut w, &[a, c], &["/x = N"]);
}

/// Names compare as bytes, without case folding or Unicode normalization.
#[test]
fn case_and_normalization_distinguish_names() {
    let (mut w, o) = start(&["+/other=O"]);
    let a = w.act(1, &[o], 2, &["+/README=1", "+/caf\u{e9}=1", "^/D"]);
    let b = w.act(2, &[o], 3, &["+/readme=2", "+/cafe\u{301}=2", "^/d"]);
    let expected = [
        "/D/",
        "/README = 1",
        "/cafe\u{301} = 2",
        "/caf\u{e9} = 1",
        "/d/",
        "/other = O",
        "/readme = 2",
    ];
    assert_listing(&mut w, &[a, b], &expected);
    // A case-only rename is an ordinary rename, and an edit follows the file.
    let (mut w, o) = start(&["+/README=1"]);
    let a = w.act(1, &[o], 2, &["/README>/readme"]);
    let b = w.act(2, &[o], 3, &["=/README=2"]);
    assert_listing(&mut w, &[a, b], &["/readme = 2"]);
}

#[test]
fn new_hard_link_shows_a_concurrent_edit() {
    let (mut w, o) = start(&["+/x=O"]);
    let a = w.act(1, &[o], 2, &["/x~~/y"]);
    let b = w.act(2, &[o], 3, &["=/x=B"]);
    assert_listing(&mut w, &[a, b], &["/x = B", "/y = B"]);
    assert_eq!(id(&w, &[a, b], "/x"), id(&w, &[a, b], "/y"));
}

#[test]
fn edits_through_two_links_yield_one_copy() {
    for (ta, tb) in [(3, 4), (4, 3)] {
        let (mut w, o) = start(&["+/x=O"]);
        let o = w.act(0, &[o], 2, &["/x~~/y"]);
        let a = w.act(1, &[o], ta, &["=/x=A"]);
        let b = w.act(2, &[o], tb, &["=/y=B"]);
        let later_a = ["/x = A", "/x.conflict-1f7a7b45 = B, copy of x", "/y = A"];
        let later_b = ["/x = B", "/x.conflict-f6787c85 = A, copy of x", "/y = B"];
        let expected = if ta > tb { later_a } else { later_b };
        assert_listing(&mut w, &[a, b], &expected);
    }
}

/// For concurrent renames of the same link, the later rename wins.
#[test]
fn hard_links_are_renamed_independently() {
    let (mut w, o) = start(&["+/x=O"]);
    let o = w.act(0, &[o], 2, &["/x~~/y"]);
    let a = w.act(1, &[o], 3, &["/x>/a"]);
    let b = w.act(2, &[o], 4, &["/y>/b"]);
    assert_listing(&mut w, &[a, b], &["/a = O", "/b = O"]);
    let c = w.act(3, &[o], 5, &["/y>/c"]);
    assert_listing(&mut w, &[a, b, c], &["/a = O", "/c = O"]);
}
