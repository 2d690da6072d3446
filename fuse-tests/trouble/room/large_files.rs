//! A large file whose chunks do not fit a second time waits for its writer, and holds nothing else up.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use harness::observers::count_steps;
use harness::{RunningNode, SOON, TestCluster, wait_until};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::mount::{MountFlags, mount_remount};
use testkit::fresh_noise;

use super::{MIB, free_bytes, mount_small_disk, try_purge};

/// Writes the file `big`. Returns it still open, with its content.
type WriteFn = fn(&RunningNode) -> (File, Vec<u8>);

fn commit_start(node: &RunningNode, len: usize) -> Vec<u8> {
    let bytes = fresh_noise(len);
    node.write("big", &bytes);
    node.cli(&["sync"]);
    bytes
}

fn append_by_passthrough(node: &RunningNode) -> (File, Vec<u8>) {
    let start = commit_start(node, 200 << 10);
    let rest = fresh_noise(22 << 20);
    let mut file = File::options()
        .append(true)
        .open(node.at("big"))
        .expect("opened");
    file.write_all(&rest).expect("written");
    (file, [start, rest].concat())
}

fn download_into_reservation(node: &RunningNode) -> (File, Vec<u8>) {
    let bytes = fresh_noise(24 << 20);
    let file = File::create(node.at("big")).expect("created");
    fallocate(&file, FallocateFlags::empty(), 0, 24 * MIB).expect("reserved");
    node.cli(&["sync"]);
    let (first, second) = bytes.split_at(12 << 20);
    file.write_all_at(second, 12 * MIB).expect("written");
    file.write_all_at(first, 0).expect("written");
    (file, bytes)
}

fn edit_by_passthrough(node: &RunningNode) -> (File, Vec<u8>) {
    commit_start(node, 13 << 20);
    let bytes = fresh_noise(13 << 20);
    let file = File::options()
        .read(true)
        .write(true)
        .open(node.at("big"))
        .expect("opened");
    file.write_all_at(&bytes, 0).expect("written");
    (file, bytes)
}

fn append_until_full(node: &RunningNode) -> (File, Vec<u8>) {
    let (mut file, mut bytes) = append_by_passthrough(node);
    let rest = fresh_noise(20 << 20);
    let error = file.write_all(&rest).expect_err("the disk fills up");
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    bytes.extend(rest);
    bytes.truncate(
        file.metadata()
            .expect("a size")
            .len()
            .try_into()
            .expect("a small size"),
    );
    (file, bytes)
}

fn start_with_reserve(lab: &TestCluster) -> RunningNode {
    let disk = mount_small_disk(lab, "a");
    let node = lab.node("a").start();
    node.write("old", "old");
    node.write("key", "secret");
    node.cli(&["sync"]);
    wait_until(SOON, || disk.join("reserve").exists(), || node.log());
    node
}

fn assert_lacks_room(node: &RunningNode) {
    let names_file = |said: &[u8]| {
        String::from_utf8_lossy(said).contains("big is not committed: the disk has no room")
    };
    let output = node.try_cli(&["sync"]);
    assert!(
        !output.status.success() && names_file(&output.stderr),
        "{output:?}"
    );
    let status = || node.try_cli(&["status"]);
    wait_until(
        SOON,
        || names_file(&status().stdout),
        || format!("{:?}", status()),
    );
}

fn assert_big(node: &RunningNode, bytes: &[u8]) {
    assert!(fs::read(node.at("big")).expect("read") == bytes);
}

fn check_wait_and_close(write: WriteFn) {
    let lab = TestCluster::new();
    let a = start_with_reserve(&lab);
    let (file, bytes) = write(&a);
    assert_lacks_room(&a);
    assert!(free_bytes(&a.repo("cell")) > 2 * MIB);

    a.write("note", "text");
    fs::remove_file(a.at("old")).expect("removed");
    assert_eq!(try_purge(&a, "key"), Ok(()));
    let count_passes = || count_steps(&a, "hash") + count_steps(&a, "rehash");
    let passes = count_passes();
    std::thread::sleep(Duration::from_millis(1200));
    assert_eq!(count_passes(), passes);

    drop(file);
    a.wait_committed();
    a.cli(&["sync"]);
    let a = a.kill().start();
    assert_big(&a, &bytes);
    assert!(a.has("note", "text") && !a.at("old").exists());
}

#[needs::fuse]
#[test]
fn an_appended_file_without_room_waits_alone_until_its_close() {
    check_wait_and_close(append_by_passthrough);
}

#[needs::fuse]
#[test]
fn a_reserved_download_without_room_waits_alone_until_its_close() {
    check_wait_and_close(download_into_reservation);
}

#[needs::fuse]
#[test]
fn an_edited_file_without_room_waits_alone_until_its_close() {
    check_wait_and_close(edit_by_passthrough);
}

#[needs::fuse]
#[test]
fn a_file_that_has_taken_the_last_block_is_committed_or_deleted() {
    for is_deleted in [false, true] {
        let lab = TestCluster::new();
        let a = start_with_reserve(&lab);
        let (file, bytes) = append_until_full(&a);
        assert_lacks_room(&a);
        let disk = a.repo("cell");
        if is_deleted {
            fs::remove_file(a.at("big")).expect("removed");
            a.cli(&["sync"]);
        }
        drop(file);
        a.wait_committed();
        a.cli(&["sync"]);
        if !is_deleted {
            assert_big(&a, &bytes);
            assert_eq!(try_purge(&a, "big"), Ok(()));
        }
        wait_until(SOON, || free_bytes(&disk) > 20 * MIB, || a.log());
    }
}

#[needs::fuse]
#[test]
fn a_file_without_room_takes_further_appends_while_it_becomes_a_container() {
    let lab = TestCluster::new();
    let a = start_with_reserve(&lab);
    mount_remount(lab.path("a.state"), MountFlags::empty(), c"size=64m").expect("more room");
    let mut bytes = commit_start(&a, 200 << 10);
    let mut append = |len| {
        let added = fresh_noise(len);
        let mut file = File::options()
            .append(true)
            .open(a.at("big"))
            .expect("opened");
        file.write_all(&added).expect("written");
        bytes.extend(added);
    };
    append(36 << 20);
    for _ in 0..60 {
        std::thread::sleep(Duration::from_millis(20));
        append(100);
    }
    a.wait_committed();
    a.cli(&["sync"]);
    assert_big(&a.kill().start(), &bytes);
}

const WRITERS: [WriteFn; 4] = [
    append_by_passthrough,
    download_into_reservation,
    edit_by_passthrough,
    append_until_full,
];

fn check_next_start(restart: fn(RunningNode, File) -> RunningNode) {
    for write in WRITERS {
        let lab = TestCluster::new();
        let a = start_with_reserve(&lab);
        let (file, bytes) = write(&a);
        assert_lacks_room(&a);
        let a = restart(a, file);
        assert_big(&a, &bytes);
        fs::remove_file(a.at("old")).expect("removed");
        a.cli(&["sync"]);
        assert_big(&a, &bytes);
    }
}

#[needs::fuse]
#[test]
fn a_file_without_room_is_committed_after_a_kill() {
    check_next_start(|node, file| {
        let stopped = node.kill();
        drop(file);
        stopped.start()
    });
}

#[needs::fuse]
#[test]
fn a_file_without_room_is_committed_by_a_stop_after_its_close() {
    check_next_start(|node, file| {
        drop(file);
        node.stop().start()
    });
}

#[needs::fuse]
#[test]
fn a_file_without_room_survives_a_stop_while_it_is_open() {
    check_next_start(|node, file| {
        let stopped = node.stop();
        drop(file);
        stopped.start()
    });
}
