//! Directory creation, moves and removal, concurrent with work inside the directory.

use super::{assert_listing, id, start};

#[test]
fn same_named_directories_unify_recursively() {
    let (mut w, o) = start(&["+/o=O"]);
    let a = w.act(1, &[o], 2, &["^/d"]);
    let a = w.act(
        1,
        &[a],
        3,
        &["^/d/s", "+/d/a=A", "+/d/both=same", "+/d/x=A"],
    );
    let a = w.act(1, &[a], 4, &["+/d/s/a=A"]);
    let b = w.act(2, &[o], 2, &["^/d"]);
    let b = w.act(
        2,
        &[b],
        4,
        &["^/d/s", "+/d/b=B", "+/d/both=same", "+/d/x=B"],
    );
    let b = w.act(2, &[b], 5, &["+/d/s/b=B"]);
    let whole = [
        "/d/",
        "/d/a = A",
        "/d/b = B",
        "/d/both = same",
        "/d/s/",
        "/d/s/a = A",
        "/d/s/b = B",
        "/d/x = B",
        "/d/x.conflict-f6787c85 = A, copy of x",
        "/o = O",
    ];
    assert_listing(&mut w, &[a, b], &whole);
    // Moves and deletes apply to every unified directory.
    let c = w.act(3, &[a, b], 6, &["/d>/e"]);
    let moved = whole.map(|l| l.replacen("/d/", "/e/", 1));
    assert_listing(&mut w, &[a, b, c], &moved.each_ref().map(String::as_str));
    let c = w.act(3, &[c], 7, &["-/e"]);
    assert_listing(&mut w, &[a, b, c], &["/o = O"]);
}

#[test]
fn unified_directory_has_the_latest_mode() {
    let (mut w, o) = start(&["+/o=O"]);
    let a = w.act(1, &[o], 2, &["^/d"]);
    let a = w.act(1, &[a], 5, &["!/d:mode=700"]);
    let b = w.act(2, &[o], 3, &["^/d"]);
    let b = w.act(2, &[b], 4, &["!/d:mode=770", "!/d:user.b=B"]);
    assert_listing(&mut w, &[a, b], &["/d/", "/o = O"]);
    let shown = w.tree(&w.state(&[a, b]))["/d"].clone();
    assert_eq!((shown.mode, shown.dirs.len()), (0o700, 2));
    assert_eq!(shown.xattrs[b"user.b".as_slice()], b"B");
}

/// Created and edited entries survive with the ancestors. The rest of the tree is removed.
#[test]
fn concurrent_work_survives_recursive_delete() {
    let (mut w, o) = start(&["^/d"]);
    let o = w.act(0, &[o], 2, &["^/d/s", "+/d/x=X", "+/d/y=Y"]);
    let o = w.act(0, &[o], 3, &["+/d/s/z=Z"]);
    for time in [4, 6] {
        let a = w.act(1, &[o], 5, &["-/d"]);
        let b = w.act(2, &[o], time, &["=/d/x=B"]);
        assert_listing(&mut w, &[a, b], &["/d/", "/d/x = B"]);
        let b = w.act(2, &[o], time, &["+/d/s/new=N"]);
        assert_listing(&mut w, &[a, b], &["/d/", "/d/s/", "/d/s/new = N"]);
        let b = w.act(2, &[o], time, &["^/d/e"]);
        assert_listing(&mut w, &[a, b], &["/d/", "/d/e/"]);
        let b = w.act(2, &[o], time, &["/d/s/z>/z"]);
        assert_listing(&mut w, &[a, b], &["/z = Z"]);
        let b = w.act(2, &[o], time, &["/d/s>/s"]);
        assert_listing(&mut w, &[a, b], &["/s/"]);
    }
}

/// The file becomes a conflict copy and remains a copy after the directory is removed.
#[test]
fn directory_wins_the_name_over_a_file() {
    for (ta, tb) in [(2, 3), (3, 2)] {
        let (mut w, o) = start(&["+/o=O"]);
        let a = w.act(1, &[o], ta, &["+/n=A"]);
        let b = w.act(2, &[o], tb, &["^/n"]);
        let b = w.act(2, &[b], 4, &["+/n/x=X"]);
        let copy = "/n.conflict-f6787c85 = A, copy of n";
        assert_listing(&mut w, &[a, b], &["/n/", copy, "/n/x = X", "/o = O"]);
        let c = w.act(3, &[a, b], 5, &["-/n"]);
        assert_listing(&mut w, &[c, a, b], &[copy, "/o = O"]);
        // A concurrent edit of the file shows up in the copy.
        let d = w.act(1, &[a], 6, &["=/n=A2"]);
        let copy = "/n.conflict-544dbe7e = A2, copy of n";
        assert_listing(&mut w, &[b, d], &["/n/", copy, "/n/x = X", "/o = O"]);
    }
}

#[test]
fn edit_survives_replacement_by_a_directory() {
    let (mut w, o) = start(&["+/n=O"]);
    let a = w.act(1, &[o], 2, &["-/n"]);
    let a = w.act(1, &[a], 3, &["^/n"]);
    let b = w.act(2, &[o], 4, &["=/n=B"]);
    let copy = "/n.conflict-1f7a7b45 = B, copy of n";
    assert_listing(&mut w, &[a, b], &["/n/", copy]);
    // The reverse case: a file replaces a directory in use.
    let (mut w, o) = start(&["^/n"]);
    let a = w.act(1, &[o], 2, &["-/n"]);
    let a = w.act(1, &[a], 3, &["+/n=A"]);
    let b = w.act(2, &[o], 4, &["+/n/x=X"]);
    let copy = "/n.conflict-f6787c85 = A, copy of n";
    assert_listing(&mut w, &[a, b], &["/n/", copy, "/n/x = X"]);
}

#[test]
fn later_move_of_a_cycle_is_undone() {
    for (ta, tb) in [(3, 4), (4, 3)] {
        let (mut w, o) = start(&["^/a", "^/b"]);
        let o = w.act(0, &[o], 2, &["+/a/x=1", "+/b/y=2"]);
        let a = w.act(1, &[o], ta, &["/a>/b/a"]);
        let b = w.act(2, &[o], tb, &["/b>/a/b"]);
        let b_stays = ["/b/", "/b/a/", "/b/a/x = 1", "/b/y = 2"];
        let a_stays = ["/a/", "/a/b/", "/a/b/y = 2", "/a/x = 1"];
        assert_listing(&mut w, &[a, b], if ta < tb { &b_stays } else { &a_stays });
        // A later move must not reactivate the undone move.
        let from = if ta < tb { "/b/a" } else { "/a/b" };
        let c = w.act(3, &[a, b], 5, &[&format!("{from}>/c")]);
        let b_stays = ["/b/", "/b/y = 2", "/c/", "/c/x = 1"];
        let a_stays = ["/a/", "/a/x = 1", "/c/", "/c/y = 2"];
        assert_listing(
            &mut w,
            &[a, b, c],
            if ta < tb { &b_stays } else { &a_stays },
        );
    }
}

#[test]
fn three_way_cycle_keeps_two_moves() {
    let (mut w, o) = start(&["^/a", "^/b", "^/c", "+/o=O"]);
    let o = w.act(0, &[o], 2, &["+/a/x=1", "+/b/y=2", "+/c/z=3"]);
    let a = w.act(1, &[o], 3, &["/a>/b/a"]);
    let b = w.act(2, &[o], 4, &["/b>/c/b"]);
    let c = w.act(3, &[o], 5, &["/c>/a/c"]);
    let expected = [
        "/c/",
        "/c/b/",
        "/c/b/a/",
        "/c/b/a/x = 1",
        "/c/b/y = 2",
        "/c/z = 3",
        "/o = O",
    ];
    assert_listing(&mut w, &[a, b, c], &expected);
}

/// Reverting the earlier move dissolves the cycle, so the later move takes effect.
#[test]
fn reverting_a_move_dissolves_the_cycle() {
    let (mut w, o) = start(&["^/a", "^/b"]);
    let a = w.act(1, &[o], 3, &["/a>/b/a"]);
    let b = w.act(2, &[o], 4, &["/b>/a/b"]);
    assert_listing(&mut w, &[a, b], &["/b/", "/b/a/"]);
    let c = w.act(1, &[a], 5, &["/b/a>/a"]);
    assert_listing(&mut w, &[b, c], &["/a/", "/a/b/"]);
}

#[test]
fn changes_follow_a_moved_directory() {
    for (ta, tb) in [(3, 4), (4, 3)] {
        let (mut w, o) = start(&["^/d"]);
        let o = w.act(0, &[o], 2, &["+/d/x=X", "+/d/y=Y"]);
        let a = w.act(1, &[o], ta, &["/d>/e"]);
        let b = w.act(2, &[o], tb, &["+/d/new=N", "^/d/s", "=/d/x=B", "-/d/y"]);
        let expected = ["/e/", "/e/new = N", "/e/s/", "/e/x = B"];
        assert_listing(&mut w, &[a, b], &expected);
        assert_eq!(id(&w, &[a, b], "/e"), id(&w, &[o], "/d"));
    }
}

/// The directory keeps the files added on either side.
#[test]
fn later_directory_move_wins() {
    for (ta, tb, at) in [(3, 4, "/f"), (4, 3, "/e")] {
        let (mut w, o) = start(&["^/d"]);
        let o = w.act(0, &[o], 2, &["+/d/x=X"]);
        let a = w.act(1, &[o], ta, &["/d>/e"]);
        let a = w.act(1, &[a], 5, &["+/e/a=A"]);
        let b = w.act(2, &[o], tb, &["/d>/f"]);
        let b = w.act(2, &[b], 5, &["+/f/b=B"]);
        let expected = ["/", "/a = A", "/b = B", "/x = X"].map(|l| format!("{at}{l}"));
        assert_listing(&mut w, &[a, b], &expected.each_ref().map(String::as_str));
    }
}

#[test]
fn move_into_a_removed_directory_keeps_it() {
    for (ta, tb) in [(3, 4), (4, 3)] {
        let (mut w, o) = start(&["^/d", "^/e"]);
        let o = w.act(0, &[o], 2, &["+/d/x=X", "+/e/y=Y"]);
        let a = w.act(1, &[o], ta, &["/d>/e/d"]);
        let b = w.act(2, &[o], tb, &["-/e"]);
        assert_listing(&mut w, &[a, b], &["/e/", "/e/d/", "/e/d/x = X"]);
    }
}

/// Covers a move concurrent with a mkdir, and two moves to the same name.
#[test]
fn directories_moved_to_one_name_unify() {
    let (mut w, o) = start(&["^/d", "^/f"]);
    let o = w.act(0, &[o], 2, &["+/d/x=X", "+/f/x=F"]);
    let a = w.act(1, &[o], 3, &["/d>/e"]);
    let b = w.act(2, &[o], 4, &["^/e"]);
    let b = w.act(2, &[b], 5, &["+/e/y=Y"]);
    assert_listing(
        &mut w,
        &[a, b],
        &["/e/", "/e/x = X", "/e/y = Y", "/f/", "/f/x = F"],
    );
    let c = w.act(3, &[o], 6, &["/f>/e"]);
    assert_listing(
        &mut w,
        &[a, c],
        &["/e/", "/e/x = F", "/e/x.conflict-1af35b14 = X, copy of x"],
    );
}
