//! Timestamps, set-id bits and capabilities of passthrough files.

use std::fs::{File, FileTimes, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, SystemTime};

use harness::{SOON, TestCluster, wait_converged, wait_until};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::{
    FileProcess, READ_THRESHOLD_LINES, UNBIND_WAIT, WRITE_THRESHOLD_LINES, converge_and_fsck, has,
    lines, wait_for_content, write_committed,
};
use crate::ordinary_user::USER;

fn mtime(path: &Path) -> SystemTime {
    path.metadata().expect("there").modified().expect("a time")
}

fn set_mtime(path: &Path, to: SystemTime) {
    let times = FileTimes::new().set_modified(to);
    File::open(path)
        .and_then(|f| f.set_times(times))
        .expect("set");
}

#[needs::fuse]
#[test]
fn write_updates_mtime_immediately() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    write_committed(a, "source", WRITE_THRESHOLD_LINES);
    let source = a.at("source");
    let target = a.at("target");
    let mut p = FileProcess::with(&source, "both");
    for n in 0..20 {
        a.write("target", "made of the source");
        assert!(mtime(&target) >= mtime(&source), "round {n}");
        std::thread::sleep(Duration::from_millis(20));
        p.run(&format!("pwrite f {} {n:05}", n * 50));
        if n % 2 == 0 {
            p.run("fsync f");
        }
        let s = mtime(&source);
        let t = mtime(&target);
        assert!(s > t, "round {n}: {s:?} {t:?}: make would not make it");
    }
    // A store to a mapping raises no request. The next poll detects the change.
    p.run("map m f");
    a.write("target", "made of the source");
    std::thread::sleep(Duration::from_millis(20));
    p.run("store m 2000 MAPPED");
    p.run("msync m");
    let took = wait_until(
        SOON,
        || mtime(&source) > mtime(&target),
        || "a mapping's store changes no time".to_owned(),
    );
    eprintln!("the time of a store is seen after {took:?}");
    p.run("munmap m");
    p.run("close f");
    wait_converged(&[a, b], "cell", SOON);
    assert_eq!(mtime(&source), mtime(&b.at("source")));
    converge_and_fsck(nodes);
}

/// Without passthrough, the kernel hands a store to the node long after the program has made it.
#[needs::fuse]
#[test]
pub(crate) fn a_time_that_is_set_outlasts_earlier_stores() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let then = SystemTime::UNIX_EPOCH + Duration::from_secs(1_100_000_000);
    node.write(".cellfsignore", "local\n");
    for (name, line_count) in [
        ("small", 100),
        ("large", WRITE_THRESHOLD_LINES),
        ("local", 100),
    ] {
        write_committed(&node, name, line_count);
        let path = node.at(name);
        let mut program = FileProcess::with(&path, "both");
        program.run("map m f");
        program.run("store m 0 EARLIER");
        set_mtime(&path, then);
        program.run("msync m");
        program.run("fsync f");
        assert_eq!(program.run("pread f 0 7"), "EARLIER");

        // A change of the mode makes the kernel ask the node for the time.
        set_mode(&path, 0o600);
        assert_eq!(mtime(&path), then, "{name}");
    }
}

#[slow]
#[needs::fuse]
#[test]
pub(crate) fn explicit_mtime_persists_while_open_and_after_close() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let mut a = nodes.pop().expect("two");
    let then = SystemTime::UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789);
    let mut ps = Vec::new();
    for name in ["written", "mapped", "cut", "quiet"] {
        write_committed(&a, name, WRITE_THRESHOLD_LINES);
        let path = a.at(name);
        let mut p = FileProcess::with(&path, "both");
        match name {
            "written" => drop(p.run("pwrite f 0 WRITTEN")),
            "mapped" => {
                p.run("map m f");
                p.run("store m 0 STORED");
            }
            "cut" => drop(p.run("ftruncate f 180000")),
            _ => {}
        }
        // Set the time before the node can poll the file.
        set_mtime(&path, then);
        assert_eq!(mtime(&path), then, "{name}, at once");
        ps.push((name, p));
    }
    let hold = |a: &harness::RunningNode, when: &str| {
        for name in ["written", "mapped", "cut", "quiet"] {
            assert_eq!(mtime(&a.at(name)), then, "{name}, {when}");
        }
    };
    std::thread::sleep(UNBIND_WAIT);
    hold(&a, "after looks");
    a.wait_committed();
    hold(&a, "in a commit");
    ps.iter_mut().for_each(|(_, p)| drop(p.run("fsync f")));
    hold(&a, "synced");
    drop(ps);
    std::thread::sleep(UNBIND_WAIT);
    hold(&a, "let go");
    wait_converged(&[&a, &b], "cell", SOON);
    hold(&b, "on the other node");
    a = a.kill().start();
    hold(&a, "after a restart");
    wait_converged(&[&a, &b], "cell", SOON);
    hold(&b, "on the other node, after a restart");
    // A later write advances the mtime.
    let mut p = FileProcess::with(&a.at("quiet"), "both");
    set_mtime(&a.at("quiet"), then);
    p.run("pwrite f 0 LATER");
    assert!(mtime(&a.at("quiet")) > then);
    drop(p);
    converge_and_fsck(vec![a, b]);
}

const ID_BITS: u32 = 0o6000;
const CAPABILITY: &str = "security.capability";

fn mode(path: &Path) -> u32 {
    path.metadata().expect("there").mode() & 0o7777
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("set");
}

fn set_capability(path: &Path) {
    // CAP_NET_RAW, permitted and effective.
    let mut value = [0; 20];
    value[..6].copy_from_slice(&[1, 0, 0, 2, 0, 0x20]);
    setxattr(path, CAPABILITY, &value, XattrFlags::empty()).expect("set");
}

fn is_capable(path: &Path) -> bool {
    getxattr(path, CAPABILITY, &mut [0; 100]).is_ok()
}

/// Compares set-id bits and capabilities after a write with the local file system.
#[slow]
#[needs::fuse]
#[test]
fn write_clears_set_id_bits_and_capabilities() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    let disk = lab.dir("disk");
    std::fs::set_permissions(lab.path(""), Permissions::from_mode(0o755)).expect("we may");
    let mut wrong = Vec::new();
    // Vary the user, the kind of write, and whether the bits are set after the open.
    for who in ["user", "root"] {
        for how in ["write", "map", "capable"] {
            for late in [false, true] {
                let name = format!("{who}-{how}-{late}");
                std::fs::write(disk.join(&name), lines(READ_THRESHOLD_LINES)).expect("written");
                a.write(&name, lines(READ_THRESHOLD_LINES));
                a.wait_committed();
                let found: Vec<_> = [&disk, a.dir()]
                    .map(|dir| {
                        let path = dir.join(&name);
                        chown(&path, Some(USER), Some(USER)).expect("we may");
                        set_mode(&path, 0o777);
                        let set = || match how {
                            "capable" => set_capability(&path),
                            _ => set_mode(&path, 0o777 | ID_BITS),
                        };
                        if !late {
                            set();
                        }
                        let mut p = FileProcess::new();
                        if who == "user" {
                            p.run(&format!("user {USER}"));
                        }
                        p.open("f", &path, "both");
                        if how == "map" {
                            p.run("map m f");
                        }
                        if late {
                            set();
                        }
                        match how {
                            "map" => drop(p.run("store m 0 STORED")),
                            _ => drop(p.run("pwrite f 0 STORED")),
                        }
                        drop(p);
                        if dir == a.dir() {
                            std::thread::sleep(UNBIND_WAIT);
                            a.wait_committed();
                        }
                        (mode(&path) & ID_BITS, is_capable(&path))
                    })
                    .into();
                if found[0] != found[1] {
                    wrong.push(format!(
                        "{name}: disk {:?}, folder {:?}",
                        found[0], found[1]
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    wait_converged(&[a, b], "cell", SOON);
    for e in std::fs::read_dir(a.dir()).expect("listed") {
        let name = e.expect("an entry").file_name();
        assert_eq!(mode(&a.at(&name)), mode(&b.at(&name)), "{name:?}");
    }
    converge_and_fsck(nodes);
}

/// The size limit for a committed file.
const LIMIT: u64 = 1 << 40;

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn oversized_file_is_kept_locally() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let mut a = nodes.pop().expect("two");
    let old = write_committed(&a, "back", WRITE_THRESHOLD_LINES);
    write_committed(&a, "stays", WRITE_THRESHOLD_LINES);
    wait_converged(&[&a, &b], "cell", SOON);
    let mut p = FileProcess::with(&a.at("back"), "both");
    let mut q = FileProcess::with(&a.at("stays"), "both");
    for p in [&mut p, &mut q] {
        p.run("pwrite f 0 CHANGED");
        p.run(&format!("pwrite f {LIMIT} END"));
        p.run("fsync f");
        assert_eq!(p.run("size f"), (LIMIT + 3).to_string());
        assert_eq!(p.run(&format!("pread f {LIMIT} 9")), "END");
        // `ftruncate` goes through the node, which enforces the limit.
        let refused = p.try_run(&format!("ftruncate f {}", LIMIT + 100));
        assert_eq!(refused, Err("EFBIG".to_owned()));
    }
    p.run("close f");
    q.run("close f");
    a.write("after", "the others go on");
    b.wait_for("after", "the others go on");
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(a.at("stays").metadata().expect("there").len(), LIMIT + 3);
    assert!(
        has(&b, "stays", &old) && has(&b, "back", &old),
        "not in a commit"
    );
    wait_until(
        SOON,
        || a.cell().dirty == 2,
        || format!("status says that they wait: {:?}", a.cell()),
    );
    // A file truncated below the limit is committed.
    p.open("f", &a.at("back"), "both");
    p.run(&format!("ftruncate f {}", old.len()));
    p.run("close f");
    let mut new = old.clone();
    new[..7].copy_from_slice(b"CHANGED");
    wait_for_content(&[&a, &b], "back", &new);
    drop((p, q));
    // A restart moves the oversized file to `aside/` intact.
    a = a.stop().start();
    let aside = a.state().join("volumes/cell/aside");
    let kept: Vec<_> = std::fs::read_dir(&aside)
        .expect("there")
        .map(|e| e.expect("an entry").path())
        .collect();
    assert_eq!(kept.len(), 1, "{kept:?}");
    assert_eq!(kept[0].metadata().expect("there").len(), LIMIT + 3);
    let mut first = [0; 7];
    let file = File::open(&kept[0]).expect("opened");
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut first, 0).expect("read");
    assert_eq!(&first, b"CHANGED");
    assert!(a.log().contains("aside"), "the log names it");
    assert!(has(&a, "stays", &old), "what was in a commit");
    converge_and_fsck(vec![a, b]);
}
