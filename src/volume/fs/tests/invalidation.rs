//! Tests that a lookup right after an invalidation sees the new state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use cellfs_model::record::model::FileKind;

use super::{ME, RawFolderName, RenameMode, fs, get, pull, put, sync, tree_contents, volume, walk};
use crate::fs::VolumeFs;
use crate::inodes::inode::ROOT_INO;
use crate::inodes::inode_table::CacheInvalidation;
use crate::{CacheInvalidator, Volume};

type ObservedTree = BTreeMap<String, (FileKind, u32, i64, Vec<u8>)>;

/// Reads the whole tree on every invalidation.
struct RereadingInvalidator {
    fs: VolumeFs,
    found: Mutex<Vec<ObservedTree>>,
}

impl CacheInvalidator for RereadingInvalidator {
    fn invalidate(&self, _: &[CacheInvalidation]) {
        let found = tree_contents(&self.fs);
        self.found.lock().unwrap().push(found);
    }
}

fn watch(v: &Arc<Volume>) -> Arc<RereadingInvalidator> {
    let invalidator = Arc::new(RereadingInvalidator {
        fs: fs(v),
        found: Mutex::default(),
    });
    v.mounts.add(2, invalidator.clone());
    invalidator
}

/// Asserts that every read saw the final state.
fn assert_found_new(invalidator: &RereadingInvalidator) {
    let found = std::mem::take(&mut *invalidator.found.lock().unwrap());
    assert!(!found.is_empty(), "nobody was told");
    let now = tree_contents(&invalidator.fs);
    assert!(found.iter().all(|m| *m == now), "{found:?}\n{now:?}");
}

#[test]
fn invalidation_follows_the_table_update() {
    let da = tempfile::tempdir().unwrap();
    let db = tempfile::tempdir().unwrap();
    let a = volume(da.path(), 1);
    let b = volume(db.path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    let text: String = (0..40).map(|n| format!("line {n}\n")).collect();
    put(&fa, "text", &text);
    put(&fa, "gone", "gone");
    fa.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
    put(&fa, "d/x", "one");
    sync(&a, &b);
    let invalidator = watch(&b);
    assert_eq!(tree_contents(&fb).len(), 4);
    // Remote heads arrive.
    put(&fa, "d/x", "two");
    put(&fa, "new", "new");
    fa.unlink(ROOT_INO, b"gone").unwrap();
    let d = walk(&fa, "d");
    fa.rename(
        RawFolderName::new(d, b"x"),
        RawFolderName::new(ROOT_INO, b"x"),
        RenameMode::Replace,
    )
    .unwrap();
    a.flush_all().unwrap();
    pull(&a, &b);
    assert_eq!(get(&fb, "x"), "two");
    assert_found_new(&invalidator);
    // A file held open is merged at commit time.
    let ino = walk(&fb, "text");
    fb.open(ino, true, false).unwrap();
    let mine = text.replace("line 3\n", "LINE 3\n");
    fb.write(ino, 0, mine.as_bytes()).unwrap();
    put(&fa, "text", &text.replace("line 33\n", "LINE 33\n"));
    a.flush_all().unwrap();
    pull(&a, &b);
    invalidator.found.lock().unwrap().clear();
    fb.release(ino, true);
    b.flush_all().unwrap();
    assert!(get(&fb, "text").contains("LINE 33\n"));
    assert_found_new(&invalidator);
    b.mounts.remove(2);
    a.stop().unwrap();
    b.stop().unwrap();
}
