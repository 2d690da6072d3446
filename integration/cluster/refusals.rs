//! Access control: a non-member gets no data, only enough of a reason to fix the problem.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use cellfs_replication::reports::PeerState;
use harness::{SOON, TestCluster, wait_converged, wait_until};

/// Starts a node that the cell must refuse. Returns the node's log.
fn refused(setup: harness::TestNodeBuilder) -> String {
    refused_with(setup, "5")
}

/// Starts a node that must exit with `code`. Returns the node's log.
fn refused_with(setup: harness::TestNodeBuilder, code: &str) -> String {
    let starting = setup.serve().spawn();
    let log = starting.log_path();
    let ended = starting.try_ready().err();
    let said = std::fs::read_to_string(log).unwrap_or_default();
    let ended = ended.unwrap_or_else(|| panic!("it started: {said}"));
    assert_eq!(ended, format!("exit status: {code}"), "{said}");
    said
}

#[slow]
#[needs::fuse]
#[test]
fn invalid_tickets_and_tokens_are_refused() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    a.write("secret", "secret");
    let ticket = a.invite(1);
    let b = lab.node("n2").join(&ticket).start();
    b.wait_for("secret", "secret");

    let said = refused(lab.node("used").join(&ticket));
    assert!(said.contains("used"), "{said}");

    let short = a.cli(&["invite", "--expires", "1s"]);
    std::thread::sleep(Duration::from_secs(2));
    let said = refused(lab.node("late").join(&short));
    assert!(said.contains("expired"), "{said}");

    let host = a.status().listen;
    // A token with the right issuer and a wrong secret.
    let mut wrong = a.cli(&["invite", "--token"]);
    let at = wrong.len() - 8;
    let other = if wrong.get(at..=at) == Some("a") {
        "b"
    } else {
        "a"
    };
    wrong.replace_range(at..=at, other);
    let said = refused(lab.node("wrong").join(&host).args(["--token", &wrong]));
    assert!(said.contains("token"), "{said}");

    // A ticket admits a node only to the issuing cell.
    let other = lab.node("other").start();
    let ticket = other.invite(1);
    let d = lab.node("n4").join(&ticket).start();
    assert_eq!(d.status().cell, other.status().cell);
    assert!(!d.at("secret").exists());
    // A state directory cannot join a second cell.
    let said = refused_with(d.stop().join(&a.invite(1)), "1");
    assert!(said.contains("another cell"), "{said}");
    assert_eq!(a.status().peers.len(), 1);
    wait_converged(&[&a, &b], "cell", SOON);
    for n in [a, b] {
        assert!(!n.log().contains("panicked"), "{}", n.log());
        n.stop();
    }
}

#[needs::fuse]
#[test]
fn pairing_code_is_shown_once_and_admits_the_node() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    a.write("f", "1");
    let setup = lab.node("n2").join(&a.status().listen);
    // Without a terminal, the first attempt prints the code and fails.
    let said = refused(setup.clone());
    let shown = |said: &str| {
        // Skip log lines, which a foreground node mixes with user-facing output.
        let lines = said.lines().filter(|l| !l.contains("cellfs::"));
        lines.filter(|l| l.contains("pairing code")).count()
    };
    assert_eq!(shown(&said), 1, "{said}");
    let code = said
        .split_whitespace()
        .skip_while(|w| *w != "code")
        .nth(1)
        .expect("a code")
        .to_owned();
    let starting = setup.args(["--yes", &code]).spawn();
    let log = starting.log_path();
    wait_until(
        SOON,
        || a.cli(&["node", "list"]).contains(&code),
        || a.cli(&["node", "list"]),
    );
    a.cli(&["node", "admit", &code]);
    starting.ready().wait_for("f", "1");
    let said = std::fs::read_to_string(log).expect("a log");
    assert_eq!(shown(&said), 2, "once more: {said}");
}

#[slow]
#[needs::fuse]
#[test]
fn a_forgotten_node_gets_nothing() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(3);
    let c = nodes.pop().expect("three");
    nodes[0].write("before", "1");
    c.wait_for("before", "1");
    // The node issues a ticket before being forgotten.
    let old_ticket = c.invite(2);
    nodes[0].cli(&["node", "forget", &c.id]);
    for n in &nodes {
        wait_until(
            SOON,
            || {
                !n.cli(&["node", "list", "--json"])
                    .contains(&format!("{}\",\n    \"state\": \"member", c.id))
                    && n.status()
                        .peers
                        .iter()
                        .all(|p| p.node != c.id || p.state != PeerState::Connected)
            },
            || format!("{} still talks to it: {:?}", n.name(), n.status().peers),
        );
    }
    nodes[0].write("after", "2");
    nodes[1].wait_for("after", "2");
    let setup = c.kill();
    // The forgotten node restarts with the same key.
    if let Ok(back) = setup.spawn().try_ready() {
        std::thread::sleep(Duration::from_secs(3));
        assert!(!back.at("after").exists(), "it got what was written later");
        back.write("hers", "3");
        std::thread::sleep(Duration::from_secs(2));
        for n in &nodes {
            assert!(!n.at("hers").exists(), "{} took what it wrote", n.name());
        }
        // The cell rejects a node admitted by the forgotten node.
        if let Ok(late) = lab.node("late").join(&old_ticket).spawn().try_ready() {
            std::thread::sleep(Duration::from_secs(2));
            assert!(!late.at("after").exists());
            late.write("late", "4");
            std::thread::sleep(Duration::from_secs(2));
            for n in &nodes {
                assert!(!n.at("late").exists());
                let known = n.status().peers.iter().any(|p| p.node == late.id);
                assert!(!known, "{} knows whom a forgotten node let in", n.name());
            }
        }
    }
    let said = nodes[1].cli(&["node", "list"]);
    assert!(said.contains("forgotten"), "{said}");
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_ticket_used_on_both_sides_of_a_cut_shows_the_surplus_member() {
    let lab = TestCluster::new();
    let net = harness::net::TestNetwork::bridge(4);
    let first = net.node(&lab, 1).start();
    // The ticket is older than the second node, which gets the verifier when its link comes up.
    let ticket = first.invite(1);
    let second = net.node(&lab, 2).join(&first.invite(1)).start();
    let verifiers =
        |node: &harness::RunningNode| std::fs::read(node.state().join("cell/verifiers")).ok();
    wait_until(
        SOON,
        || verifiers(&first) == verifiers(&second),
        || "no verifiers".to_owned(),
    );
    // 1 and 3 here, 2 and 4 there.
    net.allow_only(|a, b| a % 2 == b % 2);
    let third = net.node(&lab, 3).join(&ticket).start();
    let targets = format!("{},{ticket}", second.status().listen);
    let fourth = net.node(&lab, 4).join(&targets).start();
    net.heal();
    let advice = format!("cellfs node forget {}", &fourth.id[..10]);
    for node in [&first, &second, &third] {
        wait_until(
            SOON,
            || node.cli(&["node", "list"]).contains(&advice),
            || node.cli(&["node", "list"]),
        );
        assert_eq!(
            node.cli(&["node", "list", "--json"])
                .matches("surplus")
                .count(),
            1
        );
        assert!(node.status().warnings.concat().contains(&advice));
    }
    first.cli(&["node", "forget", &fourth.id]);
    assert!(!first.cli(&["node", "list"]).contains("surplus"));
    assert!(!first.status().warnings.concat().contains(&advice));
}

#[needs::fuse]
#[test]
fn node_survives_malformed_traffic() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = &nodes[..] else { panic!("two") };
    a.write("f", "1");
    b.wait_for("f", "1");
    let listen = a.status().listen;
    // Warm up first, to exclude one-time allocations.
    garbage(&listen, 2_000, 200);
    std::thread::sleep(Duration::from_secs(1));
    let before = a.memory_mib().0;
    garbage(&listen, 10_000, 1_000);
    std::thread::sleep(Duration::from_secs(1));
    let after = a.memory_mib().0;
    eprintln!("garbage: {before} MiB before, {after} MiB after");
    assert!(after <= before + 10, "{before} MiB before, {after} after");
    a.write("f", "2");
    b.wait_for("f", "2");
    assert_eq!(a.status().peers.len(), 1);
    assert!(!a.log().contains("panicked"), "{}", a.log());
    let lines = a.log().lines().count();
    assert!(lines < 100, "garbage fills the log: {lines} lines");
}

fn garbage(listen: &str, datagrams: usize, connections: usize) {
    let udp = UdpSocket::bind("127.0.0.1:0").expect("bound");
    udp.connect(listen).expect("connected");
    let mut bytes = vec![0; 1400];
    for i in 0..datagrams {
        getrandom::fill(&mut bytes).expect("randomness");
        // Give some datagrams the long header of a QUIC version 1 Initial packet.
        if i % 3 == 0 {
            bytes[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
        }
        let _ = udp.send(&bytes[..1 + i % 1400]);
    }
    for i in 0..connections {
        let Ok(mut tcp) = TcpStream::connect(listen) else {
            continue;
        };
        let _ = tcp.set_read_timeout(Some(Duration::from_millis(5)));
        if i % 3 == 0 {
            let _ = tcp.write_all(b"GET /cell.git/info/refs?service=git-upload-pack HTTP/1.1\r\n");
        }
        let _ = tcp.write_all(&bytes);
        if i % 5 == 0 {
            let _ = tcp.read(&mut [0; 100]);
        }
    }
}
