//! Tests of editor saves with concurrent remote edits.

use super::*;

pub(super) fn rename(f: &VolumeFs, from: &str, to: &str) {
    let from = RawFolderName::new(ROOT_INO, from.as_bytes());
    let to = RawFolderName::new(ROOT_INO, to.as_bytes());
    f.rename(from, to, RenameMode::Replace).unwrap();
}

fn lines(count: usize) -> String {
    (0..count).map(|n| format!("line {n}\n")).collect()
}

/// Asserts that the nodes show only the file `name`, containing `parts`.
fn both_have(a: &VolumeFs, b: &VolumeFs, name: &str, parts: &[&str]) {
    for f in [a, b] {
        let got = get(f, name);
        for part in parts {
            assert!(got.contains(part), "{part:?} in {name}");
        }
        let names: Vec<String> = tree_contents(f).into_keys().collect();
        assert_eq!(names.len(), 1, "{names:?}");
    }
    assert_eq!(tree_contents(a), tree_contents(b));
}

#[test]
fn save_by_rename_merges_with_remote_edits() {
    // Small and large files, with and without a commit before the rename.
    for (count, between) in [(40, false), (40, true), (40_000, false), (40_000, true)] {
        let da = tempfile::tempdir().unwrap();
        let db = tempfile::tempdir().unwrap();
        let a = volume(da.path(), 1);
        let b = volume(db.path(), 2);
        let fa = fs(&a);
        let fb = fs(&b);
        let text = lines(count);
        put(&fa, "text", &text);
        sync(&a, &b);
        put(&fb, ".text.tmp", &text.replace("line 3\n", "LINE 3\n"));
        if between {
            b.flush_all().unwrap();
        }
        rename(&fb, ".text.tmp", "text");
        put(&fa, "text", &text.replace("line 33\n", "LINE 33\n"));
        sync(&a, &b);
        both_have(&fa, &fb, "text", &["LINE 3\n", "LINE 33\n"]);
        // Save the merged file repeatedly, as in an editing session.
        for round in 0..3 {
            let now = get(&fb, "text");
            let old = format!("line {}\n", 10 + round);
            let new = format!("B {round}\n");
            put(&fb, ".text.tmp", &now.replace(&old, &new));
            rename(&fb, ".text.tmp", "text");
            let old = format!("line {}\n", 20 + round);
            let new = format!("A {round}\n");
            put(&fa, "text", &get(&fa, "text").replace(&old, &new));
            sync(&a, &b);
            both_have(
                &fa,
                &fb,
                "text",
                &[&format!("A {round}\n"), &format!("B {round}\n")],
            );
        }
        a.stop().unwrap();
        b.stop().unwrap();
    }
}

#[test]
fn recreated_file_can_be_removed_again() {
    for commits in 0..16 {
        let dir = tempfile::tempdir().unwrap();
        let v = volume(dir.path(), 1);
        let f = fs(&v);
        let maybe_commit = |n: u32| {
            if commits & (1 << n) != 0 {
                v.commit_now().unwrap();
            }
        };
        put(&f, "f", "one");
        maybe_commit(0);
        f.unlink(ROOT_INO, b"f").unwrap();
        maybe_commit(1);
        put(&f, "f", "two");
        maybe_commit(2);
        f.unlink(ROOT_INO, b"f").unwrap();
        maybe_commit(3);
        v.flush_all().unwrap();
        assert_eq!(tree_contents(&f), BTreeMap::new(), "commits {commits:b}");
        v.stop().unwrap();
    }
}

#[test]
fn writes_to_a_backup_survive_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    put(&f, "f", "one");
    v.flush_all().unwrap();
    rename(&f, "f", "f~");
    put(&f, "f", "two");
    let aside = walk(&f, "f~");
    f.open(aside, true, false).unwrap();
    f.write(aside, 1, b"N").unwrap();
    f.fsync(aside).unwrap();
    drop(f);
    let v = crash(&v, dir.path(), 1);
    let f = fs(&v);
    assert_eq!((get(&f, "f~"), get(&f, "f")), ("oNe".into(), "two".into()));
    v.stop().unwrap();
}

#[test]
fn a_save_survives_a_crash_with_its_mode_and_its_bytes() {
    for count in [40, 40_000] {
        let dir = tempfile::tempdir().unwrap();
        let v = volume(dir.path(), 1);
        let f = fs(&v);
        put(&f, "text", "old");
        v.flush_all().unwrap();
        let text = lines(count);
        put(&f, "tmp", &text);
        let mode = SetAttr {
            mode: Some(0o640),
            ..SetAttr::default()
        };
        f.setattr(walk(&f, "tmp"), mode).unwrap();
        rename(&f, "tmp", "text");
        let ino = walk(&f, "text");
        f.fsync(ino).unwrap();
        let before = tree_contents(&f);
        assert_eq!(f.getattr(ino).unwrap().attr.mode, 0o640);
        drop(f);
        let v = crash(&v, dir.path(), 1);
        let f = fs(&v);
        assert!(get(&f, "text") == text, "{} lines", count);
        let now = &tree_contents(&f)["/text"];
        let then = &before["/text"];
        assert_eq!((now.0, now.1), (then.0, then.1));
        v.stop().unwrap();
    }
}

#[test]
fn open_handle_follows_a_save_by_rename() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    put(&f, "text", "old");
    v.flush_all().unwrap();
    let reader = walk(&f, "text");
    f.open(reader, false, false).unwrap();
    put(&f, "tmp", "new");
    let ino = walk(&f, "tmp");
    f.open(ino, true, false).unwrap();
    rename(&f, "tmp", "text");
    f.write(ino, 3, b" and more").unwrap();
    v.flush_all().unwrap();
    f.write(ino, 12, b"!").unwrap();
    f.release(ino, true);
    v.flush_all().unwrap();
    assert_eq!(get(&f, "text"), "new and more!");
    assert_eq!(walk(&f, "text"), ino);
    // A handle on the replaced file still reads the old content.
    assert_eq!(f.read(reader, 0, 100).unwrap(), b"old");
    v.stop().unwrap();
}

#[test]
fn recreated_file_keeps_its_identity() {
    // Try a commit after every step, with the backup kept or removed.
    for mask in 0..32_u32 {
        let da = tempfile::tempdir().unwrap();
        let db = tempfile::tempdir().unwrap();
        let a = volume(da.path(), 1);
        let b = volume(db.path(), 2);
        let fa = fs(&a);
        let fb = fs(&b);
        let text = lines(40);
        put(&fa, "text", &text);
        sync(&a, &b);
        let commit = |bit: u32| {
            if mask & (1 << bit) != 0 {
                b.flush_all().unwrap();
            }
        };
        let aside = mask & 8 != 0;
        let kept = mask & 16 != 0;
        if aside {
            rename(&fb, "text", "text~");
        } else {
            fb.unlink(ROOT_INO, b"text").unwrap();
        }
        commit(0);
        put(&fb, "text", &text.replace("line 3\n", "LINE 3\n"));
        commit(1);
        if aside && !kept {
            fb.unlink(ROOT_INO, b"text~").unwrap();
        }
        commit(2);
        put(&fa, "text", &text.replace("line 33\n", "LINE 33\n"));
        sync(&a, &b);
        if aside && kept {
            assert_eq!(get(&fa, "text~"), text, "{mask}");
            fa.unlink(ROOT_INO, b"text~").unwrap();
            sync(&a, &b);
        }
        eprintln!(
            "{mask} {:?} {:?}",
            tree_contents(&fa).into_keys().collect::<Vec<_>>(),
            tree_contents(&fb).into_keys().collect::<Vec<_>>()
        );
        both_have(&fa, &fb, "text", &["LINE 3\n", "LINE 33\n"]);
        a.stop().unwrap();
        b.stop().unwrap();
    }
}

#[test]
fn a_backup_and_a_new_file_survive_a_crash() {
    for between in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let v = volume(dir.path(), 1);
        let f = fs(&v);
        put(&f, "text", "old");
        v.flush_all().unwrap();
        rename(&f, "text", "text~");
        if between {
            v.flush_all().unwrap();
        }
        put(&f, "text", "new");
        f.fsync(walk(&f, "text")).unwrap();
        drop(f);
        let v = crash(&v, dir.path(), 1);
        let f = fs(&v);
        assert_eq!(
            (get(&f, "text"), get(&f, "text~")),
            ("new".into(), "old".into())
        );
        assert_eq!(tree_contents(&f).len(), 2);
        v.stop().unwrap();
    }
}

#[test]
fn recreate_and_remove_in_one_commit_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    for text in ["first", "second"] {
        put(&f, "f", text);
        v.flush_all().unwrap();
    }
    f.unlink(ROOT_INO, b"f").unwrap();
    v.flush_all().unwrap();
    // Nothing is committed in between.
    let still = v.clone();
    let began = std::sync::mpsc::channel();
    let go_on = std::sync::mpsc::channel::<()>();
    let held = std::thread::spawn(move || {
        still.while_quiescent(move || {
            began.0.send(()).unwrap();
            go_on.1.recv().unwrap();
        })
    });
    began.1.recv().unwrap();
    put(&f, "f", "third");
    f.unlink(ROOT_INO, b"f").unwrap();
    go_on.0.send(()).unwrap();
    held.join().unwrap().unwrap();
    v.flush_all().unwrap();
    assert_eq!(tree_contents(&f).keys().collect::<Vec<_>>(), [""; 0]);
    v.stop().unwrap();
}

#[test]
fn save_that_reverts_the_previous_save_is_committed() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    put(&f, "f", "first");
    v.flush_all().unwrap();
    let save = |text: &str| {
        put(&f, "tmp", text);
        f.rename(
            RawFolderName::new(ROOT_INO, b"tmp"),
            RawFolderName::new(ROOT_INO, b"f"),
            RenameMode::Replace,
        )
        .unwrap();
    };
    // In some rounds, the second save races with the commit of the first.
    for round in 0..60 {
        save(&format!("second {round}"));
        std::thread::sleep(Duration::from_micros(100 * round));
        save("first");
        v.flush_all().unwrap();
        let ino = f.lookup(ROOT_INO, b"f").unwrap().unwrap().ino;
        let view = v.view();
        let name = cellfs_base::name::EntryName::new("f").unwrap();
        let dirs = [cellfs_base::id::FileId::ROOT];
        let shown =
            cellfs_model::merge::visible::lookup(v.source(&view), &view.state, &dirs, &name);
        let blob = shown.unwrap().unwrap().blob;
        assert_eq!(f.read(ino, 0, 100).unwrap(), b"first", "round {round}");
        assert_eq!(v.repo.size(&blob).unwrap(), 5, "round {round}");
    }
    v.stop().unwrap();
}

#[test]
fn split_off_conflict_copy_keeps_its_mode() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fa, "f", "one\n");
    let set = SetAttr {
        mode: Some(0o750),
        ..SetAttr::default()
    };
    fa.setattr(walk(&fa, "f"), set).unwrap();
    sync(&a, &b);
    put(&fa, "f", "here\n");
    put(&fb, "f", "there\n");
    sync(&a, &b);
    let copy = tree_contents(&fa)
        .into_keys()
        .find(|n| n.contains("conflict"));
    let copy = copy.unwrap().trim_start_matches('/').to_owned();
    fa.link(walk(&fa, &copy), ROOT_INO, b"linked").unwrap();
    let from = RawFolderName::new(ROOT_INO, copy.as_bytes());
    fa.rename(
        from,
        RawFolderName::new(ROOT_INO, b"moved"),
        RenameMode::NoReplace,
    )
    .unwrap();
    sync(&a, &b);
    for f in [&fa, &fb] {
        for name in ["f", "moved", "linked"] {
            let stat = f.getattr(walk(f, name)).unwrap();
            assert_eq!(stat.attr.mode, 0o750, "{name}");
        }
    }
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn remotely_moved_file_is_not_resumed() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fa, "f", "old");
    sync(&a, &b);
    let from = RawFolderName::new(ROOT_INO, b"f");
    let to = RawFolderName::new(ROOT_INO, b"g");
    fb.rename(from, to, RenameMode::NoReplace).unwrap();
    fa.unlink(ROOT_INO, b"f").unwrap();
    sync(&a, &b);
    assert_eq!(get(&fa, "g"), "old");
    put(&fa, "f", "new");
    sync(&a, &b);
    for f in [&fa, &fb] {
        assert_eq!(
            tree_contents(f).into_keys().collect::<Vec<_>>(),
            ["/f", "/g"]
        );
        assert_eq!((get(f, "f"), get(f, "g")), ("new".into(), "old".into()));
    }
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn remotely_linked_file_is_not_resumed() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fa, "f", "old");
    sync(&a, &b);
    fb.link(walk(&fb, "f"), ROOT_INO, b"g").unwrap();
    fa.unlink(ROOT_INO, b"f").unwrap();
    sync(&a, &b);
    let names: Vec<String> = tree_contents(&fa).into_keys().collect();
    assert_eq!(names, ["/g"]);
    put(&fa, "f", "new");
    sync(&a, &b);
    for f in [&fa, &fb] {
        assert_eq!((get(f, "f"), get(f, "g")), ("new".into(), "old".into()));
        assert_eq!(f.getattr(walk(f, "g")).unwrap().nlink, 1);
    }
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn no_way_of_saving_merges_a_conflict_copy_into_the_file() {
    type Step = fn(&VolumeFs);
    let save: Step = |f| put(f, "f", "start\n");
    let ways: [(&str, &[Step]); 5] = [
        ("in place", &[save]),
        (
            "by a rename",
            &[
                |f| put(f, ".f.tmp", "start\n"),
                |f| rename(f, ".f.tmp", "f"),
            ],
        ),
        (
            "after a removal",
            &[|f| f.unlink(ROOT_INO, b"f").unwrap(), save],
        ),
        (
            "through a backup",
            &[
                |f| rename(f, "f", "f~"),
                save,
                |f| f.unlink(ROOT_INO, b"f~").unwrap(),
            ],
        ),
        (
            "through a hard link as the backup",
            &[
                |f| _ = f.link(walk(f, "f"), ROOT_INO, b"f~").unwrap(),
                |f| put(f, ".f.tmp", "start\n"),
                |f| rename(f, ".f.tmp", "f"),
                |f| f.unlink(ROOT_INO, b"f~").unwrap(),
            ],
        ),
    ];
    for (way, steps) in ways {
        for commits in 0..1 << (steps.len() - 1) {
            let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
            let a = volume(dirs[0].path(), 1);
            let b = volume(dirs[1].path(), 2);
            let fa = fs(&a);
            let fb = fs(&b);
            put(&fa, "f", "start\n");
            sync(&a, &b);
            put(&fa, "f", "start\nhere\n");
            put(&fb, "f", "start\nthere\n");
            sync(&a, &b);
            let shown = get(&fa, "f");

            for (index, step) in steps.iter().enumerate() {
                step(&fa);
                if commits & (1 << index) != 0 {
                    a.commit_now().unwrap();
                }
            }
            sync(&a, &b);
            let names = Vec::from_iter(tree_contents(&fa).into_keys());
            let case = format!("{way}, commits {commits:b}: {names:?}");
            assert_eq!(get(&fa, "f"), "start\n", "{case}");
            assert_eq!(names.len(), 2, "{case}");
            let copy = get(&fa, names[1].trim_start_matches('/'));
            assert!(copy.ends_with("here\n") && copy != shown, "{case}");
            assert_eq!(tree_contents(&fa), tree_contents(&fb), "{case}");
            a.stop().unwrap();
            b.stop().unwrap();
        }
    }
}

/// The ways in which a program puts a finished temporary file in the place of `text`.
const SAVES_BY_TWO_STEPS: [(&str, Option<&str>); 4] = [
    (".syncthing.text.tmp", None),
    ("text.sorted", None),
    ("text_exiftool_tmp", Some("text_original")),
    (
        ".syncthing.text.tmp",
        Some("text.sync-conflict-20260101-120000-ABCDEFG"),
    ),
];

#[test]
fn save_that_removes_or_renames_the_old_file_first_merges_with_remote_edits() {
    for (temporary, backup) in SAVES_BY_TWO_STEPS {
        // Each bit puts a commit after one of the steps, and the last one a crash.
        for commits in 0..8 {
            let dir = tempfile::tempdir().unwrap();
            let a = volume(&dir.path().join("a"), 1);
            let mut b = volume(&dir.path().join("b"), 2);
            let text = lines(40);
            put(&fs(&a), "text", &text);
            sync(&a, &b);
            b.pause_commits();
            let fb = fs(&b);
            let id = file_id(&fb, "text");

            put(&fb, temporary, &text.replace("line 3\n", "LINE 3\n"));
            if commits & 1 != 0 {
                b.flush_all().unwrap();
            }
            match backup {
                Some(backup) => rename(&fb, "text", backup),
                None => fb.unlink(ROOT_INO, b"text").unwrap(),
            }
            if commits & 2 != 0 {
                b.flush_all().unwrap();
            }
            rename(&fb, temporary, "text");
            if commits & 4 != 0 {
                b = crash(&b, &dir.path().join("b"), 2);
            }

            let fb = fs(&b);
            assert_eq!(file_id(&fb, "text"), id, "{temporary} {commits}");
            if let Some(backup) = backup {
                assert_eq!(get(&fb, backup), text);
                fb.unlink(ROOT_INO, backup.as_bytes()).unwrap();
            }
            put(&fs(&a), "text", &text.replace("line 33\n", "LINE 33\n"));
            sync(&a, &b);
            both_have(&fs(&a), &fb, "text", &["LINE 3\n", "LINE 33\n"]);
            a.stop().unwrap();
            b.stop().unwrap();
        }
    }
}

fn file_id(folder: &VolumeFs, name: &str) -> cellfs_base::id::FileId {
    let ino = walk(folder, name);
    folder.volume.lock().inodes[&ino].id()
}

#[test]
fn quick_saves_that_remove_first_keep_one_identity_for_any_content() {
    ABOVE.set(large::TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    for len in [10, 300_000] {
        large::put_bytes(&f, "photo.jpg", &testkit::noise(0, len));
        v.flush_all().unwrap();
        v.pause_commits();
        let id = file_id(&f, "photo.jpg");
        for save in 1..4 {
            large::put_bytes(&f, "photo.jpg.tmp", &testkit::noise(save, len));
            f.unlink(ROOT_INO, b"photo.jpg").unwrap();
            rename(&f, "photo.jpg.tmp", "photo.jpg");
        }
        v.flush_all().unwrap();
        assert_eq!(file_id(&f, "photo.jpg"), id);
        assert!(large::bytes(&f, "photo.jpg") == testkit::noise(3, len));
    }
    v.stop().unwrap();
}

#[test]
fn in_doubt_a_removal_and_a_rename_stay_two_files() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    for case in ["other name", "created later", "hard link"] {
        put(&f, "text", "old");
        if case == "hard link" {
            f.link(walk(&f, "text"), ROOT_INO, b"link").unwrap();
        }
        v.flush_all().unwrap();
        let id = file_id(&f, "text");
        let temporary = if case == "other name" {
            "draft.tmp"
        } else {
            "text.tmp"
        };
        if case != "created later" {
            put(&f, temporary, "new");
        }
        f.unlink(ROOT_INO, b"text").unwrap();
        put(&f, temporary, "new");
        rename(&f, temporary, "text");
        v.flush_all().unwrap();
        assert_ne!(file_id(&f, "text"), id, "{case}");
    }
    assert_eq!(get(&f, "link"), "old");
    v.stop().unwrap();
}

#[test]
fn quick_saves_through_one_backup_merge_with_a_remote_edit() {
    let dir = tempfile::tempdir().unwrap();
    let a = volume(&dir.path().join("a"), 1);
    let b = volume(&dir.path().join("b"), 2);
    let folder = fs(&a);
    let mut text = lines(40);
    put(&folder, "text", &text);
    sync(&a, &b);
    put(&fs(&b), "text", &text.replace("line 33\n", "remote\n"));

    a.pause_commits();
    for number in 1..4 {
        rename(&folder, "text", "text~");
        text = text.replace(&format!("line {number}\n"), &format!("saved {number}\n"));
        put(&folder, "text", &text);
    }
    folder.unlink(ROOT_INO, b"text~").unwrap();
    sync(&a, &b);
    both_have(&folder, &fs(&b), "text", &["saved 1", "saved 3", "remote"]);
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn the_rotation_of_a_new_log_over_an_old_one_is_a_move() {
    let dir = tempfile::tempdir().unwrap();
    let a = volume(&dir.path().join("a"), 1);
    let b = volume(&dir.path().join("b"), 2);
    put(&fs(&a), "log.1", "yesterday\n");
    put(&fs(&a), "log", "today\n");
    sync(&a, &b);
    put(&fs(&b), "log", "today\nlater\n");
    rename(&fs(&a), "log", "log.1");
    sync(&a, &b);
    both_have(&fs(&a), &fs(&b), "log.1", &["today\nlater\n"]);
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn a_temporary_file_that_the_kernel_has_forgotten_still_saves() {
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let folder = fs(&volume);
    put(&folder, "note", "old");
    put(&folder, "unlike-name", "new");
    volume.flush_all().unwrap();
    let id_of = |name| {
        let ino = walk(&folder, name);
        volume.lock().inodes[&ino].id()
    };
    let before = id_of("note");

    let temporary = walk(&folder, "unlike-name");
    folder.forget(temporary, u64::MAX);
    assert!(!volume.lock().inodes.contains_key(&temporary));
    rename(&folder, "unlike-name", "note");
    assert_eq!(id_of("note"), before);
}
