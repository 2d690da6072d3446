//! Scheduler tests in virtual time (`tests/world.rs`).
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `CELLFS_SWARM_SEEDS` | number of seeds for the random fault test | 40 |
//! | `CELLFS_SWARM_FIRST` | the first seed | 1 |
//! | `CELLFS_SWARM_WATCH` | prints inputs and outputs | |

mod faults;
mod seeds;
mod speed;
mod world;

use world::{CHUNK_MAX, SchedulerSim};

const MS: u64 = 1000;
const SECOND: u64 = 1_000_000;
const MB: u64 = 1 << 20;

/// Returns `count` chunk lengths typical for random content.
fn typical_lengths(world: &mut SchedulerSim, count: usize) -> Vec<u32> {
    let len = |w: &mut SchedulerSim| (64 << 10) + w.rng.below(512 << 10);
    let mut out: Vec<u32> = (0..count).map(|_| len(world)).collect();
    if let Some(last) = out.last_mut() {
        *last = (*last).min(CHUNK_MAX) / 3;
    }
    out
}

/// Builds a simulation with `holders` copies of a file of `count` chunks and a single downloader.
/// `rate` is in bytes per millisecond.
fn single_downloader(
    holders: usize,
    count: usize,
    rate: u64,
    latency: u64,
) -> (SchedulerSim, usize) {
    let mut w = SchedulerSim::new(7, latency);
    let lens = typical_lengths(&mut w, count);
    let file = w.file(lens);
    for _ in 0..holders {
        let n = w.node(rate, rate * 100);
        w.seed_file(n, file);
    }
    let n = w.node(rate, rate * 100);
    w.nodes[n].wants.insert(file);
    (w, n)
}
