//! `cellfs volume retention --history` on real nodes, with stock git as the client.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::git::{self, commit_all, git, try_git};
use harness::observers::{fetch_route, url_token_header};
use harness::{RunningNode, SOON, TestCluster, rounds, wait_converged, wait_until};

use super::{EXPIRED, commit, days_later, disk_use, failure, file_log, gc, remove, retention};

pub(super) fn clone(lab: &TestCluster, node: &RunningNode, name: &str) -> PathBuf {
    git(&lab.dir(name), &["clone", "-q", &node.url("cell"), "."]);
    git::fsck(&lab.path(name));
    lab.path(name)
}

/// Points a clone at a node, whose port changes with each start.
pub(super) fn use_node(clone: &Path, node: &RunningNode) {
    git(clone, &["remote", "set-url", "origin", &node.url("cell")]);
}

/// Runs a git command that must fail, and returns its messages.
pub(super) fn refusal(clone: &Path, args: &[&str]) -> String {
    let output = try_git(clone, args);
    let messages = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{args:?}: {messages}");
    messages
}

/// Returns the status and the body of an HTTP request for an earlier version.
pub(super) fn read_past(node: &RunningNode, path: &str, when: &str) -> (u16, String) {
    let route = format!("/v1/files/cell/{path}?at={when}");
    fetch_route(node, &route, &["-H", &url_token_header(node, &[])])
}

pub(crate) fn stores(node: &RunningNode, text: &str) -> bool {
    let all = try_git(
        &node.repo("cell"),
        &["cat-file", "--batch-all-objects", "--batch"],
    );
    String::from_utf8_lossy(&all.stdout).contains(text)
}

/// Runs `gc` until no node has `text` in its repository.
fn cut_off(nodes: &[&RunningNode], text: &str) {
    for node in nodes {
        let is_gone = || {
            gc(node);
            !stores(node, text)
        };
        wait_until(SOON, is_gone, || {
            node.cli(&["volume", "retention"]) + &node.log()
        });
        git::fsck(&node.repo("cell"));
    }
}

/// `CELLFS_TEST_HISTORY_EDITS` sets the number of edits.
#[slow]
#[needs::fuse]
#[test]
fn repository_shrinks_to_less_than_twice_a_fresh_import() {
    let edits = rounds("CELLFS_TEST_HISTORY_EDITS", 1000);
    let files = 200;
    let lab = TestCluster::with_timeout(Duration::from_secs(300 + edits as u64 / 20));
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    a.prune_history("1d");
    let text = |edit: usize| -> String {
        let line = |n| format!("{}\n", blake3::hash(format!("{edit} {n}").as_bytes()));
        (0..16).map(line).collect()
    };
    for edit in 0..edits {
        a.write(&format!("file-{}", edit % files), text(edit));
        // Without a pause, one commit would have many edits.
        std::thread::sleep(Duration::from_millis(3));
    }
    wait_converged(&[&a, &b], "cell", 4 * SOON);
    let before = disk_use(&a.repo("cell"));
    let commits = retention(&a, &[]).history.expect("a report").commits;

    let fresh = lab.node("fresh").start();
    for edit in edits - files..edits {
        fresh.write(&format!("file-{}", edit % files), text(edit));
    }
    fresh.wait_committed();
    gc(&fresh);
    let limit = 2 * disk_use(&fresh.repo("cell"));

    let nodes = [a.stop(), b.stop()].map(|setup| days_later(setup, 2));
    for node in &nodes {
        // No command is needed.
        let size = || disk_use(&node.repo("cell"));
        let patience = SOON + Duration::from_millis(edits as u64 * 5);
        wait_until(
            patience,
            || size() < limit,
            || format!("{} of {limit}\n{}", size(), node.log()),
        );
        eprintln!(
            "{commits} commits, {before} bytes: {} bytes, {} fresh",
            size(),
            limit / 2
        );
    }
    for node in nodes.map(|node| days_later(node.stop(), 2)) {
        git::fsck(&node.repo("cell"));
        assert_eq!(
            node.read(&format!("file-{}", (edits - 1) % files)),
            text(edits - 1)
        );
        assert_eq!(
            fs::read_dir(clone(&lab, &node, node.name()))
                .expect("a clone")
                .count(),
            files + 1
        );
    }
}

#[needs::fuse]
#[test]
fn new_clones_work_after_a_cut_and_an_old_clone_is_told_what_to_do() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    commit(&a, ".gitignore", ".env\n");
    a.write(".env", "hidden");
    commit(&a, "deleted", "first version");
    let old = clone(&lab, &a, "old");
    fs::write(old.join("pushed"), "pushed").expect("written");
    commit_all(&old, "Push before the cut");
    git(&old, &["push", "-q", "origin", "main", "main:side"]);
    commit(&a, "deleted", "second version");
    remove(&a, "deleted");
    commit(&a, "kept", "kept");
    a.prune_history("1d");
    wait_converged(&[&a, &b], "cell", SOON);
    let [a, b] = [a.stop(), b.stop()].map(|setup| days_later(setup, 2));
    cut_off(&[&a, &b], "second version");

    let [one, two] = [(&a, "one"), (&b, "two")].map(|(node, name)| clone(&lab, node, name));
    assert_eq!(git(&one, &["ls-files"]), ".gitignore\nkept\npushed");
    assert_eq!(git(&one, &["rev-parse", "--is-shallow-repository"]), "true");
    fs::write(one.join("kept"), "edited in a clone").expect("written");
    commit_all(&one, "Push after the cut");
    git(&one, &["push", "-q"]);
    b.wait_for("kept", "edited in a clone");
    commit(&b, "new", "new");
    git(&two, &["pull", "-q", "--ff-only"]);
    assert_eq!(git(&two, &["ls-files"]), ".gitignore\nkept\nnew\npushed");
    git::fsck(&two);

    use_node(&old, &a);
    fs::write(old.join("late"), "late").expect("written");
    commit_all(&old, "Work in the old clone");
    for args in [&["push", "--force"][..], &["pull", "--no-rebase"]] {
        let messages = refusal(&old, args);
        assert!(
            messages.contains(EXPIRED) && messages.contains("new branch"),
            "{messages}"
        );
    }
    git(&old, &["push", "-q", "origin", "HEAD:refs/heads/rescued"]);
    let c = days_later(lab.node("c").join(&a.invite(1)), 2);
    wait_converged(&[&a, &b, &c], "cell", SOON);
    let three = clone(&lab, &c, "three");
    assert_eq!(git(&three, &["show", "origin/rescued:late"]), "late");
    for node in [&a, &b, &c] {
        assert!(!node.at("deleted").exists() && node.has(".env", "hidden"));
        git::fsck(&node.repo("cell"));
    }
    assert!(retention(&c, &[]).history.expect("a report").ref_bytes > 0);

    // A shallow clone becomes too old as well.
    commit(&a, "kept", "replaced soon");
    commit(&a, "kept", "last");
    wait_converged(&[&a, &b, &c], "cell", SOON);
    let [a, b, c] = [a, b, c]
        .map(RunningNode::stop)
        .map(|setup| days_later(setup, 4));
    cut_off(&[&a, &b, &c], "replaced soon");
    use_node(&two, &b);
    fs::write(two.join("late"), "from a shallow clone").expect("written");
    commit_all(&two, "Work in the shallow clone");
    assert!(refusal(&two, &["push"]).contains(EXPIRED));
    git(&two, &["push", "-q", "origin", "HEAD:refs/heads/shallow"]);
    wait_converged(&[&a, &b, &c], "cell", SOON);
    let four = clone(&lab, &a, "four");
    assert_eq!(
        git(&four, &["show", "origin/shallow:late"]),
        "from a shallow clone"
    );
    assert_eq!(
        git(&four, &["show", "origin/side:deleted"]),
        "first version"
    );
    let [ours, theirs] = [&four, &old].map(|clone| git(clone, &["rev-list", "origin/rescued"]));
    assert_eq!(ours, theirs);
    [&a, &b, &c]
        .iter()
        .for_each(|node| git::fsck(&node.repo("cell")));
}

#[needs::fuse]
#[test]
fn snapshots_restore_and_older_states_name_the_policy() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, "notes", "morning");
    let morning = file_log(&node, "notes").remove(0).id;
    commit(&node, "notes", "evening");
    let node = days_later(node.stop(), 2);
    commit(&node, "notes", "noon of the third day");
    commit(&node, "notes", "current");
    let node = days_later(node.stop(), 4);
    let policy = Vec::from_iter(
        "--keep-within 1d --keep-daily 4 --keep-monthly 0 --history --yes".split(' '),
    );
    let trial = retention(&node, &[&policy[..], &["--dry-run"]].concat());
    assert!(trial.history.expect("a report").expired_commits >= 3);
    gc(&node);
    assert!(stores(&node, "morning"));
    retention(&node, &policy);
    cut_off(&[&node], "morning");
    assert!(!stores(&node, "third day"));

    let log = node.cli(&["log", "--volume", "cell"]);
    assert!(log.contains("snapshot") && log.contains(EXPIRED), "{log}");
    assert_eq!(node.read(".cellfs/at/3d/notes"), "evening");
    let restore = |when| ["restore", "--volume", "cell", "notes", "--at", when];
    // An unknown commit may also be one that has yet to arrive.
    for (when, expected) in [(morning.as_str(), 400), ("9d", 410)] {
        let (code, message) = failure(&node, &restore(when));
        assert!(
            code == Some(1) && message.contains(EXPIRED),
            "{when}: {message}"
        );
        let error = fs::read(node.at(format!(".cellfs/at/{when}/notes"))).expect_err("removed");
        assert_eq!(error.raw_os_error(), Some(libc::ENODATA), "{when}");
        let (status, body) = read_past(&node, "notes", when);
        assert!(
            status == expected && body.contains(EXPIRED),
            "{status} {body}"
        );
    }
    node.cli(&restore("3d"));
    assert_eq!(node.read("notes"), "evening");
}

#[slow]
#[needs::fuse]
#[test]
fn node_that_returns_after_a_cut_keeps_its_edits_and_revives_nothing() {
    let lab = TestCluster::new();
    let [a, b, c] = lab.cell(3).try_into().expect("three nodes");
    a.prune_history("1d");
    a.write("deleted", "deleted text");
    commit(&a, "notes", "1\n2\n3\n4\n5\n");
    wait_converged(&[&a, &b], "cell", SOON);
    let b = b.stop();
    a.write("notes", "one\n2\n3\n4\n5\n");
    remove(&a, "deleted");
    commit(&a, "from-a", "a");
    wait_converged(&[&a, &c], "cell", SOON);
    let [a, c] = [a.stop(), c.stop()];
    let b = b.start();
    b.write("notes", "1\n2\n3\n4\nfive\n");
    commit(&b, "from-b", "b");
    let b = b.stop();

    let [a, c] = [a, c].map(|setup| days_later(setup, 3));
    cut_off(&[&a], "deleted text");
    c.stop();
    let early = clone(&lab, &a, "early");
    let b = days_later(b, 3);
    a.wait_for("from-b", "b");
    b.wait_for("from-a", "a");
    wait_converged(&[&a, &b], "cell", SOON);
    git(&early, &["pull", "-q", "--ff-only"]);
    for dir in [a.dir(), b.dir(), &early, &clone(&lab, &b, "late")] {
        let files = fs::read_dir(dir).expect("listed").flatten();
        let texts: String = files
            .filter_map(|file| fs::read_to_string(file.path()).ok())
            .collect();
        assert!(
            texts.contains("one\n") && texts.contains("five\n") && !texts.contains("deleted"),
            "{texts}"
        );
    }
    let [a, b] = [a.stop(), b.stop()].map(|setup| days_later(setup, 5));
    cut_off(&[&a, &b], "deleted text");
}

#[needs::fuse]
#[test]
fn a_file_stays_hidden_when_a_cut_removes_its_last_gitignore() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fs::create_dir(node.at("app")).expect("created");
    commit(&node, ".gitignore", "# former rules\n.env\n");
    commit(&node, "app/.gitignore", "unrelated\n");
    commit(&node, "app/.env", "hidden");
    remove(&node, ".gitignore");
    commit(&node, "kept", "kept");
    node.prune_history("1d");
    let node = days_later(node.stop(), 2);
    cut_off(&[&node], "former rules");

    let list = |name| git(&clone(&lab, &node, name), &["ls-files", "app"]);
    assert_eq!(list("one"), "app/.gitignore");
    let warnings = node.status().warnings.join("\n");
    assert!(warnings.contains("path: app/.env."), "{warnings}");
    commit(&node, "app/.gitignore", "");
    assert_eq!(list("two"), "app/.env\napp/.gitignore");
}
