//! Disk fault injection. `strace` fails the k-th fsync, write, rename or similar call of a running
//! node, for increasing k until a run makes fewer than k calls. Calls are counted per thread.
//!
//! A fault returns EIO or ENOSPC, either once or until `strace` detaches. In every case,
//! acknowledged data is present before and after `kill -9`, and reads keep working. The node either
//! recovers, or reports a poisoned journal in `status` and rejects writes.

mod ledger;

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use harness::{RunningNode, SOON, TestCluster, git, rounds, wait_until};
use rustix::fs::{FallocateFlags, XattrFlags, setxattr};
use testkit::noise;

use ledger::{FolderModel, ModelEntry, XATTR};

/// The system calls to fail and the error to return.
#[derive(Clone, Copy, Debug)]
struct DiskFault {
    calls: &'static str,
    error: &'static str,
    /// Whether later calls fail too, until the injector detaches.
    persistent: bool,
    /// Whether to fail only calls on the volume's files, sparing sockets and the FUSE device.
    volume_files_only: bool,
}

/// Returns the journal, overlay and pack paths that a short run may use.
fn paths(node: &RunningNode) -> Vec<PathBuf> {
    let volume = node.state().join("volumes/cell");
    let pid = node.pid();
    let mut out: Vec<PathBuf> = fs::read_dir(volume.join("journal"))
        .expect("a journal")
        .map(|e| e.expect("an entry").path())
        .collect();
    out.extend((0..80).map(|n| volume.join(format!("overlay/{n}"))));
    for n in 0..200 {
        out.extend(["pack", "idx"].map(|x| volume.join(format!("git/incoming/{pid}-{n}.{x}"))));
    }
    out
}

/// An `strace` process attached to a running node.
struct FaultInjector {
    child: Child,
    log: PathBuf,
}

impl FaultInjector {
    fn attach(node: &RunningNode, fault: DiskFault, k: usize, log: PathBuf) -> Self {
        let mut c = Command::new("strace");
        c.args(["-f", "-o"]).arg(&log);
        if fault.volume_files_only {
            for p in paths(node) {
                c.arg("-P").arg(p);
            }
        }
        let calls = fault.calls;
        let error = fault.error;
        let plus = if fault.persistent { "+" } else { "" };
        let child = c
            .args(["-e", &format!("trace={calls}"), "-e"])
            .arg(format!("inject={calls}:error={error}:when={k}{plus}"))
            .args(["-p", &node.pid().to_string()])
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("strace is installed: apt-get install strace");
        let tasks = PathBuf::from(format!("/proc/{}/task", node.pid()));
        let traced = || {
            let all = fs::read_dir(&tasks).expect("it runs");
            let is = |p: PathBuf| {
                let text = fs::read_to_string(p.join("status")).unwrap_or_default();
                !text.contains("TracerPid:\t0\n")
            };
            all.flatten().all(|e| is(e.path()))
        };
        wait_until(SOON, traced, || "strace is not attached".to_owned());
        Self { child, log }
    }

    /// Stops injecting faults and returns the number of failed calls.
    fn detach(mut self) -> usize {
        let pid = i32::try_from(self.child.id()).expect("a pid");
        let pid = rustix::process::Pid::from_raw(pid).expect("a pid");
        rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("told");
        self.child.wait().expect("ended");
        let text = fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        text.matches("(INJECTED)").count()
    }
}

impl Drop for FaultInjector {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Performs file operations and records the results in the model.
struct RecordingWriter<'a> {
    dir: &'a Path,
    ledger: &'a mut FolderModel,
    /// The failed operations.
    failed: Vec<(String, io::Error)>,
}

impl RecordingWriter<'_> {
    /// Records a failed call. Errors such as ENOENT are consequences of an earlier injected fault.
    fn record_result<T>(&mut self, what: &str, result: io::Result<T>) -> Option<T> {
        match result {
            Ok(t) => Some(t),
            Err(e) => {
                self.failed.push((what.to_owned(), e));
                None
            }
        }
    }

    fn open(&mut self, path: &str, options: &OpenOptions) -> Option<File> {
        let done = options.open(self.dir.join(path));
        self.record_result(&format!("open {path}"), done)
    }

    fn create(&mut self, path: &str) -> Option<(File, Vec<usize>)> {
        let file = self.ledger.new_file();
        let mut options = OpenOptions::new();
        let f = self.open(path, options.write(true).create_new(true));
        self.ledger
            .set_entry(path, ModelEntry::File(file), f.is_some());
        f.map(|f| (f, vec![file]))
    }

    fn write(&mut self, f: &File, files: &[usize], at: usize, bytes: &[u8]) {
        let done = f.write_all_at(bytes, at as u64);
        let done = self.record_result(&format!("write {at} {}", bytes.len()), done);
        self.ledger.change(files, done.is_some(), |v| {
            if v.bytes.len() < at + bytes.len() {
                v.bytes.resize(at + bytes.len(), 0);
            }
            v.bytes[at..at + bytes.len()].copy_from_slice(bytes);
        });
    }

    fn sync(&mut self, f: &File) {
        let done = f.sync_all();
        self.record_result("fsync", done);
    }

    fn put(&mut self, path: &str, bytes: &[u8]) {
        if let Some((f, files)) = self.create(path) {
            self.write(&f, &files, 0, bytes);
            self.sync(&f);
        }
    }

    /// Opens an existing file for writing.
    fn edit(&mut self, path: &str) -> Option<(File, Vec<usize>)> {
        let f = self.open(path, OpenOptions::new().write(true))?;
        Some((f, self.ledger.files(path)))
    }

    fn append(&mut self, path: &str, bytes: &[u8]) {
        let files = &self.ledger.files(path)[..];
        if let Some(mut f) = self.open(path, OpenOptions::new().append(true)) {
            let done = f.write_all(bytes);
            let done = self.record_result("append", done);
            self.ledger.change(files, done.is_some(), |v| {
                v.bytes.extend_from_slice(bytes);
            });
            self.sync(&f);
        }
    }

    fn truncate(&mut self, path: &str, len: usize) {
        if let Some((f, files)) = &self.edit(path) {
            let done = f.set_len(len as u64);
            let done = self.record_result(&format!("cut {len}"), done);
            let cut = |v: &mut ledger::ModelVersion| v.bytes.resize(len, 0);
            self.ledger.change(files, done.is_some(), cut);
            self.sync(f);
        }
    }

    /// Opens a file with `O_TRUNC` and writes `bytes`.
    fn rewrite(&mut self, path: &str, bytes: &[u8]) {
        let files = &self.ledger.files(path)[..];
        let f = self.open(path, OpenOptions::new().write(true).truncate(true));
        let empty = |v: &mut ledger::ModelVersion| v.bytes.clear();
        self.ledger.change(files, f.is_some(), empty);
        if let Some(f) = f {
            self.write(&f, files, 0, bytes);
            self.sync(&f);
        }
    }

    fn punch(&mut self, path: &str, at: usize, len: usize) {
        if let Some((f, files)) = &self.edit(path) {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let done = rustix::fs::fallocate(f, flags, at as u64, len as u64);
            let done = self.record_result("punch", done.map_err(io::Error::from));
            self.ledger.change(files, done.is_some(), |v| {
                let end = v.bytes.len().min(at + len);
                if at < end {
                    v.bytes[at..end].fill(0);
                }
            });
            self.sync(f);
        }
    }

    fn set_xattr(&mut self, path: &str, value: &[u8]) {
        let files = &self.ledger.files(path)[..];
        let done = setxattr(self.dir.join(path), XATTR, value, XattrFlags::empty());
        let done = self.record_result("setxattr", done.map_err(io::Error::from));
        self.ledger.change(files, done.is_some(), |v| {
            v.xattr = Some(value.to_vec());
        });
    }

    fn mkdir(&mut self, path: &str) {
        let done = fs::create_dir(self.dir.join(path));
        let done = self.record_result("mkdir", done);
        self.ledger.set_entry(path, ModelEntry::Dir, done.is_some());
    }

    fn rename(&mut self, from: &str, to: &str) {
        let done = fs::rename(self.dir.join(from), self.dir.join(to));
        let done = self
            .record_result(&format!("rename {from} {to}"), done)
            .is_some();
        let mut is = self.ledger.at(from);
        is.retain(|a| *a != ModelEntry::Nothing);
        self.ledger.set_entry_candidates(to, is, done);
        self.ledger.set_entry(from, ModelEntry::Nothing, done);
    }

    fn rename_dir(&mut self, from: &str, to: &str) {
        let done = fs::rename(self.dir.join(from), self.dir.join(to));
        let done = self
            .record_result(&format!("rename {from} {to}"), done)
            .is_some();
        self.ledger.moved_dir(from, to, done);
    }

    fn link(&mut self, from: &str, to: &str) {
        let done = fs::hard_link(self.dir.join(from), self.dir.join(to));
        let done = self.record_result("link", done).is_some();
        let files = self.ledger.files(from).into_iter();
        self.ledger
            .set_entry_candidates(to, files.map(ModelEntry::File).collect(), done);
    }

    fn unlink(&mut self, path: &str) {
        let done = fs::remove_file(self.dir.join(path));
        let done = self
            .record_result(&format!("unlink {path}"), done)
            .is_some();
        self.ledger.set_entry(path, ModelEntry::Nothing, done);
    }

    fn sync_dir(&mut self, path: &str) {
        let done = File::open(self.dir.join(path)).and_then(|d| d.sync_all());
        self.record_result("fsync of a directory", done);
    }
}

/// Waits briefly for a commit, so that faults also hit the commit thread.
fn pause(node: &RunningNode) {
    let end = Instant::now() + Duration::from_millis(400);
    while Instant::now() < end && node.cell().dirty > 0 {
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Makes every kind of change in the directory `below` and returns the errors.
fn run_workload(
    node: &RunningNode,
    ledger: &mut FolderModel,
    below: &str,
    seed: usize,
) -> Vec<(String, io::Error)> {
    let mut w = RecordingWriter {
        dir: node.dir(),
        ledger,
        failed: Vec::new(),
    };
    let p = |name: &str| format!("{below}/{name}");
    let seed = seed as u64;
    w.mkdir(below);
    w.put(&p("small"), &noise(seed, 900));
    w.put(&p("large"), &noise(seed + 1, 300_000));
    w.append(&p("small"), b"appended");
    if let Some((f, files)) = w.edit(&p("large")) {
        w.write(&f, &files, 100_000, &noise(seed + 2, 50_000));
        w.sync(&f);
    }
    pause(node);
    w.set_xattr(&p("small"), b"one");
    w.truncate(&p("large"), 200_000);
    w.append(&p("large"), &noise(seed + 3, 10_000));
    w.truncate(&p("small"), 500);
    w.link(&p("small"), &p("link"));
    w.append(&p("link"), b"by its other name");
    w.put(&p("new"), &noise(seed + 4, 1_200));
    w.rename(&p("new"), &p("saved"));
    w.put(&p("new-large"), &noise(seed + 5, 180_000));
    pause(node);
    w.rename(&p("new-large"), &p("large"));
    w.put(&p("short-lived"), b"soon gone");
    w.unlink(&p("short-lived"));
    w.mkdir(&p("dir"));
    w.put(&p("dir/inner"), &noise(seed + 6, 3_000));
    w.sync_dir(below);
    w.rewrite(&p("saved"), &noise(seed + 7, 700));
    w.punch(&p("large"), 10_000, 100_000);
    w.rewrite(&p("large"), &noise(seed + 8, 150_000));
    w.rename_dir(&p("dir"), &p("moved"));
    w.set_xattr(&p("link"), b"two");
    w.unlink(&p("small"));
    w.truncate(&p("large"), 20);
    w.put(&p("again"), &noise(seed + 9, 140_000));
    w.truncate(&p("again"), 400_000);
    // A failed background write must be reported by the next call.
    let poisoned = is_poisoned(node);
    w.sync_dir(below);
    assert!(
        !poisoned || !w.failed.is_empty(),
        "poisoned, and nobody was told"
    );
    pause(node);
    w.failed
}

fn is_poisoned(node: &RunningNode) -> bool {
    node.cell().journal.starts_with("poisoned")
}

/// A node subjected to a series of disk faults.
struct FaultSweep {
    lab: TestCluster,
    node: Option<RunningNode>,
    ledger: FolderModel,
    points: usize,
    poisoned: usize,
}

impl FaultSweep {
    fn new() -> Self {
        let lab = TestCluster::with_timeout(Duration::from_secs(3_600));
        let node = Some(lab.first("n"));
        Self {
            lab,
            node,
            ledger: FolderModel::default(),
            points: 0,
            poisoned: 0,
        }
    }

    fn assert_matches_model(&self, node: &RunningNode, below: &str, when: &str) {
        let wrong = self.ledger.mismatches(node.dir(), below);
        assert!(wrong.is_empty(), "{when}:\n{}", wrong.join("\n"));
    }

    /// Runs the workload with the `k`-th call failing. Returns whether a fault was injected.
    fn inject_at(&mut self, fault: DiskFault, k: usize) -> bool {
        let node = self.node.take().expect("it runs");
        let below = format!("p{}", self.points);
        let log_before = node.log().len();
        self.points += 1;
        let tracer = FaultInjector::attach(&node, fault, k, self.lab.path("trace"));
        let failed = run_workload(&node, &mut self.ledger, &below, self.points * 100);
        let what = format!("{fault:?} from {k} in {below}, errors {failed:?}");
        let mut wrong = self.ledger.mismatches(node.dir(), &below);
        if fault.persistent && fault.calls.contains("open") {
            // While `open` fails, a read fails if its pack or overlay file is not open.
            wrong.retain(|w| !w.ends_with("(os error 5)") && !w.ends_with("(os error 28)"));
        }
        assert!(wrong.is_empty(), "{what}: while the disk fails: {wrong:#?}");
        let injected = tracer.detach();
        for (call, e) in &failed {
            let known = [
                libc::EIO,
                libc::ENOSPC,
                libc::ENOENT,
                libc::EEXIST,
                libc::ENOTDIR,
            ];
            let code = e.raw_os_error().unwrap_or(0);
            assert!(known.contains(&code), "{what}: {call}: {e}");
        }
        let log = node.log();
        let log = &log[log_before..];
        assert!(!log.contains("panicked"), "{what}:\n{log}");
        let late = node.at(format!("late-{below}"));
        let try_late = || {
            let mut f = File::create(&late)?;
            f.write_all(b"late")?;
            f.sync_all()
        };
        if is_poisoned(&node) {
            self.poisoned += 1;
            let refused = try_late().expect_err("a poisoned journal takes no writes");
            assert_eq!(refused.raw_os_error(), Some(libc::EIO), "{what}: {refused}");
        } else {
            // Without the fault, writes succeed and the warnings clear.
            try_late().unwrap_or_else(|e| panic!("{what}: {e}, and the disk is sound"));
            let mended = || {
                let s = node.status();
                s.warnings.is_empty() && s.volumes.iter().all(|v| v.dirty == 0)
            };
            wait_until(SOON, mended, || {
                format!("{what}: {:?} {:?}", node.status().warnings, node.cell())
            });
        }
        self.assert_matches_model(&node, &below, &format!("{what}: when it is sound"));
        let setup = node.kill();
        git::fsck(&setup.state.join("volumes/cell/git"));
        let node = setup.start();
        self.assert_matches_model(&node, &below, &format!("{what}: after a kill"));
        try_late().unwrap_or_else(|e| panic!("{what}: after a kill: {e}"));
        self.node = Some(node);
        injected > 0
    }

    /// Injects at points of `sample`, or at every point up to `CELLFS_TEST_FAULTS`.
    fn sweep(&mut self, fault: DiskFault, sample: &[usize]) {
        let began = Instant::now();
        let most = rounds("CELLFS_TEST_FAULTS", 0);
        let points = if most > 0 {
            Vec::from_iter(1..=most)
        } else {
            testkit::choose_points(sample)
        };
        let before = self.points;
        let poisoned = self.poisoned;
        for k in points {
            if !self.inject_at(fault, k) {
                assert!(k > 1, "{fault:?}: nothing failed");
                break;
            }
        }
        eprintln!(
            "{fault:?}: {} points, {} of them poison, {:.1?}",
            self.points - before,
            self.poisoned - poisoned,
            began.elapsed()
        );
    }

    fn end(mut self) {
        let node = self.node.take().expect("it runs");
        self.assert_matches_model(&node, "", "at the end");
        node.wait_committed();
        let repo = node.repo("cell");
        node.stop();
        git::fsck(&repo);
    }
}

fn faults(calls: &'static str, paths: bool, sample: &[(&'static str, bool, &[usize])]) {
    let mut p = FaultSweep::new();
    for (error, stays, points) in sample {
        let fault = DiskFault {
            calls,
            error,
            persistent: *stays,
            volume_files_only: paths,
        };
        p.sweep(fault, points);
    }
    p.end();
}

#[needs::fuse]
#[test]
fn data_survives_when_fsync_fails() {
    let once: &[usize] = &[1, 2, 4, 7];
    faults(
        "fsync,fdatasync",
        false,
        &[
            ("EIO", false, once),
            ("ENOSPC", false, &[3]),
            ("EIO", true, &[2, 5]),
        ],
    );
}

#[needs::fuse]
#[test]
fn data_survives_when_write_fails() {
    faults(
        "write,pwrite64,writev",
        true,
        &[
            ("EIO", false, &[1, 6, 11]),
            ("ENOSPC", false, &[2, 5, 9]),
            ("ENOSPC", true, &[1, 4, 13]),
        ],
    );
}

#[needs::fuse]
#[test]
fn data_survives_when_a_directory_operation_fails() {
    faults(
        "rename,renameat,renameat2,unlink,unlinkat,mkdir,openat",
        false,
        &[("EIO", false, &[1, 2, 5]), ("ENOSPC", true, &[1, 3])],
    );
}

#[needs::fuse]
#[test]
fn data_survives_when_resize_fails() {
    faults(
        "ftruncate,fallocate",
        false,
        &[("EIO", false, &[1, 2]), ("ENOSPC", true, &[1])],
    );
}

/// Writes files for recovery to find: committed, only journaled, and modified by passthrough.
fn write_recovery_fixtures(node: &RunningNode) -> Vec<(&'static str, Vec<u8>)> {
    let mut large = noise(7, 600_000);
    node.write("large", &large);
    node.write("done", "done");
    node.wait_committed();
    let f = File::options()
        .write(true)
        .open(node.at("large"))
        .expect("it opens");
    let more = noise(8, 5_000);
    f.write_all_at(&more, 100_000).expect("written");
    large[100_000..105_000].copy_from_slice(&more);
    f.sync_all().expect("synced");
    let mut small = File::create(node.at("small")).expect("made");
    small.write_all(b"small").expect("written");
    small.sync_all().expect("synced");
    vec![
        ("large", large),
        ("done", b"done".to_vec()),
        ("small", b"small".to_vec()),
    ]
}

#[needs::fuse]
#[test]
fn recovery_serves_reads_and_resumes_after_enospc() {
    let lab = TestCluster::with_timeout(Duration::from_secs(3_600));
    let mut waited = 0;
    let mut k = 0;
    loop {
        k += 1;
        let node = lab.first(&format!("n{k}"));
        let files = write_recovery_fixtures(&node);
        let setup = node.kill();
        let log = lab.path("trace");
        let _ = fs::remove_file(&log);
        // The volume's worker thread retries, and `strace` counts the calls of that thread
        // separately.
        let calls = "write,pwrite64,writev";
        let inject = format!("inject={calls}:error=ENOSPC:when={k}..{}", k + 3);
        let mut strace: Vec<OsString> = vec!["strace".into(), "-f".into(), "-o".into()];
        strace.push(log.clone().into());
        strace.extend(["-e".into(), format!("trace={calls}").into()]);
        strace.extend(["-e".into(), inject.into()]);
        for segment in fs::read_dir(setup.state.join("volumes/cell/journal")).expect("a journal") {
            strace.extend(["-P".into(), segment.expect("an entry").path().into()]);
        }
        let node = setup.under(strace).start();
        let holds = |node: &RunningNode, when: &str| {
            for (name, bytes) in &files {
                let is =
                    fs::read(node.at(name)).unwrap_or_else(|e| panic!("{k}: {name} {when}: {e}"));
                assert!(is == *bytes, "{k}: {name} {when} has other bytes");
            }
            let names = fs::read_dir(node.dir()).expect("a folder").count();
            assert!(names <= files.len() + 1, "{k}: {names} names {when}");
        };
        holds(&node, "at once");
        let writes = || {
            let done = File::create(node.at("late")).and_then(|mut f| {
                f.write_all(b"late")?;
                f.sync_all()
            });
            waited += usize::from(done.is_err());
            done.is_ok()
        };
        wait_until(SOON, writes, || {
            format!("{k}: {:?}", node.status().warnings)
        });
        holds(&node, "when there is room");
        let text = fs::read_to_string(&log).unwrap_or_default();
        let failed = text.contains("(INJECTED)");
        assert!(!node.log().contains("panicked"), "{k}");
        let mut setup = node.kill();
        git::fsck(&setup.state.join("volumes/cell/git"));
        setup = setup.under(Vec::<OsString>::new());
        let node = setup.start();
        holds(&node, "after a kill");
        assert_eq!(node.read("late"), "late", "{k}");
        node.stop();
        if !failed {
            break;
        }
    }
    assert!(k > 3, "{k}: so few writes");
    eprintln!("{k} points, {waited} writes had to wait");
}
