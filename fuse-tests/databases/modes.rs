//! SQLite with other journal and locking modes than the default, and with attached databases.

use std::path::Path;
use std::process::Command;

use harness::{RunningNode, SOON, TestCluster, wait_until};

use super::{
    COUNT, commit, connect, converge, create_database, create_named_database, status_text,
};
use crate::ordered::{assert_no_conflicts, sqlite};

/// Begins a transaction that exceeds its cache, and so writes the database before its end.
const SPILL: &str =
    "pragma cache_size=5; begin; insert into t values(1); update filler set data=randomblob(1100)";

fn start_pair(lab: &TestCluster, mode: &str, filler_kib: usize) -> Vec<RunningNode> {
    let nodes = lab.cell(2);
    create_database(&nodes[0], mode, filler_kib);
    converge(&nodes);
    nodes
}

fn assert_sync_fails(node: &RunningNode, reason: &str) {
    let refusal = node.try_cli(&["sync"]);
    let said = String::from_utf8_lossy(&refusal.stderr);
    assert!(
        !refusal.status.success() && said.contains(reason),
        "{refusal:?}"
    );
}

/// Lets a reader find an unfinished transaction after its writer has ended it, and runs `statements` in the reader.
fn roll_back_while_apart(nodes: &[RunningNode], settings: &str, statements: &str) {
    let mut reader = connect(&nodes[1], &format!("{COUNT}; {settings}"));
    let mut writer = connect(&nodes[0], settings);
    assert_eq!(writer.ask(&format!("{SPILL}; select 1")), "1");
    commit(&nodes[0]);
    converge(nodes);
    nodes[1].cli(&["node", "pause"]);
    assert_eq!(writer.ask("commit; select 1"), "1");
    writer.close();
    commit(&nodes[0]);

    assert_eq!(reader.ask(&format!("{statements}; select 'done'")), "done");
    commit(&nodes[1]);
    reader.close();
    nodes[1].cli(&["node", "resume"]);
    converge(nodes);
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_readers_rollback_yields_however_it_ends_the_journal() {
    let lab = TestCluster::new();
    let nodes = start_pair(&lab, "delete", 200);
    let read = "select 1 from t where 0";
    let immediate = format!("begin immediate; {read}; commit");
    let cases = [
        ("truncate", read),
        ("persist", read),
        ("delete", &immediate),
        ("persist", &immediate),
    ];
    for (done, (mode, statements)) in (1..).zip(cases) {
        eprintln!("{mode}: {statements}");
        roll_back_while_apart(&nodes, &format!("pragma journal_mode={mode}"), statements);
        assert_no_conflicts(&nodes[0]);
        assert_eq!(sqlite(&nodes[0].at("app.db"), COUNT), done.to_string());
        converge(&nodes);
    }
}

/// A connection that keeps the lock of its rollback announces no transaction.
#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn an_exclusive_connection_yields_after_its_rollback_unless_it_writes() {
    let lab = TestCluster::new();
    let nodes = start_pair(&lab, "delete", 200);
    let read = "\n.output /dev/null\npragma locking_mode=exclusive; select 1 from t;\n.output\n";
    roll_back_while_apart(&nodes, "select 1", read);
    assert_no_conflicts(&nodes[0]);

    let write = format!(
        "{read}.output /dev/null\npragma journal_mode=memory;\n.output\ninsert into t values(7)"
    );
    roll_back_while_apart(&nodes, "select 1", &write);
    assert_eq!(sqlite(&nodes[0].at("app.db"), "select x from t"), "1\n7");
    assert!(nodes[0].cli(&["conflicts"]).contains("app.conflict-"));
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn the_checkpoint_of_an_exclusive_connection_yields_to_later_rows() {
    let lab = TestCluster::new();
    let nodes = start_pair(&lab, "wal", 1);
    let mut first = connect(
        &nodes[0],
        "pragma locking_mode=exclusive; insert into t values(1)",
    );
    commit(&nodes[0]);
    converge(&nodes);
    let mut reader = connect(
        &nodes[1],
        &format!("pragma locking_mode=exclusive; {COUNT}"),
    );
    assert_eq!(first.ask(&format!("insert into t values(2); {COUNT}")), "2");
    commit(&nodes[0]);
    assert_eq!(reader.ask("pragma wal_checkpoint(truncate)"), "0|0|0");
    reader.close();
    converge(&nodes);

    // The first program has become a reader too.
    assert_eq!(
        sqlite(
            &nodes[1].at("app.db"),
            &format!("insert into t values(3); {COUNT}")
        ),
        "3"
    );
    converge(&nodes);
    first.close();
    converge(&nodes);
    assert_no_conflicts(&nodes[0]);
    assert_eq!(sqlite(&nodes[0].at("app.db"), COUNT), "3");
}

/// An exclusive connection does not remove the shared memory of another program.
#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn the_shared_memory_of_a_reader_brings_no_earlier_version_back() {
    let lab = TestCluster::new();
    let nodes = start_pair(&lab, "wal", 1);
    let exclusive = "pragma locking_mode=exclusive";
    let mut writer = connect(&nodes[0], &format!("{exclusive}; insert into t values(1)"));
    commit(&nodes[0]);
    converge(&nodes);
    nodes[1].cli(&["node", "pause"]);
    drop(connect(&nodes[1], COUNT));
    commit(&nodes[1]);
    sqlite(&nodes[1].at("app.db"), &format!("{exclusive}; {COUNT}"));
    commit(&nodes[1]);
    assert_eq!(
        writer.ask(&format!("insert into t values(2); {COUNT}")),
        "2"
    );
    writer.close();
    commit(&nodes[0]);

    nodes[1].cli(&["node", "resume"]);
    converge(&nodes);
    assert_no_conflicts(&nodes[0]);
    assert_eq!(sqlite(&nodes[1].at("app.db"), COUNT), "2");
}

/// The program applies an earlier log and removes its own, all under one lock.
#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_short_exclusive_writer_beats_a_later_reader_of_the_same_log() {
    let lab = TestCluster::new();
    let nodes = start_pair(&lab, "wal", 300);
    drop(connect(&nodes[0], "insert into t values(1)"));
    converge(&nodes);
    nodes[1].cli(&["node", "pause"]);
    sqlite(
        &nodes[0].at("app.db"),
        "pragma locking_mode=exclusive; insert into t values(2)",
    );
    commit(&nodes[0]);
    assert_eq!(sqlite(&nodes[1].at("app.db"), COUNT), "1");
    commit(&nodes[1]);
    nodes[1].cli(&["node", "resume"]);
    converge(&nodes);
    assert_no_conflicts(&nodes[0]);
    assert_eq!(sqlite(&nodes[1].at("app.db"), COUNT), "2");
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("sqlite3")]
#[test]
fn an_open_reader_follows_a_writer_that_keeps_its_lock() {
    let lab = TestCluster::new();
    let nodes = start_pair(&lab, "delete", 200);
    let mut writer = connect(&nodes[0], "pragma locking_mode=exclusive");
    let mut readers = [(); 2].map(|()| connect(&nodes[1], COUNT));
    for count in 1..=4 {
        assert_eq!(writer.ask("insert into t values(1); select 1"), "1");
        commit(&nodes[0]);
        converge(&nodes);
        if count == 3 {
            nodes[1].cli(&["node", "restart"]);
        }
        assert_eq!(readers[count % 2].ask(COUNT), count.to_string());
    }
    writer.close();
    converge(&nodes);
    for mut reader in readers {
        assert_eq!(reader.ask(COUNT), "4");
        reader.close();
    }
    // The kernel reports a close late.
    let read = |node: usize| std::fs::read(nodes[node].at("app.db")).unwrap();
    wait_until(
        SOON,
        || read(0) == read(1),
        || "the files differ".to_owned(),
    );

    let mut second = connect(&nodes[1], COUNT);
    let mut writer = connect(&nodes[0], "pragma locking_mode=exclusive");
    for count in ["5", "6"] {
        assert_eq!(writer.ask("insert into t values(1); select 1"), "1");
        commit(&nodes[0]);
        converge(&nodes);
        assert_eq!(second.ask(COUNT), count);
    }
    writer.close();
    converge(&nodes);
    assert_eq!(
        second.ask(&format!("insert into t values(1); {COUNT}")),
        "7"
    );
    converge(&nodes);
    assert_eq!(
        sqlite(
            &nodes[0].at("app.db"),
            &format!("{COUNT}; pragma integrity_check")
        ),
        "7\nok"
    );
    assert_no_conflicts(&nodes[0]);
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_transaction_without_a_journal_on_the_disk_is_sent_only_after_its_end() {
    let lab = TestCluster::new();
    // The journal of an earlier program stays beside the database.
    let nodes = start_pair(&lab, "persist", 300);
    let state = "select count(*), (select count(distinct length(data)) from filler) from t";
    let cases = [
        "pragma journal_mode=memory",
        "pragma journal_mode=off; pragma locking_mode=exclusive",
    ];
    for (done, settings) in cases.into_iter().enumerate() {
        let mut writer = connect(
            &nodes[0],
            &format!(
                "{settings}; {}",
                SPILL.replace("1100", &format!("110{done}"))
            ),
        );
        assert_sync_fails(&nodes[0], "no journal on the disk");
        let is_named = || status_text(&nodes[0]).contains("no journal on the disk");
        wait_until(SOON, is_named, || status_text(&nodes[0]));
        assert!(!nodes[0].try_cli(&["node", "restart"]).status.success());
        nodes[0].write("note", settings);
        nodes[1].wait_for("note", settings);
        assert_eq!(sqlite(&nodes[1].at("app.db"), state), format!("{done}|1"));

        assert_eq!(writer.ask("commit; select 1"), "1");
        commit(&nodes[0]);
        converge(&nodes);
        assert_eq!(
            sqlite(&nodes[1].at("app.db"), state),
            format!("{}|1", done + 1)
        );
        assert!(!is_named());
    }
}

fn attach(node: &RunningNode) -> String {
    format!("attach '{}' as o", node.at("other.db").display())
}

fn insert_into_both(node: &RunningNode) -> String {
    let insert = "insert into main.t values(1); insert into o.t values(zeroblob(9000))";
    format!("{}; begin; {insert}; commit", attach(node))
}

fn count_both(node: &RunningNode) -> String {
    let count = "select count(*), (select count(*) from o.t) from main.t";
    sqlite(&node.at("app.db"), &format!("{}; {count}", attach(node)))
}

/// Lets a program on the first node die after it has written one of two databases.
fn crash_with_super_journal(lab: &TestCluster) -> Vec<RunningNode> {
    let nodes = start_pair(lab, "delete", 1);
    create_named_database(&nodes[0], "other.db", "delete", 300);
    converge(&nodes);

    crash_in(&nodes[0].at("app.db"), &insert_into_both(&nodes[0]));
    nodes
}

/// Runs a program that dies when `other.db` grows.
fn crash_in(database: &Path, statements: &str) {
    let mut command = Command::new("prlimit");
    command.args(["--fsize=200000", "--core=0"]);
    command.arg(harness::tool("sqlite3")).arg(database);
    let status = command.arg(statements).status();
    assert_eq!(status.expect("it starts").code(), None);
}

#[needs::fuse]
#[needs::programs("sqlite3", "prlimit")]
#[test]
fn a_transaction_with_a_super_journal_stays_until_its_own_machine_has_recovered_it() {
    let lab = TestCluster::new();
    let nodes = crash_with_super_journal(&lab);
    assert_sync_fails(&nodes[0], "attached databases");
    assert!(!nodes[1].at("app.db-journal").exists() && !nodes[1].at("other.db-journal").exists());
    assert_eq!(count_both(&nodes[1]), "0|0");

    assert_eq!(count_both(&nodes[0]), "0|0");
    sqlite(&nodes[0].at("app.db"), &insert_into_both(&nodes[0]));
    converge(&nodes);
    assert_eq!(count_both(&nodes[1]), "1|1");
    assert_no_conflicts(&nodes[1]);
}

#[needs::fuse]
#[needs::programs("sqlite3", "prlimit")]
#[test]
fn a_recovered_transaction_with_a_super_journal_is_rolled_back_under_another_path() {
    for is_super_journal_committed in [false, true] {
        let lab = TestCluster::new();
        let mut nodes = crash_with_super_journal(&lab);
        if is_super_journal_committed {
            assert_sync_fails(&nodes[0], "attached databases");
        }
        let first = nodes.remove(0).kill().start();
        nodes.push(first);
        converge(&nodes);

        // The path that the journals have named leads nowhere now.
        let _first = nodes.remove(1).stop();
        assert!(nodes[0].at("app.db-journal").exists());
        assert_eq!(count_both(&nodes[0]), "0|0");
    }
}

#[needs::fuse]
#[needs::programs("sqlite3", "prlimit")]
#[test]
fn recovery_finds_a_super_journal_that_is_not_replicated() {
    for (is_local, has_ended) in [(false, false), (true, false), (false, true), (true, true)] {
        let lab = TestCluster::new();
        let mut nodes = start_pair(&lab, "delete", 1);
        create_named_database(&nodes[0], "other.db", "delete", 300);
        nodes[0].write(".cellfsignore", "/private\n");
        converge(&nodes);
        let dir = if is_local {
            nodes[0].at("private")
        } else {
            lab.path("private")
        };
        std::fs::create_dir(&dir).expect("created");
        let statements = format!(
            "create table t(x); attach '{}' as a; {}; begin; insert into main.t values(1);
             insert into a.t values(1); insert into o.t values(zeroblob(9000)); commit",
            nodes[0].at("app.db").display(),
            attach(&nodes[0])
        );
        crash_in(&dir.join("main.db"), &statements);
        if has_ended {
            // SQLite commits by removing that file.
            harness::shell::sh(&dir, "rm main.db-mj*");
        }
        let first = nodes.remove(0).kill().start();
        nodes.push(first);
        converge(&nodes);

        let _first = nodes.remove(1).stop();
        harness::shell::sh(&lab.path(""), "rm -rf private");
        let expected = if has_ended { "1" } else { "0" };
        assert_eq!(sqlite(&nodes[0].at("app.db"), COUNT), expected);
    }
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn the_databases_of_one_transaction_arrive_together() {
    let lab = TestCluster::new();
    let nodes = start_pair(&lab, "delete", 1);
    create_named_database(&nodes[0], "other.db", "delete", 300);
    converge(&nodes);
    let attach = attach(&nodes[0]);
    let mut writer = connect(
        &nodes[0],
        &format!("pragma locking_mode=exclusive; {attach}; pragma journal_mode=memory"),
    );
    let both = "begin; insert into main.t values(1); insert into o.t values(1); commit";
    let spill = "pragma o.cache_size=5; begin; update o.filler set data=randomblob(1100)";
    assert_eq!(writer.ask(&format!("{both}; {spill}; select 1")), "1");
    assert_sync_fails(&nodes[0], "no journal on the disk");
    nodes[0].write("note", "later");
    nodes[1].wait_for("note", "later");
    let counts = || ["app.db", "other.db"].map(|name| sqlite(&nodes[1].at(name), COUNT));
    assert_eq!(counts(), ["0", "0"]);

    assert_eq!(writer.ask("commit; select 1"), "1");
    commit(&nodes[0]);
    converge(&nodes);
    assert_eq!(counts(), ["1", "1"]);
}
