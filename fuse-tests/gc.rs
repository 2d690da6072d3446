//! `cellfs node gc` with concurrent edits, kills at any point, and offline peers.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::cleanup::StopOnDrop;
use harness::tree::same_soon;
use harness::{RunningNode, SOON, TestCluster, cellfs, git, rounds, wait_converged, wait_until};

/// Writes a small file and a file large enough to get a separate pack.
fn write(node: &RunningNode, kept: &mut BTreeMap<String, String>, i: usize) {
    let mut put = |path: String, text: String| {
        node.write(&path, &text);
        kept.insert(path, text);
    };
    put(
        format!("large{}", i % 3),
        format!("{i:06}\n").repeat(12_000),
    );
    put(format!("small{}", i % 7), format!("edit {i}\n"));
    node.wait_committed();
}

fn check(node: &RunningNode, kept: &BTreeMap<String, String>) {
    for (path, text) in kept {
        assert!(node.has(path, text), "{path} on {}", node.name());
    }
}

fn packs(node: &RunningNode) -> usize {
    let dir = node.repo("cell").join("objects/pack");
    let all = std::fs::read_dir(dir).expect("packs");
    let idx = |p: PathBuf| p.extension().is_some_and(|x| x == "idx");
    all.filter(|e| idx(e.as_ref().expect("an entry").path()))
        .count()
}

#[slow]
#[needs::fuse]
#[test]
fn offline_peer_catches_up_after_gc() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let mut kept = BTreeMap::new();
    write(&nodes[0], &mut kept, 0);
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    let away = nodes.pop().expect("two").stop();
    let node = nodes.pop().expect("one");
    for i in 1..15 {
        write(&node, &mut kept, i);
    }
    // Push a branch that no mount shows.
    let clone = lab.path("clone");
    git::git(
        &lab.dir("."),
        &["clone", "-q", &node.url("cell"), &clone.to_string_lossy()],
    );
    std::fs::write(clone.join("side"), "side").expect("written");
    git::git(&clone, &["checkout", "-q", "-b", "side"]);
    let side = git::commit_all(&clone, "side");
    git::git(&clone, &["push", "-q", "origin", "side"]);
    assert!(packs(&node) > 10);
    let done: serde_json::Value =
        serde_json::from_str(&node.cli(&["node", "gc", "--json"])).expect("JSON");
    let one = &done["gc"][0];
    assert_eq!(one["volume"], "cell");
    let n = |when: &str, what: &str| one[when][what].as_u64().expect("a number");
    assert!(n("before", "packs") > 10, "{done}");
    assert_eq!(n("after", "packs"), 1, "{done}");
    assert!(n("after", "bytes") < n("before", "bytes"), "{done}");
    assert!(n("after", "objects") <= n("before", "objects"), "{done}");
    check(&node, &kept);
    git::fsck(&node.repo("cell"));
    assert_eq!(git::git(&node.repo("cell"), &["rev-parse", "side"]), side);
    let back = away.start();
    wait_converged(&[&node, &back], "cell", SOON);
    same_soon(node.dir(), back.dir());
    check(&back, &kept);
    // Replication continues, and the data survives a restart.
    write(&back, &mut kept, 20);
    node.cli(&["node", "gc"]);
    let node = node.stop().start();
    wait_converged(&[&node, &back], "cell", SOON);
    check(&node, &kept);
    same_soon(node.dir(), back.dir());
    let state = node.state().to_owned();
    node.stop();
    let output = cellfs(&state, &["node", "gc"]);
    assert_eq!(output.status.code(), Some(4), "no node, no work");
}

#[needs::fuse]
#[test]
fn edits_go_on_while_gc_runs() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let mut kept = BTreeMap::new();
    let stop = AtomicBool::new(false);
    std::thread::scope(|s| {
        let stop_gc = StopOnDrop(&stop);
        let gathering = s.spawn(|| {
            let mut turns = 0;
            while turns < 2 || !stop.load(Ordering::Relaxed) {
                nodes[turns % 2].cli(&["node", "gc"]);
                turns += 1;
            }
        });
        for i in 0..rounds("CELLFS_TEST_GC_EDITS", 12) {
            write(&nodes[i % 2], &mut kept, i);
            nodes[i % 2].wait_for(&format!("small{}", i % 7), &format!("edit {i}\n"));
            wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
        }
        drop(stop_gc);
        gathering.join().expect("it gathers");
    });
    for n in &nodes {
        check(n, &kept);
        git::fsck(&n.repo("cell"));
    }
    same_soon(nodes[0].dir(), nodes[1].dir());
}

/// Attaches `strace` to kill the node when a thread makes the `when`-th of `calls`.
pub(crate) fn kill_at_syscall(node: &RunningNode, calls: &str, when: usize) -> Child {
    let mut child = Command::new("strace")
        .args(["-f", "-o", "/dev/null", "-e", &format!("trace={calls}")])
        .args(["-e", &format!("inject={calls}:signal=SIGKILL:when={when}")])
        .args(["-p", &node.pid().to_string()])
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("strace starts");
    let mut output = BufReader::new(child.stderr.take().expect("its words"));
    let mut line = String::new();
    output.read_line(&mut line).expect("a line");
    assert!(line.contains("attached"), "{line}");
    // Drain stderr, where `strace` keeps reporting new threads.
    std::thread::spawn(move || {
        let mut rest = String::new();
        while output.read_line(&mut rest).is_ok_and(|n| n > 0) {
            rest.clear();
        }
    });
    child
}

/// Runs `gc` once per entry of `points` and kills the node at that call. If a git child process
/// reaches the count first, only git dies.
fn sweep(calls: &str, points: &[usize]) {
    let lab = TestCluster::with_timeout(Duration::from_secs(600));
    let mut nodes = lab.cell(2);
    let mut kept = BTreeMap::new();
    let other = nodes.pop().expect("two");
    let mut node = nodes.pop().expect("one");
    let mut died = 0;
    let mut failed = 0;
    let mut through = 0;
    for (turn, k) in points.iter().enumerate() {
        for i in 0..4 {
            write(&node, &mut kept, turn * 4 + i);
        }
        wait_converged(&[&node, &other], "cell", SOON);
        // Let background work finish.
        node.cli(&["log", "-n", "1"]);
        std::thread::sleep(Duration::from_millis(300));
        let mut strace = kill_at_syscall(&node, calls, *k);
        let output = node.try_cli(&["node", "gc"]);
        let lives = node.try_cli(&["status"]).status.success();
        let plain = match (lives, output.status.success()) {
            (true, ok) => {
                *(if ok { &mut through } else { &mut failed }) += 1;
                strace.kill().expect("it is there");
                strace.wait().expect("a child");
                check(&node, &kept);
                git::fsck(&node.repo("cell"));
                node.kill()
            }
            (false, _) => {
                died += 1;
                strace.wait().expect("a child");
                node.kill()
            }
        };
        git::fsck(&plain.state.join("volumes/cell/git"));
        node = plain.start();
        check(&node, &kept);
        wait_converged(&[&node, &other], "cell", SOON);
        let incoming = node.repo("cell").join("incoming");
        let leftovers = || std::fs::read_dir(&incoming).expect("a folder").count();
        wait_until(
            SOON,
            || leftovers() == 0,
            || "temporary packs remain".to_owned(),
        );
    }
    eprintln!("{calls}: the node died {died} times, git {failed} times, {through} got through");
    assert!(died > 0, "nothing was killed");
    node.cli(&["node", "gc"]);
    assert_eq!(packs(&node), 1);
    git::fsck(&node.repo("cell"));
    check(&node, &kept);
    same_soon(node.dir(), other.dir());
}

/// Returns points of `sample`, or every point up to `CELLFS_TEST_SWEEP` (at most 40).
fn points(sample: &[usize]) -> Vec<usize> {
    match rounds("CELLFS_TEST_SWEEP", 0) {
        0 => testkit::choose_points(sample),
        all => (1..=all.min(40)).collect(),
    }
}

#[needs::fuse]
#[test]
fn killed_at_each_fsync_of_a_gc() {
    sweep("fsync,fdatasync", &points(&[1, 3, 4, 5]));
}

#[needs::fuse]
#[test]
fn killed_at_each_rename_of_a_gc() {
    sweep("rename,renameat,renameat2", &points(&[1, 2, 3, 4]));
}

#[needs::fuse]
#[test]
fn killed_at_each_unlink_of_a_gc() {
    sweep("unlink,unlinkat", &points(&[1, 2, 3, 5]));
}

#[slow]
#[needs::fuse]
#[test]
fn killed_at_any_time_of_a_gc() {
    let lab = TestCluster::with_timeout(Duration::from_secs(600));
    let mut node = lab.first("n1");
    let mut kept = BTreeMap::new();
    for turn in 0..rounds("CELLFS_TEST_KILLS", 6) {
        for i in 0..4 {
            write(&node, &mut kept, turn * 4 + i);
        }
        let state = node.state().to_owned();
        let asking = std::thread::spawn(move || cellfs(&state, &["node", "gc"]));
        let begin = Instant::now();
        let at = Duration::from_millis(turn as u64 * 37 % 160);
        wait_until(SOON, || begin.elapsed() > at, String::new);
        let plain = node.kill();
        asking.join().expect("it ends");
        git::fsck(&plain.state.join("volumes/cell/git"));
        node = plain.start();
        check(&node, &kept);
    }
    node.cli(&["node", "gc"]);
    git::fsck(&node.repo("cell"));
    check(&node, &kept);
}
