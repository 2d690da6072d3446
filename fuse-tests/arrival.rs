//! What a node shows and says while the content of large files has not arrived.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use harness::copies::{LONG, run_pin_command, wait_for_file};
use harness::{RunningNode, TestCluster, wait_until};
use rustix::process::Signal;
use testkit::fresh_noise;

const LEN: usize = 300_000;

fn start_pair(lab: &TestCluster) -> (RunningNode, RunningNode) {
    let desktop = lab.first("desktop");
    desktop.write(".gitattributes", "*.bin large=100K\n");
    let laptop = lab.node("laptop").join(&desktop.invite(1)).start();
    laptop.wait_for(".gitattributes", "*.bin large=100K\n");
    (desktop, laptop)
}

fn shows(node: &RunningNode, path: &str, bytes: &[u8]) -> bool {
    fs::read(node.at(path)).is_ok_and(|found| found == bytes)
}

/// Replaces a file in one step, so that no commit has a part of it.
fn save(node: &RunningNode, path: &str, bytes: &[u8]) {
    node.write("draft.bin", bytes);
    fs::rename(node.at("draft.bin"), node.at(path)).expect("renamed");
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn what_a_node_had_stays_usable_when_the_link_ends_during_a_transfer() {
    let lab = TestCluster::new();
    let (desktop, laptop) = start_pair(&lab);
    let [talk, database] = [(); 2].map(|()| fresh_noise(LEN));
    desktop.write("talk.bin", &talk);
    desktop.write("db.bin", &database);
    desktop.write("db.bin-wal", "old log");
    desktop.cli(&["sync"]);
    assert!(shows(&laptop, "db.bin", &database));

    desktop.cli(&["node", "rate", "--upload", "20K", "--limit-local"]);
    let [new_talk, new_database] = [(); 2].map(|()| fresh_noise(10 * LEN));
    save(&desktop, "talk.bin", &new_talk);
    desktop.write("db.bin", &new_database);
    desktop.write("db.bin-wal", "new log");
    desktop.cli(&["sync", "--level", "1"]);
    desktop.write("notes", "other files flow");
    laptop.wait_for("notes", "other files flow");
    wait_for_file(&laptop, "talk.bin", new_talk.len());
    let desktop = desktop.kill();

    let check = |laptop: &RunningNode| {
        assert!(shows(laptop, "talk.bin", &talk) && shows(laptop, "db.bin", &database));
        assert_eq!(laptop.read("db.bin-wal"), "old log");
        let warnings = laptop.status().warnings.join("\n");
        assert!(
            warnings.contains("talk.bin shows its last complete"),
            "{warnings}"
        );
        assert!(warnings.contains("db.bin has not arrived"), "{warnings}");
    };
    check(&laptop);
    let info = laptop.cli(&["info", "--volume", "cell", "talk.bin"]);
    assert!(info.contains("shows the last complete version"), "{info}");
    laptop.cli(&["node", "restart"]);
    check(&laptop);
    let laptop = laptop.kill().start();
    check(&laptop);

    let desktop = desktop.start();
    desktop.cli(&["sync", "--timeout", "120s"]);
    assert!(shows(&laptop, "talk.bin", &new_talk) && shows(&laptop, "db.bin", &new_database));
    assert_eq!(laptop.read("db.bin-wal"), "new log");
}

#[needs::fuse]
#[test]
fn versions_that_were_written_offline_reach_the_other_node() {
    let lab = TestCluster::new();
    let (desktop, mut laptop) = start_pair(&lab);
    for wait in ["sync", "status"] {
        laptop.cli(&["node", "pause"]);
        let name = format!("{wait}.bin");
        let first = fresh_noise(LEN);
        laptop.write(&name, &first);
        laptop.cli(&["sync", "--level", "1"]);
        let commit = laptop.cell().view.expect("a commit");
        laptop.write(&name, fresh_noise(LEN));
        laptop.cli(&["sync", "--level", "1"]);
        laptop.cli(&["node", "resume"]);

        if wait == "sync" {
            laptop.cli(&["sync", "--timeout", "120s"]);
        } else {
            let is_done = || laptop.cli(&["status"]).starts_with("Up to date on 2 of 2");
            wait_until(LONG, is_done, || laptop.cli(&["status"]));
        }
        let stopped = laptop.stop();
        assert!(
            shows(&desktop, &format!(".cellfs/at/{commit}/{name}"), &first),
            "{wait}"
        );
        laptop = stopped.start();
    }
}

#[needs::fuse]
#[test]
fn sync_does_not_wait_for_old_versions_that_no_other_node_keeps() {
    let lab = TestCluster::new();
    let desktop = lab.first("desktop");
    desktop.write(".gitattributes", "*.bin large=100K\n");
    for _ in 0..2 {
        desktop.cli(&["sync"]);
        desktop.write("talk.bin", fresh_noise(LEN));
    }
    desktop.cli(&["sync"]);
    let laptop = lab.node("laptop").join(&desktop.invite(1));
    let laptop = laptop.args(["--keep", "pinned"]).start();
    run_pin_command(&laptop, "pin", "").expect("pinned");

    let report = desktop.cli(&["sync", "--level", "2", "--timeout", "120s", "--json"]);
    let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
    assert!(
        report["durable"] == 2 && report["has_sole_old_version"] == true,
        "{report}"
    );
}

#[needs::fuse]
#[test]
fn status_names_what_no_other_node_keeps() {
    let lab = TestCluster::new();
    let desktop = lab.first("desktop");
    let laptop = lab.node("laptop").join(&desktop.invite(1));
    let laptop = laptop.args(["--keep", "none"]).start();
    desktop.write(".gitattributes", "*.bin large=100K\n");
    desktop.wait_committed();
    desktop.write("db.bin", fresh_noise(LEN));
    desktop.write("db.bin-wal", "log");
    // A node waits only for the content that it keeps.
    laptop.wait_for("db.bin-wal", "log");

    let is_named = || {
        let status = desktop.cli(&["status"]);
        status.contains("only on this node; 2 of 2")
            && status.contains("Only here: volume cell: file db.bin")
    };
    wait_until(LONG, is_named, || desktop.cli(&["status"]));
    let is_named_by_sync = || {
        let notes = desktop.try_cli(&["sync"]).stderr;
        String::from_utf8_lossy(&notes).contains("only on this node; 2 of 2")
    };
    wait_until(LONG, is_named_by_sync, || desktop.cli(&["status"]));
    laptop.stop();
    let is_alone = || {
        desktop
            .status()
            .peers
            .iter()
            .all(|peer| peer.path.is_none())
    };
    wait_until(LONG, is_alone, || desktop.cli(&["status"]));
    let followed = desktop.try_cli(&["status", "--follow"]);
    assert_eq!(followed.status.code(), Some(1), "{followed:?}");
}

/// `fopen` with the mode `w+` opens a file in this way.
#[needs::fuse]
#[needs::programs("perl")]
#[test]
pub(crate) fn a_truncating_open_does_not_wait_for_absent_content() {
    let lab = TestCluster::new();
    let (desktop, laptop) = start_pair(&lab);
    let talk = fresh_noise(LEN);
    desktop.write("talk.bin", &talk);
    desktop.cli(&["sync"]);
    assert!(shows(&laptop, "talk.bin", &talk));
    desktop.cli(&["node", "rate", "--upload", "20K", "--limit-local"]);
    save(&desktop, "talk.bin", &fresh_noise(10 * LEN));
    wait_for_file(&laptop, "talk.bin", 10 * LEN);
    let arriving = fs::metadata(laptop.at("talk.bin")).expect("there").ino();

    // An open that waits for the stopped node gives up on the arriving version, and gets the earlier one.
    desktop.signal(Signal::STOP);
    let script = r#"open(my $file, "+>", "talk.bin") or die $!; print((stat $file)[1])"#;
    // A node can read the flags only of a program that has no more privileges than itself.
    let mut program = Command::new("setpriv");
    program.args(["--ambient-caps=-all", "perl", "-e", script]);
    let opened = harness::run(program.current_dir(laptop.dir()));
    assert_eq!(opened.trim(), arriving.to_string());
    assert_eq!(laptop.read("talk.bin"), "");
}
