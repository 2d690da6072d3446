//! A file's change time tells when this node got the change, which incremental backups rely on.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use harness::shell::sh;
use harness::{SOON, TestCluster, wait_converged};

const FILES: &str = "edited older-copy private renamed same-time";

#[needs::fuse]
#[test]
fn an_incremental_backup_takes_the_changes_that_arrive_late() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let laptop = nodes.pop().unwrap();
    let desk = nodes.pop().unwrap();
    let create = "mkdir d; cd d; for f in edited older-copy private moved same-time untouched; do echo old >$f; done";
    sh(laptop.dir(), create);
    wait_converged(&[&desk, &laptop], "cell", SOON);

    laptop.cli(&["node", "pause"]);
    let change =
        "echo new >edited; echo new >older-copy; touch -d 2020-01-01 older-copy; chmod 600 private
                  mv moved renamed; echo new 1<>same-time; touch -r untouched same-time";
    sh(&laptop.at("d"), change);
    laptop.wait_committed();
    // A commit that arrives within a second counts from the time at which it was made.
    std::thread::sleep(Duration::from_millis(1100));
    let scratch = tempfile::tempdir().unwrap();
    let state = scratch.path().join("state");
    let back_up = format!(
        "echo $(tar -cvf /dev/null -g {} d | sed -n 's,^d/\\(..*\\),\\1,p' | sort)",
        state.display()
    );
    sh(
        desk.dir(),
        &format!("{back_up}; touch {}/mark", scratch.path().display()),
    );
    // The kernel dates files by a coarse clock.
    std::thread::sleep(Duration::from_millis(20));

    laptop.cli(&["node", "resume"]);
    wait_converged(&[&desk, &laptop], "cell", SOON);
    assert_eq!(sh(desk.dir(), &back_up).trim(), FILES);

    let desk = desk.stop().start();
    let list_changed = format!(
        "echo $(find d -type f -cnewer {}/mark -printf '%f\\n' | sort)",
        scratch.path().display()
    );
    assert_eq!(sh(desk.dir(), &list_changed).trim(), FILES);

    let read_time =
        || fs::metadata(desk.at("d/edited")).map(|file| (file.ctime(), file.ctime_nsec()));
    let before = read_time().unwrap();
    laptop.write("d/other", "new");
    desk.wait_for("d/other", "new");
    assert_eq!(read_time().unwrap(), before);
}
