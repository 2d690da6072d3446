//! State directories on disks with coarse times, without writeback, without holes or nearly full.
//!
//! `CELLFS_TEST_COARSE=passthrough::` runs the whole passthrough suite on one-second times.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use harness::{TestCluster, run};

use super::scenario;

/// Mounts a file system of the given type as the state of node `n1`.
fn memory_disk(lab: &TestCluster, kind: &str) -> PathBuf {
    let disk = lab.mount_point("n1.state");
    run(Command::new("mount")
        .args(["-t", kind, "-o", "size=48m", "none"])
        .arg(&disk));
    disk
}

/// Mounts an ext4 whose 128-byte inodes store whole seconds, as the state of node `n1`.
fn coarse_disk(lab: &TestCluster) -> PathBuf {
    let image = lab.path("image");
    let disk = lab.mount_point("n1.state");
    run(Command::new("mkfs.ext4")
        .args(["-q", "-I", "128"])
        .arg(&image)
        .arg("2G"));
    run(Command::new("mount")
        .args(["-o", "loop"])
        .arg(&image)
        .arg(&disk));
    let probe = File::create(disk.join("probe")).and_then(|file| file.metadata());
    assert_eq!(probe.expect("created").mtime_nsec(), 0);
    disk
}

#[needs::fuse]
#[needs::programs("mkfs.ext4")]
#[test]
fn edits_within_one_clock_tick_are_committed() {
    let lab = TestCluster::new();
    coarse_disk(&lab);
    let node = lab.first("n1");
    node.write("db", vec![b'.'; 200_000]);
    node.wait_committed();
    for round in 0..8 {
        let before = node.cell().view;
        let file = File::options().read(true).write(true).open(node.at("db"));
        let file = file.expect("opened");
        file.write_all_at(b"x", round).expect("written");
        file.sync_all().expect("synced");
        drop(file);
        node.wait_committed();
        assert_ne!(node.cell().view, before, "round {round}");
    }
    assert!(node.stop().start().read("db").starts_with("xxxxxxxx."));
}

#[slow]
#[needs::fuse]
#[needs::programs("mkfs.ext4")]
#[test]
fn the_passthrough_suite_passes_with_one_second_times() {
    let lab = TestCluster::with_timeout(Duration::from_secs(1800));
    let filter = std::env::var("CELLFS_TEST_COARSE");
    let output = run(
        Command::new(std::env::current_exe().expect("the test program"))
            .arg(filter.as_deref().unwrap_or("passthrough::names"))
            .arg("--test-threads=1")
            .env("TMPDIR", coarse_disk(&lab)),
    );
    assert!(!output.contains(" 0 passed"), "{output}");
}

#[slow]
#[needs::fuse]
#[test]
fn stores_into_a_mapping_are_committed_on_tmpfs() {
    let lab = TestCluster::new();
    memory_disk(&lab, "tmpfs");
    let node = lab.first("n1");
    node.write("db", vec![b'.'; 200_000]);
    node.wait_committed();
    scenario("store_into_mapping", &[node.dir()]);
    assert!(node.stop().start().read("db").starts_with("final."));
}

#[needs::fuse]
#[test]
fn fallocate_reserves_space_or_fails() {
    let lab = TestCluster::new();
    let disk = memory_disk(&lab, "tmpfs");
    scenario("write_into_reservation", &[lab.first("n1").dir(), &disk]);
}

#[needs::fuse]
#[test]
fn ranges_are_zeroed_on_a_disk_that_cannot_punch_holes() {
    let lab = TestCluster::new();
    memory_disk(&lab, "ramfs");
    scenario("zero_ranges", &[lab.first("n1").dir()]);
}
