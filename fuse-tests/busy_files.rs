//! Files that programs write without a rest: every version is a state that the file had.
//!
//! A loaded machine can stop a writer for long enough that a commit succeeds, so no test relies on a failure.

mod commands;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use harness::observers::wait_for_health;
use harness::{RunningNode, SOON, TestCluster, run, tool, wait_converged, wait_until};

use crate::retention::purge::{SECRET, assert_purged};

const NUMBER_BYTES: usize = 16;
/// A blob, a file that the worker cuts into chunks, and one for the prehash thread.
const SIZES: [usize; 3] = [1_000_000, 6_000_000, 34_000_000];

/// A run of `programs/busy.py`, which ends on drop.
struct BusyWriter(Child);

impl BusyWriter {
    fn start(way: &str, path: &Path) -> Self {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuse-tests/programs/busy.py");
        let mut command = Command::new(tool("python3"));
        command.arg(script).arg(way).arg(path).stderr(Stdio::null());
        Self(command.spawn().expect("it starts"))
    }
}

impl Drop for BusyWriter {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts two nodes. The first keeps its state on a new file system, which decides whether it has reflinks.
fn start_pair_on(lab: &TestCluster, file_system: &str) -> [RunningNode; 2] {
    let disk = lab.mount_point("n1.state");
    let mut mount = Command::new("mount");
    if file_system == "tmpfs" {
        mount.args(["-t", "tmpfs", "none"]);
    } else {
        let image = lab.path("image");
        let file = File::create(&image).expect("created");
        file.set_len(4 << 30).expect("sparse");
        run(Command::new(format!("mkfs.{file_system}"))
            .arg("-q")
            .arg(&image));
        mount.args(["-o", "loop"]).arg(image);
    }
    run(mount.arg(disk));
    lab.cell(2).try_into().expect("two nodes")
}

fn write_image(node: &RunningNode, name: &str, len: usize) {
    let zero = b"000000000000000\n";
    node.write(name, [zero, &vec![b'.'; len][..], zero].concat());
    node.cli(&["sync", "--timeout", "90s"]);
}

fn read_number(file: &File, at: u64) -> u64 {
    let mut text = [0; NUMBER_BYTES];
    file.read_exact_at(&mut text, at).expect("read");
    String::from_utf8_lossy(&text)
        .trim()
        .parse()
        .expect("a number")
}

/// Returns the step of an image at rest, and asserts that its end belongs to the same step or to the one before.
fn read_whole_step(path: &Path) -> u64 {
    let file = File::open(path).expect("opened");
    let len = file.metadata().expect("there").len();
    let first = read_number(&file, 0);
    let last = read_number(&file, len - NUMBER_BYTES as u64);
    assert!(
        first == last || first == last + 1,
        "{} mixes the steps {first} and {last}",
        path.display()
    );
    first
}

fn is_named_as_busy(node: &RunningNode, name: &str) -> bool {
    let text = format!("{name} is not committed: the file is changing too fast");
    node.status()
        .warnings
        .iter()
        .any(|warning| warning.contains(&text))
}

/// Checks each version that arrives, until three have come or, if `may_wait`, until the writer's node names the file.
fn check_versions(nodes: &[RunningNode; 2], way: &str, len: usize, may_wait: bool) {
    let [writing, receiving] = nodes;
    let name = format!("{way}-{len}.img");
    write_image(writing, &name, len);
    let writer = BusyWriter::start(way, &writing.at(&name));
    let mut steps = vec![0];
    let has_result = || {
        steps.push(read_whole_step(&receiving.at(&name)));
        steps.dedup();
        steps.len() > 3 || may_wait && is_named_as_busy(writing, &name)
    };
    wait_until(SOON, has_result, || format!("{name} does not arrive"));

    drop(writer);
    writing.cli(&["sync", "--timeout", "90s"]);
    let last = read_whole_step(&writing.at(&name));
    let has_last = || read_whole_step(&receiving.at(&name)) == last;
    wait_until(SOON, has_last, || {
        format!("the last state of {name} does not arrive")
    });
    assert!(!is_named_as_busy(writing, &name));
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn no_version_mixes_the_states_of_a_passthrough_file() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2).try_into().expect("two nodes");
    check_versions(&nodes, "pwrite", SIZES[1], true);
    check_versions(&nodes, "store", SIZES[0], true);
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn no_version_mixes_states_on_a_disk_whose_times_miss_stores() {
    let lab = TestCluster::new();
    let nodes = start_pair_on(&lab, "tmpfs");
    for len in SIZES {
        check_versions(&nodes, "store", len, true);
    }
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.xfs")]
#[test]
fn with_reflinks_a_busy_file_keeps_arriving() {
    let lab = TestCluster::new();
    let nodes = start_pair_on(&lab, "xfs");
    for (way, len) in ["store", "pwrite", "store"].into_iter().zip(SIZES) {
        check_versions(&nodes, way, len, false);
    }
}

#[slow]
#[needs::fuse]
#[test]
fn without_passthrough_a_busy_file_keeps_arriving() {
    crate::ordinary_user::as_ordinary_user(|| {
        let lab = TestCluster::new();
        let nodes = lab.cell(2).try_into().expect("two nodes");
        for len in SIZES {
            check_versions(&nodes, "pwrite", len, false);
        }
    });
}

#[slow]
#[needs::fuse]
#[test]
fn a_file_that_only_grows_keeps_arriving() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    for way in ["append", "grow"] {
        write_image(&nodes[0], way, SIZES[0]);
        let _writer = BusyWriter::start(way, &nodes[0].at(way));
        let mut lengths = Vec::new();
        let has_grown = || {
            lengths.push(fs::metadata(nodes[1].at(way)).expect("there").len());
            lengths.dedup();
            lengths.len() > 3
        };
        wait_until(SOON, has_grown, || format!("{way} does not grow"));
        nodes[0].cli(&["sync", "--timeout", "90s"]);

        let bytes = fs::read(nodes[1].at(way)).expect("read");
        let lines = bytes[SIZES[0] + NUMBER_BYTES..].chunks(NUMBER_BYTES);
        assert!(
            (0..)
                .zip(lines)
                .all(|(n, line)| line == format!("{n:015}\n").as_bytes())
        );
    }
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn a_busy_file_holds_nothing_up_and_keeps_its_writes() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    write_image(&node, "vm.img", SIZES[2]);
    let writer = BusyWriter::start("pwrite", &node.at("vm.img"));
    let fails_for_image = || {
        let output = node.try_cli(&["sync", "--level", "1"]);
        String::from_utf8_lossy(&output.stderr).contains("vm.img is not committed")
    };
    wait_until(SOON, fails_for_image, || "sync succeeds".to_owned());
    node.cli(&["node", "restart"]);
    wait_until(
        SOON,
        || is_named_as_busy(&node, "vm.img"),
        || "status is silent".to_owned(),
    );

    // The rename and the writes must outlast the prune of the purge.
    fs::rename(node.at("vm.img"), node.at("moved.img")).expect("renamed");
    node.write("key", SECRET);
    node.cli(&["sync", "--volume", "cell", "key"]);
    other.wait_for("key", SECRET);
    fs::remove_file(node.at("key")).expect("removed");
    node.cli(&["deleted", "--volume", "cell"]);
    node.cli(&["volume", "purge", "--volume", "cell", "--yes", "key"]);
    let is_done = || {
        node.cli(&["volume", "purge", "--volume", "cell", "--json"])
            .matches("\"done\"")
            .count()
            == 2
    };
    wait_until(SOON, is_done, || node.log());

    let written = read_number(&File::open(node.at("moved.img")).expect("opened"), 0);
    let stopped = node.kill();
    drop(writer);
    let node = stopped.start();
    assert_purged(&node);
    assert!(read_whole_step(&node.at("moved.img")) >= written);
    wait_converged(&[&node, &other], "cell", SOON);
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn a_start_beside_a_surviving_writer_commits_no_mix() {
    let lab = TestCluster::new();
    let [node, _other] = start_pair_on(&lab, "ext4");
    write_image(&node, "vm.img", SIZES[1]);
    let writer = BusyWriter::start("store", &node.at("vm.img"));
    wait_until(
        SOON,
        || is_named_as_busy(&node, "vm.img"),
        || "status is silent".to_owned(),
    );

    let node = node.stop().start();
    read_whole_step(&node.at("vm.img"));
    let aside = fs::read_dir(node.state().join("volumes/cell/aside")).expect("listed");
    let copies = Vec::from_iter(aside.map(|entry| entry.expect("listed").path()));
    assert_eq!(copies.len(), 1);
    let advice = format!("copy {} over vm.img", copies[0].display());
    let warnings = node.status().warnings;
    assert!(
        warnings.iter().any(|warning| warning.contains(&advice)),
        "{warnings:?}"
    );

    drop(writer);
    fs::copy(&copies[0], node.at("vm.img")).expect("copied");
    assert!(read_whole_step(&node.at("vm.img")) > 0);
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn a_file_that_stays_busy_makes_the_node_yellow() {
    let lab = TestCluster::new();
    let [node, _other] = start_pair_on(&lab, "ext4");
    // No stop of the writer lasts as long as a pass over this file.
    let image = File::create(node.at("vm.img")).expect("created");
    image.set_len(2 << 30).expect("sparse");
    drop(image);
    let writer = BusyWriter::start("pwrite", &node.at("vm.img"));
    let is_yellow = || {
        String::from_utf8_lossy(&node.try_cli(&["status", "--check", "--json"]).stdout)
            .contains("file-busy")
    };
    wait_until(3 * SOON, is_yellow, || {
        format!("{:?}", node.status().warnings)
    });

    drop(writer);
    fs::remove_file(node.at("vm.img")).expect("removed");
    wait_for_health(&node, "green", &[]);
}

/// Returns the result of a query on a private copy of the database that a node shows.
fn query_copy(lab: &TestCluster, node: &RunningNode, query: &str) -> Option<String> {
    let version = format!(".cellfs/at/{}", node.cell().heads.first()?.id);
    let copy = tempfile::tempdir_in(lab.path("")).expect("a directory");
    for name in ["bank.db", "bank.db-wal"] {
        if let Ok(bytes) = fs::read(node.at(&version).join(name)) {
            fs::write(copy.path().join(name), bytes).expect("written");
        }
    }
    Some(run(Command::new("sqlite3")
        .arg(copy.path().join("bank.db"))
        .arg(query)))
}

/// Checks the versions of a database whose program keeps its lock, so that no transaction can be paused.
fn check_database(may_wait: bool) {
    const CREATION: &str = "pragma journal_mode = wal; create table t (n, filler); \
        with recursive r(i) as (select 1 union all select i + 1 from r where i < 2000) \
        insert into t select 0, zeroblob(3000) from r";
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    run(Command::new("sqlite3")
        .arg(nodes[0].at("bank.db"))
        .arg(CREATION));
    nodes[0].cli(&["sync"]);
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    let _writer = BusyWriter::start("sqlite", &nodes[0].at("bank.db"));

    let mut states = Vec::new();
    let has_result = || {
        let is_synced = nodes[0].try_cli(&["sync"]).status.success();
        let state =
            query_copy(&lab, &nodes[1], "select sum(n), sum(abs(n)) from t").expect("a head");
        assert!(state.starts_with("0|"), "half a transaction: {state}");
        states.push(state);
        states.dedup();
        states.len() > 4 || may_wait && !is_synced
    };
    wait_until(SOON, has_result, || {
        "the database does not arrive".to_owned()
    });
}

#[slow]
#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn a_database_and_its_log_are_one_state() {
    check_database(true);
    crate::ordinary_user::as_ordinary_user(|| check_database(false));
}
