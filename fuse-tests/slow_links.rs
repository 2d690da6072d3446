//! Transfers under a rate limit: they survive pauses and kills, show their progress, and stay small.

use std::fs;
use std::io::Write;

use harness::copies::LONG;
use harness::observers::fetch_route;
use harness::{RunningNode, TestCluster, wait_converged, wait_until};
use serde_json::Value;
use testkit::fresh_noise;

const PHOTO_BYTES: usize = 500_000;

fn start_pair(lab: &TestCluster) -> (RunningNode, RunningNode) {
    let a = lab.first("a");
    a.write(".gitattributes", "*.bin large=100K\n");
    let b = lab.node("b").join(&a.invite(1)).start();
    b.wait_for(".gitattributes", "*.bin large=100K\n");
    (a, b)
}

/// Returns the bytes that a node has sent to its only peer since its start.
fn sent_bytes(node: &RunningNode) -> usize {
    let page = fetch_route(node, "/metrics", &[]).1;
    let line = page
        .lines()
        .find(|line| line.starts_with("cellfs_member_sent_bytes_total{"));
    let bytes = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
    bytes.expect("a count")
}

#[slow]
#[needs::fuse]
#[test]
fn transfers_go_on_after_pauses_and_kills() {
    let lab = TestCluster::new();
    let (a, mut b) = start_pair(&lab);
    b.cli(&["node", "pause"]);
    let names = ["1.jpg", "2.jpg", "3.jpg", "4.jpg", "film.bin"];
    let files = names.map(|name| (name, fresh_noise(PHOTO_BYTES)));
    for (name, bytes) in &files {
        a.write(name, bytes);
    }
    a.cli(&["sync", "--level", "1"]);
    a.cli(&["node", "rate", "--upload", "200K", "--limit-local"]);
    b = b.kill().start();
    b.write("offline", "written in the pause");
    let health = b.try_cli(&["status", "--check"]);
    assert!(
        health.status.code() == Some(6)
            && String::from_utf8_lossy(&health.stdout).contains("cellfs node resume"),
        "{health:?}"
    );
    assert!(!b.at("1.jpg").exists());

    b.cli(&["node", "resume"]);
    let before = sent_bytes(&a);
    // No period between two interruptions is long enough for all photos.
    for round in 1..=3 {
        wait_until(
            LONG,
            || sent_bytes(&a) - before > round * 550_000,
            || a.cli(&["status"]),
        );
        if round == 1 {
            let status = a.cli(&["status"]);
            assert!(
                status.contains("b lacks 1.") && status.contains(" s left"),
                "{status}"
            );
        }
        if round == 2 {
            b = b.kill().start();
        } else {
            b.cli(&["node", "pause"]);
            b.cli(&["node", "resume"]);
        }
    }
    assert!(a.cli(&["status", "--follow"]).contains("b lacks"));
    let sent = sent_bytes(&a) - before;
    let a = a.stop();
    for (name, bytes) in &files {
        assert!(fs::read(b.at(name)).expect(name) == *bytes, "{name}");
    }
    assert!(sent < 7 * PHOTO_BYTES, "{sent}");
    assert_eq!(a.start().read("offline"), "written in the pause");
}

#[needs::fuse]
#[test]
fn edits_and_text_cost_few_bytes() {
    let lab = TestCluster::new();
    let (a, b) = start_pair(&lab);
    let mut document = fresh_noise(2_000_000);
    let count = |name: &str, bytes: &[u8], change: &dyn Fn()| {
        let before = sent_bytes(&a);
        change();
        a.cli(&["sync"]);
        wait_converged(&[&a, &b], "cell", LONG);
        assert!(fs::read(b.at(name)).expect(name) == bytes, "{name}");
        sent_bytes(&a) - before
    };
    let send = |name: &str, bytes: &[u8]| count(name, bytes, &|| a.write(name, bytes));
    assert!(send("document", &document) > document.len());
    document.splice(1_000_000..1_000_000, *b"a new line");
    assert!(send("document", &document) < document.len() / 20);
    // A commit catches the temporary file of a save.
    document.splice(500_000..500_000, *b"another line");
    assert!(send("document.tmp", &document) < document.len() / 20);
    let mut growing = fresh_noise((4 << 20) - 1000);
    assert!(send("growing", &growing) > growing.len());
    let log: String = (0..200_000)
        .map(|n| format!("request {n} succeeded\n"))
        .collect();
    assert!(send("log.bin", log.as_bytes()) < log.len() / 4);
    // This append makes the file a large one.
    growing.extend([7; 2000]);
    let append = || {
        let file = fs::File::options().append(true).open(a.at("growing"));
        file.and_then(|mut file| file.write_all(&[7; 2000]))
            .expect("appended");
    };
    assert!(count("growing", &growing, &append) < growing.len() / 3);

    let limits = a.cli(&["node", "rate", "--download", "1M", "--json"]);
    let limits: Value = serde_json::from_str(&limits).expect("JSON");
    assert!(
        limits["download"] == 1 << 20 && limits["upload"].is_null(),
        "{limits}"
    );
    assert_eq!(
        a.try_cli(&["node", "rate", "--upload", "0"]).status.code(),
        Some(2)
    );
}
