//! A node that has mounted alone joins another cell, and brings its files along.

use std::fs::File;
use std::io::Write;

use harness::TestCluster;

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_running_node_joins_in_one_step_and_keeps_its_open_files() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let b = lab.first("n2");
    a.write("theirs", "a");
    b.write("mine", "b");
    b.wait_committed();
    let folder = b.dir().display().to_string();
    let own_cell = b.status().cell;

    let spent = a.invite(1);
    let _third = lab.node("n3").serve().join(&spent).start();
    let refused = b.try_cli(&["mount", &folder, "--join", &spent]);
    assert!(!refused.status.success(), "{refused:?}");
    assert_eq!(b.status().cell, own_cell);

    let mut open = File::options()
        .append(true)
        .open(b.at("mine"))
        .expect("open");
    b.cli(&["mount", &folder, "--join", &a.invite(1)]);
    assert_eq!(b.status().cell, a.status().cell);
    a.wait_for("mine", "b");
    b.wait_for("theirs", "a");
    open.write_all(b"!").expect("still open");
    drop(open);
    a.wait_for("mine", "b!");
}

#[needs::fuse]
#[test]
fn a_stopped_node_joins_in_one_step_and_sends_its_files_without_a_write() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let b = lab.first("n2");
    b.write("mine", "b");
    b.wait_committed();
    let token = a.cli(&["invite", "--token"]);
    let setup = b.stop().join(&a.status().listen);
    let b = setup.args(["--token", &token]).start();
    assert_eq!(b.status().cell, a.status().cell);
    a.wait_for("mine", "b");
}
