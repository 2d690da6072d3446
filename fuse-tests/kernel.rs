//! What must hold on every kernel, for root and for an ordinary user.
//!
//! `packaging/test-kernel.sh` runs these tests on Linux 6.1, which cannot restart a node in place.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};

use harness::{RunningNode, SOON, TestCluster, wait_until};
use serde_json::Value;
use testkit::fresh_noise;

const STOP_AND_START: &str = "cellfs node stop, then start the node again";

/// Returns the findings of `cellfs doctor` about the kernel.
fn ask_doctor(node: &RunningNode) -> Vec<Value> {
    let output = node.try_cli(&["doctor", "--json"]);
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let findings = report["findings"].as_array().expect("a list").iter();
    findings
        .filter(|finding| finding["check"] == "kernel")
        .cloned()
        .collect()
}

#[needs::user_mounts]
#[test]
fn config_and_doctor_advise_the_restart_that_works() {
    let lab = TestCluster::new();
    let mut node = lab.first("n1");
    node.write("file", "before");
    let stored = node.try_cli(&["config", "set", "keep=pinned"]);
    let advice = String::from_utf8_lossy(&stored.stderr);
    let findings = ask_doctor(&node);
    assert!(!findings.is_empty(), "doctor does not check the kernel");
    let lack = findings.iter().find(|finding| {
        let message = finding["message"].as_str().expect("a text");
        message.contains("cannot keep folders mounted")
    });
    assert!(!node.cli(&["node", "tags"]).contains("pinned"));

    let restart = node.try_cli(&["node", "restart"]);
    if restart.status.success() {
        assert!(advice.contains("cellfs node restart"), "{advice}");
        assert_eq!(lack, None);
    } else {
        let refusal = String::from_utf8_lossy(&restart.stderr);
        assert!(refusal.contains("Linux 6.9"), "{refusal}");
        assert!(advice.contains(STOP_AND_START), "{advice}");
        assert!(!advice.contains("node restart"), "{advice}");
        let fix = lack.and_then(|finding| finding["fix"].as_str());
        assert!(
            fix.is_some_and(|fix| fix.contains("cellfs node stop")),
            "{findings:?}"
        );

        assert_eq!(node.read("file"), "before", "the refusal keeps the folder");
        node.cli(&["node", "stop"]);
        node = node.stop().start();
    }
    assert!(node.cli(&["node", "tags"]).contains("pinned"));
    assert_eq!(node.read("file"), "before");
    node.stop();
}

#[needs::user_mounts]
#[test]
fn files_travel_between_folders_and_outlive_a_kill() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let b = lab.node("n2").join(&a.invite(1)).start();
    let folder = fs::metadata(a.dir()).expect("a folder");
    let disk = fs::metadata(lab.path("")).expect("a directory");
    assert_ne!(folder.dev(), disk.dev(), "the folder is a mount");

    let mut large = fresh_noise(5 << 20);
    let wait_for_large = |node: &RunningNode, content: &[u8]| {
        let has_arrived = || fs::read(node.at("large")).is_ok_and(|found| found == content);
        wait_until(SOON, has_arrived, || node.log());
    };
    a.write("small", "text");
    a.write("large", &large);
    b.wait_for("small", "text");
    wait_for_large(&b, &large);

    // For root, a kernel with passthrough takes this write past the node.
    let file = fs::File::options().write(true).open(b.at("large"));
    let file = file.expect("opened");
    file.write_all_at(b"changed", 0).expect("written");
    file.sync_all().expect("synced");
    drop(file);
    large[..7].copy_from_slice(b"changed");

    let b = b.kill().start();
    wait_for_large(&b, &large);
    wait_for_large(&a, &large);
    a.stop();
    b.stop();
}
