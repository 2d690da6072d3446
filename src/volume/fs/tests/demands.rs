//! Tests that a demand gets what it needs, and ends no wait of another file.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_removal::PurgeSelection;

use super::identity::assert_files;
use super::large::soon;
use super::*;

const TEMPORARY: &str = "tmp.Xa81LmnOpq";

fn path(text: &str) -> VolumePath {
    VolumePath::new(text.as_bytes()).unwrap()
}

fn rename(folder: &VolumeFs, from: &str, to: &str) {
    let [from, to] = [from, to].map(split);
    let [from, to] =
        [from, to].map(|(dir, name)| RawFolderName::new(walk(folder, dir), name.as_bytes()));
    folder.rename(from, to, RenameMode::Replace).unwrap();
}

fn is_committed(volume: &Volume, at: &str) -> bool {
    let view = volume.view();
    let history = cellfs_past::VolumeHistory::new(volume.repo.clone());
    let snapshot = history.current_snapshot(&crate::fs::history_tip(&view));
    snapshot.find(&path(at)).unwrap().is_some()
}

/// Writes a file as `mktemp` and a shell do. Its wait lasts until the test ends it.
fn begin_secret_save(folder: &VolumeFs, dir: &str) -> InodeNumber {
    let created = folder.create(walk(folder, dir), TEMPORARY.as_bytes(), 0o600, folder.owner);
    let ino = created.unwrap().ino;
    folder.write(ino, 0, b"secret").unwrap();
    folder.release(ino, true);
    folder.volume.lock().waiting.pause(ino);
    ino
}

fn with_ignore_rules(test: impl FnOnce(&VolumeFs, &VolumeFs)) {
    identity::with_two_nodes(|a, b| {
        put(a, ".cellfsignore", ".env\n");
        put(a, "junk", "junk");
        sync(a.volume(), b.volume());
        test(&fs_of_this_user(a.volume()), b);
    });
}

#[test]
fn a_flush_waits_for_a_change_that_is_behind_a_waiting_file() {
    with_ignore_rules(|a, _| {
        for dir in ["site", "new"] {
            a.mkdir(ROOT_INO, dir.as_bytes(), 0o755, ME).unwrap();
        }
        put(a, "new/index", "page");
        let volume = a.volume();
        volume.flush_all().unwrap();
        begin_secret_save(a, "site");
        rename(a, &format!("site/{TEMPORARY}"), TEMPORARY);
        rename(a, "new", "site");

        std::thread::scope(|scope| {
            let flush = scope.spawn(|| {
                volume.flush_path(&path("site/index")).unwrap();
                is_committed(volume, "site/index")
            });
            put(a, "other", "text");
            volume.flush_path(&path("other")).unwrap();
            assert!(is_committed(volume, "other") && !is_committed(volume, TEMPORARY));
            assert!(!flush.is_finished());
            a.unlink(ROOT_INO, TEMPORARY.as_bytes()).unwrap();
            assert!(flush.join().unwrap());
        });
    });
}

#[test]
fn no_purge_read_or_merge_ends_the_wait_of_a_new_file() {
    with_ignore_rules(|a, b| {
        begin_secret_save(a, "");
        let volume = a.volume();
        let selection = PurgeSelection::Versions(path("junk"), None);
        volume.plan_purge(&selection).unwrap();
        volume.settle(&[VolumePath::ROOT]).unwrap();
        volume.settle_for_git().unwrap();
        volume.flush_for_command(VolumePath::ROOT).unwrap();

        let plan = b.volume().plan_purge(&selection).unwrap();
        assert!(b.volume().commit_purge(selection, plan).unwrap());
        pull(b.volume(), volume);
        assert!(!is_committed(volume, "junk") && !is_committed(volume, TEMPORARY));
        rename(a, TEMPORARY, ".env");
        assert_eq!(get_local(a, ".env"), b"secret");
    });
}

fn get_local(folder: &VolumeFs, name: &str) -> Vec<u8> {
    let ino = walk(folder, name);
    assert!(folder.is_local(ino));
    folder.open(ino, false, false).unwrap();
    folder.read_handle(ino, 0, 0, 100).unwrap()
}

#[test]
fn no_read_or_merge_publishes_half_of_a_git_command() {
    with_ignore_rules(|a, b| {
        put(b, "remote", "text");
        b.volume().flush_all().unwrap();
        let volume = a.volume();
        let lock = EntryName::new("index.lock").unwrap();
        let began = Instant::now();
        volume.command_gate.take_lock(ROOT_INO, &lock);
        put(a, "checked-out", "text");

        volume.settle(&[&path("junk")]).unwrap();
        pull(b.volume(), volume);
        let was_published = is_committed(volume, "checked-out");
        // A lock counts only for a few seconds, which a busy machine can use up.
        assert!(!was_published || began.elapsed() >= cellfs_programs::COMMAND_PATIENCE);
        assert!(is_committed(volume, "remote"));

        volume.command_gate.release_lock(ROOT_INO, &lock);
        volume.settle_for_git().unwrap();
        assert!(is_committed(volume, "checked-out"));
    });
}

#[test]
fn a_list_of_reftables_that_cannot_wait_takes_its_tables_along() {
    identity::with_two_nodes(|a, b| {
        let git_dir = a.mkdir(ROOT_INO, b".git", 0o755, ME).unwrap().ino;
        put(a, ".git/list", "first");
        sync(a.volume(), b.volume());
        // Two nodes that repair one merge write equal versions, and a second save over those needs a commit.
        for node in [a, b] {
            put(node, ".git/list", "repaired");
            node.volume().flush_all().unwrap();
        }
        sync(b.volume(), a.volume());

        let volume = a.volume();
        volume.pause_commits();
        volume
            .command_gate
            .take_lock(git_dir, &EntryName::new("list.lock").unwrap());
        put(a, ".git/table", "refs");
        let heads = volume.view().head_ids();
        for text in ["table", "compacted"] {
            put(a, ".git/next", text);
            rename(a, ".git/next", ".git/list");
        }
        assert_ne!(volume.view().head_ids(), heads);
        assert!(is_committed(volume, ".git/table"));
    });
}

#[test]
fn a_panic_under_the_lock_of_the_table_stops_writes_and_commits() {
    let dir = tempfile::tempdir().unwrap();
    let first = volume(dir.path(), 1);
    let folder = fs(&first);
    first.pause_commits();
    put(&folder, "kept", "text");
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        let _table = first.lock();
        panic!("a bug in a request");
    }));
    assert!(panicked.is_err());

    assert!(folder.create(ROOT_INO, b"later", 0o644, ME).is_err());
    assert!(first.flush_all().is_err() && !is_committed(&first, "kept"));
    assert_eq!(get(&folder, "kept"), "text");
    assert!(first.stop().is_err());
    drop((folder, first));

    let second = volume(dir.path(), 1);
    assert_eq!(get(&fs(&second), "kept"), "text");
    second.stop().unwrap();
}

#[test]
fn a_failed_correction_of_a_merge_is_shown_and_repeated() {
    for (is_restarted, is_stored) in [(false, true), (true, true), (true, false)] {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("a");
        let mut a = volume(&home, 1);
        let b = volume(&dir.path().join("b"), 2);
        put(&fs(&a), "scan", "%PDF\0lease");
        sync(&a, &b);
        rename(&fs(&a), "scan", "lease");
        put(&fs(&b), "scan", "%PDF\0invoice");
        a.flush_all().unwrap();
        b.flush_all().unwrap();

        a.fails_corrections.store(true, Ordering::Release);
        pull(&b, &a);
        assert_eq!(a.warnings().lines().len(), 1);
        assert!(!is_committed(&a, "scan"));
        if is_stored {
            put(&fs(&a), "later", "text");
            a.flush_all().unwrap();
        } else {
            // The process ends between the merge and its correction.
            a.pause_commits();
            a.commit_now().unwrap();
            std::fs::remove_file(a.dir().join("uncorrected")).unwrap();
        }
        if is_restarted {
            a = crash(&a, &home, 1);
        } else {
            a.fails_corrections.store(false, Ordering::Release);
        }
        a.work.wake();
        soon("the correction", || {
            is_committed(&a, "scan") && a.warnings().lines().is_empty()
        });

        put(&fs(&a), "later", "text");
        sync(&a, &b);
        let expected = [
            ("later", "text"),
            ("lease", "%PDF\0lease"),
            ("scan", "%PDF\0invoice"),
        ];
        assert_files(&fs(&a), &fs(&b), &expected);
        a.stop().unwrap();
        b.stop().unwrap();
    }
}
