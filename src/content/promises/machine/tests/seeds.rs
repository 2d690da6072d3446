//! Seeded simulations. Safety: drops never reduce the copies below the requirement. Liveness: once
//! faults stop, every promise ends and every permitted drop happens.

use testkit::SeededRng;

use super::world::{PromiseSim, PromiseSimPlan, PromiseSimStats};

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// The holders of the only two copies try to drop simultaneously.
fn two(seed: u64) -> PromiseSimPlan {
    let mut c = SeededRng::new(seed);
    PromiseSimPlan {
        nodes: 2,
        files: 1,
        holders: 2,
        wanted: 1,
        fault_duration: 4000 + c.below(8000),
        lost: c.one_of(&[0, 10, 4]),
        twice: c.one_of(&[0, 3]),
        late: c.one_of(&[0, 10, 3]),
        cuts: c.below(5),
        crashes: c.one_of(&[0, 1, 3]),
        ..PromiseSimPlan::default()
    }
}

/// A random mix of cell sizes and faults.
fn mixed(seed: u64) -> PromiseSimPlan {
    let mut c = SeededRng::new(seed);
    let nodes = 2 + c.below(6);
    let often = |c: &mut SeededRng, n: u64| if c.one_in(2) { 0 } else { 1 + c.below(n) };
    PromiseSimPlan {
        nodes,
        files: 1 + c.below(2),
        holders: 1 + c.below(nodes),
        wanted: 1 + c.below(3),
        fault_duration: 5000 + c.below(15_000),
        lost: c.one_of(&[0, 20, 8, 3]),
        twice: c.one_of(&[0, 10, 2]),
        late: c.one_of(&[0, 30, 10, 3]),
        cuts: often(&mut c, 10),
        crashes: often(&mut c, 8),
        fetches: often(&mut c, 8),
        forgotten: if c.one_in(4) { 1 + c.below(2) } else { 0 },
    }
}

fn run(seed: u64, plan: fn(u64) -> PromiseSimPlan, test: &str) -> PromiseSimStats {
    let mut w = PromiseSim::new(seed ^ 0xc0_b1e5, plan(seed));
    let done = w.run();
    if let Err(what) = &done {
        if env_number("CELLFS_TEST_COPIES_WATCH").is_some() {
            let mut again = PromiseSim::new(seed ^ 0xc0_b1e5, plan(seed));
            again.trace = Some(String::new());
            let again_done = again.run();
            assert_eq!(again_done, done, "a seed is always the same world");
            eprintln!("{:?}\n{}", plan(seed), again.trace.unwrap());
        }
        panic!(
            "{what}: CELLFS_TEST_COPIES_FIRST={seed} CELLFS_TEST_COPIES_SEEDS=1 \
             CELLFS_TEST_COPIES_WATCH=1 cargo test --lib copies::tests::seeds::{test}"
        );
    }
    w.seen
}

fn seeds(usual: u64) -> (u64, std::ops::Range<u64>) {
    let first = env_number("CELLFS_TEST_COPIES_FIRST").unwrap_or(1);
    let count = env_number("CELLFS_TEST_COPIES_SEEDS").unwrap_or(usual);
    (count, first..first + count)
}

fn add(all: &mut PromiseSimStats, seen: &PromiseSimStats) {
    all.dropped += seen.dropped;
    all.kept += seen.kept;
    all.promised += seen.promised;
    all.crashes_while_going += seen.crashes_while_going;
    all.asked_beside_another += seen.asked_beside_another;
    all.inquired += seen.inquired;
}

#[test]
fn concurrent_drops_keep_the_last_copy() {
    let (count, seeds) = seeds(2000);
    let mut all = PromiseSimStats::default();
    for seed in seeds {
        let name = "concurrent_drops_keep_the_last_copy";
        let seen = run(seed, two, name);
        assert_eq!(seen.left, [1], "seed {seed}");
        add(&mut all, &seen);
    }

    // Check that the seeds cover the interesting cases.
    if count >= 2000 {
        assert_eq!(all.dropped, count);
        let met = [all.kept, all.promised];
        assert!(met.iter().all(|n| *n > count / 2), "{all:?}");
        let met = [
            all.crashes_while_going,
            all.asked_beside_another,
            all.inquired,
        ];
        assert!(met.iter().all(|n| *n > count / 100), "{all:?}");
    }
}

#[test]
fn drops_are_safe_and_live_under_random_faults() {
    let (count, seeds) = seeds(500);
    let mut all = PromiseSimStats::default();
    for seed in seeds {
        let name = "drops_are_safe_and_live_under_random_faults";
        add(&mut all, &run(seed, mixed, name));
    }
    if count >= 500 {
        let met = [all.kept, all.promised, all.dropped];
        assert!(met.iter().all(|n| *n > count / 2), "{all:?}");
        let met = [
            all.crashes_while_going,
            all.asked_beside_another,
            all.inquired,
        ];
        assert!(met.iter().all(|n| *n > count / 100), "{all:?}");
    }
}

#[test]
fn simulation_is_deterministic() {
    let trace = |seed| {
        let mut w = PromiseSim::new(seed, mixed(seed));
        w.trace = Some(String::new());
        w.run().unwrap();
        w.trace
    };
    for seed in 1..20 {
        assert_eq!(trace(seed), trace(seed));
    }
}
