//! Replication of changes between mounts on different nodes.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::time::Duration;

use harness::tree::same_soon;
use harness::{SOON, TestCluster, git, wait_converged, wait_until};

#[needs::fuse]
#[test]
fn create_edit_rename_delete() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = &nodes[..] else { panic!("two") };
    a.write("f", "one");
    b.wait_for("f", "one");
    b.write("f", "two");
    a.wait_for("f", "two");
    a.write("f", "");
    b.wait_for("f", "");
    a.write("f", "three");
    b.wait_for("f", "three");

    fs::create_dir_all(a.at("d/e")).expect("made");
    a.write("d/e/g", "g");
    b.wait_for("d/e/g", "g");
    symlink("e/g", a.at("d/l")).expect("linked");
    b.wait_for("d/l", "g");
    fs::set_permissions(a.at("d/e/g"), Permissions::from_mode(0o750)).expect("set");
    let mode = || b.at("d/e/g").metadata().expect("there").mode() & 0o7777;
    wait_until(SOON, || mode() == 0o750, || format!("mode {:o}", mode()));

    fs::rename(a.at("f"), a.at("h")).expect("renamed");
    b.wait_for("h", "three");
    b.wait_gone("f");
    fs::rename(b.at("d"), b.at("D")).expect("renamed");
    a.wait_for("D/e/g", "g");
    a.wait_gone("d");
    b.write("over", "over");
    a.wait_for("over", "over");
    fs::rename(a.at("over"), a.at("h")).expect("renamed over");
    b.wait_for("h", "over");
    b.wait_gone("over");

    fs::remove_file(b.at("h")).expect("removed");
    a.wait_gone("h");
    fs::remove_dir_all(a.at("D")).expect("removed");
    b.wait_gone("D");
    fs::create_dir(b.at("empty")).expect("made");
    wait_until(
        SOON,
        || a.at("empty").is_dir(),
        || "an empty directory".into(),
    );
    a.write("last", "last");
    b.wait_for("last", "last");
    wait_converged(&[a, b], "cell", SOON);
    same_soon(a.dir(), b.dir());
    for n in nodes {
        let repo = n.repo("cell");
        n.stop();
        git::fsck(&repo);
    }
}

#[needs::fuse]
#[test]
fn concurrent_writes_converge() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = &nodes[..] else { panic!("two") };
    a.write("both", "base\n");
    b.wait_for("both", "base\n");
    std::thread::scope(|s| {
        for n in [a, b] {
            s.spawn(move || {
                for i in 0..100 {
                    n.write(&format!("{}-{i}", n.name()), format!("{i}"));
                    if i % 10 == 0 {
                        n.write("both", format!("{} {i}\n", n.name()));
                    }
                }
            });
        }
    });
    wait_converged(&[a, b], "cell", SOON);
    for i in 0..100 {
        assert!(a.has(&format!("n2-{i}"), &format!("{i}")));
        assert!(b.has(&format!("n1-{i}"), &format!("{i}")));
    }
    same_soon(a.dir(), b.dir());
}

#[needs::fuse]
#[test]
fn offline_node_catches_up() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(3);
    let c = nodes.pop().expect("three");
    nodes[0].write("before", "1");
    c.wait_for("before", "1");
    let away = c.stop();
    nodes[0].write("while-away", "2");
    nodes[1].write("before", "3");
    nodes[1].wait_for("while-away", "2");
    nodes[0].wait_for("before", "3");
    let c = away.start();
    c.wait_for("while-away", "2");
    c.wait_for("before", "3");
    // An isolated node still reads and writes, and syncs when the peers return.
    let away: Vec<_> = nodes.into_iter().map(harness::RunningNode::stop).collect();
    c.write("alone", "4");
    assert_eq!(c.read("before"), "3");
    let back: Vec<_> = away
        .into_iter()
        .map(harness::TestNodeBuilder::start)
        .collect();
    for n in &back {
        n.wait_for("alone", "4");
    }
    let all: Vec<_> = back.iter().chain([&c]).collect();
    wait_converged(&all, "cell", SOON);
}

#[needs::fuse]
#[test]
fn successive_edits_reach_the_second_node() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = &nodes[..] else { panic!("two") };
    a.write("f", "start");
    b.wait_for("f", "start");
    for i in 0..harness::rounds("CELLFS_TEST_EDITS", 50) {
        let text = format!("edit {i}");
        a.write("f", &text);
        b.wait_for("f", &text);
    }
}

#[slow]
#[needs::fuse]
#[test]
fn nothing_is_committed_when_nothing_is_written() {
    let lab = TestCluster::new();
    let nodes = lab.cell(3);
    for n in &nodes {
        for i in 0..20 {
            n.write(&format!("{}-{i}", n.name()), "x");
        }
        n.write("same", n.name());
    }
    let all: Vec<_> = nodes.iter().collect();
    wait_converged(&all, "cell", SOON);
    // Leave time for follow-up work such as a checkpoint commit.
    std::thread::sleep(Duration::from_secs(3));
    let heads = || -> Vec<_> { nodes.iter().map(|n| n.cell().heads).collect() };
    let before = heads();
    std::thread::sleep(Duration::from_secs(
        harness::rounds("CELLFS_TEST_QUIET_S", 5) as u64,
    ));
    for n in &nodes {
        for e in fs::read_dir(n.dir()).expect("listed") {
            fs::read(e.expect("an entry").path()).expect("read");
        }
    }
    assert_eq!(heads(), before);
}
