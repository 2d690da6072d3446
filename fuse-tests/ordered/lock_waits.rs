//! Waits for locks end as on a disk: with the lock's process, with a signal, or in a deadlock.

use std::fs;
use std::process::{Command, Stdio};

use harness::shell::shell_command;
use harness::{TestCluster, run, tool};

use super::behaviour::ordered_cell;
use super::{lock, order};

#[needs::fuse]
#[test]
fn a_shell_opens_an_empty_lock_file_that_another_node_has_locked() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    nodes[0].write("db/lock", "");
    nodes[0].write("db/data", "");
    nodes[1].wait_for("db/data", "");
    let held = lock(&nodes[0].at("db/lock"));
    let shell = |script: &str| {
        let mut command = shell_command(script);
        command.current_dir(nodes[1].at("db"));
        command
    };
    let tried = shell("(flock -n -E 75 9) 9>lock")
        .status()
        .expect("it runs");
    assert_eq!(tried.code(), Some(75));

    // A file that has just got content is emptied only under the lease.
    nodes[0].write("db/data", "a long line");
    let mut waiting = shell("echo new > data; (flock 9 && touch ran) 9>lock");
    let mut waiting = waiting.spawn().expect("it runs");
    std::thread::sleep(std::time::Duration::from_millis(1500));
    assert!(!nodes[1].at("db/ran").exists());
    drop(held);
    assert!(waiting.wait().expect("a child").success());
    assert_eq!(nodes[1].read("db/data"), "new\n");
}

#[needs::fuse]
#[test]
fn one_of_two_programs_that_lock_directories_in_opposite_order_gets_an_error() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    order(&nodes[0], "logs", &[]);
    for path in ["db/a", "db/b", "logs/a", "logs/b"] {
        nodes[0].write(path, "");
        nodes[1].wait_for(path, "");
    }
    let started = lab.dir("started");
    let script = r#"exec 8<"$1" 9<"$2"; flock 8; touch "$3/$$"
        until [ "$(ls "$3" | wc -l)" = 2 ]; do sleep 0.1; done; flock 9"#;
    let jobs = [
        (&nodes[0], ["db/a", "logs/a"]),
        (&nodes[1], ["logs/b", "db/b"]),
    ];
    let jobs = jobs.map(|(node, paths)| {
        let mut command = Command::new("sh");
        command
            .args(["-c", script, "job"])
            .args(paths)
            .arg(&started);
        command.current_dir(node.dir()).stderr(Stdio::piped());
        command.spawn().expect("it runs")
    });
    let outputs = jobs.map(|job| job.wait_with_output().expect("a child"));
    let failed = Vec::from_iter(outputs.iter().filter(|output| !output.status.success()));
    assert_eq!(failed.len(), 1, "{outputs:?}");
    let said = String::from_utf8_lossy(&failed[0].stderr);
    assert!(said.contains("deadlock"), "{said}");
}

#[needs::fuse]
#[test]
fn record_locks_and_signals_behave_as_on_the_plain_disk() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let script = lab.path("lock_waits.py");
    fs::write(&script, include_str!("lock_waits.py")).expect("written");
    for dir in [&lab.dir("plain"), node.dir()] {
        run(Command::new(tool("python3")).arg(&script).current_dir(dir));
    }
}
