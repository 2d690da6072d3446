//! Seeded sequences of real programs on three nodes, with cuts of the network and of the history, and restarts. A node
//! also restarts in place while a server has the store open and another node reads it.
//!
//! If those fall between the runs of the program, the store ends with every write, or as one conflict whose sides have
//! them. If the network is cut at any time, the store ends sound or listed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::net::{self, TestNetwork};
use harness::{RunningNode, SOON, TestCluster, rounds, wait_converged, wait_converged_apart};
use testkit::{SeededRng, read_seed};

use super::programs::{self, StoreProgram, run_script, try_script};
use super::servers::{self, ServerKind, StoreServer};
use super::{list_conflicts, side_directory};
use crate::restart::restart_in_place;

const NODES: usize = 3;
const STEPS: usize = 14;
/// The period for which the history is kept.
const KEPT: &str = "1s";
/// The directory around the store.
const AROUND: &str = "work";

/// When the network is cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CutTiming {
    BetweenRuns,
    AnyTime,
}

struct StoreSequence {
    program: &'static StoreProgram,
    server: ServerKind,
    timing: CutTiming,
    rng: SeededRng,
    nodes: Vec<RunningNode>,
    net: TestNetwork,
    /// Nodes of one group hear each other.
    groups: [usize; NODES],
    /// The keys that the store or one of its sides must have.
    keys: BTreeSet<String>,
    writes: usize,
}

impl StoreSequence {
    fn step(&mut self) {
        let node: usize = self.rng.below(NODES);
        match self.rng.below(15_u8) {
            0..=5 => self.write(node),
            6 | 7 => self.read(node),
            8..=10 => self.regroup(),
            11 => self.restart(node),
            12 => self.cut_history(),
            13 => self.serve_across_restart(node),
            _ => self.check_and_settle(),
        }
    }

    fn dir(&self, node: usize) -> PathBuf {
        self.nodes[node].at(AROUND)
    }

    /// Runs a script, and returns whether it has worked on a store that one machine had.
    fn run(&mut self, node: usize, script: &str, variables: &[(&str, &str)]) -> bool {
        let dir = self.dir(node);
        if self.timing == CutTiming::AnyTime {
            let delay = Duration::from_millis(self.rng.below(400));
            let cuts = self.rng.below(2_u8) == 0;
            std::thread::scope(|scope| {
                scope.spawn(|| try_script(script, &dir, variables));
                std::thread::sleep(delay);
                if cuts {
                    self.regroup();
                }
            });
            return false;
        }

        let is_whole = list_conflicts(&self.nodes[node]).is_empty();
        let output = try_script(script, &dir, variables);
        assert!(output.status.success() || !is_whole, "{output:?}");
        self.await_arrival();
        is_whole
    }

    fn next_key(&mut self) -> String {
        self.writes += 1;
        format!("key-{}", self.writes)
    }

    fn write(&mut self, node: usize) {
        let key = self.next_key();
        let length = [10, 10, 40_000][self.rng.below(3_usize)];
        let digits = (0..length).map(|_| char::from(b'0' + self.rng.below(10_u8)));
        let value = String::from_iter(digits);
        eprintln!("{} writes {key}, {length} bytes", self.nodes[node].name());
        if self.run(
            node,
            self.program.write,
            &[("KEY", &key), ("VALUE", &value)],
        ) {
            self.keys.insert(key);
        }
    }

    fn read(&mut self, node: usize) {
        eprintln!("{} reads", self.nodes[node].name());
        self.run(node, self.program.read, &[]);
    }

    /// Keeps the store open on a node that restarts in place, after another node has read the store.
    fn serve_across_restart(&mut self, node: usize) {
        if !list_conflicts(&self.nodes[node]).is_empty() {
            return restart_in_place(&self.nodes[node]);
        }
        eprintln!("{} starts a server", self.nodes[node].name());
        // The nodes cut by themselves, and a cut can remove the state from which a running program goes on.
        if self.timing == CutTiming::BetweenRuns {
            self.nodes[node].prune_history("1h");
        }
        let home = tempfile::tempdir().expect("a directory");
        let mut server =
            StoreServer::start(self.server, self.program, &self.dir(node), home.path());
        self.write_through(node, &mut server);

        let others = [1, 2].map(|offset| (node + offset) % NODES);
        let near = others
            .into_iter()
            .find(|other| self.groups[*other] == self.groups[node]);
        self.read(near.unwrap_or(others[0]));
        let is_shared = matches!(self.server, ServerKind::Shared(_));
        if is_shared && self.rng.one_in(2) {
            self.write(node);
        }
        restart_in_place(&self.nodes[node]);
        if is_shared {
            self.write(node);
        }

        let is_whole = self.write_through(node, &mut server);
        assert!(server.stop() || !is_whole, "the server has failed");
        self.await_server(node);
        self.nodes[node].prune_history(KEPT);
    }

    /// Like [`Self::run`], for a write of a server.
    fn write_through(&mut self, node: usize, server: &mut StoreServer) -> bool {
        let key = self.next_key();
        eprintln!("the server of {} writes {key}", self.nodes[node].name());
        let is_whole =
            self.timing == CutTiming::BetweenRuns && list_conflicts(&self.nodes[node]).is_empty();
        assert!(server.put(&key) || !is_whole, "the server has failed");
        self.keys.extend(is_whole.then_some(key));
        self.await_server(node);
        is_whole
    }

    fn await_server(&self, node: usize) {
        if self.timing == CutTiming::BetweenRuns {
            // Only this finds the writes to a mapping at once.
            self.nodes[node].cli(&["sync", "--level", "1"]);
            self.await_arrival();
        }
    }

    /// Waits until the nodes of each group have the same commits, and the content of the store.
    fn await_arrival(&self) {
        self.nodes.iter().for_each(RunningNode::wait_committed);
        for group in BTreeSet::from(self.groups) {
            let members = (0..NODES).filter(|node| self.groups[*node] == group);
            let members = Vec::from_iter(members.map(|node| &self.nodes[node]));
            // A node cuts the history by itself, so a commit can be on its way when the network is cut.
            if members.len() < NODES {
                wait_converged_apart(&members, "cell", 2 * SOON);
            } else {
                wait_converged(&members, "cell", 2 * SOON);
            }
            members.into_iter().for_each(fetch_store);
        }
    }

    fn set_groups(&mut self, groups: [usize; NODES]) {
        eprintln!("the groups are {groups:?}");
        self.groups = groups;
        self.net
            .allow_only(|one, other| groups[one - 1] == groups[other - 1]);
        if self.timing == CutTiming::BetweenRuns {
            self.await_arrival();
        }
    }

    fn regroup(&mut self) {
        let choices = [[0, 0, 1], [0, 1, 0], [1, 0, 0], [0, 1, 2], [0, 0, 0]];
        let groups = choices[self.rng.below(choices.len())];
        self.set_groups(groups);
    }

    fn restart(&mut self, node: usize) {
        eprintln!("{} restarts", self.nodes[node].name());
        let setup = self.nodes.remove(node).stop();
        self.nodes.insert(node, setup.start());
    }

    /// Has the nodes that reach a majority cut the history, and delete the large files that have expired.
    fn cut_history(&self) {
        eprintln!("the history is cut");
        // The policy keeps the last second.
        std::thread::sleep(Duration::from_millis(1100));
        for (node, group) in self.nodes.iter().zip(self.groups) {
            if self.groups.iter().filter(|other| **other == group).count() > 1 {
                // A member that was cut off a moment ago may keep the command from its consent.
                node.try_cli(&["node", "gc"]);
            }
        }
        if self.timing == CutTiming::BetweenRuns {
            self.await_arrival();
        }
    }

    /// Lets all nodes meet, checks the outcome, and settles a conflict.
    fn check_and_settle(&mut self) {
        self.set_groups([0; NODES]);
        self.await_arrival();
        let conflicts = list_conflicts(&self.nodes[0]);
        eprintln!("the nodes have met: {conflicts:?}");
        for node in &self.nodes[1..] {
            let paths = |list: &[super::PathConflict]| {
                let copies = list.iter().flat_map(|conflict| &conflict.copies);
                Vec::from_iter(copies.map(|copy| copy.path.clone()))
            };
            assert_eq!(paths(&list_conflicts(node)), paths(&conflicts));
        }
        if conflicts.is_empty() {
            return self.check_all_nodes();
        }
        if self.timing == CutTiming::AnyTime {
            return;
        }

        let [conflict] = &conflicts[..] else {
            panic!("not one conflict");
        };
        assert_eq!(
            conflict.path.to_string(),
            format!("{AROUND}/{}", self.program.store)
        );
        self.cut_history();
        let node = &self.nodes[self.rng.below(NODES)];
        let mut choices = Vec::new();
        let mut states = Vec::new();
        for side in &conflict.copies {
            choices.push(side.path.to_string());
            states.push(if side.path.to_string().contains(".conflict-") {
                self.verify_alone(&node.at(side.path.to_string()))
            } else {
                self.program.verify(&side_directory(node, side))
            });
        }
        // A database that neither side has left with a log is one ordinary file, whose main version is a side too.
        if conflict.store.is_none() {
            choices.push("main".to_owned());
            states.push(self.program.verify(&node.at(AROUND)));
        }
        let found = BTreeSet::from_iter(states.iter().flatten().cloned());
        assert!(
            found.is_superset(&self.keys),
            "{states:?} lack some of {:?}",
            self.keys
        );

        let chosen = self.rng.below(states.len());
        let side = choices.swap_remove(chosen);
        eprintln!("{} takes {side}", node.name());
        let store = node.at(conflict.path.to_string());
        node.cli(&["resolve", store.to_str().expect("text"), "--take", &side]);
        self.keys = states.swap_remove(chosen);
        self.await_arrival();
        self.check_all_nodes();
    }

    /// Checks a conflict copy as the only file of the store, and returns its keys.
    fn verify_alone(&self, copy: &Path) -> BTreeSet<String> {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::copy(copy, dir.path().join(self.program.store)).expect("copied");
        self.program.verify(dir.path())
    }

    fn check_all_nodes(&self) {
        for node in &self.nodes {
            assert_eq!(list_conflicts(node), [], "on {}", node.name());
            let keys = self.program.verify(&node.at(AROUND));
            if self.timing == CutTiming::BetweenRuns {
                assert_eq!(keys, self.keys, "on {}", node.name());
            }
        }
    }
}

/// Reads the store, so that a node has the content of its large files. An unsettled store cannot be opened, but its sides can.
fn fetch_store(node: &RunningNode) {
    let read_all = r#"find "$DIR" -type f -exec cat {} + >/dev/null"#;
    let read = |dir: PathBuf| {
        let dir = dir.to_str().expect("text");
        try_script(read_all, Path::new("/"), &[("DIR", dir)])
    };
    let output = read(node.at(AROUND));
    let conflicts = list_conflicts(node);
    assert!(
        output.status.success() || !conflicts.is_empty(),
        "{output:?}"
    );
    let stores = conflicts.iter().filter(|conflict| conflict.store.is_some());
    for side in stores.flat_map(|conflict| &conflict.copies) {
        read(side_directory(node, side));
    }
}

fn run_sequences(program: &'static StoreProgram, server: ServerKind, timing: CutTiming) {
    let first_seed = read_seed("CELLFS_TEST_STORE_SEED");
    for seed in (first_seed..).take(rounds("CELLFS_TEST_STORE_SEQUENCES", 1)) {
        eprintln!("seed {seed}: {timing:?}");
        let lab = TestCluster::new();
        let net = TestNetwork::bridge(NODES);
        let mut sequence = StoreSequence {
            program,
            server,
            timing,
            rng: SeededRng::new(seed),
            nodes: net::cell(&net, &lab),
            net,
            groups: [0; NODES],
            keys: BTreeSet::new(),
            writes: 0,
        };
        let first = &sequence.nodes[0];
        first.prune_history(KEPT);
        // A program would wait for a large file of which only a part has arrived.
        if timing == CutTiming::BetweenRuns {
            first.write(".gitattributes", "work/** large=16kb\n");
        }
        std::fs::create_dir(first.at(AROUND)).expect("created");
        run_script(program.create, &first.at(AROUND), &[]);
        sequence.await_arrival();

        sequence.write(0);
        sequence.serve_across_restart(0);
        sequence.check_and_settle();
        // Without this, many sequences would never have two sides.
        sequence.set_groups([0, 0, 1]);
        (0..STEPS).for_each(|_| sequence.step());
        sequence.check_and_settle();
        if timing == CutTiming::BetweenRuns {
            sequence.write(1);
            sequence.check_all_nodes();
        }
    }
}

macro_rules! store_sequences {
    ($name:ident, $program:expr, $server:expr, $(#[$between:meta])* => $(#[$need:meta])*) => {
        mod $name {
            use super::*;

            $(#[$between])*
            #[needs::fuse]
            #[needs::namespaces]
            $(#[$need])*
            #[test]
            fn keeps_every_write_in_the_store_or_in_a_side() {
                run_sequences(&$program, $server, CutTiming::BetweenRuns);
            }

            #[slow]
            #[needs::fuse]
            #[needs::namespaces]
            $(#[$need])*
            #[test]
            fn is_sound_or_listed_after_cuts_at_any_time() {
                run_sequences(&$program, $server, CutTiming::AnyTime);
            }
        }
    };
}

store_sequences!(leveldb, programs::LEVELDB, servers::LEVELDB, => #[needs::files("/usr/lib/python3/dist-packages/plyvel")]);
store_sequences!(rocksdb, programs::ROCKSDB, servers::ROCKSDB, #[slow] => #[needs::programs("ldb")]);
store_sequences!(lmdb, programs::LMDB, servers::LMDB, #[slow] => #[needs::programs("mdb_load")] #[needs::files("/usr/lib/python3/dist-packages/lmdb")]);
store_sequences!(duckdb, programs::DUCKDB, servers::DUCKDB, => #[needs::programs("duckdb")]);
store_sequences!(mercurial, programs::MERCURIAL, ServerKind::Shell, => #[needs::programs("hg")]);
store_sequences!(subversion, programs::SUBVERSION, ServerKind::Shell, #[slow] => #[needs::programs("svnadmin")]);
store_sequences!(borg, programs::BORG, ServerKind::Shell, #[slow] => #[needs::programs("borg")]);
