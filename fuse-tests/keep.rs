//! Placement of large files: on-demand fetches, pins, tags, drops and the minimum number of copies.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use harness::copies::{
    LONG, copy_on_node, run_pin_command, wait_for_copy, wait_for_drop, wait_for_file, where_file,
    where_report,
};
use harness::{RunningNode, SOON, TestCluster, cellfs, wait_until};
use testkit::fresh_noise;

const MIB: usize = 1 << 20;

fn read_range(node: &RunningNode, path: &str, at: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let file = File::open(node.at(path)).expect("opened");
    file.read_exact_at(&mut bytes, at as u64).expect("read");
    bytes
}

#[slow]
#[needs::fuse]
#[test]
fn unpinned_file_is_fetched_on_read_and_retained_on_pin() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let b = lab.node("b").join(&a.invite(1));
    let b = b.args(["--keep", "pinned"]).start();
    let bytes = fresh_noise(40 * MIB);
    let len = bytes.len() as u64;
    a.write("large", &bytes);
    wait_for_file(&b, "large", bytes.len());
    wait_for_copy(&b, "large", &a, true);
    // Leave time for an unwanted download to show up.
    std::thread::sleep(Duration::from_secs(2));
    let file = where_file(&b, "large");
    assert_eq!(
        (copy_on_node(&file, &a), copy_on_node(&file, &b)),
        ((true, len), (false, 0))
    );
    assert!(!file.kept && file.coming.is_some(), "{file:?}");
    assert!(read_range(&b, "large", 20 * MIB, 4096) == bytes[20 * MIB..][..4096]);
    let (keeps, here) = copy_on_node(&where_file(&b, "large"), &b);
    assert!(
        !keeps && here > 0 && here < len / 2,
        "{here} of {len} for 4 KiB"
    );
    // A fully read file is only cached and does not count as a copy.
    assert!(fs::read(b.at("large")).expect("read") == bytes);
    assert_eq!(copy_on_node(&where_file(&b, "large"), &b), (false, len));
    let pinned = run_pin_command(&b, "pin", "large").expect("pinned");
    assert_eq!((pinned.files, pinned.bytes), (1, len));
    let followed = b.cli(&["status", "--follow"]);
    let last_line = followed.lines().last().unwrap_or_default();
    assert!(last_line.starts_with("Up to date"), "{followed}");
    wait_for_copy(&a, "large", &b, true);
    // The pin survives a restart, so `a` may drop the file.
    let b = b.kill().start();
    wait_for_copy(&b, "large", &b, true);
    let why = b.cli(&["info", b.at("large").to_str().expect("UTF-8")]);
    assert!(
        why.contains("kept, because a pin or drop rule covers large"),
        "{why}"
    );
    let dropped = wait_for_drop(&a, "large");
    // A slow write is also committed halfway, and `--keep all` retains that past version.
    let log = a.cli(&["log", "--json", a.at("large").to_str().expect("UTF-8")]);
    let has_past_version = log.contains("\"edited\"");
    assert!(dropped.bytes_here == 0 || has_past_version, "{dropped:?}");
    assert_eq!(
        copy_on_node(&where_file(&b, "large"), &a),
        (false, dropped.bytes_here)
    );
    assert!(
        fs::read(a.at("large")).expect("read") == bytes,
        "from there"
    );
    // After the unpin, `b` drops the file as soon as `a` retains a copy.
    run_pin_command(&b, "unpin", "large").expect("unpinned");
    run_pin_command(&a, "pin", "").expect("pinned");
    wait_for_copy(&b, "large", &a, true);
    wait_for_copy(&a, "large", &b, false);
}

#[slow]
#[needs::fuse]
#[test]
fn unpinned_local_file_is_dropped_once_replicated() {
    let lab = TestCluster::new();
    let b = lab
        .node("b")
        .args(["--keep", "pinned", "--cache-size", "9M"]);
    let b = b.start();
    let files: Vec<Vec<u8>> = (0..4).map(|_| fresh_noise(6 * MIB)).collect();
    for (n, bytes) in files.iter().enumerate() {
        b.write(&format!("f{n}"), bytes);
    }
    b.wait_committed();
    // `b` has the only copies.
    let refused = run_pin_command(&b, "drop", "f0").expect_err("the only copy");
    assert!(
        refused.contains("0 other nodes have promised to keep a copy; 1 must"),
        "{refused}"
    );
    let out = b.try_cli(&["copies", "drop", b.at("f0").to_str().expect("UTF-8")]);
    assert_eq!(out.status.code(), Some(1));
    assert_eq!(
        copy_on_node(&where_file(&b, "f0"), &b),
        (true, 6 * MIB as u64)
    );
    let a = lab.node("a").join(&b.invite(1)).start();
    for (n, bytes) in files.iter().enumerate() {
        let name = format!("f{n}");
        wait_for_file(&a, &name, bytes.len());
        wait_for_copy(&a, &name, &b, false);
        assert!(fs::read(a.at(&name)).expect("read") == *bytes);
    }
    // Two files exceed the cache size, and no file is open.
    let here = || -> u64 {
        let all = where_report(&b, "").files;
        all.iter().map(|f| copy_on_node(f, &b).1).sum()
    };
    wait_until(
        LONG,
        || here() <= 9 * MIB as u64,
        || format!("{} bytes", here()),
    );
    for (n, bytes) in files.iter().enumerate() {
        assert!(fs::read(b.at(format!("f{n}"))).expect("read") == *bytes);
    }
    // The node with the only retained copy cannot leave.
    let refused = a.try_cli(&["node", "leave"]);
    let why = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && why.contains("f0"), "{why}");
    // Content written again is retained again, because no peer has promised a copy.
    a.stop();
    fs::remove_file(b.at("f1")).expect("removed");
    b.write("again", &files[1]);
    b.wait_committed();
    assert_eq!(
        copy_on_node(&where_file(&b, "again"), &b),
        (true, 6 * MIB as u64)
    );
}

#[needs::fuse]
#[test]
fn files_are_kept_by_the_nodes_with_their_tag() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let ticket = a.invite(2);
    let begin = |name| {
        let node = lab.node(name).join(&ticket);
        node.args(["--keep", "tagged"]).start()
    };
    let b = begin("b");
    let c = begin("c");
    b.cli(&["node", "tags", "--set", "ssd,berlin"]);
    a.write(
        ".gitattributes",
        "*.bin keep=archive,ssd\n*.iso keep=archive\n",
    );
    let bin = fresh_noise(5 * MIB);
    let iso = fresh_noise(5 * MIB);
    a.write("x.bin", &bin);
    a.write("x.iso", &iso);
    for n in [&b, &c] {
        wait_for_file(n, "x.bin", bin.len());
        wait_for_file(n, "x.iso", iso.len());
    }
    wait_for_copy(&a, "x.bin", &b, true);
    let [on_bin, on_iso] = ["x.bin", "x.iso"].map(|f| where_file(&a, f));
    assert!(
        !copy_on_node(&on_iso, &b).0
            && !copy_on_node(&on_bin, &c).0
            && !copy_on_node(&on_iso, &c).0
    );
    for n in [&b, &c] {
        assert!(fs::read(n.at("x.bin")).expect("read") == bin);
        assert!(fs::read(n.at("x.iso")).expect("read") == iso);
    }
    // Tags are visible to peers.
    let tags = || a.cli(&["node", "tags"]);
    wait_until(SOON, || tags().contains("berlin, ssd"), tags);
    assert!(b.try_cli(&["node", "tags", "--set", "a b"]).status.code() == Some(2));
    // Placement follows changes to attributes and tags.
    a.write(".gitattributes", "*.iso keep=ssd\n");
    wait_for_copy(&a, "x.iso", &b, true);
    wait_for_copy(&a, "x.bin", &b, false);
    b.cli(&["node", "tags", "--clear"]);
    wait_for_copy(&a, "x.iso", &b, false);
}

#[needs::fuse]
#[test]
fn scrub_repairs_damaged_chunks_from_a_peer() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = nodes.as_slice() else {
        unreachable!("two")
    };
    let bytes = fresh_noise(12 * MIB);
    a.write("large", &bytes);
    wait_for_file(b, "large", bytes.len());
    wait_for_copy(b, "large", b, true);
    let containers = b.state().join("volumes/cell/chunks/containers");
    let all = fs::read_dir(containers).expect("listed");
    let data = all.map(|e| e.expect("an entry").path());
    let data: Vec<_> = data
        .filter(|p| p.extension().is_some_and(|e| e == "data"))
        .collect();
    let file = File::options().read(true).write(true).open(&data[0]);
    let file = file.expect("opened");
    for at in [MIB as u64, 7 * MIB as u64] {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("read");
        file.write_all_at(&[byte[0] ^ 1], at).expect("damaged");
    }
    let told = b.cli(&["node", "scrub"]);
    assert!(
        told.contains("2 chunks, which were fetched again"),
        "{told}"
    );
    wait_for_copy(b, "large", b, true);
    let mut same = vec![0; bytes.len()];
    let is_same = || {
        file.read_exact_at(&mut same, 0).expect("read");
        same == bytes
    };
    wait_until(LONG, is_same, || "it stays damaged".to_owned());
    assert!(b.cli(&["node", "scrub"]).contains("nothing"));
    assert!(fs::read(b.at("large")).expect("read") == bytes);
}

/// Two nodes drop the same file concurrently, while a random node may be paused or killed.
#[needs::fuse]
#[test]
fn keep_and_name_outlast_a_start_without_them_until_a_file_sets_them() {
    let lab = TestCluster::new();
    let state = lab.path("state");
    let start = |flags: &[&str]| {
        let words = [&["serve", "--listen", "127.0.0.1:0"], flags].concat();
        assert!(cellfs(&state, &words).status.success(), "{flags:?}");
        lab.adopt(&state);
        let tags = cellfs(&state, &["node", "tags", "--json"]).stdout;
        let tags: serde_json::Value = serde_json::from_slice(&tags).expect("JSON");
        assert!(cellfs(&state, &["node", "stop"]).status.success());
        let name = tags["nodes"][0]["name"].clone();
        (name == "attic", tags["nodes"][0]["keeps"].to_string())
    };
    let keeps = |which: &str| (true, format!("{which:?}"));
    assert_eq!(start(&["--keep", "none", "--name", "attic"]), keeps("none"));
    assert_eq!(start(&[]), keeps("none"));
    let file = lab.path("cellfs.toml");
    fs::write(&file, "keep = 'pinned'\ncopies = 2").expect("written");
    assert_eq!(
        start(&["--config", file.to_str().expect("text")]),
        keeps("pinned")
    );
    assert_eq!(start(&[]), keeps("all"));
}
