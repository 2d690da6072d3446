//! Simulations with random temporary faults. Every download must complete while an honest holder
//! remains.

use testkit::SeededRng;

use super::world::UploadBehavior;
use super::*;
use crate::transfer::scheduler::chunk_set::ChunkSet;

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Builds the simulation for a seed.
fn world_of(seed: u64) -> SchedulerSim {
    let mut c = SeededRng::new(seed);
    let latency = [MS / 5, 2 * MS, 15 * MS, 80 * MS][c.below(4)];
    let mut w = SchedulerSim::new(seed ^ 0x5eed, latency);
    w.watch = std::env::var_os("CELLFS_SWARM_WATCH").is_some();
    for _ in 0..=c.below(4) {
        let count = 1 + c.below(150);
        let mut lens = typical_lengths(&mut w, count);
        if c.one_in(4) {
            lens = vec![CHUNK_MAX; count / 4 + 1];
        }
        w.file(lens);
    }

    let files: Vec<u64> = w.files.keys().copied().collect();
    let speed = |c: &mut SeededRng| [500, 3_000, 25_000][c.below(3)];
    // The first node has every file and never crashes.
    let rate = speed(&mut c);
    let n = w.node(rate, rate * 4);
    for f in &files {
        w.seed_file(n, *f);
    }
    for _ in 0..1 + c.below(6) {
        let rate = speed(&mut c);
        let n = w.node(rate, rate * 4);
        w.nodes[n].behavior = match c.below(10) {
            0 => UploadBehavior::Lies(1 + c.below(20)),
            1 => UploadBehavior::AdvertisesAll,
            2 => UploadBehavior::Silent(c.below(20) * SECOND),
            _ => UploadBehavior::Honest,
        };
        for f in &files {
            let count = u32::try_from(w.files[f].len()).unwrap();
            match c.below(4) {
                0 => w.seed_file(n, *f),
                1 => {
                    let mut some = ChunkSet::none(count);
                    (0..count).filter(|_| c.one_in(2)).for_each(|p| {
                        some.insert(p);
                    });
                    w.seed_chunks(n, *f, some);
                }
                _ => {}
            }
            if w.nodes[n].behavior == UploadBehavior::Honest && !c.one_in(4) {
                w.nodes[n].wants.insert(*f);
            }
        }
        if c.one_in(5) {
            w.nodes[n].disk_fails = 5 + c.below(50);
        }
    }
    plan_faults(&mut w, &mut c);
    w
}

fn plan_faults(w: &mut SchedulerSim, c: &mut SeededRng) {
    let count = w.nodes.len() as u64;
    let any = |c: &mut SeededRng| usize::try_from(c.below(count)).unwrap();
    for _ in 0..c.below(30) {
        let at = c.below(20 * SECOND);
        let back = at + c.below(5 * SECOND);
        let a = any(c);
        let b = any(c);
        if a != b {
            w.cut_at(at, a, b);
            w.link_at(back, a, b);
        }
    }
    for _ in 0..c.below(6) {
        let n = any(c);
        let at = c.below(20 * SECOND);
        let back = at + c.below(5 * SECOND);
        if n != 0 {
            w.crash_at(at, n);
            w.start_at(back, n);
            (0..w.nodes.len())
                .filter(|p| *p != n)
                .for_each(|p| w.link_at(back + MS, n, p));
        }
    }
    for _ in 0..c.below(40) {
        let n = any(c);
        let files = w.files.len() as u64;
        let f = c.below(files);
        let pieces = w.files[&f].len() as u64;
        let first = u32::try_from(c.below(pieces)).unwrap();
        let end = first + 1 + u32::try_from(c.below(pieces - u64::from(first))).unwrap();
        w.need_at(c.below(25 * SECOND), n, f, first..end, 4);
    }

    // Finally, restart and connect every node.
    let end = 26 * SECOND;
    for n in 0..w.nodes.len() {
        w.start_at(end, n);
        (0..n).for_each(|p| w.link_at(end + MS, n, p));
    }
}

fn check(seed: u64) -> [u8; 32] {
    let mut w = world_of(seed);
    let most: u64 = w.files.keys().map(|f| w.total(*f)).sum();
    let wanters = w.nodes.iter().filter(|n| !n.wants.is_empty()).count() as u64;
    w.begin();
    // Allow time for the first node to serve every download alone, plus backoffs.
    let pace = w.nodes[0].up;
    let until = 26 * SECOND + most * wanters / pace * MS * 2 + 90 * SECOND;
    let all = w.run(until);
    let line = format!(
        "CELLFS_SWARM_FIRST={seed} CELLFS_SWARM_SEEDS=1 CELLFS_SWARM_WATCH=1 cargo test --lib \
         scheduler::tests::seeds"
    );
    for (n, node) in w.nodes.iter().enumerate() {
        let lacks = node.wants.iter().filter(|f| !w.has_all(n, **f)).count();
        assert_eq!(
            lacks, 0,
            "{line}\nnode {n} lacks files at {} of {until}",
            w.now
        );
        let s = &node.stats;
        let had = |f: &u64| {
            node.store.get(f).map_or(0, |p| {
                p.iter_from(0)
                    .map(|i| u64::from(w.files[f][i as usize]))
                    .sum::<u64>()
            })
        };
        let have: u64 = node.store.keys().map(had).sum();
        let again = s.received.saturating_sub(have + s.lost);
        // Most cancelled requests have not started sending.
        let readers = s.waited.len() as u64;
        let events = 2 * s.cuts + 64 * s.lies + s.disk_faults + 2 * readers + 10;
        assert!(
            again <= events * u64::from(CHUNK_MAX) + have / 10,
            "{line}\nnode {n}: {again} bytes for nothing of {have}, {s:?}"
        );
        let pieces: u64 = w.files.values().map(|l| l.len() as u64).sum();
        assert!(
            s.cancels <= 20 + pieces / 4 + 70 * (s.cuts + s.lies) + 16 * readers,
            "{line}\nnode {n}: {} cancelled of {pieces} pieces",
            s.cancels
        );
    }
    assert!(all, "{line}");
    *w.trace.finalize().as_bytes()
}

#[test]
fn downloads_complete_under_random_faults() {
    let first = env_number("CELLFS_SWARM_FIRST").unwrap_or(1);
    let count = testkit::sized("CELLFS_SWARM_SEEDS", 12, 40) as u64;
    for seed in first..first + count {
        check(seed);
    }
}

#[test]
fn simulation_is_deterministic() {
    for seed in [5, 77, 1234] {
        assert_eq!(check(seed), check(seed), "{seed}");
    }
}
