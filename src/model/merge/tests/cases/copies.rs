//! Operations on conflict copies, and copies of copies.

use super::{assert_listing, id, start};
use crate::test_kit::MergeTestWorld;

/// Builds a conflict: `/x.txt` holds B, and a conflict copy holds A.
fn conflicting_edits() -> (MergeTestWorld, [usize; 2], &'static str) {
    let (mut w, o) = start(&["+/x.txt=O"]);
    let a = w.act(1, &[o], 2, &["=/x.txt=A"]);
    let b = w.act(2, &[o], 3, &["=/x.txt=B"]);
    (w, [a, b], "/x.conflict-f6787c85.txt")
}

#[test]
fn conflict_copy_behaves_like_an_ordinary_file() {
    let (mut w, both, copy) = conflicting_edits();
    let edited = w.act(3, &both, 4, &[&format!("={copy}=C")]);
    assert_listing(&mut w, &[edited], &[&format!("{copy} = C"), "/x.txt = B"]);
    let deleted = w.act(3, &both, 4, &[&format!("-{copy}")]);
    assert_listing(&mut w, &[deleted], &["/x.txt = B"]);
    let moved = w.act(3, &both, 4, &[&format!("{copy}>/kept")]);
    assert_listing(&mut w, &[moved], &["/kept = A", "/x.txt = B"]);
    let chosen = w.act(3, &both, 4, &[&format!("{copy}>/x.txt")]);
    assert_listing(&mut w, &[chosen], &["/x.txt = A"]);
    // Editing the main entry leaves the copy in place.
    let written = w.act(3, &both, 4, &["=/x.txt=C"]);
    let left = ["/x.conflict-f6787c85.txt = A, copy of x.txt", "/x.txt = C"];
    assert_listing(&mut w, &[written], &left);
    // Deleting the main entry does not promote the copy.
    let cleared = w.act(3, &both, 4, &["-/x.txt"]);
    assert_listing(&mut w, &[cleared], &left[..1]);
}

#[test]
fn resolution_and_concurrent_edit_both_apply() {
    let (mut w, both, copy) = conflicting_edits();
    let e = w.act(4, &both, 5, &["=/x.txt=E"]);
    let deleted = w.act(3, &both, 4, &[&format!("-{copy}")]);
    assert_listing(&mut w, &[deleted, e], &["/x.txt = E"]);
    let chosen = w.act(3, &both, 4, &[&format!("{copy}>/x.txt")]);
    let expected = ["/x.conflict-f6787c85.txt = A, copy of x.txt", "/x.txt = E"];
    assert_listing(&mut w, &[chosen, e], &expected);
}

#[test]
fn copy_deletes_agree_and_lose_to_an_edit() {
    let (mut w, both, copy) = conflicting_edits();
    let a = w.act(3, &both, 4, &[&format!("-{copy}")]);
    let b = w.act(4, &both, 5, &[&format!("-{copy}")]);
    assert_listing(&mut w, &[a, b], &["/x.txt = B"]);
    let c = w.act(5, &both, 6, &[&format!("={copy}=C")]);
    assert_listing(&mut w, &[a, c], &[&format!("{copy} = C"), "/x.txt = B"]);
}

/// The later edit keeps the copy's name. The earlier edit gets a single 16-digit suffix.
#[test]
fn concurrent_edits_of_a_copy_conflict() {
    let (mut w, both, copy) = conflicting_edits();
    let a = w.act(3, &both, 4, &[&format!("={copy}=C")]);
    let b = w.act(4, &both, 5, &[&format!("={copy}=D")]);
    let expected = [
        "/x.conflict-602ea8b19e067a01.txt = C, copy of x.conflict-f6787c85.txt",
        "/x.conflict-f6787c85.txt = D",
        "/x.txt = B",
    ];
    assert_listing(&mut w, &[a, b], &expected);
}

#[test]
fn nested_conflict_names_do_not_grow() {
    let (mut w, both, copy) = conflicting_edits();
    let a = w.act(3, &both, 4, &[&format!("={copy}=C")]);
    let c = w.act(3, &[a], 5, &[&format!("={copy}=C1")]);
    let d = w.act(4, &[a], 6, &[&format!("={copy}=C2")]);
    assert_listing(
        &mut w,
        &[c, d],
        &[
            "/x.conflict-195cfcf2d87538a4.txt = C1, copy of x.conflict-f6787c85.txt",
            "/x.conflict-f6787c85.txt = C2",
            "/x.txt = B",
        ],
    );
    let second = "/x.conflict-195cfcf2d87538a4.txt";
    let e = w.act(3, &[c, d], 7, &[&format!("={second}=E1")]);
    assert_listing(
        &mut w,
        &[e],
        &[
            "/x.conflict-195cfcf2d87538a4.txt = E1",
            "/x.conflict-f6787c85.txt = C2",
            "/x.txt = B",
        ],
    );
    let e1 = w.act(3, &[e], 8, &[&format!("={second}=E2")]);
    let e2 = w.act(4, &[e], 9, &[&format!("={second}=E3")]);
    assert_listing(
        &mut w,
        &[e1, e2],
        &[
            "/x.conflict-195cfcf2d87538a4.txt = E3",
            "/x.conflict-52fef71b42e04ce8.txt = E2, copy of x.conflict-195cfcf2d87538a4.txt",
            "/x.conflict-f6787c85.txt = C2",
            "/x.txt = B",
        ],
    );
}

/// Every round of concurrent edits adds a copy of the original name.
#[test]
fn unresolved_conflicts_accumulate_copies() {
    let (mut w, both, _) = conflicting_edits();
    let c = w.act(3, &both, 4, &["=/x.txt=C"]);
    let d = w.act(4, &both, 5, &["=/x.txt=D"]);
    assert_listing(
        &mut w,
        &[c, d],
        &[
            "/x.conflict-136d02c9.txt = C, copy of x.txt",
            "/x.conflict-f6787c85.txt = A, copy of x.txt",
            "/x.txt = D",
        ],
    );
    let e = w.act(3, &[c, d], 6, &["=/x.txt=E"]);
    let f = w.act(4, &[c, d], 7, &["=/x.txt=F"]);
    assert_listing(
        &mut w,
        &[e, f],
        &[
            "/x.conflict-136d02c9.txt = C, copy of x.txt",
            "/x.conflict-bbc6db0f.txt = E, copy of x.txt",
            "/x.conflict-f6787c85.txt = A, copy of x.txt",
            "/x.txt = F",
        ],
    );
}

#[test]
fn copy_gets_more_digits_when_the_name_is_taken() {
    let (mut w, [a, b], copy) = conflicting_edits();
    let c = w.act(3, &[a], 4, &[&format!("+{copy}=mine")]);
    assert_listing(
        &mut w,
        &[b, c],
        &[
            "/x.conflict-f6787c85.txt = mine",
            "/x.conflict-f6787c85d4d2.txt = A, copy of x.txt",
            "/x.txt = B",
        ],
    );
}

#[test]
fn copy_disappears_when_the_main_entry_matches() {
    let (mut w, both, _) = conflicting_edits();
    let c = w.act(3, &both, 4, &["=/x.txt=A"]);
    assert_listing(&mut w, &[c], &["/x.txt = A"]);
    let before = id(&w, &both, "/x.txt");
    assert_eq!(id(&w, &[c], "/x.txt"), before);
}
