//! What a conflict of a SQLite database leaves in the folder, and when `cellfs status` warns.

use std::collections::BTreeSet;

use harness::{RunningNode, TestCluster};

use super::{COUNT, commit, connect, converge, create_database, status_text};
use crate::conflicts::{json, names};
use crate::ordered::{assert_no_conflicts, sqlite};

const ADVICE: &str = "cellfs order ";

fn list_copies(node: &RunningNode) -> Vec<String> {
    let mut found = names(node.dir());
    found.retain(|name| name.contains(".conflict-"));
    found
}

/// Checks that `cellfs conflicts` lists each copy in the folder, or the database of which it is a log.
pub(super) fn assert_copies_are_listed(node: &RunningNode) {
    let report = json(node, &["conflicts"]);
    let conflicts = report["conflicts"].as_array().expect("a list").iter();
    let copies = conflicts.flat_map(|conflict| conflict["copies"].as_array().expect("a list"));
    let listed = BTreeSet::from_iter(copies.map(|copy| copy["path"].as_str().expect("a path")));
    for name in list_copies(node) {
        let database = name
            .rsplit_once(".db")
            .map(|(stem, _)| format!("{stem}.db"));
        let is_listed = listed.contains(name.as_str())
            || database.is_some_and(|name| listed.contains(name.as_str()));
        assert!(is_listed, "{name} is missing in {listed:?}");
    }
}

/// Keeps the main version of each conflict, and checks that no copy and no warning stays.
pub(super) fn assert_resolving_removes_all_copies(nodes: &[RunningNode]) {
    for conflict in json(&nodes[0], &["conflicts"])["conflicts"]
        .as_array()
        .expect("a list")
    {
        resolve(
            &nodes[0],
            conflict["path"].as_str().expect("a path"),
            "main",
        );
    }
    converge(nodes);
    for node in nodes {
        assert_eq!(list_copies(node), [""; 0]);
        assert_no_conflicts(node);
        assert!(!status_text(node).contains(ADVICE), "{}", status_text(node));
    }
}

fn resolve(node: &RunningNode, name: &str, choice: &str) {
    let path = node.at(name);
    node.cli(&["resolve", path.to_str().expect("text"), "--take", choice]);
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn writing_in_turn_causes_no_warning() {
    for mode in ["delete", "wal"] {
        let lab = TestCluster::new();
        let nodes = lab.cell(2);
        create_database(&nodes[0], mode, 1);
        for node in nodes.iter().cycle().take(4) {
            converge(&nodes);
            sqlite(&node.at("app.db"), "insert into t values(1)");
        }
        converge(&nodes);
        for node in &nodes {
            assert_eq!(sqlite(&node.at("app.db"), COUNT), "4");
            assert!(
                !status_text(node).contains("app.db"),
                "{}",
                status_text(node)
            );
        }
    }
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn all_files_of_two_open_writers_in_wal_mode_are_listed_and_resolved() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    create_database(&nodes[0], "wal", 1);
    converge(&nodes);
    let mut sessions = [0, 1].map(|node| connect(&nodes[node], COUNT));
    converge(&nodes);
    for row in 0..6 {
        let insert = format!("insert into t values({row}); select 1");
        assert_eq!(sessions[row % 2].ask(&insert), "1");
        converge(&nodes);
        nodes.iter().for_each(assert_copies_are_listed);
    }
    assert!(status_text(&nodes[0]).contains(ADVICE));

    for session in sessions {
        session.close();
        converge(&nodes);
        nodes.iter().for_each(assert_copies_are_listed);
    }
    let copies = list_copies(&nodes[0]);
    assert!(copies.len() <= 5, "each row has left a copy: {copies:?}");

    // SQLite applies the log of a copy that it opens, which makes the copy an ordinary file.
    let mut rows = BTreeSet::new();
    for name in names(nodes[0].dir()) {
        if name.rsplit('.').next() == Some("db") {
            rows.extend(
                sqlite(&nodes[0].at(&name), "select x from t")
                    .lines()
                    .map(str::to_owned),
            );
        }
    }
    assert_eq!(rows.len(), 6);
    converge(&nodes);
    nodes.iter().for_each(assert_copies_are_listed);
    assert_resolving_removes_all_copies(&nodes);
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_copy_with_a_journal_that_has_ended_can_be_taken() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    create_database(&nodes[0], "persist", 1);
    converge(&nodes);
    nodes[1].cli(&["node", "pause"]);
    for (row, node) in nodes.iter().enumerate() {
        sqlite(
            &node.at("app.db"),
            &format!("pragma journal_mode=persist; insert into t values({row})"),
        );
        commit(node);
    }
    nodes[1].cli(&["node", "resume"]);
    converge(&nodes);
    assert_copies_are_listed(&nodes[0]);

    resolve(&nodes[0], "app.db", nodes[0].name());
    converge(&nodes);
    assert_eq!(list_copies(&nodes[1]), [""; 0]);
    assert_eq!(sqlite(&nodes[1].at("app.db"), "select x from t"), "0");
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn ordinary_copies_and_their_orphaned_logs_are_listed_but_documents_are_not() {
    let lab = TestCluster::new();
    let nodes = lab.cell(1);
    let node = &nodes[0];
    create_database(node, "delete", 1);
    let [copy, orphan] = ["app.conflict-0123abcd.db", "app.conflict-89abcdef.db-wal"];
    std::fs::copy(node.at("app.db"), node.at(copy)).unwrap();
    sqlite(&node.at(copy), "insert into t values(1)");
    node.write(orphan, "\0rows");
    for name in [
        "notes.txt",
        "notes.conflict-0123abcd.txt",
        "notes.conflict-0123abcd.txt-journal",
    ] {
        node.write(name, "text");
    }
    commit(node);

    let report = json(node, &["conflicts"]);
    assert_eq!(report["conflicts"].as_array().map(Vec::len), Some(1));
    let copies = &report["conflicts"][0]["copies"];
    assert_eq!([&copies[0]["path"], &copies[1]["path"]], [copy, orphan]);
    let database = node.at("app.db");
    let take_log = ["resolve", database.to_str().unwrap(), "--take", orphan];
    assert!(!node.try_cli(&take_log).status.success());

    resolve(node, "app.db", copy);
    assert_eq!(sqlite(&database, COUNT), "1");
    assert!(
        list_copies(node)
            .iter()
            .all(|name| name.starts_with("notes"))
    );
    assert_eq!(list_copies(node).len(), 2);
}
