//! `cellfs volume purge` on real nodes: purged text is in no file of any state directory.

mod holds;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use cellfs_retention::reports::PurgeReport;
use harness::copies::wait_for_same;
use harness::git::{self, commit_all, git};
use harness::{RunningNode, SOON, TestCluster, rounds, run, wait_converged, wait_until};
use testkit::fresh_noise;

use super::history::{clone, read_past, refusal, stores, use_node};
use super::{ATTRIBUTES, commit, failure, file_log, remove, wait_for_peer};

pub(crate) const SECRET: &str = "password=hunter2";

fn purge(node: &RunningNode, args: &[&str]) -> PurgeReport {
    let output = node.cli(&[&["volume", "purge", "--json", "--volume", "cell"], args].concat());
    serde_json::from_str(&output).expect("JSON")
}

/// Returns the state of the latest purge on each node, sorted.
fn states(report: &PurgeReport) -> Vec<&str> {
    let mut states: Vec<_> = report.purges[0]
        .nodes
        .iter()
        .map(|node| node.state.as_str())
        .collect();
    states.sort_unstable();
    states
}

/// Returns whether `bytes`, or a zlib stream at any offset in them, has the secret.
fn has_secret(bytes: &[u8]) -> bool {
    let is_in = |bytes: &[u8]| {
        bytes
            .windows(SECRET.len())
            .any(|window| window == SECRET.as_bytes())
    };
    let is_header =
        |at: &usize| bytes[*at] == 0x78 && (0x7800 + u16::from(bytes[at + 1])) % 31 == 0;
    let inflate = |at: usize| {
        let mut plain = Vec::new();
        let _ = flate2::read::ZlibDecoder::new(&bytes[at..]).read_to_end(&mut plain);
        plain
    };
    is_in(bytes)
        || (0..bytes.len().saturating_sub(1))
            .filter(is_header)
            .any(|at| is_in(&inflate(at)))
}

fn files_with_secret(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries
        .flat_map(|entry| files_with_secret(&entry.path()))
        .collect();
    // The hooks are links to the program.
    let is_file = path
        .symlink_metadata()
        .is_ok_and(|metadata| metadata.is_file());
    if is_file && fs::read(path).is_ok_and(|bytes| has_secret(&bytes)) {
        found.push(path.to_owned());
    }
    found
}

#[track_caller]
pub(crate) fn assert_purged(node: &RunningNode) {
    assert_eq!(
        files_with_secret(node.state()),
        Vec::<PathBuf>::new(),
        "{}",
        node.log()
    );
    assert!(!stores(node, SECRET));
    git::fsck(&node.repo("cell"));
}

#[needs::fuse]
#[test]
fn purged_text_is_on_no_node_and_old_clones_cannot_bring_it_back() {
    let lab = TestCluster::new();
    let [a, b, c] = lab.cell(3).try_into().expect("three nodes");
    commit(&a, ".gitattributes", format!("{ATTRIBUTES}*.txt text\n"));
    fs::create_dir(a.at("keys")).expect("made");
    commit(&a, "keys/draft", format!("{SECRET} 1\n"));
    fs::rename(a.at("keys/draft"), a.at("keys/dos.txt")).expect("renamed");
    commit(&a, "keys/dos.txt", format!("{SECRET} 2\r\n"));
    let large = [fresh_noise(100_000), SECRET.into(), fresh_noise(100_000)].concat();
    commit(&a, "keys/store.bin", &large);
    commit(&a, "keys/long", format!("{SECRET} 3\n").repeat(10_000));
    commit(&a, "other", "other");
    let old = clone(&lab, &a, "old");
    fs::write(old.join("keys/pushed"), format!("{SECRET} 4\n")).expect("written");
    commit_all(&old, "Add a key");
    git(&old, &["tag", "-am", "A release", "v1"]);
    git(&old, &["push", "-q", "origin", "main", "main:side", "v1"]);
    wait_converged(&[&a, &b, &c], "cell", SOON);
    let nodes = [a, b, c];
    wait_for_same(&nodes, "keys/store.bin", &large);
    assert!(
        nodes
            .iter()
            .all(|node| files_with_secret(node.state()).len() > 1)
    );
    let version = file_log(&nodes[0], "keys/long").remove(0).id;

    // Node c edits a key while it is apart, and is away during the purge.
    let [a, b, c] = nodes.map(RunningNode::stop);
    let c = c.start();
    c.write("from-c", "c");
    commit(&c, "keys/dos.txt", format!("{SECRET} 5\r\n"));
    let c = c.stop();
    let a = a.start();
    let b = b.start();
    commit(&a, "later", "later");
    b.wait_for("later", "later");
    let trial = purge(&a, &["keys", "--dry-run"]);
    // The `.gitattributes` that the clone got for the large file, and pushed back, is no version.
    assert_eq!(trial.total, 5, "{trial:?}");
    assert_eq!(
        trial.rewritten_refs,
        ["refs/heads/main", "refs/heads/side", "refs/tags/v1"]
    );
    let (code, message) = failure(&a, &["volume", "purge", "--volume", "cell", "keys"]);
    assert!(
        code == Some(1) && message.contains("nothing was purged") && a.at("keys/long").exists()
    );

    assert_eq!(
        states(&purge(&a, &["keys", "--yes"])),
        ["away", "done", "done"]
    );
    assert_purged(&a);
    assert_purged(&b);
    let c = c.start();
    assert_purged(&c);
    a.wait_for("from-c", "c");
    let is_done = || states(&purge(&a, &[])) == ["done"; 3];
    wait_until(SOON, is_done, || a.cli(&["volume", "purge"]));
    wait_converged(&[&a, &b, &c], "cell", SOON);

    let (status, body) = read_past(&b, "keys/long", &version);
    assert!(status == 410 && body.contains("purged"), "{status} {body}");
    use_node(&old, &b);
    for target in ["+main", "main:refs/heads/again"] {
        let messages = refusal(&old, &["push", "origin", target]);
        assert!(messages.contains("purged"), "{messages}");
    }
    let new = clone(&lab, &c, "new");
    assert!(!git(&new, &["log", "--all", "-p"]).contains(SECRET));
    assert_eq!(git(&new, &["show", "v1:other"]), "other");
    fs::write(new.join("other"), "pushed after the purge").expect("written");
    commit_all(&new, "Edit");
    git(&new, &["push", "-q"]);
    let d = lab.node("d").join(&a.invite(1)).start();
    for node in [a, b, c, d] {
        node.wait_for("other", "pushed after the purge");
        let node = node.kill().start();
        assert_eq!(fs::read_dir(node.at("keys")).map_or(0, Iterator::count), 0);
        assert_purged(&node);
    }
}

#[needs::fuse]
#[test]
fn purge_of_earlier_versions_keeps_the_file_and_other_files() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, "config", "first");
    commit(&a, "config", SECRET);
    commit(&a, "copy", SECRET);
    let run = |args: &[&str]| {
        failure(
            &a,
            &[&["volume", "purge", "--volume", "cell", "--yes"], args].concat(),
        )
    };
    for (args, code, expected) in [
        (&["config"][..], 1, "also in the file copy"),
        (&["missing"], 1, "nothing to purge"),
        (&["config", "--before", "soon"], 2, "is not a time"),
        (&["."], 2, "whole volume"),
    ] {
        let (found, message) = run(args);
        assert!(
            found == Some(code) && message.contains(expected),
            "{found:?} {message}"
        );
    }
    fs::remove_file(a.at("copy")).expect("removed");
    commit(&a, "config", "third");
    commit(&a, "config", "current");
    let log = file_log(&a, "config");
    assert_eq!(purge(&a, &["config", "--at", &log[2].id, "--yes"]).total, 1);
    assert_purged(&b);
    assert!(stores(&b, "third") && b.has("config", "current"));
    let purged: Vec<bool> = file_log(&b, "config")
        .iter()
        .map(|entry| entry.purged)
        .collect();
    assert_eq!(purged, [false, false, true, false]);
    let (code, message) = failure(
        &b,
        &["restore", "--volume", "cell", "config", "--at", &log[2].id],
    );
    assert!(code == Some(1) && message.contains("purged"), "{message}");

    assert_eq!(purge(&b, &["config", "--before", "0s", "--yes"]).total, 2);
    assert!(!stores(&a, "third") && a.has("config", "current"));
    // Content that was purged can be written again.
    commit(&a, "config", "third");
    b.wait_for("config", "third");
    let b = b.kill().start();
    b.cli(&["node", "gc"]);
    assert_eq!(
        git(&clone(&lab, &b, "clone"), &["show", "HEAD:config"]),
        "third"
    );
}

#[needs::fuse]
#[test]
fn purge_of_earlier_versions_takes_the_inputs_of_a_merge_and_keeps_its_result() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, "config", format!("{SECRET}\n1\n2\n3\n"));
    wait_converged(&[&a, &b], "cell", SOON);
    b.cli(&["node", "pause"]);
    a.write("config", "1\n2\n3\n");
    b.write("config", format!("{SECRET}\n1\n2\nthree\n"));
    b.wait_committed();
    b.cli(&["node", "resume"]);
    wait_converged(&[&a, &b], "cell", SOON);
    let merged = "1\n2\nthree\n";
    a.wait_for("config", merged);
    let mtime = |node: &RunningNode| fs::metadata(node.at("config")).unwrap().modified().unwrap();
    let before = mtime(&a);

    assert_eq!(purge(&a, &["config", "--before", "0s", "--yes"]).total, 3);
    let b = b.kill().start();
    for node in [&a, &b] {
        assert_purged(node);
        assert_eq!(node.read("config"), merged);
        assert_eq!(mtime(node), before);
        assert_eq!(node.cli(&["conflicts"]), "");
    }
    let cloned = git(&clone(&lab, &b, "clone"), &["show", "HEAD:config"]);
    assert_eq!(cloned, merged.trim());
}

#[needs::fuse]
#[test]
fn a_change_that_follows_a_merge_can_be_undone_after_a_purge_of_the_inputs() {
    let lab = TestCluster::new();
    let [a, b, c] = lab.cell(3).try_into().expect("three nodes");
    let converge = || wait_converged(&[&a, &b, &c], "cell", SOON);
    commit(&a, "config", format!("{SECRET}\n1\n2\n3\n"));
    converge();
    b.cli(&["node", "pause"]);
    commit(&a, "config", "1\n2\n3\n");
    b.write("config", format!("{SECRET}\n1\n2\nthree\n"));
    b.wait_committed();
    b.cli(&["node", "resume"]);
    let merged = "1\n2\nthree\n";
    c.wait_for("config", merged);
    commit(&c, "mistake", "unwanted");
    converge();
    purge(&a, &["config", "--before", "0s", "--yes"]);
    assert_purged(&a);

    let log = a.cli(&["log", "--entries", "--json"]);
    let log: serde_json::Value = serde_json::from_str(&log).expect("JSON");
    let mut entries = log["entries"].as_array().expect("a list").iter();
    let entry = entries.find(|entry| entry["changes"].to_string().contains("mistake"));
    let entry = entry.expect("the entry of the mistake");
    assert_eq!(entry["changes"].as_array().map(Vec::len), Some(1), "{log}");
    a.cli(&["undo", entry["id"].as_str().expect("an id"), "--json"]);
    assert!(!a.at("mistake").exists());
    assert_eq!(a.read("config"), merged);
    assert_eq!(a.cli(&["conflicts"]), "");
}

#[slow]
#[needs::fuse]
#[test]
fn purged_content_that_is_written_again_is_stored() {
    let lab = TestCluster::new();
    let [first, second] = lab.cell(2).try_into().expect("two nodes");
    // The second round leaves every tree that the third one needs.
    for _ in 0..2 {
        commit(&first, "again", SECRET);
        remove(&first, "again");
    }
    purge(&first, &["again", "--yes"]);
    commit(&first, "again", SECRET);
    wait_converged(&[&first, &second], "cell", SOON);
    for node in [first.stop().start(), second] {
        assert_eq!(fs::read_to_string(node.at("again")).expect("read"), SECRET);
    }
}

#[needs::fuse]
#[test]
fn open_file_keeps_its_content_until_it_is_closed() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, "key", SECRET);
    b.wait_for("key", SECRET);
    let mut file = File::open(b.at("key")).expect("opened");
    assert_eq!(states(&purge(&a, &["key", "--yes"])), ["done", "in-use"]);
    let mut text = String::new();
    file.read_to_string(&mut text).expect("read");
    assert_eq!(text, SECRET);
    drop(file);
    wait_until(SOON, || states(&purge(&a, &[])) == ["done"; 2], || b.log());
    assert_purged(&b);
}

#[needs::fuse]
#[test]
fn rescued_files_hold_a_purge_until_the_user_removes_them() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, "key", SECRET);
    let dirs =
        ["aside", "journal/damaged"].map(|name| node.state().join("volumes/cell").join(name));
    for dir in &dirs {
        fs::create_dir_all(dir).expect("made");
        fs::write(dir.join("1"), SECRET).expect("written");
    }

    purge(&node, &["key", "--yes"]);
    for dir in &dirs {
        assert_eq!(states(&purge(&node, &[])), ["in-use"]);
        let warnings = node.status().warnings.concat();
        assert!(
            warnings.contains(&format!("set aside in {}", dir.display())),
            "{warnings}"
        );
        fs::remove_dir_all(dir).expect("removed");
    }
    wait_until(
        SOON,
        || states(&purge(&node, &[])) == ["done"],
        || node.log(),
    );
    assert_purged(&node);
}

#[needs::fuse]
#[test]
fn open_version_that_a_cut_has_removed_holds_a_purge() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, "key", SECRET);
    b.wait_for("key", SECRET);
    let file = File::open(b.at("key")).expect("opened");
    for text in ["harmless", "still harmless"] {
        commit(&a, "key", text);
        b.wait_for("key", text);
    }
    a.prune_history("1s");
    let is_cut = || {
        commit(&a, "other", fresh_noise(8));
        a.cli(&["node", "gc"]);
        !stores(&a, SECRET)
    };
    wait_until(SOON, is_cut, || a.cli(&["volume", "retention"]));

    assert_eq!(states(&purge(&a, &["key", "--yes"])), ["done", "in-use"]);
    drop(file);
    wait_until(SOON, || states(&purge(&a, &[])) == ["done"; 2], || b.log());
    assert_purged(&b);
}

/// `CELLFS_TEST_PURGE_KILLS` sets the number of kills, each one system call later.
#[needs::fuse]
#[test]
fn purge_completes_after_a_kill_at_any_step() {
    let lab = TestCluster::new();
    let mut node = lab.first("a");
    let calls = [
        "unlink,unlinkat",
        "fsync,fdatasync",
        "rename,renameat,renameat2",
    ];
    for turn in 0..rounds("CELLFS_TEST_PURGE_KILLS", 6) {
        commit(&node, "key", format!("{SECRET} {turn}"));
        commit(&node, "kept", format!("kept {turn}"));
        let mut strace = crate::gc::kill_at_syscall(&node, calls[turn % 3], 1 + turn / 3);
        node.try_cli(&["volume", "purge", "--volume", "cell", "key", "--yes"]);
        let setup = node.kill();
        strace.wait().expect("a child");
        node = setup.start();
        git::fsck(&node.repo("cell"));
        if node.at("key").exists() {
            purge(&node, &["key", "--yes"]);
        }
        assert_purged(&node);
        assert_eq!(node.read("kept"), format!("kept {turn}"));
    }
}

#[needs::fuse]
#[test]
fn purge_on_a_full_disk_loses_nothing_and_completes_with_room() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("b.state");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=48m", "none"])
        .arg(&disk));
    let a = lab.first("a");
    let b = lab.node("b").join(&a.invite(1)).start();
    wait_for_peer(&a, "connected");
    let kept: Vec<Vec<u8>> = (0..20).map(|_| fresh_noise(300_000)).collect();
    kept.iter()
        .zip(0..)
        .for_each(|(bytes, n)| a.write(&format!("kept-{n}"), bytes));
    commit(&a, "key", SECRET);
    wait_converged(&[&a, &b], "cell", SOON);
    b.cli(&["node", "gc"]);
    // The node takes its reserve again while there is room, so the reserve goes once the disk is full.
    let mut filler = File::create(disk.join("filler")).expect("created");
    while filler.write_all(&vec![1; 1 << 16]).is_ok() {}
    let _the_node_may_have_released_it = fs::remove_file(disk.join("reserve"));
    while filler.write_all(&vec![1; 1 << 16]).is_ok() {}
    // There is room for the purge and for a write beside the reserve, but not for a new pack of the kept files.
    let full = filler.metadata().expect("a file").len();
    filler.set_len(full - (3 << 20)).expect("truncated");
    b.try_cli(&["volume", "purge", "--volume", "cell", "key", "--yes"]);
    a.wait_gone("key");
    assert!(
        b.cli(&["status"])
            .contains("cannot remove old or purged content")
    );
    commit(
        &b,
        "later",
        "a failed prune leaves the free space to writers",
    );
    let b = b.kill().start();
    git::fsck(&b.repo("cell"));
    assert_eq!(read_past(&b, "key", "1h").0, 503);
    filler.set_len(0).expect("truncated");
    b.cli(&["node", "gc"]);
    assert_purged(&b);
    for (bytes, n) in kept.iter().zip(0..) {
        assert!(fs::read(b.at(format!("kept-{n}"))).expect("read") == *bytes);
    }
}

#[slow]
#[needs::fuse]
#[test]
fn a_version_that_was_in_use_during_its_cut_leaves_the_disk_afterwards() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    commit(&a, "config", SECRET);
    let open = File::open(a.at("config")).expect("opened");
    remove(&a, "config");
    commit(&a, "other", "later");
    a.prune_history("1s");
    let is_cut = || {
        a.cli(&["node", "gc"]);
        failure(
            &a,
            &["volume", "purge", "--volume", "cell", "config", "--dry-run"],
        )
        .1
        .contains("nothing to purge")
    };
    wait_until(SOON, is_cut, || a.cli(&["volume", "retention"]));
    assert!(stores(&a, SECRET));
    drop(open);
    wait_until(SOON, || !stores(&a, SECRET), || a.log());
}
