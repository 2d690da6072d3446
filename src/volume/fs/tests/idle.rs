//! Saves of unchanged content and new empty files, against the work of another node.

use super::identity::{STYLES, SaveStyle, assert_files, meet, save, with_two_nodes};
use super::*;

fn remove(f: &VolumeFs, name: &str) {
    f.unlink(ROOT_INO, name.as_bytes()).unwrap();
    f.volume().flush_all().unwrap();
}

fn mtime(f: &VolumeFs, name: &str) -> i64 {
    f.getattr(walk(f, name)).unwrap().attr.mtime
}

#[test]
fn a_later_unchanged_save_yields_with_its_time() {
    let cases = [("", "\0old"), ("", "old\n"), ("f merge=lww\n", "old\n")];
    for style in STYLES {
        for (attributes, old) in cases {
            eprintln!("{style:?} of {old:?} with {attributes:?}");
            with_two_nodes(|a, b| {
                put(a, ".gitattributes", attributes);
                put(a, "f", old);
                meet(a, b);
                save(a, "f", "new\n", SaveStyle::InPlace);
                let written = mtime(a, "f");
                save(b, "f", old, style);
                meet(a, b);
                assert_files(a, b, &[(".gitattributes", attributes), ("f", "new\n")]);
                assert_eq!([mtime(a, "f"), mtime(b, "f")], [written; 2]);
            });
        }
    }
}

#[test]
fn an_unchanged_save_yields_to_a_deletion_but_a_restored_file_does_not() {
    for style in STYLES {
        for is_deletion_local in [false, true] {
            eprintln!("{style:?}, the deleting node merges: {is_deletion_local}");
            with_two_nodes(|a, b| {
                put(a, "f", "old\n");
                meet(a, b);
                remove(a, "f");
                save(b, "f", "old\n", style);
                if is_deletion_local {
                    meet(b, a);
                } else {
                    meet(a, b);
                }
                let is_restored = matches!(style, SaveStyle::RemoveFirst);
                assert_files(a, b, &[("f", "old\n")][..usize::from(is_restored)]);
            });
        }
    }
}

#[test]
fn an_unchanged_save_of_merged_text_yields_to_a_deletion() {
    with_two_nodes(|a, b| {
        put(a, "f", "1\n2\n3\n");
        meet(a, b);
        put(a, "f", "one\n2\n3\n");
        put(b, "f", "1\n2\nthree\n");
        meet(a, b);
        remove(a, "f");
        put(b, "f", "one\n2\nthree\n");
        meet(a, b);
        assert_files(a, b, &[]);
    });
}

#[test]
fn a_git_index_that_is_refreshed_during_a_merge_yields() {
    let dir = tempfile::tempdir().unwrap();
    let index_after = |script: &str| {
        let mut shell = Command::new("sh");
        let status = shell.args(["-ec", script]).current_dir(dir.path()).status();
        assert!(status.unwrap().success());
        std::fs::read(dir.path().join(".git/index")).unwrap()
    };
    let base = index_after("git init -q; echo 1 >f; git add f");
    let refreshed = index_after("touch -d 2020-01-01 f; git update-index -q --refresh");
    let staged = index_after("echo 2 >f; git add f");
    let other = index_after("echo 3 >f; git add f");
    assert_ne!(base, refreshed);

    for (early, late, copies) in [
        (&staged, &refreshed, 0),
        (&refreshed, &staged, 0),
        (&staged, &other, 1),
    ] {
        with_two_nodes(|a, b| {
            let write = |f: &VolumeFs, bytes: &[u8]| {
                let ino = walk(f, "index");
                f.open(ino, true, true).unwrap();
                f.write(ino, 0, bytes).unwrap();
                f.release(ino, true);
            };
            put(a, "HEAD", "ref: refs/heads/main");
            put(a, "index", "");
            write(a, &base);
            meet(a, b);
            let ino = walk(b, "index");
            b.open(ino, true, false).unwrap();
            write(a, early);
            meet(a, b);
            b.write(ino, 0, late).unwrap();
            b.release(ino, true);
            meet(a, b);
            let files = tree_contents(b);
            assert_eq!(files.len(), 2 + copies, "{:?}", files.keys());
            assert!(files.values().any(|file| file.3 == staged));
        });
    }
}

#[test]
fn a_program_that_fills_its_empty_file_after_the_merge_loses_nothing() {
    with_two_nodes(|a, b| {
        put(a, "note", "first");
        let ino = b.create(ROOT_INO, b"note", 0o644, ME).unwrap().ino;
        meet(a, b);
        assert_files(a, b, &[("note", "first")]);
        b.write(ino, 0, b"second").unwrap();
        b.release(ino, true);
        meet(a, b);
        let mut texts = Vec::from_iter(tree_contents(a).into_values().map(|file| file.3));
        texts.sort();
        assert_eq!(texts, [&b"first"[..], b"second"]);
    });
}

#[test]
fn the_time_that_a_yield_restores_does_not_stay_on_a_newer_write() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = [1, 2].map(|n| volume(&dir.path().join(n.to_string()), n));
    let [a, b] = volumes.each_ref().map(fs);
    put(&a, "f", "\0old");
    meet(&a, &b);
    let relay = volume(&dir.path().join("3"), 3);
    save(&a, "f", "\0new", SaveStyle::InPlace);
    pull(a.volume(), &relay);
    save(&a, "f", "\0newer", SaveStyle::InPlace);
    let written = mtime(&a, "f");
    save(&b, "f", "\0old", SaveStyle::InPlace);
    pull(&relay, b.volume());
    assert_eq!(get(&b, "f"), "\0new");
    meet(&a, &b);
    assert_files(&a, &b, &[("f", "\0newer")]);
    assert_eq!([mtime(&a, "f"), mtime(&b, "f")], [written; 2]);
    for volume in volumes.iter().chain([&relay]) {
        volume.stop().unwrap();
    }
}
