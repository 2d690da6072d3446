//! A number of copies on real nodes: sharing, healing, draining, objects, volumes and repairs.

mod old_versions;

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};

use cellfs_cell::objects::commands::ObjectPage;
use cellfs_content::reports::{LayoutEntry, LayoutReport, SlotReport};
use harness::copies::{LONG, keepers, wait_for_same, where_file};
use harness::{RunningNode, TestCluster, wait_until};
use rustix::fs::{XattrFlags, setxattr};
use testkit::fresh_noise;

const LEN: usize = 20_000;

fn json<T: serde::de::DeserializeOwned>(node: &RunningNode, args: &[&str]) -> T {
    serde_json::from_str(&node.cli(&[args, &["--json"]].concat())).expect("JSON")
}

#[track_caller]
fn refused(node: &RunningNode, args: &[&str], cause: &str) {
    let output = node.try_cli(args);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains(cause),
        "{args:?}: {said}"
    );
}

fn entry<'a>(report: &'a LayoutReport, name: &str) -> &'a LayoutEntry {
    report
        .nodes
        .iter()
        .find(|node| node.name == name)
        .expect("a member")
}

/// Waits until nothing moves, and the nodes hold `copies` copies in all.
#[track_caller]
fn settle(node: &RunningNode, copies: u64) -> LayoutReport {
    let is_settled = || {
        let report: LayoutReport = json(node, &["copies", "layout"]);
        let held = report
            .nodes
            .iter()
            .filter(|node| node.connected)
            .filter_map(|node| node.held);
        held.map(|held| held.files).sum::<u64>() == copies
            && report.status.moving.files + report.status.under.files == 0
    };
    wait_until(LONG, is_settled, || node.cli(&["copies", "layout"]));
    json(node, &["copies", "layout"])
}

/// Makes files named `*.bin` large at any size, and writes some.
fn write_files(node: &RunningNode, attributes: &str, count: usize) -> Vec<(String, Vec<u8>)> {
    node.write(".gitattributes", format!("*.bin large=1K\n{attributes}"));
    node.wait_committed();
    let files: Vec<_> = (0..count)
        .map(|n| (format!("{n}.bin"), fresh_noise(LEN)))
        .collect();
    files
        .iter()
        .for_each(|(path, bytes)| node.write(path, bytes));
    node.wait_committed();
    files
}

#[slow]
#[needs::fuse]
#[test]
fn copies_follow_nodes_that_join_die_and_leave() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(3);
    let files = write_files(&nodes[0], "", 24);
    nodes[0].cli(&["sync", "--timeout", "90s", "--volume", "cell"]);
    let plan: LayoutReport = json(&nodes[0], &["copies", "2", "--dry-run"]);
    assert_eq!(
        (plan.status.surplus.files, plan.status.moving.files),
        (24, 0)
    );
    assert_eq!(nodes[0].status().copies, None, "a plan changes nothing");
    nodes[0].cli(&["copies", "2", "--heal-after", "1h"]);
    let before = settle(&nodes[1], 48);

    let new = lab.node("new").join(&nodes[0].invite(1)).start();
    wait_until(
        LONG,
        || {
            nodes[1]
                .cli(&["copies", "layout"])
                .matches("active")
                .count()
                == 4
        },
        || nodes[1].cli(&["copies", "layout"]),
    );
    nodes.push(new);
    let after = settle(&nodes[1], 48);
    assert!(entry(&after, "new").share.files > 0);
    assert!(
        before
            .nodes
            .iter()
            .all(|node| entry(&after, &node.name).share.files <= node.share.files)
    );

    drop(nodes.pop().expect("four").stop());
    wait_until(
        LONG,
        || {
            nodes[0]
                .cli(&["status"])
                .contains("its copies are made anew in")
        },
        || nodes[0].cli(&["status"]),
    );
    let away: LayoutReport = json(&nodes[0], &["copies", "layout"]);
    assert_eq!(
        (away.status.under, away.status.moving.files),
        (entry(&after, "new").share, 0)
    );
    nodes[0].cli(&["copies", "--heal-after", "1s"]);
    settle(&nodes[0], 48);
    for (path, _) in &files[..4] {
        assert_eq!(keepers(&nodes, path, LEN), 2, "{path}");
    }

    nodes.pop().expect("three").cli(&["node", "leave"]);
    for (path, bytes) in &files {
        assert_eq!(keepers(&nodes, path, LEN), 2, "{path}");
        wait_for_same(&nodes, path, bytes);
    }
    refused(&nodes[1], &["node", "leave"], "too few nodes remain");
}

#[slow]
#[needs::fuse]
#[test]
fn a_lost_owner_blocks_no_level_and_brings_no_deleted_object_back() {
    let lab = TestCluster::new();
    let [a, b, c]: [_; 3] = lab.cell(3).try_into().expect("three");
    a.cli(&["copies", "2", "--heal-after", "1h"]);
    let source = lab.path("object");
    fs::write(&source, fresh_noise(LEN)).expect("written");
    let id = a.cli(&[
        "object",
        "add",
        source.to_str().expect("UTF-8"),
        "--level",
        "2",
    ]);
    let id = id.trim();
    let owners = json::<SlotReport>(&a, &["info", id]).owners;
    let (absent, b) = if owners.iter().any(|owner| owner.node == b.id) {
        (b.stop(), c)
    } else {
        (c.stop(), b)
    };
    write_files(&a, "", 24);
    std::thread::scope(|scope| {
        let sync = scope.spawn(|| {
            a.cli(&[
                "sync",
                "--level",
                "2",
                "--timeout",
                "90s",
                "--volume",
                "cell",
            ])
        });
        refused(
            &a,
            &[
                "sync",
                "--level",
                "2",
                "--timeout",
                "2s",
                "--volume",
                "cell",
            ],
            "of 2 nodes",
        );
        b.cli(&["copies", "--heal-after", "1s"]);
        sync.join().expect("reached");
    });
    settle(&a, 50);

    // An owner that was away does not bring a deleted object back.
    a.cli(&["object", "rm", id]);
    let returned = absent.start();
    wait_until(
        LONG,
        || {
            json::<ObjectPage>(&returned, &["object", "list"])
                .objects
                .is_empty()
        },
        || returned.log(),
    );
    settle(&returned, 48);
    refused(&a, &["object", "get", id, "-"], "was deleted");
}

#[needs::fuse]
#[test]
fn rules_full_disks_and_objects_decide_the_owners() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    for (name, args) in [
        ("full", ["--disk-reserve", "9000T"]),
        ("none", ["--keep", "none"]),
    ] {
        nodes.push(lab.node(name).join(&nodes[0].invite(1)).args(args).start());
    }
    let thin = &nodes[3];
    nodes[0].cli(&["copies", "1"]);
    wait_until(
        LONG,
        || {
            thin.cli(&["copies", "layout"])
                .contains("full is under its disk reserve")
        },
        || thin.cli(&["copies", "layout"]),
    );
    let files = write_files(thin, "0.bin copies=2\n", 8);
    let set_copies = |value: &[u8]| {
        setxattr(
            thin.at("1.bin"),
            "user.cellfs.copies",
            value,
            XattrFlags::empty(),
        )
    };
    assert_eq!(set_copies(b"0"), Err(rustix::io::Errno::INVAL));
    set_copies(b"2").expect("a valid number");
    let report = settle(thin, 10);
    for name in ["full", "none"] {
        assert_eq!(entry(&report, name).held.map(|held| held.files), Some(0));
    }
    for ((path, bytes), copies) in files.iter().zip([2, 2, 1]) {
        wait_for_same(&nodes, path, bytes);
        assert_eq!(keepers(&nodes, path, LEN), copies, "{path}");
    }
    let file = where_file(thin, "2.bin");
    let by_id: SlotReport = json(&nodes[2], &["info", &file.id.to_string()]);
    assert_eq!(
        file.placement
            .map(|slot| (slot.slot, slot.owners[0].node.clone())),
        Some((by_id.slot, by_id.owners[0].node.clone()))
    );

    nodes[0].cli(&["copies", "2"]);
    let source = lab.path("object");
    fs::write(&source, fresh_noise(LEN)).expect("written");
    let id = thin.cli(&[
        "object",
        "add",
        source.to_str().expect("UTF-8"),
        "--level",
        "2",
        "--timeout",
        "90s",
    ]);
    let id = id.trim();
    for node in &nodes[..2] {
        assert_eq!(
            json::<serde_json::Value>(node, &["object", "stat", id])["length_here"],
            LEN
        );
    }
    settle(thin, 18);
    let listed = |node| json::<ObjectPage>(node, &["object", "list"]).objects.len();
    assert!(nodes.iter().all(|node| listed(node) == 1));
    nodes[2].cli(&["object", "rm", id]);
    assert!(nodes.iter().all(|node| listed(node) == 0));
    refused(&nodes[0], &["object", "get", id, "-"], "was deleted");
}

#[needs::fuse]
#[test]
fn a_volume_stays_on_its_hosts_until_a_guest_mounts_it() {
    let lab = TestCluster::new();
    let [host, other]: [_; 2] = lab.cell(2).try_into().expect("two");
    host.cli(&["node", "tags", "--set", "archive"]);
    host.cli(&[
        "volume",
        "create",
        "media",
        "--nodes",
        "tag:archive",
        "--private",
    ]);
    let [at_host, at_guest] = ["at-host", "at-guest"].map(|name| lab.mount_point(name));
    let mount = |dir: &std::path::Path| {
        ["mount", dir.to_str().expect("UTF-8"), "--volume", "media"].map(str::to_owned)
    };
    let on_host = mount(&at_host);
    let on_guest = mount(&at_guest);
    host.cli(&on_host.each_ref().map(String::as_str));
    let film = fresh_noise(5 << 20);
    fs::write(at_host.join("film"), &film).expect("written");
    assert!(
        host.cli(&["sync", "--volume", "media"])
            .contains("durable on 1 of 1")
    );
    host.write("later", "x");
    other.wait_for("later", "x");
    refused(
        &other,
        &on_guest.each_ref().map(String::as_str),
        "may be mounted only on these nodes: n1",
    );
    assert!(!other.state().join("volumes/media").exists());

    host.cli(&["volume", "create", "media", "--nodes", "tag:archive"]);
    other.cli(&on_guest.each_ref().map(String::as_str));
    wait_until(
        LONG,
        || fs::read(at_guest.join("film")).is_ok_and(|bytes| bytes == film),
        || other.log(),
    );
    assert!(
        other
            .cli(&["info", "film", "--volume", "media"])
            .contains("does not host the volume")
    );
}

#[slow]
#[needs::fuse]
#[test]
fn a_damaged_small_file_is_repaired_while_it_is_read() {
    let lab = TestCluster::new();
    let [a, b]: [_; 2] = lab.cell(2).try_into().expect("two");
    let bytes = fresh_noise(1 << 20);
    a.write("small", &bytes);
    a.cli(&["sync", "--timeout", "90s", "--volume", "cell"]);
    let packs = b.repo("cell").join("objects/pack");
    let damage = || {
        let paths = fs::read_dir(&packs)
            .expect("listed")
            .map(|entry| entry.expect("an entry").path());
        let largest = paths
            .max_by_key(|path| path.metadata().expect("there").len())
            .expect("a pack");
        fs::set_permissions(&largest, fs::Permissions::from_mode(0o600)).expect("writable");
        let pack = fs::File::options()
            .write(true)
            .open(largest)
            .expect("opened");
        pack.write_all_at(b"a bad sector", 500_000)
            .expect("written");
    };
    b.cli(&["node", "gc"]);
    damage();
    assert!(fs::read(b.at("small")).expect("read") == bytes);
    assert!(
        b.cli(&["status"])
            .contains("found and repaired 1 damaged pack")
    );

    damage();
    let a = a.stop();
    let unrepaired = b.try_cli(&["node", "scrub"]);
    assert_eq!(unrepaired.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&unrepaired.stdout).contains("1 found, 0 repaired"));
    assert!(b.cli(&["status"]).contains("cannot repair 1 damaged pack"));
    let _a = a.start();
    wait_until(
        LONG,
        || {
            String::from_utf8_lossy(&b.try_cli(&["node", "scrub"]).stdout)
                .contains("1 found, 1 repaired")
        },
        || b.log(),
    );
    harness::run(
        std::process::Command::new("git")
            .arg("-C")
            .arg(b.repo("cell"))
            .args(["fsck", "--strict"]),
    );
}
