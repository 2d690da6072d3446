//! Tests of `--checkout`, which keeps the volumes as plain files.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use testkit::noise;

use crate::harness::{SOON, TestCluster, git, wait_until};

fn wait_for(path: &Path, bytes: &[u8]) {
    let has_bytes = || fs::read(path).is_ok_and(|read| read == bytes);
    wait_until(SOON, has_bytes, || {
        format!("{} is outdated", path.display())
    });
}

#[needs::fuse]
#[test]
fn a_checkout_follows_the_cell_and_rewrites_only_what_has_changed() {
    let lab = TestCluster::new();
    let writer = lab.first("n1");
    let out = lab.path("out");
    let flags = [
        "--keep".as_ref(),
        "none".as_ref(),
        "--checkout".as_ref(),
        out.as_os_str(),
    ];
    let node = lab
        .node("n2")
        .serve()
        .args(flags)
        .join(&writer.invite(1))
        .start();
    let top = out.join("cell");
    let large = [noise(1, 6 << 20), noise(2, 6 << 20)];
    fs::create_dir(writer.at("dir")).expect("made");
    for (path, bytes) in [
        ("dir/large", &large[0][..]),
        ("edited", &large[0]),
        ("dir/kept", b"kept"),
        ("gone", b"gone"),
    ] {
        writer.write(path, bytes);
        wait_for(&top.join(path), bytes);
    }
    let clone = git::init(lab.path("clone"));
    fs::write(clone.join("pushed"), "pushed").expect("written");
    git::commit_all(&clone, "first");
    git::git(&clone, &["push", "-q", &writer.url("new"), "main"]);
    wait_for(&out.join("new/pushed"), b"pushed");

    // An open file keeps its inode from being used again.
    let before = ["dir/large", "dir/kept", "edited"]
        .map(|name| fs::File::open(top.join(name)).expect("open"));
    let node = node.kill();
    writer.write("edited", &large[1]);
    fs::set_permissions(writer.at("dir/kept"), fs::Permissions::from_mode(0o750)).expect("changed");
    fs::remove_file(writer.at("gone")).expect("removed");
    writer.write("last", "last");
    let node = node.start();
    wait_for(&top.join("edited"), &large[1]);
    wait_for(&top.join("last"), b"last");
    let metadata = before
        .each_ref()
        .map(|file| file.metadata().expect("attributes"));
    assert_eq!(metadata.each_ref().map(MetadataExt::nlink), [1, 1, 0]);
    assert_eq!(
        metadata.each_ref().map(|metadata| metadata.mode() & 0o777),
        [0o444, 0o550, 0o444]
    );
    assert!(!top.join("gone").exists());

    writer.cli(&["purge", "dir/large", "--yes"]);
    wait_until(
        SOON,
        || !top.join("dir/large").exists(),
        || "purged content stays".into(),
    );
    assert_eq!(node.status().warnings, [""; 0]);
}

#[needs::fuse]
#[test]
fn a_full_disk_is_reported_and_leaves_the_old_file() {
    let lab = TestCluster::new();
    let out = lab.mount_point("out");
    let mount = |options: &str| {
        let mut mount = std::process::Command::new("mount");
        crate::harness::run(mount.args(["-t", "tmpfs", "-o", options, "none"]).arg(&out))
    };
    mount("size=2M");
    let node = lab
        .node("n1")
        .args(["--checkout".as_ref(), out.as_os_str()])
        .start();
    node.write("file", "old");
    wait_for(&out.join("cell/file"), b"old");
    let large = noise(1, 5 << 20);
    node.write("file", &large);
    let check =
        || String::from_utf8_lossy(&node.try_cli(&["status", "--check"]).stdout).into_owned();
    wait_until(
        SOON,
        || check().contains("outdated at cell/file: No space"),
        check,
    );
    assert_eq!(fs::read(out.join("cell/file")).expect("read"), b"old");
    mount("remount,size=20M");
    wait_for(&out.join("cell/file"), &large);
    wait_until(
        SOON,
        || node.try_cli(&["status", "--check"]).status.success(),
        check,
    );
}

#[needs::fuse]
#[test]
fn a_log_waits_for_its_database() {
    let lab = TestCluster::new();
    let writer = lab.first("n1");
    let out = lab.path("out");
    let flags = ["--checkout".as_ref(), out.as_os_str()];
    let setup = lab.node("n2").serve().args(flags);
    let _node = setup.join(&writer.invite(1)).start();
    let top = out.join("cell");
    let write_version = |number: u8| {
        writer.write("db", noise(number.into(), 6 << 20));
        writer.cli(&["sync", "--level", "1"]);
        writer.write("db-wal", [number]);
        writer.write("later", [number]);
        wait_for(&top.join("later"), &[number]);
    };
    write_version(1);
    wait_for(&top.join("db-wal"), &[1]);

    writer.cli(&["node", "rate", "--upload", "50K", "--limit-local"]);
    write_version(2);
    assert_eq!(fs::read(top.join("db-wal")).expect("read"), [1]);
    writer.cli(&["node", "rate", "--upload", "none"]);
    wait_for(&top.join("db-wal"), &[2]);
    assert!(fs::read(top.join("db")).expect("read") == noise(2, 6 << 20));
}
