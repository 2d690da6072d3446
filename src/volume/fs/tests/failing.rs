//! Tests of temporarily failing commits and of damaged journals.

use std::sync::atomic::{AtomicBool, Ordering};

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_commits::chain;
use cellfs_commits::chain::{CommitContext, CommitRequest, CommitStorage, JournalCoverage};
use cellfs_commits::journal::{JournalEntry, JournalError};
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::objects::{GitObject, MemoryStore, ObjectKind, ObjectStore, id_of};

use super::*;
use crate::VolumeResult;

/// Guard that makes commits fail if a pack file is needed.
pub(super) struct BrokenPackDir(Arc<Volume>);

impl BrokenPackDir {
    pub(super) fn disk(v: &Arc<Volume>) -> Self {
        let dir = v.repo.pack_dir();
        std::fs::rename(&dir, dir.with_extension("away")).unwrap();
        Self(v.clone())
    }
}

impl Drop for BrokenPackDir {
    fn drop(&mut self) {
        let dir = self.0.repo.pack_dir();
        std::fs::rename(dir.with_extension("away"), &dir).unwrap();
    }
}

fn large(letter: &str, len: usize) -> String {
    letter.repeat(len)
}

fn rename(f: &VolumeFs, from: &str, to: &str) {
    let place = RawFolderName::new(ROOT_INO, from.as_bytes());
    f.rename(
        place,
        RawFolderName::new(ROOT_INO, to.as_bytes()),
        RenameMode::Replace,
    )
    .unwrap();
}

#[test]
fn a_save_while_commits_fail_makes_no_copy() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("v");
    let v = volume(&dir, 1);
    let f = fs(&v);
    put(&f, "large", &large("a", 300_000));
    v.flush_all().unwrap();
    let broken = BrokenPackDir::disk(&v);
    put(&f, "large", &large("b", 200_000));
    v.flush_all().unwrap_err();
    put(&f, "new", &large("c", 180_000));
    v.flush_all().unwrap_err();
    rename(&f, "new", "large");
    v.flush_all().unwrap_err();
    put(&f, "large", &large("d", 150_000));
    drop(broken);
    v.flush_all().unwrap();
    let names: Vec<_> = tree_contents(&f).into_keys().collect();
    assert_eq!(names, ["/large"]);
    assert_eq!(get(&f, "large"), large("d", 150_000));
}

#[test]
fn rewriting_identical_content_causes_no_conflict() {
    for len in [10, 200_000] {
        let dir = tempfile::tempdir().unwrap();
        let v = volume(&dir.path().join("v"), 1);
        let f = fs(&v);
        put(&f, "file", &large("a", len));
        v.flush_all().unwrap();
        for letter in ["a", "b", "b", "c"] {
            put(&f, "file", &large(letter, len));
            v.flush_all().unwrap();
            let names: Vec<_> = tree_contents(&f).into_keys().collect();
            assert_eq!(names, ["/file"], "{letter} {len}");
        }
        put(&f, "file", &large("c", len));
        v.flush_all().unwrap();
        put(&f, "new", &large("d", len));
        rename(&f, "new", "file");
        v.flush_all().unwrap();
        let names: Vec<_> = tree_contents(&f).into_keys().collect();
        assert_eq!(names, ["/file"], "{len}");
    }
}

#[test]
fn retried_commit_with_newer_bytes_causes_no_conflict() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(&dir.path().join("v"), 1);
    let f = fs(&v);
    put(&f, "file", &large("a", 200_000));
    v.flush_all().unwrap();
    let broken = BrokenPackDir::disk(&v);
    put(&f, "file", &large("b", 200_000));
    v.flush_all().unwrap_err();
    // The write goes to the same overlay file, so the retried commit includes the write.
    let ino = walk(&f, "file");
    f.open(ino, true, false).unwrap();
    f.write(ino, 0, b"later").unwrap();
    f.release(ino, true);
    drop(broken);
    v.flush_all().unwrap();
    put(&f, "new", &large("c", 180_000));
    rename(&f, "new", "file");
    v.flush_all().unwrap();
    let names: Vec<_> = tree_contents(&f).into_keys().collect();
    assert_eq!(names, ["/file"]);
}

#[test]
fn truncate_to_zero_is_a_single_journal_entry() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(&dir.path().join("v"), 1);
    let f = fs(&v);
    put(&f, "file", "text");
    v.flush_all().unwrap();
    let ino = walk(&f, "file");
    v.while_quiescent({
        let v = v.clone();
        move || {
            let before = v.journal.last();
            f.open(ino, true, true).unwrap();
            assert_eq!(v.journal.last(), before + 1);
            f.release(ino, true);
        }
    })
    .unwrap();
    v.stop().unwrap();
}

#[test]
fn nothing_is_written_once_the_journal_is_poisoned() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(&dir.path().join("v"), 1);
    let f = fs(&v);
    put(&f, "large", &large("a", 200_000));
    let ino = walk(&f, "large");
    f.open(ino, true, false).unwrap();
    f.write(ino, 0, b"before").unwrap();
    v.journal.poison("a test");
    // The write must fail even though overlay writes bypass the journal.
    let refused = f.write(ino, 0, b"after!").unwrap_err();
    assert!(refused.to_string().contains("poisoned"), "{refused}");
    let set = SetAttr {
        size: Some(5),
        ..SetAttr::default()
    };
    f.setattr(ino, set).unwrap_err();
    f.fsync(ino).unwrap_err();
    assert!(get(&f, "large").starts_with("before"));
    assert_eq!(get(&f, "large").len(), 200_000);
    v.stop().unwrap_err();
}

/// Storage that reports a full disk on the first attempt to append a head record.
struct FullOnce<'a>(&'a Volume, AtomicBool);

impl CommitStorage for FullOnce<'_> {
    fn hold(&self, pack: Vec<u8>, objects: ObjectBatch) -> VolumeResult<()> {
        self.0.store.hold(pack, objects)
    }

    fn flush(&self, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        self.0.store.flush(objects)
    }

    fn append(&self, entry: &JournalEntry) -> VolumeResult<u64> {
        if matches!(entry, JournalEntry::Committed(_)) && !self.1.swap(true, Ordering::Relaxed) {
            return Err(JournalError::Full.into());
        }
        self.0.store.append(entry)
    }

    fn last(&self) -> u64 {
        self.0.store.last()
    }

    fn sync(&self, number: u64) -> VolumeResult<()> {
        self.0.store.sync(number)
    }
}

#[test]
fn commit_is_retried_after_head_record_hits_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("v");
    let v = volume(&dir, 1);
    put(&fs(&v), "file", "text");
    v.flush_all().unwrap();
    let base = v.view();
    let disk = FullOnce(&v, AtomicBool::new(false));
    let context = CommitContext {
        disk: &disk,
        ..v.store.commit_context()
    };
    let stamp = {
        let mut table = v.lock();
        let stamp = table.counters.peek_stamp(clock::now_ms());
        table.counters.consume_stamp(stamp);
        stamp
    };
    let changes = [RecordChange::Field {
        id: FileId::ROOT,
        field: MetadataUpdate::SetMtime(7),
    }];
    let make = || {
        let stage = MemoryStore::over(base.stage.clone());
        let request = CommitRequest {
            stamp,
            births: 1,
            changes: &changes,
            message: "tried",
        };
        let prepared = chain::prepare_commit(&context, &base, &stage, &request)?;
        let coverage = JournalCoverage {
            upto: v.journal.last(),
            held: Vec::new(),
        };
        chain::make_durable(&context, &base, &stage, prepared, coverage)
    };
    make().unwrap_err();
    let head = make().unwrap().head.id;
    let v = crash(&v, &dir, 1);
    assert_eq!(get(&fs(&v), "file"), "text");
    assert!(v.repo.has(&head).unwrap());
    v.stop().unwrap();
}

#[test]
fn journal_damage_is_reported_and_reverts_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("v");
    let v = volume(&dir, 1);
    let f = fs(&v);
    for text in ["first", "second", "third"] {
        put(&f, "file", text);
        put(&f, text, text);
        v.flush_all().unwrap();
    }
    put(&f, "late", "late");
    v.stop().unwrap();
    let journal = dir.join("journal");
    // Use the first segment: damage at the very end looks like a torn write.
    let segments = std::fs::read_dir(&journal).unwrap();
    let segment = segments.map(Result::unwrap).min_by_key(|e| e.file_name());
    let segment = segment.unwrap();
    let whole = std::fs::read(segment.path()).unwrap();
    // Corrupt offsets spread over the segment.
    let written = whole.len() - whole.iter().rev().take_while(|b| **b == 0).count();
    for part in 0..12 {
        let at = 8 + (written - 9) * part / 12;
        let copy = dir.with_extension(format!("{part}"));
        let done = Command::new("cp").arg("-a").args([&dir, &copy]).status();
        assert!(done.unwrap().success());
        let mut bytes = whole.clone();
        bytes[at] ^= 4;
        std::fs::write(copy.join("journal").join(segment.file_name()), &bytes).unwrap();
        let v = volume(&copy, 1);
        let notes = cellfs_base::damage_notes::DamageNotes::in_dir(&copy);
        let told = notes.list_warnings();
        assert!(
            told.concat().contains("is damaged at byte"),
            "{at} of {written}: {told:?}"
        );
        let f = fs(&v);
        assert_eq!(get(&f, "file"), "third", "{at}");
        for text in ["first", "second", "third"] {
            assert_eq!(get(&f, text), text, "{at}");
        }
        let names: Vec<_> = tree_contents(&f).into_keys().collect();
        assert!(
            names.iter().all(|n| !n.contains("conflict")),
            "{at}: {names:?}"
        );
        let kept = copy.join("journal/damaged").join(segment.file_name());
        assert_eq!(std::fs::read(kept).unwrap(), bytes);
        put(&f, "file", "fourth");
        let v = crash(&v, &copy, 1);
        assert_eq!(notes.list_warnings(), told);
        assert_eq!(get(&fs(&v), "file"), "fourth");
        v.stop().unwrap();
    }
}

#[test]
fn a_lost_overlay_file_is_reported_unless_its_file_was_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("v");
    let v = volume(&dir, 1);
    let f = fs(&v);
    leave_crashed(&v, &dir, move || {
        let text = "x".repeat(200 << 10);
        put(&f, "thesis", &text);
        put(&f, "scratch", &text);
        f.unlink(ROOT_INO, b"scratch").unwrap();
    });
    std::fs::remove_dir_all(dir.join("overlay")).unwrap();
    let v = volume(&dir, 1);
    let notes = cellfs_base::damage_notes::DamageNotes::in_dir(&dir).list_warnings();
    assert!(
        matches!(&notes[..], [note] if note.contains("latest writes to thesis")),
        "{notes:?}"
    );
    v.stop().unwrap();
}

/// The next process would rely on entries that may exist only in the page cache.
#[test]
fn poisoned_journal_prevents_handover() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    put(&fs(&v), "f", "text");
    v.flush_all().unwrap();
    drop(v.freeze().unwrap());
    v.journal.poison("a test says so");
    let e = v.freeze().expect_err("it is poisoned").to_string();
    assert!(e.contains("a test says so"), "{e}");
    assert_eq!(get(&fs(&v), "f"), "text");
}

#[test]
fn a_file_that_is_deleted_before_its_failed_commit_leaves_no_version() {
    for is_renamed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let v = volume(&dir.path().join("v"), 1);
        let f = fs(&v);
        put(&f, "kept", "text");
        v.flush_all().unwrap();
        let broken = BrokenPackDir::disk(&v);
        put(&f, "new", &large("c", 300_000));
        v.flush_all().unwrap_err();
        if is_renamed {
            rename(&f, "new", "final");
        }
        f.unlink(ROOT_INO, if is_renamed { b"final" } else { b"new" })
            .unwrap();
        drop(broken);
        v.flush_all().unwrap();
        assert_eq!(Vec::from_iter(tree_contents(&f).into_keys()), ["/kept"]);
        let empty = id_of(ObjectKind::Blob, b"");
        assert!(!v.repo.has(&empty).unwrap(), "no version is empty");
    }
}

#[test]
fn a_name_that_is_used_again_while_its_first_commit_fails_has_the_last_content() {
    for way in ["rename", "delete", "delete and retry"] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("v");
        let v = volume(&dir, 1);
        let f = fs(&v);
        let broken = BrokenPackDir::disk(&v);
        put(&f, "file", &large("a", 300_000));
        v.flush_all().unwrap_err();
        let last = large("b", 200_000);
        if way == "rename" {
            put(&f, "new", &last);
            rename(&f, "new", "file");
        } else {
            f.unlink(ROOT_INO, b"file").unwrap();
            if way == "delete and retry" {
                let _either_outcome_is_right = v.flush_all();
            }
            put(&f, "file", &last);
        }
        drop(broken);
        v.stop().unwrap();
        drop((f, v));
        let f = fs(&volume(&dir, 1));
        assert_eq!(
            Vec::from_iter(tree_contents(&f).into_keys()),
            ["/file"],
            "{way}"
        );
        assert!(get(&f, "file") == last, "{way}");
    }
}

#[test]
fn a_panic_of_the_worker_stops_the_writes() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    v.work.run::<()>(|_| panic!("on purpose")).unwrap_err();
    v.stop().unwrap_err();
    let refusal = v.check_writable().unwrap_err().to_string();
    assert!(
        refusal.contains("a bug has stopped the commits"),
        "{refusal}"
    );
}
