//! Tests of manifests that falsely claim the SHA-256 of a different file.

use std::os::unix::fs::FileExt;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::record::change::RecordChange;
use cellfs_storage::chunk::manifest as list;
use cellfs_storage::chunk::manifest::ManifestNodeKind;
use cellfs_storage::chunk::{ChunkedFile, Sha256, cut};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use testkit::noise;

use super::containers::{try_passthrough, write_at};
use super::large::{
    LEN, TEST_THRESHOLD, bytes, connect_fetcher, head, is_contained, put_bytes, soon,
};
use super::*;
use crate::ChangeRequest;
use crate::error::VolumeError;

fn chunked_file_of(content: &[u8]) -> ChunkedFile {
    let mut file = tempfile::tempfile().unwrap();
    std::io::Write::write_all(&mut file, content).unwrap();
    cut::chunk_file(&file).unwrap()
}

/// Commits `content` with a manifest that claims the SHA-256 `as_of`. Returns the manifest head.
fn forge(v: &Volume, name: &str, content: &[u8], as_of: Sha256) -> Oid {
    let chunked_file = chunked_file_of(content);
    let mut at = 0;
    for p in &chunked_file.chunks {
        let piece = &content[at..at + p.len as usize];
        v.chunks().unwrap().put(&p.id, piece).unwrap();
        at += piece.len();
    }

    let chunked_file = ChunkedFile {
        sha256: as_of,
        ..chunked_file
    };
    let name = EntryName::new(name).unwrap();
    let made = v.apply_changes(move |_, stage, mint| {
        let mut put = |kind, data| match kind {
            ManifestNodeKind::Blob => stage.put(ObjectKind::Blob, data),
            ManifestNodeKind::Tree => stage.put(ObjectKind::Tree, data),
        };
        let head = list::write(&chunked_file, &mut put)?.head;
        let born = RecordChange::Create {
            id: mint(),
            parent: FileId::ROOT,
            name,
            kind: FileKind::Large,
            blob: head,
        };
        Ok::<_, cellfs_storage::git::objects::ObjectError>(ChangeRequest {
            changes: vec![born],
            message: "forged".to_owned(),
            output: head,
        })
    });
    made.unwrap().unwrap().0
}

/// Downloads a file into a container, as for a pinned file.
fn keep(from: &Volume, to: &Volume, head: &Oid) {
    let there = from.chunks().unwrap();
    let here = to.chunks().unwrap();
    let pieces: Vec<_> = to.large.missing_chunks(head, usize::MAX).unwrap();
    let pieces: Vec<_> = pieces.into_iter().map(|p| p.chunk).collect();
    let sha256 = to.large.manifest_head(head).unwrap().sha256;
    here.create_container(sha256, &pieces).unwrap();
    for (n, p) in (0..).zip(&pieces) {
        let piece = there.read(&p.id).unwrap().unwrap();
        here.fill(&sha256, n, &piece).unwrap();
    }
    here.flush().unwrap();
}

struct ForgeryFixture {
    dir: tempfile::TempDir,
    /// The author of the genuine file.
    a: Arc<Volume>,
    /// The node that received the forged file first.
    b: Arc<Volume>,
    truth: Vec<u8>,
    lie: Vec<u8>,
    sha256: Sha256,
}

/// Sets up a node with the complete forged file and only the record of the genuine file.
fn forgery_fixture(seed: u64) -> ForgeryFixture {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let a = volume(&at("a"), 1);
    let b = volume(&at("b"), 2);
    let liar = volume(&at("liar"), 3);
    // Use equal lengths, so only the chunks differ.
    let truth = noise(seed, LEN);
    let lie = noise(seed + 1, LEN);
    let sha256 = chunked_file_of(&truth).sha256;
    let forged = forge(&liar, "lie", &lie, sha256);
    pull_records(&liar, &b);
    assert_eq!(incomplete_files(&b), [forged]);
    keep(&liar, &b, &forged);
    liar.stop().unwrap();
    put_bytes(&fs(&a), "true", &truth);
    a.flush_all().unwrap();
    pull_records(&a, &b);
    ForgeryFixture {
        dir,
        a,
        b,
        truth,
        lie,
        sha256,
    }
}

impl ForgeryFixture {
    fn assert_genuine(&self, f: &VolumeFs, name: &str) {
        assert!(bytes(f, name) == self.truth, "{name}");
    }

    /// Asserts that reading the forged file returns the forged content or fails.
    fn assert_forged_or_unreadable(&self, f: &VolumeFs) {
        let read = f.read(walk(f, "lie"), 0, u32::MAX);
        assert!(read.is_err() || read.is_ok_and(|r| r == self.lie));
    }

    fn end(self) {
        for v in [&self.a, &self.b] {
            fsck(v);
            v.stop().unwrap();
        }
    }
}

#[test]
fn genuine_file_is_fetched_despite_forged_container() {
    let t = forgery_fixture(200);
    let f = fs(&t.b);
    let ino = walk(&f, "true");
    let of = head(&t.b, "true");
    assert_eq!(incomplete_files(&t.b), [of]);
    let lacks = f.read(ino, 0, 10);
    assert!(
        matches!(lacks, Err(VolumeError::FetchFailed(_))),
        "{lacks:?}"
    );
    let pieces = connect_fetcher(&t.a, &t.b);
    assert!(f.may_need_fetch(ino));
    t.assert_genuine(&f, "true");
    assert!(pieces.load(std::sync::atomic::Ordering::Relaxed) > 0);
    assert!(t.b.large.missing_chunks(&of, 9).unwrap().is_empty());
    t.assert_forged_or_unreadable(&f);
    t.end();
}

#[test]
fn genuine_file_is_usable_despite_forged_container() {
    let mut t = forgery_fixture(210);
    connect_fetcher(&t.a, &t.b);
    let f = fs(&t.b);
    let ino = walk(&f, "true");
    // A reader gets the genuine content, with or without passthrough.
    match try_passthrough(&f, ino, false) {
        Some(s) => {
            let mut read = vec![0; LEN];
            s.file().unwrap().read_exact_at(&mut read, 0).unwrap();
            assert!(read == t.truth);
        }
        None => t.assert_genuine(&f, "true"),
    }
    f.release(ino, false);
    let out = tempfile::tempfile().unwrap();
    t.b.large.fetch_and_copy(&head(&t.b, "true"), &out).unwrap();
    let mut copied = vec![0; LEN];
    out.read_exact_at(&mut copied, 0).unwrap();
    assert!(copied == t.truth);
    write_at(&f, "true", 100, b"changed");
    let mut changed = t.truth.clone();
    changed[100..107].copy_from_slice(b"changed");
    assert!(bytes(&f, "true") == changed);
    t.b.flush_all().unwrap();
    drop(f);
    t.b = crash(&t.b, &t.dir.path().join("b"), 2);
    connect_fetcher(&t.a, &t.b);
    let f = fs(&t.b);
    assert!(bytes(&f, "true") == changed);
    t.assert_forged_or_unreadable(&f);
    t.end();
}

#[test]
fn forged_and_genuine_content_stay_separate() {
    let t = forgery_fixture(220);
    connect_fetcher(&t.a, &t.b);
    let f = fs(&t.b);
    let lie = walk(&f, "lie");
    let reader = try_passthrough(&f, lie, false).expect("by the file itself");
    let mine = put_bytes(&f, "mine", &t.truth);
    t.b.flush_all().unwrap();
    soon("a container", || is_contained(&t.b, mine));
    t.assert_genuine(&f, "mine");
    t.assert_genuine(&f, "true");
    // The open handle still reads the forged content.
    let mut read = vec![0; LEN];
    reader.file().unwrap().read_exact_at(&mut read, 0).unwrap();
    assert!(read == t.lie);
    t.assert_forged_or_unreadable(&f);
    // A writer of the forged file must not take over the genuine container.
    let other = try_passthrough(&f, mine, false).expect("by the file itself");
    other.file().unwrap().read_exact_at(&mut read, 0).unwrap();
    assert!(read == t.truth);
    let access = OpenAccess {
        write: true,
        keeps_content: true,
        passthrough: true,
        is_supervised: false,
    };
    let refusal = f.open_with_access(lie, access).unwrap_err();
    assert_eq!(crate::fs::errno(&refusal), libc::EBUSY);
    other.file().unwrap().read_exact_at(&mut read, 0).unwrap();
    assert!(read == t.truth);
    let container = t.b.chunks().unwrap().container(&t.sha256).unwrap();
    assert!(container.is_some_and(|open| open.is_complete), "it is held");
    f.release(mine, false);
    f.release(lie, false);
    drop((reader, other));
    // After the last close, the forged file is writable as usual.
    write_at(&f, "lie", 7, b"later");
    let mut later = t.lie.clone();
    later[7..12].copy_from_slice(b"later");
    assert_eq!(bytes(&f, "lie")[7..], later[7..]);
    t.b.flush_all().unwrap();
    t.assert_genuine(&f, "mine");
    t.assert_genuine(&f, "true");
    t.end();
}

#[test]
fn dissolving_and_claiming_a_container_exclude_each_other() {
    ABOVE.set(TEST_THRESHOLD);
    let dir = tempfile::tempdir().unwrap();
    let v = volume(&dir.path().join("v"), 1);
    let f = fs(&v);
    let content = noise(230, LEN);
    let ino = put_bytes(&f, "big", &content);
    v.flush_all().unwrap();
    soon("a container", || is_contained(&v, ino));
    let of = head(&v, "big");
    let sha256 = v.large.manifest_head(&of).unwrap().sha256;
    std::thread::scope(|s| {
        // Dissolving waits for the current reader.
        let (gives, got) = v.large.while_read(&of, || {
            let gives = s.spawn(|| v.large.dissolve_container(&sha256).unwrap());
            std::thread::sleep(Duration::from_millis(200));
            assert!(!gives.is_finished());
            (gives, v.contents.claim_container(&of).unwrap())
        });
        gives.join().unwrap();
        assert!(got.is_none(), "it has gone");
    });
    let container = || v.chunks().unwrap().container(&sha256).unwrap();
    assert!(container().is_none());
    assert!(bytes(&f, "big") == content);
    // Conversely, a claimed container is not dissolved.
    let path = dir.path().join("again");
    std::fs::write(&path, &content).unwrap();
    let chunked_file = chunked_file_of(&content);
    v.chunks()
        .unwrap()
        .adopt(&path, &chunked_file, true)
        .unwrap();
    let held = v
        .contents
        .claim_container(&of)
        .unwrap()
        .expect("it is there");
    v.large.dissolve_container(&sha256).unwrap();
    assert!(container().is_some());
    drop(held);
    v.large.dissolve_container(&sha256).unwrap();
    assert!(container().is_none());
    fsck(&v);
    v.stop().unwrap();
}
