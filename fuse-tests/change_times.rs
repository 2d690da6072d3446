//! A file's change time tells when this node got the change, which incremental backups rely on.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, wait_converged, wait_until};
use testkit::noise;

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

#[needs::fuse]
#[test]
fn a_late_change_outlasts_a_kill_just_after_the_first_start() {
    let lab = TestCluster::new();
    let [desk, laptop]: [_; 2] = lab.cell(2).try_into().expect("two");
    sh(laptop.dir(), "mkdir d; echo old >d/notes");
    desk.wait_for("d/notes", "old\n");
    laptop.cli(&["node", "pause"]);
    laptop.write("d/notes", "new\n");
    laptop.wait_committed();
    // A commit that arrives within a second counts from the time at which it was made.
    std::thread::sleep(Duration::from_millis(1100));
    fs::write(lab.path("mark"), "").unwrap();

    laptop.cli(&["node", "resume"]);
    laptop.cli(&["sync"]);
    let desk = desk.kill().start();
    assert_changed_after_mark(&lab, &desk);
}

/// Returns two nodes, of which the first holds a repository back. The cluster's file `mark` is newer than that hold.
fn hold_repository(lab: &TestCluster) -> [RunningNode; 2] {
    let [desk, laptop]: [_; 2] = lab.cell(2).try_into().expect("two");
    let commit = "git add .; git -c user.name=Me -c user.email=me@example.invalid commit -qm work";
    sh(
        laptop.dir(),
        &format!("git init -q d; cd d; echo old >notes; echo old >other; {commit}"),
    );
    wait_converged(&[&desk, &laptop], "cell", SOON);

    desk.cli(&["node", "rate", "--download", "100K", "--limit-local"]);
    laptop.cli(&["node", "pause"]);
    laptop.write("d/film", noise(1, 12 << 20));
    sh(
        &laptop.at("d"),
        &format!("echo new >notes; echo new >other; {commit}"),
    );
    laptop.wait_committed();
    laptop.cli(&["node", "resume"]);
    wait_until(
        SOON,
        || desk.cell().view == laptop.cell().view,
        || desk.log(),
    );
    // A change that appears within a second counts from its arrival.
    std::thread::sleep(Duration::from_millis(1100));
    fs::write(lab.path("mark"), "").unwrap();
    assert_eq!(fs::read_to_string(desk.at("d/notes")).unwrap(), "old\n");
    // The kernel dates files by a coarse clock.
    std::thread::sleep(Duration::from_millis(20));
    [desk, laptop]
}

fn assert_changed_after_mark(lab: &TestCluster, node: &RunningNode) {
    let find = format!("find d/notes -cnewer {}", lab.path("mark").display());
    assert_eq!(sh(node.dir(), &find).trim(), "d/notes");
}

#[needs::fuse]
#[test]
fn a_change_that_has_waited_for_a_large_file_counts_from_its_appearance() {
    let lab = TestCluster::new();
    let [desk, _laptop] = hold_repository(&lab);
    desk.cli(&["node", "rate", "--download", "none"]);
    desk.wait_for("d/notes", "new\n");
    assert_changed_after_mark(&lab, &desk);
    assert_changed_after_mark(&lab, &desk.stop().start());
}

#[needs::fuse]
#[test]
fn a_hold_that_ends_under_a_wrong_clock_leaves_no_change_time_in_the_future() {
    let lab = TestCluster::new();
    let [desk, _laptop] = hold_repository(&lab);
    let desk = desk.stop().clock_ahead("+2d").start();
    desk.cli(&["node", "rate", "--download", "none"]);
    desk.wait_for("d/notes", "new\n");

    let desk = desk.stop().under::<&str>([]).start();
    let find = "find d/notes -newerct '1 hour'";
    assert_eq!(sh(desk.dir(), find), "");
}

#[needs::fuse]
#[test]
fn a_change_counts_from_the_crash_that_has_ended_its_hold() {
    let lab = TestCluster::new();
    let [desk, _laptop] = hold_repository(&lab);
    let other = fs::File::options().append(true).open(desk.at("d/other"));
    let mut other = other.unwrap();
    other.write_all(b"more\n").unwrap();
    let killed = desk.kill();
    drop(other);

    let desk = killed.start();
    desk.cli(&["node", "rate", "--download", "none"]);
    desk.wait_for("d/notes", "new\n");
    assert_changed_after_mark(&lab, &desk);
}

#[needs::fuse]
#[test]
fn a_modification_time_in_the_future_does_not_become_the_change_time() {
    let lab = TestCluster::new();
    let [desk, laptop]: [_; 2] = lab.cell(2).try_into().expect("two");
    sh(laptop.dir(), "echo text >file; touch -d 2200-01-01 file");
    wait_converged(&[&desk, &laptop], "cell", SOON);
    for node in [desk, laptop] {
        let file = fs::metadata(node.at("file")).unwrap();
        assert!(file.ctime() < file.mtime(), "{}", node.name());
    }
}
