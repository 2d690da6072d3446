//! A purge is done only when nothing has its content: no later version, object, snapshot or mirror.

use std::fs;
use std::process::Command;

use harness::git::{commit_all, git, init, rev};
use harness::mirrors::{add_mirror, send_webhook, serve_git, server_repository, wait_for_mirror};
use harness::{RunningNode, SOON, TestCluster, free_port, wait_converged, wait_until};
use testkit::fresh_noise;

use super::super::{ATTRIBUTES, commit, days_later, failure, file_log, gc, retention};
use super::{SECRET, assert_purged, files_with_secret, purge, states};

#[track_caller]
fn wait_for_state(node: &RunningNode, state: &str) {
    let is_reached = || {
        let purges = purge(node, &[]).purges;
        let mut nodes = purges.iter().flat_map(|purge| &purge.nodes);
        nodes.all(|node| node.state.as_str() == state)
    };
    wait_until(SOON, is_reached, || node.cli(&["volume", "purge"]));
}

fn add(lab: &TestCluster, node: &RunningNode, bytes: &[u8]) -> String {
    let path = lab.path("object");
    fs::write(&path, bytes).expect("written");
    let id = node.cli(&["object", "add", &path.to_string_lossy()]);
    id.trim().to_owned()
}

fn large_secret() -> Vec<u8> {
    [fresh_noise(100_000), SECRET.into(), fresh_noise(100_000)].concat()
}

#[needs::fuse]
#[test]
fn later_version_holds_a_purge_until_it_is_accepted_or_removed() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    for name in ["accepted", "removed"] {
        commit(&a, name, format!("{name} {SECRET}"));
    }
    wait_converged(&[&a, &b], "cell", SOON);
    let a = a.stop();
    commit(&b, "accepted", "harmless");
    commit(&b, "removed", format!("{SECRET} edited"));
    let b = b.stop();
    let a = a.start();
    let version = file_log(&a, "removed").remove(0).id;
    commit(&a, "accepted", "clean");
    purge(&a, &["accepted", "--before", "0s", "--yes"]);
    purge(&a, &["removed", "--at", &version, "--yes"]);
    let b = b.start();
    wait_for_state(&a, "held");
    assert_eq!(a.read("removed"), format!("{SECRET} edited"));
    assert!(
        a.cli(&["volume", "purge"])
            .contains("cellfs volume purge accepted --accept")
    );

    let accepted = purge(&b, &["accepted", "--accept"]);
    assert_eq!(states(&accepted), ["done"; 2]);
    assert_eq!(accepted.purges[0].unlisted[0].state.as_str(), "accepted");
    assert_eq!(states(&purge(&a, &[])), ["held"; 2]);
    commit(&a, "removed", "clean too");
    purge(&a, &["removed", "--before", "0s", "--yes"]);
    wait_for_state(&b, "done");
    assert_purged(&a);
    assert_purged(&b);
}

#[needs::fuse]
#[test]
fn new_document_holds_a_purge_until_a_printed_command_decides() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, ".gitattributes", ATTRIBUTES);
    fs::create_dir(a.at("scans")).expect("made");
    commit(&a, "scans/passport", SECRET);
    wait_converged(&[&a, &b], "cell", SOON);
    let b = b.stop();
    purge(&a, &["scans", "--yes"]);
    let a = a.stop();

    let b = b.start();
    let thesis = fresh_noise(50_000);
    commit(&b, "scans/passport", format!("{SECRET} edited"));
    commit(&b, "scans/thesis.bin", &thesis);
    commit(&b, "scans/visa", format!("visa {SECRET}"));
    let a = a.start();
    wait_for_state(&a, "held");
    assert!(!a.at("scans/passport").exists());
    let warnings = a.status().warnings.concat();
    assert!(
        warnings.contains("scans/thesis.bin and scans/visa"),
        "{warnings}"
    );

    let said = a.cli(&["volume", "purge"]);
    let run_printed = |start: &str| {
        let line = said.lines().find(|line| line.starts_with(start));
        let (_, command) = line
            .and_then(|line| line.split_once(": cellfs "))
            .expect(&said);
        a.cli(&Vec::from_iter(command.split(' ').chain(["--yes"])));
    };
    run_printed("To remove scans/visa");
    assert!(a.cli(&["volume", "purge"]).contains("held"));
    run_printed("To keep what stays");
    wait_for_state(&a, "done");
    assert!(!a.status().warnings.concat().contains("purge"));
    for node in [&a, &b] {
        assert!(fs::read(node.at("scans/thesis.bin")).expect("read") == thesis);
        assert_purged(node);
    }
}

#[slow]
#[needs::fuse]
#[test]
fn object_refuses_or_holds_a_purge_and_leaves_no_copy_after_its_deletion() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, ".gitattributes", ATTRIBUTES);
    fs::create_dir(a.at("keys")).expect("made");
    let small = SECRET.as_bytes();
    let large = large_secret();
    commit(&a, "keys/small", small);
    commit(&a, "keys/large.bin", &large);
    let id = add(&lab, &b, small);
    let (code, message) = failure(
        &a,
        &["volume", "purge", "--volume", "cell", "keys", "--yes"],
    );
    assert!(code == Some(1) && message.contains(&id), "{message}");
    a.cli(&["object", "rm", &id]);

    let a = a.stop();
    let id = add(&lab, &b, &large);
    let b = b.stop();
    let a = a.start();
    purge(&a, &["keys", "--yes"]);
    assert_purged(&a);
    let b = b.start();
    wait_for_state(&a, "held");
    assert!(a.cli(&["volume", "purge"]).contains(&id));
    assert!(a.try_cli(&["object", "get", &id, "-"]).stdout == large);
    a.cli(&["object", "rm", &id]);
    wait_for_state(&a, "done");
    assert_purged(&a);
    assert_purged(&b);

    let id = add(&lab, &a, small);
    wait_for_state(&b, "held");
    b.cli(&["object", "rm", &id]);
    wait_for_state(&b, "done");
    assert_purged(&a);
}

/// Starts a node with a purge by an earlier release. Also returns the object that holds the purge.
fn start_with_earlier_purge(lab: &TestCluster) -> (RunningNode, String) {
    let setup = lab.node("n1");
    let archive = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/fuse-tests/retention/earlier-purge.tar.gz"
    );
    let mut tar = Command::new("tar");
    harness::run(tar.args(["-xzf", archive]).current_dir(lab.dir("n1.state")));
    let node = setup.start();
    let report = purge(&node, &[]);
    assert_eq!(states(&report), ["held"]);
    let [held] = &report.purges[0].unlisted[..] else {
        panic!("{report:?}");
    };
    (node, held.object.clone().expect("an object"))
}

#[needs::fuse]
#[test]
fn object_holds_a_purge_of_a_small_file_by_an_earlier_release() {
    let lab = TestCluster::new();
    let (node, id) = start_with_earlier_purge(&lab);
    assert_eq!(node.cli(&["object", "get", &id, "-"]).trim(), SECRET);
    node.cli(&["object", "rm", &id]);
    wait_for_state(&node, "done");
    assert_purged(&node);
}

#[needs::fuse]
#[test]
fn purge_stays_unfinished_until_its_pack_is_gone_despite_a_crash() {
    let lab = TestCluster::new();
    let (node, id) = start_with_earlier_purge(&lab);
    let [pack] = &files_with_secret(node.state())[..] else {
        panic!("{:?}", files_with_secret(node.state()));
    };
    // A mount point cannot be removed.
    harness::run(Command::new("mount").arg("--bind").args([pack, pack]));
    node.cli(&["object", "rm", &id]);
    let has_failed = |node: &RunningNode| {
        assert_ne!(states(&purge(node, &[])), ["done"]);
        node.cli(&["status"]).contains("remove a pack")
    };
    wait_until(SOON, || has_failed(&node), || node.log());
    let node = node.kill().start();
    wait_until(SOON, || has_failed(&node), || node.log());
    let stopped = node.kill();
    harness::run(Command::new("umount").arg(pack));
    let node = stopped.start();
    wait_for_state(&node, "done");
    assert_purged(&node);
}

#[needs::fuse]
#[test]
fn node_that_joined_after_a_cut_deletes_the_chunks_of_a_snapshot() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.cli(&[
        "volume",
        "retention",
        "--yes",
        "--keep-monthly",
        "0",
        "--keep-within",
        "1d",
        "--keep-daily",
        "30",
        "--history",
    ]);
    commit(&a, ".gitattributes", ATTRIBUTES);
    commit(&a, "store.bin", "cut off");
    let large = large_secret();
    commit(&a, "store.bin", &large);
    let version = file_log(&a, "store.bin").remove(0).id;
    let a = days_later(a.stop(), 2);
    commit(&a, "store.bin", fresh_noise(5000));
    commit(&a, "other", "other");
    let a = days_later(a.stop(), 5);
    commit(&a, "other", "later");
    gc(&a);
    assert!(
        retention(&a, &[])
            .history
            .is_some_and(|history| history.complete_from.is_some())
    );
    let b = days_later(lab.node("b").join(&a.invite(1)), 5);
    b.wait_for("other", "later");
    assert!(fs::read(b.at(format!(".cellfs/at/{version}/store.bin"))).expect("read") == large);
    let is_stored = || !files_with_secret(b.state()).is_empty();
    wait_until(SOON, is_stored, || b.log());

    purge(&b, &["store.bin", "--before", "0s", "--yes"]);
    wait_for_state(&a, "done");
    assert_purged(&a);
    assert_purged(&b);
}

#[slow]
#[needs::fuse]
#[test]
fn mirror_neither_publishes_a_dropped_commit_again_nor_pulls_purged_content() {
    let lab = TestCluster::new();
    let port = free_port();
    let node = lab.first("a");
    let server = server_repository(&lab, "main");
    let _daemon = serve_git(&lab, &mut Command::new("env"), "127.0.0.1", port);
    let url = format!("git://127.0.0.1:{port}/a.git");
    let work = init(lab.path("work"));
    let add_file = |name: &str, text: &str| {
        fs::write(work.join(name), text).expect("written");
        commit_all(&work, name)
    };
    let send = |id: &str| {
        git(
            &work,
            &["push", "-qf", &url, &format!("{id}:refs/heads/main")],
        )
    };
    let clean = add_file("readme", "readme");
    send(&add_file("key", SECRET));
    let secret = add_mirror(&node, &[&url, "--pull", "--push"]);
    node.wait_for("key", SECRET);
    wait_for_mirror(&node, "ok", "");
    send(&clean);
    assert_eq!(send_webhook(&node, &secret, "GitHub", "push"), 202);
    node.wait_gone("key");
    let node = node.stop().start();
    wait_for_mirror(&node, "ok", "");
    assert_eq!(rev(&server, "main"), Some(clean));

    node.cli(&["mirror", "remove", &url]);
    purge(&node, &["key", "--yes"]);
    send(&add_file("more", "more"));
    add_mirror(&node, &[&url, "--pull"]);
    wait_for_mirror(&node, "failing", "purged");
    node.cli(&["mirror", "remove", &url]);
    assert!(!node.at("key").exists());
    // A round that was running has a temporary directory.
    wait_until(
        SOON,
        || files_with_secret(node.state()).is_empty(),
        || node.log(),
    );
    assert_purged(&node);
}

#[needs::fuse]
#[test]
fn tags_of_a_purged_blob_go_with_it() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, "key", SECRET);
    let clone = lab.dir("clone");
    git(&clone, &["clone", "-q", &a.url("cell"), "."]);
    git(&clone, &["tag", "plain", "HEAD:key"]);
    git(&clone, &["tag", "-m", "a tag", "annotated", "HEAD:key"]);
    git(&clone, &["push", "-q", "--tags"]);
    wait_converged(&[&a, &b], "cell", SOON);
    purge(&a, &["key", "--yes"]);
    for node in [&a, &b] {
        wait_for_state(node, "done");
        gc(node);
        assert_purged(node);
    }
    let late = lab.node("late").join(&a.invite(1)).start();
    wait_converged(&[&a, &late], "cell", SOON);
}
