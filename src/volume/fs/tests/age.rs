//! Counts of work that must not grow with the length of the history.

use std::collections::{BTreeSet, HashSet};

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::path::VolumePath;
use cellfs_base::thresholds::Thresholds;
use cellfs_past::VolumeHistory;
use cellfs_past::deleted::DeletionQuery;

use super::large::{TEST_THRESHOLD, put_bytes};
use super::saves::rename;
use super::*;
use crate::fs::history_tip;
use crate::removal::versions::VersionIndex;

/// Makes one commit for each edit, spread over a few notes.
fn edit_notes(volume: &Arc<Volume>, edits: std::ops::Range<u32>) {
    let folder = fs(volume);
    for edit in edits {
        put(&folder, &format!("note{}", edit % 7), &edit.to_string());
        volume.flush_all().unwrap();
    }
}

/// Returns the names in all commits that a git client gets.
fn list_published_names(volume: &Volume) -> BTreeSet<String> {
    let tip = volume.publish_main().unwrap().unwrap().to_string();
    let out = Command::new("git")
        .args(["log", "-m", "--name-only", "--format=", &tip])
        .current_dir(volume.repo.path())
        .output()
        .unwrap();
    assert!(out.status.success(), "{out:?}");
    let names = String::from_utf8(out.stdout).unwrap();
    names.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn a_node_that_only_receives_keeps_its_journal_short() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("receiver");
    let author = volume(&dir.path().join("author"), 1);
    let receiver = volume(&home, 2);
    let folder = fs(&author);
    // Each head takes about 30 bytes, and a segment has 4 KiB.
    for edit in 0..200 {
        put(&folder, "note", &edit.to_string());
        author.flush_all().unwrap();
        pull(&author, &receiver);
    }
    let began = Instant::now();
    while receiver.journal.first() == 1 {
        assert!(
            began.elapsed() < Duration::from_secs(90),
            "the first segment stays"
        );
        std::thread::sleep(Duration::from_millis(10));
    }

    // Refs are not synced, so the journal alone must know the head.
    let refs = home.join("git/refs/cellfs/heads");
    let receiver = crash_after(&receiver, &home, 2, move || {
        std::fs::remove_dir_all(refs).unwrap();
    });
    assert_eq!(get(&fs(&receiver), "note"), "199");
    author.stop().unwrap();
    receiver.stop().unwrap();
}

#[test]
fn queries_after_a_start_decode_only_the_commits_that_concern_them() {
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let folder = fs(&volume);
    put(&folder, "old", "text");
    put(&folder, "gone", "text");
    volume.flush_all().unwrap();
    folder.unlink(ROOT_INO, b"gone").unwrap();
    for edit in 0..100 {
        put(&folder, &format!("note{}", edit % 50), &edit.to_string());
        volume.flush_all().unwrap();
    }
    let now = history_tip(&volume.view());
    let earlier_run = VolumeHistory::with_stored_index(volume.repo.clone());
    earlier_run.update_index(&now).unwrap();

    let history = VolumeHistory::with_stored_index(volume.repo.clone());
    let log = history.file_log(&now, &VolumePath::new(b"old").unwrap(), 50);
    assert_eq!(log.unwrap().pop().unwrap().what, ["created"]);
    let query = DeletionQuery {
        below: VolumePath::default(),
        since_ms: 0,
        limit: 50,
    };
    let deleted = history.deleted_files(&now, &query).unwrap().files;
    assert_eq!(
        Vec::from_iter(deleted.iter().map(|file| file.path.to_string())),
        ["gone"]
    );
    assert!(
        history.count_cached_commits() < 15,
        "{}",
        history.count_cached_commits()
    );
    volume.stop().unwrap();
}

#[test]
fn a_fetch_after_a_rest_reads_no_more_in_a_longer_history() {
    let count_reads = |commits: u32| {
        let dir = tempfile::tempdir().unwrap();
        let earlier_run = volume(dir.path(), 1);
        edit_notes(&earlier_run, 0..commits);
        earlier_run.upkeep.prepare_fetch().unwrap();
        edit_notes(&earlier_run, commits..commits + 3);
        // A node saves the times in a job, and its repack ends with its process.
        earlier_run.while_quiescent(|| ()).unwrap();
        earlier_run.repo.save_commit_times().unwrap();
        earlier_run.stop().unwrap();

        let volume = volume(dir.path(), 1);
        volume.publish_main().unwrap().unwrap();
        let reads = volume.repo.read_count();
        volume.stop().unwrap();
        reads
    };
    let short = count_reads(300);
    let long = count_reads(812);
    assert!(long < short + 100, "{short} and {long} objects");
}

#[test]
fn a_file_that_is_ignored_after_a_rest_is_in_no_published_commit() {
    for is_ignored in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let volume = volume(dir.path(), 1);
        let folder = fs(&volume);
        edit_notes(&volume, 0..3);
        put(&folder, "password", "text");
        edit_notes(&volume, 3..6);
        folder.unlink(ROOT_INO, b"password").unwrap();
        edit_notes(&volume, 6..9);
        volume.upkeep.prepare_fetch().unwrap();

        let rule = if is_ignored { "password" } else { "other" };
        put(&folder, ".gitignore", rule);
        volume.flush_all().unwrap();
        let names = list_published_names(&volume);
        assert_eq!(names.contains("password"), !is_ignored, "{names:?}");
        volume.stop().unwrap();
    }
}

/// Writes or deletes one of a few large files, whose contents repeat.
fn change_large_file(volume: &Arc<Volume>, rng: &mut fastrand::Rng) {
    let folder = fs(volume);
    let name = format!("file{}", rng.u8(..5));
    match rng.u8(..5) {
        0 => {
            let _may_be_missing = folder.unlink(ROOT_INO, name.as_bytes());
        }
        1 => put(&folder, &name, "small"),
        _ => {
            put_bytes(&folder, &name, &testkit::noise(rng.u64(..6), 110_000));
        }
    }
    volume.flush_all().unwrap();
}

#[test]
fn the_running_list_of_large_files_equals_a_scan() {
    ABOVE.set(TEST_THRESHOLD);
    for seed in 0..4 {
        let rng = &mut fastrand::Rng::with_seed(seed);
        let dir = tempfile::tempdir().unwrap();
        let own = volume(&dir.path().join("own"), 1);
        let other = volume(&dir.path().join("other"), 2);
        let large = &own.large;
        for _ in 0..30 {
            let retained = BTreeSet::from_iter(large.retained_files());
            match rng.u8(..6) {
                0 => change_large_file(&other, rng),
                1 => pull_records(&other, &own),
                2 => large
                    .mark_cached(&Vec::from_iter(rng.choice(retained)))
                    .unwrap(),
                _ => change_large_file(&own, rng),
            }

            let mut current = HashSet::new();
            own.store
                .visit_changed_records(None, &own.view(), |_, _, record| {
                    current.extend(crate::history::paths::manifest_heads(record));
                })
                .unwrap();
            let retained = HashSet::from_iter(large.retained_files());
            let listed = large.with_file_list(|list| {
                let heads = HashSet::from_iter(list.heads().map(|(_, head)| head));
                (heads, list.count(), list.unsecured().clone())
            });
            let scanned = (current.clone(), current.len(), &current - &retained);
            assert_eq!(listed.unwrap(), scanned, "seed {seed}");
            let others = HashSet::from_iter(large.retained_beyond_view().unwrap());
            assert_eq!(others, &retained - &current, "seed {seed}");
        }
        own.stop().unwrap();
        other.stop().unwrap();
    }
}

/// Returns the lifetimes of all contents in an order that does not depend on the order of reading.
fn describe_versions(index: &VersionIndex) -> BTreeSet<String> {
    let past = HashSet::<_>::from_iter(index.past_contents().map(|(sha256, _)| sha256));
    let mut lines = BTreeSet::new();
    for (sha256, history) in index.contents() {
        for lifetime in history.lifetimes() {
            let written = BTreeSet::from_iter(&lifetime.written);
            let removed = BTreeSet::from_iter(&lifetime.removed);
            let states = (lifetime.is_current, past.contains(sha256));
            lines.insert(format!("{sha256:?} {written:?} {removed:?} {states:?}"));
        }
    }
    lines
}

#[test]
fn an_index_of_versions_that_goes_on_from_a_saved_one_equals_a_new_one() {
    ABOVE.set(TEST_THRESHOLD);
    let rng = &mut fastrand::Rng::with_seed(1);
    let dir = tempfile::tempdir().unwrap();
    let own = volume(&dir.path().join("own"), 1);
    let other = volume(&dir.path().join("other"), 2);
    let saved = own.repo.path().join("derived/versions");
    let read_index = || {
        let mut index = VersionIndex::default();
        index.update(&own, &own.view()).unwrap();
        index
    };
    for _ in 0..8 {
        for _ in 0..3 {
            change_large_file(&own, rng);
            change_large_file(&other, rng);
        }
        pull_records(&other, &own);

        let continued = read_index();
        cellfs_base::io_error::ignore_not_found(std::fs::remove_file(&saved)).unwrap();
        assert_eq!(
            describe_versions(&continued),
            describe_versions(&read_index())
        );
        continued.save_for_next_start(&own).unwrap();
        assert!(VersionIndex::load_saved(&own, &own.view()).is_some());
    }
    own.stop().unwrap();
    other.stop().unwrap();
}

/// Stands for a kernel that notes which inodes it is to forget.
#[derive(Default)]
struct ReleaseRecorder(Mutex<Vec<u64>>);

impl crate::CacheInvalidator for ReleaseRecorder {
    fn invalidate(&self, _: &[crate::inodes::inode_table::CacheInvalidation]) {}

    fn release_inodes(&self, inodes: &[u64]) {
        self.0.lock().unwrap().extend(inodes);
    }
}

#[test]
fn many_new_inodes_make_the_kernel_forget_the_large_files_once() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let kernel = Arc::new(ReleaseRecorder::default());
    volume.mounts.add(2, kernel.clone());
    let folder = fs(&volume);
    put_bytes(&folder, "large", &testkit::noise(1, 110_000));
    volume.flush_all().unwrap();
    let release = || {
        let _has_freed = volume.upkeep.release_idle_caches(usize::MAX);
        std::mem::take(&mut *kernel.0.lock().unwrap())
    };
    assert_eq!(release(), [0; 0]);

    for number in 0..Thresholds::current().idle_inodes {
        put(&folder, &number.to_string(), "small");
    }
    let large = folder.lookup(ROOT_INO, b"large").unwrap().unwrap();
    assert_eq!(release(), [large.ino]);
    assert_eq!(release(), [0; 0]);
}

#[test]
fn the_inodes_beyond_a_share_are_the_least_recently_used_closed_ones() {
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let kernel = Arc::new(ReleaseRecorder::default());
    volume.mounts.add(2, kernel.clone());
    let folder = fs(&volume);
    let look_up = |number: usize| {
        let found = folder.lookup(ROOT_INO, number.to_string().as_bytes());
        found.unwrap().unwrap().ino
    };
    (0..99).for_each(|number| put(&folder, &number.to_string(), "small"));
    volume.flush_all().unwrap();
    let inos = Vec::from_iter((0..99).map(look_up));
    folder.open(inos[0], false, false).unwrap();
    inos[1..]
        .iter()
        .for_each(|ino| volume.lock().inodes.note_use(*ino));
    look_up(1);

    let release = |share| {
        let _has_freed = volume.upkeep.release_idle_caches(share);
        let mut released = std::mem::take(&mut *kernel.0.lock().unwrap());
        released.sort_unstable();
        released
    };
    assert_eq!(release(100), [0; 0]);
    assert_eq!(release(80), inos[2..22]);
    // This kernel forgets nothing, and is not asked again for the same excess.
    assert_eq!(release(80), [0; 0]);
}

#[test]
fn the_sync_of_a_directory_covers_a_renamed_file_whose_inode_was_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let kernel = Arc::new(ReleaseRecorder::default());
    volume.mounts.add(2, kernel.clone());
    let folder = fs(&volume);
    put(&folder, ".gitattributes", "*.db level=all\n");
    for name in ["accounts.db", "notes.txt"] {
        put(&folder, "draft", name);
        rename(&folder, "draft", name);
    }
    volume.flush_all().unwrap();
    let renamed = walk(&folder, "accounts.db");

    let _has_freed = volume.upkeep.release_idle_caches(0);
    let released = std::mem::take(&mut *kernel.0.lock().unwrap());
    assert!(released.contains(&renamed));
    for ino in released {
        volume.lock().forget(ino, u64::MAX);
    }
    assert_eq!(volume.upkeep.count_inodes(), 1);

    // A sync that has not reached its level leaves the file to the next one.
    for _ in 0..2 {
        let sync = folder.pending_sync(ROOT_INO, ConsistencyLevel::default());
        let sync = sync.unwrap().expect("the file has a level");
        assert_eq!(sync.list_arrived_inodes(), [renamed]);
        volume.lock().drop_if_idle(renamed);
        assert_eq!(volume.upkeep.count_inodes(), 2);
        drop(sync);
        assert_eq!(volume.upkeep.count_inodes(), 1);
    }
}
