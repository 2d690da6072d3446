//! Tests of cells whose nodes share a secret.

use cellfs_replication::reports::PeerState;
use harness::{RunningNode, SOON, TestCluster, TestNodeBuilder, cellfs, free_port, wait_until};

const SECRET: &str = "correct horse battery staple";

fn wait_connected(node: &RunningNode, count: usize) {
    let connected = || {
        node.status()
            .peers
            .iter()
            .filter(|peer| peer.state == PeerState::Connected)
            .count()
    };
    wait_until(
        SOON,
        || connected() == count,
        || format!("{:?}", node.status().peers),
    );
}

fn assert_refused(node: TestNodeBuilder, code: i32, cause: &str) {
    let starting = node.spawn();
    let log = starting.log_path();
    assert_eq!(starting.wait_for_exit(), Some(code));
    let log = std::fs::read_to_string(log).expect("a log");
    assert!(log.contains(cause) && !log.contains("battery"), "{log}");
}

#[needs::fuse]
#[test]
fn nodes_with_one_command_line_form_one_cell_in_any_order() {
    let lab = TestCluster::new();
    let hosts = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    std::fs::write(lab.path("secret"), format!("{SECRET}\r\n")).expect("written");
    let secret = lab.path("secret").display().to_string();
    let node = |n: usize| {
        let flags = ["--secret-file", &secret, "--join", &hosts.join(",")];
        lab.node(&format!("n{n}")).listen(&hosts[n]).args(flags)
    };
    // The last node writes and chooses a policy before any other has run. The next never meets it.
    let last = node(2).start();
    last.write("last", "2");
    last.cli(&["volume", "retention", "--keep-all"]);
    let last = last.stop();
    let first = node(0).start();
    first.write("first", "0");
    let [last, second] = [last.spawn(), node(1).spawn()].map(|node| node.ready());
    for node in [&first, &second, &last] {
        wait_connected(node, 2);
        node.wait_for("first", "0");
        node.wait_for("last", "2");
        assert_eq!(node.status().cell, first.status().cell);
        let keeps_all = || {
            node.cli(&["volume", "retention", "--json"])
                .contains("\"policy\": null")
        };
        wait_until(SOON, keeps_all, || {
            "the default has replaced the chosen policy".into()
        });
    }
}

#[test]
fn a_node_that_starts_first_with_a_wrong_secret_says_so() {
    let lab = TestCluster::new();
    let host = format!("127.0.0.1:{}", free_port());
    let wrong = ["--secret", "another horse battery staple", "--join", &host];
    let early = lab.node("n1").serve().args(wrong).start();
    let health = || early.try_cli(&["status", "--check"]);
    let warns = |text| String::from_utf8_lossy(&health().stdout).contains(text);
    wait_until(SOON, || warns("has met no other member"), || early.log());
    let other = lab.node("n2").serve().listen(&host);
    let other = other.args(["--secret", SECRET]).start();
    wait_until(SOON, || warns("has another secret"), || early.log());
    other.stop();
    let right = lab.node("n3").serve().listen(&host);
    let _right = right.args(["--secret", wrong[1]]).start();
    wait_until(SOON, || health().status.success(), || early.log());
}

#[test]
fn only_the_right_secret_admits_a_node() {
    let lab = TestCluster::new();
    let first = lab.node("n1").serve().args(["--secret", SECRET]).start();
    let host = first.status().listen;
    let joiner = || lab.node("n2").serve().args(["--join", &host]);
    assert_refused(joiner().args(["--secret", "battery"]), 2, "too short");
    assert_refused(
        joiner().args(["--secret", "another horse battery staple"]),
        5,
        "another secret",
    );
    assert_refused(joiner(), 5, "pairing code");
    assert!(first.status().peers.is_empty());
    let second = joiner().args(["--secret", SECRET]).start();
    wait_connected(&first, 1);
    second.stop();
    assert_refused(
        joiner().args(["--secret", "another horse battery staple"]),
        2,
        "another cell",
    );

    let third = lab.node("n3").serve().join(&first.invite(1)).start();
    assert_eq!(third.status().cell, first.status().cell);
}

#[slow]
#[test]
fn a_replaced_secret_admits_nobody_and_the_members_stay() {
    let lab = TestCluster::new();
    let first = lab.node("n1").serve().args(["--secret", SECRET]).start();
    let host = first.status().listen;
    let node = |name, secret: &str| {
        lab.node(name)
            .serve()
            .args(["--join", &host, "--secret", secret])
    };
    let kept = node("kept", SECRET).start();
    let stolen = node("stolen", SECRET).start();
    wait_connected(&first, 2);
    stolen.stop();
    let forgotten = first.try_cli(&["node", "forget", "stolen"]);
    assert!(String::from_utf8_lossy(&forgotten.stderr).contains("cellfs node secret replace"));
    let kept = kept.stop();
    let new = first.cli(&["node", "secret", "replace"]);

    assert_refused(node("again", SECRET), 5, "was already replaced");
    let kept = kept.start();
    let late = node("late", &new).start();
    wait_connected(&late, 2);
    assert!(
        kept.status()
            .warnings
            .join("\n")
            .contains("has been replaced")
    );
    kept.stop();
    let kept = node("kept", &new).start();
    assert_eq!(kept.status().warnings, [""; 0]);

    let newest = first.cli(&["node", "secret", "replace"]);
    assert_refused(node("again", &new), 5, "does not accept this secret");
    assert_eq!(
        node("again", &newest).start().status().cell,
        first.status().cell
    );
    let alone = cellfs(
        &lab.path("alone"),
        &["serve", "--listen", "127.0.0.1:0", "--secret", &newest],
    );
    assert_eq!(alone.status.code(), Some(2), "{alone:?}");
}

#[test]
fn a_cell_of_tickets_can_get_a_secret() {
    let lab = TestCluster::new();
    let first = lab.node("n1").serve().start();
    let flags = [
        "--join",
        &first.status().listen,
        "--secret",
        &first.cli(&["node", "secret", "replace"]),
    ];
    let second = lab.node("n2").serve().args(flags).start();
    wait_connected(&second, 1);
}

#[needs::fuse]
#[test]
fn a_node_that_has_left_returns_only_on_purpose() {
    let lab = TestCluster::new();
    let first = lab.node("n1").args(["--secret", SECRET]).start();
    let flags = ["--secret", SECRET, "--join", &first.status().listen];
    let setup = lab.node("n2").args(flags);
    let leave = |node: RunningNode| {
        wait_connected(&node, 1);
        let said = node.try_cli(&["node", "leave"]);
        assert!(
            String::from_utf8_lossy(&said.stderr).contains("secret replace"),
            "{said:?}"
        );
        node.terminate();
        assert_refused(setup.clone(), 5, "--new-identity");
    };
    leave(setup.clone().start());
    leave(setup.clone().join(&first.invite(1)).start());
    wait_connected(&setup.clone().args(["--new-identity"]).start(), 1);
}

#[test]
fn a_secret_with_a_lookalike_character_is_named_and_still_works() {
    let lab = TestCluster::new();
    let pasted = SECRET.replacen(' ', "\u{a0}", 1);
    let host = format!("127.0.0.1:{}", free_port());
    let first = lab.node("n1").serve().listen(&host);
    let first = first.args(["--secret", &pasted]).start();
    let log = first.log();
    assert!(
        log.contains("outside ASCII at position 8 ") && !log.contains("battery"),
        "{log}"
    );

    std::fs::write(lab.path("secret"), &pasted).expect("written");
    let file = lab.path("secret").display().to_string();
    let second = lab.node("n2").serve();
    let second = second
        .args(["--secret-file", &file, "--join", &host])
        .start();
    wait_connected(&second, 1);

    let decomposed = format!("{SECRET} cafe\u{301}");
    let third = lab.node("n3").serve();
    let cause = "belongs to a cell without one; this node's secret has a character outside ASCII";
    assert_refused(
        third.args(["--secret", &decomposed, "--join", &host]),
        5,
        cause,
    );
}
