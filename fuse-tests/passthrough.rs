//! FUSE passthrough: the kernel reads and writes large files without the node.
//!
//! `programs/passed.py` performs the file operations. A mapping in Rust would need `unsafe`, and
//! Python's `mmap` module would keep a descriptor open.

pub(crate) mod bits;
pub(crate) mod mapped;
mod names;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use cellfs_health::reports::NodeStatus;
use harness::{RunningNode, SOON, TestCluster, git, tool, wait_converged, wait_until};

use crate::ordinary_user::{FuseDeviceGuard, USER, UnprivilegedUser};

const LINE: usize = 50;
/// Line counts that make a file large enough for passthrough: for writers, and for readers too.
const WRITE_THRESHOLD_LINES: usize = 4_000;
const READ_THRESHOLD_LINES: usize = 25_000;
/// Time for the node to unbind an unused passthrough file, with a margin.
const UNBIND_WAIT: Duration = Duration::from_millis(800);

/// Returns numbered lines without NUL bytes.
fn lines(many: usize) -> Vec<u8> {
    let all: String = (0..many).map(|n| format!("{n:->49}\n")).collect();
    all.into_bytes()
}

/// A child process that performs file operations on command.
pub(crate) struct FileProcess(Child, ChildStdin, BufReader<ChildStdout>);

impl FileProcess {
    fn new() -> Self {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuse-tests/programs/passed.py");
        let mut c = Command::new(tool("python3"));
        // Tests start dozens of interpreters, and `site` is most of their start-up time.
        c.arg("-S");
        c.arg(script).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut c = c.spawn().expect("it starts");
        let to = c.stdin.take();
        let from = c.stdout.take();
        let from = BufReader::new(from.expect("piped"));
        Self(c, to.expect("piped"), from)
    }

    /// Starts a process with `path` open as `f`.
    pub(crate) fn with(path: &Path, way: &str) -> Self {
        let mut p = Self::new();
        p.open("f", path, way);
        p
    }

    fn open(&mut self, name: &str, path: &Path, way: &str) {
        self.run(&format!("open {name} {} {way}", path.display()));
    }

    fn send(&mut self, line: &str) {
        writeln!(self.1, "{line}").expect("told");
    }

    /// Reads the result of a command: the output or the errno name.
    fn receive(&mut self) -> Result<String, String> {
        let mut answer = String::new();
        self.2.read_line(&mut answer).expect("answered");
        match answer.trim_end().split_once(' ') {
            Some(("error", name)) => Err(name.to_owned()),
            Some(("ok", found)) => Ok(found.to_owned()),
            _ if answer == "ok \n" => Ok(String::new()),
            _ => panic!("{answer:?}"),
        }
    }

    fn try_run(&mut self, line: &str) -> Result<String, String> {
        self.send(line);
        self.receive()
    }

    pub(crate) fn run(&mut self, line: &str) -> String {
        self.try_run(line).unwrap_or_else(|e| panic!("{line}: {e}"))
    }
}

impl Drop for FileProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the number of read calls made by a process. Every FUSE request takes a read.
fn requests(pid: u32) -> u64 {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).expect("it runs");
    let n = io.lines().find_map(|l| l.strip_prefix("syscr: "));
    n.and_then(|n| n.parse().ok()).expect("a number")
}

/// Writes a file and waits for the commit.
fn write_committed(node: &RunningNode, name: &str, many: usize) -> Vec<u8> {
    let bytes = lines(many);
    node.write(name, &bytes);
    node.wait_committed();
    bytes
}

fn has(node: &RunningNode, name: &str, bytes: &[u8]) -> bool {
    fs::read(node.at(name)).is_ok_and(|is| is == bytes)
}

/// Waits until the file has the given content on every node.
fn wait_for_content(nodes: &[&RunningNode], name: &str, bytes: &[u8]) {
    for node in nodes {
        let is = || fs::read(node.at(name)).map(|b| b.len());
        wait_until(
            SOON,
            || has(node, name, bytes),
            || format!("{name} on {} has {:?} other bytes", node.name(), is()),
        );
    }
}

fn converge_and_fsck(nodes: Vec<RunningNode>) {
    let all: Vec<&RunningNode> = nodes.iter().collect();
    wait_converged(&all, "cell", 2 * SOON);
    let repo = nodes[0].repo("cell");
    nodes.into_iter().for_each(|n| drop(n.stop()));
    git::fsck(&repo);
}

const BURST: u64 = 4_000;
const PAGES: u64 = 300;

/// Returns the numbers of FUSE requests caused by writes and by uncached reads.
fn count_requests(pid: u32, write: &Path, read: &Path, as_user: bool) -> (u64, u64) {
    let mut p = FileProcess::new();
    let mut q = FileProcess::new();
    if as_user {
        p.run(&format!("user {USER}"));
        q.run(&format!("user {USER}"));
    }
    p.open("f", write, "both");
    q.open("f", write, "both");
    let before = requests(pid);
    p.run(&format!("burst f {BURST} written-past-the-node"));
    let writes = requests(pid) - before;
    assert_eq!(q.run("pread f 0 21"), "written-past-the-node");
    drop((p, q));
    let mut p = FileProcess::new();
    if as_user {
        p.run(&format!("user {USER}"));
    }
    p.open("f", read, "direct");
    let before = requests(pid);
    p.run(&format!("uncached f {PAGES}"));
    (writes, requests(pid) - before)
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn only_large_files_use_passthrough() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    write_committed(&node, "written", WRITE_THRESHOLD_LINES);
    write_committed(&node, "read", READ_THRESHOLD_LINES);
    write_committed(&node, "small", 2_000);
    let (writes, reads) = count_requests(node.pid(), &node.at("written"), &node.at("read"), false);
    assert!(writes < BURST / 4, "{writes} requests for {BURST} writes");
    assert!(reads < PAGES / 2, "{reads} requests for {PAGES} reads");
    let small = node.at("small");
    let (writes, reads) = count_requests(node.pid(), &small, &small, false);
    assert!(writes >= BURST, "{writes} requests for {BURST} writes");
    assert!(reads >= 20, "{reads} requests for all of a small file");
    let written = fs::read(node.at("written")).expect("read");
    assert!(written.starts_with(b"written-past-the-nodewritten-past-the-node"));
    node.wait_committed();
    node.stop();
}

#[slow]
#[needs::fuse]
#[test]
fn unprivileged_mount_works_without_passthrough() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let user = UnprivilegedUser::new(&lab);
    let dir = lab.mount_point("mnt");
    chown(&dir, Some(USER), Some(USER)).expect("we may");
    user.mount(&dir);
    let node = lab.adopt(&user.state);
    let mut p = FileProcess::new();
    p.run(&format!("user {USER}"));
    let folder = dir.display();
    user.sh(&format!(
        "cd {folder}; head -c 2000000 < <(yes no zeros in here) > f; cp f g"
    ));
    let clean = || {
        let output = user.cellfs(&["status", "--json"]);
        let status: NodeStatus = serde_json::from_str(&output).expect("JSON");
        status.volumes.iter().all(|v| v.dirty == 0)
    };
    wait_until(SOON, clean, || "it is dirty".to_owned());
    let (writes, reads) = count_requests(node, &dir.join("g"), &dir.join("f"), true);
    assert!(writes >= BURST, "{writes} requests for {BURST} writes");
    assert!(reads > 0, "{reads} requests for {PAGES} reads");
    p.open("f", &dir.join("f"), "both");
    p.run("map m f");
    p.run("close f");
    p.run("store m 1000000 STORED");
    p.run("msync m");
    assert_eq!(p.run("load m 1000000 6"), "STORED");
    assert_eq!(
        user.sh(&format!(
            "dd if={folder}/f bs=1 skip=1000000 count=6 2>/dev/null"
        )),
        "STORED"
    );
    p.run("munmap m");
    lab.kill(node);
    user.mount(&dir);
    lab.adopt(&user.state);
    assert_eq!(
        user.sh(&format!(
            "dd if={folder}/f bs=1 skip=1000000 count=6 2>/dev/null"
        )),
        "STORED"
    );
    user.cellfs(&["umount", "--all"]);
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn two_mounts_share_a_backing_file() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    let mut bytes = write_committed(a, "f", READ_THRESHOLD_LINES);
    wait_converged(&[a, b], "cell", SOON);
    let second = lab.mount_point("second");
    a.cli(&["mount", &second.display().to_string()]);
    let mut p = FileProcess::with(&a.at("f"), "both");
    let mut q = FileProcess::with(&second.join("f"), "both");
    let before = requests(a.pid());
    p.run("burst f 2000 through-the-first");
    q.run("burst f 1000 through-the-other");
    let raised = requests(a.pid()) - before;
    assert!(raised < 1_000, "{raised} requests for 3000 writes");
    assert_eq!(p.run("pread f 0 17"), "through-the-other");
    assert_eq!(q.run("pread f 17000 17"), "through-the-first");
    let word = |b: &mut [u8], n: usize, w: &str| {
        for i in 0..n {
            b[i * w.len()..(i + 1) * w.len()].copy_from_slice(w.as_bytes());
        }
    };
    word(&mut bytes, 2_000, "through-the-first");
    word(&mut bytes, 1_000, "through-the-other");
    assert!(has(a, "f", &bytes));
    // The second mount sees the new size within a polling interval.
    p.run(&format!("pwrite f {} LONGER", bytes.len()));
    let long = bytes.len() as u64 + 6;
    assert_eq!(q.run(&format!("pread f {} 10", bytes.len())), "LONGER");
    let took = wait_until(
        SOON,
        || fs::metadata(second.join("f")).is_ok_and(|m| m.len() == long),
        || "the other mount has the old size".to_owned(),
    );
    eprintln!("the new size is in the other mount after {took:?}");
    bytes.extend_from_slice(b"LONGER");
    // Map the file through the second mount and write through the first.
    q.run("map m f");
    q.run("close f");
    q.run("store m 100 MAPPED");
    assert_eq!(p.run("pread f 100 6"), "MAPPED");
    p.run("pwrite f 200 PWRITTEN");
    assert_eq!(q.run("load m 200 8"), "PWRITTEN");
    bytes[100..106].copy_from_slice(b"MAPPED");
    bytes[200..208].copy_from_slice(b"PWRITTEN");
    drop((p, q));
    wait_for_content(&[a, b], "f", &bytes);
    assert!(fs::read(second.join("f")).expect("read") == bytes);
    a.cli(&["umount", &second.display().to_string()]);
    converge_and_fsck(nodes);
}

/// Returns a node's descriptor counts: the total without cache files, and overlay files alone.
fn descriptors(pid: u32) -> (usize, usize) {
    let all = fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs");
    let links = all.filter_map(|e| fs::read_link(e.ok()?.path()).ok());
    let links: Vec<String> = links.map(|l| l.to_string_lossy().into_owned()).collect();
    let of = |dir: &str| links.iter().filter(|l| l.contains(dir)).count();
    (links.len() - of("/cache/"), of("/overlay/"))
}

/// Waits until no overlay file is open and the descriptor count is near `before`. The margin allows
/// for connections.
fn wait_for_descriptors_closed(node: &RunningNode, before: usize) {
    let good = || {
        let (all, overlay) = descriptors(node.pid());
        overlay == 0 && all <= before + 5
    };
    let is = || format!("{:?} descriptors, {before} before", descriptors(node.pid()));
    wait_until(SOON, good, is);
}

/// Returns the bytes used by deleted but open files. `top` must be a dedicated file system.
fn deleted_open_bytes(top: &Path) -> u64 {
    let v = rustix::fs::statvfs(top).expect("mounted");
    let used = (v.f_blocks - v.f_bfree) * v.f_frsize;
    let named = harness::run(Command::new("du").args(["-s", "-B1", "--"]).arg(top));
    let named = named.split_whitespace().next().and_then(|n| n.parse().ok());
    used.saturating_sub(named.expect("a number"))
}

#[slow]
#[needs::fuse]
#[test]
fn repeated_opens_leak_no_descriptors_or_backing_files() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("n1.state");
    harness::run(
        Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=900m", "none"])
            .arg(&disk),
    );
    // Check that the measurement detects a deleted open file.
    let scratch = disk.join("scratch");
    fs::write(&scratch, lines(READ_THRESHOLD_LINES)).expect("written");
    let file = fs::File::open(&scratch).expect("opened");
    fs::remove_file(&scratch).expect("removed");
    assert!(
        deleted_open_bytes(&disk) > 1 << 20,
        "{}",
        deleted_open_bytes(&disk)
    );
    drop(file);
    let node = lab.first("n1");
    let names: Vec<String> = (0..30).map(|n| format!("f{n}")).collect();
    for name in &names {
        node.write(name, lines(READ_THRESHOLD_LINES));
    }
    node.wait_committed();
    // Open every file once before taking the baseline, to exclude first-open costs.
    let opens = |many: usize| {
        let mut all: Vec<FileProcess> = (0..6).map(|_| FileProcess::new()).collect();
        for (n, name) in names.iter().enumerate() {
            for (k, p) in all.iter_mut().enumerate() {
                let way = ["read", "both", "append"][(n + k) % 3];
                p.send(&format!("opens {} {way} {many}", node.at(name).display()));
            }
        }
        for p in &mut all {
            names
                .iter()
                .for_each(|_| drop(p.receive().expect("opened")));
        }
    };
    opens(1);
    wait_until(
        SOON,
        || descriptors(node.pid()).1 == 0,
        || "overlay files stay open".to_owned(),
    );
    let (before, _) = descriptors(node.pid());
    opens(17);
    wait_for_descriptors_closed(&node, before);
    let mut p = FileProcess::new();
    for (n, name) in names.iter().enumerate() {
        p.open(&format!("f{n}"), &node.at(name), "both");
        p.run(&format!("pwrite f{n} 0 CHANGED"));
    }
    for name in &names {
        fs::remove_file(node.at(name)).expect("removed");
    }
    drop(p);
    wait_until(
        SOON,
        || deleted_open_bytes(&disk) < 1 << 20,
        || format!("{} bytes are held", deleted_open_bytes(&disk)),
    );
    wait_for_descriptors_closed(&node, before);
    node.stop();
}
