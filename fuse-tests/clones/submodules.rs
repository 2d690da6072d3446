//! A submodule is an empty directory in the folder, and its link survives work around it.

use std::fs;

use harness::TestCluster;
use harness::git::git;

use super::{agree, clone, pull, tip};

#[needs::fuse]
#[test]
fn the_link_follows_its_directory() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let node = &nodes[0];
    node.write("a", "a\n");
    let work = clone(&lab, node, "work");
    let push_link = |path: &str, digit: &str| {
        let entry = format!("160000,{},{path}", digit.repeat(40));
        git(&work, &["update-index", "--add", "--cacheinfo", &entry]);
        git(&work, &["commit", "-qm", "link"]);
        git(&work, &["push", "-q"]);
        assert_eq!(tip(node), git(&work, &["rev-parse", "HEAD"]));
    };
    for path in ["d/lib", "d/moved", "d/removed"] {
        push_link(path, "1");
    }
    agree(&nodes);
    let entries = |path| fs::read_dir(node.at(path)).expect("a directory").count();
    assert_eq!((entries("d"), entries("d/lib")), (3, 0));

    fs::rename(node.at("d/moved"), node.at("between")).expect("renamed");
    fs::rename(node.at("between"), node.at("top")).expect("renamed");
    fs::remove_dir(node.at("d/removed")).expect("removed");
    fs::rename(node.at("d"), node.at("e")).expect("renamed");
    assert_eq!(pull(node, &work), "a e/lib top");

    node.write("e/lib/x", "x\n");
    nodes[1].wait_for("e/lib/x", "x\n");
    assert_eq!(pull(node, &work), "a e/lib/x top");
    assert_eq!(entries("e"), 1);
    fs::remove_file(node.at("e/lib/x")).expect("removed");
    assert_eq!(pull(node, &work), "a e/lib top");
    assert_eq!(git(&work, &["rev-parse", "HEAD:e/lib"]), "1".repeat(40));
    assert!(!node.cli(&["conflicts"]).contains("lib"));

    push_link("e/lib", "2");
    fs::rename(node.at("e/lib"), node.at("e/vendor")).expect("renamed");
    assert_eq!(pull(node, &work), "a e/vendor top");
    fs::remove_dir_all(node.at("e")).expect("removed");
    assert_eq!(pull(node, &work), "a top");
    nodes[1].wait_gone("e");
}
