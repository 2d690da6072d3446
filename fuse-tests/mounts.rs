//! The `mount` and `umount` commands, multiple mounts, and dead mounts.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use harness::shell::sh;
use harness::{SOON, TestCluster, cellfs, wait_until};

fn is_mounted(dir: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").expect("Linux");
    let dir = format!(" {} ", dir.display());
    table
        .lines()
        .any(|l| l.contains(&dir) && l.contains(" fuse.cellfs "))
}

#[needs::fuse]
#[test]
fn mount_returns_when_the_folder_answers() {
    let lab = TestCluster::new();
    let dir = lab.mount_point("mnt");
    let state = lab.path("state");
    let folder = dir.display().to_string();
    let listen = format!("127.0.0.1:{}", harness::free_port());
    let out = cellfs(&state, &["mount", &folder, "--listen", &listen]);
    assert!(out.status.success(), "{out:?}");
    assert!(is_mounted(&dir));
    fs::write(dir.join("x"), "x").expect("written at once");
    let said = String::from_utf8(out.stdout).expect("UTF-8");
    let args: Vec<&str> = said.lines().filter_map(|l| l.split(' ').next()).collect();
    assert_eq!(args, ["node", "git"], "{said}");
    let again = cellfs(&state, &["mount", &folder]);
    assert_eq!(again.status.code(), Some(1), "{again:?}");
    // A second node cannot mount over the folder either.
    let other = lab.path("other.state");
    let on_top = cellfs(&other, &["mount", &folder, "--listen", "127.0.0.1:0"]);
    assert_eq!(on_top.status.code(), Some(1), "{on_top:?}");
    let said = String::from_utf8_lossy(&on_top.stderr);
    assert!(said.contains("is mounted already"), "{said}");
    let out = cellfs(&state, &["umount", "--all"]);
    assert!(out.status.success(), "{out:?}");
    assert!(!is_mounted(&dir));
    let out = cellfs(&state, &["status"]);
    assert_eq!(out.status.code(), Some(4), "the node has ended: {out:?}");
    // The data is present after a remount.
    let out = cellfs(&state, &["mount", &folder, "--listen", &listen]);
    assert!(out.status.success(), "{out:?}");
    assert_eq!(fs::read(dir.join("x")).expect("read"), b"x");
    let out = cellfs(&state, &["umount", "--all"]);
    assert!(out.status.success(), "{out:?}");
}

#[needs::fuse]
#[test]
fn no_start_makes_a_ticket_or_prints_a_token() {
    let lab = TestCluster::new();
    let state = lab.path("state");
    let [first, second] =
        ["first", "second"].map(|name| lab.mount_point(name).display().to_string());
    let run = |words: &[&str]| {
        let output = cellfs(&state, words);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8")
    };
    let mut said = run(&["serve", "--listen", "127.0.0.1:0"]);
    lab.adopt(&state);
    said += &run(&["node", "restart"]);
    said += &run(&["mount", &first]);
    run(&["node", "stop"]);
    said += &run(&["mount", &second]);
    lab.adopt(&state);

    said += &fs::read_to_string(state.join("log")).expect("a log");
    assert!(
        !said.contains("cellfs1") && !said.contains("://cell:"),
        "{said}"
    );
    assert_eq!(run(&["node", "tickets"]).trim(), "no tickets");
}

#[needs::fuse]
#[test]
fn two_mounts_of_one_volume_stay_coherent() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let other = lab.mount_point("other");
    node.write("before", "1");
    node.cli(&["mount", &other.display().to_string()]);
    assert_eq!(fs::read(other.join("before")).expect("read"), b"1");
    // The kernel caches are warm, so every change must invalidate the other mount.
    for i in 0..50 {
        let text = format!("{i}");
        node.write("a", &text);
        let seen = |path: &Path| fs::read_to_string(path).is_ok_and(|t| t == text);
        wait_until(SOON, || seen(&other.join("a")), || format!("a: {i}"));
        fs::write(other.join("b"), &text).expect("written");
        wait_until(SOON, || seen(&node.at("b")), || format!("b: {i}"));
    }
    fs::create_dir(other.join("d")).expect("made");
    node.write("d/f", "f");
    let seen = || other.join("d/f").exists();
    wait_until(SOON, seen, || "d/f in the other folder".into());
    fs::rename(node.at("d"), node.at("e")).expect("renamed");
    let gone = || !other.join("d").exists() && other.join("e/f").exists();
    wait_until(SOON, gone, || "the rename in the other folder".into());
    fs::remove_file(other.join("e/f")).expect("removed");
    wait_until(SOON, || !node.at("e/f").exists(), || "e/f".into());
    let folder = other.display().to_string();
    node.cli(&["umount", &folder]);
    assert!(!is_mounted(&other) && is_mounted(node.dir()));
    assert!(fs::read_dir(&other).expect("listed").next().is_none());
    node.write("after", "1");
    let again = node.try_cli(&["umount", &folder]);
    assert_eq!(again.status.code(), Some(1), "{again:?}");
    node.stop();
}

#[needs::fuse]
#[test]
fn a_cached_listing_follows_the_names_of_another_folder() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let other = lab.mount_point("other");
    node.cli(&["mount", &other.display().to_string()]);
    sh(node.dir(), "mkdir d; echo 1 > d/old");
    let list = |dir: &Path| sh(dir, "ls -1 --color=never d");

    for change in [
        "echo 2 > new",
        "mkdir directory",
        "ln new link",
        "ln -s new symlink",
        "mv directory moved",
        "rm link",
    ] {
        // A listing that updates the access time is not answered from the cache.
        list(&other);
        list(&other);
        sh(&node.at("d"), change);
        let expected = list(node.dir());
        let is_current = || list(&other) == expected;
        wait_until(SOON, is_current, || format!("{change}: {}", list(&other)));
    }
    node.cli(&["umount", &other.display().to_string()]);
}

#[needs::fuse]
#[test]
fn read_only_mount_rejects_writes() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("f", "f");
    let ro = lab.mount_point("ro");
    node.cli(&["mount", "--read-only", &ro.display().to_string()]);
    let denied = |r: std::io::Result<()>| {
        let e = r.expect_err("refused");
        assert_eq!(e.raw_os_error(), Some(libc::EROFS), "{e}");
    };
    denied(fs::write(ro.join("f"), "g"));
    denied(fs::write(ro.join("new"), "g"));
    denied(fs::create_dir(ro.join("d")));
    denied(fs::remove_file(ro.join("f")));
    denied(fs::rename(ro.join("f"), ro.join("g")));
    denied(std::os::unix::fs::symlink("f", ro.join("l")));
    assert_eq!(fs::read(ro.join("f")).expect("read"), b"f");
    node.write("f", "changed");
    let seen = || fs::read(ro.join("f")).is_ok_and(|b| b == b"changed");
    wait_until(SOON, seen, || "a change through the other folder".into());
    node.stop();
    let node = lab.node("n2").args(["--read-only"]).start();
    denied(fs::write(node.at("f"), "g"));
    node.stop();
}

/// Returns the mount options reported by the kernel.
fn options(dir: &Path) -> String {
    let table = fs::read_to_string("/proc/self/mountinfo").expect("Linux");
    let dir = format!(" {} ", dir.display());
    let line = table.lines().find(|l| l.contains(&dir)).expect("mounted");
    line.split(' ').nth(5).expect("options").to_owned()
}

#[needs::fuse]
#[test]
fn mount_options_are_applied() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("run", "#!/bin/sh\ntrue\n");
    let run = node.at("run");
    fs::set_permissions(&run, fs::Permissions::from_mode(0o755)).expect("set");
    let may_run = |p: &Path| Command::new(p).status().map(|s| s.success());
    assert!(may_run(&run).expect("runs"));
    let one = lab.mount_point("one");
    let args = ["mount", "-o", "noexec,noatime", "-o", "_netdev,nofail"];
    let one_text = one.display().to_string();
    node.cli(&[&args[..], &[one_text.as_str()]].concat());
    let said = options(&one);
    for word in ["rw", "nosuid", "nodev", "noexec", "noatime"] {
        assert!(said.split(',').any(|o| o == word), "{word} of {said}");
    }
    let refused = may_run(&one.join("run")).expect_err("refused");
    assert_eq!(refused.raw_os_error(), Some(libc::EACCES), "{refused}");
    fs::write(one.join("run"), "written").expect("written");
    let two = lab.mount_point("two").display().to_string();
    for (word, wants) in [("noexce", "no option noexce"), ("suid", "nosuid")] {
        let bad = node.try_cli(&["mount", "-o", word, &two]);
        assert_eq!(bad.status.code(), Some(2), "{bad:?}");
        let said = String::from_utf8_lossy(&bad.stderr);
        assert!(said.contains(wants) && said.contains("Hint:"), "{said}");
    }
    node.stop();
}

#[needs::fuse]
#[test]
fn binary_works_as_mount_helper() {
    let lab = TestCluster::new();
    let helper = lab.path("mount.cellfs");
    std::os::unix::fs::symlink(harness::program(), &helper).expect("linked");
    let dir = lab.mount_point("mnt");
    let state = lab.path("state");
    let list = format!(
        "ro,_netdev,x-systemd.automount,state={},listen=127.0.0.1:{},noexec",
        state.display(),
        harness::free_port()
    );
    let mount = |volume: &str, flags: &[&str]| {
        let mut c = Command::new(&helper);
        c.arg(volume).arg(&dir).args(flags).args(["-o", &list]);
        c.output().expect("runs")
    };
    let rehearsed = mount("photos", &["-f"]);
    assert!(
        rehearsed.status.success() && !is_mounted(&dir),
        "{rehearsed:?}"
    );
    let out = mount("photos", &["-n"]);
    assert!(out.status.success() && out.stdout.is_empty(), "{out:?}");
    let mut second = Command::new(&helper);
    second.arg("photos").arg(lab.mount_point("second"));
    let out = second.args(["-o", &list]).output().expect("runs");
    assert!(out.status.success() && out.stdout.is_empty(), "{out:?}");
    let said = options(&dir);
    assert!(said.starts_with("ro,") && said.contains("noexec"), "{said}");
    let denied = fs::write(dir.join("f"), "f").expect_err("refused");
    assert_eq!(denied.raw_os_error(), Some(libc::EROFS), "{denied}");
    let status = cellfs(&state, &["status", "--json"]);
    let text = String::from_utf8_lossy(&status.stdout);
    assert!(text.contains("photos"), "{text}");
    let out = cellfs(&state, &["umount", "--all"]);
    assert!(out.status.success(), "{out:?}");
    let bad = Command::new(&helper).arg("cell").output().expect("runs");
    assert_eq!(bad.status.code(), Some(2), "{bad:?}");
}

#[needs::fuse]
#[test]
fn mounts_of_different_volumes_are_independent() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("here", "cell");
    let other = lab.mount_point("other");
    let folder = other.display().to_string();
    node.cli(&["mount", "--volume", "photos", &folder]);
    fs::write(other.join("there"), "photos").expect("written");
    assert!(!node.at("there").exists() && !other.join("here").exists());
    let mut names: Vec<_> = node.status().volumes.into_iter().map(|v| v.name).collect();
    names.sort();
    assert_eq!(names, ["cell", "photos"]);
    node.wait_committed();
    let setup = node.stop();
    assert!(!is_mounted(&other) && !is_mounted(&setup.dir));
    let node = setup.start();
    node.cli(&["mount", "--volume", "photos", &folder]);
    assert_eq!(fs::read(other.join("there")).expect("read"), b"photos");
    let bad = node.try_cli(&["mount", "--volume", "no/such", &folder]);
    assert_eq!(bad.status.code(), Some(2), "{bad:?}");
    node.stop();
}

#[needs::fuse]
#[test]
fn mount_replaces_the_dead_mount_after_a_kill() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("f", "f");
    fs::File::open(node.at("f"))
        .expect("opened")
        .sync_all()
        .expect("synced");
    let setup = node.kill();
    // Probe with `read_dir`, because the kernel answers `stat` from the cache.
    let dead = fs::read_dir(&setup.dir).expect_err("dead");
    assert_eq!(dead.raw_os_error(), Some(libc::ENOTCONN));
    let node = setup.start();
    assert_eq!(node.read("f"), "f");
    let folder = node.dir().display().to_string();
    node.cli(&["umount", &folder]);
    assert!(!is_mounted(node.dir()));
    node.cli(&["mount", &folder]);
    assert_eq!(node.read("f"), "f");
    node.stop();
}

#[needs::fuse]
#[test]
fn remount_works_after_external_umount() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("f", "f");
    harness::run(Command::new("umount").arg(node.dir()));
    let folder = node.dir().display().to_string();
    node.cli(&["mount", &folder]);
    assert_eq!(node.read("f"), "f");
    // A busy mount is detached at once. Open files stay usable until closed.
    let held = fs::File::open(node.at("f")).expect("opened");
    node.cli(&["umount", &folder]);
    assert!(!is_mounted(node.dir()));
    drop(held);
    node.stop();
}

#[needs::fuse]
#[test]
fn state_directory_and_port_are_exclusive() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let state = node.state().display().to_string();
    let out = cellfs(node.state(), &["serve", "-f", "--state", &state]);
    assert_eq!(out.status.code(), Some(1), "{out:?}");
    let said = String::from_utf8_lossy(&out.stderr);
    assert!(said.contains("in use"), "{said}");
    let listen = node.status().listen;
    let taken = cellfs(&lab.path("another"), &["serve", "-f", "--listen", &listen]);
    assert_eq!(taken.status.code(), Some(1), "{taken:?}");
    let said = String::from_utf8_lossy(&taken.stderr);
    assert!(
        said.contains(listen.rsplit(':').next().expect("a port")),
        "{said}"
    );
    let nowhere = node.try_cli(&["mount", "/proc/no/such/folder"]);
    assert_ne!(nowhere.status.code(), Some(0));
    node.stop();
}

#[needs::fuse]
#[test]
fn simultaneous_mounts_share_one_node_and_never_stack() {
    let lab = TestCluster::new();
    let state = lab.path("state");
    let dirs = ["a", "b"].map(|name| lab.mount_point(name));
    let mount = |dir: &Path| {
        let dir = dir.to_str().expect("UTF-8");
        cellfs(&state, &["mount", dir, "--listen", "127.0.0.1:0"])
            .status
            .success()
    };
    let succeeded = std::thread::scope(|scope| {
        let all = [0, 1, 0, 1, 0, 1]
            .map(|at| &dirs[at])
            .map(|dir| scope.spawn(|| mount(dir)));
        all.map(|thread| thread.join().expect("no panic"))
    });
    lab.adopt(&state);
    assert_eq!(
        succeeded
            .iter()
            .filter(|has_succeeded| **has_succeeded)
            .count(),
        2
    );
    assert!(dirs.iter().all(|dir| is_mounted(dir)));
    assert!(cellfs(&state, &["umount", "--all"]).status.success());
    assert!(!dirs.iter().any(|dir| is_mounted(dir)));
}

#[needs::fuse]
#[test]
fn a_folder_whose_connection_was_aborted_is_reported_and_can_be_mounted_again() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("file", "text");
    let open = fs::File::open(node.at("file")).expect("opened");
    let forced = rustix::mount::unmount(node.dir(), rustix::mount::UnmountFlags::FORCE);
    assert_eq!(forced, Err(rustix::io::Errno::BUSY));
    let health = || format!("{:?}", node.try_cli(&["status", "--check", "--json"]));
    wait_until(SOON, || health().contains("mount-dead"), health);
    drop(open);
    node.cli(&["mount", &node.dir().display().to_string()]);
    assert_eq!(node.read("file"), "text");
    node.cli(&["status", "--check"]);
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn doctor_warns_once_a_program_that_the_node_cannot_see_locks_a_file() {
    let lab = TestCluster::new();
    let dir = lab.mount_point("folder");
    let state = lab.path("state");
    let mut node = Command::new("unshare")
        .args(["--pid", "--fork", "--kill-child"])
        .arg(harness::program())
        .args([
            "mount",
            "--foreground",
            "--listen",
            "127.0.0.1:0",
            "--state",
        ])
        .args([&state, &dir])
        .stdout(std::process::Stdio::null())
        .spawn()
        .expect("started");
    let run = |args: &[&str]| format!("{:?}", cellfs(&state, args));
    let is_mounted = || run(&["status"]).contains("read-write");
    wait_until(SOON, is_mounted, || run(&["status"]));
    assert!(!run(&["doctor"]).contains("--pid=host"));
    let file = fs::File::create(dir.join("lock")).expect("created");
    file.lock().expect("locked");
    drop(file);
    let said = run(&["doctor"]);
    run(&["node", "stop"]);
    node.wait().expect("a child");
    assert!(said.contains("--pid=host"), "{said}");
}

#[needs::fuse]
#[test]
fn storing_backups_beside_a_writable_folder_gives_a_warning() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    for (setting, warns) in [("backups=1y", true), ("backups=off", false)] {
        let answer = node.try_cli(&["config", "set", setting]);
        let said = String::from_utf8_lossy(&answer.stderr);
        assert!(answer.status.success(), "{said}");
        assert_eq!(said.contains("only with --read-only"), warns, "{said}");
    }
}

#[needs::fuse]
#[test]
fn a_port_that_another_node_has_is_named_as_such() {
    let lab = TestCluster::new();
    let address = format!("127.0.0.1:{}", harness::free_port());
    let _holder = lab.node("n1").listen(&address).start();
    let second = lab.node("n2").listen(&address);
    assert!(second.spawn().try_ready().is_err());
    let said = fs::read_to_string(lab.path("n2.log")).unwrap();
    assert!(said.contains("another cellfs node"), "{said}");
}

#[needs::fuse]
#[test]
fn a_directory_in_use_learns_its_new_path() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let other = lab.mount_point("other");
    nodes[0].cli(&["mount", &other.display().to_string()]);
    sh(nodes[0].dir(), "mkdir -p first/inner");
    harness::wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);

    // The kernel names an open directory as it names a working directory.
    let inner = fs::File::open(nodes[0].at("first/inner")).expect("opened");
    let link = format!("/proc/self/fd/{}", inner.as_raw_fd());
    let read_path = || fs::read_link(&link).expect("a link");
    let moves = [
        (nodes[1].dir(), "mv first second", "second/inner"),
        (
            nodes[1].dir(),
            "mkdir new; mv second/inner new/moved",
            "new/moved",
        ),
        (other.as_path(), "mv new/moved last", "last"),
    ];
    for (folder, script, path) in moves {
        sh(folder, script);
        let describe = || format!("{script}: {}", read_path().display());
        wait_until(SOON, || read_path() == nodes[0].at(path), describe);
    }
}
