//! Large files on real nodes: transfers, edits, sparse files, kills and unavailable content.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use harness::{RunningNode, SOON, TestCluster, rounds, wait_converged, wait_until};
use testkit::{fill_seeded, fresh_noise};

pub(crate) const MIB: usize = 1 << 20;
/// Timeout for transferring about 64 MiB while other tests run.
const LONG: Duration = Duration::from_secs(300);

/// Returns the bytes of large files downloaded since the node started.
pub(crate) fn downloaded_bytes(node: &RunningNode) -> u64 {
    node.status().transfer.map_or(0, |t| t.bytes_done)
}

/// Waits until a node has downloaded a new file, and asserts that its bytes came once. Nobody may read the file before: a
/// read moves a chunk to the front, and gets it twice if it was on its way.
pub(crate) fn assert_downloaded_once(node: &RunningNode, path: &str, len: u64, within: Duration) {
    let has_come = || {
        let has_len = fs::metadata(node.at(path)).is_ok_and(|file| file.len() == len);
        has_len && downloaded_bytes(node) >= len
    };
    wait_until(within, has_come, || format!("{:?}", node.status().transfer));
    wait_for_downloads(node);

    // A slow writer makes several versions. Each has a last chunk of its own, and the first one ends the early
    // upload, which then has up to 16 chunks on their way.
    let log = node.cli(&[
        "log",
        "--json",
        "-n",
        "10000",
        &node.at(path).to_string_lossy(),
    ]);
    let log: serde_json::Value = serde_json::from_str(&log).expect("JSON");
    let versions = log["log"].as_array().expect("a list");
    let further_chunks = match versions.len() {
        1 => 0,
        count => count + 16,
    };
    let most = len + len / 100 + (further_chunks * MIB) as u64;
    let came = downloaded_bytes(node);
    assert!(came < most, "{came} of {len}, in {versions:?}");
}

/// Returns the disk usage of a directory in bytes.
fn disk_usage(dir: &Path) -> u64 {
    let out = harness::run(std::process::Command::new("du").arg("-sk").arg(dir));
    let kib = out
        .split_whitespace()
        .next()
        .and_then(|n| n.parse::<u64>().ok());
    kib.expect("a number") * 1024
}

pub(crate) fn chunk_store_bytes(node: &RunningNode) -> u64 {
    disk_usage(&node.state().join("volumes/cell/chunks"))
}

/// Waits until the node has no active or queued downloads.
pub(crate) fn wait_for_downloads(node: &RunningNode) {
    let is_idle = || {
        node.status()
            .transfer
            .is_none_or(|t| t.files + t.waiting == 0)
    };
    wait_until(LONG, is_idle, || format!("{:?}", node.status().transfer));
}

/// Waits until the chunk stores stop changing size. A new version of a file goes into packs first
/// and becomes a container after a quiet period, so the wait must outlast that period.
fn wait_for_stable_disk_usage(nodes: &[&RunningNode]) {
    let sizes = || {
        nodes
            .iter()
            .map(|n| chunk_store_bytes(n))
            .collect::<Vec<u64>>()
    };
    let mut last = sizes();
    let mut since = Instant::now();
    let is_still = || {
        std::thread::sleep(Duration::from_millis(500));
        let now = sizes();
        if now != last {
            last = now;
            since = Instant::now();
        }
        since.elapsed() > Duration::from_secs(25)
    };
    wait_until(LONG, is_still, || "a disk".to_owned());
}

fn wait_for_bytes(node: &RunningNode, path: &str, bytes: &[u8]) {
    let is_it = || {
        let meta = fs::metadata(node.at(path));
        meta.is_ok_and(|m| m.len() == bytes.len() as u64)
            && fs::read(node.at(path)).is_ok_and(|b| b == bytes)
    };
    wait_until(LONG, is_it, || format!("{path} on {}", node.name()));
}

#[needs::fuse]
#[test]
fn a_file_that_is_hashed_behind_its_writer_arrives_as_it_was_closed() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let mut bytes = fresh_noise(72 * MIB);
    for (name, rewrites_header) in [("in order", false), ("header last", true)] {
        let file = File::create(nodes[0].at(name)).expect("created");
        for (index, part) in bytes.chunks(MIB).enumerate() {
            file.write_all_at(part, (index * MIB) as u64)
                .expect("written");
        }
        // The node looks for files to follow four times a second.
        std::thread::sleep(Duration::from_millis(400));
        if rewrites_header {
            bytes[..6].copy_from_slice(b"header");
            file.write_all_at(&bytes[..6], 0).expect("written");
        }
        drop(file);
        wait_for_bytes(&nodes[1], name, &bytes);
    }
}

#[slow]
#[needs::fuse]
#[test]
fn duplicate_chunks_are_stored_and_sent_once() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = nodes.as_slice() else {
        unreachable!("two")
    };
    let mut bytes = fresh_noise(rounds("CELLFS_TEST_SAME_MIB", 24).max(24) * MIB);
    let len = bytes.len() as u64;
    a.write("large", &bytes);
    assert_downloaded_once(b, "large", len, LONG);
    wait_for_bytes(b, "large", &bytes);
    let once = downloaded_bytes(b);
    // A change in the middle.
    bytes[20 * MIB..][..4096].copy_from_slice(&fresh_noise(4096));
    let file = File::options()
        .write(true)
        .open(a.at("large"))
        .expect("opened");
    file.write_all_at(&bytes[20 * MIB..][..4096], 20 * MIB as u64)
        .expect("written");
    drop(file);
    // Do not read yet: a read would fetch whole chunks without waiting for delta bases.
    wait_until(
        LONG,
        || downloaded_bytes(b) > once,
        || "a change".to_owned(),
    );
    wait_for_downloads(b);
    wait_for_bytes(b, "large", &bytes);
    let changed = downloaded_bytes(b) - once;
    assert!(changed < 64 << 10, "{changed} bytes for 4 KiB");
    // Prepend a byte, shifting the whole content.
    bytes.insert(0, 7);
    a.write("large.new", &bytes);
    fs::rename(a.at("large.new"), a.at("large")).expect("renamed");
    wait_for_bytes(b, "large", &bytes);
    let moved = downloaded_bytes(b) - once - changed;
    assert!(moved < 4 * MIB as u64, "{moved} bytes for one");
    eprintln!("{len} bytes: {changed} came for 4 KiB in the middle, {moved} for one byte in front");
    // Write duplicates of the file on both nodes. A slow write is committed on its way, and such a
    // part ends in a chunk of its own. So each duplicate is written under a local name.
    a.write(".cellfsignore", "*.tmp\n");
    wait_converged(&[a, b], "cell", SOON);
    let save = |node: &RunningNode, name: &str| {
        node.write("duplicate.tmp", &bytes);
        fs::rename(node.at("duplicate.tmp"), node.at(name)).expect("renamed");
    };
    wait_for_downloads(b);
    wait_for_stable_disk_usage(&[a, b]);
    let before = (
        chunk_store_bytes(a),
        chunk_store_bytes(b),
        downloaded_bytes(a),
        downloaded_bytes(b),
    );
    save(a, "again");
    wait_for_bytes(b, "again", &bytes);
    save(b, "from there");
    wait_for_bytes(a, "from there", &bytes);
    wait_converged(&[a, b], "cell", SOON);
    wait_for_stable_disk_usage(&[a, b]);
    let after = (
        chunk_store_bytes(a),
        chunk_store_bytes(b),
        downloaded_bytes(a),
        downloaded_bytes(b),
    );
    assert_eq!((after.2, after.3), (before.2, before.3), "sent again");
    for (after, before) in [(after.0, before.0), (after.1, before.1)] {
        assert!(after <= before + before / 100, "{before} became {after}");
    }
}

#[slow]
#[needs::fuse]
#[test]
fn sparse_file_over_2_gib_replicates() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = nodes.as_slice() else {
        unreachable!("two")
    };
    let at = (2 << 30) + 5;
    let text = fresh_noise(3 * MIB);
    let file = File::create(a.at("sparse")).expect("made");
    file.write_all_at(b"begins", 0).expect("written");
    file.write_all_at(&text, at).expect("written");
    drop(file);
    let len = at + text.len() as u64;
    let is_there = || fs::metadata(b.at("sparse")).is_ok_and(|m| m.len() == len);
    wait_until(LONG, is_there, || {
        format!("{:?}", fs::metadata(b.at("sparse")))
    });
    let file = File::open(b.at("sparse")).expect("opened");
    let mut end = vec![0; text.len()];
    file.read_exact_at(&mut end, at).expect("read");
    assert!(end == text);
    let mut begin = [1; 10];
    file.read_exact_at(&mut begin, 0).expect("read");
    assert_eq!(&begin, b"begins\0\0\0\0");
    file.read_exact_at(&mut begin, 1 << 30).expect("read");
    assert_eq!(begin, [0; 10]);
    wait_for_downloads(b);
    assert!(
        downloaded_bytes(b) < 8 * MIB as u64,
        "zeros were sent: {}",
        downloaded_bytes(b)
    );
    for n in [a, b] {
        assert!(
            chunk_store_bytes(n) < 16 * MIB as u64,
            "zeros take room on {}",
            n.name()
        );
        assert!(n.memory_mib().1 < 300, "{:?} MiB", n.memory_mib());
    }
}

#[needs::fuse]
#[test]
fn transfer_survives_kill_of_either_node() {
    let rounds = rounds("CELLFS_TEST_LARGE_KILLS", 2);
    let lab = TestCluster::with_timeout(Duration::from_secs(600 + 20 * rounds as u64));
    let mut nodes = lab.cell(2);
    let mut b = nodes.pop().expect("two");
    let mut a = nodes.pop().expect("one");
    let begin = Instant::now();
    for round in 0..rounds {
        let bytes = fresh_noise(24 * MIB + round * 1000);
        let name = format!("large{}", round % 3);
        a.write(&name, &bytes);
        // Commit first: a file that is only in the journal is not transferred.
        a.wait_committed();
        let mut random = [0; 2];
        fill_seeded(&mut random);
        let pause = u64::from(u16::from_le_bytes(random)) % 300;
        std::thread::sleep(Duration::from_millis(pause));
        if round % 2 == 0 {
            b = b.kill().start();
        } else {
            a = a.kill().start();
        }
        wait_for_bytes(&b, &name, &bytes);
        assert!(fs::read(a.at(&name)).expect("read") == bytes, "{name}");
    }
    wait_for_downloads(&b);
    eprintln!("{rounds} kills in {:.0?}", begin.elapsed());
    for n in [&a, &b] {
        assert!(!n.log().contains("panicked"), "{}", n.log());
    }
}

#[slow]
#[needs::fuse]
#[test]
fn unavailable_content_fails_without_blocking_other_files() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let bytes = fresh_noise(6 * MIB);
    a.write("large", &bytes);
    a.wait_committed();
    // Simulate the loss of the chunk store.
    let setup = a.stop();
    fs::remove_dir_all(setup.state.join("volumes/cell/chunks")).expect("removed");
    let a = setup.start();
    let b = lab.node("b").join(&a.invite(1)).start();
    harness::copies::wait_for_file(&b, "large", bytes.len());
    let path = b.at("large");
    let begin = Instant::now();
    let reader = std::thread::spawn(move || fs::read(path).map(|b| b.len()));
    let mut n = 0;
    while !reader.is_finished() {
        n += 1;
        b.write("small", format!("{n}"));
        a.wait_for("small", &format!("{n}"));
        std::thread::sleep(Duration::from_millis(200));
    }
    let read = reader.join().expect("no panic");
    let error = read.expect_err("nobody has it").raw_os_error();
    assert_eq!(error, Some(libc::EIO));
    assert!(n > 3, "{n} in {:?}", begin.elapsed());
    // Rewriting the file makes the content available again.
    a.write("large", &bytes);
    wait_for_bytes(&b, "large", &bytes);
}

#[needs::fuse]
#[test]
fn a_small_change_can_be_edited_further_without_a_conflict() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let open = |node: &RunningNode, reads| {
        let file = File::options()
            .read(reads)
            .write(true)
            .open(node.at("large"));
        file.expect("opened")
    };
    // Holes keep the file cheap.
    let file = File::create(nodes[0].at("large")).expect("made");
    file.set_len(128 * MIB as u64).expect("resized");
    drop(file);
    nodes[0].wait_committed();
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    let mut text: Vec<u8> = Vec::new();
    for (writer, reader) in [(0, 1), (1, 0)] {
        // Opening for reading too selects passthrough.
        let written = open(&nodes[writer], writer == 0).write_all_at(b"edit", text.len() as u64);
        written.expect("written");
        text.extend(b"edit");
        let path = nodes[reader].at("large");
        let shows_text = || {
            let mut found = vec![0; text.len()];
            let read = File::open(&path).and_then(|file| file.read_exact_at(&mut found, 0));
            read.is_ok() && found == text
        };
        wait_until(LONG, shows_text, || "the change".to_owned());
    }
    nodes[1].wait_committed();
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    for node in &nodes {
        assert_eq!(fs::read_dir(node.at("")).expect("listed").count(), 1);
    }
}
