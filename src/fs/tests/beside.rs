//! Tests of local and remote writes during the prehash of a large file.

use std::os::unix::fs::FileExt;

use super::large::{CUT, LEN, bytes, head, kind, line, noise, put_bytes, soon};
use super::large_more::{direct, write_at};
use super::*;
use crate::chunk::cut;
use crate::volume::inode::Data;
use crate::volume::spill::Spill;

fn spill_of(v: &Volume, ino: Ino) -> Arc<Spill> {
    match &v.lock().inodes.get(&ino).unwrap().data {
        Data::Spilled(s) => s.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_large_file_that_is_read_holds_no_commit_up_and_is_in_the_next() {
    ABOVE.set(CUT);
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let content = noise(31, LEN);
    // Simulate a prehash that never finishes.
    v.be_still();
    let ino = put_bytes(&f, "big", &content);
    let s = spill_of(&v, ino);
    assert!(s.seal());
    let turn = s.begin_look().unwrap();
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
    s.end_look(turn, None);
    assert!(!s.was_looked_at());
    let mut changed = content;
    changed[..3].copy_from_slice(b"new");
    v.commit_now().unwrap();
    assert_eq!(names(&v), ["big", "small", "there"]);
    assert!(bytes(&f, "big") == changed);
    assert_eq!(kind(&v, "big"), Kind::Large);
    fsck(&v);
    for v in [v, other] {
        v.stop().unwrap();
    }
}

fn git_names(v: &Volume) -> Vec<String> {
    let all = crate::record::git_tree::read(&*v.view().stage, &v.view().tree).unwrap();
    let names = all.into_iter().map(|e| String::from_utf8(e.name).unwrap());
    names.collect()
}

#[test]
fn large_files_that_nobody_waits_for_are_committed_one_after_the_other() {
    ABOVE.set(CUT);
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
        assert_eq!(kind(&v, &format!("f{n}")), Kind::Large);
    }
    v.stop().unwrap();
}

#[test]
fn what_others_write_to_a_file_that_is_read_for_a_commit_is_kept_and_so_is_that() {
    ABOVE.set(CUT);
    for is_removed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let v = volume(&dir.path().join("v"), 1);
        let other = volume(&dir.path().join("other"), 2);
        let (f, fo) = (fs(&v), fs(&other));
        put_bytes(&f, "big", &noise(50, LEN));
        v.flush_all().unwrap();
        pull(&v, &other);
        line(&v, &other);
        line(&other, &v);
        v.be_still();
        let (ours, theirs) = (noise(51, LEN), noise(52, LEN));
        let ino = put_bytes(&f, "big", &ours);
        let s = spill_of(&v, ino);
        assert!(s.seal());
        let turn = s.begin_look().unwrap();
        match is_removed {
            true => fo.unlink(ROOT_INO, b"big").unwrap(),
            false => drop(put_bytes(&fo, "big", &theirs)),
        }
        other.flush_all().unwrap();
        pull(&other, &v);
        s.end_look(turn, None);
        v.commit_now().unwrap();
        pull(&v, &other);
        for v in [&v, &other] {
            let mut all: Vec<Vec<u8>> = git_names(v)
                .iter()
                .map(|name| {
                    let head = head(v, name);
                    let out = dir.path().join("out");
                    let to = std::fs::File::create(&out).unwrap();
                    v.write_out(&head, &to).unwrap();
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
fn look(v: &Volume, s: &Spill, meanwhile: impl FnOnce()) {
    let turn = s.begin_look().unwrap();
    if s.is_watched() {
        s.begin_snapshot().unwrap();
    }
    let chunks = v.chunks().unwrap();
    let survey = cut::survey_into(&s.file().unwrap(), &mut |p, bytes| {
        chunks.put(&p.id, bytes).map_err(std::io::Error::other)?;
        Ok(())
    });
    chunks.flush().unwrap();
    meanwhile();
    assert!(s.end_look(turn, Some(survey.unwrap())));
}

#[test]
fn what_is_written_while_a_large_file_is_read_is_in_the_next_commit_whatever_crashes() {
    ABOVE.set(CUT);
    for by_itself in [false, true] {
        for is_committed in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let home = dir.path().join("v");
            let v = volume(&home, 1);
            let other = volume(&dir.path().join("other"), 2);
            let (f, fo) = (fs(&v), fs(&other));
            let mut content = noise(60, LEN);
            let ino = put_bytes(&f, "big", &content);
            v.flush_all().unwrap();
            v.be_still();
            let mine = match by_itself {
                true => direct(&f, ino, true),
                false => f.open(ino, true, false).map(|_| None).unwrap(),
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
            let s = spill_of(&v, ino);
            look(&v, &s, || write(2_000_000, b"meanwhile"));
            f.fsync(ino).unwrap();
            // Admitting a head first commits the prehashed content.
            put(&fo, "there", "too");
            other.flush_all().unwrap();
            pull(&other, &v);
            let out = dir.path().join("out");
            let to = std::fs::File::create(&out).unwrap();
            v.write_out(&head(&v, "big"), &to).unwrap();
            let committed = std::fs::read(&out).unwrap();
            assert_eq!(&committed[1_000_000..1_000_006], b"before");
            let after = |b: &[u8]| b[2_000_000..2_000_009] == *b"meanwhile";
            assert!(!after(&committed), "it was read before");
            assert!(bytes(&f, "big") == content, "who reads has all");
            drop((mine, file, s));
            let v = match is_committed {
                true => {
                    f.release(ino, true);
                    v.flush_all().unwrap();
                    v
                }
                false => {
                    drop(f);
                    crash(&v, &home, 1)
                }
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
fn a_large_file_that_is_changed_in_place_holds_no_commit_up() {
    ABOVE.set(CUT);
    let dir = tempfile::tempdir().unwrap();
    let v = volume(&dir.path().join("v"), 1);
    let other = volume(&dir.path().join("other"), 2);
    let (f, fo) = (fs(&v), fs(&other));
    let mut content = noise(61, LEN);
    let ino = put_bytes(&f, "big", &content);
    v.flush_all().unwrap();
    let before = head(&v, "big");
    v.be_still();
    write_at(&f, "big", 100, b"changed");
    content[100..107].copy_from_slice(b"changed");
    // Start a prehash without finishing.
    let turn = spill_of(&v, ino).begin_look().unwrap();
    put(&f, "small", "text");
    put(&fo, "there", "too");
    other.flush_all().unwrap();
    pull(&other, &v);
    assert_eq!(git_names(&v), ["big", "small", "there"]);
    assert_eq!(head(&v, "big"), before, "not yet");
    // After a failed prehash, the commit hashes the file.
    spill_of(&v, ino).end_look(turn, None);
    put(&fo, "there", "again");
    other.flush_all().unwrap();
    pull(&other, &v);
    assert_ne!(head(&v, "big"), before);
    assert!(bytes(&f, "big") == content);
    for v in [v, other] {
        v.stop().unwrap();
    }
}
