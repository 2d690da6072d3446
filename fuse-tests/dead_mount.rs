//! Dead mounts left by a killed node: `umount` removes a dead mount, and `mount` replaces it.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use harness::cleanup::StopOnDrop;
use harness::{SOON, TestCluster, wait_until};
use rustix::fs::{Mode, OFlags, open};
use rustix::mount::{MountFlags, mount};

/// Creates a dead mount by mounting and then closing the FUSE device.
fn dead_mount(dir: &Path) {
    let device = open("/dev/fuse", OFlags::RDWR, Mode::empty()).expect("FUSE, and we may use it");
    let device = File::from(device);
    let fd = std::os::fd::AsRawFd::as_raw_fd(&device);
    let data = format!("fd={fd},rootmode=40000,user_id=0,group_id=0");
    let data = std::ffi::CString::new(data).expect("no NUL");
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount("cellfs", dir, "fuse.cellfs", flags, data.as_c_str()).expect("we may mount");
}

fn cellfs(dir: &Path, args: &[&str]) -> Output {
    Command::new(harness::program())
        .args(args)
        .env("CELLFS_STATE", dir.join("state"))
        .output()
        .expect("runs")
}

#[needs::fuse]
#[test]
fn umount_removes_dead_mounts() {
    let lab = TestCluster::new();
    let home = lab.path("");
    let dir = lab.mount_point("a b");
    dead_mount(&dir);
    dead_mount(&dir);
    let dead = std::fs::metadata(&dir).expect_err("dead");
    assert_eq!(dead.raw_os_error(), Some(libc::ENOTCONN));
    let folder = dir.display().to_string();
    let out = cellfs(&home, &["umount", &folder]);
    assert!(out.status.success(), "{out:?}");
    assert!(std::fs::metadata(&dir).is_ok_and(|m| m.is_dir()));
    let again = cellfs(&home, &["umount", &folder]);
    assert_eq!(again.status.code(), Some(1));
    let said = String::from_utf8_lossy(&again.stderr);
    assert!(said.contains("is not a cellfs mount"), "{said}");
}

#[needs::fuse]
#[test]
fn mount_replaces_dead_mounts() {
    let lab = TestCluster::new();
    let home = lab.path("");
    let dir = lab.mount_point("mnt");
    dead_mount(&dir);
    dead_mount(&dir);
    let folder = dir.display().to_string();
    let state = home.join("state");
    std::fs::write(&state, "in the way").expect("written");
    let out = cellfs(&home, &["mount", &folder]);
    assert_eq!(out.status.code(), Some(1), "{out:?}");
    let dead = std::fs::metadata(&dir).expect_err("nobody writes below it");
    assert_eq!(dead.raw_os_error(), Some(libc::ENOTCONN));
    std::fs::remove_file(&state).expect("removed");
    let out = cellfs(&home, &["mount", &folder, "--listen", "127.0.0.1:0"]);
    assert!(out.status.success(), "{out:?}");
    lab.adopt(&state);
    std::fs::write(dir.join("f"), "text").expect("written");
    let out = cellfs(&home, &["umount", "--all"]);
    assert!(out.status.success(), "{out:?}");
    assert_eq!(std::fs::read_dir(&dir).expect("read").count(), 0);
}

/// A write during a restart either fails or reaches the volume.
#[needs::fuse]
#[needs::linux(6, 5)]
#[test]
fn restart_never_exposes_the_underlying_directory() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let dir = a.dir().to_owned();
    let ended = AtomicBool::new(false);
    let writes = AtomicUsize::new(0);
    let wait_for_writes = || {
        let before = writes.load(Ordering::Relaxed);
        let progressed = || writes.load(Ordering::Relaxed) > before + 10;
        wait_until(SOON, progressed, || "no write succeeded".to_owned());
    };
    let (a, written) = std::thread::scope(|s| {
        let stop_writer = StopOnDrop(&ended);
        let writer = s.spawn(|| {
            let names = (0..).map(|n| format!("f{n}"));
            let names = names.take_while(|_| !ended.load(Ordering::Relaxed));
            let done = names.filter(|name| std::fs::write(dir.join(name), name).is_ok());
            let done = done.inspect(|_| {
                writes.fetch_add(1, Ordering::Relaxed);
            });
            done.collect::<Vec<_>>()
        });
        let mut a = a;
        for _ in 0..5 {
            wait_for_writes();
            a = a.kill().start();
        }
        wait_for_writes();
        drop(stop_writer);
        (a, writer.join().expect("no panic"))
    });
    assert!(!written.is_empty());
    for name in &written {
        assert!(a.has(name, name), "{name}");
    }
    a.stop();
    assert_eq!(std::fs::read_dir(&dir).expect("read").count(), 0);
}
