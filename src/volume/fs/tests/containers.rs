//! Tests of large files: crashes during a commit, container ownership, and history.

use std::os::unix::fs::{FileExt, MetadataExt};

use cellfs_past::resolve::ConflictChoice;
use testkit::noise;

use super::large::{
    LEN, TEST_THRESHOLD, bytes, connect_fetcher, head, is_contained, kind, put_bytes, soon,
};
use super::*;
use crate::inodes::overlay_file::OverlayFile;

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to.parent().unwrap()).unwrap();
    let done = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(done.unwrap().success());
}

/// Opens a file and returns the overlay file if passthrough is used. A reader's open follows a scrub.
pub(super) fn try_passthrough(
    f: &VolumeFs,
    ino: InodeNumber,
    write: bool,
) -> Option<Arc<OverlayFile>> {
    if !write {
        f.volume().chunks().unwrap().scrub(u64::MAX).unwrap();
    }
    let access = OpenAccess {
        write,
        keeps_content: true,
        passthrough: true,
        is_supervised: false,
    };
    match f.open_with_access(ino, access).unwrap() {
        OpenMode::Passthrough(s) => Some(s),
        _ => None,
    }
}

pub(super) fn write_at(f: &VolumeFs, name: &str, at: u64, text: &[u8]) {
    let ino = walk(f, name);
    f.open(ino, true, false).unwrap();
    f.write(ino, at, text).unwrap();
    f.release(ino, true);
}

#[test]
fn a_crash_between_any_two_steps_of_a_commit_loses_nothing() {
    ABOVE.set(TEST_THRESHOLD);
    let root = tempfile::tempdir().unwrap();
    let at = |name: &str| root.path().join(name);
    let content = noise(20, LEN);
    let v = volume(&at("v"), 1);
    let f = fs(&v);
    put(&f, "small", "text");
    v.flush_all().unwrap();
    let before = at("before");
    let after = at("after");
    let to = before.clone();
    let c = content.clone();
    let home = at("v");
    v.while_quiescent(move || {
        let ino = put_bytes(&f, "big", &c);
        f.fsync(ino).unwrap();
        copy(&home, &to);
    })
    .unwrap();
    v.commit_now().unwrap();
    let from = at("v");
    let to = after.clone();
    v.while_quiescent(move || copy(&from, &to)).unwrap();
    v.stop().unwrap();
    let overlays = |home: &Path| -> Vec<std::path::PathBuf> {
        let all = std::fs::read_dir(home.join("overlay")).unwrap();
        all.map(|e| e.unwrap().path()).collect()
    };
    assert_eq!(overlays(&before).len(), 1);
    let parts = ["git", "journal", "overlay", "chunks"];
    // A case selects the old or new state of every directory, plus a further modification.
    type TamperFn = fn(&Path);
    let states: [(&str, [bool; 4], TamperFn); 7] = [
        ("nothing is done", [false, false, false, false], |_| ()),
        ("the link is left", [false, false, false, false], |home| {
            let overlay = home.join("overlay");
            let file = std::fs::read_dir(&overlay).unwrap().next().unwrap();
            let file = file.unwrap().path();
            std::fs::hard_link(&file, file.with_extension("link")).unwrap();
        }),
        (
            "the sidecar is there",
            [false, false, false, true],
            |home| {
                for e in std::fs::read_dir(home.join("chunks/containers")).unwrap() {
                    let path = e.unwrap().path();
                    if path.extension().is_some_and(|e| e == "data") {
                        std::fs::remove_file(path).unwrap();
                    }
                }
            },
        ),
        (
            "the container is there",
            [false, false, false, true],
            |_| (),
        ),
        (
            "the objects are there",
            [true, false, false, true],
            |home| {
                // Refs are written only after the head record.
                std::fs::remove_dir_all(home.join("git/refs/cellfs")).unwrap();
            },
        ),
        ("it is a commit", [true, true, false, true], |_| ()),
        ("the overlay file went", [true, true, false, true], |home| {
            for e in std::fs::read_dir(home.join("overlay")).unwrap() {
                std::fs::remove_file(e.unwrap().path()).unwrap();
            }
        }),
    ];
    for (what, of, harm) in states {
        let home = at("again");
        for (part, is_after) in parts.into_iter().zip(of) {
            let from = if is_after { &after } else { &before };
            if from.join(part).exists() {
                copy(&from.join(part), &home.join(part));
            }
        }
        harm(&home);
        let v = volume(&home, 1);
        let f = fs(&v);
        assert!(bytes(&f, "big") == content, "{what}");
        assert_eq!(kind(&v, "big"), FileKind::Large, "{what}");
        assert_eq!(get(&f, "small"), "text", "{what}");
        assert!(overlays(&home).is_empty(), "{what}");
        let s = v.chunks().unwrap().stats();
        assert_eq!((s.containers, s.live_bytes), (1, 0), "{what}");
        fsck(&v);
        v.stop().unwrap();
        // The recovered state survives a restart.
        let v = volume(&home, 1);
        assert!(bytes(&fs(&v), "big") == content, "{what}");
        v.stop().unwrap();
        std::fs::remove_dir_all(&home).unwrap();
    }
}

#[test]
fn readers_use_the_container_until_a_write() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("v");
    let v = volume(&home, 1);
    let f = fs(&v);
    let content = noise(21, LEN);
    put_bytes(&f, "one", &content);
    put_bytes(&f, "two", &content);
    v.flush_all().unwrap();
    let one = walk(&f, "one");
    let two = walk(&f, "two");
    soon("containers", || {
        is_contained(&v, one) && is_contained(&v, two)
    });
    let old = head(&v, "one");
    assert_eq!(head(&v, "two"), old);
    let reader = try_passthrough(&f, one, false).expect("by the file itself");
    let sha256 = v.large.manifest_head(&old).unwrap().sha256;
    let container = home.join(format!("chunks/containers/{sha256}.data"));
    let number = |m: std::fs::Metadata| m.ino();
    let same = number(reader.file().unwrap().metadata().unwrap());
    assert_eq!(same, number(std::fs::metadata(&container).unwrap()));
    // A second inode gets no passthrough, because a writer would take over the container.
    assert!(try_passthrough(&f, two, false).is_none());
    f.release(two, false);
    let writer = try_passthrough(&f, one, true).expect("by the file itself");
    assert!(!container.exists(), "it is the writer's now");
    assert!(Arc::ptr_eq(&reader, &writer));
    let file = std::fs::OpenOptions::new().write(true).open(writer.path());
    file.unwrap().write_all_at(b"changed", 100).unwrap();
    let mut seen = [0; 7];
    reader
        .file()
        .unwrap()
        .read_exact_at(&mut seen, 100)
        .unwrap();
    assert_eq!(&seen, b"changed");
    assert!(bytes(&f, "two") == content, "the other file");
    drop((reader, writer));
    f.release(one, true);
    f.release(one, false);
    v.flush_all().unwrap();
    let mut changed = content.clone();
    changed[100..107].copy_from_slice(b"changed");
    assert!(bytes(&f, "one") == changed);
    soon("it is let go and contained", || {
        v.flush_all().unwrap();
        is_contained(&v, one)
    });
    let new = v.large.manifest_head(&head(&v, "one")).unwrap().sha256;
    assert!(home.join(format!("chunks/containers/{new}.data")).exists());
    assert!(bytes(&f, "one") == changed && bytes(&f, "two") == content);
    // Write through the daemon while a reader uses passthrough.
    let reader = try_passthrough(&f, one, false).expect("by the file itself");
    write_at(&f, "one", 0, b"first");
    reader
        .file()
        .unwrap()
        .read_exact_at(&mut seen[..5], 0)
        .unwrap();
    assert_eq!(&seen[..5], b"first");
    f.release(one, false);
    let v = crash(&v, &home, 1);
    changed[..5].copy_from_slice(b"first");
    let f = fs(&v);
    assert!(bytes(&f, "one") == changed && bytes(&f, "two") == content);
    fsck(&v);
    v.stop().unwrap();
}

#[test]
fn edited_file_supports_passthrough_after_restart() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("v");
    let v = volume(&home, 1);
    let f = fs(&v);
    let mut content = noise(23, LEN);
    put_bytes(&f, "through", &content);
    put_bytes(&f, "itself", &noise(24, LEN));
    v.flush_all().unwrap();
    soon("containers", || {
        is_contained(&v, walk(&f, "through")) && is_contained(&v, walk(&f, "itself"))
    });
    write_at(&f, "through", 100, b"changed");
    let ino = walk(&f, "itself");
    let writer = try_passthrough(&f, ino, true).expect("by the file itself");
    let file = std::fs::OpenOptions::new().write(true).open(writer.path());
    file.unwrap().write_all_at(b"changed", 100).unwrap();
    drop(writer);
    f.release(ino, true);
    v.stop().unwrap();
    drop((f, v));
    let v = volume(&home, 1);
    let f = fs(&v);
    content[100..107].copy_from_slice(b"changed");
    assert!(bytes(&f, "through") == content);
    for name in ["through", "itself"] {
        let ino = walk(&f, name);
        assert_eq!(&bytes(&f, name)[100..107], b"changed");
        assert!(
            try_passthrough(&f, ino, false).is_some(),
            "{name} is read in pieces"
        );
        f.release(ino, false);
    }
    fsck(&v);
    v.stop().unwrap();
}

#[test]
fn old_large_version_can_be_read_and_restored() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let a = volume(&dir.path().join("a"), 1);
    let b = volume(&dir.path().join("b"), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    let content = noise(22, LEN);
    put_bytes(&fa, "big", &content);
    let first = snapshots::head(&a);
    write_at(&fa, "big", 7, b"later");
    let second = snapshots::head(&a);
    fa.unlink(ROOT_INO, b"big").unwrap();
    a.flush_all().unwrap();
    let mut later = content.clone();
    later[7..12].copy_from_slice(b"later");
    let then = |f: &VolumeFs, spec: &str| {
        let ino = walk(f, &format!(".cellfs/at/{spec}/big"));
        f.read_handle(ino, 0, 0, u32::MAX).unwrap()
    };
    assert!(then(&fa, &first) == content && then(&fa, &second) == later);
    snapshots::restore(&a, "big", &first).unwrap().unwrap();
    assert!(bytes(&fa, "big") == content);
    assert_eq!(kind(&a, "big"), FileKind::Large);
    // A new peer receives the manifests of old versions too.
    sync(&a, &b);
    connect_fetcher(&a, &b);
    assert!(bytes(&fb, "big") == content);
    assert!(then(&fb, &second) == later);
    // Resolving a conflict restores the chosen version intact.
    write_at(&fa, "big", 0, b"of a");
    write_at(&fb, "big", 0, b"of b");
    sync(&a, &b);
    let copy = |f: &VolumeFs| {
        let all = f.list(ROOT_INO).unwrap();
        let mut names = all.into_iter().map(|e| e.name);
        names.find(|n| n.to_string().contains(".conflict-"))
    };
    let mine = copy(&fa).unwrap();
    let chosen = bytes(&fa, &mine.to_string());
    snapshots::resolve(&a, "big", ConflictChoice::Copy(mine)).unwrap();
    sync(&a, &b);
    assert_eq!(copy(&fb), None);
    assert!(bytes(&fa, "big") == chosen && bytes(&fb, "big") == chosen);
    for v in [&a, &b] {
        fsck(v);
        v.stop().unwrap();
    }
}

#[test]
fn damaged_chunk_is_fetched_again() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let a = volume(&dir.path().join("a"), 1);
    let b = volume(&dir.path().join("b"), 2);
    let content = noise(23, LEN);
    put_bytes(&fs(&a), "big", &content);
    sync(&a, &b);
    b.chunks().unwrap().flush().unwrap();
    let pack = dir.path().join("b/chunks/packs/00000000.pack");
    let file = std::fs::OpenOptions::new().write(true).open(&pack).unwrap();
    file.write_all_at(b"damage", 1 << 20).unwrap();
    let fetched = connect_fetcher(&a, &b);
    assert!(bytes(&fs(&b), "big") == content);
    assert_eq!(fetched.load(std::sync::atomic::Ordering::Relaxed), 1);
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn writes_racing_with_commits_are_not_lost() {
    ABOVE.set(TEST_THRESHOLD);
    const LINES: u64 = 60;
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("v");
    let v = volume(&home, 1);
    let f = fs(&v);
    put_bytes(&f, "big", &noise(24, 1 << 20));
    let text = |n: u64| format!("line {n:04}");
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|s| {
        s.spawn(|| {
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                v.commit_now().unwrap();
            }
        });
        for n in 0..LINES {
            let tmp = format!("new{}", n % 3);
            match n % 4 {
                // Write to a new file just as the commit freezes the file.
                0 => {
                    put_bytes(&f, &tmp, &bytes(&f, "big"));
                    std::thread::sleep(Duration::from_millis(n % 7));
                    write_at(&f, &tmp, n * 16_000, text(n).as_bytes());
                    let from = RawFolderName::new(ROOT_INO, tmp.as_bytes());
                    let to = RawFolderName::new(ROOT_INO, b"big");
                    f.rename(from, to, RenameMode::Replace).unwrap();
                }
                _ => write_at(&f, "big", n * 16_000, text(n).as_bytes()),
            }
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    let check = |f: &VolumeFs| {
        let all = bytes(f, "big");
        for n in 0..LINES {
            let at = usize::try_from(n * 16_000).unwrap();
            assert!(all[at..].starts_with(text(n).as_bytes()), "{n}");
        }
    };
    check(&f);
    f.fsync(walk(&f, "big")).unwrap();
    drop(f);
    let v = crash(&v, &home, 1);
    check(&fs(&v));
    fsck(&v);
    v.stop().unwrap();
}

#[test]
fn new_version_reports_the_version_it_replaces() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let a = volume(&dir.path().join("a"), 1);
    let b = volume(&dir.path().join("b"), 2);
    let fa = fs(&a);
    let content = noise(31, LEN);
    put_bytes(&fa, "big", &content);
    put_bytes(&fa, "other", &noise(32, LEN));
    a.flush_all().unwrap();
    pull_records(&a, &b);
    let met = b.large.take_large_file_changes().unwrap().added;
    assert!(met.len() == 2 && met.iter().all(|m| m.replaces.is_none()));
    let met_after = |what: &str| {
        a.flush_all().unwrap();
        pull_records(&a, &b);
        let met = b.large.take_large_file_changes().unwrap().added;
        let [m] = met[..] else {
            panic!("{what}: {met:?}");
        };
        assert_eq!(m.head, head(&a, "big"), "{what}");
        m.replaces
    };
    let before = head(&a, "big");
    write_at(&fa, "big", 100_000, &[7; 4096]);
    assert_eq!(met_after("a write"), Some(before));
    // An editor save by rename.
    let before = head(&a, "big");
    put_bytes(&fa, "new", &content[..LEN - 5]);
    fa.rename(
        RawFolderName::new(ROOT_INO, b"new"),
        RawFolderName::new(ROOT_INO, b"big"),
        RenameMode::Replace,
    )
    .unwrap();
    assert_eq!(met_after("a save"), Some(before));
    // A metadata change replaces no version.
    let ino = walk(&fa, "big");
    let mode = SetAttr {
        mode: Some(0o600),
        ..SetAttr::default()
    };
    fa.setattr(ino, mode).unwrap();
    assert_eq!(met_after("a mode"), None);
    b.stop().unwrap();
    a.stop().unwrap();
}
