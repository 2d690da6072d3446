//! Joining, reconnecting and leaving with real nodes, and the input that people type for them.

use std::fs;
use std::process::{Command, Output};

use harness::{RunningNode, SOON, TestCluster, free_port, wait_until};

fn new_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

fn assert_fails(output: &Output, code: i32, cause: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(code) && text.contains(cause),
        "{output:?}"
    );
}

fn wait_for_output(node: &RunningNode, command: &[&str], text: &str) {
    wait_until(
        SOON,
        || node.cli(command).contains(text),
        || node.cli(command),
    );
}

/// Starts two nodes that both have the file `shared`.
fn pair(lab: &TestCluster) -> (RunningNode, RunningNode) {
    let a = lab.first("a");
    a.write("shared", "1");
    let b = lab.node("b").join(&a.invite(1)).start();
    b.wait_for("shared", "1");
    (a, b)
}

#[slow]
#[needs::fuse]
#[test]
fn join_reconnects_members_after_all_addresses_changed() {
    let lab = TestCluster::new();
    let (a, b) = pair(&lab);
    // At the start, with the address of a member that comes up later.
    let a = a.stop();
    let b = b.stop();
    let address = new_address();
    let b = b.listen(&new_address()).join(&address).start();
    let a = a.listen(&address).start();
    a.write("shared", "2");
    b.wait_for("shared", "2");
    // On a running node whose folder is mounted, with a ticket that stays unused.
    let [a, b] = [a.stop(), b.stop()].map(|node| node.listen(&new_address()).start());
    let ticket = a.invite(1);
    b.cli(&["mount", b.dir().to_str().expect("UTF-8"), "--join", &ticket]);
    a.write("shared", "3");
    b.wait_for("shared", "3");
    lab.node("c").join(&ticket).start().wait_for("shared", "3");
}

#[needs::fuse]
#[test]
fn a_new_node_waits_for_a_member_and_tries_every_address() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.write("shared", "1");
    let token = a.cli(&["invite", "--token"]);
    let hosts = format!("{}, {}", new_address(), a.status().listen);
    let a = a.stop();
    let b = lab.node("b").join(&hosts).args(["--token", &token]);
    assert_eq!(
        b.clone()
            .args(["--join-timeout", "1 second"])
            .spawn()
            .wait_for_exit(),
        Some(1)
    );
    fs::remove_file(lab.path("b.log")).expect("the log of the first attempt");
    let b = b.spawn();
    let log = || fs::read_to_string(b.log_path()).unwrap_or_default();
    wait_until(SOON, || log().contains("waiting for a member"), log);
    let _a = a.start();
    b.ready().wait_for("shared", "1");
}

#[slow]
#[needs::fuse]
#[test]
fn a_forgotten_node_is_told_how_to_come_back_with_its_files() {
    let lab = TestCluster::new();
    let (a, b) = pair(&lab);
    a.cli(&["node", "forget", "b"]);
    wait_for_output(&b, &["status"], "was forgotten");
    b.write("own", "2");
    let ticket = a.invite(1);
    assert_fails(
        &b.try_cli(&["serve", "--join", &ticket]),
        5,
        "--new-identity",
    );
    let b = b.stop().join(&ticket);
    assert_eq!(
        b.clone().spawn().try_ready().err().as_deref(),
        Some("exit status: 5")
    );
    fs::remove_file(b.state.join("node.key")).expect("a key");
    fs::remove_dir_all(b.state.join("cell")).expect("a membership");
    let b = b.args(["--bring-files"]).start();
    a.wait_for("own", "2");
    assert!(a.cli(&["node", "forget", "b"]).contains(&b.id));
}

#[needs::fuse]
#[test]
fn the_last_member_must_confirm_and_can_start_a_new_cell() {
    let lab = TestCluster::new();
    let setup = lab.node("a");
    let a = setup.clone().start();
    assert_fails(&a.try_cli(&["node", "leave"]), 1, "--force");
    a.write("kept", "1");
    a.cli(&["node", "leave", "--force"]);
    let holder = cellfs_control::lock::StateLock::holder(a.state());
    assert_eq!(holder, None, "the next mount would find the state in use");
    a.terminate();
    assert_fails(
        &harness::cellfs(&setup.state, &["serve", "--listen", "127.0.0.1:0"]),
        5,
        "new cell",
    );
    fs::remove_dir_all(setup.state.join("cell")).expect("a membership");
    assert_eq!(setup.start().read("kept"), "1");
}

#[needs::fuse]
#[test]
fn status_shows_how_far_a_peer_is_behind() {
    let lab = TestCluster::new();
    let (a, b) = pair(&lab);
    let wait_for_lag = |expected: fn(u64) -> bool| {
        wait_until(
            SOON,
            || a.status().peers[0].lag.is_some_and(expected),
            || a.cli(&["status"]),
        );
    };
    wait_for_lag(|commits| commits == 0);
    let b = b.stop();
    a.write("later", "2");
    wait_for_lag(|commits| commits > 0);
    let _b = b.start();
    wait_for_lag(|commits| commits == 0);
}

#[needs::fuse]
#[test]
fn pasted_tickets_long_names_and_home_paths_work() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.write("shared", "1");
    let ticket = a.invite(1);
    let name = "n".repeat(256);
    let config = lab.path("config.toml");
    fs::write(
        &config,
        format!("state = '~/state'\nlisten = '127.0.0.1:0'\nname = '{name}'"),
    )
    .expect("written");
    let serve = |join: &[&str]| {
        Command::new(harness::program())
            .args(["serve", "--config", "~/config.toml", "--join"])
            .args(join)
            .env("HOME", lab.path(""))
            .env_remove("CELLFS_STATE")
            .current_dir(lab.dir("elsewhere"))
            .output()
            .expect("started")
    };
    let (head, tail) = ticket.split_at(60);
    let secret = &ticket[ticket.len() - 40..ticket.len() - 20];
    for damaged in [&[head, tail][..], &[tail], &[&ticket[..ticket.len() - 3]]] {
        let output = serve(damaged);
        let text = format!("{output:?} {:?}", fs::read_to_string(lab.path("state/log")));
        assert!(
            !output.status.success() && text.contains("ticket") && !text.contains(secret),
            "{text}"
        );
    }
    let output = serve(&[&format!(" \"{head}\r\n> {tail}\" ")]);
    assert!(output.status.success(), "{output:?}");
    lab.adopt(&lab.path("state"));
    wait_for_output(&a, &["node", "list"], &name);
}

#[needs::fuse]
#[test]
fn mistakes_in_gitattributes_are_reported_until_they_are_fixed() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    fs::create_dir_all(a.at("x/y")).expect("created");
    a.write(
        "x/y/.gitattributes",
        "*.iso large=64kb\n*.json merge=JSON\n",
    );
    let place = "x/y/.gitattributes: line 2";
    wait_for_output(&a, &["status"], place);
    assert!(a.cli(&["conflicts", "--json"]).contains(place));
    assert!(String::from_utf8_lossy(&a.try_cli(&["conflicts"]).stderr).contains(place));
    a.write("x/y/.gitattributes", "*.json merge=json\n");
    wait_until(
        SOON,
        || a.status().warnings.is_empty(),
        || a.cli(&["status"]),
    );
}

#[needs::fuse]
#[test]
fn a_new_identity_that_cannot_succeed_leaves_the_node_running() {
    let lab = TestCluster::new();
    let (a, b) = pair(&lab);
    let stranger = lab.node("stranger").serve().start();
    let lone = lab.node("lone").serve().start();
    let foreign = stranger.invite(1);
    let own = a.invite(1);
    let damaged = &own[..own.len() - 20];
    for node in [&b, &lone] {
        let pid = node.status().pid;
        for ticket in [foreign.as_str(), damaged] {
            let output = node.try_cli(&["serve", "--new-identity", "--join", ticket]);
            assert!(!output.status.success(), "{output:?}");
            assert_eq!(node.status().pid, pid);
        }
    }
}

#[test]
fn a_cell_of_writers_is_told_of_its_only_administrator() {
    let lab = TestCluster::new();
    let owner = lab.node("owner").serve().start();
    let is_told = || owner.cli(&["status"]).contains("only administrator");
    assert!(!is_told());
    let ticket = owner.cli(&["invite", "--role", "writer"]);
    let writer = lab.node("writer").serve().join(&ticket).start();
    assert!(is_told());
    assert_fails(
        &writer.try_cli(&["invite"]),
        5,
        "if every administrator is permanently lost",
    );

    let _second = lab.node("second").serve().join(&owner.invite(1)).start();
    assert!(!is_told());
}

#[needs::fuse]
#[test]
fn the_status_says_why_a_copy_on_a_reader_does_not_count() {
    let lab = TestCluster::new();
    let owner = lab.first("owner");
    owner.write("file", "text");
    let ticket = owner.cli(&["invite", "--role", "reader"]);
    let reader = lab.node("reader").join(&ticket).start();
    reader.wait_for("file", "text");
    wait_for_output(
        &owner,
        &["status"],
        "a copy on a read-only member does not count",
    );
}

#[test]
fn a_forgotten_machine_cannot_return_with_the_ticket_that_it_has_used() {
    let lab = TestCluster::new();
    let a = lab.node("a").serve().start();
    let ticket = a.invite(3);
    let [_kept, _gone] = ["kept", "gone"].map(|name| lab.node(name).serve().join(&ticket).start());
    let unused = a.invite(1);
    let forgotten = a.try_cli(&["node", "forget", "gone"]);
    assert_fails(&forgotten, 0, "admit nobody any more");

    let again = lab.node("again").serve();
    assert_eq!(again.clone().join(&ticket).spawn().wait_for_exit(), Some(5));
    again.join(&unused).start();
    assert_eq!(a.status().members().count(), 2);
}

#[needs::fuse]
#[test]
fn an_invitation_for_a_path_opens_nothing_else() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    fs::create_dir(a.at("trip")).expect("created");
    let invite = |path: &str| a.try_cli(&["invite", a.at(path).to_str().expect("UTF-8")]);
    for path in ["trip", "missing"] {
        assert_fails(&invite(path), 5, "the rest of its folder");
    }
    assert_fails(&invite("trip"), 5, "--cell NAME");
    assert_eq!(a.cli(&["node", "tickets"]), "");
    assert!(invite("").status.success());

    let work = lab.mount_point("work").display().to_string();
    a.cli(&["mount", &work, "--volume", "work"]);
    assert_fails(&invite(""), 5, "the volume work");
    a.cli(&["umount", &work]);
    assert_fails(&invite(""), 5, "the volume work");
    a.invite(1);
}
