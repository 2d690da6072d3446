//! Tests of descriptors that stay open while a remote version takes over the name.

use cellfs_storage::git::objects::ObjectStore;

use super::*;
use crate::ChangeRequest;

fn lines(count: usize) -> String {
    (0..count).map(|n| format!("line {n}\n")).collect()
}

/// Two nodes. Node `a` has an inode open for writing that was superseded by a version from `b` with
/// a change in line 3.
struct DetachedInodeFixture {
    _dirs: [tempfile::TempDir; 2],
    a: Arc<Volume>,
    b: Arc<Volume>,
    held: InodeNumber,
    text: String,
}

fn detached() -> DetachedInodeFixture {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    let text = lines(40);
    put(&fa, "text", &text);
    sync(&a, &b);
    let held = walk(&fa, "text");
    fa.open(held, true, false).unwrap();
    put(&fb, "text", &text.replace("line 3\n", "LINE 3\n"));
    b.flush_all().unwrap();
    pull(&b, &a);
    assert_ne!(walk(&fa, "text"), held);
    DetachedInodeFixture {
        _dirs: dirs,
        a,
        b,
        held,
        text,
    }
}

#[test]
fn two_inodes_of_one_file_are_both_written() {
    let d = detached();
    let fa = fs(&d.a);
    let fb = fs(&d.b);
    let end = d.text.len() as u64;
    // Alternate writes through the old inode, which stays open, and through the name.
    for n in 0..5 {
        fa.write(d.held, end + n * 4, format!("a {n}\n").as_bytes())
            .unwrap();
        let now = get(&fa, "text");
        let old = format!("line 1{n}\n");
        let new = format!("LINE 1{n}\n");
        put(&fa, "text", &now.replace(&old, &new));
        fa.fsync(d.held).unwrap();
    }
    d.a.flush_all().unwrap();
    assert_eq!(d.a.lock().dirty_count(), 0);
    fa.release(d.held, true);
    sync(&d.a, &d.b);
    for f in [&fa, &fb] {
        let got = get(f, "text");
        for n in 0..5 {
            assert!(got.contains(&format!("a {n}\n")), "{n} in {got}");
            assert!(got.contains(&format!("LINE 1{n}\n")), "1{n} in {got}");
        }
        assert!(got.contains("LINE 3\n"));
        assert_eq!(tree_contents(f).len(), 1, "no copies");
    }
    d.a.stop().unwrap();
    d.b.stop().unwrap();
}

#[test]
fn two_inodes_of_one_file_survive_a_crash() {
    let d = detached();
    let fa = fs(&d.a);
    let end = d.text.len() as u64;
    fa.write(d.held, end, b"through the old one\n").unwrap();
    let now = get(&fa, "text");
    put(&fa, "text", &now.replace("line 20\n", "LINE 20\n"));
    fa.write(d.held, end, b"THROUGH the old one\n").unwrap();
    let DetachedInodeFixture {
        _dirs: dirs, a, b, ..
    } = d;
    drop((fa, a, b));
    let a = volume(dirs[0].path(), 1);
    let got = get(&fs(&a), "text");
    for part in ["LINE 3\n", "LINE 20\n", "THROUGH the old one\n"] {
        assert!(got.contains(part), "{part:?} in {got}");
    }
    assert_eq!(got.lines().count(), 41, "{got}");
    a.stop().unwrap();
}

#[test]
fn merge_inputs_of_a_commit_are_kept() {
    let d = detached();
    let fa = fs(&d.a);
    let fb = fs(&d.b);
    let end = d.text.len() as u64;
    fa.write(d.held, end, b"a\n").unwrap();
    fa.release(d.held, true);
    let now = get(&fb, "text");
    put(&fb, "text", &now.replace("line 20\n", "LINE 20\n"));
    // The write on b replaces one input of a's merge. The new merge needs the second input again.
    sync(&d.a, &d.b);
    for f in [&fa, &fb] {
        let got = get(f, "text");
        for part in ["LINE 3\n", "LINE 20\n", "line 39\na\n"] {
            assert!(got.contains(part), "{part:?} in {got}");
        }
    }
    fsck(&d.a);
    fsck(&d.b);
    d.a.stop().unwrap();
    d.b.stop().unwrap();
}

#[test]
fn a_file_and_its_copy_are_both_written() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fa, "text", "base\n");
    sync(&a, &b);
    put(&fa, "text", "of a\n");
    put(&fb, "text", "of b\n");
    sync(&a, &b);
    let names: Vec<String> = tree_contents(&fa)
        .into_keys()
        .map(|p| p[1..].to_owned())
        .collect();
    assert_eq!(names.len(), 2, "{names:?}");
    // Keep the two files open and alternate writes.
    let inos: Vec<InodeNumber> = names.iter().map(|n| walk(&fa, n)).collect();
    for ino in &inos {
        fa.open(*ino, true, false).unwrap();
    }
    for n in 0..5 {
        for (ino, name) in inos.iter().zip(&names) {
            fa.write(*ino, 5 + 32 * n, format!("{n} {name:.28}\n").as_bytes())
                .unwrap();
        }
    }
    a.flush_all().unwrap();
    assert_eq!(a.lock().dirty_count(), 0);
    for ino in &inos {
        fa.release(*ino, true);
    }
    sync(&a, &b);
    let all: Vec<Vec<u8>> = tree_contents(&fb).into_values().map(|e| e.3).collect();
    for name in &names {
        let last = format!("4 {name:.28}\n");
        let has = |t: &Vec<u8>| String::from_utf8_lossy(t).contains(&last);
        assert!(all.iter().any(has), "{last:?}");
    }
    assert_eq!(tree_contents(&fa), tree_contents(&fb));
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn save_keeps_writes_through_an_old_inode() {
    let d = detached();
    let fa = fs(&d.a);
    let fb = fs(&d.b);
    let end = d.text.len() as u64;
    for n in 0..5 {
        fa.write(d.held, end + n * 4, format!("a {n}\n").as_bytes())
            .unwrap();
        let now = get(&fa, "text");
        let old = format!("line 1{n}\n");
        let new = format!("LINE 1{n}\n");
        put(&fa, ".tmp", &now.replace(&old, &new));
        let from = RawFolderName::new(ROOT_INO, b".tmp");
        let to = RawFolderName::new(ROOT_INO, b"text");
        fa.rename(from, to, RenameMode::Replace).unwrap();
    }
    fa.release(d.held, true);
    sync(&d.a, &d.b);
    for f in [&fa, &fb] {
        let all: String = tree_contents(f)
            .into_values()
            .map(|e| String::from_utf8(e.3).unwrap())
            .collect();
        for n in 0..5 {
            assert!(all.contains(&format!("a {n}\n")), "{n} in {all}");
            assert!(all.contains(&format!("LINE 1{n}\n")), "1{n} in {all}");
        }
    }
    assert_eq!(tree_contents(&fa), tree_contents(&fb));
    d.a.stop().unwrap();
    d.b.stop().unwrap();
}

/// Returns two nodes that show a text merged from concurrent edits.
fn merged() -> ([tempfile::TempDir; 2], Arc<Volume>, Arc<Volume>) {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let text = lines(40);
    put(&fs(&a), "text", &text);
    put(&fs(&a), "other", "other");
    sync(&a, &b);
    put(&fs(&a), "text", &text.replace("line 33\n", "LINE 33\n"));
    put(&fs(&b), "text", &text.replace("line 3\n", "LINE 3\n"));
    sync(&a, &b);
    // Return b first: b created no file, so no rename on b counts as an editor save.
    (dirs, b, a)
}

#[test]
fn rename_stores_the_merged_blob() {
    let (_dirs, a, b) = merged();
    let fa = fs(&a);
    let text = walk(&fa, "text");
    let blob = a.lock().inode(text).unwrap().shown.blob;
    assert!(!a.repo.has(&blob).unwrap(), "the merge alone has it");
    // Keep the worker busy, so nothing is committed.
    let (go, going) = std::sync::mpsc::sync_channel::<()>(0);
    let v = a.clone();
    let busy = std::thread::spawn(move || {
        v.apply_changes(move |_, _, _| {
            going.recv().unwrap();
            going.recv().unwrap();
            Err::<ChangeRequest<()>, ()>(())
        })
        .unwrap()
    });
    go.send(()).unwrap();
    let from = RawFolderName::new(ROOT_INO, b"text");
    let to = RawFolderName::new(ROOT_INO, b"other");
    fa.rename(from, to, RenameMode::Replace).unwrap();
    let named: Vec<Oid> = {
        let table = a.lock();
        table
            .uncommitted
            .changes()
            .iter()
            .filter_map(|p| p.change.blob())
            .collect()
    };
    assert!(named.contains(&blob), "{named:?}");
    for blob in named {
        assert!(a.repo.has(&blob).unwrap(), "{blob} is nowhere");
    }
    go.send(()).unwrap();
    assert!(busy.join().unwrap().is_err());
    a.flush_all().unwrap();
    fsck(&a);
    a.stop().unwrap();
    b.stop().unwrap();
}

/// Creates a conflict by concurrent creates or concurrent writes. Returns a volume and the conflict
/// copy's name.
fn with_a_copy(dir: &Path, of_one_file: bool) -> (Arc<Volume>, String) {
    let a = volume(&dir.join("1"), 1);
    let b = volume(&dir.join("2"), 2);
    if of_one_file {
        put(&fs(&a), "same", "before\0");
        sync(&a, &b);
    }
    put(&fs(&a), "same", "of a\0");
    put(&fs(&b), "same", "of b\0");
    sync(&a, &b);
    b.stop().unwrap();
    let names = tree_contents(&fs(&a));
    let copy = names.into_keys().find(|k| k.contains(".conflict-"));
    (a, copy.unwrap().trim_start_matches('/').to_owned())
}

#[test]
fn writes_to_a_moved_conflict_copy_survive_a_crash() {
    let ways = ["moved", "exchanged", "replaced", "saved over", "linked"];
    for (way, of_one_file) in ways.iter().flat_map(|w| [(*w, false), (*w, true)]) {
        let dir = tempfile::tempdir().unwrap();
        let (v, copy) = with_a_copy(dir.path(), of_one_file);
        let f = fs(&v);
        put(&f, "other", "other");
        v.flush_all().unwrap();
        let was = get(&f, &copy);
        let ino = walk(&f, &copy);
        f.open(ino, true, false).unwrap();
        f.write(ino, 0, b"IT").unwrap();
        f.fsync(ino).unwrap();
        let from = RawFolderName::new(ROOT_INO, copy.as_bytes());
        let to = RawFolderName::new(ROOT_INO, b"other");
        match way {
            "moved" => f
                .rename(
                    from,
                    RawFolderName::new(ROOT_INO, b"away"),
                    RenameMode::NoReplace,
                )
                .unwrap(),
            "exchanged" => f.exchange(from, to).unwrap(),
            "linked" => drop(f.link(ino, ROOT_INO, b"x").unwrap()),
            "replaced" => f.rename(from, to, RenameMode::Replace).unwrap(),
            _ => {
                put(&f, "new", "new");
                f.rename(
                    RawFolderName::new(ROOT_INO, b"new"),
                    from,
                    RenameMode::Replace,
                )
                .unwrap();
            }
        }
        f.write(ino, 2, b"!").unwrap();
        f.fsync(ino).unwrap();
        let before = contents(&f);
        drop(f);
        let v = crash(&v, &dir.path().join("1"), 1);
        let f = fs(&v);
        let after = contents(&f);
        assert_eq!(after, before, "{way}");
        let text = format!("IT!{}", &was[3..]);
        assert_eq!(
            after.values().any(|t| *t == text),
            way != "saved over",
            "{way}: {after:?}"
        );
        v.stop().unwrap();
    }
}

fn contents(f: &VolumeFs) -> BTreeMap<String, String> {
    let names = tree_contents(f).into_keys();
    names
        .map(|n| (n.clone(), get(f, n.trim_start_matches('/'))))
        .collect()
}

#[test]
fn removed_conflict_copy_of_linked_file_stays_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (v, copy) = with_a_copy(dir.path(), true);
    let f = fs(&v);
    f.link(walk(&f, "same"), ROOT_INO, b"other").unwrap();
    v.flush_all().unwrap();
    let ino = walk(&f, &copy);
    assert_eq!(f.getattr(ino).unwrap().nlink, 1);
    assert_eq!(f.getattr(walk(&f, "same")).unwrap().nlink, 2);
    f.open(ino, true, false).unwrap();
    f.unlink(ROOT_INO, copy.as_bytes()).unwrap();
    assert_eq!(f.getattr(ino).unwrap().nlink, 0);
    f.write(ino, 0, b"late").unwrap();
    f.release(ino, true);
    v.flush_all().unwrap();
    let names: Vec<String> = tree_contents(&f).into_keys().collect();
    assert_eq!(names, ["/other", "/same"]);
    v.stop().unwrap();
}

#[test]
fn conflict_copy_can_be_renamed_after_main_file_is_removed() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fa, "f", "old");
    fa.link(walk(&fa, "f"), ROOT_INO, b"other").unwrap();
    sync(&a, &b);
    // The edited file survives the unlinks, and conflicts with a new file at the old name.
    put(&fa, "f", "of a");
    fb.unlink(ROOT_INO, b"other").unwrap();
    fb.unlink(ROOT_INO, b"f").unwrap();
    b.flush_all().unwrap();
    put(&fb, "f", "of b");
    sync(&a, &b);
    let names = |f: &VolumeFs| -> Vec<String> { tree_contents(f).into_keys().collect() };
    let [_, copy] = names(&fa).try_into().unwrap();
    let kept = get(&fa, &copy);
    let copy = copy.trim_start_matches('/').as_bytes();
    let main = walk(&fa, "f");
    a.while_quiescent({
        let fa = fa.clone();
        let copy = copy.to_vec();
        move || {
            fa.unlink(ROOT_INO, b"f").unwrap();
            let to = RawFolderName::new(ROOT_INO, b"g");
            fa.rename(
                RawFolderName::new(ROOT_INO, &copy),
                to,
                RenameMode::NoReplace,
            )
            .unwrap();
        }
    })
    .unwrap();
    fa.forget(main, u64::MAX);
    a.flush_all().unwrap();
    sync(&a, &b);
    assert_eq!(names(&fb), ["/g"]);
    assert_eq!(names(&fa), ["/g"]);
    assert_eq!(get(&fa, "g"), kept);
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn later_local_rename_removes_the_remote_name() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fa, "f", "one");
    sync(&a, &b);
    let from = RawFolderName::new(ROOT_INO, b"f");
    let there = RawFolderName::new(ROOT_INO, b"there");
    fb.rename(from, there, RenameMode::NoReplace).unwrap();
    b.flush_all().unwrap();
    // The open writer holds the rename back from commits.
    let ino = walk(&fa, "f");
    fa.open(ino, true, false).unwrap();
    fa.write(ino, 0, b"two").unwrap();
    let here = RawFolderName::new(ROOT_INO, b"here");
    fa.rename(from, here, RenameMode::NoReplace).unwrap();
    pull(&b, &a);
    walk(&fa, "there");
    fa.release(ino, true);
    sync(&a, &b);
    for f in [&fa, &fb] {
        assert_eq!(tree_contents(f).into_keys().collect::<Vec<_>>(), ["/here"]);
        assert_eq!(get(f, "here"), "two");
    }
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn conflict_copy_renamed_twice_in_a_commit_becomes_regular() {
    for of_one_file in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (v, copy) = with_a_copy(dir.path(), of_one_file);
        let f = fs(&v);
        f.unlink(ROOT_INO, b"same").unwrap();
        put(&f, "other", "other");
        v.flush_all().unwrap();
        let was = get(&f, &copy);
        v.while_quiescent({
            let f = f.clone();
            move || {
                for (from, to) in [(&*copy, "same"), ("same", "other")] {
                    let from = RawFolderName::new(ROOT_INO, from.as_bytes());
                    let to = RawFolderName::new(ROOT_INO, to.as_bytes());
                    f.rename(from, to, RenameMode::Replace).unwrap();
                }
            }
        })
        .unwrap();
        v.flush_all().unwrap();
        let now: Vec<_> = contents(&f).into_iter().collect();
        assert_eq!(now, [("/other".to_owned(), was)], "{of_one_file}");
        v.stop().unwrap();
    }
}
