//! Lines of `/etc/fstab`: mounting one again, and the options `nosymfollow` and `dirsync`.

use std::fs;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use harness::TestCluster;

use super::text;

#[needs::fuse]
#[test]
fn the_helper_accepts_a_line_that_is_mounted_already() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let helper = lab.path("mount.cellfs");
    symlink(harness::program(), &helper).expect("linked");
    let mount = |source: &str, options: &str| {
        let list = format!("{options},state={},listen=127.0.0.1:0", text(node.state()));
        let out = Command::new(&helper)
            .args([source, text(node.dir()), "-o", &list])
            .output();
        let out = out.expect("started");
        (
            out.status.success(),
            String::from_utf8_lossy(&out.stderr).into_owned(),
        )
    };
    for source in ["cell", "cellfs:cell", "none", "cellfs"] {
        assert_eq!(
            mount(source, "rw,nofail"),
            (true, String::new()),
            "{source}"
        );
    }
    let (is_ok, warning) = mount("cell", "noexec");
    assert!(is_ok && warning.contains("without noexec"), "{warning}");
    for (source, options) in [("other", "rw"), ("none", "volume=other")] {
        let (is_ok, error) = mount(source, options);
        assert!(!is_ok && error.contains("mounted already"), "{error}");
    }
    assert_eq!(node.status().mounts.len(), 1);
}

#[needs::fuse]
#[needs::linux(5, 14)]
#[test]
fn nosymfollow_stops_links_until_a_remount() {
    let lab = TestCluster::new();
    let node = lab.node("n1").args(["-o", "nosymfollow"]).start();
    node.write("f", "text");
    symlink("f", node.at("link")).expect("linked");
    let error = fs::read(node.at("link")).expect_err("refused");
    assert_eq!(error.raw_os_error(), Some(libc::ELOOP));
    node.cli(&["mount", text(node.dir()), "-o", "remount,symfollow"]);
    assert_eq!(node.read("link"), "text");
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn dirsync_syncs_each_change_of_a_directory_also_after_a_restart() {
    let lab = TestCluster::new();
    let node = lab.node("n1").args(["-o", "dirsync"]).start();
    node.cli(&["node", "restart"]);
    let log = lab.path("syncs");
    let mut strace = Command::new("strace")
        .args(["-f", "-y", "-e", "trace=fsync,fdatasync", "-o", text(&log)])
        .args(["-p", &node.pid().to_string()])
        .stderr(Stdio::piped())
        .spawn()
        .expect("strace is installed: apt-get install strace");
    let mut notes = BufReader::new(strace.stderr.take().expect("piped")).lines();
    assert!(notes.any(|line| line.expect("read").contains("attached")));
    let syncs = || {
        fs::read_to_string(&log)
            .expect("read")
            .matches("/journal/")
            .count()
    };
    let changes: [&dyn Fn() -> io::Result<()>; 7] = [
        &|| fs::create_dir(node.at("d")),
        &|| fs::File::create(node.at("f")).map(drop),
        &|| symlink("f", node.at("s")),
        &|| fs::hard_link(node.at("f"), node.at("h")),
        &|| fs::rename(node.at("f"), node.at("g")),
        &|| fs::remove_file(node.at("g")),
        &|| fs::remove_dir(node.at("d")),
    ];
    let is_synced = changes.map(|change| {
        let before = syncs();
        change().is_ok() && syncs() > before
    });
    strace.kill().expect("killed");
    strace.wait().expect("ended");
    assert_eq!(is_synced, [true; 7]);
}
