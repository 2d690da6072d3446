//! The standard git-lfs client against real nodes.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use harness::{RunningNode, SOON, TestCluster, git, run, wait_until};
use testkit::fresh_noise;

use crate::lfs_gateway::client::{LfsClient, sha256};

const SKIP: [&str; 4] = [
    "-c",
    "filter.lfs.smudge=git-lfs smudge --skip -- %f",
    "-c",
    "filter.lfs.process=git-lfs filter-process --skip",
];

/// Starts a node without a mount and pushes a repository with `files`.
fn start_with_files(lab: &TestCluster, files: &[(&str, &[u8])]) -> (RunningNode, LfsClient) {
    let node = lab.node("a").serve().start();
    let client = LfsClient::new();
    let first = client.repo("first");
    for (name, bytes) in files {
        fs::write(first.join(name), bytes).expect("written");
    }
    client.commit(&first, "large files");
    client.ok(&first, &["remote", "add", "origin", &node.url("cell")]);
    client.ok(&first, &["push", "-q", "origin", "main"]);
    (node, client)
}

fn clone(client: &LfsClient, node: &RunningNode, name: &str) {
    let url = node.cli(&["volume", "url", "--volume", "cell"]);
    client.ok(&client.home(), &["clone", "-q", &url, name]);
}

/// Clones without replacing git-lfs pointers by content.
fn clone_pointers(client: &LfsClient, node: &RunningNode, name: &str) {
    let url = node.url("cell");
    let args = [&SKIP[..], &["clone", "-q", &url, name]].concat();
    client.ok(&client.home(), &args);
}

fn assert_content(path: &Path, bytes: &[u8]) {
    let is = fs::read(path).expect("there");
    assert!(is == bytes, "{}: {} bytes", path.display(), is.len());
}

fn count(dir: &Path) -> usize {
    fs::read_dir(dir).map_or(0, Iterator::count)
}

#[slow]
#[needs::programs("git-lfs")]
#[test]
fn pushed_files_survive_kill_and_gc() {
    let lab = TestCluster::new();
    let large = fresh_noise(9 << 20);
    let files: [(&str, &[u8]); 3] = [("a.bin", b"a"), ("b.bin", &large), ("c.bin", b"")];
    let (node, client) = start_with_files(&lab, &files);
    clone(&client, &node, "one");
    for (name, bytes) in files {
        assert_content(&client.path("one").join(name), bytes);
    }
    client.ok(&client.path("one"), &["lfs", "fsck"]);
    let chunks = node.state().join("volumes/cell/chunks/containers");
    assert_content(&chunks.join(format!("{}.data", sha256(&large))), &large);
    assert_eq!(count(&node.state().join("volumes/cell/lfs/incoming")), 0);
    client.ok(&client.path("first"), &["lfs", "lock", "b.bin"]);
    let node = node.kill().start();
    clone(&client, &node, "two");
    assert_content(&client.path("two/b.bin"), &large);
    let first = client.path("first");
    client.ok(&first, &["remote", "set-url", "origin", &node.url("cell")]);
    let said = client.ok(&first, &["lfs", "locks"]);
    assert!(said.contains("b.bin"), "{said}");
    client.ok(&first, &["lfs", "unlock", "b.bin"]);
    git::fsck(&node.repo("cell"));
    assert!(node.cli(&["node", "gc"]).contains("cell"));
    clone(&client, &node, "three");
    assert_content(&client.path("three/b.bin"), &large);
    assert!(!node.log().contains("panicked"), "{}", node.log());
    node.stop();
}

/// Returns the `ls-remote` line for a node's `main`.
fn main_of(client: &LfsClient, node: &RunningNode) -> String {
    let args = ["ls-remote", &node.url("cell"), "refs/heads/main"];
    client.ok(&client.home(), &args)
}

#[slow]
#[needs::fuse]
#[test]
fn pushed_files_are_available_from_a_peer() {
    let lab = TestCluster::new();
    let small = fresh_noise(3000);
    let large = fresh_noise(9 << 20);
    let (node, client) = start_with_files(&lab, &[("a.bin", &small), ("b.bin", &large)]);
    let other = lab.node("b").join(&node.invite(1)).start();
    let there = other.dir().to_owned();
    // The client can push again without pulling.
    let first = client.path("first");
    fs::write(first.join("text"), "two").expect("written");
    client.commit(&first, "more");
    client.ok(&first, &["push", "-q", "origin", "main"]);
    let came = || main_of(&client, &other);
    wait_until(SOON, || came() == main_of(&client, &node), came);
    let dir = there.join("text");
    let is_there = || there.join("text").exists();
    wait_until(SOON, is_there, || dir.display().to_string());
    assert_content(&there.join("a.bin"), &small);
    assert_content(&there.join("b.bin"), &large);
    // The peer serves the files after the first node stops.
    node.stop();
    clone(&client, &other, "cloned");
    let cloned = client.path("cloned");
    assert_content(&cloned.join("a.bin"), &small);
    assert_content(&cloned.join("b.bin"), &large);
    client.ok(&cloned, &["lfs", "fsck"]);
    assert_eq!(client.ok(&cloned, &["status", "--porcelain"]), "");
    other.stop();
}

#[needs::fuse]
#[test]
fn mounted_large_files_are_lfs_objects() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let first = fresh_noise(5 << 20);
    let second = fresh_noise(6 << 20);
    node.write(
        ".gitattributes",
        "*.bin filter=lfs diff=lfs merge=lfs -text\n",
    );
    node.wait_committed();
    node.write("a.bin", &first);
    node.write("small.bin", b"small");
    node.write("plain", &first);
    node.wait_committed();
    let client = LfsClient::new();
    client.ok(&client.home(), &["clone", "-q", &node.url("cell"), "clone"]);
    let clone = client.path("clone");
    assert_content(&clone.join("a.bin"), &first);
    assert_content(&clone.join("small.bin"), b"small");
    client.ok(&clone, &["lfs", "fsck"]);
    assert_content(&clone.join("plain"), &first);
    assert_eq!(client.ok(&clone, &["status", "--porcelain"]), "");
    // Changes flow from the clone to the mount and back.
    fs::write(clone.join("a.bin"), &second).expect("written");
    fs::rename(clone.join("plain"), clone.join("moved")).expect("renamed");
    client.commit(&clone, "changed and moved");
    client.ok(&clone, &["push", "-q", "origin", "main"]);
    let is_there = |name: &str, bytes: &[u8]| fs::read(node.at(name)).is_ok_and(|b| b == bytes);
    let came = || is_there("a.bin", &second) && is_there("moved", &first);
    wait_until(SOON, came, || "both come to the folder".to_owned());
    node.write("a.bin", &first);
    node.write("small.bin", b"smaller");
    node.wait_committed();
    client.ok(&clone, &["pull", "-q"]);
    assert_content(&clone.join("a.bin"), &first);
    assert_content(&clone.join("small.bin"), b"smaller");
    assert_eq!(client.ok(&clone, &["status", "--porcelain"]), "");
    client.ok(&clone, &["lfs", "fsck"]);
    git::fsck(&node.repo("cell"));
    node.stop();
}

#[needs::programs("git-lfs")]
#[test]
fn lost_object_is_reported_and_can_be_pushed_again() {
    let lab = TestCluster::new();
    let large = fresh_noise(5 << 20);
    let (node, client) = start_with_files(&lab, &[("a.bin", b"a"), ("b.bin", &large)]);
    // Delete the content but keep the index entry, as after disk damage.
    let mut setup = node.kill();
    let chunks = setup.state.join("volumes/cell/chunks/containers");
    let data = chunks.join(format!("{}.data", sha256(&large)));
    fs::remove_file(&data).expect("removed");
    setup = setup.serve();
    let node = setup.start();
    clone_pointers(&client, &node, "here");
    let here = client.path("here");
    let said = client.fails(&here, &["lfs", "pull"]);
    assert!(said.contains(&sha256(&large)), "{said}");
    assert_content(&here.join("a.bin"), b"a");
    let first = client.path("first");
    client.ok(&first, &["remote", "set-url", "origin", &node.url("cell")]);
    client.ok(&first, &["lfs", "push", "--all", "origin"]);
    client.ok(&here, &["remote", "set-url", "origin", &node.url("cell")]);
    client.ok(&here, &["lfs", "pull"]);
    assert_content(&here.join("b.bin"), &large);
    assert_content(&data, &large);
    node.stop();
}

#[slow]
#[needs::root]
#[needs::programs("git-lfs")]
#[test]
fn upload_is_cleaned_up_after_kill_or_full_disk() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("disk");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=48m", "none"])
        .arg(&disk));
    let mut setup = lab.node("a").serve();
    setup.state = disk.join("state");
    let node = setup.start();
    let client = LfsClient::new();
    let first = client.repo("first");
    fs::write(first.join("a.bin"), fresh_noise(60 << 20)).expect("written");
    client.commit(&first, "too large");
    let url = node.url("cell");
    client.ok(&first, &["remote", "add", "origin", &url]);
    let said = client.fails(&first, &["push", "origin", "main"]);
    assert!(said.contains("the disk of this node is full"), "{said}");
    let incoming = node.state().join("volumes/cell/lfs/incoming");
    assert_eq!(count(&incoming), 0);
    let kept = fresh_noise(6 << 20);
    client.ok(&first, &["checkout", "-q", "--orphan", "other"]);
    fs::write(first.join("a.bin"), &kept).expect("written");
    client.commit(&first, "small enough");
    client.ok(&first, &["push", "-q", "origin", "HEAD:refs/heads/main"]);
    // Kill the node during an upload.
    let head = format!(
        "PUT /cell.git/info/lfs/objects/{} HTTP/1.1\r\nHost: x\r\nContent-Length: 8000000\r\n\
         Authorization: Basic {}\r\n\r\n",
        sha256(b"x"),
        data_encoding::BASE64.encode(user_of(&url).as_bytes())
    );
    let addr = url
        .rsplit_once('@')
        .and_then(|(_, rest)| rest.split_once('/'));
    let mut stream = TcpStream::connect(addr.expect("a host").0).expect("connected");
    stream.write_all(head.as_bytes()).expect("sent");
    stream.write_all(&fresh_noise(4 << 20)).expect("sent");
    wait_until(
        SOON,
        || count(&incoming) == 1,
        || "it does not come".to_owned(),
    );
    let node = node.kill().start();
    assert_eq!(count(&incoming), 1);
    clone(&client, &node, "clone");
    assert_content(&client.path("clone/a.bin"), &kept);
    client.ok(&first, &["remote", "set-url", "origin", &node.url("cell")]);
    fs::write(first.join("b.bin"), b"b").expect("written");
    client.commit(&first, "b");
    client.ok(&first, &["push", "-q", "origin", "HEAD:refs/heads/main"]);
    assert_eq!(count(&incoming), 0);
    node.stop();
}

fn user_of(url: &str) -> &str {
    let rest = url.strip_prefix("http://").expect("plain");
    rest.split_once('@').expect("with a token").0
}
