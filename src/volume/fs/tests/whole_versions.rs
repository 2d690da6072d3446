//! Tests of the reads that find a state that a file had, with writes placed inside their passes.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use cellfs_commits::journal::{Journal, JournalEntry};
use cellfs_commits::writer::CommitWriter;
use cellfs_storage::chunk::cut;
use testkit::noise;

use super::containers::try_passthrough;
use super::large::put_bytes;
use super::*;
use crate::inodes::overlay_file::OverlayFile;
use crate::large::hashing::PassLimits;

const LEN: usize = 1_500_000;

fn start(dir: &Path) -> (Arc<Volume>, InodeNumber) {
    let v = volume(dir, 1);
    let ino = put_bytes(&fs(&v), "image", &noise(1, LEN));
    v.flush_all().unwrap();
    v.pause_commits();
    (v, ino)
}

/// Returns the length of the state that a read finds while `write` runs before each of its blocks. Asserts that the
/// file had this state.
fn read_beside(v: &Volume, file: &OverlayFile, write: impl Fn()) -> Option<u64> {
    let current = || cut::chunk_file(&std::fs::File::open(file.path()).unwrap()).unwrap();
    let states = Mutex::new(vec![current()]);
    let should_continue = || {
        write();
        states.lock().unwrap().push(current());
        true
    };
    let found = v
        .large
        .store_chunks(file, PassLimits::in_background(&should_continue))
        .unwrap()?;
    assert!(states.lock().unwrap().contains(&found));
    Some(found.len)
}

#[test]
fn a_pass_beside_unseen_writes_finds_a_real_state_or_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (v, ino) = start(dir.path());
    let file = try_passthrough(&fs(&v), ino, true).unwrap();
    let program = OpenOptions::new().write(true).open(file.path()).unwrap();
    let step = Cell::new(0_u64);
    let write = || {
        step.set(step.get() + 1);
        program.write_all_at(&step.get().to_le_bytes(), 0).unwrap();
    };

    let probe = tempfile::tempfile_in(dir.path()).unwrap();
    let has_reflinks = rustix::fs::ioctl_ficlone(&probe, &*file.file().unwrap()).is_ok();
    assert_eq!(read_beside(&v, &file, write).is_some(), has_reflinks);
    assert_eq!(read_beside(&v, &file, || ()), Some(LEN as u64));
    v.stop().unwrap();
}

#[test]
fn a_change_that_cannot_be_undone_makes_the_next_pass_pause_the_writers() {
    let dir = tempfile::tempdir().unwrap();
    let (v, ino) = start(dir.path());
    let f = fs(&v);
    f.open(ino, true, false).unwrap();
    f.write(ino, 0, b"edited").unwrap();
    let file = v.lock().inodes.overlay_of(ino).unwrap().clone();
    let len = Cell::new(LEN as u64);
    let shorten = || {
        if !file.pauses.is_paused() {
            len.set(len.get() - 1000);
            let size = Some(len.get());
            f.setattr(
                ino,
                SetAttr {
                    size,
                    ..SetAttr::default()
                },
            )
            .unwrap();
        }
    };

    assert!(read_beside(&v, &file, shorten).is_some_and(|found| found < LEN as u64));
    assert!(!file.pauses.is_paused());
    v.stop().unwrap();
}

#[test]
fn a_write_waits_for_the_end_of_a_pause() {
    let dir = tempfile::tempdir().unwrap();
    let (v, ino) = start(dir.path());
    let f = fs(&v);
    f.open(ino, true, false).unwrap();
    f.write(ino, 0, b"first").unwrap();
    let file = v.lock().inodes.overlay_of(ino).unwrap().clone();

    let began = Instant::now();
    let longest = Duration::from_millis(100);
    let _pause = file.pauses.begin(longest);
    f.write(ino, 0, b"later").unwrap();
    assert!(began.elapsed() >= longest);
    v.stop().unwrap();
}

#[test]
fn a_stripped_journal_has_only_the_writes_that_stay() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("v");
    let v = volume(&home, 1);
    let f = fs(&v);
    v.pause_commits();
    let open = f.create(ROOT_INO, b"open", 0o644, ME).unwrap().ino;
    f.write(open, 0, b"stays").unwrap();
    put(&f, "key", "a secret");
    let strip = move |worker: &mut crate::committing::worker::VolumeWorker<'_>| {
        let far = Instant::now() + Duration::from_secs(3600);
        worker
            .volume
            .lock()
            .uncommitted
            .set_first_write_time(open, far);
        worker.commit_due()?;
        worker.flush_held()?;
        let end = worker.rotate_journal(&worker.volume.view())?;
        worker.strip_journal_before(end, |_| true)
    };
    v.work.run(strip).unwrap().unwrap();

    let entries = Journal::read(&home.join("journal")).unwrap().entries;
    let text = format!("{entries:?}");
    assert!(
        text.contains(&format!("{:?}", b"stays")) && !text.contains(&format!("{:?}", b"a secret"))
    );
    assert!(
        !entries
            .iter()
            .any(|(_, entry)| matches!(entry, JournalEntry::Objects(_)))
    );
    let v = crash(&v, &home, 1);
    assert_eq!(get(&fs(&v), "open"), "stays");
    assert_eq!(get(&fs(&v), "key"), "a secret");
    v.stop().unwrap();
}
