//! Counts of work that must not grow with the length of the history.

use cellfs_base::path::VolumePath;
use cellfs_model::history::VolumeHistory;
use cellfs_model::history::deleted::DeletionQuery;

use super::*;
use crate::fs::history_tip;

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
    while receiver.journal().first() == 1 {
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
    let earlier_run = VolumeHistory::with_stored_index(volume.repo().clone());
    earlier_run.update_index(&now).unwrap();

    let history = VolumeHistory::with_stored_index(volume.repo().clone());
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
