//! Soak test: five nodes with random edits, partitions and kills.
//!
//! In a round, users edit on every node while partitions change and nodes are killed. Then the
//! network heals and the nodes must converge. Every acknowledged line must be present, unless a
//! user read and deleted the line. After the last round, every node's history must contain every
//! line, and the repositories must pass `git fsck --strict`.
//!
//! To run for an hour:
//! `CELLFS_TEST_HOUR_S=3600 cargo test --release --test integration an_hour -- --nocapture`.
//! `CELLFS_TEST_HOUR_SEED` repeats the random choices of a run, but not the timing.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, RwLock};
use std::time::{Duration, Instant};

use harness::account::{
    LossDetector, assert_none, failures, format_counts, history, missing, missing_from_history,
    scan_mount,
};
use harness::cleanup::StopOnDrop;
use harness::edits::{EditLedger, LineToken};
use harness::git::fsck;
use harness::net::{TestNetwork, cell_with};
use harness::tree::same_soon;
use harness::{RunningNode, TestCluster, rounds, wait_converged, wait_until};
use testkit::{SeededRng, read_seed};

use super::users::SimulatedUser;

const NODES: usize = 5;
/// The duration of a round.
const ROUND: Duration = Duration::from_secs(60);
/// The time allowed for convergence after a partition heals.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(180);
/// Per-node limits on descriptors and memory.
const FDS_MAX: usize = 1_000;
const MIB_MAX: u64 = 1_000;

/// The nodes of a run. A user holds a node's gate while editing, so that no write reaches the
/// underlying directory during a restart.
struct SoakCluster {
    nodes: Vec<Mutex<Option<RunningNode>>>,
    gates: Vec<RwLock<()>>,
}

impl SoakCluster {
    fn take_nodes(&self) -> Vec<RunningNode> {
        let take = |n: &Mutex<Option<RunningNode>>| n.lock().expect("unpoisoned").take();
        self.nodes.iter().filter_map(take).collect()
    }

    fn put_nodes(&self, nodes: Vec<RunningNode>) {
        for (at, n) in self.nodes.iter().zip(nodes) {
            *at.lock().expect("unpoisoned") = Some(n);
        }
    }

    /// Kills and restarts a node.
    fn kill(&self, i: usize) {
        let mut at = self.nodes[i].lock().expect("unpoisoned");
        let setup = at.take().expect("it runs").kill();
        let _closed = self.gates[i].write().expect("unpoisoned");
        *at = Some(setup.start());
    }
}

/// Injects random faults until the deadline. Returns descriptions of the faults.
fn inject_faults(
    net: &TestNetwork,
    cell: &SoakCluster,
    rng: &mut SeededRng,
    until: Instant,
    peaks: &mut PeakUsage,
) -> Vec<String> {
    let mut faults = Vec::new();
    while Instant::now() < until {
        let a = 1 + rng.below(NODES);
        let b = 1 + rng.below(NODES);
        let mask = rng.below(1 << NODES);
        let side = |i: usize| mask >> (i - 1) & 1;
        faults.push(match rng.below(10) {
            0 | 1 => {
                net.allow_only(|me, other| (me, other) != (a, b));
                format!("{a} does not hear {b}")
            }
            2 | 3 => {
                net.allow_only(|me, other| side(me) == side(other));
                format!("cut {mask:05b}")
            }
            4 => {
                net.allow_only(|me, other| me != a && other != a);
                format!("{a} alone")
            }
            5 => {
                net.allow_only(|_, _| false);
                "all alone".to_owned()
            }
            6 => {
                cell.kill(a - 1);
                format!("kill {a}")
            }
            _ => {
                net.heal();
                "healed".to_owned()
            }
        });
        peaks.sample(cell);
        let pause = Duration::from_millis(500 + rng.below(5_000));
        std::thread::sleep(pause.min(until.saturating_duration_since(Instant::now())));
    }
    faults
}

/// The peak memory and descriptor count of any node.
#[derive(Debug, Default)]
struct PeakUsage {
    mib: u64,
    fds: usize,
}

impl PeakUsage {
    fn sample(&mut self, cell: &SoakCluster) {
        for n in &cell.nodes {
            if let Some(n) = &*n.lock().expect("unpoisoned") {
                self.mib = self.mib.max(n.memory_mib().0);
                let fds = std::fs::read_dir(format!("/proc/{}/fd", n.pid()));
                self.fds = self.fds.max(fds.map_or(0, Iterator::count));
            }
        }
    }
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn an_hour_of_edits_partitions_and_kills_loses_nothing() {
    let length = Duration::from_secs(rounds("CELLFS_TEST_HOUR_S", 12) as u64);
    let seed = read_seed("CELLFS_TEST_HOUR_SEED");
    let lab = TestCluster::with_timeout(length * 2 + Duration::from_secs(1_800));
    let net = TestNetwork::bridge(NODES);
    let nodes = cell_with(&net, &lab, &["--plain-http"]);
    nodes[0].write("README", "");
    let all: Vec<&RunningNode> = nodes.iter().collect();
    wait_converged(&all, "cell", CONVERGE_TIMEOUT);
    let ledger = EditLedger::default();
    let mut users: Vec<SimulatedUser<'_>> = (0..NODES)
        .map(|i| {
            let clone = lab.path(&format!("clone{i}"));
            SimulatedUser::new(&ledger, &nodes[i], clone, net.nsenter_prefix(i + 1), seed)
        })
        .collect();
    let cell = SoakCluster {
        nodes: (0..NODES).map(|_| Mutex::new(None)).collect(),
        gates: (0..NODES).map(|_| RwLock::new(())).collect(),
    };
    cell.put_nodes(nodes);
    let mut rng = SeededRng::new(seed);
    let mut peaks = PeakUsage::default();
    let mut losses = LossDetector::default();
    let end = Instant::now() + length;
    while Instant::now() < end {
        let until = end.min(Instant::now() + ROUND);
        let stop = AtomicBool::new(false);
        let faults = std::thread::scope(|s| {
            let _stop_writers = StopOnDrop(&stop);
            for (i, p) in users.iter_mut().enumerate() {
                let stop = &stop;
                let gate = &cell.gates[i];
                s.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        p.pause();
                        let _open = gate.read().expect("unpoisoned");
                        p.act();
                    }
                });
            }
            let mut faults = inject_faults(&net, &cell, &mut rng, until, &mut peaks);
            // Even a short round on a slow machine includes acknowledged writes and a kill.
            let has_writes = || ledger.contents().written.len() > 20;
            wait_until(CONVERGE_TIMEOUT, has_writes, || {
                "too few lines were written".to_owned()
            });
            let victim = rng.below(NODES);
            cell.kill(victim);
            faults.push(format!("kill {}", victim + 1));
            faults
        });
        net.heal();
        let nodes = cell.take_nodes();
        check(&ledger, &mut losses, &nodes, &faults, &peaks, end);
        cell.put_nodes(nodes);
    }
    let book = ledger.contents();
    eprintln!("{}", format_counts(&book.counts));
    assert!(!book.written.is_empty(), "nobody wrote");
    let repos: Vec<PathBuf> = cell
        .take_nodes()
        .into_iter()
        .map(|n| {
            let repo = n.repo("cell");
            n.stop();
            repo
        })
        .collect();
    for repo in &repos {
        fsck(repo);
        let history = history(repo);
        assert_none(
            "lines are in no commit",
            &missing_from_history(&book, &history, |who| who),
        );
        let mut fewer = history;
        let is_known = |t: &&LineToken| fewer.contains(t) && !book.removed.contains_key(t);
        let dropped = *book.written.keys().find(is_known).expect("somebody wrote");
        assert!(fewer.remove(&dropped));
        let found = missing_from_history(&book, &fewer, |who| who);
        assert_eq!(found.len(), 1, "the check cannot fail");
    }
    eprintln!(
        "{} lines acknowledged, {} taken away by who had read them, {} blind edits; all in the \
         history of each node; at most {} MiB and {} descriptors; {} lines taken by blind edits",
        book.written.len(),
        book.removed.len(),
        book.blind.len(),
        peaks.mib,
        peaks.fds,
        losses.excused.len()
    );
    assert!(peaks.fds <= FDS_MAX && peaks.mib <= MIB_MAX, "{peaks:?}");
}

/// Checks the invariants at the end of a round.
fn check(
    ledger: &EditLedger,
    losses: &mut LossDetector,
    nodes: &[RunningNode],
    faults: &[String],
    peaks: &PeakUsage,
    end: Instant,
) {
    let all: Vec<&RunningNode> = nodes.iter().collect();
    let took = wait_converged(&all, "cell", CONVERGE_TIMEOUT);
    for n in &all[1..] {
        same_soon(all[0].dir(), n.dir());
    }
    let book = ledger.contents();
    let shown = scan_mount(all[0].dir());
    let left = end.saturating_duration_since(Instant::now());
    eprintln!(
        "{:>4} s left: the same after {took:.1?}; {} lines, {} files, {} copies, {} MiB, {} \
         descriptors; {}",
        left.as_secs(),
        shown.tokens.len(),
        shown.files,
        shown.copies,
        peaks.mib,
        peaks.fds,
        faults.join(", ")
    );
    assert_none("lines that nobody wrote", &shown.wrong);
    let lost = losses.check(&book, &shown.tokens, &all[0].repo("cell"));
    assert_none("lines are lost", &lost);
    assert_none("programs met errors", &failures(&book));
    // Verify that the check detects a missing line.
    if let Some(t) = shown
        .tokens
        .iter()
        .find(|t| book.written.contains_key(t) && !book.removed.contains_key(t))
    {
        let mut fewer = shown.tokens.clone();
        fewer.remove(t);
        let all = missing(&book, &shown.tokens).len();
        assert_eq!(missing(&book, &fewer).len(), all + 1);
    }
}
