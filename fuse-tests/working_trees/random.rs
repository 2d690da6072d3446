//! Seeded sequences of git commands in one working tree on three nodes, with cuts, polling and restarts in place.
//!
//! In each round the nodes form groups. One node of each group works, and the others run
//! `git status`. Several sequences share a cell and its cuts, each in a repository of its own.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use harness::cleanup::StopOnDrop;
use harness::net::{self, TestNetwork};
use harness::{RunningNode, TestCluster, git};
use testkit::git_work::{GitLedger, RepositoryWork};
use testkit::{SeededRng, read_seed};

use super::{list_conflicts, wait_whole};
use crate::restart::restart_in_place;

const ROUNDS: usize = 4;
const SEQUENCES_PER_CELL: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The group of each node, for each way to cut three nodes.
const CUTS: [[usize; 3]; 6] = [
    [0, 1, 2],
    [0, 1, 2],
    [0, 0, 1],
    [0, 1, 0],
    [0, 1, 1],
    [0, 0, 0],
];

struct GitSequence {
    /// The directory of the working tree.
    name: String,
    ledger: GitLedger,
    /// What each node had at the end of the last round.
    work: [RepositoryWork; 3],
    /// The round in which a node of each group restarts during the work.
    restart_round: usize,
}

impl GitSequence {
    fn start(seed: u64, node: &RunningNode) -> Self {
        let name = format!("seed-{seed}");
        let dir = node.at(&name);
        fs::create_dir(&dir).expect("made");
        // This file makes an object and the packs large files.
        if seed % 10 == 1 {
            fs::write(dir.join("film"), testkit::noise(seed, 5 << 20)).expect("written");
        }
        let ledger = GitLedger::new(seed);
        ledger.make_repository(&dir);
        Self {
            name,
            ledger,
            work: Default::default(),
            restart_round: SeededRng::new(seed).below(ROUNDS),
        }
    }

    /// Checks the repository that the nodes `group` share, and returns what it holds.
    fn check(&self, node: &RunningNode, group: &[usize], conflicts: &[String]) -> RepositoryWork {
        let prefix = format!("{}/", self.name);
        let own = conflicts
            .iter()
            .filter_map(|path| path.strip_prefix(&prefix));
        let own = Vec::from_iter(own.map(str::to_owned));
        let inputs = Vec::from_iter(group.iter().map(|member| &self.work[*member]));
        self.ledger.check_merge(&node.at(&self.name), &inputs, &own)
    }

    /// Takes a few steps on a node, and notes what the group then has.
    fn work(&mut self, node: &RunningNode, group: &[usize], mut work: RepositoryWork) {
        for _ in 0..self.ledger.rng.below(4) {
            work = self.ledger.take_step(&node.at(&self.name), &work);
        }
        for member in group {
            self.work[*member] = work.clone();
        }
    }
}

/// Lists the paths of the conflicts, and of their copies. A repository's saved refs explain nothing.
fn conflict_paths(node: &RunningNode) -> Vec<String> {
    let mut paths = Vec::new();
    for conflict in list_conflicts(node) {
        if conflict["command"].is_null() {
            let copies = conflict["copies"].as_array().expect("a list");
            let all = copies.iter().chain([&conflict]);
            paths.extend(all.map(|entry| entry["path"].as_str().expect("a path").to_owned()));
        }
    }
    paths
}

/// Runs `work` while the nodes `pollers` keep running `git status` in the directory `name`.
fn with_polling(pollers: &[&RunningNode], name: &str, work: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for node in pollers {
            let dir = node.at(name);
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    git::try_git(&dir, &["status"]);
                    std::thread::sleep(POLL_INTERVAL);
                }
            });
        }
        let _stop = StopOnDrop(&stop);
        work();
    });
}

/// Restarts a node in place, `delay` after the start of `work`. Meanwhile a further git has the repository `name` open there.
fn with_restart(node: &RunningNode, name: &str, delay: Duration, work: impl FnOnce()) {
    let mut command = git::command(&node.at(name), &["cat-file", "--batch-check"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut reader = command.spawn().expect("git starts");
    let mut input = reader.stdin.take().expect("a pipe");
    let mut answers = BufReader::new(reader.stdout.take().expect("a pipe")).lines();
    let mut ask = move || {
        writeln!(input, "HEAD").expect("written");
        answers.next().expect("an answer").expect("read");
    };

    ask();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(delay);
            restart_in_place(node);
        });
        work();
    });
    ask();
    drop(ask);
    assert!(reader.wait().expect("git ends").success());
}

/// Runs sequences in one cell. Returns the number of steps that git accepted.
fn run_sequences(seeds: &[u64]) -> usize {
    let net = TestNetwork::bridge(3);
    let lab = TestCluster::new();
    let nodes = net::cell(&net, &lab);
    let start = |seed: &u64| GitSequence::start(*seed, &nodes[0]);
    let mut sequences = Vec::from_iter(seeds.iter().map(start));
    wait_whole(&Vec::from_iter(&nodes));

    let mut rng = SeededRng::new(!seeds[0]);
    for round in 0..=ROUNDS {
        let cut = if round == ROUNDS {
            [0; 3]
        } else {
            rng.one_of(&CUTS)
        };
        net.allow_only(|me, other| cut[me - 1] == cut[other - 1]);
        for label in BTreeSet::from(cut) {
            let group = Vec::from_iter((0..3).filter(|member| cut[*member] == label));
            let mut members = Vec::from_iter(group.iter().map(|member| &nodes[*member]));
            wait_whole(&members);
            let worker = members.remove(rng.below(members.len()));
            let conflicts = conflict_paths(worker);
            for sequence in &mut sequences {
                let note = format!("round {round}: {} of {group:?}", worker.name());
                sequence.ledger.notes.push(note);
                let before = sequence.check(worker, &group, &conflicts);
                if round < ROUNDS {
                    let name = sequence.name.clone();
                    let is_restarted = sequence.restart_round == round;
                    let work =
                        || with_polling(&members, &name, || sequence.work(worker, &group, before));
                    if is_restarted {
                        let poller = members.first().filter(|_| rng.one_in(3));
                        let delay = Duration::from_millis(rng.below(300));
                        with_restart(poller.unwrap_or(&worker), &name, delay, work);
                    } else {
                        work();
                    }
                }
            }
            members.push(worker);
            wait_whole(&members);
        }
    }
    sequences
        .iter()
        .map(|sequence| sequence.ledger.accepted)
        .sum()
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn random_commands_on_three_nodes_lose_nothing() {
    let count = testkit::sized("CELLFS_TEST_WORKING_TREES", 1, 3);
    let first = read_seed("CELLFS_TEST_SEED");
    let seeds = Vec::from_iter((0..count as u64).map(|step| first + step));
    let succeeded: usize = seeds.chunks(SEQUENCES_PER_CELL).map(run_sequences).sum();
    println!("{count} sequences, in which git accepted {succeeded} steps");
    assert!(succeeded >= 4 * count, "git refused most steps");
}
