//! Mirrors of a volume whose retention policy cuts the history.

use std::path::Path;
use std::process::Command;

use cellfs_mirrors::commands::MirrorHold;
use cellfs_retention::reports::RetentionReport;
use harness::git::{fsck, git, init, rev, try_git};
use harness::mirrors::{serve_git, server_repository, wait_for_mirror};
use harness::{RunningNode, SOON, TestCluster, free_port, wait_converged, wait_until};

use super::{FAST, commit_file};

fn write_versions(node: &RunningNode, numbers: std::ops::RangeInclusive<u32>) {
    for number in numbers {
        node.write("counter", format!("version {number}"));
        node.wait_committed();
    }
}

fn holds(node: &RunningNode) -> Vec<MirrorHold> {
    let report =
        serde_json::from_str::<RetentionReport>(&node.cli(&["volume", "retention", "--json"]));
    report.expect("JSON").history.expect("a report").held_by
}

/// Waits until `retention` and `gc` name the only mirror, and returns the commit of its server.
fn wait_for_hold(node: &RunningNode) -> Option<String> {
    let is_named = |command: [&str; 2]| {
        node.cli(&command)
            .contains("delays the pruning of the history")
    };
    let are_named = || is_named(["volume", "retention"]) && is_named(["node", "gc"]);
    wait_until(SOON, are_named, || node.cli(&["volume", "retention"]));
    holds(node).remove(0).commit
}

fn stores(node: &RunningNode, text: &str) -> bool {
    let list = ["cat-file", "--batch-all-objects", "--batch"];
    String::from_utf8_lossy(&try_git(&node.repo("cell"), &list).stdout).contains(text)
}

/// Runs `gc` until the repository lacks `text`.
fn cut_off(node: &RunningNode, text: &str) {
    let is_gone = || {
        node.cli(&["node", "gc"]);
        !stores(node, text)
    };
    wait_until(SOON, is_gone, || node.cli(&["node", "gc"]) + &node.log());
}

fn wait_for_server(node: &RunningNode, server: &Path, text: &str) {
    let has_it = || try_git(server, &["show", "main:counter"]).stdout == text.as_bytes();
    wait_until(SOON, has_it, || node.cli(&["mirror", "list"]));
}

fn refusal(node: &RunningNode, args: &[&str]) -> String {
    let output = node.try_cli(&[&["mirror", "add"], args].concat());
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(node.cli(&["mirror", "list"]), "");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[slow]
#[needs::fuse]
#[test]
fn every_node_cuts_up_to_an_absent_server_and_no_further() {
    let lab = TestCluster::new();
    let port = free_port();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    let server = server_repository(&lab, "main");
    let serve = || serve_git(&lab, &mut Command::new("env"), "127.0.0.1", port);
    let daemon = serve();
    let url = format!("git://127.0.0.1:{port}/a.git");
    write_versions(&a, 1..=2);
    wait_converged(&[&a, &b], "cell", SOON);
    a.cli(&["mirror", "add", &url, "--push", FAST]);
    wait_for_server(&a, &server, "version 2");
    for node in [&a, &b] {
        let file = node
            .state()
            .join("mirrors")
            .join(wait_for_mirror(node, "ok", "").id);
        wait_until(SOON, || file.exists(), || node.log());
    }
    drop(daemon);
    write_versions(&b, 3..=5);
    wait_converged(&[&a, &b], "cell", SOON);

    let [a, b] = [a.stop(), b.stop()].map(|setup| setup.start());
    a.prune_history("1s");
    for node in [&a, &b] {
        assert_eq!(wait_for_hold(node), rev(&server, "main"));
        cut_off(node, "version 1");
        assert!(stores(node, "version 2") && stores(node, "version 3"));
    }

    let _daemon = serve();
    wait_for_server(&a, &server, "version 5");
    for node in [&a, &b] {
        cut_off(node, "version 4");
        assert_eq!(holds(node), []);
    }
    write_versions(&a, 6..=6);
    wait_for_server(&a, &server, "version 6");
    fsck(&server);
}

#[slow]
#[needs::fuse]
#[test]
fn quiet_server_can_be_pulled_after_each_cut() {
    let lab = TestCluster::new();
    let port = free_port();
    let node = lab.first("n1");
    let server = server_repository(&lab, "main");
    let _daemon = serve_git(&lab, &mut Command::new("env"), "127.0.0.1", port);
    let url = format!("git://127.0.0.1:{port}/a.git");
    let clone = init(lab.path("clone"));
    let pull = |text: &str| {
        commit_file(&clone, "upstream", text);
        git(&clone, &["push", "-q", "../server/a.git", "HEAD:main"]);
        node.cli(&["mirror", "add", &url, "--pull"]);
        node.wait_for("upstream", text);
        wait_for_mirror(&node, "ok", "");
    };
    commit_file(&clone, "unwanted", "unwanted");
    pull("first");
    std::fs::remove_file(node.at("unwanted")).expect("removed");
    node.prune_history("1s");
    for (round, text) in [(10, "second"), (20, "third"), (30, "fourth")] {
        write_versions(&node, round..=round + 2);
        assert_eq!(wait_for_hold(&node), rev(&server, "main"));
        pull(text);
        cut_off(&node, &format!("version {}", round + 1));
        assert!(node.has("counter", &format!("version {}", round + 2)));
        assert!(!node.at("unwanted").exists());
    }

    // Without the mirror, the cut passes the server. A later push does not hide that.
    node.cli(&["mirror", "remove", &url]);
    node.write("upstream", "replaced");
    write_versions(&node, 40..=41);
    cut_off(&node, "version 40");
    assert!(refusal(&node, &[&url, "--pull"]).contains("has cut"));
    node.cli(&["volume", "retention", "--keep-all"]);
    git(&lab.path(""), &["clone", "-q", &node.url("cell"), "later"]);
    commit_file(&lab.path("later"), "pushed", "pushed");
    git(&lab.path("later"), &["push", "-q"]);
    assert!(refusal(&node, &[&url, "--pull"]).contains("has cut"));
    assert!(node.has("upstream", "replaced") && !node.at("unwanted").exists());
    fsck(&node.repo("cell"));
}

#[slow]
#[needs::fuse]
#[test]
fn new_mirror_of_a_cut_volume_works_or_is_explained() {
    let lab = TestCluster::new();
    let port = free_port();
    let node = lab.first("n1");
    let server = server_repository(&lab, "main");
    let url = format!("git://127.0.0.1:{port}/a.git");
    write_versions(&node, 1..=3);

    // A mirror that has never reached its server holds everything.
    node.cli(&["mirror", "add", &url, "--push", FAST]);
    node.prune_history("1s");
    assert_eq!(wait_for_hold(&node), None);
    assert!(stores(&node, "version 1"));
    node.cli(&["mirror", "remove", &url]);
    cut_off(&node, "version 2");

    let added = node.cli(&["mirror", "add", &url, "--push", "--json"]);
    assert!(added.contains("has cut"), "{added}");
    node.cli(&["mirror", "remove", &url]);
    let _daemon = serve_git(&lab, &mut Command::new("env"), "127.0.0.1", port);
    let why = refusal(&node, &[&url, "--push"]);
    assert!(why.contains("receive.shallowUpdate"), "{why}");

    git(&server, &["config", "receive.shallowUpdate", "true"]);
    node.cli(&["mirror", "add", &url, "--push", FAST]);
    write_versions(&node, 4..=4);
    wait_for_server(&node, &server, "version 4");
}
