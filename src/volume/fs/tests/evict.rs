//! Tests that eviction never removes chunks still needed.

use std::sync::atomic::{AtomicUsize, Ordering};

use testkit::noise;

use super::large::{LEN, TEST_THRESHOLD, bytes, connect_fetcher, head, put_bytes};
use super::*;
use crate::large::evict::KnownFilesFn;

fn known(heads: &[Oid]) -> KnownFilesFn {
    let heads = heads.to_vec();
    Arc::new(move || heads.clone())
}

/// Returns two contents that share the first two thirds.
fn similar_contents() -> [Vec<u8>; 2] {
    let mut a = noise(71, LEN);
    let mut b = a.clone();
    a[LEN * 2 / 3..].copy_from_slice(&noise(72, LEN - LEN * 2 / 3));
    b[LEN * 2 / 3..].copy_from_slice(&noise(73, LEN - LEN * 2 / 3));
    [a, b]
}

/// Commits a file while it is open and written out of order, so new chunks go into packs.
fn put_open(v: &Arc<Volume>, name: &str, bytes: &[u8]) -> InodeNumber {
    let f = fs(v);
    let ino = f.create(ROOT_INO, name.as_bytes(), 0o644, ME);
    let ino = ino.unwrap().ino;
    for (n, part) in bytes.chunks(1 << 20).enumerate().rev() {
        f.write(ino, (n << 20) as u64, part).unwrap();
    }
    v.flush_all().unwrap();
    ino
}

fn is_container(v: &Volume, head: &Oid) -> bool {
    let sha256 = v.large.manifest_head(head).unwrap().sha256;
    v.chunks().unwrap().container(&sha256).unwrap().is_some()
}

fn lacks(v: &Volume, head: &Oid) -> usize {
    v.large.missing_chunks(head, usize::MAX).unwrap().len()
}

#[test]
fn eviction_keeps_chunks_shared_with_retained_files() {
    ABOVE.set(TEST_THRESHOLD);
    let root = tempfile::tempdir().unwrap();
    let [x, y] = similar_contents();
    let other = volume(&root.path().join("other"), 2);
    put_bytes(&fs(&other), "x", &x);
    other.flush_all().unwrap();
    let v = volume(&root.path().join("v"), 1);
    put_bytes(&fs(&v), "x", &x);
    v.flush_all().unwrap();
    put_open(&v, "y", &y);
    let hx = head(&v, "x");
    let hy = head(&v, "y");
    v.large.take_large_file_changes().unwrap();
    let v = crash(&v, &root.path().join("v"), 1);
    let all = known(&[hx, hy]);
    assert!(is_container(&v, &hx) && !is_container(&v, &hy));
    assert!(
        v.contents.evict(vec![hx], &all).unwrap().is_empty(),
        "it counts"
    );
    assert_eq!(lacks(&v, &hx), 0);
    v.large.mark_cached(&[hx]).unwrap();
    assert_eq!(v.contents.evict(vec![hx], &all).unwrap(), [hx]);
    let gone = lacks(&v, &hx);
    assert!(gone > 0 && lacks(&v, &hy) == 0, "{gone}");
    // The result survives a crash, and eviction can be repeated.
    let v = crash(&v, &root.path().join("v"), 1);
    assert_eq!((lacks(&v, &hx), lacks(&v, &hy)), (gone, 0));
    assert!(v.large.is_cached_only(&hx));
    assert_eq!(v.contents.evict(vec![hx], &all).unwrap(), [hx]);
    let f = fs(&v);
    assert!(bytes(&f, "y") == y);
    // A read fetches exactly the evicted chunks.
    let asked = connect_fetcher(&other, &v);
    let out = root.path().join("out");
    v.large
        .fetch_and_copy(&hx, &std::fs::File::create(&out).unwrap())
        .unwrap();
    assert!(std::fs::read(&out).unwrap() == x);
    assert_eq!(asked.load(Ordering::Relaxed), gone);
}

#[test]
fn the_mark_of_an_interrupted_commit_does_not_stop_eviction() {
    ABOVE.set(TEST_THRESHOLD);
    let root = tempfile::tempdir().unwrap();
    let v = volume(&root.path().join("v"), 1);
    put_bytes(&fs(&v), "x", &noise(5, LEN));
    v.flush_all().unwrap();
    let hx = head(&v, "x");
    v.large.mark_retained(&Oid::from([7; 20])).unwrap();
    let v = crash(&v, &root.path().join("v"), 1);
    assert_eq!(v.large.retained_files(), [hx]);
    v.large.mark_cached(&[hx]).unwrap();
    assert_eq!(v.contents.evict(vec![hx], &known(&[hx])).unwrap(), [hx]);
    assert!(lacks(&v, &hx) > 0);
}

#[test]
fn open_file_is_not_evicted() {
    ABOVE.set(TEST_THRESHOLD);
    let root = tempfile::tempdir().unwrap();
    let v = volume(&root.path().join("v"), 1);
    let content = noise(5, LEN);
    put_bytes(&fs(&v), "x", &content);
    v.flush_all().unwrap();
    let hx = head(&v, "x");
    v.stop().unwrap();
    drop(v);
    let v = volume(&root.path().join("v"), 1);
    let f = fs(&v);
    let ino = walk(&f, "x");
    v.chunks().unwrap().scrub(u64::MAX).unwrap();
    let access = OpenAccess {
        write: false,
        keeps_content: true,
        passthrough: true,
        is_supervised: false,
    };
    let OpenMode::Passthrough(open) = f.open_with_access(ino, access).unwrap() else {
        panic!("no container")
    };
    v.large.mark_cached(&[hx]).unwrap();
    assert!(
        v.contents
            .evict(vec![hx], &known(&[hx]))
            .unwrap()
            .is_empty()
    );
    assert_eq!(lacks(&v, &hx), 0);
    drop(open);
    f.release(ino, false);
    v.lock().inodes.remove(&ino);
    assert_eq!(v.contents.evict(vec![hx], &known(&[hx])).unwrap(), [hx]);
    assert!(lacks(&v, &hx) > 0);
}

#[test]
fn rewritten_content_is_retained_again() {
    ABOVE.set(TEST_THRESHOLD);
    let root = tempfile::tempdir().unwrap();
    let home = root.path().join("v");
    let v = volume(&home, 1);
    let content = noise(6, LEN);
    let f = fs(&v);
    put_bytes(&f, "x", &content);
    v.flush_all().unwrap();
    let hx = head(&v, "x");
    // An outdated observation that the file was incomplete must not mark the file as cached.
    v.large.mark_cached_unless_retained(&[hx]).unwrap();
    assert!(!v.large.is_cached_only(&hx));
    v.large.mark_cached(&[hx]).unwrap();
    put_bytes(&f, "again", &content);
    v.flush_all().unwrap();
    assert_eq!(head(&v, "again"), hx);
    assert!(
        !v.large.is_cached_only(&hx),
        "nobody promised to keep this one"
    );
    v.stop().unwrap();
    drop((f, v));
    let v = volume(&home, 1);
    assert!(!v.large.is_cached_only(&hx));
    assert!(v.contents.evict(vec![hx], &known(&[])).unwrap().is_empty());
    assert!(bytes(&fs(&v), "again") == content);
}

#[test]
fn file_added_during_eviction_keeps_its_chunks() {
    ABOVE.set(TEST_THRESHOLD);
    let root = tempfile::tempdir().unwrap();
    let v = volume(&root.path().join("v"), 1);
    let [x, y] = similar_contents();
    put_bytes(&fs(&v), "x", &x);
    v.flush_all().unwrap();
    let hx = head(&v, "x");
    v.large.take_large_file_changes().unwrap();
    v.stop().unwrap();
    drop(v);
    let v = volume(&root.path().join("v"), 1);
    v.large.take_large_file_changes().unwrap();
    v.large.mark_cached(&[hx]).unwrap();
    // Add a file between the two scans of the known files.
    let looked = Arc::new(AtomicUsize::new(0));
    let n = looked.clone();
    let weak = Arc::downgrade(&v);
    let late = y.clone();
    let all: KnownFilesFn = Arc::new(move || {
        if n.fetch_add(1, Ordering::Relaxed) == 0 {
            put_open(&weak.upgrade().unwrap(), "y", &late);
        }
        Vec::new()
    });
    assert_eq!(v.contents.evict(vec![hx], &all).unwrap(), [hx]);
    assert_eq!(looked.load(Ordering::Relaxed), 2);
    assert!(lacks(&v, &hx) > 0);
    let hy = head(&v, "y");
    assert!(!is_container(&v, &hy));
    let v = crash(&v, &root.path().join("v"), 1);
    assert_eq!(lacks(&v, &hy), 0);
    assert!(bytes(&fs(&v), "y") == y);
}
