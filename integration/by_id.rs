//! Content-addressed storage on real nodes: `add`, `get` from a peer, and durability across kills.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use cellfs_replication::reports::PeerState;
use harness::{RunningNode, SOON, TestCluster, program, run, wait_until};
use serde_json::Value;
use testkit::fresh_noise;

use crate::lfs_gateway::client::sha256;

/// CIDs computed independently in Python: `hello world` with a newline, the empty file, and the git
/// blob of the first.
const HELLO: &str = "bafkreifjjcie6lypi6ny7amxnfftagclbuxndqonfipmb64f2km2devei4";
const NOTHING: &str = "bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku";
const HELLO_BLOB: &str = "baf4bcfb3ddsrfw5htzgigag5bcxlg74ookfy3li";

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn file(lab: &TestCluster, name: &str, bytes: &[u8]) -> PathBuf {
    let path = lab.path(name);
    fs::write(&path, bytes).expect("written");
    path
}

fn add(node: &RunningNode, path: &Path) -> String {
    node.cli(&["object", "add", text(path)])
}

/// Asserts that `cellfs object get` returns `bytes` for `id`.
fn assert_get(lab: &TestCluster, node: &RunningNode, id: &str, bytes: &[u8]) {
    let dir = lab.dir("got");
    let out = dir.join("out");
    node.cli(&["object", "get", id, text(&out)]);
    let got = fs::read(&out).expect("there");
    assert!(got == bytes, "{id}: {} bytes", got.len());
    fs::remove_file(out).expect("removed");
    assert_eq!(count(&dir), 0);
}

fn count(dir: &Path) -> usize {
    fs::read_dir(dir).map_or(0, Iterator::count)
}

/// Runs a command that must fail. Returns stderr and the exit code.
fn expect_failure(node: &RunningNode, args: &[&str]) -> (String, i32) {
    stderr_and_code(&node.try_cli(args))
}

fn stderr_and_code(out: &Output) -> (String, i32) {
    let text = String::from_utf8_lossy(&out.stderr).into_owned();
    let code = out.status.code().expect("an exit code");
    assert_ne!(code, 0, "{out:?}");
    (text, code)
}

fn stat(node: &RunningNode, id: &str) -> Value {
    let json = node.cli(&["object", "stat", id, "--json"]);
    serde_json::from_str(&json).expect("JSON")
}

/// Starts two connected nodes.
fn start_pair(lab: &TestCluster) -> (RunningNode, RunningNode) {
    let a = lab.node("a").serve().start();
    let b = lab.node("b").serve().join(&a.invite(1)).start();
    let both = || [&a, &b].iter().all(|n| is_connected(n));
    wait_until(SOON, both, || format!("{:?}", b.status().peers));
    (a, b)
}

fn is_connected(n: &RunningNode) -> bool {
    n.status()
        .peers
        .iter()
        .any(|p| p.state == PeerState::Connected)
}

#[slow]
#[test]
fn added_file_is_fetched_by_a_peer_and_outlives_its_source() {
    let lab = TestCluster::new();
    let (a, b) = start_pair(&lab);
    let reader = lab.node("reader").serve().args(["--keep", "none"]);
    let reader = reader.join(&a.invite(1)).start();
    wait_until(SOON, || is_connected(&reader), || reader.cli(&["status"]));
    let large = fresh_noise(20 << 20);
    let middle = fresh_noise(3 << 20);
    let hello = file(&lab, "hello", b"hello world\n");
    let large_id = add(&a, &file(&lab, "large", &large));
    let middle_id = add(&a, &file(&lab, "middle", &middle));
    assert_eq!(add(&a, &hello), HELLO);
    assert_eq!(add(&a, &file(&lab, "nothing", b"")), NOTHING);
    // Added files appear neither in the folder nor in git.
    assert_eq!(a.cell().dirty, 0);
    assert_eq!(a.cell().view, None);

    a.cli(&["sync", "--timeout", "5min"]);
    let there = stat(&reader, &large_id);
    assert_eq!(
        (&there["kind"], &there["length"]),
        (&"file".into(), &(20 << 20).into())
    );
    assert_eq!(
        (&there["pieces_here"], &there["length_here"]),
        (&0.into(), &0.into())
    );
    assert!(there["pieces"].as_u64().expect("a number") > 20);
    assert_get(&lab, &reader, &large_id, &large);
    let here = stat(&b, &large_id);
    assert_eq!(
        (&here["pieces_here"], &here["length_here"]),
        (&there["pieces"], &there["length"])
    );
    let told = b.cli(&["object", "stat", &large_id]);
    assert!(
        told.contains("20971520 bytes") && told.contains("all"),
        "{told}"
    );

    assert_get(&lab, &reader, &sha256(&middle), &middle);
    assert_get(&lab, &b, HELLO, b"hello world\n");
    assert_get(&lab, &b, NOTHING, b"");
    assert_eq!(
        b.try_cli(&["object", "get", HELLO, "-"]).stdout,
        b"hello world\n"
    );
    reader.stop();
    // The copies survive a kill and work without the source.
    let b = b.kill();
    let left = add(&a, &file(&lab, "left", b"nobody gets this"));
    a.stop();
    let b = b.start();
    assert_get(&lab, &b, &large_id, &large);
    assert_get(&lab, &b, &middle_id, &middle);
    assert_get(&lab, &b, HELLO, b"hello world\n");
    assert_get(&lab, &b, NOTHING, b"");
    let out = lab.dir("empty").join("out");
    let (why, code) = expect_failure(&b, &["object", "get", &left, text(&out)]);
    assert!(
        why.contains(&left) && why.contains("no other node"),
        "{why}"
    );
    assert_eq!((code, count(&lab.path("empty"))), (1, 0));
    assert!(!b.log().contains("panicked"), "{}", b.log());
    b.stop();
}

#[slow]
#[test]
fn add_is_durable_and_atomic() {
    let lab = TestCluster::new();
    let mut node = lab.node("a").serve().start();
    for round in 0..3 {
        let files = [
            fresh_noise(5 << 20),
            fresh_noise(2 << 20),
            fresh_noise(round),
            fresh_noise(70_000),
        ];
        let mut ids = Vec::new();
        for (n, bytes) in files.iter().enumerate() {
            let path = file(&lab, &format!("f{n}"), bytes);
            ids.push(add(&node, &path));
            node = node.kill().start();
        }
        for (id, bytes) in ids.iter().zip(&files) {
            assert_get(&lab, &node, id, bytes);
        }
    }
    // Interrupt an upload by killing the client, then by killing the node.
    let adding = node.state().join("volumes/cell/adding");
    let begin = |node: &RunningNode| {
        Command::new(program())
            .args(["object", "add", "-"])
            .env("CELLFS_STATE", node.state())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("it starts")
    };
    let feed = |child: &mut std::process::Child| {
        let mut stdin = child.stdin.take().expect("piped");
        std::io::Write::write_all(&mut stdin, &fresh_noise(3 << 20)).expect("sent");
        stdin
    };
    let mut child = begin(&node);
    let stdin = feed(&mut child);
    let comes = || count(&adding) == 1;
    wait_until(SOON, comes, || "it does not come".to_owned());
    child.kill().expect("killed");
    child.wait().expect("a child");
    drop(stdin);
    wait_until(SOON, || count(&adding) == 0, || "it stays".to_owned());
    let mut child = begin(&node);
    let stdin = feed(&mut child);
    wait_until(SOON, comes, || "it does not come".to_owned());
    let node = node.kill().start();
    drop(stdin);
    assert_eq!(child.wait().expect("a child").code(), Some(4));
    add(&node, &file(&lab, "f", b"f"));
    assert_eq!(count(&adding), 0);
    // `gc` keeps added files.
    let id = add(&node, &file(&lab, "g", &fresh_noise(1 << 20)));
    node.cli(&["node", "gc"]);
    let g = fs::read(lab.path("g")).expect("there");
    assert_get(&lab, &node, &id, &g);
    node.stop();
}

#[slow]
#[test]
fn interrupted_get_leaves_no_file_and_resumes() {
    let lab = TestCluster::new();
    let (a, b) = start_pair(&lab);
    let large = fresh_noise(100 << 20);
    let id = add(&a, &file(&lab, "large", &large));
    let dir = lab.dir("dir");
    let out = dir.join("out");
    let begin = || {
        Command::new(program())
            .args(["object", "get", &id, text(&out)])
            .env("CELLFS_STATE", b.state())
            .spawn()
            .expect("it starts")
    };
    let here = || stat(&b, &id)["length_here"].as_u64().expect("a number");
    let mut child = begin();
    let comes = || here() > 1 << 20;
    wait_until(SOON, comes, || "nothing comes".to_owned());
    child.kill().expect("killed");
    child.wait().expect("a child");
    // The transfer may finish before the kill arrives.
    let assert_no_partial_file =
        || assert!(count(&dir) == 0 || fs::read(&out).is_ok_and(|bytes| bytes == large));
    assert_no_partial_file();
    let _ = fs::remove_file(&out);
    let mut child = begin();
    // A fast machine may have finished the download already.
    let enough = (here() + (4 << 20)).min(100 << 20);
    let more = || here() >= enough;
    wait_until(SOON, more, || "no more comes".to_owned());
    let a = a.kill();
    assert_no_partial_file();
    let a = a.start();
    let ended = child.wait().expect("a child");
    assert!(ended.success(), "{ended}");
    assert!(fs::read(&out).expect("there") == large);
    assert_eq!(count(&dir), 1);
    a.stop();
    b.stop();
}

#[test]
fn errors_are_reported_and_existing_files_are_preserved() {
    let lab = TestCluster::new();
    let node = lab.node("a").serve().start();
    let hello = file(&lab, "hello", b"hello world\n");
    assert_eq!(add(&node, &hello), HELLO);
    let dir = lab.dir("dir");
    let out = file(&lab, "dir/out", b"mine");
    let fails = |words: &[&str], code: i32, what: &str| {
        let (why, is) = expect_failure(&node, words);
        assert!(is == code && why.contains(what), "{words:?}: {is}: {why}");
    };
    fails(&["object", "get", HELLO, text(&out)], 1, "--force");
    assert_eq!(fs::read(&out).expect("there"), b"mine");
    let unknown = sha256(b"something else");
    fails(
        &["object", "get", &unknown, text(&out), "--force"],
        1,
        "not in volume cell",
    );
    fails(&["object", "stat", &unknown], 1, "not in volume cell");
    fails(
        &["object", "get", &"0".repeat(40), "-"],
        1,
        "not in volume cell",
    );
    assert_eq!(fs::read(&out).expect("there"), b"mine");
    fails(
        &["object", "get", "bafkreinonsense", "-"],
        2,
        "an id is a CID that begins with bafkrei",
    );
    fails(
        &["object", "get", HELLO, text(&dir), "--force"],
        1,
        "is not a regular file",
    );
    fails(&["object", "get", HELLO, "/nowhere/out"], 1, "/nowhere/out");
    fails(
        &["object", "get", HELLO, "-", "--volume", "other"],
        1,
        "no volume other",
    );
    fails(
        &["object", "add", text(&hello), "--volume", "other"],
        1,
        "no volume other",
    );
    fails(
        &["object", "add", text(&lab.path("not"))],
        1,
        "No such file",
    );
    fails(&["object", "add", text(&dir)], 2, "cellfs object import");
    fails(&["object", "import", text(&hello)], 2, "cellfs object add");
    assert_eq!(count(&dir), 1);
    node.cli(&["object", "get", HELLO, text(&out), "--force"]);
    assert_eq!(fs::read(&out).expect("there"), b"hello world\n");
    // Corruption is detected before the output file appears.
    let large = fresh_noise(6 << 20);
    let id = add(&node, &file(&lab, "large", &large));
    let data = format!("volumes/cell/chunks/containers/{}.data", sha256(&large));
    let mut damaged = large;
    damaged[4_000_000] ^= 1;
    fs::write(node.state().join(data), damaged).expect("written");
    fails(
        &["object", "get", &id, text(&dir.join("new"))],
        1,
        "damaged",
    );
    assert_eq!(count(&dir), 1);
    let setup = node.stop();
    let out = harness::cellfs(&setup.state, &["object", "add", text(&hello)]);
    assert_eq!(stderr_and_code(&out).1, 4);
}

#[test]
fn get_returns_git_objects_by_id() {
    let lab = TestCluster::new();
    let (a, b) = start_pair(&lab);
    let hello = file(&lab, "hello", b"hello world\n");
    let mut git = Command::new("git");
    let args = ["hash-object", "-w", "--no-filters", text(&hello)];
    let hex = run(git.arg("-C").arg(a.repo("cell")).args(args));
    for node in [&a, &b] {
        for id in [HELLO_BLOB, hex.trim()] {
            assert_get(&lab, node, id, b"hello world\n");
        }
        let report = stat(node, HELLO_BLOB);
        assert_eq!(
            (&report["kind"], &report["length"]),
            (&"blob".into(), &12.into())
        );
        assert_eq!(report["pieces"], Value::Null);
    }
    // A fetched git object is not stored, because a tree or commit would reference missing objects.
    assert_eq!(stat(&b, HELLO_BLOB)["length_here"], 0);
    assert_eq!(stat(&a, HELLO_BLOB)["length_here"], 12);
    a.stop();
    b.stop();
}

#[needs::root]
#[test]
fn add_reports_a_full_disk_and_cleans_up() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("disk");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=48m", "none"])
        .arg(&disk));
    let mut setup = lab.node("a").serve();
    setup.state = disk.join("state");
    let node = setup.start();
    let large = file(&lab, "large", &fresh_noise(60 << 20));
    let (why, code) = expect_failure(&node, &["object", "add", text(&large)]);
    assert!(
        code == 1 && why.contains("disk of the node is full"),
        "{why}"
    );
    assert_eq!(count(&node.state().join("volumes/cell/adding")), 0);
    let some = fresh_noise(5 << 20);
    let id = add(&node, &file(&lab, "some", &some));
    assert_get(&lab, &node, &id, &some);
    node.stop();
}

/// Creates a directory tree. Returns the root and the file paths.
fn tree(lab: &TestCluster, files: usize) -> (PathBuf, Vec<PathBuf>) {
    let top = lab.dir("tree");
    let mut all = Vec::new();
    for n in 0..files {
        let dir = lab.dir(&format!("tree/d{}", n % 7));
        let path = dir.join(format!("f{n} a\tb"));
        fs::write(&path, fresh_noise(20_000 + n)).expect("written");
        all.push(path);
    }
    std::os::unix::fs::symlink("/etc/passwd", top.join("link")).expect("made");
    (top, all)
}

fn lines(record: &Path) -> Vec<String> {
    let text = fs::read_to_string(record).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Returns the total size of a node's chunk packs in bytes.
fn size(node: &RunningNode) -> u64 {
    let packs = node.state().join("volumes/cell/chunks/packs");
    let all = fs::read_dir(packs).expect("there").flatten();
    all.map(|e| e.metadata().expect("there").len()).sum()
}

#[slow]
#[test]
fn killed_import_resumes_without_duplicates() {
    let lab = TestCluster::new();
    let node = lab.node("a").serve().start();
    let (top, files) = tree(&lab, 300);
    let record = lab.path("record");
    let args = [
        "object",
        "import",
        text(&top),
        "--parallel",
        "3",
        "--record",
        text(&record),
    ];
    let mut child = Command::new(program())
        .args(args)
        .env("CELLFS_STATE", node.state())
        .stdout(Stdio::null())
        .spawn()
        .expect("it starts");
    let some = || lines(&record).len() >= 20;
    wait_until(SOON, some, || "nothing is recorded".to_owned());
    child.kill().expect("killed");
    child.wait().expect("a child");
    let before = lines(&record);
    assert!(
        before.len() < files.len(),
        "it was not killed in the middle"
    );
    let import = || {
        let out = node.try_cli(&args);
        assert!(out.status.success(), "{out:?}");
        let told = String::from_utf8(out.stderr).expect("text");
        (
            String::from_utf8(out.stdout).expect("text").lines().count(),
            told,
        )
    };
    let (added, told) = import();
    let whole = before.len().min(lines(&record).len());
    assert!(
        added == files.len() - whole || added == files.len() + 1 - whole,
        "{added}: {told}"
    );
    let all = lines(&record);
    assert_eq!(all.len(), files.len());
    assert!(all.starts_with(&before[..before.len() - 1]));
    for line in &all {
        let mut fields = line.split('\t');
        let id = fields.next().expect("an id");
        let path = fields.next().expect("a path");
        let path = PathBuf::from(path.replace("\\t", "\t"));
        assert!(files.contains(&path), "{line}");
        assert_get(&lab, &node, id, &fs::read(path).expect("there"));
    }
    let (added, told) = import();
    assert_eq!(
        (added, told.trim()),
        (0, "0 added, 300 known from the record, 0 failed")
    );
    // Importing through a symlink gives new paths but stores no new content.
    let link = lab.path("link");
    std::os::unix::fs::symlink(&top, &link).expect("made");
    let kept = size(&node);
    let listed = node.cli(&["object", "import", text(&link)]);
    assert_eq!((listed.lines().count(), size(&node)), (files.len(), kept));
    // Only changed and new files are added.
    fs::write(&files[5], b"changed").expect("written");
    fs::write(top.join("new"), b"new").expect("written");
    assert_eq!(import().0, 2);
    assert_eq!(import().0, 0);
    // The record says nothing about another volume.
    node.cli(&["volume", "create", "second"]);
    let added = node.cli(&[&args[..], &["--volume", "second"]].concat());
    assert_eq!(added.lines().count(), files.len() + 1);
    // Without a running node, the import exits with code 4.
    fs::write(&files[5], b"changed again").expect("written");
    let setup = node.stop();
    let out = harness::cellfs(&setup.state, &args);
    assert_eq!(stderr_and_code(&out).1, 4);
}

#[needs::fuse]
#[test]
fn a_large_file_is_found_by_its_hash_right_after_its_close() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    for name in ["get", "stat"] {
        let bytes = fresh_noise(5 << 20);
        let hash = <sha2::Sha256 as sha2::Digest>::digest(&bytes);
        let id: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        fs::write(node.at(name), &bytes).expect("written");
        match name {
            "get" => assert_get(&lab, &node, &id, &bytes),
            _ => assert_eq!(stat(&node, &id)["length"], bytes.len()),
        }
    }
}
