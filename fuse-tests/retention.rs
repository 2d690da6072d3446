//! The retention policy on real nodes: what gets deleted, what stays, and what users are told.

mod clocks;
pub(crate) mod history;
pub(crate) mod purge;
mod question;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use cellfs_history::reports::LogEntry;
use cellfs_retention::reports::{ExpiryReport, RetentionReport, VolumeGcReport};
use harness::copies::{wait_for_copy, wait_for_same};
use harness::git::{self, git};
use harness::tree::{chunk_bytes, disk_use};
use harness::{
    RunningNode, SOON, TestCluster, TestNodeBuilder, rounds, wait_converged, wait_until,
};
use serde::de::DeserializeOwned;
use testkit::fresh_noise;

/// Lowers the threshold so that the tests need little data.
const ATTRIBUTES: &str = "*.bin large=1K\n";
const EXPIRED: &str = "older than the retention policy";

fn days_later(setup: TestNodeBuilder, days: u32) -> RunningNode {
    setup.clock_ahead(&format!("+{days}d")).start()
}

fn json_field<T: DeserializeOwned>(node: &RunningNode, args: &[&str], field: &str) -> T {
    let mut all: serde_json::Value = serde_json::from_str(&node.cli(args)).expect("JSON");
    serde_json::from_value(all[field].take()).expect("the documented shape")
}

fn retention(node: &RunningNode, flags: &[&str]) -> RetentionReport {
    let output = node.cli(&[&["volume", "retention", "--json"], flags].concat());
    serde_json::from_str(&output).expect("JSON")
}

/// Returns the number of versions that the node keeps for a reason.
fn kept(node: &RunningNode, reason: &str) -> u64 {
    let all = retention(node, &[]).kept.into_iter();
    let matching = all.filter(|kept| kept.reason == reason);
    matching.map(|kept| kept.amount.versions).sum()
}

fn gc(node: &RunningNode) -> ExpiryReport {
    let mut all: Vec<VolumeGcReport> = json_field(node, &["node", "gc", "--json"], "gc");
    all.remove(0).expiry
}

/// Runs `gc` until the node stores nothing that has expired.
fn free_expired(node: &RunningNode) {
    let is_done = || gc(node).blocked.is_none();
    wait_until(SOON, is_done, || format!("{:?}", gc(node)));
    assert_eq!(retention(node, &[]).expired.versions, 0);
}

/// Waits until a policy of one second keeps no version for its age.
fn wait_for_expiry(node: &RunningNode) {
    let is_over = || kept(node, "within") + kept(node, "former-ref") == 0;
    wait_until(SOON, is_over, || node.cli(&["volume", "retention"]));
}

fn wait_for_peer(node: &RunningNode, state: &str) {
    let is_so = || node.status().peers[0].state.as_str() == state;
    wait_until(SOON, is_so, || node.cli(&["status"]));
}

fn failure(node: &RunningNode, args: &[&str]) -> (Option<i32>, String) {
    let output = node.try_cli(args);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), message)
}

fn commit(node: &RunningNode, path: &str, bytes: impl AsRef<[u8]>) {
    node.write(path, bytes);
    node.wait_committed();
}

fn remove(node: &RunningNode, path: &str) {
    fs::remove_file(node.at(path)).expect("removed");
    node.cli(&["sync", "--level", "1"]);
}

fn file_log(node: &RunningNode, path: &str) -> Vec<LogEntry> {
    let args = ["log", "--json", "-n", "1000", "--volume", "cell", path];
    json_field(node, &args, "log")
}

#[slow]
#[needs::fuse]
#[test]
fn disk_use_returns_to_one_version_and_then_to_nothing() {
    let len = rounds("CELLFS_TEST_VERSION_MIB", 8) << 20;
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    a.keep_only("1 day");
    let mut content = fresh_noise(len);
    for version in 0..rounds("CELLFS_TEST_VERSIONS", 6) {
        // Whole versions are stored as containers, and edits in packs.
        if version % 3 == 0 {
            content = fresh_noise(len);
            a.write("film", &content);
        } else {
            let part = fresh_noise(len / 4);
            let at = version % 4 * (len / 4);
            content[at..][..part.len()].copy_from_slice(&part);
            let file = File::options().write(true).open(a.at("film"));
            file.expect("opened")
                .write_all_at(&part, at as u64)
                .expect("written");
        }
        a.cli(&["sync", "--timeout", "90s"]);
    }
    assert_eq!(gc(&a), ExpiryReport::default(), "nothing is a day old");
    let len = len as u64;
    assert!(chunk_bytes(&a).min(chunk_bytes(&b)) > 2 * len);

    let [a, b] = [a.stop(), b.stop()].map(|setup| days_later(setup, 2));
    wait_for_peer(&a, "connected");
    free_expired(&a);
    let is_small = |node: &RunningNode, most: u64| {
        disk_use(node.state()) < most + disk_use(&node.state().join("reserve"))
    };
    assert!(is_small(&a, len + len / 10), "{}", disk_use(a.state()));
    let without_gc = || is_small(&b, len + len / 10);
    wait_until(SOON, without_gc, || b.cli(&["volume", "retention"]));
    eprintln!(
        "one version of {len} bytes: {:?}",
        [&a, &b].map(|node| disk_use(node.state()))
    );
    let nodes = [a, b];
    wait_for_same(&nodes, "film", &content);

    remove(&nodes[0], "film");
    nodes[1].wait_gone("film");
    let nodes = nodes
        .map(RunningNode::stop)
        .map(|setup| days_later(setup, 4));
    for node in &nodes {
        wait_for_peer(node, "connected");
        free_expired(node);
        assert!(is_small(node, len / 10), "{}", disk_use(node.state()));
        git::fsck(&node.repo("cell"));
    }
    eprintln!(
        "no version: {:?}",
        nodes.each_ref().map(|node| disk_use(node.state()))
    );
}

#[needs::fuse]
#[test]
fn history_commands_name_the_policy_and_kept_versions_still_restore() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, ".gitattributes", ATTRIBUTES);
    let [first, last_of_day, current] = [(); 3].map(|()| fresh_noise(200_000));
    commit(&node, "a.bin", &first);
    commit(&node, "a.bin", &last_of_day);
    let node = days_later(node.stop(), 2);
    commit(&node, "a.bin", &current);
    let node = days_later(node.stop(), 4);

    let default = "--keep-within 30d --keep-daily 60 --keep-monthly 24";
    let trial = retention(
        &node,
        &[
            "--keep-within=1d",
            "--keep-daily=0",
            "--keep-monthly=0",
            "--dry-run",
        ],
    );
    assert_eq!((trial.expired.versions, trial.expired.bytes), (2, 400_000));
    assert_eq!(gc(&node), ExpiryReport::default());
    assert!(node.cli(&["volume", "retention"]).contains(default));

    // The second version was current at the end of the first of these two days.
    node.cli(&[
        "volume",
        "retention",
        "--yes",
        "--keep-monthly",
        "0",
        "--keep-within",
        "1d",
        "--keep-daily",
        "2",
    ]);
    assert_eq!(kept(&node, "daily"), 1);
    free_expired(&node);
    let log = file_log(&node, "a.bin");
    let expired: Vec<_> = log.iter().filter(|entry| entry.expired).collect();
    assert_eq!(expired.len(), 1, "{log:?}");
    assert!(
        node.cli(&["log", "--volume", "cell", "a.bin"])
            .contains(EXPIRED)
    );
    let old = &expired[0].id;
    let error = fs::read(node.at(format!(".cellfs/at/{old}/a.bin"))).expect_err("deleted");
    assert_eq!(error.raw_os_error(), Some(libc::ENODATA));
    assert!(node.log().contains(EXPIRED));
    let restore = |id| ["restore", "--volume", "cell", "a.bin", "--at", id];
    let (code, message) = failure(&node, &restore(old));
    assert!(code == Some(1) && message.contains(EXPIRED), "{message}");
    assert!(fs::read(node.at("a.bin")).expect("read") == current);

    node.cli(&restore(&log[1].id));
    assert!(fs::read(node.at("a.bin")).expect("read") == last_of_day);
    // Content that was deleted can be written again.
    commit(&node, "again.bin", &first);
    let node = days_later(node.stop(), 40);
    free_expired(&node);
    assert!(fs::read(node.at("again.bin")).expect("read") == first);
    assert!(fs::read(node.at("a.bin")).expect("read") == last_of_day);
}

#[needs::fuse]
#[test]
fn node_that_was_away_longer_than_the_policy_loses_nothing_and_revives_nothing() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let b = lab.node("b").args(["--keep", "pinned"]).join(&a.invite(1));
    let b = b.start();
    a.keep_only("1d");
    commit(&a, ".gitattributes", ATTRIBUTES);
    let [renamed, own] = [(); 2].map(|()| fresh_noise(100_000));
    a.write("renamed.bin", &renamed);
    a.write("deleted.bin", fresh_noise(100_000));
    commit(&a, "notes", "1\n2\n3\n4\n5\n");
    wait_converged(&[&a, &b], "cell", SOON);
    let b = b.stop();
    wait_for_peer(&a, "unreachable");
    gc(&a);
    commit(&a, "unseen.bin", fresh_noise(100_000));
    a.write("notes", "one\n2\n3\n4\n5\n");
    for name in ["renamed.bin", "deleted.bin", "unseen.bin"] {
        remove(&a, name);
    }
    let a = a.stop();

    // Node b never had the content of the file that it renames.
    let b = b.start();
    fs::rename(b.at("renamed.bin"), b.at("new-name.bin")).expect("renamed");
    b.write("own.bin", &own);
    commit(&b, "notes", "1\n2\n3\n4\nfive\n");
    let b = b.stop();

    let a = days_later(a, 3);
    free_expired(&a);
    assert!(file_log(&a, "unseen.bin").iter().any(|entry| entry.expired));
    assert_eq!(kept(&a, "absent-member"), 2);
    // A member that is known to support retention does not prevent a change while it is away.
    assert_eq!(
        retention(&a, &["--keep-within", "2d", "--yes"]).unreached,
        ["b"]
    );

    let nodes = [a, days_later(b, 3)];
    wait_for_same(&nodes, "new-name.bin", &renamed);
    wait_for_same(&nodes, "own.bin", &own);
    for node in &nodes {
        node.wait_for("notes", "one\n2\n3\n4\nfive\n");
        assert!(!node.at("deleted.bin").exists() && !node.at("unseen.bin").exists());
    }
    // Node b has shown the deleted file until now, so its period has only begun.
    let setups = nodes.map(RunningNode::stop);
    let nodes = setups.map(|setup| days_later(setup, 6));
    wait_for_peer(&nodes[0], "connected");
    free_expired(&nodes[0]);
    assert!(
        file_log(&nodes[0], "deleted.bin")
            .iter()
            .any(|entry| entry.expired)
    );
    wait_for_copy(&nodes[0], "new-name.bin", &nodes[0], true);
}

#[needs::fuse]
#[test]
fn wrong_clock_or_open_file_on_another_node_deletes_nothing() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let b = lab.node("b").args(["--keep", "pinned"]).join(&a.invite(1));
    let b = b.start();
    commit(&a, ".gitattributes", ATTRIBUTES);
    let content = fresh_noise(100_000);
    commit(&a, "open.bin", &content);
    wait_converged(&[&a, &b], "cell", SOON);
    let mut open = File::open(b.at("open.bin")).expect("opened");
    remove(&a, "open.bin");
    b.wait_gone("open.bin");

    let a = days_later(a.stop(), 3000);
    wait_for_peer(&a, "connected");
    let is_refused_by_b = |report: ExpiryReport| {
        let why = report.blocked.unwrap_or_default();
        report.freed.versions == 0 && why.contains("node b still needs")
    };
    assert!(is_refused_by_b(gc(&a)), "the clock of b is right");

    b.keep_only("1s");
    wait_for_expiry(&b);
    assert_eq!(kept(&a, "within"), 0);
    assert!(is_refused_by_b(gc(&a)), "b has the file open");
    let mut read = Vec::new();
    open.read_to_end(&mut read).expect("fetched from a");
    assert!(read == content);
    drop(open);
    free_expired(&a);
    assert!(chunk_bytes(&a) < 50_000);
}

#[needs::fuse]
#[test]
fn pushed_volume_keeps_everything_and_a_policy_spares_refs_and_objects() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let work = git::init(lab.path("work"));
    git(&work, &["remote", "add", "origin", &node.url("cell")]);
    git(&work, &["lfs", "install", "--local"]);
    git(&work, &["lfs", "track", "*.bin"]);
    let commit_version = || {
        let content = fresh_noise(100_000);
        fs::write(work.join("a.bin"), &content).expect("written");
        git::commit_all(&work, "version");
        let id = git(&work, &["lfs", "ls-files", "--long"])[..64].to_owned();
        (id, content)
    };
    let tagged = commit_version();
    git(&work, &["tag", "v1"]);
    let replaced = commit_version();
    let current = commit_version();
    git(&work, &["push", "-q", "origin", "main", "v1"]);
    git(&work, &["checkout", "-q", "-b", "side", "v1"]);
    let on_branch = [commit_version(), commit_version()];
    git(&work, &["push", "-q", "origin", "side"]);
    let add = |name: &str| {
        let path = lab.path(name);
        let content = fresh_noise(100_000);
        fs::write(&path, &content).expect("written");
        let id = node.cli(&["object", "add", path.to_str().expect("UTF-8")]);
        (id.trim().to_owned(), content)
    };
    let object = add("object");
    let deleted_object = add("deleted");
    let api = node.url("cell").replace("/cell.git", "/v1/objects/");
    harness::run(Command::new("curl").args(["-fsS", "-XDELETE", &(api + &deleted_object.0)]));
    assert_eq!(retention(&node, &[]).policy, None);
    assert_eq!(gc(&node), ExpiryReport::default());

    let is_readable = |(id, content): &(String, Vec<u8>)| {
        node.try_cli(&["object", "get", id, "-"]).stdout == *content
    };
    let stored_bytes = |(id, _): &(String, Vec<u8>)| -> u64 {
        json_field(&node, &["object", "stat", "--json", id], "length_here")
    };
    node.keep_only("1s");
    wait_for_expiry(&node);
    free_expired(&node);
    assert_eq!((stored_bytes(&replaced), kept(&node, "ref")), (0, 3));
    assert!(on_branch.iter().all(is_readable));

    git(&work, &["push", "-q", "origin", ":side"]);
    let trial = retention(
        &node,
        &[
            "--keep-within=1h",
            "--keep-daily=0",
            "--keep-monthly=0",
            "--dry-run",
        ],
    );
    assert_eq!(trial.expired.versions, 0, "the branch was deleted just now");
    wait_for_expiry(&node);
    free_expired(&node);
    assert_eq!(on_branch.each_ref().map(stored_bytes), [0, 0]);
    assert!([&tagged, &current, &object].into_iter().all(is_readable));
    assert!(chunk_bytes(&node) < 390_000, "{}", chunk_bytes(&node));

    // git-lfs uploads deleted content again.
    git(&work, &["push", "-q", "origin", "side"]);
    free_expired(&node);
    assert!(on_branch.iter().all(is_readable));
}

#[needs::fuse]
#[test]
fn kill_during_a_deletion_loses_no_kept_content() {
    let lab = TestCluster::new();
    let mut node = lab.first("a");
    let calls = ["unlink,unlinkat", "fsync,fdatasync"];
    for turn in 0..testkit::sized("CELLFS_TEST_EXPIRY_KILLS", 2, 4) {
        node.cli(&["volume", "retention", "--keep-all"]);
        // The old version is a container, and the only holder of half of the new version's chunks.
        let mut content = fresh_noise(5 << 20);
        commit(&node, "film", &content);
        content.truncate(2 << 20);
        content.extend(fresh_noise(3 << 20));
        let mut file = File::options().write(true).open(node.at("film"));
        file.as_mut()
            .expect("opened")
            .write_all(&content)
            .expect("written");
        drop(file);
        node.wait_committed();
        node = node.kill().start();
        node.keep_only("1s");
        wait_for_expiry(&node);

        let mut strace = crate::gc::kill_at_syscall(&node, calls[turn % 2], 1 + turn / 2);
        node.try_cli(&["node", "gc"]);
        let setup = node.kill();
        strace.wait().expect("a child");
        node = setup.start();
        git::fsck(&node.repo("cell"));
        assert!(fs::read(node.at("film")).expect("read") == content);
        free_expired(&node);
        assert!(fs::read(node.at("film")).expect("read") == content);
        assert!(chunk_bytes(&node) < 5_600_000, "{}", chunk_bytes(&node));
    }
}

#[needs::fuse]
#[test]
fn data_of_the_first_release_keeps_everything_until_it_gets_a_policy() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    let archive = "fuse-tests/retention/first-release.tar.gz";
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(archive);
    let mut tar = Command::new("tar");
    harness::run(
        tar.arg("-xzf")
            .arg(archive)
            .current_dir(lab.dir("n1.state")),
    );
    let node = setup.start();
    assert_eq!(retention(&node, &[]).policy, None);
    assert_eq!(gc(&node), ExpiryReport::default());
    assert_eq!(kept(&node, "keep-all"), 3);

    node.cli(&["node", "forget", "n2"]);
    node.keep_only("1s");
    wait_for_expiry(&node);
    free_expired(&node);
    let log = file_log(&node, "file.bin");
    assert_eq!(
        log.iter().filter(|entry| entry.expired).count(),
        2,
        "{log:?}"
    );
    assert_eq!(node.read("file.bin"), "three\n".repeat(1000));
    assert_eq!(
        node.cli(&[
            "object",
            "get",
            "73b302203f42ee47a9ff10bd91aeb4cd6e3757321bb2965bfe3db7c539674908",
            "-"
        ]),
        "stored by id"
    );
    git::fsck(&node.repo("cell"));
}

#[test]
fn unreadable_policies_are_refused_with_the_accepted_forms() {
    let lab = TestCluster::new();
    let node = lab.node("a").serve().start();
    for (flags, expected) in [
        (&["--keep-within", "soon"][..], "such as 30d, 30days"),
        (&["--keep-within", "6m"], "minutes or months"),
        (
            &["--keep-within=0", "--keep-daily=0", "--keep-monthly=0"],
            "no old version at all",
        ),
        (&["--keep-daily", "99999"], "at most 36500"),
        (&["--keep-all", "--keep-daily", "1"], "cannot be used with"),
    ] {
        let (code, message) = failure(&node, &[&["volume", "retention"], flags].concat());
        assert!(code == Some(2) && message.contains(expected), "{message}");
    }
    let policy = retention(&node, &[]).policy.expect("the default");
    assert_eq!(policy.keep_within, 30 * 86_400);
}
