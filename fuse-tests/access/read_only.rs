//! Read-only members: what they refuse, what others refuse from them, and their clones.

use std::io::ErrorKind;

use cellfs_replication::reports::PeerState;
use harness::git::git;
use harness::{SOON, TestCluster, free_port, wait_converged, wait_until};

use super::{
    assert_git_refused, assert_refused, create_token, git_url, request, wait_for_clone_status,
};

#[needs::fuse]
#[test]
fn a_read_only_member_changes_nothing() {
    let cluster = TestCluster::new();
    // Commits from an earlier cell make this node announce heads of its own, as a modified program
    // would.
    let reader = cluster.first("reader");
    reader.write("smuggled", "x");
    let reader = reader.stop();
    std::fs::remove_dir_all(reader.state.join("cell")).unwrap();

    let a = cluster.first("a");
    let b = cluster.node("b").join(&a.invite(1)).start();
    a.write("file", "one");
    b.wait_for("file", "one");
    // Another member redeems the ticket while the issuer is down.
    let ticket = a.cli(&["invite", "--read-only"]);
    // Nothing listens on this port, which the harness has reserved.
    let upstream = format!("http://me:password@127.0.0.1:{}/x.git", free_port());
    a.cli(&["mirror", "add", &upstream, "--pull"]);
    let token = create_token(&a, "admin --rights admin");
    let a = a.stop();
    let reader = reader.join(&ticket).args(["--bring-files"]).start();
    let a = a.start();
    reader.wait_for("file", "one");
    assert!(b.cli(&["node", "list"]).contains("member (read-only)"));

    let refusal = std::fs::write(reader.at("file"), "two").unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::ReadOnlyFilesystem);
    wait_for_clone_status(&reader, &token, 200);
    let knows_password = [&b, &reader].map(|node| {
        let stored = std::fs::read(node.state().join("cell/settings")).unwrap();
        String::from_utf8_lossy(&stored).contains("password")
    });
    assert_eq!(knows_password, [true, false]);
    let file = reader.at("file").display().to_string();
    for words in [
        &["invite"][..],
        &["invite", "--read-only"],
        &["node", "admit", "code"],
        &["node", "forget", "a"],
        &["token", "create", "x"],
        &["token", "remove", "admin"],
        &["volume", "url", "--write"],
        &["object", "add", &file],
        &["restore", &file, "--at", "1s"],
        &["volume", "default", "other"],
    ] {
        let output = reader.try_cli(words);
        assert_refused(&output, "read-only member");
        assert_eq!(output.status.code(), Some(5), "{words:?}");
    }
    for target in [
        "/v1/files/cell/file",
        "/v1/files/cell/file?consistency=leader",
        "/v1/objects",
    ] {
        let (status, body) = request(&reader, &token, target, &["-X", "PUT", "-d", "two"]);
        assert!(
            status == 403 && body.contains("read-only member"),
            "{target}: {body}"
        );
    }
    let clone = cluster.dir("clone");
    git(&clone, &["clone", "-q", &git_url(&reader, &token), "."]);
    assert_git_refused(&clone, &["push", "origin", "main:new"], "read-only member");

    // A restart keeps the restriction, and announces the heads again.
    let reader = reader.stop().start();
    a.write("file", "two");
    reader.wait_for("file", "two");
    for writer in [&a, &b] {
        let is_connected = || {
            writer
                .status()
                .peers
                .iter()
                .all(|p| p.state == PeerState::Connected)
        };
        wait_until(SOON, is_connected, || writer.cli(&["status"]));
    }
    std::thread::sleep(std::time::Duration::from_secs(2));
    wait_converged(&[&a, &b], "cell", SOON);
    assert!(reader.at("smuggled").exists() && !a.at("smuggled").exists());
    assert!(
        reader
            .cli(&["status"])
            .contains("which the other members refuse")
    );
}

#[slow]
#[needs::fuse]
#[test]
fn clones_of_a_read_only_member_fast_forward_without_its_commits() {
    let cluster = TestCluster::new();
    let a = cluster.first("a");
    let b = cluster.node("b").join(&a.invite(1)).start().stop();
    a.write("of-a", "a");
    let ticket = a.cli(&["invite", "--read-only"]);
    let a = a.stop();
    let b = b.start();
    b.write("of-b", "b");
    b.wait_committed();
    let a = a.start();
    let reader = cluster.node("reader").join(&ticket).start();
    reader.wait_for("of-a", "a");
    reader.wait_for("of-b", "b");
    assert_eq!(reader.cell().heads.len(), 2);

    // Without a writing member, nobody can make the merge of the two heads permanent.
    let a = a.stop();
    let _b = b.stop();
    let clone = cluster.dir("clone");
    git(
        &clone,
        &["clone", "-q", &reader.cli(&["volume", "url"]), "."],
    );
    assert_eq!(git(&clone, &["ls-files"]), "of-b");
    let a = a.start();
    let is_connected = || {
        reader
            .status()
            .peers
            .iter()
            .any(|p| p.state == PeerState::Connected)
    };
    wait_until(SOON, is_connected, || reader.cli(&["status"]));
    git(&clone, &["pull", "-q", "--ff-only"]);
    assert_eq!(git(&clone, &["ls-files"]), "of-a\nof-b");
    wait_converged(&[&a, &reader], "cell", SOON);

    a.cli(&["node", "forget", "b"]);
    assert_refused(
        &a.try_cli(&["node", "leave"]),
        "only read-only members would remain",
    );
    reader.cli(&["node", "leave"]);
    let has_left = || a.status().peers.iter().any(|p| p.state == PeerState::Left);
    wait_until(SOON, has_left, || a.cli(&["node", "list"]));
}
