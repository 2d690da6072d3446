//! Tests of passthrough I/O, simulated by opening the overlay files directly.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;

use testkit::SeededRng;

use super::failing::BrokenPackDir;
use super::random_ops::env_number;
use super::*;
use crate::inodes::inode::InodeContent;

const LINES: usize = 6_000;

/// Large enough for an overlay file.
fn text() -> String {
    (0..LINES).map(|n| line(n, "as it was")).collect()
}

/// A line of a fixed length.
fn line(n: usize, what: &str) -> String {
    format!("{n:05} {what:>25}\n")
}

const LINE: u64 = 32;

/// A program's passthrough descriptor.
struct PassthroughHandle {
    ino: InodeNumber,
    file: File,
    write: bool,
}

/// Opens a file with passthrough, or returns `None` if the volume declines.
fn open(f: &VolumeFs, ino: InodeNumber, write: bool) -> Option<PassthroughHandle> {
    let access = OpenAccess {
        write,
        keeps_content: true,
        passthrough: true,
        is_supervised: false,
    };
    match f.open_with_access(ino, access).unwrap() {
        OpenMode::Passthrough(s) => {
            let file = if write {
                OpenOptions::new().read(true).write(true).open(s.path())
            } else {
                s.file().unwrap().try_clone()
            };
            Some(PassthroughHandle {
                ino,
                file: file.unwrap(),
                write,
            })
        }
        _ => {
            f.release(ino, write);
            None
        }
    }
}

impl PassthroughHandle {
    fn put(&self, n: usize, what: &str) {
        let at = n as u64 * LINE;
        self.file
            .write_all_at(line(n, what).as_bytes(), at)
            .unwrap();
    }

    /// Closes the handle. The returned file simulates a remaining mapping.
    fn close(self, f: &VolumeFs) -> File {
        f.release(self.ino, self.write);
        self.file
    }
}

fn start() -> (tempfile::TempDir, std::path::PathBuf, Arc<Volume>) {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("v");
    let v = volume(&home, 1);
    put(&fs(&v), "text", &text());
    v.flush_all().unwrap();
    (dir, home, v)
}

fn has(f: &VolumeFs, path: &str, n: usize, what: &str) -> bool {
    let ino = walk(f, path);
    f.read(ino, n as u64 * LINE, 32).unwrap() == line(n, what).as_bytes()
}

fn soon(what: &str, mut is: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !is() {
        assert!(begin.elapsed() < Duration::from_secs(90), "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn is_unbound(v: &Volume, ino: InodeNumber) -> bool {
    let table = v.lock();
    let i = table.inodes.get(&ino);
    i.is_none_or(|i| i.passthrough.is_none() && matches!(i.data, InodeContent::Blob { .. }))
}

#[test]
fn passthrough_writes_are_detected_and_committed() {
    let (_dir, _, v) = start();
    let f = fs(&v);
    let ino = walk(&f, "text");
    let before = f.getattr(ino).unwrap();
    let p = open(&f, ino, true).unwrap();
    std::thread::sleep(Duration::from_millis(5));
    p.put(7, "by itself");
    p.file.write_all_at(b"more\n", LINES as u64 * LINE).unwrap();
    let now = f.getattr(ino).unwrap();
    assert_eq!(now.size, before.size + 5);
    assert!(now.attr.mtime > before.attr.mtime);
    assert!(has(&f, "text", 7, "by itself"));
    // The file is committed after a delay even while open.
    let head = v.view().heads;
    soon("a commit", || v.view().heads != head && v.dirty() == 0);
    p.put(8, "closed");
    drop(p.close(&f));
    soon("it is let go", || is_unbound(&v, ino));
    assert_eq!(v.dirty(), 0);
    assert!(has(&f, "text", 8, "closed"));
    // An open without a write causes no commit.
    let head = v.view().heads;
    let p = open(&f, ino, true).unwrap();
    drop(p.close(&f));
    soon("it is let go again", || is_unbound(&v, ino));
    assert_eq!(v.view().heads, head);
    fsck(&v);
    v.stop().unwrap();
}

#[test]
fn passthrough_writes_survive_a_crash_at_any_point() {
    for (committed, closed, again) in [
        (false, false, false),
        (false, true, false),
        (true, false, true),
        (true, true, true),
        (true, false, false),
        (true, true, false),
    ] {
        let (_dir, home, v) = start();
        let f = fs(&v);
        let ino = walk(&f, "text");
        let p = open(&f, ino, true).unwrap();
        p.put(1, "first");
        if committed {
            f.fsync(ino).unwrap();
            v.commit_now().unwrap();
        }
        if !committed || again {
            p.put(2, "second");
        }
        let commits = v.view().heads[0].stamp.seq;
        // A mapping stays writable after the descriptor is closed.
        let mapped = if closed {
            Some(p.close(&f))
        } else {
            std::mem::forget(p);
            None
        };
        let v = crash_after(&v, &home, 1, move || {
            if let Some(m) = mapped {
                m.write_all_at(line(3, "mapped").as_bytes(), 3 * LINE)
                    .unwrap();
                std::mem::forget(m);
            }
        });
        let f = fs(&v);
        let about = format!("committed {committed}, closed {closed}, again {again}");
        assert!(has(&f, "text", 1, "first"), "{about}");
        assert_eq!(has(&f, "text", 2, "second"), !committed || again, "{about}");
        assert_eq!(has(&f, "text", 3, "mapped"), closed, "{about}");
        // No conflict copy appears, and committed content is not committed again.
        assert_eq!(f.list(ROOT_INO).unwrap().len(), 1, "{about}");
        if committed && !again && !closed {
            assert_eq!(v.view().heads[0].stamp.seq, commits, "{about}");
        }
        // A second crash does not replay the same writes.
        let v = crash(&v, &home, 1);
        let f = fs(&v);
        assert!(has(&f, "text", 1, "first"), "{about}");
        assert_eq!(f.list(ROOT_INO).unwrap().len(), 1, "{about}");
        v.stop().unwrap();
    }
}

#[test]
fn passthrough_writes_to_two_versions_survive_a_crash() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let home = dirs[0].path().join("v");
    let a = volume(&home, 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fa, "text", &text());
    sync(&a, &b);
    let old = open(&fa, walk(&fa, "text"), true).unwrap();
    let edited = text().replace(&line(100, "as it was"), &line(100, "there"));
    put(&fb, "text", &edited);
    sync(&a, &b);
    let new = open(&fa, walk(&fa, "text"), true).unwrap();
    assert_ne!(old.ino, new.ino);
    let a = crash_after(&a, &home, 1, move || {
        old.put(10, "old");
        new.put(20, "new");
        std::mem::forget((old, new));
    });
    let fa = fs(&a);
    assert_eq!(fa.list(ROOT_INO).unwrap().len(), 1);
    for (n, what) in [(10, "old"), (20, "new"), (100, "there")] {
        assert!(has(&fa, "text", n, what), "{what}");
    }
    fsck(&a);
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn mapping_is_watched_after_close() {
    let (_dir, _, v) = start();
    let f = fs(&v);
    let ino = walk(&f, "text");
    let mapped = open(&f, ino, true).unwrap().close(&f);
    f.forget(ino, u64::MAX);
    std::thread::sleep(Duration::from_millis(700));
    let head = v.view().heads;
    mapped
        .write_all_at(line(9, "later").as_bytes(), 9 * LINE)
        .unwrap();
    soon("a commit", || v.view().heads != head);
    assert!(has(&f, "text", 9, "later"));
    assert!(!is_unbound(&v, ino));
    drop(mapped);
    soon("it is let go", || is_unbound(&v, ino));
    v.stop().unwrap();
}

#[test]
fn readers_are_not_journaled_and_see_a_later_writer() {
    let (_dir, _, v) = start();
    let f = fs(&v);
    let ino = walk(&f, "text");
    let big = "x".repeat(2 << 20);
    put(&f, "big", &big);
    v.flush_all().unwrap();
    let big = walk(&f, "big");
    soon("it is in the repository", || {
        is_unbound(&v, big) && is_unbound(&v, ino)
    });
    let last = v.journal.last();
    let reader = open(&f, big, false).unwrap();
    let other = open(&f, big, false).unwrap();
    assert_eq!(v.journal.last(), last);
    drop(other.close(&f));
    let writer = open(&f, big, true).unwrap();
    assert!(v.journal.last() > last);
    writer.file.write_all_at(b"written", 5).unwrap();
    let mut seen = [0; 7];
    reader.file.read_exact_at(&mut seen, 5).unwrap();
    assert_eq!(&seen, b"written");
    // Small files use the page cache, and so do new files, whose size is unknown.
    put(&f, "small", "small");
    v.flush_all().unwrap();
    assert!(open(&f, walk(&f, "small"), true).is_none());
    drop(writer.close(&f));
    drop(reader.close(&f));
    soon("it is let go", || is_unbound(&v, big));
    v.stop().unwrap();
}

#[test]
fn unlinked_passthrough_file_is_not_recovered() {
    for committed in [false, true] {
        let (_dir, home, v) = start();
        let f = fs(&v);
        let ino = walk(&f, "text");
        let p = open(&f, ino, true).unwrap();
        p.put(1, "first");
        f.unlink(ROOT_INO, b"text").unwrap();
        p.put(2, "after");
        if committed {
            v.flush_all().unwrap();
        }
        p.put(3, "later");
        let v = crash(&v, &home, 1);
        assert!(fs(&v).list(ROOT_INO).unwrap().is_empty(), "{committed}");
        v.stop().unwrap();
    }
}

#[test]
fn replaced_passthrough_file_is_not_recovered() {
    for closed in [false, true] {
        let (_dir, home, v) = start();
        let f = fs(&v);
        let p = open(&f, walk(&f, "text"), true).unwrap();
        p.put(1, "first");
        v.flush_all().unwrap();
        p.put(2, "second");
        if closed {
            drop(p.close(&f));
        } else {
            std::mem::forget(p);
        }
        let v = crash_after(&v, &home, 1, move || {
            put(&f, "tmp", "new");
            let from = RawFolderName::new(ROOT_INO, b"tmp");
            let to = RawFolderName::new(ROOT_INO, b"text");
            f.rename(from, to, RenameMode::Replace).unwrap();
        });
        let f = fs(&v);
        let names: Vec<String> = f
            .list(ROOT_INO)
            .unwrap()
            .iter()
            .map(|e| e.name.to_string())
            .collect();
        assert_eq!(
            (names, get(&f, "text")),
            (vec!["text".into()], "new".into())
        );
        v.stop().unwrap();
    }
}

#[test]
fn replacing_an_uncommitted_version_also_replaces_its_base() {
    for (saved, wrote_on) in [(true, false), (true, true), (false, false), (false, true)] {
        let (_dir, home, v) = start();
        let f = fs(&v);
        let p = open(&f, walk(&f, "text"), true).unwrap();
        p.put(1, "first");
        v.flush_all().unwrap();
        let mut rng = SeededRng::new(7);
        let noise: Vec<u8> = (0..150_000)
            .map(|_| u8::try_from(rng.below(256_u16)).unwrap())
            .collect();
        p.file.write_all_at(&noise, 1_000).unwrap();
        let broken = BrokenPackDir::disk(&v);
        v.flush_all().unwrap_err();
        if wrote_on {
            p.put(3, "third");
        }
        std::mem::forget(p);
        let v = crash_after(&v, &home, 1, move || {
            if saved {
                put(&f, "tmp", "new");
                let from = RawFolderName::new(ROOT_INO, b"tmp");
                let to = RawFolderName::new(ROOT_INO, b"text");
                f.rename(from, to, RenameMode::Replace).unwrap();
            } else {
                f.unlink(ROOT_INO, b"text").unwrap();
            }
            drop(broken);
        });
        let names: Vec<_> = tree_contents(&fs(&v)).into_keys().collect();
        let wanted: &[&str] = if saved { &["/text"] } else { &[] };
        assert_eq!(names, wanted, "saved {saved}, wrote on {wrote_on}");
        v.stop().unwrap();
    }
}

#[test]
fn passthrough_file_supports_truncate_and_rename() {
    let (_dir, home, v) = start();
    let f = fs(&v);
    let ino = walk(&f, "text");
    let p = open(&f, ino, true).unwrap();
    p.put(1, "first");
    let cut = SetAttr {
        size: Some(10 * LINE),
        ..SetAttr::default()
    };
    assert_eq!(f.setattr(ino, cut).unwrap().size, 10 * LINE);
    f.allocate(ino, PUNCH, 2 * LINE, LINE).unwrap();
    p.put(3, "third");
    put(&f, "other", "other\n");
    v.flush_all().unwrap();
    let from = RawFolderName::new(ROOT_INO, b"text");
    let to = RawFolderName::new(ROOT_INO, b"other");
    f.rename(from, to, RenameMode::Replace).unwrap();
    p.put(4, "fourth");
    drop(p.close(&f));
    v.flush_all().unwrap();
    let v = crash(&v, &home, 1);
    let f = fs(&v);
    let names: Vec<String> = f
        .list(ROOT_INO)
        .unwrap()
        .iter()
        .map(|e| e.name.to_string())
        .collect();
    assert_eq!(names, ["other"]);
    assert_eq!(f.getattr(walk(&f, "other")).unwrap().size, 10 * LINE);
    for (n, what) in [(1, "first"), (3, "third"), (4, "fourth")] {
        assert!(has(&f, "other", n, what), "{what}");
    }
    let zeros = f.read(walk(&f, "other"), 2 * LINE, 32).unwrap();
    assert!(zeros.iter().all(|b| *b == 0));
    v.stop().unwrap();
}

#[test]
fn remote_version_merges_with_passthrough_writes() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fa, "text", &text());
    sync(&a, &b);
    let held = walk(&fa, "text");
    let p = open(&fa, held, true).unwrap();
    p.put(10, "before");
    put(
        &fb,
        "text",
        &text().replace(&line(100, "as it was"), &line(100, "there")),
    );
    sync(&a, &b);
    // The open handle keeps the old version.
    let mut seen = [0; 32];
    p.file.read_exact_at(&mut seen, 100 * LINE).unwrap();
    assert_eq!(seen, line(100, "as it was").as_bytes());
    p.put(20, "after");
    // A second program opens the merged version.
    let now = open(&fa, walk(&fa, "text"), true).unwrap();
    now.put(30, "at the name");
    p.put(40, "at once");
    drop(now.close(&fa));
    drop(p.close(&fa));
    soon("all is committed", || {
        a.flush_all().unwrap();
        a.dirty() == 0 && a.lock().uncommitted.passthrough_inodes().next().is_none()
    });
    sync(&a, &b);
    for f in [&fa, &fb] {
        assert_eq!(f.list(ROOT_INO).unwrap().len(), 1);
        for (n, what) in [
            (10, "before"),
            (20, "after"),
            (30, "at the name"),
            (40, "at once"),
            (100, "there"),
        ] {
            assert!(has(f, "text", n, what), "{what}");
        }
    }
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn binding_survives_journal_trimming() {
    let (_dir, home, v) = start();
    let f = fs(&v);
    let ino = walk(&f, "text");
    let p = open(&f, ino, true).unwrap();
    let filler = "x".repeat(100 << 10);
    let names = || -> Vec<_> {
        let all = std::fs::read_dir(home.join("journal")).unwrap();
        all.map(|e| e.unwrap().file_name()).collect()
    };
    let first = names();
    let mut n = 0;
    while names().iter().any(|name| first.contains(name)) {
        put(&f, "filler", &format!("{n}{filler}"));
        if n % 50 == 0 {
            v.flush_all().unwrap();
        }
        n += 1;
        assert!(n < 5_000, "segments stay");
    }
    p.put(5, "still known");
    let v = crash(&v, &home, 1);
    assert!(has(&fs(&v), "text", 5, "still known"));
    v.stop().unwrap();
}

/// Programs on two nodes write distinct lines of a file through long-lived descriptors and
/// mappings, interleaved with commits, replication and crashes.
#[test]
fn random_passthrough_writes_lose_no_line() {
    let first = env_number("CELLFS_SEED", 0);
    for seed in first..first + env_number("CELLFS_HISTORIES", 3) {
        eprintln!("seed {seed}");
        history(seed);
    }
}

/// Chunked files are not merged, so a line may end up in a conflict copy.
#[test]
fn random_passthrough_writes_to_large_file_lose_no_line() {
    ABOVE.set(100_000);
    let first = env_number("CELLFS_SEED", 0);
    for seed in first..first + env_number("CELLFS_HISTORIES", 3) {
        eprintln!("seed {seed}");
        history(seed);
    }
}

fn history(seed: u64) {
    let mut rng = SeededRng::new(seed);
    let root = tempfile::tempdir().unwrap();
    let homes = [root.path().join("a"), root.path().join("b")];
    let mut nodes = [volume(&homes[0], 1), volume(&homes[1], 2)];
    put(&fs(&nodes[0]), "text", &text());
    sync(&nodes[0], &nodes[1]);
    let mut open_: [Vec<PassthroughHandle>; 2] = [Vec::new(), Vec::new()];
    let mut mapped: [Vec<File>; 2] = [Vec::new(), Vec::new()];
    let mut written: Vec<(usize, String)> = Vec::new();
    let mut slot = 0;
    let mut story = Vec::new();
    for step in 0..70 {
        let side = rng.below(2);
        let v = nodes[side].clone();
        let f = fs(&v);
        let did = match rng.below(16) {
            0 | 1 if open_[side].len() < 3 => {
                let ino = walk(&f, "text");
                let write = rng.below(4) > 0;
                match open(&f, ino, write) {
                    Some(p) => open_[side].push(p),
                    None => assert!(!write, "seed {seed}: not by itself\n{story:?}"),
                }
                format!("open {ino} {write}")
            }
            2 | 3 if !open_[side].is_empty() => {
                let at = rng.below(open_[side].len());
                let p = open_[side].remove(at);
                let ino = p.ino;
                let write = p.write;
                let file = p.close(&f);
                let stays = write && rng.below(2) == 0;
                if stays {
                    mapped[side].push(file);
                }
                format!("close {ino}, mapped {stays}")
            }
            4..=7 if !open_[side].is_empty() || !mapped[side].is_empty() => {
                let programs = open_[side].iter().filter(|p| p.write).map(|p| &p.file);
                let files: Vec<&File> = programs.chain(&mapped[side]).collect();
                let Some(file) = files.get(rng.below(files.len().max(1))) else {
                    continue;
                };
                // Keep edits far enough apart to merge cleanly.
                slot += 8;
                let what = format!("{side} {step}");
                file.write_all_at(line(slot, &what).as_bytes(), slot as u64 * LINE)
                    .unwrap();
                written.push((slot, what.clone()));
                format!("write {what}")
            }
            8 => {
                v.commit_now().unwrap();
                "commit".to_owned()
            }
            9 => {
                let ino = open_[side]
                    .first()
                    .map_or_else(|| walk(&f, "text"), |p| p.ino);
                f.fsync(ino).unwrap();
                "fsync".to_owned()
            }
            10..=12 => {
                v.flush_all().unwrap();
                pull(&nodes[side], &nodes[1 - side]);
                "tells".to_owned()
            }
            13 => {
                let to = format!("text{}", rng.below(3));
                let now = walk(&f, "text");
                let from = RawFolderName::new(ROOT_INO, b"text");
                let to = RawFolderName::new(ROOT_INO, to.as_bytes());
                f.rename(from, to, RenameMode::Replace).unwrap();
                f.rename(to, from, RenameMode::Replace).unwrap();
                format!("there and back {now}")
            }
            14 if rng.below(3) == 0 => {
                open_[side].clear();
                mapped[side].clear();
                nodes[side] = crash(&v, &homes[side], u8::try_from(side).unwrap() + 1);
                "crash".to_owned()
            }
            _ => {
                std::thread::sleep(Duration::from_millis(rng.below(30)));
                continue;
            }
        };
        story.push(format!("{}: {did}", ["a", "b"][side]));
    }
    for side in 0..2 {
        let f = fs(&nodes[side]);
        for p in open_[side].drain(..) {
            p.close(&f);
        }
        mapped[side].clear();
        soon("all is committed", || {
            nodes[side].flush_all().unwrap();
            nodes[side].dirty() == 0
                && nodes[side]
                    .lock()
                    .uncommitted
                    .passthrough_inodes()
                    .next()
                    .is_none()
        });
    }
    sync(&nodes[0], &nodes[1]);
    for v in &nodes {
        let f = fs(v);
        let names: Vec<String> = f
            .list(ROOT_INO)
            .unwrap()
            .iter()
            .map(|e| e.name.to_string())
            .collect();
        let about = format!("seed {seed}: {names:?}\n{}", story.join("\n"));
        match ABOVE.get() {
            NEVER => assert_eq!(names, ["text"], "{about}"),
            _ => assert!(names.iter().all(|n| n.starts_with("text")), "{about}"),
        }
        let is_there = |n, w: &str| names.iter().any(|name| has(&f, name, n, w));
        let lost = written.iter().filter(|(n, w)| !is_there(*n, w));
        let lost: Vec<&String> = lost.map(|(_, what)| what).collect();
        assert!(lost.is_empty(), "{lost:?} are lost\n{about}");
        assert_eq!(
            f.getattr(walk(&f, "text")).unwrap().size,
            LINES as u64 * LINE
        );
        fsck(v);
        v.stop().unwrap();
    }
}
