//! The traced workload: writes to a volume, with kills and restarts. A separate log records
//! intended states (`S path state`), completions (`D`) and acknowledgements (`A path`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_commits::chain::CommitStorage;
use cellfs_commits::view::HeadInfo;
use cellfs_model::record::model::FileKind;
use cellfs_removal::LocalHistoryPlan;
use cellfs_removal::{HistoryRule, PurgeSelection};
use cellfs_storage::git::incoming;
use cellfs_volume::VolumeStart;
use cellfs_volume::fs::{
    CallerCredentials, RawFolderName, RenameMode, SetAttr, SetXattrMode, VolumeFs,
};
use cellfs_volume::inodes::inode::{InodeNumber, ROOT_INO};
use cellfs_volume::{AuthorIdentity, CommitListener, RequestedRefUpdate, Volume};

/// The phases in order. Every phase runs in a new process that exits abruptly.
pub(crate) const PHASES: [fn(&Path); 4] = [first, second, third, fourth];

const ME: CallerCredentials = CallerCredentials {
    uid: 0,
    gid: 0,
    umask: 0,
};

struct NoopListener;

impl CommitListener for NoopListener {
    fn committed(&self, _: &VolumeName, _: &HeadInfo, _: Option<Vec<u8>>) {}
}

pub(crate) fn open(dir: &Path, node: u8) -> Result<Arc<Volume>, String> {
    let who = AuthorIdentity {
        node: NodeId([node; 32]),
        name: format!("n{node}"),
    };
    let name = "cell".parse().expect("a name");
    let opened = Volume::open(
        dir,
        name,
        who,
        Arc::new(NoopListener),
        1 << 20,
        VolumeStart::Recover,
    );
    opened.map_err(|e| e.to_string())
}

pub(crate) fn mount(v: &Arc<Volume>) -> VolumeFs {
    VolumeFs::new(v.clone(), 1, ME)
}

/// The extended attribute used by the workload.
const XATTR: &[u8] = b"user.power";

/// Returns the pseudo-path that represents a file's extended attribute.
fn attribute(path: &str) -> String {
    format!(":attribute of {path}")
}

/// Returns the visible paths and attributes, with file content or link target. Directories map to
/// `None`.
pub(crate) fn shown(f: &VolumeFs) -> Result<BTreeMap<String, Option<Vec<u8>>>, String> {
    let mut out = BTreeMap::new();
    let mut queue = vec![(String::new(), ROOT_INO)];
    let text = |e: cellfs_volume::error::VolumeError| e.to_string();
    while let Some((path, dir)) = queue.pop() {
        for e in f.list(dir).map_err(text)? {
            let here = format!("{path}{}", e.name);
            let found = f.lookup(dir, e.name.as_bytes()).map_err(text)?;
            let s = found.ok_or_else(|| format!("{here} is listed and not there"))?;
            let bytes = match s.kind {
                FileKind::Dir => {
                    queue.push((format!("{here}/"), s.ino));
                    None
                }
                FileKind::Symlink => Some(f.readlink(s.ino).map_err(text)?),
                _ => Some(f.read(s.ino, 0, u32::MAX).map_err(text)?),
            };
            if s.kind == FileKind::File
                && let Ok(value) = f.xattr(s.ino, XATTR)
            {
                out.insert(attribute(&here), Some(value));
            }
            out.insert(here, bytes);
        }
    }
    Ok(out)
}

/// Returns the log name of a content state, which is also the name of the file storing the content.
pub(crate) fn state_name(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex()[..24].to_owned()
}

pub(super) struct WorkloadRun {
    pub(super) v: Arc<Volume>,
    f: VolumeFs,
    log: RefCell<File>,
    states: PathBuf,
    /// The expected content by path.
    files: RefCell<BTreeMap<String, Vec<u8>>>,
}

/// Writes a file with an untraced call, to keep the trace small.
fn write_untraced(path: &Path, b: &[u8]) {
    if path.exists() {
        return;
    }
    let f = File::create(path).expect("made");
    let n = rustix::io::pwritev(&f, &[std::io::IoSlice::new(b)], 0).expect("kept");
    assert_eq!(n, b.len());
}

pub(super) fn bytes(seed: u32, len: usize) -> Vec<u8> {
    testkit::noise(seed.into(), len)
}

impl WorkloadRun {
    pub(super) fn start(base: &Path) -> Self {
        let log = fs::OpenOptions::new()
            .append(true)
            .create(true)
            .open(base.join("events"));
        let v = open(&base.join("volumes/cell"), 1).expect("opened");
        let f = mount(&v);
        let files = shown(&f).expect("shown");
        let files = files.into_iter().filter_map(|(p, b)| Some((p, b?)));
        Self {
            files: RefCell::new(files.collect()),
            f,
            v,
            log: RefCell::new(log.expect("a log")),
            states: base.join("states"),
        }
    }

    /// Returns a run on another volume, whose steps are not logged.
    pub(super) fn on_peer(&self, volume: &Arc<Volume>) -> Self {
        Self {
            f: mount(volume),
            v: volume.clone(),
            log: RefCell::new(File::create("/dev/null").expect("null")),
            states: self.states.clone(),
            files: RefCell::new(self.files.borrow().clone()),
        }
    }

    fn log_line(&self, line: &str) {
        let line = format!("{line}\n");
        self.log
            .borrow_mut()
            .write_all(line.as_bytes())
            .expect("logged");
    }

    /// Logs the intended next state of a path. `None` means removed.
    pub(super) fn intend(&self, path: &str, to: Option<&[u8]>) {
        let name = match to {
            None => "-".to_owned(),
            Some(b) => {
                let name = state_name(b);
                write_untraced(&self.states.join(&name), b);
                name
            }
        };
        self.log_line(&format!("S\t{path}\t{name}"));
        let mut files = self.files.borrow_mut();
        match to {
            Some(b) => files.insert(path.to_owned(), b.to_vec()),
            None => files.remove(path),
        };
    }

    fn intend_dir(&self, path: &str) {
        self.log_line(&format!("S\t{path}\t/"));
    }

    pub(super) fn done(&self) {
        self.log_line("D");
    }

    fn acked(&self, path: &str) {
        self.log_line(&format!("A\t{path}"));
    }

    pub(super) fn now(&self, path: &str) -> Vec<u8> {
        self.files.borrow().get(path).cloned().expect(path)
    }

    fn walk(&self, path: &str) -> InodeNumber {
        let parts = path.split('/').filter(|p| !p.is_empty());
        parts.fold(ROOT_INO, |dir, name| {
            self.f
                .lookup(dir, name.as_bytes())
                .expect("looked")
                .expect(path)
                .ino
        })
    }

    fn place<'a>(&self, path: &'a str) -> (InodeNumber, &'a [u8]) {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        (self.walk(dir), name.as_bytes())
    }

    pub(super) fn create(&self, path: &str) -> InodeNumber {
        let (dir, name) = self.place(path);
        self.intend(path, Some(b""));
        let ino = self.f.create(dir, name, 0o644, ME).expect("created").ino;
        self.done();
        ino
    }

    pub(super) fn open(&self, path: &str, truncate: bool) -> InodeNumber {
        let ino = self.walk(path);
        if truncate {
            self.intend(path, Some(b""));
        }
        crate::local_cell::open_for_writing(&self.f, ino, truncate);
        if truncate {
            self.done();
        }
        ino
    }

    /// Writes in blocks of 128 KiB, like the kernel.
    pub(super) fn write(&self, path: &str, ino: InodeNumber, at: usize, data: &[u8]) {
        for (n, part) in data.chunks(128 << 10).enumerate() {
            let at = at + n * (128 << 10);
            let mut b = self.now(path);
            if b.len() < at + part.len() {
                b.resize(at + part.len(), 0);
            }
            b[at..at + part.len()].copy_from_slice(part);
            self.intend(path, Some(&b));
            self.f.write(ino, at as u64, part).expect("written");
            self.done();
        }
    }

    pub(super) fn fsync(&self, path: &str, ino: InodeNumber) {
        self.f.fsync(ino).expect("synced");
        self.acked(path);
    }

    pub(super) fn close(&self, ino: InodeNumber) {
        self.f.release(ino, true);
    }

    /// Create or truncate, write, fsync if asked, close.
    pub(super) fn put(&self, path: &str, data: &[u8], sync: bool) {
        let new = !self.files.borrow().contains_key(path);
        let ino = if new {
            self.create(path)
        } else {
            self.open(path, true)
        };
        self.write(path, ino, 0, data);
        if sync {
            self.fsync(path, ino);
        }
        self.close(ino);
    }

    fn rename(&self, old: &str, new: &str) {
        let [from, to] = [old, new].map(|path| {
            let (dir, name) = self.place(path);
            RawFolderName::new(dir, name)
        });
        let b = self.now(old);
        self.intend(old, None);
        self.intend(new, Some(&b));
        self.f
            .rename(from, to, RenameMode::Replace)
            .expect("renamed");
        self.done();
    }

    fn unlink(&self, path: &str) {
        let (dir, name) = self.place(path);
        self.intend(path, None);
        self.f.unlink(dir, name).expect("removed");
        self.done();
    }

    pub(super) fn mkdir(&self, path: &str) {
        let (dir, name) = self.place(path);
        self.intend_dir(path);
        self.f.mkdir(dir, name, 0o755, ME).expect("made");
        self.done();
    }

    fn rmdir(&self, path: &str) {
        let (dir, name) = self.place(path);
        self.intend(path, None);
        self.f.rmdir(dir, name).expect("removed");
        self.done();
    }

    pub(super) fn resize(&self, path: &str, len: usize) {
        let mut b = self.now(path);
        b.resize(len, 0);
        self.intend(path, Some(&b));
        let set = SetAttr {
            size: Some(len as u64),
            ..SetAttr::default()
        };
        self.f.setattr(self.walk(path), set).expect("cut");
        self.done();
    }

    fn link(&self, old: &str, new: &str) {
        let (dir, name) = self.place(new);
        let b = self.now(old);
        self.intend(new, Some(&b));
        self.f.link(self.walk(old), dir, name).expect("linked");
        self.done();
    }

    fn set(&self, path: &str, value: &[u8]) {
        self.intend(&attribute(path), Some(value));
        let ino = self.walk(path);
        let how = SetXattrMode::Any;
        self.f.set_xattr(ino, XATTR, value, how).expect("set");
        self.done();
    }

    /// Writes through a hard link, expecting the change under the second name too.
    fn write_linked(&self, path: &str, other: &str, ino: InodeNumber, at: usize, data: &[u8]) {
        let mut b = self.now(other);
        b.resize(b.len().max(at + data.len()), 0);
        b[at..at + data.len()].copy_from_slice(data);
        self.intend(other, Some(&b));
        self.write(path, ino, at, data);
    }

    /// Syncs a directory and logs `paths` as acknowledged.
    fn fsync_dir(&self, paths: &[&str]) {
        self.f.fsync_dir().expect("synced");
        for p in paths {
            self.acked(p);
        }
    }

    /// Commits everything and logs every path as acknowledged.
    pub(super) fn commit(&self) {
        self.v.flush_all().expect("committed");
        self.acked("*");
    }

    /// Waits until at most `left` files are uncommitted.
    pub(super) fn wait_for_commits(&self, left: usize) {
        let began = Instant::now();
        while self.v.dirty() > left && began.elapsed() < Duration::from_millis(800) {
            std::thread::sleep(Duration::from_millis(2));
        }
        std::thread::sleep(Duration::from_millis(30));
    }

    /// Logs the states expected after admitting remote changes.
    fn intend_remote(&self, theirs: &BTreeMap<String, Option<Vec<u8>>>) {
        for (path, b) in theirs {
            match b {
                Some(b) if self.files.borrow().get(path) == Some(b) => {}
                Some(b) => self.intend(path, Some(b)),
                None => self.intend_dir(path),
            }
        }
    }
}

pub(super) fn pull(from: &Volume, to: &Volume) {
    let ids = |v: &Volume| -> Vec<Oid> { v.view().heads.iter().map(|h| h.id).collect() };
    let want = ids(from);
    let mut stream = Vec::new();
    incoming::send(&*from.repo, &want, &ids(to), &mut stream).expect("sent");
    if stream.get(8..12) != Some(&[0; 4]) {
        let came = incoming::receive(&to.repo, stream.as_slice()).expect("received");
        let held_lasts = || {
            to.store
                .sync(to.store.last())
                .map_err(std::io::Error::other)
        };
        came.admit(&to.repo, &want, held_lasts).expect("complete");
    }
    to.admit(want).expect("admitted");
}

fn first(base: &Path) {
    let r = WorkloadRun::start(base);
    names_and_small_files(&r);
    large_files(&r);
    links_and_attributes(&r);
    shrinking_files(&r);
    held_files(&r);
    writes_during_commits(&r);
    peers(&r, base);
    push(&r);
    // Leave unsynced changes for the next start.
    let late = r.create("late");
    r.write("late", late, 0, b"late");
    r.mkdir("late-dir");
    r.rename("late", "late-dir/late");
    let big = r.create("late-big");
    r.write("late-big", big, 0, &bytes(9, 200_000));
    let a = r.open("a", false);
    r.write("a", a, 1, b"LATE");
    r.wait_for_commits(3);
}

fn names_and_small_files(r: &WorkloadRun) {
    r.put("a", b"one", true);
    r.mkdir("d");
    r.put("d/x", b"x of d", true);
    let link = b"d/x";
    r.intend("link", Some(link));
    r.f.symlink(ROOT_INO, b"link", link, ME).expect("linked");
    r.done();
    r.fsync_dir(&["link", "d"]);
    r.put("a", b"one and a half", true);
    r.commit();
    r.put("tmp", b"two", true);
    r.rename("tmp", "a");
    r.fsync_dir(&["a", "tmp"]);
    r.wait_for_commits(0);
    r.put("tmp", b"three", false);
    r.rename("tmp", "a");
    r.fsync_dir(&["a", "tmp"]);
    r.resize("a", 2);
    r.resize("a", 9);
    let a = r.open("a", false);
    r.fsync("a", a);
    r.close(a);
    r.mkdir("e");
    r.put("e/f", b"short life", true);
    r.unlink("e/f");
    r.rmdir("e");
    r.fsync_dir(&["e/f", "e"]);
    r.put("gone", b"gone", true);
    r.commit();
    r.unlink("gone");
    r.fsync_dir(&["gone"]);
    r.mkdir("d/deep");
    r.rename("d/x", "d/deep/y");
    r.fsync_dir(&["d/x", "d/deep", "d/deep/y"]);
    r.wait_for_commits(0);
}

/// Moves files to the overlay, interleaved with unrelated fsyncs that make the journal durable.
fn large_files(r: &WorkloadRun) {
    let small = r.create("small");
    let sync_journal = |n: u32| {
        r.write("small", small, 0, &bytes(n, 20));
        r.fsync("small", small);
    };
    let other = r.create("other");
    r.write("other", other, 0, &bytes(1, 150_000));
    r.fsync("other", other);
    let sync_overlay = |n: u32| {
        r.write("other", other, 0, &bytes(n, 10));
        r.fsync("other", other);
    };
    // Created small and acknowledged, then grown.
    let big = r.create("big");
    r.write("big", big, 0, &bytes(2, 100_000));
    r.fsync("big", big);
    r.write("big", big, 100_000, &bytes(3, 100_000));
    sync_journal(1);
    sync_overlay(2);
    r.fsync("big", big);
    r.write("big", big, 10, b"over");
    sync_journal(3);
    r.commit();
    // Written again after a commit, while still open.
    r.write("big", big, 1000, b"again");
    sync_journal(4);
    sync_overlay(5);
    r.fsync("big", big);
    r.wait_for_commits(0);
    r.resize("big", 140_000);
    r.fsync("big", big);
    r.resize("big", 90_000);
    r.write("big", big, 90_000, &bytes(4, 20));
    r.fsync("big", big);
    r.close(big);
    // Committed and closed, then opened and grown.
    r.put("grow", &bytes(5, 120_000), true);
    r.commit();
    let grow = r.open("grow", false);
    r.write("grow", grow, 120_000, &bytes(6, 30_000));
    sync_journal(6);
    sync_overlay(7);
    r.fsync("grow", grow);
    r.close(grow);
    // Large from the start, then replaced by a large file.
    r.put("new", &bytes(7, 300_000), true);
    r.put("tmp", &bytes(8, 200_000), true);
    r.rename("tmp", "new");
    r.fsync_dir(&["tmp", "new"]);
    r.close(small);
    r.close(other);
    r.commit();
    let new = r.open("new", true);
    r.write("new", new, 0, &bytes(10, 5));
    r.fsync("new", new);
    r.close(new);
}

/// Files with two names, and attributes, before and after commits.
fn links_and_attributes(r: &WorkloadRun) {
    r.put("named", b"by one name", true);
    r.link("named", "twice");
    r.set("named", b"one");
    r.fsync_dir(&["named", "twice", &attribute("named")]);
    r.commit();
    let ino = r.open("twice", false);
    r.write_linked("twice", "named", ino, 3, b"the other");
    r.fsync("twice", ino);
    r.acked("named");
    r.close(ino);
    r.wait_for_commits(0);
    r.set("named", b"two");
    r.fsync_dir(&[&attribute("named")]);
    r.intend(&attribute("named"), None);
    r.unlink("named");
    r.fsync_dir(&["named", "twice"]);
    r.wait_for_commits(0);
}

/// Truncates large files, before and after a commit.
fn shrinking_files(r: &WorkloadRun) {
    r.put("shrinks", &bytes(30, 260_000), true);
    r.resize("shrinks", 150_000);
    let ino = r.open("shrinks", false);
    r.fsync("shrinks", ino);
    r.write("shrinks", ino, 150_000, &bytes(31, 20_000));
    r.fsync("shrinks", ino);
    r.close(ino);
    r.commit();
    r.resize("shrinks", 1_000);
    let ino = r.open("shrinks", false);
    r.fsync("shrinks", ino);
    r.close(ino);
    r.wait_for_commits(0);
    let ino = r.open("shrinks", true);
    r.write("shrinks", ino, 0, &bytes(32, 140_000));
    r.fsync("shrinks", ino);
    r.close(ino);
    r.commit();
}

/// Keeps files open across commits.
fn held_files(r: &WorkloadRun) {
    r.put("held", b"held: first version, committed", true);
    r.commit();
    let held = r.open("held", false);
    r.write("held", held, 0, b"HELD");
    let born = r.create("born-held");
    r.write("born-held", born, 0, b"born, not closed");
    r.put("free", b"free", true);
    r.wait_for_commits(2);
    r.write("held", held, 10, b"SECOND");
    r.fsync("held", held);
    r.put("free", b"free again", true);
    r.wait_for_commits(0);
    r.write("born-held", born, 3, b"e");
    r.fsync("born-held", born);
    r.rename("born-held", "renamed-held");
    r.close(held);
    r.close(born);
    r.put("free", b"free at last", true);
    r.wait_for_commits(0);
}

/// Writes that race with the commit of the previous write.
fn writes_during_commits(r: &WorkloadRun) {
    let ino = r.create("race");
    r.write("race", ino, 0, &[b'.'; 40]);
    r.close(ino);
    for n in 0..20u8 {
        let ino = r.open("race", false);
        r.write("race", ino, n as usize, &[b'a' + n]);
        r.fsync("race", ino);
        r.close(ino);
        std::thread::sleep(Duration::from_micros(500 * u64::from(n % 8)));
    }
    let ino = r.create("race-big");
    r.write("race-big", ino, 0, &bytes(11, 140_000));
    for n in 0..6u8 {
        r.write("race-big", ino, 1000 * n as usize, &[n; 100]);
        r.fsync("race-big", ino);
        std::thread::sleep(Duration::from_millis(u64::from(n)));
    }
    r.close(ino);
}

/// Merges remote edits with local edits, then edits the result.
fn peers(r: &WorkloadRun, base: &Path) {
    let text: String = (0..40).map(|n| format!("line {n}\n")).collect();
    r.put("text", text.as_bytes(), true);
    r.commit();
    let b = open(&base.join("other"), 2).expect("opened");
    pull(&r.v, &b);
    let other = r.on_peer(&b);
    other.put(
        "text",
        text.replace("line 3\n", "LINE 3\n").as_bytes(),
        false,
    );
    other.put("theirs", b"of the other node", false);
    b.flush_all().expect("committed");
    let mine = text.replace("line 33\n", "LINE 33\n");
    r.put("text", mine.as_bytes(), true);
    r.commit();
    let merged = mine.replace("line 3\n", "LINE 3\n");
    let mut theirs = BTreeMap::from([("theirs".to_owned(), other.now("theirs"))]);
    theirs.insert("text".to_owned(), merged.into_bytes());
    let theirs = theirs.into_iter().map(|(p, b)| (p, Some(b))).collect();
    r.intend_remote(&theirs);
    pull(&b, &r.v);
    r.done();
    // The merge result is not in the store yet.
    let ino = r.open("text", false);
    r.write("text", ino, 0, b"Line");
    r.fsync("text", ino);
    // A further remote commit arrives while the file is open.
    other.put("theirs", b"of the other node, again", false);
    b.flush_all().expect("committed");
    r.intend("theirs", Some(b"of the other node, again"));
    pull(&b, &r.v);
    r.done();
    r.write("text", ino, 7, b"L");
    r.fsync("text", ino);
    r.close(ino);
    r.wait_for_commits(0);
    b.stop().expect("stopped");
}

/// Simulates a push: indexes a pack like receive-pack, then updates the ref.
fn push(r: &WorkloadRun) {
    let git = |dir: &Path, args: &[&str], input: &[u8]| {
        let mut c = Command::new("git");
        // Use absolute paths, because the trace parser does not track working directories.
        c.arg("--git-dir").arg(dir).current_dir("/");
        c.args(["-c", "core.fsync=all"]).args(args);
        for who in ["AUTHOR", "COMMITTER"] {
            c.env(format!("GIT_{who}_NAME"), "t")
                .env(format!("GIT_{who}_EMAIL"), "t@t");
        }
        let mut child = c
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("git");
        child
            .stdin
            .take()
            .expect("piped")
            .write_all(input)
            .expect("fed");
        let out = child.wait_with_output().expect("git");
        assert!(out.status.success(), "{args:?}");
        out.stdout
    };
    let line = |b: Vec<u8>| String::from_utf8(b).expect("text").trim().to_owned();
    let client = r.states.with_file_name("client");
    fs::create_dir_all(&client).expect("made");
    git(&client, &["init", "-q", "--bare"], b"");
    for n in 0..2 {
        let blob = line(git(
            &client,
            &["hash-object", "-w", "--stdin"],
            format!("pushed {n}").as_bytes(),
        ));
        let tree = line(git(
            &client,
            &["mktree"],
            format!("100644 blob {blob}\tf\n").as_bytes(),
        ));
        let commit = line(git(&client, &["commit-tree", "-m", "pushed", &tree], b""));
        let ids = format!("{commit}\n{tree}\n{blob}\n");
        let pack = git(&client, &["pack-objects", "--stdout", "-q"], ids.as_bytes());
        let repo = r.v.repo.path().to_owned();
        git(&repo, &["index-pack", "--stdin", "--strict"], &pack);
        let name = format!("refs/heads/pushed-{n}");
        let update = RequestedRefUpdate {
            name: name.clone(),
            old: None,
            new: Some(Oid::from_hex(commit.as_bytes()).expect("an id")),
        };
        r.intend(&format!(":{name}"), Some(commit.as_bytes()));
        let said = r.v.push(vec![update], false).expect("pushed");
        assert_eq!(said, [Ok(())]);
        r.done();
        r.acked(&format!(":{name}"));
    }
}

/// After a crash: reuses overlay numbers and serves git requests.
fn second(base: &Path) {
    let r = WorkloadRun::start(base);
    r.v.publish_main().expect("handed out");
    push_ref_deletion(&r);
    for n in 0..3 {
        r.put(&format!("second-{n}"), &bytes(20 + n, 150_000), true);
    }
    let small = r.create("small-2");
    r.write("small-2", small, 0, b"small");
    r.fsync("small-2", small);
    r.close(small);
    r.wait_for_commits(0);
}

/// Deletes a ref by a push, before the run's first commit.
fn push_ref_deletion(r: &WorkloadRun) {
    let name = ":refs/heads/pushed-0";
    let at = r.v.repo.get_ref(&name[1..]);
    let update = RequestedRefUpdate {
        name: name[1..].to_owned(),
        old: at,
        new: None,
    };
    r.intend(name, None);
    let said = r.v.push(vec![update], false).expect("pushed");
    assert_eq!(said, [Ok(())]);
    r.done();
    r.acked(name);
}

/// Repacks the repository.
fn third(base: &Path) {
    let r = WorkloadRun::start(base);
    cellfs_storage::git::repack::repack(&r.v.repo).expect("rolled up");
    r.v.repo.refresh();
    r.put("third", b"third", true);
    r.v.stop().expect("stopped");
}

/// Cuts the history, and then purges a file.
fn fourth(base: &Path) {
    let r = WorkloadRun::start(base);
    let prune = || {
        let pruned = r.v.prune(
            r.v.remover.removals().expect("the removals"),
            Arc::new(Vec::new),
            &LocalHistoryPlan::default(),
        );
        assert!(pruned.expect("pruned"));
    };
    r.put("secret", b"secret", true);
    r.commit();
    let rule = HistoryRule {
        policy: RetentionPolicy {
            keep_within: 1,
            keep_daily: 0,
            keep_monthly: 0,
        },
        ref_patterns: Vec::new(),
    };
    let plan =
        r.v.plan_cut(&rule, cellfs_base::clock::now_ms() + 2000, &[], &[]);
    assert!(r.v.commit_cut(&plan.expect("planned")).expect("cut"));
    r.put("during-cut", b"acknowledged before the prune", true);
    prune();
    let selection = PurgeSelection::Versions(VolumePath::new(b"secret").expect("a path"), None);
    let plan = r.v.plan_purge(&selection).expect("planned");
    r.intend("secret", None);
    assert!(r.v.commit_purge(selection, plan).expect("purged"));
    r.done();
    prune();
    r.acked("secret");
    r.put("fourth", b"fourth", true);
    r.v.stop().expect("stopped");
}
