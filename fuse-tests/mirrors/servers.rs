//! Mirrors whose servers rewrite their branch, refuse tags or ask for a pause.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use harness::git::{fsck, git, init, rev, try_git};
use harness::mirrors::{add_mirror, serve_git, server_repository, wait_for_mirror};
use harness::observers::BackgroundProcess;
use harness::{RunningNode, SOON, TestCluster, free_port, wait_until};

use super::{FAST, commit_file};

/// A node, a git server, and a developer's clone of that server.
struct MirrorLab {
    node: RunningNode,
    server: PathBuf,
    work: PathBuf,
    url: String,
    _daemon: BackgroundProcess,
    lab: TestCluster,
}

impl MirrorLab {
    fn start() -> Self {
        let lab = TestCluster::new();
        let port = free_port();
        Self {
            node: lab.first("n1"),
            server: server_repository(&lab, "main"),
            work: init(lab.path("work")),
            url: format!("git://127.0.0.1:{port}/a.git"),
            _daemon: serve_git(&lab, &mut Command::new("env"), "127.0.0.1", port),
            lab,
        }
    }

    fn force(&self, commit: &str) {
        let refspec = format!("{commit}:refs/heads/main");
        git(&self.work, &["push", "-qf", &self.url, &refspec]);
    }

    /// Adds the mirror, which starts a round, and waits for a state. Returns the mirror's id.
    fn round(&self, flags: &[&str], state: &str, text: &str) -> String {
        add_mirror(&self.node, &[&[&self.url, FAST], flags].concat());
        wait_for_mirror(&self.node, state, text).id
    }

    fn wait_for_server(&self, spec: &str) {
        let is_there = || rev(&self.server, spec).is_some();
        wait_until(SOON, is_there, || self.node.cli(&["mirror", "list"]));
    }

    fn clone_cell(&self, name: &str) -> PathBuf {
        let url = self.node.url("cell");
        git(&self.lab.path(""), &["clone", "-q", &url, name]);
        self.lab.path(name)
    }
}

const BOTH: [&str; 2] = ["--pull", "--push"];

#[needs::fuse]
#[test]
fn a_pull_follows_a_rollback_and_its_reversal_and_keeps_the_cells_work() {
    let mirror_lab = MirrorLab::start();
    let good = commit_file(&mirror_lab.work, "release", "good");
    let bad = commit_file(&mirror_lab.work, "release", "bad");
    mirror_lab.force(&bad);
    mirror_lab.round(&["--pull"], "ok", "");
    mirror_lab.node.write("folder", "1");
    mirror_lab.node.wait_committed();
    for (commit, text) in [(&good, "good"), (&bad, "bad")] {
        mirror_lab.force(commit);
        mirror_lab.node.wait_for("release", text);
        assert!(mirror_lab.node.has("folder", "1"));
    }

    let insider = mirror_lab.clone_cell("insider");
    commit_file(&insider, "pushed", "1");
    git(&insider, &["push", "-q"]);
    mirror_lab.force(&good);
    mirror_lab.node.wait_for("release", "good");
    assert!(mirror_lab.node.has("folder", "1") && mirror_lab.node.has("pushed", "1"));
    assert!(!git(&mirror_lab.clone_cell("later"), &["rev-list", "HEAD"]).contains(&bad));
    fsck(&mirror_lab.node.repo("cell"));
}

#[slow]
#[needs::fuse]
#[test]
fn a_removed_secret_stays_away_and_dropped_writes_need_a_decision() {
    let mirror_lab = MirrorLab::start();
    let clean = commit_file(&mirror_lab.work, "code", "1");
    mirror_lab.force(&commit_file(&mirror_lab.work, "secret", "1"));
    let id = mirror_lab.round(&BOTH, "ok", "");
    assert!(
        !mirror_lab
            .node
            .try_cli(&["mirror", "accept", &id])
            .status
            .success()
    );
    mirror_lab.force(&clean);
    mirror_lab.round(&BOTH, "ok", "");
    assert!(!mirror_lab.node.at("secret").exists());
    mirror_lab.node.write("own", "1");
    mirror_lab.wait_for_server("main:own");
    assert!(!git(&mirror_lab.server, &["log", "--name-only", "main"]).contains("secret"));
    wait_for_mirror(&mirror_lab.node, "ok", "");

    // The server is restored from a backup, and gets a new commit.
    git(&mirror_lab.work, &["reset", "-q", "--hard", &clean]);
    let restored = commit_file(&mirror_lab.work, "newer", "1");
    mirror_lab.force(&restored);
    mirror_lab.round(&BOTH, "failing", &format!("cellfs mirror overrule {id}"));
    assert_eq!(rev(&mirror_lab.server, "main").as_ref(), Some(&restored));
    mirror_lab.node.cli(&["mirror", "overrule", &id]);
    wait_for_mirror(&mirror_lab.node, "ok", "");
    assert!(rev(&mirror_lab.server, "main:own").is_some() && mirror_lab.node.has("newer", "1"));

    // A decision applies once, and a mirror that only pushes stops as well.
    mirror_lab.force(&restored);
    mirror_lab.round(
        &["--push"],
        "failing",
        &format!("cellfs mirror accept {id}"),
    );
    mirror_lab.node.write("unsent", "1");
    mirror_lab.node.cli(&["mirror", "accept", &id]);
    mirror_lab.wait_for_server("main:unsent");
    assert!(rev(&mirror_lab.server, "main:own").is_none() && !mirror_lab.node.at("own").exists());
}

#[needs::fuse]
#[test]
fn bad_tags_stop_neither_the_branch_nor_other_tags() {
    let mirror_lab = MirrorLab::start();
    let first = commit_file(&mirror_lab.work, "a", "1");
    mirror_lab.force(&first);
    let latin1 = OsStr::from_bytes(b"refs/tags/caf\xe9");
    fs::write(mirror_lab.server.join(latin1), format!("{first}\n")).expect("written");
    let hook = mirror_lab.server.join("hooks/pre-receive");
    fs::create_dir_all(mirror_lab.server.join("hooks")).expect("created");
    fs::write(&hook, "#!/bin/sh\n! grep protected\n").expect("written");
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).expect("executable");
    mirror_lab.round(&BOTH, "incomplete", r"refs/tags/caf\xe9");

    let insider = mirror_lab.clone_cell("insider");
    assert_eq!(git(&insider, &["tag"]), "");
    commit_file(&insider, "b", "1");
    let tags = ["HEAD:refs/tags/protected", "HEAD:refs/tags/v1"];
    git(
        &insider,
        &[&["push", "-q", "origin", "HEAD"], &tags[..]].concat(),
    );
    wait_for_mirror(
        &mirror_lab.node,
        "incomplete",
        "server lacks refs/tags/protected",
    );
    assert!(rev(&mirror_lab.server, "main:b").is_some() && rev(&mirror_lab.server, "v1").is_some());
}

#[needs::fuse]
#[test]
fn a_merge_follows_the_attributes() {
    let mirror_lab = MirrorLab::start();
    fs::create_dir(mirror_lab.work.join("d")).expect("created");
    commit_file(&mirror_lab.work, "d/.gitattributes", "log merge=union\n");
    mirror_lab.force(&commit_file(&mirror_lab.work, "d/log", "first\n"));
    mirror_lab.round(&["--pull"], "ok", "");
    let insider = mirror_lab.clone_cell("insider");
    commit_file(&insider, "d/log", "first\ncell\n");
    assert!(try_git(&insider, &["push", "-q"]).status.success());
    mirror_lab.force(&commit_file(&mirror_lab.work, "d/log", "first\nserver\n"));
    mirror_lab.node.wait_for("d/log", "first\ncell\nserver\n");
}

#[slow]
#[needs::fuse]
#[test]
fn only_a_host_of_the_volume_works_and_all_nodes_obey_retry_after() {
    let lab = TestCluster::new();
    let nodes = lab.cell(3);
    let hosts = format!("{},{}", nodes[0].name(), nodes[1].name());
    nodes[0].cli(&["volume", "create", "few", "--nodes", &hosts]);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = sender.send(head);
            let _ = stream.write_all(b"HTTP/1.1 429 Busy\r\nRetry-After: 600\r\n\r\n");
        }
    });
    // The ranking depends on the URL.
    for number in 0..8 {
        let url = format!("http://{address}/{number}.git");
        add_mirror(&nodes[0], &[&url, "--pull", "--volume", "few"]);
    }
    for _ in 0..8 {
        requests.recv_timeout(SOON).expect("a request");
    }
    let more = requests.recv_timeout(Duration::from_secs(3));
    assert!(more.is_err(), "{more:?}");
    wait_for_mirror(&nodes[2], "failing", "waits 600 s");
    assert!(!nodes[2].repo("few").exists());
}

#[needs::fuse]
#[test]
fn a_merge_has_the_drivers_of_cellfs_and_overlooks_generated_lines() {
    let mirror_lab = MirrorLab::start();
    commit_file(&mirror_lab.work, ".gitattributes", "*.json merge=json\n");
    mirror_lab.force(&commit_file(&mirror_lab.work, "c.json", r#"{"a":1,"b":1}"#));
    mirror_lab.round(&["--pull"], "ok", "");
    fs::write(mirror_lab.node.at("large"), testkit::noise(1, 5 << 20)).expect("written");
    let insider = mirror_lab.clone_cell("insider");
    commit_file(&insider, "c.json", r#"{"a":1,"b":2}"#);
    git(&insider, &["push", "-q"]);
    let rules = "*.json merge=json\n*.md text\n";
    commit_file(&mirror_lab.work, ".gitattributes", rules);
    mirror_lab.force(&commit_file(&mirror_lab.work, "c.json", r#"{"a":2,"b":1}"#));
    mirror_lab.node.wait_for(".gitattributes", rules);
    mirror_lab.node.wait_for("c.json", r#"{"a":2,"b":2}"#);
}

#[needs::fuse]
#[test]
fn a_tag_does_not_bring_a_removed_secret_back() {
    let mirror_lab = MirrorLab::start();
    let clean = commit_file(&mirror_lab.work, "code", "1");
    mirror_lab.force(&commit_file(&mirror_lab.work, "secret", "1"));
    git(&mirror_lab.work, &["tag", "-am", "one", "v1"]);
    git(&mirror_lab.work, &["push", "-q", &mirror_lab.url, "v1"]);
    mirror_lab.round(&BOTH, "ok", "");
    let rollback = format!("{clean}:refs/heads/main");
    git(
        &mirror_lab.work,
        &["push", "-qf", "--atomic", &mirror_lab.url, &rollback, ":v1"],
    );
    mirror_lab.round(&BOTH, "incomplete", "a forced push has dropped");
    assert!(rev(&mirror_lab.server, "v1").is_none() && !mirror_lab.node.at("secret").exists());
}
