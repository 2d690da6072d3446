//! Kinds of files, modes, times and extended attributes.

use super::{assert_listing, start};
use crate::merge::project::mode_of;
use crate::record::model::FileKind;

/// The later entry wins the name, and the entries keep the original types.
#[test]
fn symlink_and_file_conflict() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/o=O"]);
        let a = w.act(1, &[o], ta, &["@/x=o"]);
        let b = w.act(2, &[o], tb, &["+/x=B"]);
        let later_a = ["/o = O", "/x -> o", "/x.conflict-1f7a7b45 = B, copy of x"];
        let later_b = ["/o = O", "/x = B", "/x.conflict-c64e0c20 -> o, copy of x"];
        let expected = if ta > tb { later_a } else { later_b };
        assert_listing(&mut w, &[a, b], &expected);
    }
}

/// The file type is part of a version's identity.
#[test]
fn symlink_and_file_with_equal_bytes_conflict() {
    let (mut w, o) = start(&["+/o=O"]);
    let a = w.act(1, &[o], 2, &["@/x=o"]);
    let b = w.act(2, &[o], 3, &["+/x=o"]);
    let expected = ["/o = O", "/x = o", "/x.conflict-c64e0c20 -> o, copy of x"];
    assert_listing(&mut w, &[a, b], &expected);
}

/// Symlink targets are never merged as text.
#[test]
fn symlinks_with_different_targets_conflict() {
    let (mut w, o) = start(&["+/o=O"]);
    let a = w.act(1, &[o], 2, &["@/x=a"]);
    let b = w.act(2, &[o], 3, &["@/x=b"]);
    let expected = ["/o = O", "/x -> b", "/x.conflict-0b71e528 -> a, copy of x"];
    assert_listing(&mut w, &[a, b], &expected);
    let c = w.act(3, &[o], 4, &["@/x=b"]);
    assert_listing(&mut w, &[b, c], &["/o = O", "/x -> b"]);
}

#[test]
fn edit_survives_replacement_by_a_symlink() {
    let (mut w, o) = start(&["+/x=O"]);
    let a = w.act(1, &[o], 2, &["-/x"]);
    let a = w.act(1, &[a], 4, &["@/x=y"]);
    let b = w.act(2, &[o], 3, &["=/x=B"]);
    let expected = ["/x -> y", "/x.conflict-1f7a7b45 = B, copy of x"];
    assert_listing(&mut w, &[a, b], &expected);
}

/// Modes never conflict and merge independently of content.
#[test]
fn later_chmod_wins_and_combines_with_an_edit() {
    // 644 is the mode that the file has already, so setting it is no change.
    for (ta, tb, chmod, mode) in [
        (2, 3, "!/x:mode=640", 0o700),
        (3, 2, "!/x:mode=640", 0o640),
        (3, 2, "!/x:mode=644", 0o700),
    ] {
        let (mut w, o) = start(&["+/x=O"]);
        let a = w.act(1, &[o], ta, &[chmod]);
        let b = w.act(2, &[o], tb, &["!/x:mode=700"]);
        let c = w.act(3, &[o], 1, &["=/x=C"]);
        assert_listing(&mut w, &[a, b, c], &["/x = C"]);
        let shown = &w.tree(&w.state(&[a, b, c]))["/x"];
        assert_eq!(shown.mode, mode);
        let git = if mode == 0o700 { 0o100_755 } else { 0o100_644 };
        assert_eq!(mode_of(shown), git);
        assert_eq!(shown.kind, FileKind::File);
    }
}

#[test]
fn chmod_does_not_revive_a_deleted_file() {
    let (mut w, o) = start(&["+/x=O", "^/d"]);
    let a = w.act(
        1,
        &[o],
        3,
        &["!/x:mode=700", "!/d:mode=700", "!/d:user.a=A"],
    );
    let b = w.act(2, &[o], 2, &["-/x", "-/d"]);
    assert_listing(&mut w, &[a, b], &[]);
}

/// The later value or removal wins per attribute. Losing values remain only in history.
#[test]
fn xattrs_and_times_merge_independently() {
    let (mut w, o) = start(&["+/x=O"]);
    let o = w.act(0, &[o], 2, &["!/x:user.gone=1", "!/x:user.kept=1"]);
    let a = w.act(
        1,
        &[o],
        3,
        &["!/x:user.a=A", "!/x:user.both=A", "!/x:mtime=7"],
    );
    let b = w.act(
        2,
        &[o],
        4,
        &["!/x:user.b=B", "!/x:user.both=B", "!/x:user.gone="],
    );
    let c = w.act(3, &[o], 5, &["!/x:mtime=5", "!/x:mode=600"]);
    assert_listing(&mut w, &[a, b, c], &["/x = O"]);
    let shown = &w.tree(&w.state(&[a, b, c]))["/x"];
    let all = shown
        .xattrs
        .iter()
        .map(|(k, v)| [k, v].map(|s| String::from_utf8_lossy(s)));
    let all: Vec<String> = all.map(|pair| pair.join("=")).collect();
    assert_eq!(all, ["user.a=A", "user.b=B", "user.both=B", "user.kept=1"]);
    assert_eq!((shown.mtime, shown.mode), (5, 0o600));
    // Concurrent removal and update: the later operation wins.
    let d = w.act(4, &[o], 3, &["!/x:user.gone=2"]);
    let e = w.act(5, &[o], 6, &["!/x:user.gone=3"]);
    let gone = |w: &super::MergeTestWorld, heads: &[usize]| {
        let shown = &w.tree(&w.state(heads))["/x"];
        shown.xattrs.get(b"user.gone".as_slice()).cloned()
    };
    assert_eq!(gone(&w, &[b, d]), None);
    assert_eq!(gone(&w, &[b, e]), Some(b"3".to_vec()));
}

#[test]
fn conflicting_creates_keep_separate_modes() {
    let (mut w, o) = start(&["+/o=O"]);
    let a = w.act(1, &[o], 2, &["+/x=A"]);
    let a = w.act(1, &[a], 5, &["!/x:mode=755"]);
    let b = w.act(2, &[o], 3, &["+/x=B"]);
    let copy = "/x.conflict-f6787c85";
    assert_listing(
        &mut w,
        &[a, b],
        &["/o = O", "/x = B", &format!("{copy} = A, copy of x")],
    );
    let tree = w.tree(&w.state(&[a, b]));
    assert_eq!((tree["/x"].mode, tree[copy].mode), (0o644, 0o755));
}
