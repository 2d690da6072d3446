//! Copies a real source tree into a mount and compares every node's folder using rsync.

use std::time::Instant;

use harness::tree::{assert_rsync_same, copy, real_tree};
use harness::{SOON, TestCluster, git, rounds, wait_converged};

#[slow]
#[needs::fuse]
#[test]
fn a_copied_tree_is_the_same_on_three_nodes() {
    let lab = TestCluster::new();
    let from = lab.path("tree");
    let files = real_tree(&from, rounds("CELLFS_TEST_FILES", 400));
    let nodes = lab.cell(3);
    let begin = Instant::now();
    copy(&from, &nodes[0].at("tree"));
    let copied = begin.elapsed();
    let all: Vec<_> = nodes.iter().collect();
    wait_converged(&all, "cell", 2 * SOON);
    let there = begin.elapsed();
    let cpu: Vec<_> = nodes.iter().map(harness::RunningNode::cpu).collect();
    let memory: Vec<_> = nodes.iter().map(|n| n.memory_mib().1).collect();
    eprintln!(
        "{files} files: cp {copied:.1?}, all there {there:.1?}, CPU s {cpu:.1?}, peak MiB {memory:?}"
    );
    for n in &nodes {
        assert_rsync_same(&from, &n.at("tree"));
    }
    for m in memory {
        assert!(m < 200, "a node took {m} MiB");
    }
    // Restart, so that reads come from the store instead of recent writes.
    for n in nodes {
        let n = n.stop().start();
        assert_rsync_same(&from, &n.at("tree"));
        git::fsck(&n.repo("cell"));
    }
}

#[needs::fuse]
#[test]
fn tree_rename_and_deletion_replicate() {
    let lab = TestCluster::new();
    let from = lab.path("tree");
    real_tree(&from, rounds("CELLFS_TEST_FILES", 150));
    let nodes = lab.cell(2);
    let [a, b] = &nodes[..] else { panic!("two") };
    copy(&from, &a.at("tree"));
    wait_converged(&[a, b], "cell", SOON);
    std::fs::rename(b.at("tree"), b.at("moved")).expect("renamed");
    a.wait_gone("tree");
    wait_converged(&[a, b], "cell", SOON);
    assert_rsync_same(&from, &a.at("moved"));
    std::fs::remove_dir_all(a.at("moved")).expect("removed");
    b.wait_gone("moved");
    wait_converged(&[a, b], "cell", SOON);
    assert_eq!(std::fs::read_dir(b.dir()).expect("listed").count(), 0);
}
