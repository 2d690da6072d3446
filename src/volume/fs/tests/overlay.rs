//! Tests of the lifetime of overlay files and memory buffers.

use cellfs_base::limit::SMALL_FILE_BYTES_MAX;

use super::*;
use crate::inodes::inode::InodeContent;

const LARGE: usize = 256 << 10;
const _: () = assert!(LARGE as u64 > SMALL_FILE_BYTES_MAX);

fn large(letter: &str) -> String {
    letter.repeat(LARGE)
}

/// Counts the overlay files on disk.
fn overlays(v: &Volume) -> usize {
    std::fs::read_dir(v.dir().join("overlay")).unwrap().count()
}

fn wait_for_overlays(v: &Volume, at_most: usize) {
    let begin = Instant::now();
    while overlays(v) > at_most {
        let n = overlays(v);
        assert!(begin.elapsed() < Duration::from_secs(90), "{n} stay");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn small_save_over_dirty_overlay_survives_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("v");
    let v = volume(&home, 1);
    let f = fs(&v);
    put(&f, "text", &large("a"));
    v.flush_all().unwrap();
    let v = crash_after(&v, &home, 1, move || {
        let old = walk(&f, "text");
        f.open(old, true, false).unwrap();
        f.write(old, 0, b"B").unwrap();
        put(&f, "tmp", "saved");
        let from = RawFolderName::new(ROOT_INO, b"tmp");
        let to = RawFolderName::new(ROOT_INO, b"text");
        f.rename(from, to, RenameMode::Replace).unwrap();
        f.fsync(walk(&f, "text")).unwrap();
    });
    let is = get(&fs(&v), "text");
    assert_eq!(is.get(..5), Some("saved"), "{} bytes", is.len());
    assert_eq!(is.len(), 5);
    v.stop().unwrap();
}

#[test]
fn unused_overlay_files_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    // Files closed before the commit and still referenced by the kernel.
    for n in 0..100 {
        put(&f, &format!("closed{n}"), &large("a"));
    }
    v.flush_all().unwrap();
    wait_for_overlays(&v, crate::inodes::blobs::OVERLAYS_KEPT_MAX);
    wait_for_overlays(&v, 0);
    assert!(get(&f, "closed7") == large("a"));
    // A file truncated while open, and a file removed before the first commit.
    let open = f.create(ROOT_INO, b"open", 0o644, ME).unwrap().ino;
    f.write(open, 0, large("b").as_bytes()).unwrap();
    v.flush_all().unwrap();
    f.open(open, true, true).unwrap();
    put(&f, "gone", &large("c"));
    let gone = walk(&f, "gone");
    f.unlink(ROOT_INO, b"gone").unwrap();
    f.forget(gone, u64::MAX);
    v.flush_all().unwrap();
    wait_for_overlays(&v, 0);
    f.write(open, 0, b"d").unwrap();
    assert_eq!(get(&f, "open"), "d");
    v.stop().unwrap();
}

#[test]
fn repeated_writes_reuse_the_overlay_file() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    put(&f, "log", &large("a"));
    v.flush_all().unwrap();
    let first: Vec<_> = std::fs::read_dir(v.dir().join("overlay"))
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .collect();
    let ino = walk(&f, "log");
    for n in 0..5 {
        f.open(ino, true, false).unwrap();
        f.write(ino, LARGE as u64 + n, b"b").unwrap();
        f.release(ino, true);
        v.flush_all().unwrap();
    }
    assert!(v.dir().join("overlay").join(&first[0]).exists());
    assert!(get(&f, "log") == large("a") + "bbbbb");
    v.stop().unwrap();
}

#[test]
fn committed_content_is_freed_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let in_memory = |ino| {
        matches!(
            v.lock().inodes.get(&ino).map(|i| &i.data),
            Some(InodeContent::Memory(_))
        )
    };
    put(&f, "closed", "one");
    let closed = walk(&f, "closed");
    put(&f, "open", "two");
    let open = walk(&f, "open");
    f.open(open, true, false).unwrap();
    f.write(open, 0, b"TWO").unwrap();
    assert!(in_memory(closed) && in_memory(open));
    v.flush_all().unwrap();
    assert!(!in_memory(closed));
    // An open file keeps the buffer until the close.
    assert!(in_memory(open));
    f.release(open, true);
    assert!(!in_memory(open));
    assert_eq!(
        (get(&f, "closed"), get(&f, "open")),
        ("one".into(), "TWO".into())
    );
    f.open(closed, true, false).unwrap();
    f.write(closed, 3, b" more").unwrap();
    f.release(closed, true);
    assert_eq!(get(&f, "closed"), "one more");
    v.flush_all().unwrap();
    assert_eq!(get(&f, "closed"), "one more");
    v.stop().unwrap();
}

#[test]
fn a_stream_of_requests_does_not_starve_the_commit_of_an_open_file() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(&dir.path().join("v"), 1);
    let f = fs(&v);
    let ino = large::put_bytes(&f, "log", b"first");
    v.flush_all().unwrap();
    let before = v.view().commit;
    f.open(ino, true, false).unwrap();
    f.write(ino, 0, b"again").unwrap();
    let no_files: crate::large::evict::KnownFilesFn = Arc::new(Vec::new);
    large::soon("a commit", || {
        // Evicting an unknown file is a request to the worker that commits nothing.
        v.contents.evict(Vec::from_iter(before), &no_files).unwrap();
        v.view().commit != before
    });
    f.release(ino, true);
}

#[test]
fn assigned_time_of_an_overlay_file_survives_a_crash_unless_a_write_follows() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("v");
    let v = volume(&home, 1);
    let f = fs(&v);
    put(&f, "saved", "old");
    v.flush_all().unwrap();
    let v = crash_after(&v, &home, 1, move || {
        let set = SetAttr {
            mtime: Some(7),
            ..SetAttr::default()
        };
        for name in ["dated", "tmp", "written"] {
            put(&f, name, &large("a"));
            f.setattr(walk(&f, name), set).unwrap();
        }
        let from = RawFolderName::new(ROOT_INO, b"tmp");
        let to = RawFolderName::new(ROOT_INO, b"saved");
        f.rename(from, to, RenameMode::Replace).unwrap();

        // Older kernels give all writes of one tick the same time.
        std::thread::sleep(Duration::from_millis(20));
        let written = walk(&f, "written");
        f.open(written, true, false).unwrap();
        f.write(written, 0, b"B").unwrap();
        f.fsync(written).unwrap();
    });
    let f = fs(&v);
    let mtime = |name| f.getattr(walk(&f, name)).unwrap().attr.mtime;
    assert_eq!([mtime("dated"), mtime("saved")], [7, 7]);
    assert!(mtime("written") > 7);
    assert_eq!(get(&f, "saved"), large("a"));
    v.stop().unwrap();
}
