//! The step to the latest merge rules, and what these rules show in a folder.
//!
//! `upgrade/rolling.sh` runs an upgrade with the older program itself.

mod releases;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use harness::{RunningNode, SOON, TestCluster, run, wait_converged};

use crate::conflicts::names;

fn modified(node: &RunningNode, path: &str) -> SystemTime {
    let metadata = fs::metadata(node.at(path)).expect("a file");
    metadata.modified().expect("a time")
}

fn list_files(node: &RunningNode) -> BTreeMap<String, (String, SystemTime)> {
    let describe = |name: String| (name.clone(), (node.read(&name), modified(node, &name)));
    names(node.dir()).into_iter().map(describe).collect()
}

/// Writes a file on both nodes while they are apart. Returns the later of the two seconds.
fn write_apart(nodes: [&RunningNode; 2], path: &str, texts: [&str; 2]) -> i64 {
    wait_converged(&nodes, "cell", SOON);
    nodes[1].cli(&["node", "pause"]);
    let mut latest = 0;
    for (node, text) in nodes.into_iter().zip(texts) {
        node.write(path, text);
        node.wait_committed();
        latest = latest.max(fs::metadata(node.at(path)).expect("a file").mtime());
    }
    nodes[1].cli(&["node", "resume"]);
    wait_converged(&nodes, "cell", SOON);
    latest
}

#[needs::fuse]
#[test]
fn taking_the_latest_rules_changes_no_earlier_merge() {
    let lab = TestCluster::new();
    let archive = "fuse-tests/upgrade/release-0.2.0.tar.gz";
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(archive);
    let mut tar = Command::new("tar");
    run(tar.arg("-xzf").arg(archive).current_dir(lab.path("")));
    let view = fs::read_to_string(lab.path("view")).expect("read");

    let a = lab.node("n1").start();
    assert_eq!(a.cell().view, Some(view.clone()));
    let before = list_files(&a);
    assert_eq!(
        before
            .keys()
            .filter(|name| name.contains("conflict"))
            .count(),
        1
    );

    let b = lab.node("n2").join(&a.status().listen).start();
    wait_converged(&[&a, &b], "cell", SOON);
    for node in [&a, &b] {
        assert_eq!(node.cell().view, Some(view.clone()));
        assert_eq!(list_files(node), before);
    }

    a.write("new.json", "// options\n[0, 0]\n");
    write_apart(
        [&a, &b],
        "new.json",
        ["// options\n[1, 0]\n", "// options\n[0, 2]\n"],
    );
    b.wait_for("new.json", "// options\n[1, 2]\n");
}

#[needs::fuse]
#[test]
fn merged_content_has_a_later_time_until_a_program_sets_one() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    for name in ["moved", "touched"] {
        a.write(name, "0\nm\n0\n");
        let written = write_apart([a, b], name, ["1\nm\n0\n", "0\nm\n2\n"]);
        for node in [a, b] {
            node.wait_for(name, "1\nm\n2\n");
            assert!(fs::metadata(node.at(name)).expect("a file").mtime() > written);
        }
    }

    let merged = modified(a, "moved");
    fs::set_permissions(a.at("moved"), fs::Permissions::from_mode(0o600)).expect("set");
    a.wait_committed();
    fs::rename(a.at("moved"), a.at("renamed")).expect("renamed");
    let file = fs::File::open(a.at("touched")).expect("opened");
    file.set_modified(SystemTime::UNIX_EPOCH).expect("set");
    a.write("done", "1");
    b.wait_for("done", "1");
    for node in [a, b] {
        assert_eq!(modified(node, "renamed"), merged);
        assert_eq!(modified(node, "touched"), SystemTime::UNIX_EPOCH);
    }
}

#[needs::fuse]
#[test]
fn a_deleted_directory_does_not_stay_for_a_swap_file() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    let path = "d/e/.f.swp";
    fs::create_dir_all(b.at("d/e")).expect("created");
    let mut swap = fs::File::create(b.at(path)).expect("created");
    swap.write_all(b"1")
        .and_then(|()| swap.sync_all())
        .expect("written");
    a.wait_for(path, "1");
    fs::remove_dir_all(a.at("d")).expect("removed");
    b.wait_gone("d");

    swap.write_all(b"2")
        .and_then(|()| swap.sync_all())
        .expect("written");
    a.wait_for(path, "12");
    b.wait_for(path, "12");
    fs::remove_file(b.at(path)).expect("removed");
    a.wait_gone("d");
    b.wait_gone("d");
}
