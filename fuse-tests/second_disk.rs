//! A node with `--content-dir`: moving to the disk, and running without it.

use std::fs;
use std::io::Write;
use std::process::Command;

use harness::copies::{copy_on_node, wait_for_copy, wait_for_file, where_file};
use harness::observers::wait_for_health;
use harness::tree::{chunk_bytes, disk_use};
use harness::{SOON, TestCluster, run, wait_until};
use testkit::fresh_noise;

#[slow]
#[needs::fuse]
#[test]
fn content_moves_to_the_second_disk_and_is_not_claimed_without_it() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let disk = lab.mount_point("disk");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "none"])
        .arg(&disk));
    let [before, after, meanwhile] = [(); 3].map(|()| fresh_noise(8 << 20));
    nodes[1].write("before", &before);
    let node = nodes
        .remove(1)
        .kill()
        .args(["--content-dir".as_ref(), disk.as_os_str()])
        .start();
    node.write("after", &after);
    node.cli(&["volume", "create", "films"]);
    node.cli(&["sync"]);
    assert!(disk_use(&disk) >= 16 << 20);
    assert_eq!(chunk_bytes(&node), 0);
    assert!(node.cli(&["status"]).contains("CONTENT DISK"));
    wait_for_copy(&nodes[0], "before", &node, true);

    // An empty file system covers the disk, as an empty mount point would stand for it.
    let stopped = node.stop();
    run(Command::new("mount")
        .args(["-t", "tmpfs", "none"])
        .arg(&disk));
    let node = stopped.start();
    wait_for_health(&node, "yellow", &["content-disk-missing"]);
    assert_eq!(
        copy_on_node(&where_file(&node, "before"), &node),
        (false, 0)
    );
    assert!(fs::read(node.at("after")).expect("fetched") == after);
    let scrub = node.try_cli(&["node", "scrub"]);
    assert!(String::from_utf8_lossy(&scrub.stderr).contains("large files were not checked"));
    assert!(!node.try_cli(&["node", "leave"]).status.success());
    let purge = node.try_cli(&["volume", "purge", "--volume", "cell", "before", "--yes"]);
    assert!(!purge.status.success() && node.at("before").exists());
    assert!(
        !node
            .try_cli(&["volume", "remove", "films", "--yes"])
            .status
            .success()
    );
    assert!(!node.cli(&["status"]).contains("was removed"));
    drop(nodes.remove(0).stop());
    node.write("meanwhile", &meanwhile);
    assert_eq!(fs::read_dir(&disk).expect("listed").count(), 0);

    let stopped = node.stop();
    run(Command::new("umount").arg(&disk));
    let node = stopped.start();
    for (path, bytes) in [
        ("before", before),
        ("after", after),
        ("meanwhile", meanwhile),
    ] {
        assert!(fs::read(node.at(path)).expect("read") == bytes, "{path}");
    }
    assert!(disk_use(&disk) >= 24 << 20);
    assert_eq!(
        node.status().content_disk.map(|disk| disk.missing),
        Some(false)
    );
}

#[needs::fuse]
#[test]
fn uncommitted_writes_outlast_the_refused_start_of_an_older_release() {
    let lab = TestCluster::new();
    let disk = lab.dir("disk");
    let bytes = fresh_noise(8 << 20);
    let flag = ["--content-dir".as_ref(), disk.as_os_str()];
    let node = lab.node("n1").args(flag).start();
    let mut file = fs::File::create(node.at("big")).expect("created");
    file.write_all(&bytes).expect("written");
    file.sync_all().expect("synced");
    let overlay = node.state().join("volumes/cell/overlay");
    let killed = node.kill();
    drop(file);
    // An older release gets this far before it finds that it cannot read the journal.
    fs::create_dir(overlay).expect("created");
    assert!(fs::read(killed.start().at("big")).expect("read") == bytes);
}

#[needs::fuse]
#[test]
fn a_new_disk_takes_the_place_of_a_lost_one() {
    let lab = TestCluster::new();
    let first = lab.first("n1");
    let lost = lab.dir("lost");
    let new = lab.dir("new");
    let node = lab
        .node("n2")
        .join(&first.invite(1))
        .args(["--content-dir".as_ref(), lost.as_os_str()])
        .start();
    first.write("file", fresh_noise(8 << 20));
    first.cli(&["sync"]);
    drop(node.stop());
    fs::remove_dir_all(lost).expect("removed");
    let start = || {
        lab.node("n2")
            .args(["--content-dir".as_ref(), new.as_os_str()])
            .start()
    };
    let node = start();
    let warnings = node.status().warnings.concat();
    let name = warnings
        .split(' ')
        .find(|word| word.starts_with("cellfs-") && !word.contains('/'));
    fs::create_dir(new.join(name.expect("the directory to create"))).expect("created");
    drop(node.stop());
    let node = start();
    wait_for_file(&node, "file", 8 << 20);
    wait_until(SOON, || disk_use(&new) >= 8 << 20, || node.cli(&["status"]));
}

#[needs::fuse]
#[test]
fn a_copy_that_fills_the_disk_is_committed_as_far_as_it_was_accepted() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("disk");
    let mount = |options| {
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "none"])
            .arg(&disk))
    };
    let setup = lab
        .node("n1")
        .args(["--content-dir".as_ref(), disk.as_os_str()]);
    mount("ro,size=12m");
    assert!(setup.clone().spawn().try_ready().is_err());
    mount("remount,rw");
    let node = setup.start();
    assert!(node.log().contains("--content-dir: cannot write to"));
    assert!(fs::write(node.at("big"), fresh_noise(14 << 20)).is_err());
    node.cli(&["sync"]);
    assert!(disk_use(&disk) > 1 << 20);
    let big = node.at("big");
    node.cli(&["volume", "purge", big.to_str().expect("text"), "--yes"]);
    wait_until(
        SOON,
        || node.try_cli(&["sync"]).status.success() && disk_use(&disk) < 1 << 20,
        || node.cli(&["status"]),
    );
}

#[needs::fuse]
#[test]
fn a_small_disk_changes_nothing_and_a_backup_is_exported_with_the_copy_of_its_disk() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("disk");
    let mount = |options| {
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "none"])
            .arg(&disk))
    };
    let film = fresh_noise(5 << 20);
    let node = lab.first("n1");
    node.write("film", &film);
    let plain = node.stop();
    let with_disk = plain
        .clone()
        .args(["--content-dir".as_ref(), disk.as_os_str()]);
    mount("size=3m");
    assert!(with_disk.clone().spawn().try_ready().is_err());
    let node = plain.start();
    assert!(node.log().contains("has only") && node.status().content_disk.is_none());
    node.stop();

    mount("remount,size=30m");
    let state = with_disk.start().stop().state;
    let copy = lab.path("copy");
    harness::tree::copy(&disk, &copy);
    run(Command::new("umount").arg(&disk));
    let export = |name: &str, flags: &[&str]| {
        let dir = lab.path(name).display().to_string();
        harness::cellfs(&state, &[&["volume", "export", &dir], flags].concat())
    };
    let incomplete = export("incomplete", &[]);
    assert!(!incomplete.status.success());
    assert!(String::from_utf8_lossy(&incomplete.stderr).contains("--content-dir"));
    assert!(
        export("whole", &["--content-dir", &copy.display().to_string()])
            .status
            .success()
    );
    assert!(fs::read(lab.path("whole/film")).expect("exported") == film);
}
