//! Large files at sizes set by environment variables, small by default. The tests print the costs.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use harness::cleanup::StopOnDrop;
use harness::{RunningNode, TestCluster, rounds, wait_until};
use rustix::fs::SeekFrom;
use sha2::Digest;
use testkit::fresh_noise;

use crate::large::{
    MIB, assert_downloaded_once, chunk_store_bytes, downloaded_bytes, wait_for_downloads,
};

/// The memory limit of a node, regardless of file size.
const MEMORY_MIB: u64 = 300;
/// The size in bytes of an append, and of an extent in the sparse file.
const PART: usize = 64 << 10;

/// Returns the timeout for transferring `mib` MiB on a busy machine.
fn transfer_timeout(mib: usize) -> Duration {
    Duration::from_secs(240 + mib as u64 / 4)
}

/// Returns the byte count of the loopback device, including unrelated traffic.
fn loopback() -> u64 {
    let text = fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let line = text.lines().find_map(|l| l.trim().strip_prefix("lo:"));
    let bytes = line.and_then(|l| l.split_whitespace().next()?.parse().ok());
    bytes.unwrap_or(0)
}

fn wait_for_len(node: &RunningNode, path: &str, len: u64, within: Duration) {
    let is_there = || fs::metadata(node.at(path)).is_ok_and(|m| m.len() == len);
    wait_until(within, is_there, || format!("{path} on {}", node.name()));
}

/// Waits until the file has length `len` and downloads have finished.
fn wait_for_file(node: &RunningNode, path: &str, len: u64, within: Duration) {
    wait_for_len(node, path, len, within);
    let is_idle = || {
        let t = node.status().transfer;
        t.is_some_and(|t| t.files + t.waiting == 0)
    };
    wait_until(within, is_idle, || format!("{:?}", node.status().transfer));
}

fn sha256(path: &Path) -> String {
    let mut file = File::open(path).expect("opened");
    let mut hash = sha2::Sha256::new();
    let mut part = vec![0; MIB];
    loop {
        match file.read(&mut part).expect("read") {
            0 => return data_encoding::HEXLOWER.encode(&hash.finalize()),
            n => hash.update(&part[..n]),
        }
    }
}

fn assert_little_memory(nodes: &[&RunningNode]) {
    for n in nodes {
        let (now, peak) = n.memory_mib();
        eprintln!("{}: {now} MiB of memory, {peak} at most", n.name());
        assert!(peak < MEMORY_MIB, "{peak} MiB on {}", n.name());
    }
}

#[needs::fuse]
#[test]
fn a_file_of_any_size_transfers_in_bounded_memory() {
    let mib = rounds("CELLFS_TEST_LARGE_MIB", 192);
    let lab = TestCluster::with_timeout(4 * transfer_timeout(mib));
    let nodes = lab.cell(2);
    let [a, b] = nodes.as_slice() else {
        unreachable!("two")
    };
    let begin = Instant::now();
    let wire = loopback();
    let mut hash = sha2::Sha256::new();
    let mut file = File::create(a.at("large")).expect("made");
    for _ in 0..mib {
        let part = fresh_noise(MIB);
        hash.update(&part);
        file.write_all(&part).expect("written");
    }
    drop(file);
    let copied = begin.elapsed();
    let len = (mib * MIB) as u64;
    assert_downloaded_once(b, "large", len, transfer_timeout(mib));
    let all = begin.elapsed();
    let wire = loopback() - wire;
    let name = data_encoding::HEXLOWER.encode(&hash.finalize());
    assert_eq!(sha256(&b.at("large")), name);
    let sent = downloaded_bytes(b);
    eprintln!(
        "{mib} MiB: written {copied:.1?}, all there {all:.1?}, read and hashed {:.1?}; \
         {sent} bytes of pieces came, {wire} on the wire with all headers; {} and {} on the disks",
        begin.elapsed() - all,
        chunk_store_bytes(a),
        chunk_store_bytes(b),
    );
    assert_little_memory(&[a, b]);
}

#[slow]
#[needs::fuse]
#[test]
fn a_sparse_file_written_at_random_transfers_only_data() {
    let mib = rounds("CELLFS_TEST_SPARSE_MIB", 384);
    let lab = TestCluster::with_timeout(4 * transfer_timeout(mib));
    let nodes = lab.cell(2);
    let [a, b] = nodes.as_slice() else {
        unreachable!("two")
    };
    let len = (mib * MIB) as u64;
    let count = (mib / 100).max(8);
    // Write a random extent per stride, so that extents never overlap.
    let stride = len / count as u64;
    let extents = (0..count as u64).map(|n| {
        let random = u64::from_le_bytes(fresh_noise(8).try_into().expect("8 bytes"));
        let at = n * stride + random % (stride - PART as u64);
        (at, fresh_noise(PART))
    });
    let extents: Vec<(u64, Vec<u8>)> = extents.collect();
    let begin = Instant::now();
    let wire = loopback();
    let file = File::create(a.at("sparse")).expect("made");
    for (at, bytes) in &extents {
        file.write_all_at(bytes, *at).expect("written");
    }
    file.set_len(len).expect("its length");
    drop(file);
    let copied = begin.elapsed();
    wait_for_file(b, "sparse", len, transfer_timeout(mib));
    let all = begin.elapsed();
    let wire = loopback() - wire;
    let file = File::open(b.at("sparse")).expect("opened");
    let mut part = vec![0; PART];
    for (at, bytes) in &extents {
        file.read_exact_at(&mut part, *at).expect("read");
        assert!(part == *bytes, "at {at}");
        // The bytes around the extent must be zero.
        let behind = at + PART as u64;
        let end = (at / stride + 1) * stride;
        let rest = usize::try_from(end - behind).unwrap_or(PART).min(PART);
        file.read_exact_at(&mut part[..rest], behind).expect("read");
        assert!(part[..rest].iter().all(|b| *b == 0), "behind {at}");
        let before = usize::try_from(at % stride).unwrap_or(PART).min(PART);
        let from = at - before as u64;
        file.read_exact_at(&mut part[..before], from).expect("read");
        assert!(part[..before].iter().all(|b| *b == 0), "before {at}");
    }
    // Sum the ranges reported as data by the receiver.
    let mut data = 0;
    let mut at = 0;
    while let Ok(from) = rustix::fs::seek(&file, SeekFrom::Data(at)) {
        at = rustix::fs::seek(&file, SeekFrom::Hole(from)).expect("a hole or the end");
        data += at - from;
    }
    let looked = begin.elapsed();
    let same = sha256(&a.at("sparse")) == sha256(&b.at("sparse"));
    eprintln!(
        "{mib} MiB with {count} places of {PART} bytes: written {copied:.1?}, all there {all:.1?}, \
         both read and hashed {:.1?}; {} bytes of pieces came, {wire} on the wire with all headers; \
         {} and {} on the disks; {data} bytes of it are told to be data",
        begin.elapsed() - looked,
        downloaded_bytes(b),
        chunk_store_bytes(a),
        chunk_store_bytes(b),
    );
    assert!(same);
    // An extent touches at most two chunks of at most 1 MiB.
    let most = (count as u64 * 2 + 2) << 20;
    assert!(
        downloaded_bytes(b) < most,
        "zeros were sent: {}",
        downloaded_bytes(b)
    );
    for n in [a, b] {
        assert!(
            chunk_store_bytes(n) < 2 * most,
            "zeros take room on {}",
            n.name()
        );
    }
    assert_little_memory(&[a, b]);
}

#[slow]
#[needs::fuse]
#[test]
fn a_file_that_grows_is_read_as_a_valid_prefix() {
    let seconds = rounds("CELLFS_TEST_GROW_S", 6);
    let lab = TestCluster::with_timeout(Duration::from_secs(300 + 2 * seconds as u64));
    let nodes = lab.cell(2);
    let [a, b] = nodes.as_slice() else {
        unreachable!("two")
    };
    // Keep the reference copy on disk, because the data may not fit in memory.
    let mut reference = File::options();
    let reference = reference.read(true).write(true).create_new(true);
    let reference = &reference.open(lab.path("written")).expect("made");
    let written = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let saw_growth = AtomicBool::new(false);
    let wire = loopback();
    let mut looks = 0;
    let mut lens = Vec::new();
    let mut waited = Duration::ZERO;
    std::thread::scope(|s| {
        s.spawn(|| {
            let _stop_reader = StopOnDrop(&is_done);
            let mut file = File::create(a.at("grows")).expect("made");
            let begin = Instant::now();
            let mut next = begin;
            let target = (seconds * 20 * PART) as u64;
            let reader_lags =
                || !saw_growth.load(Ordering::SeqCst) && begin.elapsed() < harness::SOON;
            while written.load(Ordering::SeqCst) < target || reader_lags() {
                let part = fresh_noise(PART);
                let at = written.load(Ordering::SeqCst);
                reference.write_all_at(&part, at).expect("written");
                written.store(at + PART as u64, Ordering::SeqCst);
                file.write_all(&part).expect("appended");
                next += Duration::from_millis(50);
                std::thread::sleep(next.saturating_duration_since(Instant::now()));
            }
        });
        while !is_done.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(100));
            let begin = Instant::now();
            let Ok(file) = File::open(b.at("grows")) else {
                continue;
            };
            let len = file.metadata().expect("a length").len();
            let most = written.load(Ordering::SeqCst);
            assert!(len <= most, "{len} of {most}");
            let before = lens.last().copied().unwrap_or(0);
            assert!(len >= before, "{before} became {len}");
            // Check the start, a random range and the end.
            let random = u64::from_le_bytes(fresh_noise(8).try_into().expect("8 bytes"));
            let parts = [
                (0, 4 << 20),
                (random % len.max(1), 1 << 20),
                (len.saturating_sub(4 << 20), 4 << 20),
            ];
            for (from, count) in parts {
                let count = usize::try_from((len - from).min(count)).expect("small");
                let mut is = vec![0; count];
                let mut was = vec![1; count];
                file.read_exact_at(&mut is, from).expect("read");
                reference.read_exact_at(&mut was, from).expect("read");
                assert!(is == was, "{count} bytes at {from} of {len}");
            }
            waited = waited.max(begin.elapsed());
            looks += 1;
            lens.push(len);
            lens.dedup();
            saw_growth.store(lens.len() > 2, Ordering::SeqCst);
        }
    });
    let len = written.load(Ordering::SeqCst);
    wait_for_file(b, "grows", len, transfer_timeout(1024));
    wait_for_downloads(b);
    let wire = loopback() - wire;
    assert_eq!(sha256(&b.at("grows")), sha256(&lab.path("written")));
    eprintln!(
        "{len} bytes in {seconds} s: {looks} looks at {} lengths, the longest {waited:.1?}; {} bytes of \
         pieces came, {wire} on the wire with all headers; {} and {} on the disks",
        lens.len(),
        downloaded_bytes(b),
        chunk_store_bytes(a),
        chunk_store_bytes(b),
    );
    // The store must not hold a full copy per version.
    for n in [a, b] {
        let is = chunk_store_bytes(n);
        let most = 3 * len + (8 << 20);
        assert!(is < most, "{is} bytes on {} for {len}", n.name());
    }
    assert!(lens.len() > 2, "nothing was seen of it: {lens:?}");
    assert_little_memory(&[a, b]);
}
