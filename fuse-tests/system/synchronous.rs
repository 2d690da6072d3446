//! Writes with `O_SYNC` and under the mount option `sync`, on the routes for which the kernel sends no `fsync`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};

use harness::{RunningNode, TestCluster};

use super::text;

/// Far more than the syncs of the commits that run meanwhile.
const WRITES: usize = 50;

/// Asserts that the node syncs at least once for each write to `file`.
#[track_caller]
fn assert_each_write_is_synced(lab: &TestCluster, node: &RunningNode, mut file: File) {
    let log = lab.path("syncs");
    let mut strace = Command::new("strace")
        .args(["-f", "-e", "trace=fsync,fdatasync", "-o", text(&log)])
        .args(["-p", &node.pid().to_string()])
        .stderr(Stdio::piped())
        .spawn()
        .expect("strace is installed: apt-get install strace");
    let mut notes = BufReader::new(strace.stderr.take().expect("piped")).lines();
    assert!(notes.any(|line| line.expect("read").contains("attached")));

    let written = (0..WRITES).try_for_each(|_| file.write_all(b"a record\n"));
    let trace = fs::read_to_string(&log).expect("read");
    strace.kill().expect("killed");
    strace.wait().expect("ended");

    written.expect("written");
    assert!(trace.matches("sync(").count() >= WRITES, "{trace}");
}

/// Opens a file that is large enough for passthrough.
fn open_passed_through(node: &RunningNode, flags: i32) -> File {
    node.write("passed", vec![1; 1 << 20]);
    node.wait_committed();
    let mut options = File::options();
    options.read(true).write(true).custom_flags(flags);
    options.open(node.at("passed")).expect("opened")
}

#[needs::fuse]
#[test]
fn synchronous_writes_to_new_and_ordered_files_are_synced() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.cli(&["order", text(&node.at("ordered"))]);
    let mut options = File::options();
    options
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DSYNC);
    for path in ["new", "ordered/new"] {
        let file = options.open(node.at(path)).expect("created");
        assert_each_write_is_synced(&lab, &node, file);
    }
}

#[needs::fuse]
#[test]
fn option_sync_covers_new_and_passed_through_files() {
    let lab = TestCluster::new();
    let node = lab.node("n1").args(["-o", "sync"]).start();
    let file = File::create(node.at("new")).expect("created");
    assert_each_write_is_synced(&lab, &node, file);
    assert_each_write_is_synced(&lab, &node, open_passed_through(&node, 0));

    node.write(".cellfsignore", "local\n");
    node.wait_committed();
    let file = File::create(node.at("local")).expect("created");
    assert_each_write_is_synced(&lab, &node, file);
    let file = File::options().append(true).open(node.at("local"));
    assert_each_write_is_synced(&lab, &node, file.expect("opened"));
    assert!(node.cli(&["volume", "ignore"]).contains("local"));
    assert_eq!(node.read("local"), "a record\n".repeat(2 * WRITES));
}

#[needs::fuse]
#[test]
fn synchronous_writes_with_a_level_do_not_pass_through() {
    let lab = TestCluster::new();
    let node = lab.node("n1").args(["-o", "level=all"]).start();
    assert_each_write_is_synced(&lab, &node, open_passed_through(&node, libc::O_SYNC));
}
