//! A node that runs out of room: it commits what it has accepted, leaves a reserve, and lets a purge free the disk.

mod gateways;
mod large_files;

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use harness::observers::{fetch_route, url_token_header};
use harness::{RunningNode, SOON, TestCluster, git, wait_until};
use rustix::mount::{MountFlags, mount, mount_remount};
use testkit::fresh_noise;

use super::{assert_contents, free_and_total_bytes, write_durably};

const MIB: u64 = 1 << 20;
const PHOTO_BYTES: usize = 800 << 10;

/// Gives the node with this name a disk of 40 MiB.
fn mount_small_disk(lab: &TestCluster, name: &str) -> PathBuf {
    let disk = lab.mount_point(&format!("{name}.state"));
    mount("none", &disk, "tmpfs", MountFlags::empty(), c"size=40m").expect("a small disk");
    disk
}

fn free_bytes(disk: &Path) -> u64 {
    free_and_total_bytes(disk).0
}

/// Takes the last block of a disk, once the node holds its room back.
fn fill_from_outside(disk: &Path) {
    let has_reserve = || disk.join("reserve").exists();
    wait_until(SOON, has_reserve, || "no room is held back".to_owned());
    fs::write(disk.join("filler"), vec![1; 40 << 20]).expect_err("the disk is full");
}

fn make_photos(prefix: &str, count: usize) -> Vec<(String, Vec<u8>)> {
    Vec::from_iter((0..count).map(|n| (format!("{prefix}{n}.jpg"), fresh_noise(PHOTO_BYTES))))
}

fn write_all(node: &RunningNode, files: &[(String, Vec<u8>)]) {
    for (name, bytes) in files {
        node.write(name, bytes);
    }
}

/// Runs a purge, and returns what it has said on failure.
fn try_purge(node: &RunningNode, path: &str) -> Result<(), String> {
    let output = node.try_cli(&["volume", "purge", "--volume", "cell", path, "--yes"]);
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).into_owned())
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_node_restarts_on_a_disk_that_another_program_has_filled() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "n1");
    let node = lab.first("n1");
    node.write("note", "kept");
    node.cli(&["sync"]);
    fill_from_outside(&disk);
    node.cli(&["node", "restart"]);
    assert_eq!(node.read("note"), "kept");
}

#[needs::fuse]
#[test]
fn a_purge_frees_a_large_file_before_a_repack_that_needs_its_room() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    let scans = make_photos("scan", 5);
    write_all(&a, &scans);
    a.write("film", fresh_noise(10 << 20));
    a.cli(&["sync"]);
    // The film's pointer now shares a pack with the scans.
    a.cli(&["node", "gc"]);
    let a = a.stop().start();
    fill_from_outside(&disk);

    assert_eq!(try_purge(&a, "film"), Ok(()));
    assert!(free_bytes(&disk) > 9 * MIB);
    assert_contents(&a, &scans, "after the purge");
    git::fsck(&a.repo("cell"));
}

#[needs::fuse]
#[test]
fn a_repack_that_waits_for_room_says_how_much_and_other_files_are_served() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    write_all(&a, &make_photos("scan", 6));
    a.write("key", "secret");
    a.write("other", "text");
    a.cli(&["sync"]);
    a.cli(&["node", "gc"]);
    let a = a.stop().start();
    let token = url_token_header(&a, &[]);
    fill_from_outside(&disk);

    let said = try_purge(&a, "key").expect_err("the purge is not done");
    assert!(said.contains("MiB more free space"), "{said}");
    let read = |route| fetch_route(&a, route, &["-H", &token]);
    assert_eq!(read("/v1/files/cell/other"), (200, "text".to_owned()));
    assert_eq!(read("/v1/files/cell/key").0, 404);
    assert_eq!(read("/v1/files/cell/key?at=1s").0, 503);
    let said = String::from_utf8_lossy(&a.try_cli(&["status"]).stdout).into_owned();
    assert!(said.contains("MiB more free space"), "{said}");

    fs::remove_file(disk.join("filler")).expect("removed");
    a.cli(&["node", "gc"]);
    assert!(a.cli(&["volume", "purge"]).contains("done"));
}

#[needs::fuse]
#[test]
fn a_purge_frees_photos_whose_pack_of_chunks_does_not_fit_twice() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    a.cli(&["volume", "convert", "--media"]);
    fs::create_dir(a.at("mistake")).expect("created");
    let kept = make_photos("photo", 15);
    write_all(&a, &kept[..8]);
    write_all(&a, &make_photos("mistake/", 5));
    write_all(&a, &kept[8..]);
    a.cli(&["sync"]);
    let a = a.stop().start();
    fill_from_outside(&disk);

    let said = try_purge(&a, "mistake");
    assert!(free_bytes(&disk) > 5 * MIB, "{said:?}");
    let a = a.kill().start();
    assert_contents(&a, &kept, "around the holes");
    fs::remove_file(disk.join("filler")).expect("removed");
    a.cli(&["node", "gc"]);
    assert!(a.cli(&["volume", "purge"]).contains("done"));
    assert_contents(&a, &kept, "after the compaction");
}

/// Asserts that `status` and `sync` name the full disk of the node `b`.
fn assert_told_of_full_peer(node: &RunningNode) {
    let status = || node.cli(&["status"]);
    wait_until(
        SOON,
        || status().starts_with("Waiting for room on b"),
        status,
    );
    let sync = || {
        let output = node.try_cli(&["sync", "--level", "all", "--timeout", "3s"]);
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    wait_until(SOON, || sync().contains("its disk is full"), sync);
}

#[needs::fuse]
#[test]
fn downloads_leave_the_reserve_to_readers_and_small_commits() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "b");
    let a = lab.first("a");
    let setup = lab.node("b").args(["--disk-reserve", "25M"]);
    let b = setup.join(&a.invite(1)).start();
    let film = fresh_noise(20 << 20);
    a.write("film", &film);
    let is_stalled = || b.cli(&["status"]).contains("--disk-reserve");
    wait_until(SOON, is_stalled, || b.cli(&["status"]));
    assert!(free_bytes(&disk) > 22 * MIB, "{}", free_bytes(&disk));
    assert_told_of_full_peer(&a);

    a.write("note", "later");
    b.wait_for("note", "later");
    assert!(fs::read(b.at("film")).expect("a reader may use the reserve") == film);
}

#[needs::fuse]
#[test]
fn commits_leave_the_reserve_unless_they_bring_a_purge() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "b");
    let a = lab.first("a");
    let setup = lab.node("b").args(["--disk-reserve", "30M"]);
    let b = setup.join(&a.invite(1)).start();
    a.write("key", "secret");
    b.wait_for("key", "secret");
    let photos = make_photos("photo", 14);
    write_all(&a, &photos);
    let is_refused = || b.cli(&["status"]).contains("beyond its reserve");
    wait_until(SOON, is_refused, || b.cli(&["status"]));
    assert!(free_bytes(&disk) > 20 * MIB, "{}", free_bytes(&disk));
    assert_told_of_full_peer(&a);

    let _the_other_node_may_be_late = try_purge(&a, "key");
    b.wait_gone("key");
    assert_contents(&b, &photos, "after the purge");
}

/// Writes photos until one is refused, and returns those that were taken.
fn write_until_full(node: &RunningNode) -> Vec<(String, Vec<u8>)> {
    let mut taken = Vec::new();
    for (name, bytes) in make_photos("photo", 60) {
        match fs::write(node.at(&name), &bytes) {
            Ok(()) => taken.push((name, bytes)),
            Err(error) if error.kind() == ErrorKind::StorageFull => return taken,
            Err(error) => panic!("{name}: {error}"),
        }
    }
    panic!("the disk never fills up");
}

#[needs::fuse]
#[test]
fn every_accepted_write_is_committed_when_the_folder_fills_the_disk() {
    for is_media in [false, true] {
        let lab = TestCluster::new();
        mount_small_disk(&lab, "a");
        let a = lab.node("a").start();
        if is_media {
            a.cli(&["volume", "convert", "--media"]);
        }
        let taken = write_until_full(&a);
        assert!(taken.len() > 35, "only {} photos fit", taken.len());
        a.cli(&["sync"]);

        let a = a.kill().start();
        fs::remove_file(a.at(&taken[0].0)).expect("a deletion needs no room from outside");
        a.cli(&["sync"]);
        assert_contents(&a, &taken[1..], "after a kill");
    }
}

#[needs::fuse]
#[test]
fn a_recovery_stores_more_photos_than_the_disk_has_room_for() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let node = lab.node("a").start();
    node.cli(&["volume", "convert", "--media"]);
    node.write("old", "old");
    node.wait_committed();

    // The commits fail while the directory for packs of chunks is missing.
    let packs = node.repo("cell").with_file_name("chunks").join("packs");
    let moved_packs = disk.join("moved");
    fs::rename(&packs, &moved_packs).expect("moved");
    let photos = make_photos("photo", 12);
    for (name, bytes) in &photos {
        write_durably(&node.at(name), bytes).expect("there is room");
    }
    fill_from_outside(&disk);
    let setup = node.kill();
    fs::rename(&moved_packs, &packs).expect("moved back");

    let node = setup.start();
    assert_contents(&node, &photos, "after the start");
    fs::remove_file(node.at("old")).expect("the reserve is enough");
    node.cli(&["sync"]);
    assert_contents(&node, &photos, "after the deletion");
    mount_remount(&disk, MountFlags::empty(), c"size=80m").expect("more room");
    let node = node.kill().start();
    assert_contents(&node, &photos, "after another kill");
    assert!(!node.at("old").exists());
    git::fsck(&node.repo("cell"));
}

/// Lets commits fail until [`unblock_commits`] gets the returned path.
fn block_commits(node: &RunningNode) -> PathBuf {
    let incoming = node.repo("cell").join("incoming");
    fs::remove_dir_all(&incoming).expect("removed");
    fs::write(&incoming, "").expect("written");
    node.write("first", fresh_noise(300 << 10));
    let has_failed = || node.log().contains("commit failed");
    wait_until(SOON, has_failed, || node.log());
    incoming
}

fn unblock_commits(incoming: &Path) {
    fs::remove_file(incoming).expect("removed");
    fs::create_dir(incoming).expect("created");
}

/// Lets commits fail while `write` runs, and fills the disk before they can go on.
fn pile_up_writes(node: &RunningNode, disk: &Path, write: impl FnOnce()) {
    let incoming = block_commits(node);
    write();
    fill_from_outside(disk);
    unblock_commits(&incoming);
}

#[needs::fuse]
#[test]
fn a_recovery_has_room_for_the_small_files_that_the_folder_has_accepted() {
    // One more byte for an old file takes no room in the journal, but all of the file in the commit.
    for (old_len, added_len) in [(0, 100 << 10), (100 << 10, 1)] {
        let lab = TestCluster::new();
        mount_small_disk(&lab, "a");
        let a = lab.node("a").start();
        let mut files = Vec::from_iter((0..250).map(|n| (format!("f{n}"), fresh_noise(old_len))));
        write_all(&a, &files);
        a.cli(&["sync"]);
        let a = a.stop().start();
        let incoming = block_commits(&a);
        let taken = files.iter_mut().position(|(name, bytes)| {
            let added = fresh_noise(added_len);
            let file = fs::File::options().append(true).open(a.at(name));
            let written = file.and_then(|mut file| file.write_all(&added));
            written.map(|()| bytes.extend(added)).is_err()
        });
        assert!(taken > Some(25), "{taken:?}");
        let stopped = a.kill();
        unblock_commits(&incoming);

        let a = stopped.start();
        fs::remove_file(a.at("first")).expect("removed");
        a.cli(&["sync"]);
        assert_contents(&a, &files, "after a kill");
    }
}

#[needs::fuse]
#[test]
fn files_just_below_the_large_ones_keep_room_for_their_copies() {
    let lab = TestCluster::new();
    mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    let is_refused =
        |n: &u32| fs::write(a.at(format!("scan{n}")), fresh_noise(4000 << 10)).is_err();
    assert!((0..12).find(is_refused) > Some(5));
    a.cli(&["sync"]);
    fs::remove_file(a.at("scan0")).expect("removed");
    a.cli(&["sync"]);
}

#[needs::fuse]
#[test]
fn writes_are_committed_in_parts_when_another_program_has_filled_the_disk() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.first("a");
    let b = lab.node("b").join(&a.invite(1)).start();
    let photos = make_photos("photo", 12);
    pile_up_writes(&a, &disk, || write_all(&a, &photos));

    a.cli(&["sync"]);
    assert_contents(&b, &photos, "on the other node");
}

#[needs::fuse]
#[test]
fn a_change_without_room_is_named_and_lets_a_purge_free_its_room() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    a.write("image", fresh_noise(5 << 20));
    a.write("film", fresh_noise(10 << 20));
    a.cli(&["sync"]);
    let a = a.stop().start();
    let changed = fresh_noise(5 << 20);
    // A closed file would need no room.
    let image = fs::File::options().write(true).open(a.at("image"));
    let mut image = image.expect("opened");
    pile_up_writes(&a, &disk, || image.write_all(&changed).expect("written"));

    let output = a.try_cli(&["sync"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        said.contains("image") && said.contains("no room"),
        "{output:?}"
    );
    let _the_prune_may_wait_for_the_change = try_purge(&a, "film");
    a.cli(&["sync"]);
    drop(image);
    let a = a.kill().start();
    assert!(fs::read(a.at("image")).expect("read") == changed);
}

#[needs::fuse]
#[test]
fn sync_on_a_full_disk_leaves_mapped_stores_to_their_program() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    a.write("data", "......");
    a.cli(&["sync"]);
    let mut program = crate::passthrough::FileProcess::with(&a.at("data"), "both");
    program.run("map m f");
    fill_from_outside(&disk);
    program.run("store m 0 STORED");
    let said = String::from_utf8_lossy(&a.try_cli(&["sync"]).stderr).into_owned();
    assert!(said.contains("a program has data open"), "{said}");
    assert_eq!(a.read("data"), "STORED");
}

#[needs::fuse]
#[test]
fn sync_fails_once_for_mapped_stores_that_a_full_disk_has_refused() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    a.write("data", "......");
    a.cli(&["sync"]);
    let mut program = crate::passthrough::FileProcess::with(&a.at("data"), "both");
    program.run("map m f");
    program.run("store m 0 STORED");
    fill_from_outside(&disk);
    let refuses_writes = || fs::write(a.at("probe"), "").is_err();
    wait_until(SOON, refuses_writes, || "the disk has room".to_owned());
    drop(program);

    let is_named = || a.status().warnings.concat().contains("mapped files: data");
    wait_until(SOON, is_named, || "no warning".to_owned());
    fs::remove_file(disk.join("filler")).expect("removed");
    a.write("other", "text");
    a.cli(&["sync", &a.at("other").to_string_lossy()]);
    let said = String::from_utf8_lossy(&a.try_cli(&["sync"]).stderr).into_owned();
    assert!(said.contains("mapped files: data"), "{said}");
    a.cli(&["sync"]);
    assert!(!is_named());
}

#[needs::fuse]
#[test]
fn a_file_that_is_reserved_piece_by_piece_leaves_room_for_commits() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    let file = fs::File::create(a.at("image")).expect("created");
    let mode = rustix::fs::FallocateFlags::empty();
    let piece = MIB / 4;
    let mut offsets = (0..160).map(|n| n * piece);
    assert!(offsets.any(|at| rustix::fs::fallocate(&file, mode, at, piece).is_err()));
    assert!(free_bytes(&disk) >= piece);
    drop(file);
    a.cli(&["sync"]);
}

#[slow]
#[needs::fuse]
#[test]
fn the_deletion_of_many_files_is_committed_on_a_full_disk() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    fs::create_dir(a.at("many")).expect("created");
    for n in 0..12_000 {
        a.write(&format!("many/{n}"), "text");
    }
    a.cli(&["sync"]);
    fill_from_outside(&disk);
    fs::remove_dir_all(a.at("many")).expect("removed");
    a.cli(&["sync"]);
}

#[needs::fuse]
#[test]
fn a_program_that_deletes_for_ever_holds_up_no_commit_on_a_nearly_full_disk() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.first("a");
    let b = lab.node("b").join(&a.invite(1)).start();
    let has_reserve = || disk.join("reserve").exists();
    wait_until(SOON, has_reserve, || "no room is held back".to_owned());
    let filler = usize::try_from(free_bytes(&disk) - 3 * MIB).expect("a small disk");
    fs::write(disk.join("filler"), vec![1; filler]).expect("written");

    let replace_lock = || {
        a.write("lock", "");
        fs::remove_file(a.at("lock")).expect("removed");
    };
    // The first letter could share a commit that began before the first deletion.
    for letter in ["first", "second", "third"] {
        replace_lock();
        a.write(letter, "text");
        let has_arrived = || {
            replace_lock();
            b.at(letter).exists()
        };
        wait_until(SOON, has_arrived, || format!("the {letter} letter stays"));
    }
}

#[needs::fuse]
#[test]
fn the_bytes_of_a_refused_write_leave_the_folder() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "a");
    let a = lab.node("a").start();
    let old = vec![b'o'; 40_000];
    a.write("data", &old);
    a.cli(&["sync"]);
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(a.at("data"));
    let mut file = file.expect("opened");
    fill_from_outside(&disk);
    let refuses_writes = || fs::write(a.at("probe"), "").is_err();
    wait_until(SOON, refuses_writes, || "the disk has room".to_owned());

    file.write_all(&[b'n'; 32 << 10]).expect_err("refused");
    let mut read = vec![0; old.len()];
    let is_old = || {
        file.read_exact_at(&mut read, 0).expect("read");
        read == old
    };
    wait_until(SOON, is_old, || "the refused bytes stay".to_owned());
}

#[needs::fuse]
#[test]
fn a_read_of_content_that_does_not_fit_fails_for_lack_of_room() {
    let lab = TestCluster::new();
    let disk = mount_small_disk(&lab, "laptop");
    let desktop = lab.first("desktop");
    let laptop = lab.node("laptop").join(&desktop.invite(1)).start();
    let film = fresh_noise(48 << 20);
    desktop.write("film.mp4", &film);
    harness::copies::wait_for_file(&laptop, "film.mp4", film.len());

    let refusal = fs::read(laptop.at("film.mp4")).expect_err("the film does not fit");
    assert_eq!(refusal.kind(), ErrorKind::StorageFull, "{refusal}");
    let is_explained = || {
        let status = laptop.cli(&["status"]);
        status.contains("large file film.mp4: cannot write the content to this node's disk")
    };
    wait_until(SOON, is_explained, || laptop.cli(&["status"]));

    mount_remount(&disk, MountFlags::empty(), c"size=200m").expect("more room");
    let is_whole = || fs::read(laptop.at("film.mp4")).is_ok_and(|bytes| bytes == film);
    wait_until(SOON, is_whole, || laptop.cli(&["status"]));
}
