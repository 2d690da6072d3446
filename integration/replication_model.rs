//! Deterministic simulation of many nodes in a single thread, in virtual time. Replication, commits
//! and merges use the production code; the network and the disks are simulated (`replication_model/world.rs`).
//!
//! A seed determines the run. During the busy phase, users write while the seed's plan
//! (`replication_model/plan.rs`) injects faults: latency, loss, duplication, reordering, one-way cuts,
//! partitions, crashes at any disk operation, disk rollbacks, clock skew, machines sharing a key,
//! dishonest members, and nodes leaving and joining. Then the faults are healed and the invariants
//! must hold (`replication_model/check.rs`).
//!
//! A failure prints the command to replay the run. After fixing a bug, add the seed to
//! [`REGRESSION_SEEDS`].
//!
//! `docs/dev/testing.md` lists the variables that set sizes and seeds.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

mod author;
mod check;
mod disk;
mod faults;
mod liar;
mod net;
mod node;
mod plan;
mod world;

use plan::SimPlan;
use world::{SimReport, SimWorld};

/// Seeds that once failed, with the cause.
const REGRESSION_SEEDS: &[(u64, &str)] = &[
    (
        117_654_968_664_075,
        "a member's lie about its own branch hid its real head from some",
    ),
    (
        117_654_949_855_245,
        "of two machines with one key, what one gossiped hid the other's head",
    ),
    (
        2_000_020,
        "a fetched pack outlived what it built on, which the journal held unsynced",
    ),
    (
        2_000_369,
        "the same: a head whose commit was here and not all that it needs",
    ),
    (
        5_000_054,
        "a head that a liar told one of two machines with one key alone stayed there",
    ),
    (5_004_268, "the same with many heads"),
    (
        7_000_837,
        "a save over a conflict copy was overwritten by what the save left beside it",
    ),
    (7_019_249, "the same"),
    (
        7_000_997,
        "a liar's own notice of a commit was taken for its author's, which one twin alone had",
    ),
    (
        7_009_629,
        "what a liar gossiped was heard by one of two machines with one key alone",
    ),
    (
        30_007_828,
        "the head before a commit was not known after a start",
    ),
    (30_041_775, "the same"),
    (30_051_964, "the same, and a commit named bytes of its view"),
    (30_056_738, "the same"),
    (
        60_098_839,
        "an answer to who had died was taken for one to what it asked in its next life (the \
         simulator was mistaken)",
    ),
];
const THREADS: u64 = 2;
const FAILURES_MAX: usize = 4;

fn simulate(plan: SimPlan, watched: Option<usize>) -> Result<SimReport, String> {
    let mut w = SimWorld::new(plan);
    w.watched = watched;
    let done = catch_unwind(AssertUnwindSafe(|| run_to_convergence(&mut w)));
    let done = done.unwrap_or_else(|e| {
        let text = e.downcast_ref::<String>().cloned();
        let text = text.or_else(|| e.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        Err(format!("a panic: {}", text.unwrap_or_default()))
    });
    done.map_err(|e| format!("{e}\nat {} ms\n{}", w.now, check::describe_run(&w)))
}

/// Runs until the nodes converge and stay quiet.
fn run_to_convergence(w: &mut SimWorld) -> Result<SimReport, String> {
    let busy = w.plan.busy;
    w.run_until(busy + 200)?;
    let last = busy + w.plan.converge_within;
    loop {
        w.run_until(w.now + 250)?;
        let agreed = check::agree(w);
        let at = w.now;
        if agreed.is_ok() {
            // Late effects of the healing may still arrive, such as a head whose announcement was
            // lost.
            let before = check::commits(w);
            w.run_until(w.now + w.plan.quiet)?;
            if check::agree(w).is_ok() && before == check::commits(w) {
                check::final_invariants(w)?;
                let mut report = w.report;
                report.commits = before;
                report.actions = w.ledger.count_actions();
                report.agreed_after = at - busy;
                return Ok(report);
            }
        }
        if w.now > last {
            agreed?;
            return Err("commits without an end while nobody writes".to_owned());
        }
    }
}

fn replay_command(seed: u64) -> String {
    format!(
        "CELLFS_TEST_MODEL_SEED={seed} cargo test --test integration replication_model::fixed -- --nocapture"
    )
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs the seeds and sums the reports. Stops after a few failures.
fn run_all(seeds: std::ops::Range<u64>) -> (u64, SimReport) {
    let next = AtomicU64::new(seeds.start);
    let failed: Mutex<Vec<String>> = Mutex::default();
    let sum = Mutex::new((0, SimReport::default()));
    std::thread::scope(|s| {
        for _ in 0..THREADS {
            s.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::SeqCst);
                    if seed >= seeds.end || failed.lock().expect("alive").len() >= FAILURES_MAX {
                        return;
                    }
                    match simulate(SimPlan::of(seed), None) {
                        Ok(r) => {
                            let mut sum = sum.lock().expect("alive");
                            sum.0 += 1;
                            sum.1.steps += r.steps;
                            sum.1.commits += r.commits;
                            for (total, count) in sum.1.actions.iter_mut().zip(r.actions) {
                                *total += count;
                            }
                            sum.1.frontier_max = sum.1.frontier_max.max(r.frontier_max);
                            sum.1.agreed_after = sum.1.agreed_after.max(r.agreed_after);
                        }
                        Err(e) => {
                            let text = format!("{}\n{e}", replay_command(seed));
                            failed.lock().expect("alive").push(text);
                        }
                    }
                }
            });
        }
    });
    let sum = sum.into_inner().expect("alive");
    let failed = failed.into_inner().expect("alive");
    let ran = sum.0 + failed.len() as u64;
    assert!(failed.is_empty(), "of {ran} seeds:\n{}", failed.join("\n"));
    sum
}

#[test]
fn fixed_seeds_keep_all_promises() {
    if let Some(seed) = env_number("CELLFS_TEST_MODEL_SEED") {
        let watched = env_number("CELLFS_TEST_MODEL_WATCH").and_then(|m| usize::try_from(m).ok());
        match simulate(SimPlan::of(seed), watched) {
            Ok(r) => return println!("{r:?}"),
            Err(e) => panic!("{}\n{e}", replay_command(seed)),
        }
    }
    let count = testkit::sized("CELLFS_TEST_MODEL_FIXED", 10, 24) as u64;
    let (runs, r) = run_all(0..count);
    println!("{runs} runs, {} steps, {} commits", r.steps, r.commits);
    assert_eq!(runs, count);
    assert!(r.frontier_max > 3, "nothing was ever written at once");
    for (kind, actions) in author::ACTION_KINDS.iter().zip(r.actions) {
        assert!(actions > 0, "no run had the operation {kind:?}");
    }
}

#[test]
fn seeds_that_once_failed_keep_all_promises() {
    for (seed, why) in REGRESSION_SEEDS {
        let done = simulate(SimPlan::of(*seed), None);
        assert!(
            done.is_ok(),
            "{}\n{why}\n{:?}",
            replay_command(*seed),
            done.err()
        );
    }
}

#[test]
fn fresh_seeds_keep_all_promises() {
    let first = env_number("CELLFS_TEST_MODEL_FIRST").unwrap_or(1 << 16);
    let seeds = testkit::sized("CELLFS_TEST_MODEL_SEEDS", 1, 4) as u64;
    println!("fresh seeds from {first}");
    let (runs, r) = run_all(first..first + seeds);
    println!(
        "{runs} seeds from {first}: {} steps, {} commits, at most {} heads at once, agreed after \
         at most {} ms",
        r.steps, r.commits, r.frontier_max, r.agreed_after
    );
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in [1, 5, 9] {
        let runs = [(); 2].map(|()| simulate(SimPlan::of(seed), None).map(|r| (r.trace, r.steps)));
        assert_eq!(runs[0], runs[1], "{}", replay_command(seed));
    }
}

#[test]
fn nodes_that_come_and_go_agree_in_the_end() {
    let (nodes, busy) = match env_number("CELLFS_TEST_MODEL_NODES") {
        Some(n) => (n, 600_000),
        None => (30, 60_000),
    };
    let nodes = usize::try_from(nodes).expect("a number of nodes");
    let began = Instant::now();
    let r = simulate(SimPlan::large(1, nodes, 200, busy), None).unwrap_or_else(|e| panic!("{e}"));
    println!("{nodes} nodes in {:.1?}: {r:?}", began.elapsed());
    assert!(r.crashes > 0, "nothing went wrong");
}
