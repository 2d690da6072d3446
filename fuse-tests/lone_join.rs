//! A node that has mounted alone joins another cell, and brings its files along.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use harness::{TestCluster, cellfs};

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
    let refused = b.try_cli(&["mount", &folder, "--join", &spent, "--bring-files"]);
    assert!(!refused.status.success(), "{refused:?}");
    assert_eq!(b.status().cell, own_cell);

    let mut open = File::options()
        .append(true)
        .open(b.at("mine"))
        .expect("open");
    b.cli(&["mount", &folder, "--join", &a.invite(1), "--bring-files"]);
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
    let b = setup.args(["--token", &token, "--bring-files"]).start();
    assert_eq!(b.status().cell, a.status().cell);
    a.wait_for("mine", "b");
}

#[needs::fuse]
#[test]
fn without_a_terminal_only_an_empty_node_joins_unasked() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let b = lab.first("n2");
    let ticket = a.invite(1);
    // The file may be in no commit yet.
    b.write("mine", "b");
    let assert_refused = |state: &Path| {
        let output = cellfs(state, &["serve", "--join", &ticket]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(
            said.contains("the volume cell") && said.contains("--bring-files"),
            "{said}"
        );
    };
    assert_refused(b.state());
    let b = b.stop();
    assert_refused(&b.state);

    // A service without a membership has no cell to stay in.
    std::fs::remove_dir_all(b.state.join("cell")).expect("a membership");
    assert_eq!(b.join(&ticket).spawn().wait_for_exit(), Some(2));

    let empty = lab.first("n3").stop().join(&ticket).start();
    assert_eq!(empty.status().cell, a.status().cell);
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_service_with_files_starts_unjoined_and_is_yellow_until_its_user_agrees() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let b = lab.first("n2");
    b.write("mine", "b");
    let ticket = a.invite(1);
    let b = b.stop().join(&ticket).start();
    let is_withheld = || {
        let output = b.try_cli(&["status", "--check", "--json"]);
        let is_listed = String::from_utf8_lossy(&output.stdout).contains("join-withheld");
        is_listed && output.status.code() == Some(6)
    };
    assert!(is_withheld() && b.log().contains("--bring-files"));
    b.cli(&["node", "restart"]);
    assert!(is_withheld() && a.status().peers.is_empty());
    assert_eq!(b.read("mine"), "b");

    b.cli(&["serve", "--join", &ticket, "--bring-files"]);
    a.wait_for("mine", "b");
    assert!(!is_withheld());
}
