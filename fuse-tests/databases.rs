//! SQLite databases outside ordered directories, with readers and writers on several nodes.

mod copies;
mod modes;
mod sequences;

use std::process::Command;

use harness::{RunningNode, SOON, TestCluster, wait_converged, wait_until};

use crate::ordered::{SqliteSession, assert_no_conflicts, sqlite};

const COUNT: &str = "select count(*) from t";

fn converge(nodes: &[RunningNode]) {
    wait_converged(&Vec::from_iter(nodes), "cell", SOON);
}

/// Commits a node's writes, without waiting for a program to give up its lock.
fn commit(node: &RunningNode) {
    node.cli(&["sync", "--level", "1", "--timeout", "90s"]);
}

fn create_database(node: &RunningNode, mode: &str, filler_kib: usize) {
    create_named_database(node, "app.db", mode, filler_kib);
}

fn create_named_database(node: &RunningNode, name: &str, mode: &str, filler_kib: usize) {
    let statements = format!(
        "pragma journal_mode={mode}; create table t(x); create table filler(data);
         insert into filler select randomblob(1000) from generate_series(1, {filler_kib})"
    );
    sqlite(&node.at(name), &statements);
}

/// Opens a connection, and runs `settings` in it. Returns `None` if the program fails.
fn try_connect(node: &RunningNode, settings: &str) -> Option<SqliteSession> {
    let mut session = SqliteSession::open(&node.at("app.db"));
    let answer = session.ask(&format!(
        ".output /dev/null\n{settings};\n.output\nselect 'ready'"
    ));
    (answer == "ready").then_some(session)
}

fn connect(node: &RunningNode, settings: &str) -> SqliteSession {
    try_connect(node, settings).expect("a connection")
}

fn status_text(node: &RunningNode) -> String {
    format!("{:?}", node.try_cli(&["status"]))
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_reader_in_rollback_mode_sees_new_rows_in_its_next_transaction() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    // The reader has made the database, which is a large file.
    create_database(&nodes[1], "delete", 5000);
    converge(&nodes);
    let mut reader = SqliteSession::open(&nodes[1].at("app.db"));
    let insert = || {
        sqlite(
            &nodes[0].at("app.db"),
            "insert into t values(zeroblob(9000))",
        );
        converge(&nodes);
    };
    assert_eq!(reader.ask(COUNT), "0");
    insert();
    assert_eq!(reader.ask(&format!("begin; {COUNT}")), "1");
    insert();
    assert_eq!(reader.ask(COUNT), "1");
    assert_eq!(reader.ask(&format!("commit; {COUNT}")), "2");
    insert();
    assert_eq!(reader.ask(COUNT), "3");

    assert_eq!(
        reader.ask(&format!("insert into t values(4); {COUNT}")),
        "4"
    );
    converge(&nodes);
    assert_eq!(sqlite(&nodes[0].at("app.db"), COUNT), "4");
    assert_no_conflicts(&nodes[0]);
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_reader_in_rollback_mode_reads_and_writes_after_a_restart() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let remote = nodes[0].at("app.db");
    let insert = || {
        sqlite(&remote, "insert into t values(zeroblob(9000))");
        converge(&nodes);
    };
    create_database(&nodes[1], "delete", 5000);
    converge(&nodes);
    let mut reader = SqliteSession::open(&nodes[1].at("app.db"));
    assert_eq!(reader.ask(COUNT), "0");
    insert();
    assert_eq!(reader.ask(COUNT), "1");

    nodes[1].cli(&["node", "restart"]);
    insert();
    assert_eq!(reader.ask(COUNT), "2");
    let statements = format!("insert into t values(3); {COUNT}");
    assert_eq!(reader.ask(&statements), "3");
    converge(&nodes);
    assert_eq!(sqlite(&remote, COUNT), "3");
    assert_no_conflicts(&nodes[0]);
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_read_only_connection_follows_before_its_first_statement_and_through_a_restore() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    create_database(&nodes[0], "delete", 200);
    converge(&nodes);
    let empty = nodes[0].at("empty.db");
    std::fs::copy(nodes[0].at("app.db"), &empty).unwrap();
    let uri = format!("file:{}?mode=ro", nodes[1].at("app.db").display());
    let mut reader = SqliteSession::open(uri.as_ref());
    assert_eq!(reader.ask(".print opened\n"), "opened");

    for count in ["1", "2"] {
        sqlite(&nodes[0].at("app.db"), "insert into t values(1)");
        converge(&nodes);
        assert_eq!(sqlite(&nodes[1].at("app.db"), COUNT), count);
        assert_eq!(reader.ask(COUNT), count);
    }
    std::fs::copy(&empty, nodes[0].at("app.db")).unwrap();
    converge(&nodes);
    assert_eq!(reader.ask(COUNT), "0");
    assert_no_conflicts(&nodes[1]);
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_transaction_that_recovery_finds_in_the_log_beats_a_later_reader() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    create_database(&nodes[0], "wal", 1);
    let mut writer = SqliteSession::open(&nodes[0].at("app.db"));
    let insert = format!("insert into t values(1); {COUNT}");
    assert_eq!(writer.ask(&insert), "1");
    converge(&nodes);

    let laptop = nodes.pop().unwrap();
    laptop.cli(&["node", "pause"]);
    assert_eq!(writer.ask(&insert), "2");
    let server = nodes.pop().unwrap().kill();
    drop(writer);
    let server = server.start();
    assert_eq!(sqlite(&laptop.at("app.db"), COUNT), "1");
    laptop.wait_committed();
    laptop.cli(&["node", "resume"]);

    let nodes = [server, laptop];
    converge(&nodes);
    assert_no_conflicts(&nodes[0]);
    assert_eq!(sqlite(&nodes[1].at("app.db"), COUNT), "2");
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_reader_in_wal_mode_is_named_while_it_is_behind_and_yields_when_it_closes() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    create_database(&nodes[0], "wal", 1);
    let mut writer = SqliteSession::open(&nodes[0].at("app.db"));
    assert_eq!(
        writer.ask(&format!("insert into t values(1); {COUNT}")),
        "1"
    );
    converge(&nodes);
    let mut reader = SqliteSession::open(&nodes[1].at("app.db"));
    assert_eq!(reader.ask(COUNT), "1");
    converge(&nodes);
    assert_eq!(
        writer.ask(&format!("insert into t values(2); {COUNT}")),
        "2"
    );
    converge(&nodes);
    assert!(status_text(&nodes[1]).contains("app.db is behind"));

    // The checkpoint rewrites the reader's database, later than the last transaction.
    assert_eq!(reader.ask("pragma wal_checkpoint(truncate)"), "0|0|0");
    reader.close();
    converge(&nodes);
    assert_eq!(sqlite(&nodes[1].at("app.db"), COUNT), "2");
    converge(&nodes);
    for node in &nodes {
        assert_no_conflicts(node);
        assert!(
            !status_text(node).contains("app.db"),
            "{}",
            status_text(node)
        );
    }
}

/// The journal of a long transaction reaches the reader, which rolls the transaction back in its own folder.
#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_readers_rollback_yields_to_the_end_of_the_transaction() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    create_database(&nodes[0], "delete", 200);
    converge(&nodes);
    let mut reader = SqliteSession::open(&nodes[1].at("app.db"));
    assert_eq!(reader.ask(COUNT), "0");
    let mut writer = SqliteSession::open(&nodes[0].at("app.db"));
    let spill = "pragma cache_size=5; begin; insert into t values(1); update filler set data=randomblob(1000)";
    assert_eq!(writer.ask(&format!("{spill}; {COUNT}")), "1");
    let has_journal = || nodes[1].at("app.db-journal").exists();
    wait_until(SOON, has_journal, || "no journal arrives".to_owned());
    converge(&nodes);

    assert_eq!(reader.ask(COUNT), "0");
    assert_eq!(writer.ask(&format!("commit; {COUNT}")), "1");
    converge(&nodes);
    assert_eq!(reader.ask(COUNT), "1");
    assert_eq!(reader.ask("pragma integrity_check"), "ok");
    assert_no_conflicts(&nodes[1]);
}

/// Both nodes have counted one transaction, so SQLite would take the other node's pages for its own.
#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_connection_never_mixes_its_cache_with_a_concurrent_version() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    create_database(&nodes[0], "delete", 1);
    converge(&nodes);
    let mut later = SqliteSession::open(&nodes[1].at("app.db"));
    assert_eq!(
        later.ask(&format!("begin; insert into t values(2); {COUNT}")),
        "1"
    );
    let mut earlier = SqliteSession::open(&nodes[0].at("app.db"));
    assert_eq!(earlier.ask("insert into t values(1); select x from t"), "1");
    nodes[0].wait_committed();
    assert_eq!(later.ask("commit; select x from t"), "2");
    converge(&nodes);
    assert_eq!(sqlite(&nodes[0].at("app.db"), "select x from t"), "2");
    // The program ends at its first error, without an answer.
    assert_eq!(earlier.ask("select x from t"), "");
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_log_goes_where_its_database_goes_and_returns_with_it() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [desk, laptop] = [&nodes[0], &nodes[1]];
    desk.write(".cellfsignore", "app.db-*\nprivate.db\n");
    create_database(desk, "wal", 1);
    // The program leaves its rows in the log, as after a crash.
    let insert = |name: &str| {
        let statements =
            "pragma journal_mode=wal; create table if not exists t(x); insert into t values(1)";
        let mut command = Command::new("sqlite3");
        command.args(["-cmd", ".dbconfig no_ckpt_on_close on"]);
        harness::run(command.arg(desk.at(name)).arg(statements));
        converge(&nodes);
    };
    insert("private.db");
    insert("app.db");
    assert!(desk.at("private.db-wal").exists() && !laptop.at("private.db-wal").exists());
    let log = crate::conflicts::json(desk, &["log"]);
    let with_one_row = log["log"][0]["id"].as_str().expect("an id");

    sqlite(&desk.at("app.db"), "drop table filler; vacuum");
    insert("app.db");
    let database = desk.at("app.db");
    desk.cli(&[
        "restore",
        database.to_str().expect("text"),
        "--at",
        with_one_row,
    ]);
    converge(&nodes);
    let check = format!("{COUNT}; pragma integrity_check");
    assert_eq!(sqlite(&laptop.at("app.db"), &check), "1\nok");
}
