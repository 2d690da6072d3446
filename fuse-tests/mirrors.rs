//! Mirrors of one node. `integration/cluster/observers.rs` has a cell with a partition.

mod cuts;
mod servers;

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::git::{commit_all, fsck, git, init, rev, try_git};
use harness::mirrors::{add_mirror, send_webhook, serve_git, server_repository, wait_for_mirror};
use harness::observers::{fetch_route, wait_for_health};
use harness::{SOON, TestCluster, free_port, wait_until};

/// Keeps tests from waiting for the default interval.
const FAST: &str = "--interval=1s";

fn commit_file(clone: &Path, name: &str, text: &str) -> String {
    fs::write(clone.join(name), text).expect("written");
    commit_all(clone, name)
}

#[slow]
#[needs::fuse]
#[test]
fn a_mirror_pulls_merges_and_pushes_without_losing_commits() {
    let lab = TestCluster::new();
    let port = free_port();
    let node = lab.first("n1");
    let server = server_repository(&lab, "trunk");
    let url = format!("git://127.0.0.1:{port}/a.git");
    let cell_url = node.url("cell");
    let outsider = init(lab.path("outsider"));
    let send = |refspec| git(&outsider, &["push", "-q", "../server/a.git", refspec]);
    let first = commit_file(&outsider, "a", "1\n");
    git(&outsider, &["tag", "-am", "one", "v1"]);
    send("HEAD:refs/heads/trunk");
    send("v1");
    let server_has = |spec: &str| {
        wait_until(
            SOON,
            || rev(&server, spec).is_some(),
            || node.cli(&["status"]),
        );
    };

    // The server is down at first.
    let secret = add_mirror(&node, &[&url, "--pull", "--push", FAST]);
    wait_for_mirror(&node, "failing", "unable to connect");
    wait_for_health(&node, "yellow", &["mirror-failing"]);
    let _daemon = serve_git(&lab, &mut Command::new("env"), "127.0.0.1", port);
    node.wait_for("a", "1\n");
    assert_eq!(wait_for_mirror(&node, "ok", "").commit, Some(first));
    assert_eq!(node.cli(&["volume", "default"]), "trunk");
    assert_eq!(rev(&node.repo("cell"), "v1"), rev(&server, "v1"));

    node.write(".gitignore", "private\n");
    node.write("private", "1");
    node.write("folder", "1");
    server_has("trunk:folder");
    assert_eq!(rev(&server, "trunk:private"), None);

    // One person pushes to the cell and another to the server, and neither has the other's commit.
    git(&lab.path(""), &["clone", "-q", &cell_url, "insider"]);
    let insider = lab.path("insider");
    node.cli(&["mirror", "add", &url, "--pull"]);
    wait_for_mirror(&node, "ok", "");
    let inside = commit_file(&insider, "inside", "1");
    git(
        &insider,
        &["push", "-q", "origin", "HEAD", "HEAD:refs/tags/v2"],
    );
    git(&outsider, &["pull", "-q", &url, "trunk"]);
    let outside = commit_file(&outsider, "outside", "1");
    send("HEAD:trunk");
    assert_eq!(send_webhook(&node, "wrong", "GitHub", "push"), 403);
    assert_eq!(send_webhook(&node, &secret, "GitHub", "ping"), 200);
    assert_eq!(fetch_route(&node, "/v1/hooks/cell", &["-d", "{}"]).0, 403);
    let signed = format!("X-Gitea-Signature: {:064}", 0);
    let long = ["-H", &signed, "-H", "Content-Length: 30000000", "-d", ""];
    assert_eq!(fetch_route(&node, "/v1/hooks/cell", &long).0, 413);
    assert_eq!(send_webhook(&node, &secret, "GitHub", "push"), 202);
    node.wait_for("outside", "1");
    assert_eq!(add_mirror(&node, &[&url, "--pull", "--push", FAST]), secret);
    server_has("v2");
    for commit in [&inside, &outside] {
        git(&server, &["merge-base", "--is-ancestor", commit, "trunk"]);
    }

    // A forced push to the cell replaces the server's commit too, and is not undone by a pull.
    git(&insider, &["pull", "-q", "--ff-only"]);
    commit_file(&insider, "mistake", "1");
    git(&insider, &["push", "-q"]);
    server_has("trunk:mistake");
    git(&insider, &["reset", "-q", "--hard", "HEAD~"]);
    commit_file(&insider, "fixed", "1");
    git(&insider, &["push", "-q", "--force"]);
    server_has("trunk:fixed");
    assert!(rev(&server, "trunk:mistake").is_none() && !node.at("mistake").exists());

    // Commits that only the server has are never overwritten, and a conflict is reported.
    git(&outsider, &["pull", "-q", &url, "trunk"]);
    node.cli(&["mirror", "add", &url, "--push", FAST]);
    wait_for_mirror(&node, "ok", "");
    let theirs = commit_file(&outsider, "a", "theirs\n");
    send("HEAD:trunk");
    commit_file(&insider, "a", "ours\n");
    git(&insider, &["push", "-q"]);
    wait_for_mirror(&node, "failing", "--pull --push");
    node.cli(&["mirror", "add", &url, "--pull", "--push", FAST]);
    wait_for_mirror(&node, "failing", "Merge conflict in a");
    assert_eq!(
        (rev(&server, "trunk"), node.read("a")),
        (Some(theirs), "ours\n".into())
    );
    git(
        &insider,
        &["pull", "-q", "--no-rebase", "-Xours", &url, "trunk"],
    );
    git(&insider, &["push", "-q"]);
    assert_eq!(send_webhook(&node, &secret, "Gitea", "push"), 202);
    wait_for_mirror(&node, "ok", "");
    assert_eq!(rev(&server, "trunk"), rev(&insider, "HEAD"));

    let node = node.kill().start();
    node.write("later", "1");
    wait_until(
        SOON,
        || rev(&server, "trunk:later").is_some(),
        || node.cli(&["status"]),
    );
    fsck(&node.repo("cell"));
    node.cli(&["mirror", "remove", &url]);
    assert_eq!(node.cli(&["mirror", "list"]), "");
    assert_eq!(send_webhook(&node, &secret, "Gitea", "push"), 403);
}

#[slow]
#[needs::fuse]
#[test]
fn credentials_reach_the_server_and_nothing_else() {
    let lab = TestCluster::new();
    let node = lab.node("n1").args(["--log", "cellfs=trace"]).start();
    let server = lab.first("server");
    let url = server.url("cell");
    let token = url.split([':', '@']).nth(2).expect("a token");
    let mut seen = String::new();
    node.write("a", "1");
    for (password, state, text) in [
        ("wrongpassword", "failing", "credentials"),
        (token, "ok", ""),
    ] {
        seen += &node.cli(&["mirror", "add", "--push", &url.replace(token, password)]);
        wait_for_mirror(&node, state, text);
        seen += &(node.cli(&["status"]) + &node.cli(&["mirror", "list", "--json"]));
        for route in ["/v1/status", "/v1/health", "/metrics"] {
            seen += &fetch_route(
                &node,
                route,
                &["-H", &harness::observers::own_token_header(&node)],
            )
            .1;
        }
    }
    server.wait_for("a", "1");
    let local = lab.path("local.git").display().to_string();
    for bad in [
        &local,
        "ext::true",
        "--upload-pack=true",
        "ssh://me:wrongpassword@127.0.0.1/a",
    ] {
        let output = node.try_cli(&["mirror", "add", "--push", "--", bad]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        seen += &String::from_utf8_lossy(&output.stderr);
    }
    seen += &node.log();
    assert!(
        !seen.contains(token) && !seen.contains("wrongpassword"),
        "{seen}"
    );
    assert!(
        !try_git(&node.repo("cell"), &["config", "remote.mirror.url"])
            .status
            .success()
    );
}

#[needs::fuse]
#[test]
fn a_pull_with_a_name_that_no_folder_can_show_is_reported() {
    let lab = TestCluster::new();
    let port = free_port();
    let node = lab.first("n1");
    let _server = server_repository(&lab, "main");
    let outsider = init(lab.path("outsider"));
    commit_file(&outsider, "short", "1\n");
    let blob = git(&outsider, &["rev-parse", ":short"]);
    let long = "x".repeat(256);
    let send = |update: &[&str]| {
        git(&outsider, &[&["update-index"], update].concat());
        git(&outsider, &["commit", "-qm", "x"]);
        git(
            &outsider,
            &["push", "-q", "../server/a.git", "HEAD:refs/heads/main"],
        );
    };
    send(&[
        "--add",
        "--cacheinfo",
        &format!("100644,{},{long}", blob.trim()),
    ]);
    let _daemon = serve_git(&lab, &mut Command::new("env"), "127.0.0.1", port);
    add_mirror(
        &node,
        &[&format!("git://127.0.0.1:{port}/a.git"), "--pull", FAST],
    );
    wait_for_mirror(&node, "failing", "at most 255 bytes");
    send(&["--force-remove", &long]);
    node.wait_for("short", "1\n");
}
