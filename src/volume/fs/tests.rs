//! Tests of volumes without FUSE: operation semantics, crash recovery and merging between nodes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::format::MergeRules;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_commits::view::HeadInfo;
use cellfs_commits::writer::CommitWriter;
use cellfs_model::record::model::FileKind;
use cellfs_network::replicator::exchange;
use cellfs_network::replicator::exchange::HaveSet;
use cellfs_storage::git::{closure, incoming};
use rustix::fs::FallocateFlags;

use super::{
    CallerCredentials, FsResult, OpenAccess, OpenMode, RawFolderName, RenameMode, SetAttr, VolumeFs,
};
use crate::VolumeStart;
use crate::inodes::inode::{InodeNumber, ROOT_INO};
use crate::large::NEVER;
use crate::{AuthorIdentity, CommitListener, Volume};

mod age;
mod attributes;
mod containers;
mod demands;
mod evict;
mod failing;
mod forged_manifests;
mod holds;
mod identity;
mod idle;
mod in_place;
mod invalidation;
mod large;
mod links;
mod lost_objects;
mod one_writer;
mod open_handles;
mod overlay;
mod passthrough;
mod posix;
mod prehash;
mod present;
mod racing;
mod random_ops;
mod random_trees;
mod removed_trees;
mod restarts;
mod saves;
mod snapshots;
mod stores;
mod tenures;
mod trash;
mod verified_reads;
mod whole_versions;

#[derive(Default)]
struct CommitRecorder(Mutex<Vec<Oid>>);

impl CommitListener for CommitRecorder {
    fn committed(&self, _: &VolumeName, head: &HeadInfo, _: Option<Vec<u8>>) {
        self.0.lock().unwrap().push(head.id);
    }
}

const ME: CallerCredentials = CallerCredentials {
    uid: 0,
    gid: 0,
    umask: 0,
};

fn volume(dir: &Path, node: u8) -> Arc<Volume> {
    open_volume(dir, node, VolumeStart::Recover)
}

fn open_volume(dir: &Path, node: u8, start: VolumeStart) -> Arc<Volume> {
    let author = AuthorIdentity {
        node: NodeId([node; 32]),
        name: format!("n{node}"),
    };
    let name = "cell".parse().unwrap();
    let listener = Arc::<CommitRecorder>::default();
    Volume::open(dir, name, author, listener, ABOVE.get(), start).unwrap()
}

/// Like [`volume`], with a first commit under version 3 of the merge rules.
fn volume_with_earlier_rules(dir: &Path, node: u8) -> Arc<Volume> {
    let volume = volume(dir, node);
    let commit = volume.work.run(|worker| {
        let view = worker.volume.view();
        let mut first = worker.next_commit(&view);
        first.rules = Some(MergeRules::V3);
        worker.install(&view, &view.new_stage(), first)
    });
    commit.unwrap().unwrap();
    volume
}

thread_local! {
    /// The large-file threshold for volumes opened by the current test.
    static ABOVE: Cell<u64> = Cell::new(random_ops::env_number("CELLFS_LARGE", NEVER));
}

/// Simulates a crash of node `n` and reopens the volume in `dir`.
fn crash(v: &Volume, dir: &Path, n: u8) -> Arc<Volume> {
    crash_after(v, dir, n, || ())
}

/// Like `crash`, but first runs `last` without committing the changes.
fn crash_after(v: &Volume, dir: &Path, n: u8, last: impl FnOnce() + Send + 'static) -> Arc<Volume> {
    leave_crashed(v, dir, last);
    volume(dir, n)
}

/// Like [`crash_after`], without opening the volume again.
fn leave_crashed(v: &Volume, dir: &Path, last: impl FnOnce() + Send + 'static) {
    let from = dir.to_owned();
    let to = dir.with_extension("crashed");
    let copied = {
        let to = to.clone();
        v.while_quiescent(move || {
            last();
            Command::new("cp").arg("-a").args([from, to]).status()
        })
    };
    assert!(copied.unwrap().unwrap().success());
    v.stop().unwrap();
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(to, dir).unwrap();
}

impl VolumeFs {
    /// Opens a file without passthrough.
    fn open(&self, ino: InodeNumber, write: bool, truncate: bool) -> FsResult<OpenMode> {
        let access = OpenAccess {
            write,
            ..OpenAccess::default()
        };
        let opened = self.open_with_access(ino, access)?;
        if truncate && write {
            self.lock_for_truncate(ino)
                .and_then(|(mut table, prepared)| self.resize(&mut table, ino, 0, prepared))
                .inspect_err(|_| self.release(ino, write))?;
        }
        Ok(opened)
    }
}

const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

fn fs(v: &Arc<Volume>) -> VolumeFs {
    VolumeFs::new(v.clone(), 1, ME)
}

/// Like [`fs`], for tests with local paths. Only root could give their files to another user.
fn fs_of_this_user(v: &Arc<Volume>) -> VolumeFs {
    let owner = CallerCredentials {
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        umask: 0,
    };
    VolumeFs::new(v.clone(), 1, owner)
}

fn walk(f: &VolumeFs, path: &str) -> InodeNumber {
    let parts = path.split('/').filter(|p| !p.is_empty());
    parts.fold(ROOT_INO, |dir, name| {
        f.lookup(dir, name.as_bytes()).unwrap().expect(path).ino
    })
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Writes a file like a program: create or truncate, write, close.
fn put(f: &VolumeFs, path: &str, text: &str) {
    let (dir, name) = split(path);
    let dir = walk(f, dir);
    let ino = match f.lookup(dir, name.as_bytes()).unwrap() {
        Some(s) => {
            f.open(s.ino, true, true).unwrap();
            s.ino
        }
        None => f.create(dir, name.as_bytes(), 0o644, ME).unwrap().ino,
    };
    f.write(ino, 0, text.as_bytes()).unwrap();
    f.release(ino, true);
}

fn get(f: &VolumeFs, path: &str) -> String {
    let ino = walk(f, path);
    String::from_utf8(f.read(ino, 0, 1 << 20).unwrap()).unwrap()
}

/// Returns every visible entry with kind, mode, mtime and content.
fn tree_contents(f: &VolumeFs) -> BTreeMap<String, (FileKind, u32, i64, Vec<u8>)> {
    let mut out = BTreeMap::new();
    let mut queue = vec![(String::new(), ROOT_INO)];
    while let Some((path, dir)) = queue.pop() {
        for e in f.list(dir).unwrap() {
            let s = f.lookup(dir, e.name.as_bytes()).unwrap().unwrap();
            let here = format!("{path}/{}", e.name);
            let bytes = match s.kind {
                FileKind::Dir => {
                    queue.push((here.clone(), s.ino));
                    Vec::new()
                }
                FileKind::Symlink => f.readlink(s.ino).unwrap(),
                _ => f.read(s.ino, 0, u32::MAX).unwrap(),
            };
            out.insert(here, (s.kind, s.attr.mode, s.attr.mtime, bytes));
        }
    }
    out
}

fn fsck(v: &Volume) {
    let out = Command::new("git")
        .args(["fsck", "--strict", "--full"])
        .current_dir(v.repo.path())
        .output()
        .unwrap();
    assert!(out.status.success(), "{out:?}");
}

/// Returns the new large files that have missing chunks.
fn incomplete_files(v: &Volume) -> Vec<Oid> {
    let met = v.large.take_large_file_changes().unwrap().added;
    met.iter()
        .filter(|m| m.is_incomplete)
        .map(|m| m.head)
        .collect()
}

/// Replicates heads, objects and chunks in one direction.
fn pull(from: &Volume, to: &Volume) {
    pull_records(from, to);
    for head in incomplete_files(to) {
        for p in to.large.missing_chunks(&head, usize::MAX).unwrap() {
            // The source may not have the chunks of a third node's version yet.
            if let Some(bytes) = from.chunks().unwrap().read(&p.chunk.id).unwrap() {
                to.chunks().unwrap().put(&p.chunk.id, &bytes).unwrap();
            }
        }
    }
}

/// Like `pull`, without the chunks.
fn pull_records(from: &Volume, to: &Volume) {
    let ids = |v: &Volume| -> Vec<Oid> { v.view().heads.iter().map(|h| h.id).collect() };
    let want = ids(from);
    let known = HaveSet::new(ids(to), to.view().seen());
    let mut stream = Vec::new();
    send_missing(from, &want, &known, &mut stream);
    if stream.get(8..12) != Some(&[0; 4]) {
        let came = incoming::receive(&to.repo, stream.as_slice()).unwrap();
        came.admit(&to.repo, &want, || Ok(())).unwrap();
    }
    to.admit(want).unwrap();
}

/// Writes a pack of what a node with `have` lacks of `want`, and returns the number of objects.
fn send_missing(from: &Volume, want: &[Oid], have: &HaveSet, to: &mut Vec<u8>) -> u32 {
    let held = &*from.repo;
    let missing = exchange::list_missing(held, from.cache(), want, have, &|_| false).unwrap();
    incoming::send_listed(held, &missing.ids, to).unwrap()
}

#[test]
fn admitted_heads_become_durable_without_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let a = volume(&dir.path().join("a"), 1);
    let b = volume(&dir.path().join("b"), 2);
    put(&fs(&a), "x", "one");
    a.flush_all().unwrap();
    pull(&a, &b);
    let last = b.journal.last();
    let began = Instant::now();
    while !b.journal.is_durable(last) {
        assert!(began.elapsed() < Duration::from_secs(90));
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// An earlier release may open the journal until the switch, and cannot read deltas.
#[test]
fn a_wide_tree_is_journaled_as_a_delta_only_after_the_switch_of_the_rules() {
    use cellfs_base::metrics::{self, OperationLabel};

    let dir = tempfile::tempdir().unwrap();
    let a = volume(dir.path(), 1);
    let folder = fs(&a);
    let name = |number: usize| format!("{number:0250}");
    (0..100).for_each(|number| put(&folder, &name(number), ""));
    a.flush_all().unwrap();
    let count_deltas = || metrics::count(OperationLabel::Volume("delta"));
    let before = count_deltas();
    put(&folder, &name(0), "edited");
    a.flush_all().unwrap();
    assert!(count_deltas() > before);
    a.stop().unwrap();
}

/// Every start rewrites the journal, so the heads must survive several restarts.
#[test]
fn journal_alone_restores_heads_after_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("a");
    let mut a = volume(&home, 1);
    put(&fs(&a), "own", "one");
    a.flush_all().unwrap();
    for n in 2..5 {
        let other = volume(&dir.path().join(n.to_string()), n);
        put(&fs(&other), &n.to_string(), "one");
        other.flush_all().unwrap();
        pull(&other, &a);
        other.stop().unwrap();
    }

    let heads = |v: &Volume| -> Vec<Oid> { v.view().heads.iter().map(|h| h.id).collect() };
    let all = heads(&a);
    assert_eq!(all.len(), 4);
    for start in 0..4 {
        let refs = home.join("git/refs/cellfs/heads");
        match start % 2 {
            0 => a.stop().unwrap(),
            _ => a = crash(&a, &home, 1),
        }
        if start % 2 == 0 {
            // Refs are not synced, and can be lost in a power failure.
            std::fs::remove_dir_all(refs).unwrap();
            a = volume(&home, 1);
        }
        assert_eq!(heads(&a), all, "{start}");
    }
    a.stop().unwrap();
}

fn sync(a: &Volume, b: &Volume) {
    a.flush_all().unwrap();
    b.flush_all().unwrap();
    pull(a, b);
    pull(b, a);
    // Taking heads in can make a commit, which separates two documents.
    if a.view().state != b.view().state {
        pull(a, b);
    }
    assert_eq!(a.view().commit, b.view().commit);
    assert_eq!(a.view().state, b.view().state);
}

#[test]
fn writes_become_a_valid_git_commit() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    f.mkdir(ROOT_INO, b"d", 0o750, ME).unwrap();
    put(&f, "d/x", "one");
    put(&f, "d/x", "two");
    f.symlink(ROOT_INO, b"l", b"d/x", ME).unwrap();
    let ino = walk(&f, "d/x");
    let set = SetAttr {
        mode: Some(0o755),
        mtime: Some(1_234_567_890_123_456_789),
        ..SetAttr::default()
    };
    f.setattr(ino, set).unwrap();
    v.flush_all().unwrap();
    assert_eq!(v.dirty(), 0);
    let commit = v.view().commit.unwrap().to_string();
    let out = Command::new("git")
        .args(["ls-tree", "-r", &commit])
        .current_dir(v.repo.path())
        .output()
        .unwrap();
    let text = String::from_utf8(out.stdout).unwrap();
    assert!(
        text.contains("100755 blob") && text.contains("120000 blob"),
        "{text}"
    );
    fsck(&v);
    v.stop().unwrap();
}

#[test]
fn recovery_restores_writes_up_to_the_crash() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    f.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
    put(&f, "d/kept", "kept");
    put(&f, "d/gone", "gone");
    v.flush_all().unwrap();
    let before = {
        put(&f, "d/kept", "kept and changed");
        f.unlink(walk(&f, "d"), b"gone").unwrap();
        let d = walk(&f, "d");
        f.rename(
            RawFolderName::new(d, b"kept"),
            RawFolderName::new(ROOT_INO, b"moved"),
            RenameMode::Replace,
        )
        .unwrap();
        put(&f, "new", "new");
        let open = f.create(ROOT_INO, b"open", 0o600, ME).unwrap().ino;
        f.write(open, 5, b"late").unwrap();
        let big = f.create(ROOT_INO, b"big", 0o600, ME).unwrap().ino;
        f.write(big, 0, &vec![7; 200_000]).unwrap();
        f.write(big, 200_000, b"end").unwrap();
        f.fsync(big).unwrap();
        tree_contents(&f)
    };
    // Copy the running volume to simulate a crash.
    let copy = tempfile::tempdir().unwrap();
    std::fs::create_dir(copy.path().join("v")).unwrap();
    let mut cp = Command::new("cp");
    cp.arg("-a")
        .args(["overlay", "journal", "git"].map(|part| dir.path().join(part)))
        .arg(copy.path().join("v"));
    let copied = v.while_quiescent(move || cp.status());
    assert!(copied.unwrap().unwrap().success());
    let again = volume(&copy.path().join("v"), 1);
    let after = tree_contents(&fs(&again));
    let strip =
        |m: BTreeMap<String, (FileKind, u32, i64, Vec<u8>)>| -> BTreeMap<String, (FileKind, u32, Vec<u8>)> {
            m.into_iter()
                .map(|(k, (a, b, _, d))| (k, (a, b, d)))
                .collect()
        };
    assert_eq!(strip(after), strip(before));
    fsck(&again);
    again.stop().unwrap();
    v.stop().unwrap();
}

/// Writes to two files overlap, so some file is always uncommitted.
#[test]
fn journal_is_trimmed_under_continuous_writes() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("v");
    let v = volume(&home, 1);
    let f = fs(&v);
    for name in ["a", "b"] {
        put(&f, name, "");
    }
    v.flush_all().unwrap();
    v.pause_commits();
    let segments = || -> Vec<_> {
        let all = std::fs::read_dir(home.join("journal")).unwrap();
        all.map(|e| e.unwrap().file_name()).collect()
    };
    let first = segments();
    let text = "x".repeat(2 << 10);
    let open = |name| {
        let ino = walk(&f, name);
        f.open(ino, true, false).unwrap();
        f.write(ino, 0, text.as_bytes()).unwrap();
        ino
    };
    let mut writing = open("a");
    for turn in 0.. {
        let next = open(["b", "a"][turn % 2]);
        f.release(writing, true);
        v.commit_now().unwrap();
        v.flush_held().unwrap();
        assert!(v.dirty() > 0, "nothing waits");
        if !segments().iter().any(|s| first.contains(s)) {
            break;
        }
        assert!(turn < 100, "segments stay");
        writing = next;
    }
    f.write(writing, 5, b"last").unwrap();
    let v = crash(&v, &home, 1);
    let all = get(&fs(&v), "a") + &get(&fs(&v), "b");
    assert_eq!((all.len(), all.matches("last").count()), (4 << 10, 1));
    v.stop().unwrap();
}

#[test]
fn concurrent_edits_converge_without_loss() {
    let da = tempfile::tempdir().unwrap();
    let db = tempfile::tempdir().unwrap();
    let a = volume(da.path(), 1);
    let b = volume(db.path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    let text: String = (0..40).map(|n| format!("line {n}\n")).collect();
    put(&fa, "text", &text);
    fa.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
    sync(&a, &b);
    assert_eq!(get(&fb, "text"), text);
    put(&fa, "text", &text.replace("line 3\n", "line 3 of a\n"));
    put(&fb, "text", &text.replace("line 33\n", "line 33 of b\n"));
    put(&fa, "d/one", "of a");
    put(&fb, "d/two", "of b");
    put(&fa, "same", "of a\0");
    put(&fb, "same", "of b\0");
    sync(&a, &b);
    let merged = get(&fa, "text");
    assert!(
        merged.contains("line 3 of a\n") && merged.contains("line 33 of b\n"),
        "{merged}"
    );
    let ma = tree_contents(&fa);
    let mb = tree_contents(&fb);
    assert_eq!(ma, mb);
    assert_eq!(ma.keys().filter(|k| k.contains(".conflict-")).count(), 1);
    // Resolve the conflict on top of the merge.
    put(&fb, "same", "settled");
    let copy = ma
        .keys()
        .find(|k| k.contains(".conflict-"))
        .unwrap()
        .clone();
    fb.unlink(ROOT_INO, copy.trim_start_matches('/').as_bytes())
        .unwrap();
    sync(&a, &b);
    assert_eq!(tree_contents(&fa), tree_contents(&fb));
    assert_eq!(get(&fa, "same"), "settled");
    assert!(!tree_contents(&fa).contains_key(&copy));
    for v in [&a, &b] {
        v.publish_main().unwrap();
        fsck(v);
        v.stop().unwrap();
    }
}

#[test]
fn a_file_held_open_keeps_its_version_and_merges_when_written() {
    let da = tempfile::tempdir().unwrap();
    let db = tempfile::tempdir().unwrap();
    let a = volume(da.path(), 1);
    let b = volume(db.path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    let text: String = (0..40).map(|n| format!("line {n}\n")).collect();
    put(&fa, "text", &text);
    sync(&a, &b);
    // b opens and changes without closing; a's edit arrives; b closes.
    let ino = walk(&fb, "text");
    fb.open(ino, true, false).unwrap();
    let mine = text.replace("line 3\n", "LINE 3\n");
    fb.write(ino, 0, mine.as_bytes()).unwrap();
    put(&fa, "text", &text.replace("line 33\n", "LINE 33\n"));
    a.flush_all().unwrap();
    pull(&a, &b);
    let held = String::from_utf8(fb.read(ino, 0, 1 << 20).unwrap()).unwrap();
    assert_eq!(held, mine, "an open handle never sees a mix");
    fb.release(ino, true);
    sync(&a, &b);
    for f in [&fa, &fb] {
        let got = get(f, "text");
        assert!(
            got.contains("LINE 3\n") && got.contains("LINE 33\n"),
            "{got}"
        );
    }
    assert_eq!(tree_contents(&fa), tree_contents(&fb));
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn concurrent_create_keeps_a_removed_directory() {
    let da = tempfile::tempdir().unwrap();
    let db = tempfile::tempdir().unwrap();
    let a = volume(da.path(), 1);
    let b = volume(db.path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    fa.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
    put(&fa, "d/old", "old");
    sync(&a, &b);
    fa.unlink(walk(&fa, "d"), b"old").unwrap();
    fa.rmdir(ROOT_INO, b"d").unwrap();
    put(&fb, "d/new", "new");
    sync(&a, &b);
    assert_eq!(tree_contents(&fa), tree_contents(&fb));
    assert_eq!(get(&fa, "d/new"), "new");
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn short_lived_files_leave_no_trace() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    for n in 0..50 {
        put(&f, "tmp", &format!("bytes {n}"));
        f.rename(
            RawFolderName::new(ROOT_INO, b"tmp"),
            RawFolderName::new(ROOT_INO, b"file"),
            RenameMode::Replace,
        )
        .unwrap();
        f.mkdir(ROOT_INO, b"dir", 0o755, ME).unwrap();
        put(&f, "dir/x", "x");
        f.unlink(walk(&f, "dir"), b"x").unwrap();
        f.rmdir(ROOT_INO, b"dir").unwrap();
    }
    assert_eq!(get(&f, "file"), "bytes 49");
    v.flush_all().unwrap();
    let shown = tree_contents(&f);
    assert_eq!(shown.keys().collect::<Vec<_>>(), ["/file"]);
    fsck(&v);
    v.stop().unwrap();
    drop(f);
    drop(v);
    let again = volume(dir.path(), 1);
    assert_eq!(
        tree_contents(&fs(&again)).keys().collect::<Vec<_>>(),
        ["/file"]
    );
    again.stop().unwrap();
}

#[test]
fn errno_values_match_posix() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let no = |r: FsResult<()>| super::errno(&r.unwrap_err());
    f.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
    put(&f, "d/x", "x");
    put(&f, "f", "f");
    let d = walk(&f, "d");
    assert_eq!(no(f.rmdir(ROOT_INO, b"d")), libc::ENOTEMPTY);
    assert_eq!(no(f.rmdir(ROOT_INO, b"f")), libc::ENOTDIR);
    assert_eq!(no(f.unlink(ROOT_INO, b"d")), libc::EISDIR);
    assert_eq!(no(f.unlink(ROOT_INO, b"nope")), libc::ENOENT);
    assert_eq!(no(f.mkdir(ROOT_INO, b"f", 0, ME).map(|_| ())), libc::EEXIST);
    let into_itself = f.rename(
        RawFolderName::new(ROOT_INO, b"d"),
        RawFolderName::new(d, b"d"),
        RenameMode::Replace,
    );
    assert_eq!(no(into_itself), libc::EINVAL);
    let taken = f.rename(
        RawFolderName::new(ROOT_INO, b"f"),
        RawFolderName::new(d, b"x"),
        RenameMode::NoReplace,
    );
    assert_eq!(no(taken), libc::EEXIST);
    assert_eq!(
        no(f.mkdir(ROOT_INO, &[b'x'; 256], 0, ME).map(|_| ())),
        libc::ENAMETOOLONG
    );
    let ro = VolumeFs::new(v.clone(), 2, ME).into_read_only();
    assert_eq!(no(ro.unlink(ROOT_INO, b"f")), libc::EROFS);
    v.stop().unwrap();
}

#[test]
fn diverged_peer_receives_only_new_objects() {
    let dir = tempfile::tempdir().unwrap();
    let a = volume(&dir.path().join("a"), 1);
    let b = volume(&dir.path().join("b"), 2);
    for n in 0..40 {
        put(&fs(&a), &format!("f{n}"), "text");
        a.flush_all().unwrap();
    }
    sync(&a, &b);
    let heads = |v: &Volume| -> Vec<Oid> { v.view().heads.iter().map(|h| h.id).collect() };
    let both = heads(&a);
    for n in 0..5 {
        put(&fs(&a), "f1", &format!("text of a {n}"));
        put(&fs(&b), "f2", &format!("text of b {n}"));
        a.flush_all().unwrap();
        b.flush_all().unwrap();
    }

    let sent = |known: &HaveSet| send_missing(&a, &heads(&a), known, &mut Vec::new());
    let known = HaveSet::new(heads(&b), b.view().seen());
    let new = closure::missing(&*a.repo, &heads(&a), &both).unwrap();
    assert_eq!(sent(&known), u32::try_from(new.len()).unwrap());
    // Without the version vector, the whole history is sent.
    assert!(sent(&known.without_seen().unwrap()) > 4 * sent(&known));
    pull(&a, &b);
    assert_eq!(get(&fs(&b), "f1"), "text of a 4");
    fsck(&b);
}
