//! What a clone contains, and what a push from such a clone does to the folder.

mod gateway;
mod ignored;
mod large_files;
mod late_rules;
mod missing_rules;
mod renamed_directories;
mod submodules;
mod text;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::git::{commit_all, fsck, git, try_git};
use harness::{RunningNode, TestCluster};

const HANG: Duration = Duration::from_secs(120);

/// Clones with git-lfs enabled and checks that the clone is sound and unmodified. Returns the
/// clone and git's messages.
fn clone_with_messages(lab: &TestCluster, node: &RunningNode, name: &str) -> (PathBuf, String) {
    node.wait_committed();
    let clone = lab.dir(name);
    let url = node.url("cell");
    let filter = "--config=filter.lfs.process=git-lfs filter-process";
    let output = try_git(
        &clone,
        &[
            "clone",
            filter,
            "--config=filter.lfs.required=true",
            &url,
            ".",
        ],
    );
    let messages = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{messages}");
    fsck(&clone);
    git(&clone, &["add", "--renormalize", "."]);
    assert_eq!(git(&clone, &["status", "--porcelain"]), "");
    (clone, messages)
}

fn clone(lab: &TestCluster, node: &RunningNode, name: &str) -> PathBuf {
    clone_with_messages(lab, node, name).0
}

fn write(directory: &Path, path: &str, bytes: impl AsRef<[u8]>) {
    let path = directory.join(path);
    fs::create_dir_all(path.parent().expect("a parent")).expect("created");
    fs::write(path, bytes).expect("written");
}

fn read(directory: &Path, path: &str) -> Vec<u8> {
    fs::read(directory.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Commits the working tree and pushes it; returns the commit.
fn push(clone: &Path) -> String {
    let commit = commit_all(clone, "change");
    git(clone, &["push", "-q", "origin", "main"]);
    commit
}

/// Fast-forwards a clone to the folder's state; returns its paths, separated by spaces.
fn pull(node: &RunningNode, clone: &Path) -> String {
    node.wait_committed();
    git(clone, &["pull", "-q", "--ff-only"]);
    git(clone, &["ls-files"]).replace('\n', " ")
}

fn tip(node: &RunningNode) -> String {
    node.wait_committed();
    git(
        node.state(),
        &["ls-remote", &node.url("cell"), "refs/heads/main"],
    )[..40]
        .to_owned()
}

/// Sends one request below the volume's URL; returns the response's head and body.
fn http(node: &RunningNode, method: &str, path: &str, headers: &str, body: &str) -> String {
    use std::io::Read;
    let mut response = Vec::new();
    let mut stream = send(
        &node.url("cell"),
        method,
        path,
        &format!("{headers}Content-Length: {}\r\n", body.len()),
        body,
    );
    stream.read_to_end(&mut response).expect("a response");
    String::from_utf8_lossy(&response).into_owned()
}

fn send(url: &str, method: &str, path: &str, headers: &str, body: &str) -> std::net::TcpStream {
    use std::io::Write;
    let (user, rest) = url
        .trim_start_matches("http://")
        .split_once('@')
        .expect("a token");
    let (host, volume) = rest.split_once('/').expect("a volume");
    let user = data_encoding::BASE64.encode(user.as_bytes());
    let mut stream = std::net::TcpStream::connect(host).expect("connected");
    stream.set_read_timeout(Some(HANG)).expect("set");
    let request = format!(
        "{method} /{volume}/{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\
         Authorization: Basic {user}\r\n{headers}\r\n{body}"
    );
    stream.write_all(request.as_bytes()).expect("sent");
    stream
}

fn agree(nodes: &[RunningNode]) {
    nodes.iter().for_each(RunningNode::wait_committed);
    harness::wait_converged(&nodes.iter().collect::<Vec<_>>(), "cell", HANG);
}
