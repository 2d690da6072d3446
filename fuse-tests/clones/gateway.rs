//! The git gateway under load, after an upgrade of the program file, and with unusual requests.

use std::fs;

use cellfs_interfaces::git::CHILDREN_MAX;
use harness::TestCluster;
use harness::git::{commit_all, git, init};

use super::{clone, http, push, send, tip, write};

const FETCH: &str = "Content-Type: application/x-git-upload-pack-request\r\n";

#[needs::fuse]
#[test]
fn stalled_fetches_delay_neither_listings_nor_pushes() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write("a", "a\n");
    let work = clone(&lab, &node, "work");
    let url = node.url("cell");
    // Each request is long enough to take a slot, and never ends.
    let headers = format!("{FETCH}Content-Length: 1000000\r\n");
    let body = "0000".repeat(20_000);
    let stalled: Vec<_> = (0..CHILDREN_MAX)
        .map(|_| send(&url, "POST", "git-upload-pack", &headers, &body))
        .collect();
    write(&work, "b", "b\n");
    assert_eq!(push(&work), tip(&node));
    drop(stalled);
    clone(&lab, &node, "later");
}

#[needs::fuse]
#[test]
fn pushes_work_after_the_program_file_is_gone() {
    let lab = TestCluster::new();
    let program = lab.dir("bin").join("cellfs");
    // A file that this process writes can still be open in a child of another test's thread.
    harness::run(
        std::process::Command::new("cp")
            .arg(harness::program())
            .arg(&program),
    );
    let node = lab.node("a").program(program.clone()).start();
    let url = node.url("cell");
    fs::remove_file(&program).expect("removed");
    let work = init(lab.path("work"));
    write(&work, "a", "a\n");
    commit_all(&work, "first");
    for url in [node.url("later"), url] {
        git(&work, &["push", "-q", &url, "main"]);
    }
    node.wait_for("a", "a\n");
}

#[needs::fuse]
#[test]
fn refusals_name_the_alternative() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let refs = "info/refs?service=git-upload-pack";
    assert!(http(&node, "HEAD", refs, "", "").starts_with("HTTP/1.1 200"));
    for (path, allowed) in [
        (refs, "GET, HEAD"),
        ("git-receive-pack", "POST"),
        ("info/lfs/locks", "GET, HEAD, POST"),
    ] {
        let response = http(&node, "DELETE", path, "", "");
        assert!(
            response.contains(&format!("allow: {allowed}\r\n")),
            "{response}"
        );
    }
    let want = format!("004awant {}\n00000009done\n", "1".repeat(64));
    assert!(http(&node, "POST", "git-upload-pack", FETCH, &want).contains("uses SHA-256"));
}
