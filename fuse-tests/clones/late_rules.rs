//! Files that reach the folder before their `.gitignore` stay out of commits that nobody has yet.

use std::path::Path;

use harness::git::{fsck, git};
use harness::{RunningNode, TestCluster};

use super::{agree, clone, pull, push, tip, write};

/// Writes a file in a commit of its own.
fn commit(node: &RunningNode, path: &str, text: &str) {
    write(node.dir(), path, text);
    node.wait_committed();
}

fn copy_project(node: &RunningNode, name: &str) {
    commit(node, &format!("{name}/.env"), &format!("SECRET {name}\n"));
    commit(node, &format!("{name}/main"), "draft\n");
    commit(node, &format!("{name}/main"), "final\n");
    commit(node, &format!("{name}/.gitignore"), ".env\n");
}

fn history(clone: &Path) -> String {
    git(clone, &["log", "--all", "-p", "-m"])
}

#[needs::fuse]
#[test]
fn all_nodes_serve_a_copied_project_without_its_ignored_files() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    commit(&nodes[0], "first", "1\n");
    let work = clone(&lab, &nodes[0], "work");
    copy_project(&nodes[0], "one");
    write(&work, "pushed", "1\n");
    let pushed = push(&work);
    copy_project(&nodes[0], "two");
    pull(&nodes[0], &work);
    git(&work, &["merge-base", "--is-ancestor", &pushed, "HEAD"]);
    let log = history(&work);
    assert!(!log.contains("SECRET") && log.contains("+draft"), "{log}");
    assert!(!git(&work, &["log", "--format=%B"]).contains(".env"));

    write(&work, "pushed", "2\n");
    let pushed = push(&work);
    agree(&nodes);
    assert_eq!(tip(&nodes[1]), pushed);
    assert_eq!(nodes[1].read("two/.env"), "SECRET two\n");
    let node = nodes.remove(1);
    let index = node.repo("cell").with_file_name("exports");
    let stopped = node.stop();
    std::fs::remove_file(index).expect("removed");
    let node = stopped.start();
    commit(&node, "last", "1\n");
    let other = clone(&lab, &node, "other");
    git(&other, &["merge-base", "--is-ancestor", &pushed, "HEAD"]);
    assert!(!history(&other).contains("SECRET"));
    fsck(&node.repo("cell"));
}

#[needs::fuse]
#[test]
fn a_commit_that_another_node_has_served_keeps_its_id() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    commit(&nodes[0], ".env", "public\n");
    agree(&nodes);
    let served = tip(&nodes[1]);
    commit(&nodes[0], ".env", "SECRET\n");
    commit(&nodes[0], ".gitignore", ".env\n");
    let work = clone(&lab, &nodes[0], "work");
    git(&work, &["merge-base", "--is-ancestor", &served, "HEAD"]);
    assert!(!history(&work).contains("SECRET"));
}

#[needs::fuse]
#[test]
fn clones_of_a_node_that_was_away_still_fast_forward() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    commit(&nodes[0], ".env", "public\n");
    agree(&nodes);
    let served = tip(&nodes[1]);
    let stopped = nodes.remove(1).stop();
    commit(&nodes[0], ".gitignore", ".env\n");
    let work = clone(&lab, &nodes[0], "work");
    assert!(!history(&work).contains("public"));

    nodes.push(stopped.start());
    agree(&nodes);
    let joined = tip(&nodes[1]);
    agree(&nodes);
    assert_eq!(pull(&nodes[0], &work), ".gitignore");
    assert_eq!(tip(&nodes[0]), joined);
    git(&work, &["merge-base", "--is-ancestor", &served, "HEAD"]);

    // A forced push is different: what it drops stays out.
    git(&work, &["checkout", "-q", "--orphan", "unrelated"]);
    let forced = harness::git::commit_all(&work, "unrelated");
    git(&work, &["push", "-qf", "origin", "HEAD:main"]);
    agree(&nodes);
    assert_eq!(tip(&nodes[1]), forced);
}
