//! Nodes that leave or are removed: earlier writes stay available, and later writes are rejected.

use std::fs;
use std::io::Write;
use std::time::Duration;

use harness::{RunningNode, SOON, TestCluster, git, wait_converged, wait_until};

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
    leaver.cli(&["node", "leave"]);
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
