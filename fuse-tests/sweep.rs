//! Kills a node at the k-th fsync, rename, unlink or write, for increasing k until a run completes.
//! `strace` injects the kill and counts calls per thread.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use harness::{RunningNode, SOON, TestCluster, TestNodeBuilder, git, rounds, wait_converged};

/// Configures the node to be killed at the `when`-th of `calls`.
fn killed_at(setup: TestNodeBuilder, calls: &str, when: usize, out: &Path) -> TestNodeBuilder {
    let args: Vec<OsString> = vec![
        "strace".into(),
        "-f".into(),
        "-qq".into(),
        "-o".into(),
        out.into(),
        "-e".into(),
        format!("trace={calls}").into(),
        "-e".into(),
        format!("inject={calls}:signal=SIGKILL:when={when}").into(),
    ];
    setup.under(args)
}

/// Returns whether the node is running and has uncommitted changes.
fn dirty(node: &RunningNode) -> bool {
    let status = harness::ask_status(node.state());
    status.is_ok_and(|s| s.volumes.iter().any(|v| v.dirty > 0))
}

/// The suffix that marks a recorded file as deleted.
const GONE: &str = ", gone";

/// Writes files until done or killed. Returns the acknowledged writes in order.
fn run_workload(node: &RunningNode, k: usize) -> Vec<(String, String)> {
    let mut kept = Vec::new();
    let mut go = || -> std::io::Result<()> {
        let synced = |path: &str, text: &str| -> std::io::Result<()> {
            let mut f = File::create(node.at(path))?;
            f.write_all(text.as_bytes())?;
            f.sync_all()
        };
        for i in 0..6 {
            let path = format!("k{k}-{i}");
            let text = format!("text {k} {i}");
            synced(&path, &text)?;
            kept.push((path, text));
            synced("tmp", &format!("saved {k:04} {i}"))?;
            fs::rename(node.at("tmp"), node.at("saved"))?;
            File::open(node.dir())?.sync_all()?;
            kept.push(("saved".into(), format!("saved {k:04} {i}")));
            let passing = format!("was {k:04} {i}");
            synced("passing", &passing)?;
            kept.push(("passing".into(), passing.clone()));
            fs::remove_file(node.at("passing"))?;
            File::open(node.dir())?.sync_all()?;
            kept.push(("passing".into(), passing + GONE));
            let big = format!("{k:04} {i}").repeat(30_000);
            synced("big", &big)?;
            kept.push(("big".into(), big));
            // Wait for the commit, so that kills also hit the commit thread.
            let end = Instant::now() + Duration::from_secs(2);
            while Instant::now() < end && dirty(node) {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok(())
    };
    if let Err(e) = go() {
        // Only errors caused by the kill are expected.
        let dead = e.raw_os_error() == Some(libc::ENOTCONN)
            || e.raw_os_error() == Some(libc::ECONNABORTED);
        assert!(dead, "the node lives and says: {e}");
    }
    kept
}

fn check(node: &RunningNode, kept: &[(String, String)]) {
    let mut last = std::collections::BTreeMap::new();
    for (path, text) in kept {
        last.insert(path, text);
    }
    for (path, text) in last {
        let is = match fs::read_to_string(node.at(path)) {
            // The deletion may have happened without being acknowledged.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound && path == "passing" => continue,
            is => is.unwrap_or_else(|e| format!("{e}")),
        };
        // An unacknowledged later version may have survived. `big` is truncated and `passing` is
        // recreated, so either may be empty.
        let later = match path.as_str() {
            "saved" => is > *text,
            "big" | "passing" => is > *text || is.is_empty(),
            _ => false,
        };
        assert!(
            is == *text || later,
            "{path}: {:.40} and not {text:.40}",
            is
        );
    }
}

/// Kills at every `step`-th call up to `most`, until a run completes.
fn sweep(calls: &str, step: usize, most: usize) {
    harness::tool("strace");
    let lab = TestCluster::with_timeout(Duration::from_secs(600));
    let mut nodes = lab.cell(2);
    nodes[0].write("first", "first");
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    let other = nodes.pop().expect("two");
    let mut setup = nodes.pop().expect("one").stop();
    let trace = lab.path("trace");
    let mut k = 1;
    let mut killed = 0;
    let mut clean = false;
    let mut kept = Vec::new();
    while !clean && k <= most {
        let plain = setup.clone();
        let starting = killed_at(setup, calls, k, &trace).spawn();
        match starting.try_ready() {
            // The node was killed during startup.
            Err(_) => killed += 1,
            Ok(node) => {
                kept.extend(run_workload(&node, k));
                clean = node.terminate();
                killed += usize::from(!clean);
            }
        }
        git::fsck(&plain.state.join("volumes/cell/git"));
        let node = plain.start();
        check(&node, &kept);
        wait_converged(&[&node, &other], "cell", SOON);
        check(&other, &kept);
        setup = node.stop();
        k += step;
    }
    eprintln!(
        "{calls}: killed at {killed} points, up to the {}th call",
        k - step
    );
    assert!(killed > 0, "nothing was killed");
    let node = setup.start();
    wait_converged(&[&node, &other], "cell", SOON);
    git::fsck(&node.repo("cell"));
}

/// Returns the step and limit of a sweep. The everyday suite takes two points, and
/// `CELLFS_TEST_SWEEP` selects every point up to that value.
pub(crate) fn bounds(step: usize, most: usize) -> (usize, usize) {
    match rounds("CELLFS_TEST_SWEEP", 0) {
        0 if testkit::is_full_run() => (step, most),
        0 => (most / 2, most),
        all => (1, all),
    }
}

#[needs::fuse]
#[test]
fn killed_at_each_fsync() {
    let (step, most) = bounds(7, 40);
    sweep("fsync,fdatasync", step, most);
}

#[needs::fuse]
#[test]
fn killed_at_each_rename() {
    let (step, most) = bounds(5, 24);
    sweep("rename,renameat,renameat2", step, most);
}

#[needs::fuse]
#[test]
fn killed_at_each_removal() {
    let (step, most) = bounds(2, 12);
    sweep("unlink,unlinkat", step, most);
}

#[needs::fuse]
#[test]
fn killed_at_each_write() {
    let (step, most) = bounds(47, 230);
    sweep("write,pwrite64,writev", step, most);
}
