//! Locks and databases outside ordered directories.

use harness::{RunningNode, SOON, TestCluster, TestNodeBuilder, wait_converged, wait_until};
use rustix::io::Errno;

use super::{SqliteSession, lock, open, sqlite, try_lock};

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_lock_holds_when_another_node_changes_the_file_and_across_a_restart() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    nodes[0].write("file", "one");
    nodes[1].wait_for("file", "one");
    let held = lock(&nodes[0].at("file"));
    nodes[1].write("file", "two");
    nodes[0].wait_for("file", "two");
    let second = open(&nodes[0].at("file"));
    assert_eq!(try_lock(&second), Err(Errno::WOULDBLOCK));
    nodes[0].cli(&["node", "restart"]);
    assert_eq!(try_lock(&second), Err(Errno::WOULDBLOCK));
    assert_eq!(try_lock(&open(&nodes[1].at("file"))), Ok(()));
    drop(held);
    second.lock().expect("locked");
}

/// Returns the rows of the table in each version of the database, after checking it.
fn read_versions(node: &RunningNode) -> Vec<String> {
    let names = std::fs::read_dir(node.dir())
        .expect("read")
        .map(|entry| entry.expect("read").file_name());
    let mut names = Vec::from_iter(names.map(|name| name.into_string().expect("text")));
    names.retain(|name| name.ends_with(".db"));
    let scratch = tempfile::tempdir().expect("a directory");
    // Opening a database in the folder would recover it, and so change what the next node shows.
    harness::net::sh(&format!(
        "cp {}/app* {}",
        node.dir().display(),
        scratch.path().display()
    ));
    let read = |name| {
        let path = scratch.path().join(name);
        assert_eq!(
            sqlite(&path, "pragma integrity_check"),
            "ok",
            "{}",
            path.display()
        );
        sqlite(&path, "select group_concat(distinct who) from t")
    };
    let mut versions = Vec::from_iter(names.iter().map(read));
    versions.sort();
    versions
}

/// Lets a program die with a journal on disk, while the second node is away. Returns the stopped first node, and the
/// second node, which has not seen the journal.
fn crash_apart(
    lab: &TestCluster,
    mode: &str,
    last_statements: &str,
) -> (TestNodeBuilder, RunningNode) {
    let mut nodes = lab.cell(2);
    let create = "create table t(who, data); create index i on t(data);
        insert into t select 'first', randomblob(500) from generate_series(1, 300)";
    sqlite(
        &nodes[0].at("app.db"),
        &format!("pragma journal_mode={mode}; {create}"),
    );
    nodes[0].wait_committed();
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    let second = nodes.remove(1).stop();
    let mut session = SqliteSession::open(&nodes[0].at("app.db"));
    assert_eq!(
        session.ask(&format!("pragma cache_size=5; {last_statements}; select 1")),
        "1"
    );
    drop(session);
    nodes[0].wait_committed();
    let first = nodes.remove(0).stop();
    (first, second.start())
}

/// One node's program dies with a journal on disk, while the other node commits.
fn check_merge_after_crash(mode: &str, last_statements: &str, expected: &str) {
    let lab = TestCluster::new();
    let (first, second) = crash_apart(&lab, mode, last_statements);
    sqlite(
        &second.at("app.db"),
        "delete from t; insert into t values('other', 1); vacuum",
    );
    // The second node may have committed the state between two statements, with its log. A merge of that state
    // can leave a third version, which `a_merge_with_a_log_in_use_loses_neither_side` checks.
    second.wait_committed();
    let first = first.start();
    wait_converged(&[&first, &second], "cell", SOON);
    for node in [&first, &second] {
        assert_eq!(read_versions(node), [expected, "other"]);
    }
    let warning = || {
        format!(
            "{:?}{:?}",
            first.try_cli(&["status"]),
            second.try_cli(&["status"])
        )
    };
    wait_until(SOON, || warning().contains("cellfs order "), warning);
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_stale_journal_follows_its_database() {
    check_merge_after_crash(
        "delete",
        "begin; update t set who='lost', data=randomblob(600)",
        "first",
    );
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_write_ahead_log_follows_its_database() {
    check_merge_after_crash(
        "wal",
        "update t set who='kept', data=randomblob(600)",
        "kept",
    );
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_merge_with_a_log_in_use_loses_neither_side() {
    let lab = TestCluster::new();
    let (first, second) = crash_apart(&lab, "wal", "update t set who='kept'");
    let mut session = SqliteSession::open(&second.at("app.db"));
    assert_eq!(session.ask("update t set who='early'; select 1"), "1");
    second.wait_committed();
    let first = first.start();
    let list_names = || harness::net::sh(&format!("ls {}", first.dir().display()));
    wait_until(
        SOON,
        || list_names().matches(".db-wal").count() == 2,
        list_names,
    );

    assert_eq!(session.ask("update t set who='other'; select 1"), "1");
    session.close();
    second.wait_committed();
    wait_converged(&[&first, &second], "cell", SOON);
    for node in [&first, &second] {
        // The order of the two logs decides whether an earlier state stays as a third version, and which.
        let versions = read_versions(node).join(" ");
        let outcomes = ["kept other", "early kept other", "first kept other"];
        assert!(outcomes.contains(&versions.as_str()), "{versions}");
    }
}

#[slow]
#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_write_ahead_log_serves_one_folder_at_a_time() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let second = lab.mount_point("second");
    node.cli(&["mount", &second.display().to_string()]);
    let mut session = SqliteSession::open(&node.at("app.db"));
    assert_eq!(
        session.ask("pragma journal_mode=wal; create table t(x)"),
        "wal"
    );
    assert_eq!(
        session.ask("insert into t values(1); select count(*) from t"),
        "1"
    );
    let mut other = std::process::Command::new(harness::tool("sqlite3"));
    let refused = other
        .arg(second.join("app.db"))
        .arg("insert into t values(2)")
        .output()
        .expect("it starts");
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("lock"),
        "{refused:?}"
    );
    drop(session);
    assert_eq!(
        sqlite(
            &second.join("app.db"),
            "insert into t values(3); select sum(x) from t"
        ),
        "4"
    );
}

#[slow]
#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn two_logs_of_one_database_get_a_database_each() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    sqlite(
        &nodes[0].at("app.db"),
        "pragma journal_mode=wal; create table t(who)",
    );
    nodes[0].wait_committed();
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    let stopped = Vec::from_iter(nodes.into_iter().map(RunningNode::stop));
    let write_alone = |node: RunningNode| {
        let mut session = SqliteSession::open(&node.at("app.db"));
        assert_eq!(
            session.ask(&format!(
                "insert into t values('{}'); select 1",
                node.name()
            )),
            "1"
        );
        drop(session);
        node.wait_committed();
        node.stop()
    };
    let stopped = Vec::from_iter(stopped.into_iter().map(|node| write_alone(node.start())));
    let nodes = Vec::from_iter(stopped.into_iter().map(|node| node.start()));
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    for node in &nodes {
        assert_eq!(read_versions(node), ["n1", "n2"]);
    }
}
