//! Seeded sequences of real SQLite programs on three nodes, with cuts of the network and restarts in place. The seed also
//! draws the settings.
//!
//! No reader sees half a transaction. With one writer, every node ends with all rows and without a conflict. With two
//! writers, each committed row is in the database or in an intact conflict copy, and all copies are listed.

use std::collections::BTreeSet;
use std::path::Path;

use harness::net::{self, TestNetwork};
use harness::{RunningNode, TestCluster, rounds};
use testkit::{SeededRng, read_seed};

use super::copies::{assert_copies_are_listed, assert_resolving_removes_all_copies};
use super::{commit, converge, create_named_database, status_text, try_connect};
use crate::conflicts::names;
use crate::ordered::{SqliteSession, assert_no_conflicts, sqlite};
use crate::restart::restart_in_place;

const NODES: usize = 3;
const STEPS: usize = 40;
/// The sizes of the databases in KiB: in memory, in an overlay file, and a large file.
const SIZES: [usize; 3] = [40, 300, 4500];
/// The journal modes that the programs of one database can mix. SQLite in the mode `off` ignores every journal.
const JOURNAL_MODES: [&[&str]; 5] = [
    &["wal"],
    &["wal"],
    &["delete", "truncate", "persist"],
    &["delete", "truncate", "persist", "memory"],
    &["memory", "off"],
];

/// The settings of the programs on one node.
#[derive(Debug)]
struct ProgramSettings {
    journal_mode: &'static str,
    is_exclusive: bool,
    syncs: bool,
}

impl ProgramSettings {
    fn draw(rng: &mut SeededRng, journal_modes: &[&'static str]) -> Self {
        let mut settings = Self {
            journal_mode: journal_modes[rng.below(journal_modes.len())],
            is_exclusive: rng.one_in(3),
            syncs: !rng.one_in(4),
        };
        // Nothing would tell the end of a transaction, so the database would wait until the program ends.
        settings.syncs |= settings.is_exclusive && !settings.has_journal();
        settings
    }

    fn has_journal(&self) -> bool {
        !["memory", "off"].contains(&self.journal_mode)
    }
}

#[derive(Debug)]
struct SequenceSettings {
    is_wal: bool,
    size: usize,
    /// Each transaction also writes the attached database `other.db`.
    attaches: bool,
    programs: [ProgramSettings; NODES],
}

impl SequenceSettings {
    fn draw(rng: &mut SeededRng) -> Self {
        let journal_modes = JOURNAL_MODES[rng.below(JOURNAL_MODES.len())];
        Self {
            is_wal: journal_modes == ["wal"],
            size: SIZES[rng.below(SIZES.len())],
            attaches: rng.one_in(3),
            programs: [(); NODES].map(|()| ProgramSettings::draw(rng, journal_modes)),
        }
    }

    /// Returns the names of the databases in SQL, and the stems of their files.
    fn list_databases(&self) -> &'static [(&'static str, &'static str)] {
        &[("main", "app"), ("o", "other")][..=usize::from(self.attaches)]
    }

    /// Repeats a statement for each database, whose name replaces `DB`.
    fn for_each_database(&self, statement: &str, separator: &str) -> String {
        let databases = self.list_databases().iter();
        Vec::from_iter(databases.map(|(name, _)| statement.replace("DB", name))).join(separator)
    }
}

struct DatabaseSequence {
    rng: SeededRng,
    sessions: [Option<SqliteSession>; NODES],
    nodes: Vec<RunningNode>,
    net: TestNetwork,
    settings: SequenceSettings,
    /// The first nodes write, and the others only read.
    writers: usize,
    rows: BTreeSet<usize>,
}

impl DatabaseSequence {
    fn step(&mut self) {
        let node: usize = self.rng.below(NODES);
        let writer = self.rng.below(self.writers);
        match self.rng.below(19_u8) {
            0..=4 => self.insert(writer),
            5..=7 => drop(self.read(node)),
            8 => drop(self.run(node, "pragma wal_checkpoint(truncate)")),
            9 | 10 if self.sessions[node].is_none() => {
                self.connect(node);
                self.read(node);
            }
            9 | 10 => self.close(node),
            11 => self.kill(node),
            12 => {
                // A node that is cut off can open a large file only if it has the content.
                if self.settings.size == SIZES[2] {
                    self.settle();
                }
                self.cut_off(node);
            }
            13 => self.net.heal(),
            14 => commit(&self.nodes[node]),
            15 => self.run_long_transaction(writer, node),
            16 => restart_in_place(&self.nodes[node]),
            17 => self.restart_beside_reader(writer),
            _ => {
                self.settle();
                self.check_readers();
            }
        }
    }

    fn connect(&mut self, node: usize) {
        let program = &self.settings.programs[node];
        let mut statements = Vec::new();
        if program.is_exclusive {
            statements.push("pragma locking_mode=exclusive".to_owned());
        }
        if self.settings.attaches {
            statements.push(format!(
                "attach '{}' as o",
                self.nodes[node].at("other.db").display()
            ));
        }
        statements.push(format!("pragma journal_mode={}", program.journal_mode));
        statements.push(
            self.settings
                .for_each_database("pragma DB.cache_size=5", "; "),
        );
        if !program.syncs {
            statements.push(
                self.settings
                    .for_each_database("pragma DB.synchronous=off", "; "),
            );
        }
        eprintln!("n{node} connects");
        self.sessions[node] = try_connect(&self.nodes[node], &statements.join("; "));
    }

    /// Runs statements that print one line, in the node's connection or else in a program of their own.
    fn run(&mut self, node: usize, statements: &str) -> Option<String> {
        let is_temporary = self.sessions[node].is_none();
        if is_temporary {
            self.connect(node);
        }
        eprintln!("n{node}: {statements}");
        let answer = self.sessions[node]
            .as_mut()
            .map(|session| session.ask(statements));
        let answer = answer.filter(|answer| !answer.is_empty());
        // A connection fails only if the version that it has read loses a conflict.
        assert!(answer.is_some() || self.writers > 1, "SQLite has failed");
        if is_temporary || answer.is_none() {
            self.close(node);
        }
        answer
    }

    fn insert(&mut self, node: usize) {
        let row = self.rng.below(1_000_000_000);
        let change = format!(
            "insert into DB.t values({row}); update DB.filler set data=randomblob(length(data)) where rowid % 97 = {row} % 97"
        );
        let changes = self.settings.for_each_database(&change, "; ");
        if self
            .run(node, &format!("begin; {changes}; commit; select 'done'"))
            .is_some()
        {
            self.rows.insert(row);
        }
    }

    /// Restarts a node whose program has the database open, after another node has read it.
    fn restart_beside_reader(&mut self, writer: usize) {
        let reader = (writer + 1 + self.rng.below(NODES - 1)) % NODES;
        if self.sessions[writer].is_none() {
            self.connect(writer);
        }
        self.insert(writer);
        self.settle();
        // The last program that closes a database deletes the log.
        self.close(reader);
        self.read(reader);
        self.settle();
        if self.rng.one_in(2) {
            self.insert(writer);
        }

        for _ in 0..=self.rng.below(2_u8) {
            restart_in_place(&self.nodes[writer]);
        }
        if self.rng.one_in(3) {
            self.read(reader);
        }
        self.insert(writer);
        if !self.rng.one_in(3) {
            self.close(writer);
            self.settle();
            self.read(writer);
        }
    }

    /// Lets the nodes meet during a transaction that has written the database, and often cuts `other` off before its end.
    fn run_long_transaction(&mut self, writer: usize, other: usize) {
        self.settle();
        if self.sessions[writer].is_none() {
            self.connect(writer);
        }
        let row = self.rng.below(1_000_000_000);
        let change = format!(
            "insert into DB.t values({row}); update DB.filler set data=randomblob(900 + {row} % 100)"
        );
        let changes = self.settings.for_each_database(&change, "; ");
        if self.sessions[writer].is_none()
            || self
                .run(writer, &format!("begin; {changes}; select 'begun'"))
                .is_none()
        {
            return;
        }

        let has_journal = self.settings.programs[writer].has_journal();
        if has_journal {
            self.settle();
            if self.rng.one_in(4) {
                restart_in_place(&self.nodes[writer]);
            }
        } else {
            // A connection that keeps its lock goes on using the file of a journal that it has rolled back.
            let journal = std::fs::read(self.nodes[writer].at("app.db-journal"));
            let is_logged = journal.is_ok_and(|bytes| bytes.first().is_some_and(|byte| *byte != 0));
            assert!(is_logged || !self.nodes[writer].try_cli(&["sync"]).status.success());
        }
        if !self.rng.one_in(3) {
            self.cut_off(other);
        }
        // Without a journal, a program that dies leaves a damaged database on any disk.
        if has_journal && self.rng.one_in(4) {
            self.kill(writer);
        } else {
            self.run(writer, "commit; select 'done'")
                .expect("the lock is held");
            self.rows.insert(row);
        }
        commit(&self.nodes[writer]);
        self.read(other);
    }

    /// Returns the number of rows in each database, and checks that no transaction is half done.
    fn read(&mut self, node: usize) -> Option<String> {
        let count = "iif((select count(distinct length(data)) from DB.filler) = 1, (select count(*) from DB.t), 'torn')";
        let statement = format!("select {}", self.settings.for_each_database(count, ", "));
        let counts = self.run(node, &statement)?;
        assert!(!counts.contains("torn"), "on n{node}");
        if self.writers == 1 && node == 0 {
            assert_eq!(counts, self.format_counts(), "on the writer");
        }
        Some(counts)
    }

    fn format_counts(&self) -> String {
        self.settings
            .for_each_database(&self.rows.len().to_string(), "|")
    }

    fn close(&mut self, node: usize) {
        if let Some(session) = self.sessions[node].take() {
            eprintln!("n{node} closes");
            session.close();
        }
    }

    fn kill(&mut self, node: usize) {
        eprintln!("the programs of n{node} die");
        self.sessions[node] = None;
    }

    fn cut_off(&self, node: usize) {
        eprintln!("n{node} is cut off");
        self.net
            .allow_only(|one, other| (one == node + 1) == (other == node + 1));
    }

    fn settle(&self) {
        eprintln!("the nodes meet");
        self.net.heal();
        self.nodes.iter().for_each(commit);
        converge(&self.nodes);
        for node in &self.nodes {
            node.cli(&["sync", "--timeout", "90s"]);
        }
    }

    fn check_readers(&mut self) {
        for node in 1..NODES {
            let keeps_lock = self.settings.is_wal || self.settings.programs[node].is_exclusive;
            if self.writers == 1 && !(keeps_lock && self.sessions[node].is_some()) {
                assert_eq!(self.read(node), Some(self.format_counts()));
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
                "mkdir {1}; cp {0}/*.db* {1}",
                node.dir().display(),
                copy.display()
            ));
            let listing = names(&copy);
            for (_, stem) in self.settings.list_databases() {
                let is_version = |name: &&String| {
                    name.starts_with(stem) && name.rsplit('.').next() == Some("db")
                };
                let mut found = BTreeSet::new();
                for name in listing.iter().filter(is_version) {
                    assert_eq!(
                        sqlite(&copy.join(name), "pragma integrity_check"),
                        "ok",
                        "{name} in {listing:?}"
                    );
                    let rows = sqlite(&copy.join(name), "select x from t");
                    found.extend(rows.lines().map(|row| row.parse::<usize>().expect("a row")));
                }
                assert!(found.is_superset(&self.rows), "{found:?} in {listing:?}");
                assert!(self.writers > 1 || found == self.rows);
            }

            assert_copies_are_listed(node);
            if self.writers == 1 {
                assert_no_conflicts(node);
                assert!(!status_text(node).contains(".db"), "{}", status_text(node));
            }
        }
        assert_resolving_removes_all_copies(&self.nodes);
    }
}

fn run_sequences(writers: usize) {
    let first_seed = read_seed("CELLFS_TEST_DATABASE_SEED");
    let count = rounds("CELLFS_TEST_DATABASE_SEQUENCES", 2);
    for seed in (first_seed..).take(count) {
        // The two tests draw different settings from one seed.
        let mut rng = SeededRng::new(seed.wrapping_mul(2).wrapping_add(writers as u64));
        let settings = SequenceSettings::draw(&mut rng);
        eprintln!("seed {seed}: {writers} writers, {settings:?}");
        let lab = TestCluster::new();
        let net = TestNetwork::bridge(NODES);
        let nodes = net::cell(&net, &lab);
        let mode = if settings.is_wal { "wal" } else { "delete" };
        for (_, stem) in settings.list_databases() {
            create_named_database(&nodes[0], &format!("{stem}.db"), mode, settings.size);
        }

        let mut sequence = DatabaseSequence {
            rng,
            sessions: Default::default(),
            nodes,
            net,
            settings,
            writers,
            rows: BTreeSet::new(),
        };
        sequence.settle();
        let restart_at = sequence.rng.below(STEPS);
        for step in 0..STEPS {
            if step == restart_at {
                sequence.restart_beside_reader(0);
            }
            sequence.step();
        }
        assert!(!sequence.rows.is_empty());
        sequence.check_end(&lab.dir("copies"));
    }
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sqlite3")]
#[test]
fn one_writer_keeps_all_rows_without_a_conflict() {
    run_sequences(1);
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sqlite3")]
#[test]
fn two_writers_lose_no_row() {
    run_sequences(2);
}
