//! Seeded sequences of real SQLite programs on three nodes, with cuts of the network.
//!
//! With one writer, every node ends with all rows and without a conflict. With two writers, each committed row is in the
//! database or in an intact conflict copy.

use std::collections::BTreeSet;
use std::path::Path;

use harness::net::{self, TestNetwork};
use harness::{RunningNode, TestCluster, rounds};
use testkit::{SeededRng, read_seed};

use super::{COUNT, converge, create_database};
use crate::ordered::{SqliteSession, assert_no_conflicts, sqlite};

const NODES: usize = 3;
const STEPS: usize = 40;
/// The sizes of the databases in KiB: in memory, in an overlay file, and a large file.
const SIZES: [usize; 3] = [4, 300, 4500];

struct DatabaseSequence {
    rng: SeededRng,
    sessions: [Option<SqliteSession>; NODES],
    nodes: Vec<RunningNode>,
    net: TestNetwork,
    is_wal: bool,
    is_large: bool,
    /// The first nodes write, and the others only read.
    writers: usize,
    rows: BTreeSet<usize>,
}

impl DatabaseSequence {
    fn step(&mut self) {
        let node: usize = self.rng.below(NODES);
        match self.rng.below(16_u8) {
            0..=4 => {
                let writer = self.rng.below(self.writers);
                self.insert(writer);
            }
            5..=7 => self.read(node),
            8 => drop(self.run(node, "pragma wal_checkpoint(truncate)")),
            9 | 10 if self.sessions[node].is_none() => {
                eprintln!("n{node} connects");
                self.sessions[node] = Some(SqliteSession::open(&self.nodes[node].at("app.db")));
                self.read(node);
            }
            9 | 10 => self.close(node),
            11 => {
                eprintln!("the programs of n{node} die");
                self.sessions[node] = None;
            }
            12 => {
                // A node that is cut off can open a large file only if it has the content.
                if self.is_large {
                    self.settle();
                }
                eprintln!("n{node} is cut off");
                self.net
                    .allow_only(|one, other| (one == node + 1) == (other == node + 1));
            }
            13 => self.net.heal(),
            14 => self.nodes[node].wait_committed(),
            _ => {
                self.settle();
                self.check_readers();
            }
        }
    }

    /// Runs statements that print one line, in the node's connection or else in a program of their own.
    fn run(&mut self, node: usize, statements: &str) -> Option<String> {
        eprintln!("n{node}: {statements}");
        let Some(session) = &mut self.sessions[node] else {
            let mut session = SqliteSession::open(&self.nodes[node].at("app.db"));
            let answer = session.ask(statements);
            session.close();
            return self.check_answer(answer);
        };
        let answer = session.ask(statements);
        if answer.is_empty() {
            self.sessions[node] = None;
        }
        self.check_answer(answer)
    }

    /// A connection fails only if the version that it has read loses a conflict.
    fn check_answer(&self, answer: String) -> Option<String> {
        assert!(!answer.is_empty() || self.writers > 1, "SQLite has failed");
        Some(answer).filter(|answer| !answer.is_empty())
    }

    fn insert(&mut self, node: usize) {
        let row = self.rng.below(1_000_000_000);
        let statements = format!(
            "begin; insert into t values({row}); update filler set data=randomblob(1000) where rowid % 97 = {row} % 97;
             commit; select 'done'"
        );
        if self.run(node, &statements).is_some() {
            self.rows.insert(row);
        }
    }

    fn read(&mut self, node: usize) {
        let count = self.run(node, COUNT);
        if self.writers == 1 && node == 0 {
            assert_eq!(count, Some(self.rows.len().to_string()), "on the writer");
        }
    }

    fn close(&mut self, node: usize) {
        if let Some(session) = self.sessions[node].take() {
            eprintln!("n{node} closes");
            session.close();
        }
    }

    fn settle(&self) {
        eprintln!("the nodes meet");
        self.net.heal();
        converge(&self.nodes);
        for node in &self.nodes {
            node.cli(&["sync", "--timeout", "90s"]);
        }
    }

    fn check_readers(&mut self) {
        for node in 1..NODES {
            if self.writers == 1 && !(self.is_wal && self.sessions[node].is_some()) {
                assert_eq!(self.run(node, COUNT), Some(self.rows.len().to_string()));
            }
        }
    }

    fn check_end(&mut self, scratch: &Path) {
        (0..NODES).for_each(|node| self.close(node));
        self.settle();
        for node in &self.nodes {
            // Opening a database in the folder would change what the next node shows.
            let copy = scratch.join(node.name());
            net::sh(&format!(
                "mkdir {1}; cp {0}/app* {1}",
                node.dir().display(),
                copy.display()
            ));
            let paths = std::fs::read_dir(&copy).expect("read");
            let mut paths = Vec::from_iter(paths.map(|entry| entry.expect("read").path()));
            let listing = format!("{paths:?}");
            paths.retain(|path| path.extension().is_some_and(|ending| ending == "db"));

            let mut found = BTreeSet::new();
            for path in &paths {
                assert_eq!(sqlite(path, "pragma integrity_check"), "ok", "{listing}");
                let rows = sqlite(path, "select x from t");
                found.extend(rows.lines().map(|row| row.parse::<usize>().expect("a row")));
            }
            assert!(found.is_superset(&self.rows), "{found:?} in {listing}");
            if self.writers == 1 {
                assert_eq!(found, self.rows);
                assert!(!listing.contains(".conflict-"), "{listing}");
                assert_no_conflicts(node);
            }
        }
    }
}

fn run_sequences(mode: &str, writers: usize) {
    let first_seed = read_seed("CELLFS_TEST_DATABASE_SEED");
    let count = rounds("CELLFS_TEST_DATABASE_SEQUENCES", 1);
    for seed in (first_seed..).take(count) {
        // One seed gives the four tests all three sizes.
        let variant = writers + usize::from(mode == "wal");
        let size = SIZES[(usize::try_from(seed % 3).expect("small") + variant) % SIZES.len()];
        eprintln!("seed {seed}: journal mode {mode}, {writers} writers, {size} KiB");
        let lab = TestCluster::new();
        let net = TestNetwork::bridge(NODES);
        let mut sequence = DatabaseSequence {
            rng: SeededRng::new(seed),
            sessions: Default::default(),
            nodes: net::cell(&net, &lab),
            net,
            is_wal: mode == "wal",
            is_large: size == SIZES[2],
            writers,
            rows: BTreeSet::new(),
        };
        create_database(&sequence.nodes[0], mode, size);
        sequence.settle();
        (0..STEPS).for_each(|_| sequence.step());
        assert!(!sequence.rows.is_empty());
        sequence.check_end(&lab.dir("copies"));
    }
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sqlite3")]
#[test]
fn one_writer_in_rollback_mode_keeps_all_rows_without_a_conflict() {
    run_sequences("delete", 1);
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sqlite3")]
#[test]
fn one_writer_in_wal_mode_keeps_all_rows_without_a_conflict() {
    run_sequences("wal", 1);
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sqlite3")]
#[test]
fn two_writers_in_rollback_mode_lose_no_row() {
    run_sequences("delete", 2);
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sqlite3")]
#[test]
fn two_writers_in_wal_mode_lose_no_row() {
    run_sequences("wal", 2);
}
