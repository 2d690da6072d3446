//! A node with `--content-dir`: moving to the disk, and running without it.

use std::fs;
use std::process::Command;

use testkit::fresh_noise;

use crate::harness::copies::{copy_on_node, wait_for_copy, where_file};
use crate::harness::observers::wait_for_health;
use crate::harness::tree::{chunk_bytes, disk_use};
use crate::harness::{TestCluster, run};

#[needs::fuse]
#[test]
fn content_moves_to_the_second_disk_and_is_not_claimed_without_it() {
    let lab = TestCluster::new();
    let (mut nodes, disk) = (lab.cell(2), lab.mount_point("disk"));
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
    assert!(!node.try_cli(&["node", "leave"]).status.success());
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
    assert_eq!(node.status().content_disk.map(|it| it.missing), Some(false));
}
