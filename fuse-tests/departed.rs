//! Nodes that leave or are removed: earlier writes stay available, and later writes are rejected.

use std::fs;
use std::io::Write;
use std::time::Duration;

use crate::harness::{RunningNode, SOON, TestCluster, git, wait_converged, wait_until};

/// Asserts that idle nodes create no commits for five seconds.
fn assert_no_new_commits(nodes: &[&RunningNode]) {
    let heads = || -> Vec<_> { nodes.iter().map(|n| n.cell().heads).collect() };
    let before = heads();
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(heads(), before, "commits without writes");
}

/// Waits until every head on `nodes` has an author in `nodes`.
fn wait_for_cover_commits(nodes: &[&RunningNode]) {
    let by_others = || {
        let known = |id: &String| nodes.iter().any(|n| n.id == *id);
        let of = |n: &&RunningNode| n.cell().heads.iter().any(|h| !known(&h.node));
        nodes.iter().any(of)
    };
    wait_until(SOON, || !by_others(), || format!("{:?}", nodes[0].cell()));
}

#[needs::fuse]
#[test]
fn new_member_receives_writes_of_departed_node() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(4);
    let leaver = nodes.pop().expect("four");
    leaver.write("first", "1");
    let all: Vec<&RunningNode> = nodes.iter().collect();
    all[0].wait_for("first", "1");
    // The file is still open when the node leaves.
    let mut open = fs::File::create(leaver.at("last")).expect("created");
    open.write_all(b"last words").expect("written");
    leaver.cli(&["leave"]);
    drop(open);
    wait_until(
        SOON,
        || leaver.try_cli(&["status"]).status.code() == Some(4),
        || "it does not end".to_owned(),
    );
    for n in &all {
        n.wait_for("last", "last words");
    }
    wait_for_cover_commits(&all);
    wait_converged(&all, "cell", SOON);
    assert_no_new_commits(&all);
    // The remaining nodes have written nothing since the departure.
    let late = lab.node("late").join(&all[1].invite(1)).start();
    late.wait_for("first", "1");
    late.wait_for("last", "last words");
    let all: Vec<&RunningNode> = all.into_iter().chain([&late]).collect();
    wait_converged(&all, "cell", SOON);
    assert_no_new_commits(&all);
    git::fsck(&late.repo("cell"));
    late.write("after", "2");
    for n in &all {
        n.wait_for("after", "2");
    }
}

#[needs::fuse]
#[test]
fn new_member_receives_earlier_writes_of_forgotten_node() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(3);
    let gone = nodes.pop().expect("three");
    gone.write("before", "1");
    let all: Vec<&RunningNode> = nodes.iter().collect();
    for n in &all {
        n.wait_for("before", "1");
    }
    wait_converged(&all, "cell", SOON);
    all[0].cli(&["forget", &gone.id]);
    wait_for_cover_commits(&all);
    // The forgotten node keeps writing and tries to reconnect with the same key.
    gone.write("since", "2");
    gone.wait_committed();
    let back = gone.stop().spawn().try_ready();
    let late = lab.node("late").join(&all[1].invite(1)).start();
    late.wait_for("before", "1");
    let all: Vec<&RunningNode> = all.into_iter().chain([&late]).collect();
    wait_converged(&all, "cell", SOON);
    assert_no_new_commits(&all);
    for n in &all {
        assert!(!n.at("since").exists(), "{} took what it wrote", n.name());
    }
    drop(back);
}

#[needs::fuse]
#[test]
fn returning_node_delivers_head_of_forgotten_node() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(3);
    let c = nodes.pop().expect("three");
    let b = nodes.pop().expect("two");
    let a = nodes.pop().expect("one");
    a.write("f", "1");
    b.wait_for("f", "1");
    c.wait_for("f", "1");
    // Only `b` receives the last write of `c`.
    let a = a.stop();
    c.write("g", "2");
    b.wait_for("g", "2");
    let b = b.stop();
    let id = c.id.clone();
    c.kill();
    let a = a.start();
    a.cli(&["forget", &id]);
    assert!(!a.at("g").exists());
    let b = b.start();
    b.wait_for("g", "2");
    a.wait_for("g", "2");
    wait_for_cover_commits(&[&a, &b]);
    wait_converged(&[&a, &b], "cell", SOON);
}

#[needs::fuse]
#[test]
fn head_replicates_after_its_announcement_is_lost() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let a = nodes.pop().expect("one");
    a.write("f", "1");
    b.wait_for("f", "1");
    wait_converged(&[&a, &b], "cell", SOON);
    // The author is gone for good, and `b` loses the signed announcements, as in a power failure.
    a.kill();
    let notices = b.state().join("volumes/cell/notices");
    let b = b.stop();
    fs::remove_file(notices).expect("there");
    let b = b.start();
    let late = lab.node("late").join(&b.invite(1)).start();
    late.wait_for("f", "1");
    wait_converged(&[&b, &late], "cell", SOON);
}

#[needs::fuse]
#[test]
fn leave_is_refused_with_unreplicated_writes() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let a = nodes.pop().expect("one");
    a.write("f", "1");
    b.wait_for("f", "1");
    let a = a.stop();
    b.write("mine", "2");
    let out = b.try_cli(&["leave"]);
    let said = String::from_utf8_lossy(&out.stderr).into_owned();
    assert_eq!(out.status.code(), Some(1), "{said}");
    assert!(
        said.contains("would be lost") && said.contains("--force"),
        "{said}"
    );
    // The node is still a member and still mounted.
    assert_eq!(b.read("mine"), "2");
    let a = a.start();
    a.wait_for("mine", "2");
    b.cli(&["leave"]);
    wait_for_cover_commits(&[&a]);
    let late = lab.node("late").join(&a.invite(1)).start();
    late.wait_for("mine", "2");
    late.cli(&["leave"]);
    wait_until(
        SOON,
        || a.cli(&["members"]).contains("left"),
        || a.cli(&["members"]),
    );
    a.cli(&["leave", "--force"]);
}
