//! Old versions, deleted files and git-lfs content of other branches have their copies too.

use std::fs;

use cellfs_retention::reports::RetentionReport;
use harness::copies::LONG;
use harness::git::{self, git};
use harness::tree::chunk_bytes;
use harness::{RunningNode, TestCluster, wait_until};
use testkit::fresh_noise;

use super::{json, settle};

/// Writes a file, and returns its path in the history.
fn commit(node: &RunningNode, path: &str, bytes: &[u8]) -> String {
    node.write(path, bytes);
    node.wait_committed();
    let log: serde_json::Value = json(node, &["log", "-n", "1", "--volume", "cell", path]);
    let id = log["log"][0]["id"].as_str().expect("a commit");
    format!(".cellfs/at/{id}/{path}")
}

#[needs::fuse]
#[test]
fn history_survives_the_replacement_of_every_node_and_still_expires() {
    const LEN: usize = 12 << 20;
    let lab = TestCluster::new();
    let [a, b]: [_; 2] = lab.cell(2).try_into().expect("two");
    a.cli(&["copies", "2", "--heal-after", "1h"]);
    fs::create_dir(a.at("scratch")).expect("created");
    commit(
        &a,
        ".gitattributes",
        b"*.bin large=1K\n/scratch/** copies=1\n",
    );
    let mut history = Vec::new();
    let mut bytes = fresh_noise(LEN);
    for version in 0..6 {
        bytes[version << 20] ^= 1;
        history.push((commit(&a, "disk.bin", &bytes), bytes.clone()));
    }
    for path in ["deleted.bin", "scratch/deleted.bin"] {
        let bytes = fresh_noise(20_000);
        history.push((commit(&a, path, &bytes), bytes));
        fs::remove_file(a.at(path)).expect("removed");
    }
    let work = git::init(lab.path("work"));
    let pushed = fresh_noise(30_000);
    git(&work, &["lfs", "install", "--local"]);
    git(&work, &["lfs", "track", "*.raw"]);
    fs::write(work.join("side.raw"), &pushed).expect("written");
    git::commit_all(&work, "side");
    let pushed_id = git(&work, &["lfs", "ls-files", "--long"])[..64].to_owned();
    git(&work, &["push", &a.url("cell"), "HEAD:refs/heads/side"]);
    // Two copies of 6 versions, a deleted file and the pushed file, and one copy from `scratch`.
    let report = settle(&b, 17);
    assert_eq!(
        (
            report.status.content.files,
            report.status.old_versions.files
        ),
        (1, 8)
    );

    assert!(report.status.old_versions.bytes < LEN as u64, "{report:?}");
    commit(&a, ".gitattributes", b"*.bin large=1K\n");
    settle(&b, 18);

    let join = |name| lab.node(name).join(&b.invite(1)).start();
    let c = join("c");
    let d = join("d");
    let lost = a.name().to_owned();
    drop(a.kill());
    b.cli(&["node", "forget", &lost, "--yes"]);
    b.cli(&["node", "leave"]);
    settle(&c, 18);
    for node in [&c, &d] {
        assert!(chunk_bytes(node) < 2 * LEN as u64, "versions share chunks");
    }
    let d = d.stop();
    for (path, bytes) in &history {
        assert!(fs::read(c.at(path)).expect(path) == *bytes, "{path}");
    }
    let fetched = lab.path("fetched");
    c.cli(&[
        "object",
        "get",
        &pushed_id,
        fetched.to_str().expect("UTF-8"),
    ]);
    assert!(fs::read(fetched).expect("read") == pushed);

    let d = d.start();
    c.keep_only("1s");
    // The current file and the pushed one stay, and nobody fetches the rest again.
    settle(&c, 4);
    for node in [&c, &d] {
        let is_deleted = || {
            node.cli(&["node", "gc"]);
            let report: RetentionReport = json(node, &["volume", "retention"]);
            let kept = report.kept.iter().map(|kept| kept.amount.versions);
            (kept.sum::<u64>(), report.expired.versions) == (2, 0)
        };
        wait_until(LONG, is_deleted, || node.cli(&["volume", "retention"]));
    }
    assert_eq!(settle(&d, 4).status.old_versions.files, 1);
}
