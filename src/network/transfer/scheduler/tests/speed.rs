//! Tests for download time and traffic.

use super::*;

/// 25 MB/s, in bytes per millisecond.
const RATE: u64 = 25_000;
/// Number of chunks in about 1 GiB.
const GIB: usize = 3_276;

fn download_time(holders: usize, latency: u64) -> u64 {
    let (mut w, n) = single_downloader(holders, GIB, RATE, latency);
    w.begin();
    assert!(w.run(1000 * SECOND), "it never came");
    let seen = &w.nodes[n].stats;
    assert_eq!((seen.twice, seen.lies, seen.lost), (0, 0, 0));
    // A cancelled chunk may be partly sent.
    let wasted = seen.received - w.total(0);
    assert!(
        wasted <= seen.cancels * u64::from(CHUNK_MAX),
        "{wasted} wasted"
    );
    assert!(
        seen.cancels <= 8,
        "{} taken from slower peers",
        seen.cancels
    );
    w.now
}

#[test]
fn four_holders_more_than_triple_the_speed() {
    for latency in [MS / 2, 20 * MS, 75 * MS] {
        let one = download_time(1, latency);
        let four = download_time(4, latency);
        let times = one * 100 / four;
        assert!(times >= 320, "{times} % at {latency} us: {one} and {four}");
    }
}

#[test]
fn a_long_fat_link_is_filled() {
    for latency in [MS / 2, 10 * MS, 50 * MS, 100 * MS] {
        let (mut w, n) = single_downloader(1, GIB, RATE, latency);
        w.begin();
        assert!(w.run(1000 * SECOND));
        let least = w.total(0) / RATE * MS;
        let share = least * 100 / w.now;
        assert!(share >= 90, "{share} % of the link at {latency} us");
        // An oversized window would delay urgent chunks.
        let on_the_way = RATE * 2 * latency.max(10 * MS) / MS;
        let window = w.nodes[n].stats.window_max;
        assert!(
            window <= 4 * on_the_way + 3 * MB,
            "{window} for {on_the_way}"
        );
    }
}

#[test]
fn window_grows_for_a_peer_with_slow_responses() {
    // Delay chunk responses by half a second. Availability queries stay fast and hide the delay.
    let (mut w, n) = single_downloader(1, GIB / 4, RATE, MS / 2);
    w.nodes[0].serve_delay = 500 * MS;
    w.begin();
    assert!(w.run(1000 * SECOND));
    let least = w.total(0) / RATE * MS;
    let window = w.nodes[n].stats.window_max;
    assert!(
        w.now < 3 * least,
        "{} of {least}, {window} at a time",
        w.now
    );
}

#[test]
fn slow_peer_does_not_delay_the_download() {
    let (mut w, n) = single_downloader(3, 600, RATE, 5 * MS);
    w.nodes[0].up = 100;
    w.begin();
    assert!(w.run(1000 * SECOND));
    let least = w.total(0) / (2 * RATE) * MS;
    assert!(w.now < least * 5 / 4 + SECOND, "{} of {least}", w.now);
    assert_eq!(w.nodes[n].stats.twice, 0);
}

#[test]
fn urgent_chunks_overtake_background_chunks() {
    let latency = 20 * MS;
    let (mut w, n) = single_downloader(2, GIB, RATE, latency);
    for k in 0..40 {
        let at = SECOND + k * 150 * MS;
        let chunk = u32::try_from(w.rng.below(GIB as u64 - 2)).unwrap();
        w.need_at(at, n, 0, chunk..chunk + 2, 0);
    }
    w.begin();
    assert!(w.run(1000 * SECOND));
    let mut waited = w.nodes[n].stats.waited.clone();
    waited.sort_unstable();
    assert_eq!(waited.len(), 40);
    // A round trip takes 40 ms, and two chunks take up to 42 ms.
    let half = waited[20];
    let most = waited[39];
    assert!(
        half <= 3 * 2 * latency,
        "{half} us in the middle: {waited:?}"
    );
    assert!(most <= 6 * 2 * latency, "{most} us at most: {waited:?}");
}

#[test]
fn sequential_reader_rarely_waits() {
    let (mut w, n) = single_downloader(4, 400, RATE, 5 * MS);
    w.nodes[n].wants.clear();
    w.begin();
    w.reads_only(n, 0);
    let mut at = 0;
    for part in 0..40 {
        w.need_at(part * 300 * MS, n, 0, at..at + 10, 20);
        at += 10;
    }
    w.run(60 * SECOND);
    let seen = &w.nodes[n].stats;
    assert_eq!(seen.waited.len(), 40);
    assert!(w.has_all(n, 0));
    // Read-ahead satisfied most reads immediately.
    let at_once = seen.waited.iter().filter(|t| **t <= MS).count();
    assert!(at_once >= 36, "{at_once} of 40 at once: {:?}", seen.waited);
}

#[test]
fn downloaders_share_chunks() {
    let mut w = SchedulerSim::new(11, 10 * MS);
    let lens = typical_lengths(&mut w, 400);
    let file = w.file(lens);
    let n = w.node(10_000, 1_000_000);
    w.seed_file(n, file);
    for _ in 0..5 {
        let n = w.node(10_000, 1_000_000);
        w.nodes[n].wants.insert(file);
    }
    w.begin();
    assert!(w.run(1000 * SECOND));
    let from_first = w.nodes[0].stats.sent * 10 / w.total(file);
    assert!(
        from_first <= 25,
        "the first sent it {from_first} tenths of times"
    );
}

#[test]
fn rarest_chunks_are_requested_first() {
    let mut w = SchedulerSim::new(3, 10 * MS);
    let file = w.file(vec![256 << 10; 256]);
    let rare = [17, 99, 200];
    let first = w.node(1_000, 1_000_000);
    w.seed_file(first, file);
    for _ in 0..3 {
        let n = w.node(1_000, 1_000_000);
        let mut most = crate::transfer::scheduler::chunk_set::ChunkSet::all(256);
        for r in rare {
            most.remove(r);
        }
        w.seed_chunks(n, file, most);
    }

    let n = w.node(1_000, 1_000_000);
    w.nodes[n].wants.insert(file);
    w.begin();
    // A few chunks are requested before every peer has reported availability.
    w.run(5 * SECOND);
    let here = &w.nodes[n].store[&file];
    let count = here.iter_from(0).count();
    assert!(count < 100, "{count} are here");
    assert!(rare.iter().all(|r| here.has(*r)), "the rarest are not");
}
