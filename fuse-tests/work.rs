//! Counts the work that a change causes: bytes read, written and compressed, and requests of the kernel.
//!
//! `CELLFS_TEST_WORK_MIB=512 CELLFS_TEST_REST_S=90` gives the sizes and the times of `docs/reference/benchmarks.md`.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

use harness::observers::{count_steps, read_metric};
use harness::{IoCount, RunningNode, SOON, TestCluster, rounds, wait_until};
use testkit::fresh_noise;

const MIB: u64 = 1 << 20;

fn start_cell() -> (TestCluster, Vec<RunningNode>) {
    let lab = TestCluster::with_timeout(Duration::from_secs(1200));
    let nodes = lab.cell(2);
    (lab, nodes)
}

fn large_file_bytes() -> usize {
    rounds("CELLFS_TEST_WORK_MIB", 80) << 20
}

fn sync(node: &RunningNode) {
    node.cli(&["sync", "--timeout", "5m"]);
}

/// Returns what each node reads and writes during `work`, and in at least `rest_s` seconds after it.
fn count_io(nodes: &[RunningNode], rest_s: usize, work: impl FnOnce()) -> [IoCount; 2] {
    let before = [0, 1].map(|node| IoCount::of(nodes[node].pid()));
    work();
    sync(&nodes[0]);
    let rest_s = rounds("CELLFS_TEST_REST_S", 0).max(rest_s);
    std::thread::sleep(Duration::from_secs(rest_s as u64));
    let counts = [0, 1].map(|node| before[node].since(nodes[node].pid()));
    eprintln!("{counts:?}");
    counts
}

/// Longer than both nodes wait before they give a version a container.
const CONTAINER_REST_S: usize = 25;

#[needs::fuse]
#[test]
fn a_small_change_of_a_large_file_costs_little_in_every_open_mode() {
    let (_lab, nodes) = start_cell();
    let len = large_file_bytes();
    let names = ["write", "read-write", "append", "read-append"];
    let mut contents = names.map(|_| fresh_noise(len));
    for (name, content) in names.iter().zip(&contents) {
        nodes[0].write(name, content);
    }
    sync(&nodes[0]);
    // After a restart, the author knows no SHA-256 state.
    let nodes = Vec::from_iter(nodes.into_iter().map(|node| node.stop().start()));
    sync(&nodes[0]);
    let inode = nodes[1].at("append").metadata().expect("there").ino();

    let [author, receiver] = count_io(&nodes, CONTAINER_REST_S, || {
        for (name, content) in names.iter().zip(&mut contents) {
            let change = fresh_noise(4096);
            let appends = name.ends_with("append");
            let mut options = OpenOptions::new();
            options
                .read(name.starts_with("read"))
                .write(true)
                .append(appends);
            let mut file = options.open(nodes[0].at(name)).expect("opened");
            if appends {
                file.write_all(&change).expect("appended");
                content.extend(change);
            } else {
                file.write_all_at(&change, len as u64 / 2).expect("written");
                content[len / 2..][..change.len()].copy_from_slice(&change);
            }
        }
    });
    assert!(author.written < 16 * MIB && receiver.written < 16 * MIB);
    assert!(author.read < 4 * len as u64 + 32 * MIB && receiver.read < 16 * MIB);
    assert_eq!(count_steps(&nodes[1], "patch"), 4);
    assert_eq!(
        nodes[1].at("append").metadata().expect("there").ino(),
        inode
    );
    for (name, content) in names.iter().zip(&contents) {
        for node in &nodes {
            assert!(fs::read(node.at(name)).expect("read") == *content, "{name}");
        }
    }
}

/// Changes a file while a reader on another node has it open. Returns how often that node has patched its copy meanwhile.
fn change_under_reader(is_verified: bool) -> u64 {
    let (_lab, nodes) = start_cell();
    let first = fresh_noise(33 << 20);
    nodes[0].write("huge", &first);
    sync(&nodes[0]);
    if is_verified {
        nodes[1].cli(&["node", "scrub"]);
    }
    // A slow first write is committed in several versions, which also take patches.
    let earlier_patches = count_steps(&nodes[1], "patch");
    let reader = File::open(nodes[1].at("huge")).expect("opened");
    let writer = File::options()
        .read(true)
        .write(true)
        .open(nodes[0].at("huge"));
    writer
        .expect("opened")
        .write_all_at(b"change", 0)
        .expect("written");
    sync(&nodes[0]);

    let mut start = [0; 6];
    reader.read_exact_at(&mut start, 0).expect("read");
    assert_eq!(start, first[..6]);
    let patches = count_steps(&nodes[1], "patch") - earlier_patches;
    assert!(
        fs::read(nodes[1].at("huge"))
            .expect("read")
            .starts_with(b"change")
    );
    patches
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_reader_on_another_node_keeps_the_version_that_it_has_opened() {
    // The kernel reads verified content past the node, so the node must leave that file alone.
    let is_verified = true;
    assert_eq!(change_under_reader(is_verified), 0);
}

#[needs::fuse]
#[test]
fn a_reader_of_unverified_content_keeps_its_version_too() {
    let is_verified = false;
    change_under_reader(is_verified);
}

#[needs::fuse]
#[test]
fn a_download_is_hashed_once_and_stored_once() {
    const VERSIONS: usize = 8;
    let (_lab, nodes) = start_cell();
    let content = fresh_noise(large_file_bytes());
    let len = content.len() as u64;
    let [author, receiver] = count_io(&nodes, CONTAINER_REST_S, || {
        let mut file = File::create(nodes[0].at("download")).expect("created");
        let mut written = 0;
        for part in content.chunks(content.len() / VERSIONS) {
            file.write_all(part).expect("written");
            written += part.len() as u64;
            let shown = || {
                nodes[1]
                    .at("download")
                    .metadata()
                    .map(|file| file.len())
                    .ok()
            };
            wait_until(
                SOON,
                || shown() == Some(written),
                || format!("{:?}", shown()),
            );
        }
    });
    // The author reads each byte from the kernel, for the hash, and for the receiver. It writes each to its disk and to the socket.
    assert!(author.read < 3 * len + len / 2, "{author:?}");
    assert!(author.written < 2 * len + len / 4 && receiver.written < len + len / 4);
    assert!(count_steps(&nodes[0], "grow") >= VERSIONS as u64 - 1);
    assert!(fs::read(nodes[1].at("download")).expect("read") == content);
}

#[needs::fuse]
#[test]
fn an_edit_in_a_wide_directory_writes_little() {
    const EDITS: u64 = 50;
    let (_lab, nodes) = start_cell();
    // Long names give the tree of 20,000 usual ones.
    let count = rounds("CELLFS_TEST_WIDE_FILES", 2600);
    let name = |number: usize| format!("wide/{number:0width$}", width = 720_000 / count - 28);
    fs::create_dir(nodes[0].at("wide")).expect("made");
    for number in 0..count {
        nodes[0].write(&name(number), "");
    }
    sync(&nodes[0]);

    // The deltas go into a pack a minute after the last edit.
    let counts = count_io(&nodes, 65, || {
        for edit in 0..EDITS {
            let path = name(usize::try_from(edit).expect("small") * 37);
            nodes[0].write(&path, edit.to_string());
            nodes[1].wait_for(&path, &edit.to_string());
            if edit % 2 == 0 {
                sync(&nodes[0]);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    assert!(
        counts
            .iter()
            .all(|count| count.written < EDITS * (100 << 10))
    );
    for node in &nodes {
        let head = node.cell().heads[0].id.clone();
        harness::git::git(&node.repo("cell"), &["cat-file", "-e", &head]);
        harness::git::fsck(&node.repo("cell"));
    }
}

#[needs::fuse]
#[test]
fn a_small_file_takes_four_requests_and_is_compressed_once() {
    const FILES: u64 = 200;
    const FILE_BYTES: u64 = 60_000;
    let (_lab, nodes) = start_cell();
    nodes[0].write("first", "first");
    sync(&nodes[0]);
    let count_compressed = || -> u64 {
        let each = nodes
            .iter()
            .map(|node| read_metric(node, "cellfs_compressed_bytes_total"));
        each.sum()
    };
    // Some kernels also ask for the directory's attributes after each creation.
    let count_requests = || {
        let family = "cellfs_fuse_request_duration_seconds_count";
        read_metric(&nodes[0], family)
            - read_metric(&nodes[0], &format!("{family}{{operation=\"getattr"))
    };
    let compressed = count_compressed();
    let requests = count_requests();
    for number in 0..FILES {
        let text = Vec::from_iter(fresh_noise(60_000).iter().map(|byte| b'a' + byte % 16));
        nodes[0].write(&number.to_string(), text);
    }
    sync(&nodes[0]);

    assert_eq!((count_requests() - requests) / FILES, 4);
    // The records of the files are compressed too.
    let compressed = count_compressed() - compressed;
    assert!(
        (FILES * FILE_BYTES..FILES * FILE_BYTES * 3 / 2).contains(&compressed),
        "{compressed}"
    );
}

#[needs::fuse]
#[test]
fn a_reader_sees_each_write_of_the_program_that_has_created_the_file() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let writer = File::create(node.at("file")).expect("created");
    let mut expected = Vec::new();
    for (at, text) in [
        (0, "first"),
        (5, ", second"),
        (1, "IRS"),
        (5000, "far"),
        (4090, "across a page"),
    ] {
        writer
            .write_all_at(text.as_bytes(), at as u64)
            .expect("written");
        expected.resize(expected.len().max(at + text.len()), 0);
        expected[at..at + text.len()].copy_from_slice(text.as_bytes());
        assert_eq!(fs::read(node.at("file")).expect("read"), expected);
    }
}
