//! Seeks in and plays a remote video over a link with a 50 ms round trip. Prints the latencies.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use harness::net::TestNetwork;
use harness::{SOON, TestCluster, rounds, wait_until};
use testkit::{SeededRng, fresh_noise, read_seed};

use super::switch::{LinkQuality, TapSwitch};

const MIB: usize = 1 << 20;
/// The size of a player's first read.
const FIRST_BYTES: usize = 16 << 10;
/// The read size and the data rate during playback.
const STEP_BYTES: usize = 128 << 10;
const BYTES_PER_SECOND: usize = 4_000_000;

fn format_percentiles(all: &[Duration]) -> String {
    let mut all = all.to_vec();
    all.sort_unstable();
    let at = |percent: usize| {
        let n = (all.len() * percent / 100).min(all.len().saturating_sub(1));
        all.get(n).map_or(f64::NAN, |d| d.as_secs_f64() * 1e3)
    };
    format!(
        "median {:.0} ms, 90 % {:.0}, longest {:.0}",
        at(50),
        at(90),
        at(100)
    )
}

#[needs::fuse]
#[needs::namespaces]
#[needs::files("/dev/net/tun")]
#[test]
fn remote_video_can_be_streamed() {
    let seeks = rounds("CELLFS_TEST_SEEKS", 4);
    let watched = rounds("CELLFS_TEST_FILM_S", 2) * BYTES_PER_SECOND;
    let lab = TestCluster::new();
    let net = TestNetwork::bare(2, false);
    let link = LinkQuality {
        delay: Duration::from_millis(25),
        loss: 0,
    };
    let switch = TapSwitch::start(&net, 2, link);
    let a = net.node(&lab, 1).start();
    let b = net.node(&lab, 2).join(&a.invite(1));
    let b = b.args(["--keep", "pinned"]).start();
    // Seek in the first half and play the second half, so that playback starts uncached.
    let half = (watched + 8 * MIB).max(seeks * 4 * MIB);
    let bytes = fresh_noise(2 * half);
    a.write("film", &bytes);
    let len = bytes.len() as u64;
    let is_there = || fs::metadata(b.at("film")).is_ok_and(|m| m.len() == len);
    wait_until(SOON, is_there, || "the film".to_owned());
    let file = File::open(b.at("film")).expect("opened");
    let mut took = Vec::new();
    let mut first = vec![0; FIRST_BYTES];
    // Seek to separate regions in scattered order.
    let mut rng = SeededRng::new(read_seed("CELLFS_TEST_SEED"));
    let mut unread: Vec<usize> = (0..seeks).collect();
    while !unread.is_empty() {
        let stretch = unread.swap_remove(rng.below(unread.len()));
        let at = half / seeks * stretch + rng.below(half / seeks - 2 * FIRST_BYTES);
        let begin = Instant::now();
        file.read_exact_at(&mut first[..1], at as u64)
            .expect("read");
        took.push(begin.elapsed());
        file.read_exact_at(&mut first, at as u64).expect("read");
        assert!(first == bytes[at..][..FIRST_BYTES], "at {at}");
        // Simulate a moment of playback.
        std::thread::sleep(Duration::from_millis(200));
    }
    eprintln!(
        "50 ms there and back, {len} bytes: the first byte of all {:.0?}",
        took[0]
    );
    eprintln!(
        "{seeks} places, until the first byte: {}",
        format_percentiles(&took)
    );
    let mut steps = Vec::new();
    let mut step = vec![0; STEP_BYTES];
    // A stall delays the rest of the playback schedule.
    let begin = Instant::now();
    let mut late = Duration::ZERO;
    for at in (0..watched).step_by(STEP_BYTES) {
        let due = Duration::from_secs_f64(at as f64 / BYTES_PER_SECOND as f64) + late;
        std::thread::sleep(due.saturating_sub(begin.elapsed()));
        let before = Instant::now();
        let place = half + at;
        file.read_exact_at(&mut step, place as u64).expect("read");
        steps.push(before.elapsed());
        let next = due + Duration::from_secs_f64(STEP_BYTES as f64 / BYTES_PER_SECOND as f64);
        late += begin.elapsed().saturating_sub(next);
        assert!(step == bytes[place..][..STEP_BYTES], "at {place}");
    }
    let stalls = steps[1..]
        .iter()
        .filter(|s| **s > Duration::from_millis(33));
    eprintln!(
        "watched at 4 MB/s: the first step {:.0?}, later ones {}; {} of {} longer than 33 ms; late by {late:.0?}",
        steps[0],
        format_percentiles(&steps[1..]),
        stalls.count(),
        steps.len(),
    );
    // Open a second video on the warm connection. The node must first query which peers have the
    // file.
    let other = fresh_noise(24 * MIB);
    a.write("other", &other);
    let len = other.len() as u64;
    let is_there = || fs::metadata(b.at("other")).is_ok_and(|m| m.len() == len);
    wait_until(SOON, is_there, || "the other film".to_owned());
    let file = File::open(b.at("other")).expect("opened");
    let begin = Instant::now();
    file.read_exact_at(&mut first, 11 * MIB as u64)
        .expect("read");
    eprintln!("another film: its first bytes {:.0?}", begin.elapsed());
    assert!(first == other[11 * MIB..][..FIRST_BYTES]);
    drop((a, b));
    drop(switch);
}
