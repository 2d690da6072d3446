//! Mount points that hide something, remounts, and options from `/etc/fstab`.

use std::fs::{self, File};
use std::os::unix::fs::{chown, symlink};
use std::process::Command;

use harness::shell::shell_command;
use harness::{TestCluster, cellfs, run};
use rustix::mount::{UnmountFlags, unmount};

use super::text;
use crate::ordinary_user::{FuseDeviceGuard, USER, UnprivilegedUser};

#[needs::fuse]
#[test]
fn a_mount_that_would_hide_the_state_is_refused() {
    let lab = TestCluster::new();
    let home = lab.mount_point("home");
    symlink(&home, lab.path("alias")).expect("linked");
    symlink(lab.dir("outside"), home.join("out")).expect("linked");
    symlink("home/out", lab.path("through")).expect("linked");
    for state in ["home", "home/a/b", "alias/state", "home/out", "through"] {
        let out = cellfs(
            &lab.path(state),
            &["mount", text(&home), "--listen", "127.0.0.1:0"],
        );
        assert_eq!(out.status.code(), Some(1), "{state}: {out:?}");
        assert!(String::from_utf8_lossy(&out.stderr).contains("would hide"));
    }
}

#[needs::fuse]
#[test]
fn the_warning_about_hidden_files_names_a_command_that_adopts_them() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let follow_warning = |name: &str, flags: &[&str], find: fn(&str) -> Option<&str>| {
        let dir = lab.mount_point(name);
        let file = dir.join(format!(".{name}"));
        fs::write(&file, name).expect("written");
        let out = node.try_cli(&[&["mount", text(&dir)], flags].concat());
        assert!(out.status.success() && !file.exists());
        let warning = String::from_utf8_lossy(&out.stderr);
        let command = find(&warning).expect("a command");
        let script = format!(r#"cellfs() {{ "$0" "$@"; }}; {command}"#);
        run(shell_command(&script).arg(harness::program()));
        assert_eq!(fs::read_to_string(file).unwrap(), name);
    };

    follow_warning("my files", &["--volume", "cell"], |warning| {
        warning.lines().find(|line| line.starts_with(' '))
    });
    // Without a named volume, the first command keeps the files apart.
    follow_warning("other files", &[], |warning| {
        warning.split_once("run `")?.1.split('`').next()
    });
    assert_eq!(node.read(".my files"), "my files");
    assert!(!node.at(".other files").exists());
}

#[needs::fuse]
#[test]
fn a_directory_is_mounted_again_while_its_old_mount_is_still_alive() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("f", "text");
    let _keeps_the_mount_alive = File::open(node.at("f")).expect("opened");
    unmount(node.dir(), UnmountFlags::DETACH).expect("detached");
    node.cli(&["mount", text(node.dir())]);
    assert_eq!(node.read("f"), "text");
    assert_eq!(node.status().mounts.len(), 1);
}

#[needs::fuse]
#[test]
fn the_mount_helper_takes_node_options_and_remounts_both_ways() {
    let lab = TestCluster::new();
    let helper = lab.path("mount.cellfs");
    let dir = lab.mount_point("mnt");
    let state = lab.path("state");
    symlink(harness::program(), &helper).expect("linked");
    let mount = |source, list: &str| {
        let list = format!("{list},state={},listen=127.0.0.1:0", text(&state));
        run(Command::new(&helper).args([source, text(&dir), "-o", &list]));
    };
    mount("cell", "ro,keep=pinned,cache-size=1G,copies=2");
    lab.adopt(&state);
    for (n, (word, errno)) in [("rw", None), ("ro", Some(libc::EROFS))]
        .into_iter()
        .enumerate()
    {
        mount("cellfs:cell", &format!("remount,{word},user_id=0"));
        let error = fs::create_dir(dir.join(n.to_string())).err();
        assert_eq!(error.and_then(|e| e.raw_os_error()), errno);
        let status = cellfs(&state, &["status", "--json"]).stdout;
        let status: serde_json::Value = serde_json::from_slice(&status).expect("JSON");
        assert_eq!(status["mounts"][0]["read_only"], errno.is_some());
    }
}

#[needs::fuse]
#[test]
fn a_read_only_node_refuses_writes_after_a_remount() {
    let lab = TestCluster::new();
    let node = lab.node("n1").args(["--read-only"]).start();
    node.cli(&["mount", text(node.dir()), "-o", "remount,noatime"]);
    let error = fs::write(node.at("f"), "text").expect_err("refused");
    assert_eq!(error.raw_os_error(), Some(libc::EROFS));
}

#[needs::fuse]
#[test]
fn an_ordinary_user_mounts_with_nodiratime() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let user = UnprivilegedUser::new(&lab);
    let dir = lab.mount_point("mnt");
    chown(&dir, Some(USER), Some(USER)).expect("changed");
    let dir = text(&dir);
    user.cellfs(&["mount", dir, "--listen", "127.0.0.1:0", "-o", "nodiratime"]);
    lab.adopt(&user.state);
    let script = format!("cd {dir}; mkdir d; touch -a -d @1000 d; ls d; stat -c %X d");
    assert_eq!(user.sh(&script), "1000\n");
}

#[needs::fuse]
#[test]
fn the_disk_of_the_state_can_be_unmounted_as_soon_as_umount_returns() {
    let lab = TestCluster::new();
    for round in 0..5 {
        let name = format!("n{round}");
        let disk = lab.mount_point(&format!("{name}.state"));
        run(Command::new("mount")
            .args(["-t", "tmpfs", "none"])
            .arg(&disk));
        let node = lab.node(&name).start();
        node.cli(&["umount", "--all"]);
        // The node is a child of this test, so its process stays listed until it is reaped.
        let stat = fs::read_to_string(format!("/proc/{}/stat", node.pid())).expect("listed");
        assert!(stat.contains(") Z "), "{stat}");
        unmount(&disk, UnmountFlags::empty()).expect("the disk is free");
    }
}
