//! Quotas and protected volumes, in the folder and over HTTP, and the memory for objects.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::process::Command;

use harness::observers::{fetch_route, url_token_header, wait_for_health};
use harness::{RunningNode, SOON, TestCluster, rounds, run, wait_converged, wait_until};
use rustix::io::Errno;
use testkit::fresh_noise;

const MIB: usize = 1 << 20;

fn errno<T>(result: io::Result<T>) -> Option<Errno> {
    Errno::from_io_error(&result.err()?)
}

fn send(node: &RunningNode, method: &str, route: &str, args: &[&str]) -> u16 {
    let token = url_token_header(node, &["--write"]);
    fetch_route(node, route, &[&["-H", &token, "-X", method], args].concat()).0
}

fn refusal(node: &RunningNode, args: &[&str]) -> String {
    let output = node.try_cli(args);
    assert!(!output.status.success(), "{args:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn used(node: &RunningNode) -> usize {
    let report: serde_json::Value =
        serde_json::from_str(&node.cli(&["volume", "quota", "--json"])).expect("JSON");
    serde_json::from_value(report["used"].clone()).expect("a number")
}

#[needs::fuse]
#[test]
fn a_quota_refuses_growth_and_never_deletion() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let outside = lab.path("outside");
    let a = &nodes[0];
    let b = &nodes[1];
    fs::write(&outside, fresh_noise(5 * MIB)).expect("written");
    let outside = outside.display().to_string();
    a.write("large", fresh_noise(6 * MIB));
    a.write("small", fresh_noise(MIB));
    a.cli(&["sync"]);
    b.cli(&["volume", "quota", "10MiB"]);
    assert_eq!([used(a), used(b)], [7 * MIB; 2]);
    let disk = rustix::fs::statvfs(b.dir()).expect("statvfs");
    assert_eq!(
        [disk.f_blocks, disk.f_bavail].map(|blocks| (blocks * disk.f_frsize) >> 20),
        [10, 3]
    );

    let full = Some(Errno::DQUOT);
    let mut file = File::create(b.at("new")).expect("created");
    assert_eq!(errno(file.set_len(4 << 20)), full);
    assert_eq!(errno(file.write_all_at(b"x", 3 << 20)), full);
    assert_eq!(
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 4 << 20).err(),
        full
    );
    assert_eq!(errno(fs::copy(b.at("large"), b.at("copy"))), full);
    fs::remove_file(b.at("copy")).expect("deleted");
    assert_eq!(send(b, "PUT", "/v1/files/cell/put", &["-T", &outside]), 507);
    assert_eq!(send(b, "PUT", "/v1/objects", &["-T", &outside]), 507);
    assert!(refusal(b, &["object", "add", &outside]).contains("quota"));
    file.write_all(&fresh_noise(3 * MIB)).expect("it just fits");
    assert_eq!(errno(file.write_all(b"x")), full);
    file.write_all_at(b"x", 0).expect("no growth");
    drop(file);

    fs::remove_file(b.at("large")).expect("deleted");
    let id = b.cli(&["object", "add", &outside]);
    assert_eq!(used(b), 9 * MIB);
    b.cli(&["object", "remove", &id]);
    assert_eq!(send(b, "PUT", "/v1/files/cell/put", &["-T", &outside]), 201);
    assert!(b.cli(&["status"]).contains("9.0 MiB of 10.0 MiB"));
    a.cli(&["volume", "quota", "none"]);
    b.write("large", fresh_noise(6 * MIB));
}

#[needs::fuse]
#[test]
fn separated_nodes_that_both_fill_a_volume_lose_nothing() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    nodes[0].cli(&["volume", "quota", "3MiB"]);
    nodes[1].cli(&["node", "pause"]);
    for node in &nodes {
        node.write(node.name(), fresh_noise(2 * MIB));
        node.wait_committed();
    }
    nodes[1].cli(&["node", "resume"]);
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    for node in &nodes {
        assert_eq!(used(node), 4 * MIB);
        assert_eq!(errno(fs::write(node.at("more"), "x")), Some(Errno::DQUOT));
        assert!(format!("{:?}", node.try_cli(&["status"])).contains("is full"));
        wait_for_health(node, "yellow", &["quota-full"]);
    }
    // This save first empties the file, which leaves the volume full.
    nodes[0].cli(&["volume", "quota", "1MiB"]);
    nodes[0].write("n1", "shorter");
    fs::remove_file(nodes[0].at("n2")).expect("deleted");
    nodes[0].write("more", "x");
}

#[needs::fuse]
#[test]
fn a_protected_volume_only_grows() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let outside = lab.path("outside");
    let a = &nodes[0];
    let b = &nodes[1];
    fs::write(&outside, fresh_noise(5 * MIB)).expect("written");
    a.write("file", "first");
    a.cli(&["sync"]);
    let first = a.cell().view.expect("a commit");
    a.write("file", "kept");
    let id = a.cli(&["object", "add", &outside.display().to_string()]);
    a.cli(&["sync"]);
    a.cli(&["volume", "protect"]);

    b.write("new", "new");
    run(Command::new("rsync")
        .arg("-a")
        .arg(&outside)
        .arg(b.at("synced")));
    fs::copy(&outside, b.at("copied")).expect("copied");
    let file = b.at("file");
    let refused = [
        fs::remove_file(&file),
        fs::write(&file, "other"),
        File::options().append(true).open(&file).map(drop),
        fs::rename(b.at("new"), &file),
        fs::remove_file(b.at("new")),
    ];
    assert_eq!(refused.map(errno), [Some(Errno::PERM); 5]);
    let put = |path: &str| send(b, "PUT", &format!("/v1/files/cell/{path}"), &["-d", "put"]);
    assert_eq!([put("put"), put("file")], [201, 403]);
    assert_eq!(send(b, "DELETE", "/v1/files/cell/file", &[]), 403);
    let different = lab.path("different");
    fs::write(&different, fresh_noise(5 * MIB)).expect("written");
    let uploads = [&outside, &outside, &different].map(|source| {
        send(
            b,
            "PUT",
            "/v1/files/cell/upload",
            &["-T", &source.display().to_string()],
        )
    });
    assert_eq!(uploads, [201, 200, 403]);
    b.write("empty", "");
    b.write("void", "");
    b.cli(&["sync"]);
    fs::remove_file(b.at("empty")).expect("nothing to protect");
    assert!(send(b, "DELETE", "/v1/files/cell/void", &[]) < 300);
    assert_eq!(send(b, "DELETE", &format!("/v1/objects/{id}"), &[]), 403);
    let path = file.display().to_string();
    let commands: [&[&str]; 3] = [
        &["restore", &path, "--at", &first],
        &["volume", "purge", &path, "--yes"],
        &["object", "remove", &id],
    ];
    for command in commands {
        assert!(refusal(b, command).contains("protected"), "{command:?}");
    }
    assert_eq!(b.read("file"), "kept");
    b.cli(&["sync"]);
    assert!(fs::read(a.at("synced")).expect("read") == fs::read(&outside).expect("read"));

    a.cli(&["volume", "protect", "--off"]);
    fs::remove_file(&file).expect("deleted");
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_volume_stays_protected_across_a_restart() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let b = &nodes[1];
    nodes[0].write("file", "kept");
    nodes[0].cli(&["sync"]);
    nodes[0].cli(&["volume", "protect"]);

    b.cli(&["node", "restart"]);
    assert_eq!(errno(fs::remove_file(b.at("file"))), Some(Errno::PERM));
    assert_eq!(b.read("file"), "kept");
}

#[slow]
#[needs::fuse]
#[test]
fn an_object_id_takes_little_memory_on_its_node_and_on_a_new_member() {
    let lab = TestCluster::new();
    let count = rounds("CELLFS_TEST_OBJECT_IDS", 500_000);
    let keeps_nothing = |name| lab.node(name).args(["--keep", "none"]);
    let empty = keeps_nothing("n1").start();
    let idle = empty.memory_mib().1;
    let stopped = empty.stop();
    let mut file =
        io::BufWriter::new(File::create(stopped.state.join("objects")).expect("created"));
    file.write_all(b"cellfsO1").expect("written");
    let volume = blake3::hash(b"cell");
    for number in 0..count {
        let id = blake3::hash(&number.to_le_bytes());
        let one = 1u64.to_le_bytes();
        let record = [&volume.as_bytes()[..16], id.as_bytes(), &one, &one, &[1]].concat();
        file.write_all(&[&record[..], &crc32fast::hash(&record).to_le_bytes()].concat())
            .expect("written");
    }
    file.flush().expect("written");
    let first = stopped.start();
    let second = keeps_nothing("n2").join(&first.invite(1)).start();
    let patience = SOON * u32::try_from(1 + count / 1_000_000).expect("small");
    wait_until(
        patience,
        || used(&second) == count,
        || used(&second).to_string(),
    );
    for node in [first, second] {
        let peak = node.memory_mib().1;
        eprintln!(
            "{}: {peak} MiB with {count} ids, {idle} MiB without",
            node.name()
        );
        assert!(peak.saturating_sub(idle) < 40 + ((36 * count as u64) >> 20));
    }
}
