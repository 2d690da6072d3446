//! Tests of local and remote writes during the prehash of a large file.

use std::os::unix::fs::FileExt;

use cellfs_storage::chunk::cut;
use testkit::noise;

use super::containers::{try_passthrough, write_at};
use super::large::{LEN, TEST_THRESHOLD, bytes, connect_fetcher, head, kind, put_bytes, soon};
use super::*;
use crate::inodes::inode::InodeContent;
use crate::inodes::overlay_file::OverlayFile;

fn overlay_of(v: &Volume, ino: InodeNumber) -> Arc<OverlayFile> {
    match &v.lock().inodes.get(&ino).unwrap().data {
        InodeContent::Overlay(s) => s.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn prehash_does_not_delay_other_commits() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let content = noise(31, LEN);
    // Simulate a prehash that never finishes.
    v.pause_commits();
    let ino = put_bytes(&f, "big", &content);
    let s = overlay_of(&v, ino);
    assert!(s.try_freeze());
    let generation = s.begin_prehash().unwrap();
    put(&f, "small", "text");
    let other = volume(&dir.path().with_extension("other"), 2);
    let fo = fs(&other);
    put(&fo, "there", "too");
    other.flush_all().unwrap();
    // Remote changes still arrive, and small files are still committed.
    pull(&other, &v);
    let names = |v: &Volume| git_names(v);
    assert_eq!(names(&v), ["small", "there"]);
    assert_eq!(get(&f, "there"), "too");
    // A write invalidates the prehash.
    f.open(ino, true, false).unwrap();
    f.write(ino, 0, b"new").unwrap();
    f.release(ino, true);
    s.finish_prehash(generation, None);
    assert!(!s.is_prehash_finished());
    let mut changed = content;
    changed[..3].copy_from_slice(b"new");
    v.commit_now().unwrap();
    assert_eq!(names(&v), ["big", "small", "there"]);
    assert!(bytes(&f, "big") == changed);
    assert_eq!(kind(&v, "big"), FileKind::Large);
    fsck(&v);
    for v in [v, other] {
        v.stop().unwrap();
    }
}

fn git_names(v: &Volume) -> Vec<String> {
    let all = cellfs_model::record::git_tree::read(&*v.view().stage, &v.view().tree).unwrap();
    let names = all.into_iter().map(|e| String::from_utf8(e.name).unwrap());
    names.collect()
}

#[test]
fn large_files_are_committed_in_the_background() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let all: Vec<Vec<u8>> = (0..4).map(|n| noise(40 + n, 600_000)).collect();
    for (n, content) in all.iter().enumerate() {
        put_bytes(&f, &format!("f{n}"), content);
    }
    soon("all are in commits", || git_names(&v).len() == 4);
    for (n, content) in all.iter().enumerate() {
        assert!(bytes(&f, &format!("f{n}")) == *content);
        assert_eq!(kind(&v, &format!("f{n}")), FileKind::Large);
    }
    v.stop().unwrap();
}

#[test]
fn remote_change_during_prehash_loses_no_version() {
    ABOVE.set(TEST_THRESHOLD);
    for is_removed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let v = volume(&dir.path().join("v"), 1);
        let other = volume(&dir.path().join("other"), 2);
        let f = fs(&v);
        let fo = fs(&other);
        put_bytes(&f, "big", &noise(50, LEN));
        v.flush_all().unwrap();
        pull(&v, &other);
        connect_fetcher(&v, &other);
        connect_fetcher(&other, &v);
        v.pause_commits();
        let ours = noise(51, LEN);
        let theirs = noise(52, LEN);
        let ino = put_bytes(&f, "big", &ours);
        let s = overlay_of(&v, ino);
        assert!(s.try_freeze());
        let generation = s.begin_prehash().unwrap();
        if is_removed {
            fo.unlink(ROOT_INO, b"big").unwrap();
        } else {
            put_bytes(&fo, "big", &theirs);
        }
        other.flush_all().unwrap();
        pull(&other, &v);
        s.finish_prehash(generation, None);
        v.commit_now().unwrap();
        pull(&v, &other);
        for v in [&v, &other] {
            let mut all: Vec<Vec<u8>> = git_names(v)
                .iter()
                .map(|name| {
                    let head = head(v, name);
                    let out = dir.path().join("out");
                    let to = std::fs::File::create(&out).unwrap();
                    v.large.fetch_and_copy(&head, &to).unwrap();
                    std::fs::read(&out).unwrap()
                })
                .collect();
            all.sort();
            let mut both = vec![ours.clone(), theirs.clone()];
            both.truncate(if is_removed { 1 } else { 2 });
            both.sort();
            assert!(all == both, "{:?}", git_names(v));
        }
        assert_eq!(git_names(&v), git_names(&other));
        for v in [v, other] {
            v.stop().unwrap();
        }
    }
}

/// Prehashes a file with possible writers, like the prehash thread.
fn run_prehash(v: &Volume, s: &OverlayFile, meanwhile: impl FnOnce()) {
    let generation = s.begin_prehash().unwrap();
    if s.is_watched() {
        s.begin_snapshot().unwrap();
    }
    let chunks = v.chunks().unwrap();
    let chunked_file = cut::chunk_file_into(&s.file().unwrap(), &mut |p, bytes| {
        chunks.put(&p.id, bytes).map_err(std::io::Error::other)?;
        Ok(())
    });
    chunks.flush().unwrap();
    meanwhile();
    assert!(s.finish_prehash(generation, Some(chunked_file.unwrap())));
}

#[test]
fn write_during_prehash_reaches_next_commit_despite_crash() {
    ABOVE.set(TEST_THRESHOLD);
    for by_itself in [false, true] {
        for is_committed in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let home = dir.path().join("v");
            let v = volume(&home, 1);
            let other = volume(&dir.path().join("other"), 2);
            let f = fs(&v);
            let fo = fs(&other);
            let mut content = noise(60, LEN);
            let ino = put_bytes(&f, "big", &content);
            v.flush_all().unwrap();
            v.pause_commits();
            let mine = if by_itself {
                try_passthrough(&f, ino, true)
            } else {
                f.open(ino, true, false).map(|_| None).unwrap()
            };
            let file = mine.as_ref().map(|s| {
                let file = std::fs::OpenOptions::new().write(true).open(s.path());
                file.unwrap()
            });
            let mut write = |at: usize, text: &[u8]| {
                match &file {
                    Some(file) => file.write_all_at(text, at as u64).unwrap(),
                    None => drop(f.write(ino, at as u64, text).unwrap()),
                }
                content[at..at + text.len()].copy_from_slice(text);
            };
            write(1_000_000, b"before");
            f.fsync(ino).unwrap();
            let s = overlay_of(&v, ino);
            run_prehash(&v, &s, || write(2_000_000, b"meanwhile"));
            f.fsync(ino).unwrap();
            // Admitting a head first commits the prehashed content.
            put(&fo, "there", "too");
            other.flush_all().unwrap();
            pull(&other, &v);
            let out = dir.path().join("out");
            let to = std::fs::File::create(&out).unwrap();
            v.large.fetch_and_copy(&head(&v, "big"), &to).unwrap();
            let committed = std::fs::read(&out).unwrap();
            assert_eq!(&committed[1_000_000..1_000_006], b"before");
            let after = |b: &[u8]| b[2_000_000..2_000_009] == *b"meanwhile";
            assert!(!after(&committed), "it was read before");
            assert!(bytes(&f, "big") == content, "who reads has all");
            drop((mine, file, s));
            let v = if is_committed {
                f.release(ino, true);
                v.flush_all().unwrap();
                v
            } else {
                drop(f);
                crash(&v, &home, 1)
            };
            assert!(
                bytes(&fs(&v), "big") == content,
                "{by_itself} {is_committed}"
            );
            pull(&v, &other);
            assert_eq!(git_names(&other), ["big", "there"], "no copies");
            assert_eq!(head(&v, "big"), head(&other, "big"));
            fsck(&v);
            for v in [v, other] {
                v.stop().unwrap();
            }
        }
    }
}

#[test]
fn in_place_edit_of_large_file_does_not_delay_commits() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let v = volume(&dir.path().join("v"), 1);
    let other = volume(&dir.path().join("other"), 2);
    let f = fs(&v);
    let fo = fs(&other);
    let mut content = noise(61, LEN);
    let ino = put_bytes(&f, "big", &content);
    v.flush_all().unwrap();
    let before = head(&v, "big");
    v.pause_commits();
    write_at(&f, "big", 100, b"changed");
    content[100..107].copy_from_slice(b"changed");
    // Start a prehash without finishing.
    let generation = overlay_of(&v, ino).begin_prehash().unwrap();
    put(&f, "small", "text");
    put(&fo, "there", "too");
    other.flush_all().unwrap();
    pull(&other, &v);
    assert_eq!(git_names(&v), ["big", "small", "there"]);
    assert_eq!(head(&v, "big"), before, "not yet");
    // After a failed prehash, the commit hashes the file.
    overlay_of(&v, ino).finish_prehash(generation, None);
    put(&fo, "there", "again");
    other.flush_all().unwrap();
    pull(&other, &v);
    assert_ne!(head(&v, "big"), before);
    assert!(bytes(&f, "big") == content);
    for v in [v, other] {
        v.stop().unwrap();
    }
}
