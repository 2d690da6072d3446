//! What programs and HTTP clients see in an ordered directory.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::process::Command;

use harness::observers::{fetch_route, own_token_header};
use harness::{RunningNode, SOON, TestCluster, git, wait_converged, wait_until};
use rustix::io::Errno;
use rustix::process::Signal;
use serde_json::Value;

use super::{SqliteSession, lock, open, order, refusal, sqlite, try_lock, wait_connected};

pub(super) fn ordered_cell(lab: &TestCluster, count: usize) -> Vec<RunningNode> {
    let nodes = lab.cell(count);
    wait_connected(&nodes);
    order(&nodes[0], "db", &[]);
    nodes
}

pub(super) fn send(node: &RunningNode, route: &str, args: &[&str]) -> (u16, String) {
    let token = own_token_header(node);
    fetch_route(node, route, &[&["-H", &token], args].concat())
}

#[needs::fuse]
#[test]
fn locks_and_names_are_exclusive_across_nodes() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    let a = &nodes[0];
    let b = &nodes[1];
    a.write("db/file", "old");
    let early = lock(&b.at("db/file"));
    early.unlock().expect("unlocked");
    let held = lock(&a.at("db/file"));
    assert_eq!(try_lock(&early), Err(Errno::WOULDBLOCK));
    let timed = Command::new("flock")
        .args(["-w", "0.3", "-E", "42"])
        .arg(b.at("db/file"))
        .arg("true")
        .status();
    assert_eq!(
        timed.expect("it starts").code(),
        Some(42),
        "a signal ends the wait"
    );
    assert_eq!(try_lock(&early), Err(Errno::WOULDBLOCK));
    held.write_all_at(b"newer", 0).expect("written");
    held.unlock().expect("unlocked");
    early.lock().expect("locked");
    let mut bytes = [0; 5];
    early.read_exact_at(&mut bytes, 0).expect("read");
    assert_eq!(&bytes, b"newer");
    drop(early);

    for round in 0..10 {
        let path = |node: &RunningNode, name: &str| node.at(format!("db/{name}{round}"));
        let race = |node| {
            [
                fs::create_dir(path(node, "directory")).is_ok(),
                fs::File::create_new(path(node, "file")).is_ok(),
            ]
        };
        let [first, second] = std::thread::scope(|scope| {
            [a, b]
                .map(|node| scope.spawn(move || race(node)))
                .map(|thread| thread.join().expect("it ends"))
        });
        assert_eq!(first, second.map(|is_locked| !is_locked));
        fs::rename(path(a, "file"), path(a, "moved")).expect("renamed");
        let again = fs::rename(path(b, "file"), path(b, "other"));
        assert_eq!(
            again.map_err(|error| error.kind()),
            Err(ErrorKind::NotFound)
        );
    }
    let outside = fs::rename(a.at("db/file"), a.at("file"));
    assert_eq!(
        outside.map_err(|error| error.kind()),
        Err(ErrorKind::CrossesDevices)
    );
    assert_eq!(
        fs::rename(a.at("db"), a.at("moved")).map_err(|error| error.kind()),
        Err(ErrorKind::ResourceBusy)
    );
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_lock_stays_exclusive_across_a_restart_of_its_node() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    nodes[0].write("db/file", "old");
    let remote = lock(&nodes[1].at("db/file"));
    remote.unlock().expect("unlocked");
    let held = lock(&nodes[0].at("db/file"));

    nodes[0].cli(&["node", "restart"]);
    assert_eq!(try_lock(&remote), Err(Errno::WOULDBLOCK));
    held.write_all_at(b"newer", 0).expect("written");
    held.unlock().expect("unlocked");
    remote.lock().expect("locked");
    let mut bytes = [0; 5];
    remote.read_exact_at(&mut bytes, 0).expect("read");
    assert_eq!(&bytes, b"newer");
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn open_connections_share_a_database_and_a_dead_program_frees_it() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    sqlite(&nodes[0].at("db/app.db"), "create table t(x)");
    nodes[0].cli(&["sync"]);
    let mut sessions = [0, 1].map(|index| SqliteSession::open(&nodes[index].at("db/app.db")));
    for count in 1..=10 {
        let counted = sessions[count % 2]
            .ask("insert into t values(randomblob(3000)); select count(*) from t");
        assert_eq!(counted, count.to_string());
    }
    let [mut dying, mut other] = sessions;
    assert_eq!(
        dying.ask("pragma cache_size=2; begin; update t set x=randomblob(9000); select 1"),
        "1"
    );
    drop(dying);
    assert_eq!(other.ask("select sum(length(x)) from t"), "30000");
    assert_eq!(other.ask("pragma integrity_check"), "ok");
}

#[slow]
#[needs::fuse]
#[test]
fn a_replaced_holder_sets_its_changes_aside() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 3);
    let a = &nodes[0];
    let b = &nodes[1];
    a.write("db/file", "accepted");
    let held = lock(&a.at("db/file"));
    nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
    held.write_all_at(b"unaccepted", 0).expect("written");
    a.write("plain", "other paths stay writable");
    assert!(held.sync_all().is_err());
    assert_eq!(
        fs::create_dir(a.at("db/new")).map_err(|error| error.kind()),
        Err(ErrorKind::ReadOnlyFilesystem)
    );
    assert_eq!(
        try_lock(&fs::File::open(a.at("db/file")).expect("reads go on")),
        Err(Errno::NOLCK)
    );
    a.signal(Signal::STOP);
    nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
    wait_until(
        SOON,
        || fs::write(b.at("db/file"), "successor").is_ok(),
        || b.cli(&["order"]),
    );
    a.signal(Signal::CONT);
    a.wait_for("db/file", "successor");
    assert!(held.write_all_at(b"late", 0).is_err());
    assert_eq!(rustix::io::pread(&held, &mut [0; 4], 0), Err(Errno::STALE));
    drop(held);
    let listed = || serde_json::from_str::<Value>(&a.cli(&["conflicts", "--json"])).expect("JSON");
    wait_until(
        SOON,
        || listed()["set_aside"].is_array(),
        || listed().to_string(),
    );
    let kept = format!(
        "{}/files/db/file",
        listed()["set_aside"][0].as_str().expect("a path")
    );
    assert_eq!(fs::read_to_string(&kept).expect("read"), "unaccepted");
    wait_converged(&Vec::from_iter(&nodes), "cell", SOON);
    for node in &nodes {
        assert_eq!(node.read("db/file"), "successor");
        super::assert_no_conflicts(node);
    }
    wait_until(
        SOON,
        || try_lock(&open(&a.at("db/file"))).is_ok(),
        || a.cli(&["order"]),
    );

    fs::remove_file(a.at("db/file")).expect("removed");
    let _not_done = a.try_cli(&["volume", "purge", "--yes", "--volume", "cell", "db/file"]);
    let purges = || a.cli(&["volume", "purge", "--volume", "cell", "--json"]);
    assert!(purges().contains("in-use"), "{}", purges());
    fs::remove_file(kept).expect("removed");
    wait_until(SOON, || purges().matches("\"done\"").count() == 3, purges);
}

#[needs::fuse]
#[test]
fn a_killed_holder_keeps_its_changes_if_nobody_has_replaced_it() {
    let lab = TestCluster::new();
    let node = ordered_cell(&lab, 1).remove(0);
    node.write("db/closed", "accepted");
    let held = lock(&node.at("db/open"));
    held.write_all_at(b"written", 0).expect("written");
    let node = node.kill().start();
    let _the_lock_has_ended = lock(&node.at("db/open"));
    assert_eq!(
        [node.read("db/closed"), node.read("db/open")],
        ["accepted", "written"]
    );
    assert!(!node.log().contains("ERROR"), "{}", node.log());
}

#[needs::fuse]
#[test]
fn a_repeated_request_gets_the_first_answer_from_any_node() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    let token = nodes[0].cli(&["token", "create", "client", "--rights", "write"]);
    let token = format!("Authorization: Bearer {token}");
    let create = |node, key: &str, body| {
        let key = format!("Idempotency-Key: {key}");
        fetch_route(
            node,
            "/v1/files/cell/db/key",
            &[
                "-X",
                "PUT",
                "-H",
                &token,
                "-H",
                "If-None-Match: *",
                "-H",
                &key,
                "-d",
                body,
            ],
        )
    };
    let first = create(&nodes[0], "one", "a");
    assert_eq!(first.0, 201, "{first:?}");
    assert_eq!(create(&nodes[0], "one", "a"), first);
    assert_eq!(create(&nodes[0], "one", "b").0, 422);
    assert_eq!(create(&nodes[1], "two", "b").0, 412);
    assert_eq!(create(&nodes[1], "one", "a"), first);
    assert_eq!(
        send(&nodes[1], "/v1/files/cell/db/key", &[]),
        (200, "a".to_owned())
    );
}

#[needs::fuse]
#[test]
fn pushes_and_git_lfs_locks_are_ordered() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    nodes[0].write("db/file", "base");
    wait_converged(&[&nodes[0], &nodes[1]], "cell", SOON);
    let [first, second] = [0, 1].map(|index| {
        let clone = lab.dir(&format!("clone{index}"));
        git::git(&clone, &["clone", "-q", &nodes[index].url("cell"), "."]);
        fs::write(clone.join("db/file"), format!("pushed to {index}")).expect("written");
        git::commit_all(&clone, "Change the file");
        clone
    });
    git::git(&first, &["push", "-q"]);
    assert!(!git::try_git(&second, &["push", "-q"]).status.success());
    assert_eq!(
        send(&nodes[1], "/v1/files/cell/db/file", &[]).1,
        "pushed to 0"
    );

    git::git(&first, &["lfs", "lock", "db/file"]);
    assert!(
        !git::try_git(&second, &["lfs", "lock", "db/file"])
            .status
            .success()
    );
    assert!(git::git(&second, &["lfs", "locks"]).contains("db/file"));
    let directory = nodes[0].at("db").display().to_string();
    assert!(refusal(&nodes[0], &["order", "--off", &directory]).contains("git lfs unlock"));
    git::git(&first, &["lfs", "unlock", "db/file"]);
    assert_eq!(git::git(&second, &["lfs", "locks"]).trim(), "");
    order(&nodes[0], "db", &["--off"]);
    assert_eq!(nodes[1].status().ordering, None);
}

#[needs::fuse]
#[test]
fn a_file_that_the_holder_has_just_created_opens_while_it_is_locked() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    let _held = lock(&nodes[0].at("db/new"));
    assert_eq!(
        try_lock(&open(&nodes[1].at("db/new"))),
        Err(Errno::WOULDBLOCK)
    );
}

#[needs::fuse]
#[needs::programs("sqlite3")]
#[test]
fn local_paths_are_reported_and_never_take_a_journal() {
    let lab = TestCluster::new();
    let node = ordered_cell(&lab, 1).remove(0);
    node.write(".cellfsignore", "*.lock\n*-wal\n");
    let mut session = SqliteSession::open(&node.at("db/app.db"));
    assert_eq!(
        session.ask("pragma journal_mode=wal; create table t(x)"),
        "wal"
    );
    assert_eq!(session.ask("select count(*) from t"), "0");
    node.write("db/app.lock", "");
    let local = node.cli(&["volume", "ignore"]);
    assert!(
        local.contains("app.lock") && !local.contains("-wal"),
        "{local}"
    );
    assert!(
        node.cli(&["order", "--json"])
            .contains("/db/app.lock lies in an ordered directory but is local")
    );
}

#[needs::fuse]
#[test]
fn clients_cannot_replace_a_locked_file() {
    let lab = TestCluster::new();
    let mut nodes = ordered_cell(&lab, 2);
    let node = nodes.remove(0);
    node.write("db/file", "old");
    let revision = node.cell().view.expect("a commit");
    node.write("db/file", "new");
    let held = lock(&node.at("db/file"));
    let put = |node, path: &str| {
        send(
            node,
            &format!("/v1/files/cell/db/{path}"),
            &["-X", "PUT", "-d", "put"],
        )
        .0
    };
    assert_eq!([put(&node, "file"), put(&node, "other")], [503, 201]);
    // The refusal is no fault of the holder, which therefore gets the next request too.
    assert_eq!(
        [put(&nodes[0], "file"), put(&nodes[0], "third")],
        [503, 201]
    );
    let restore = ["restore", "--volume", "cell", "db/file", "--at", &revision];
    assert!(refusal(&node, &restore).contains("a program holds a lock"));
    assert_eq!(node.read("db/file"), "new");
    held.unlock().expect("unlocked");
    node.cli(&restore);
    assert_eq!(node.read("db/file"), "old");
}

#[needs::fuse]
#[test]
fn ordering_does_not_end_under_a_program_that_has_a_file_open() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    let file = open(&nodes[1].at("db/file"));
    let directory = nodes[0].at("db").display().to_string();
    assert!(
        refusal(&nodes[0], &["order", "--off", &directory])
            .contains("on n2, a program has /db/file open")
    );
    drop(file);
    order(&nodes[0], "db", &["--off"]);
}

#[needs::fuse]
#[test]
fn a_long_batch_is_repeated_with_its_answer_and_makes_a_short_log() {
    let lab = TestCluster::new();
    let nodes = ordered_cell(&lab, 2);
    nodes[0].write("db/7", "earlier");
    let token = nodes[0].cli(&["token", "create", "client", "--rights", "write"]);
    let token = format!("Authorization: Bearer {token}");
    let write =
        |number| serde_json::json!({"op": "write", "path": format!("db/{number}"), "text": "x"});
    let batch = serde_json::json!({"changes": Vec::from_iter((0..300).map(write))}).to_string();
    let post = |node| {
        let flags = ["-H", &token, "-H", "Idempotency-Key: import", "-d", &batch];
        fetch_route(node, "/v1/batch/cell", &flags)
    };
    let first = post(&nodes[0]);
    assert_eq!(first.0, 200, "{first:?}");
    nodes[1].write("db/8", "later");
    assert_eq!(post(&nodes[1]), first);
    let logs = harness::edits::files(&nodes[0].state().join("ordering"));
    let bytes: u64 = logs
        .iter()
        .map(|log| fs::metadata(log).expect("a file").len())
        .sum();
    assert!(bytes < 12_000, "{bytes}");
}
