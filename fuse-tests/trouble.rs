//! Machine problems: a full disk at run time or at startup, and clock skew.

mod room;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use harness::observers::{fetch_route, url_token_header};
use harness::{
    RunningNode, SOON, TestCluster, TestNodeBuilder, git, run, wait_converged, wait_until,
};
use rustix::mount::{MountFlags, mount, mount_remount};
use testkit::fresh_noise;

fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut f = fs::File::create(path)?;
    f.write_all(bytes)?;
    f.sync_all()
}

#[slow]
#[needs::fuse]
#[test]
fn full_disk_loses_no_data_and_recovers() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("a.state");
    let flags = MountFlags::empty();
    mount("none", &disk, "tmpfs", flags, c"size=24m").expect("a small disk");
    let a = lab.node("a").start();
    let b = lab.node("b").join(&a.invite(1)).start();
    a.write("early", "early");
    b.wait_for("early", "early");
    let mut kept = Vec::new();
    let refused = loop {
        let name = format!("f{}", kept.len());
        let bytes = fresh_noise(500 << 10);
        match write_durably(&a.at(&name), &bytes) {
            Ok(()) => kept.push((name, bytes)),
            Err(e) => break e,
        }
        assert!(kept.len() < 60, "24 MiB never fill up");
    };
    assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
    assert!(kept.len() > 3, "only {} files fit", kept.len());
    for (name, bytes) in &kept {
        assert_eq!(fs::read(a.at(name)).expect("read"), *bytes, "{name}");
    }
    let warned = || a.cli(&["status"]).contains("No space left on device");
    wait_until(SOON, warned, || a.cli(&["status"]));
    mount_remount(&disk, flags, c"size=200m").expect("more room");
    a.write("late", "late");
    b.wait_for("late", "late");
    wait_converged(&[&a, &b], "cell", SOON);
    for (name, bytes) in &kept {
        assert_eq!(fs::read(b.at(name)).expect("read"), *bytes, "{name}");
    }
    wait_until(SOON, || !warned(), || a.cli(&["status"]));
    let a = a.kill().start();
    for (name, bytes) in &kept {
        assert_eq!(fs::read(a.at(name)).expect("read"), *bytes, "{name}");
    }
    let mut fsck = Command::new("git");
    run(fsck.args(["fsck", "--strict"]).current_dir(a.repo("cell")));
}

#[needs::fuse]
#[test]
fn reads_go_on_and_a_purge_frees_room_on_a_disk_without_a_free_block() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("a.state");
    mount("none", &disk, "tmpfs", MountFlags::empty(), c"size=32m").expect("a small disk");
    let a = lab.node("a").start();
    a.write("film", fresh_noise(6 << 20));
    a.write("other", "text");
    a.cli(&["sync"]);
    let a = a.stop().start();
    let token = url_token_header(&a, &[]);
    assert!(fs::write(disk.join("filler"), vec![0; 32 << 20]).is_err());

    let read = fetch_route(&a, "/v1/files/cell/other", &["-H", &token]);
    assert_eq!(read, (200, "text".to_owned()));
    a.cli(&[
        "volume",
        "purge",
        &a.at("film").display().to_string(),
        "--yes",
    ]);
    let has_room = || free_and_total_bytes(&disk).0 > 5 << 20;
    wait_until(SOON, has_room, || a.cli(&["volume", "purge"]));
    a.write("later", "later");
    a.cli(&["sync"]);
}

/// Mounts an ext4 file system of `mib` MiB without reserved blocks.
fn small_ext4(lab: &TestCluster, mib: u64) -> PathBuf {
    let image = lab.path("image");
    let file = fs::File::create(&image).expect("an image");
    file.set_len(mib << 20).expect("long");
    run(Command::new("mkfs.ext4")
        .args(["-q", "-m", "0"])
        .arg(&image));
    let disk = lab.mount_point("disk");
    run(Command::new("mount")
        .args(["-o", "loop"])
        .arg(&image)
        .arg(&disk));
    disk
}

/// Writes ever smaller files until the disk stays full. Adds the acknowledged files to `kept`.
fn fill(a: &RunningNode, kept: &mut Vec<(String, Vec<u8>)>) {
    let mut refused = 0;
    for size in [700_000, 150_000, 20_000, 900, 5] {
        while refused < 3 {
            let name = format!("f{}", kept.len());
            let bytes = fresh_noise(size);
            match write_durably(&a.at(&name), &bytes) {
                Ok(()) => {
                    kept.push((name, bytes));
                    refused = 0;
                }
                Err(e) => {
                    assert_eq!(e.kind(), io::ErrorKind::StorageFull, "{e}");
                    refused += 1;
                    std::thread::sleep(Duration::from_millis(150));
                    // The failed file may exist without content. Free the name for the next
                    // attempt.
                    let aside = format!("refused-{}-{size}-{refused}", kept.len());
                    let _ = fs::rename(a.at(&name), a.at(aside));
                }
            }
        }
        refused = 0;
    }
}

fn assert_contents(a: &RunningNode, kept: &[(String, Vec<u8>)], when: &str) {
    for (name, bytes) in kept {
        let is = fs::read(a.at(name)).unwrap_or_else(|e| panic!("{when}: {name}: {e}"));
        assert!(is == *bytes, "{when}: {name} has {} bytes", is.len());
    }
}

fn free_and_total_bytes(path: &Path) -> (u64, u64) {
    let s = rustix::fs::statvfs(path).expect("told");
    (s.f_bavail * s.f_frsize, s.f_blocks * s.f_frsize)
}

#[slow]
#[needs::fuse]
#[needs::programs("mkfs.ext4")]
#[test]
fn start_on_full_disk_is_read_only_until_space_is_freed() {
    let lab = TestCluster::new();
    let disk = small_ext4(&lab, 56);
    let others = disk.join("of-others");
    fs::write(&others, fresh_noise(28 << 20)).expect("room");
    let state = disk.join("state");
    let mut setup = lab.node("a");
    setup.state = state;
    let mut a = setup.start();
    let mut kept = Vec::new();
    fill(&a, &mut kept);
    assert!(kept.len() > 20, "only {} files fit", kept.len());
    assert_contents(&a, &kept, "full");
    // Retried commits change the free space between the two calls.
    wait_until(
        SOON,
        || free_and_total_bytes(a.dir()) == free_and_total_bytes(&disk),
        || "the folder tells of another disk".to_owned(),
    );
    let warned = |a: &RunningNode, what: &str| a.cli(&["status"]).contains(what);
    // Without the reserve, deleting a file frees no space, because the history keeps the content.
    let (gone, _) = kept.remove(0);
    fs::rename(a.state().join("reserve"), disk.join("no-reserve")).expect("room is held back");
    let (before, _) = free_and_total_bytes(&disk);
    if fs::remove_file(a.at(&gone)).is_ok() {
        assert!(!a.at(&gone).exists());
    }
    assert!(free_and_total_bytes(&disk).0 <= before);
    // The node has committed all that it took. One more file gets room, but no commit without a directory for new packs.
    let incoming = a.repo("cell").join("incoming");
    let hidden_incoming = incoming.with_extension("hidden");
    let shrunk = fs::File::options().write(true).open(&others);
    shrunk.expect("opened").set_len(24 << 20).expect("shrunk");
    fs::rename(&incoming, &hidden_incoming).expect("hidden");
    fs::write(&incoming, "").expect("written");
    let uncommitted = fresh_noise(300_000);
    let is_written = || write_durably(&a.at("uncommitted"), &uncommitted).is_ok();
    wait_until(SOON, is_written, || a.cli(&["status"]));
    kept.push(("uncommitted".to_owned(), uncommitted));
    // ext4 frees the blocks of a failed write a little later, and the node would rightly recover with them.
    // The kernel therefore holds back 20 MiB, which not even root may use.
    let device = run(Command::new("findmnt").args(["-no", "SOURCE"]).arg(&disk));
    let reserve = format!(
        "/sys/fs/ext4/{}/reserved_clusters",
        device.trim().trim_start_matches("/dev/")
    );
    let usual_reserve = fs::read(&reserve).expect("a setting of ext4");
    let cluster_bytes = rustix::fs::statvfs(&disk).expect("a disk").f_frsize;
    fs::write(&reserve, ((20 << 20) / cluster_bytes).to_string()).expect("room is held back");
    let _the_node_may_not_have_taken_it_again = fs::remove_file(a.state().join("reserve"));
    for round in 0..2 {
        let setup = a.kill();
        if round == 0 {
            fs::remove_file(&incoming).expect("removed");
            fs::rename(&hidden_incoming, &incoming).expect("restored");
        }
        a = setup.start();
        let when = format!("full, after kill {round}");
        assert_contents(&a, &kept, &when);
        assert!(
            warned(&a, "nothing is written until there is room"),
            "{}",
            a.cli(&["status"])
        );
        let refused = write_durably(&a.at("refused"), b"x").expect_err("there is no room");
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
        let refused = fs::remove_file(a.at(&kept[0].0)).expect_err("nothing is written");
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
    }
    fs::write(&reserve, usual_reserve).expect("the room is released");
    fs::remove_file(&others).expect("removed");
    let written = || write_durably(&a.at("late"), b"late").is_ok();
    wait_until(SOON, written, || a.cli(&["status"]));
    kept.push(("late".to_owned(), b"late".to_vec()));
    assert_contents(&a, &kept, "with room");
    a.wait_committed();
    let calm = || !warned(&a, "warning");
    wait_until(SOON, calm, || a.cli(&["status"]));
    assert!(!a.log().contains("panicked"), "{}", a.log());
    let a = a.kill().start();
    assert_contents(&a, &kept, "with room, after a kill");
    let names = fs::read_dir(a.dir()).expect("read").flatten();
    let copies = names.filter(|e| e.file_name().to_string_lossy().contains("conflict"));
    assert_eq!(copies.count(), 0);
    git::fsck(&a.repo("cell"));
    a.stop();
}

/// Holds a file open while `end` stops the node. Returns the errnos of calls on the old descriptor
/// after the next start, and the errno of a lookup while the node is down.
fn held_over_a_restart(
    end: impl Fn(RunningNode) -> TestNodeBuilder,
) -> (Vec<Option<i32>>, Option<i32>) {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.write("held", "before");
    let path = a.at("held");
    let held = fs::OpenOptions::new().read(true).write(true).open(&path);
    let mut held = held.expect("opened");
    held.write_all(b"BEFORE").expect("written");
    held.sync_all().expect("synced");
    let setup = end(a);
    let code = |r: io::Result<()>| r.err().and_then(|e| e.raw_os_error());
    let by_path = code(fs::metadata(&path).map(drop));
    let a = setup.start();
    let of_held = vec![
        code(held.write_all(b"after")),
        code(held.sync_all()),
        code(held.metadata().map(drop)),
    ];
    // Reopening works, and no acknowledged data is lost.
    assert_eq!(a.read("held"), "BEFORE");
    a.write("held", "again");
    assert_eq!(a.read("held"), "again");
    a.stop();
    (of_held, by_path)
}

#[needs::fuse]
#[test]
fn files_must_be_reopened_after_stop_or_kill() {
    let not_connected = Some(libc::ENOTCONN);
    let (held, by_path) = held_over_a_restart(RunningNode::stop);
    assert_eq!(held, vec![not_connected; 3], "after an end in order");
    // A clean stop unmounts the folder and exposes the underlying directory.
    assert_eq!(by_path, Some(libc::ENOENT));
    let (held, by_path) = held_over_a_restart(RunningNode::kill);
    assert_eq!(held, vec![not_connected; 3], "after a kill");
    assert_eq!(by_path, not_connected);
}

#[needs::fuse]
#[test]
fn clock_skew_is_reported_and_does_not_block_writes() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let b = lab.node("b").clock_ahead("+1h").join(&a.invite(1)).start();
    b.write("x", "by b, an hour ahead");
    a.wait_for("x", "by b, an hour ahead");
    // Causal order wins over the wall clock.
    a.write("x", "then by a");
    b.wait_for("x", "then by a");
    wait_converged(&[&a, &b], "cell", SOON);
    assert_eq!(a.read("x"), "then by a");
    for n in [&a, &b] {
        let is_reported = || n.cli(&["status"]).contains("clock");
        wait_until(SOON, is_reported, || n.cli(&["status"]));
    }
}

#[needs::fuse]
#[test]
fn a_deletion_works_after_a_kill_with_more_uncommitted_files_than_room() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("a.state");
    let flags = MountFlags::empty();
    mount("none", &disk, "tmpfs", flags, c"size=40m").expect("a small disk");
    let node = lab.node("a").start();
    node.write("old", "old");
    node.wait_committed();
    wait_until(SOON, || disk.join("reserve").exists(), || node.log());

    // The commits fail while the directory for new packs is missing.
    let incoming = node.repo("cell").join("incoming");
    fs::remove_dir_all(&incoming).expect("removed");
    fs::write(&incoming, "").expect("written");
    let files = Vec::from_iter((0..30).map(|n| (format!("f{n}"), fresh_noise(300 << 10))));
    for (name, bytes) in &files {
        write_durably(&node.at(name), bytes).expect("there is room");
    }
    let setup = node.kill();
    fs::remove_file(&incoming).expect("removed");
    fs::create_dir(&incoming).expect("created");
    fs::write(disk.join("of-others"), vec![1; 40 << 20]).expect_err("the disk is full");

    let node = setup.start();
    fs::remove_file(node.at("old")).expect("the reserve is enough");
    assert_contents(&node, &files, "after the deletion");
    mount_remount(&disk, flags, c"size=80m").expect("more room");
    let node = node.kill().start();
    assert_contents(&node, &files, "after another kill");
    assert!(!node.at("old").exists());
    git::fsck(&node.repo("cell"));
    node.stop();
}
