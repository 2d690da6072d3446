//! Which document a name shows after one node moved a file and another wrote at its old name, and
//! which attributes survive a save.

use super::*;

const LEASE: &str = "%PDF\0lease";
const INVOICE: &str = "%PDF\0invoice";

#[derive(Debug, Clone, Copy)]
pub(super) enum SaveStyle {
    InPlace,
    RenameOver,
    RemoveFirst,
    BackupFirst,
}

pub(super) const STYLES: [SaveStyle; 4] = [
    SaveStyle::InPlace,
    SaveStyle::RenameOver,
    SaveStyle::RemoveFirst,
    SaveStyle::BackupFirst,
];

pub(super) fn with_two_nodes(test: impl FnOnce(&VolumeFs, &VolumeFs)) {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = [1, 2].map(|n| volume(&dir.path().join(n.to_string()), n));
    test(&fs(&a), &fs(&b));
    a.stop().unwrap();
    b.stop().unwrap();
}

pub(super) fn meet(a: &VolumeFs, b: &VolumeFs) {
    sync(a.volume(), b.volume());
}

fn rename(f: &VolumeFs, from: &str, to: &str) {
    let [from, to] = [from, to]
        .map(split)
        .map(|(dir, name)| RawFolderName::new(walk(f, dir), name.as_bytes()));
    f.rename(from, to, RenameMode::Replace).unwrap();
    f.volume().flush_all().unwrap();
}

fn chmod(f: &VolumeFs, name: &str, mode: u32) {
    let set = SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    f.setattr(walk(f, name), set).unwrap();
    f.volume().flush_all().unwrap();
}

pub(super) fn save(f: &VolumeFs, name: &str, text: &str, style: SaveStyle) {
    match style {
        SaveStyle::InPlace => put(f, name, text),
        SaveStyle::RenameOver => {
            put(f, "tmp", text);
            rename(f, "tmp", name);
        }
        SaveStyle::RemoveFirst => {
            f.unlink(ROOT_INO, name.as_bytes()).unwrap();
            f.volume().flush_all().unwrap();
            put(f, name, text);
        }
        SaveStyle::BackupFirst => {
            let backup = format!("{name}~");
            rename(f, name, &backup);
            put(f, name, text);
            f.unlink(ROOT_INO, backup.as_bytes()).unwrap();
        }
    }
    f.volume().flush_all().unwrap();
}

#[track_caller]
pub(super) fn assert_files(a: &VolumeFs, b: &VolumeFs, expected: &[(&str, &str)]) {
    for f in [a, b] {
        let all = tree_contents(f);
        let files = all.iter().filter(|(_, file)| file.0 != FileKind::Dir);
        let found: Vec<_> = files
            .map(|(path, file)| (&path[1..], str::from_utf8(&file.3).unwrap()))
            .collect();
        assert_eq!(found, expected);
    }
}

/// Moves `scan` to `kept` on one node and saves `new` on the other, in both orders and all styles.
fn race_move_and_save(old: &str, new: &str, expected: &[(&str, &str)]) {
    for (style, moves_first) in STYLES.into_iter().flat_map(|s| [(s, true), (s, false)]) {
        eprintln!("{style:?}, moves first: {moves_first}");
        with_two_nodes(|a, b| {
            put(a, "scan", old);
            meet(a, b);
            if moves_first {
                rename(b, "scan", "kept");
                save(a, "scan", new, style);
                meet(a, b);
            } else {
                save(a, "scan", new, style);
                rename(b, "scan", "kept");
                meet(b, a);
            }
            assert_files(a, b, expected);
        });
    }
}

#[test]
fn another_document_at_the_old_name_stays_apart_from_the_moved_file() {
    for (old, new) in [
        (LEASE, INVOICE),
        ("lease of a flat\n", "invoice from the dentist\n"),
    ] {
        race_move_and_save(old, new, &[("kept", old), ("scan", new)]);
    }
}

#[test]
fn an_edit_follows_the_moved_file_however_it_was_saved() {
    race_move_and_save(
        "one\ntwo\nthree\n",
        "one\n2\nthree\n",
        &[("kept", "one\n2\nthree\n")],
    );
}

#[test]
fn two_nodes_that_separate_the_same_file_create_no_copies() {
    with_two_nodes(|a, b| {
        let dir = tempfile::tempdir().unwrap();
        let relay = volume(dir.path(), 3);
        put(a, "scan", LEASE);
        meet(a, b);
        rename(b, "scan", "kept");
        save(a, "scan", INVOICE, SaveStyle::InPlace);
        pull(b.volume(), &relay);
        pull(a.volume(), b.volume());
        pull(&relay, a.volume());
        meet(a, b);
        assert_files(a, b, &[("kept", LEASE), ("scan", INVOICE)]);
        relay.stop().unwrap();
    });
}

#[test]
fn a_writer_that_has_not_heard_of_the_separation_continues_its_own_document() {
    with_two_nodes(|a, b| {
        put(a, "scan", LEASE);
        meet(a, b);
        rename(b, "scan", "kept");
        for text in ["%PDF\0inv", INVOICE] {
            save(a, "scan", text, SaveStyle::InPlace);
            pull(a.volume(), b.volume());
        }
        meet(a, b);
        assert_files(a, b, &[("kept", LEASE), ("scan", INVOICE)]);
    });
}

#[test]
fn a_move_that_arrives_while_the_next_document_is_written_keeps_both() {
    with_two_nodes(|a, b| {
        put(a, "scan", LEASE);
        meet(a, b);
        let ino = walk(a, "scan");
        a.open(ino, true, true).unwrap();
        rename(b, "scan", "kept");
        pull(b.volume(), a.volume());
        for text in ["%PDF\0inv", INVOICE] {
            a.write(ino, 0, text.as_bytes()).unwrap();
            a.volume().flush_all().unwrap();
        }
        a.release(ino, true);
        meet(a, b);
        assert_files(a, b, &[("kept", LEASE), ("scan", INVOICE)]);
    });
}

#[test]
fn both_documents_keep_the_names_that_their_authors_gave_them() {
    with_two_nodes(|a, b| {
        a.mkdir(ROOT_INO, b"tray", 0o755, ME).unwrap();
        put(a, "tray/scan", LEASE);
        meet(a, b);
        rename(b, "tray/scan", "kept");
        b.rmdir(ROOT_INO, b"tray").unwrap();
        save(a, "tray/scan", INVOICE, SaveStyle::InPlace);
        meet(a, b);
        assert_files(a, b, &[("kept", LEASE), ("tray/scan", INVOICE)]);

        rename(b, "tray/scan", "paid");
        save(a, "tray/scan", "%PDF\0will", SaveStyle::InPlace);
        rename(a, "tray/scan", "will");
        meet(a, b);
        assert_files(
            a,
            b,
            &[("kept", LEASE), ("paid", INVOICE), ("will", "%PDF\0will")],
        );
    });
}

#[test]
fn a_file_that_was_filed_or_rotated_is_not_a_backup() {
    for filed in ["album/photo", "2026-photo", "album/photo.1"] {
        with_two_nodes(|a, b| {
            a.mkdir(ROOT_INO, b"album", 0o755, ME).unwrap();
            put(a, "photo", "JFIF\0aunt");
            meet(a, b);
            rename(a, "photo", filed);
            put(a, "photo", "JFIF\0dog");
            put(b, "photo", "JFIF\0aunt, tagged");
            meet(a, b);
            assert_files(
                a,
                b,
                &[(filed, "JFIF\0aunt, tagged"), ("photo", "JFIF\0dog")],
            );
        });
    }
}

#[test]
fn a_save_does_not_undo_a_change_of_mode_made_elsewhere() {
    for style in STYLES {
        with_two_nodes(|a, b| {
            put(a, "script", "echo old\n");
            for mode in [0o600, 0o644] {
                chmod(a, "script", mode);
            }
            meet(a, b);
            chmod(a, "script", 0o755);
            save(b, "script", "echo new\n", style);
            chmod(b, "script", 0o644);
            meet(a, b);
            assert_files(a, b, &[("script", "echo new\n")]);
            assert_eq!(tree_contents(b)["/script"].1, 0o755, "{style:?}");
        });
    }
}

#[test]
fn a_file_recreated_with_an_earlier_mode_keeps_that_mode() {
    with_two_nodes(|a, b| {
        save(a, "script", "echo old\n", SaveStyle::InPlace);
        chmod(a, "script", 0o755);
        meet(a, b);
        save(a, "script", "echo new\n", SaveStyle::RemoveFirst);
        put(b, "other", "");
        meet(a, b);
        assert_eq!(tree_contents(b)["/script"].1, 0o644);
    });
}

#[test]
fn a_separated_document_stays_when_the_moved_file_returns_to_its_name() {
    with_two_nodes(|a, b| {
        put(a, "scan", LEASE);
        meet(a, b);
        save(b, "scan", INVOICE, SaveStyle::InPlace);
        rename(a, "scan", "kept");
        pull(a.volume(), b.volume());
        rename(a, "kept", "scan");
        meet(a, b);
        for folder in [a, b] {
            let files = tree_contents(folder);
            for text in [LEASE, INVOICE] {
                assert!(
                    files.values().any(|file| file.3 == text.as_bytes()),
                    "{files:?}"
                );
            }
        }
    });
}
