//! Nodes that find each other on the local network, and `cellfs doctor` without a node.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;

use harness::net::{TestNetwork, sh};
use harness::observers::BackgroundProcess;
use harness::{TestCluster, TestNodeBuilder, cellfs};
use serde_json::Value;

use super::routers::{node_in, path_to, wait_for_path};

/// Prints the sender and the bytes of each packet of multicast DNS.
const LISTENER: &str = "
import socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.bind(('224.0.0.251', 5353))
s.setsockopt(0, socket.IP_ADD_MEMBERSHIP, socket.inet_aton('224.0.0.251') + socket.inet_aton(sys.argv[1]))
print('ready', flush=True)
while True: print(*s.recvfrom(9000)[::-1], flush=True)";

/// On a busy machine, the round trip can be too long for the path `local`.
fn is_over_udp(path: &str) -> bool {
    matches!(path, "local" | "direct")
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn members_meet_again_after_all_addresses_change_and_tell_strangers_nothing() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(4);
    let [nsenter, namespace] = net.nsenter_prefix(4);
    let mut listener = Command::new(nsenter);
    listener
        .arg(namespace)
        .args(["python3", "-c", LISTENER, &net.ip(4)]);
    let stranger = BackgroundProcess::spawn(&mut listener, lab.path("heard"));
    stranger.wait_for_output("ready");
    let a = node_in(&net, &lab, 1).start();
    let b = node_in(&net, &lab, 2).join(&a.invite(1)).start();
    let quiet = node_in(&net, &lab, 3)
        .args(["--mdns=false"])
        .join(&a.invite(1))
        .start();
    wait_for_path(&a, "n3", is_over_udp);

    let set_addresses = |network: Option<&str>| {
        for n in 1..=3 {
            let ns = net.name(n);
            let add = network.map(|prefix| format!("ip -n {ns} addr add {prefix}.{n}/24 dev eth0"));
            sh(&format!(
                "ip -n {ns} addr flush dev eth0; {}",
                add.unwrap_or_default()
            ));
        }
    };
    set_addresses(None);
    for (node, other) in [(&a, "n2"), (&b, "n1"), (&a, "n3"), (&quiet, "n1")] {
        wait_for_path(node, other, str::is_empty);
    }
    set_addresses(Some("10.80.0"));
    a.write("note", "found again");
    b.wait_for("note", "found again");
    wait_for_path(&a, "n2", is_over_udp);
    assert_eq!(path_to(&quiet, "n1"), "");

    let heard = stranger.output();
    let status = a.status();
    assert!(
        heard.contains(&format!("('{}'", net.ip(1))) && heard.contains("_cellfs"),
        "{heard}"
    );
    for private in [
        &format!("('{}'", net.ip(3)),
        &status.node[..8],
        &status.cell[..8],
        "name=",
        "cell=",
    ] {
        assert!(!heard.contains(private), "{private}: {heard}");
    }
}

/// Returns the log of a node whose start fails.
fn fail_to_start(node: TestNodeBuilder) -> String {
    let starting = node.spawn();
    let log = starting.log_path();
    assert_ne!(starting.wait_for_exit(), Some(0));
    fs::read_to_string(log).expect("a log")
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_new_node_discovers_only_cells_that_accept_it() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(4);
    let new = || node_in(&net, &lab, 4).args(["--discover"]);
    let _private = node_in(&net, &lab, 1).start();
    let log = fail_to_start(new().args(["--join-timeout", "1s"]));
    assert!(
        log.contains("no cell on the local network accepts discovery"),
        "{log}"
    );

    let wanted = node_in(&net, &lab, 2).args(["--discoverable"]).start();
    let log = fail_to_start(new());
    assert!(
        log.contains(&format!("n2 at {}:3838", net.ip(2))) && log.contains("--yes"),
        "{log}"
    );

    let _other = net.node(&lab, 3).args(["--discoverable"]).start();
    let log = fail_to_start(new());
    assert!(
        log.contains("2 cells nearby") && log.contains("n3 at") && !log.contains("n1 at"),
        "{log}"
    );

    wanted.write("note", "text");
    let token = wanted.cli(&["invite", "--token"]);
    let joined = new().args(["--token", token.trim()]).start();
    joined.wait_for("note", "text");
    // A member needs no discovery, so the same command starts it again.
    drop(wanted.stop());
    assert_eq!(joined.stop().start().read("note"), "text");
}

#[test]
fn the_doctor_names_a_taken_port_and_an_unusable_state_directory() {
    let lab = TestCluster::new();
    let taken = UdpSocket::bind("127.0.0.1:0").expect("a port");
    fs::write(lab.path("file"), "").expect("written");
    let listen = taken.local_addr().expect("an address").to_string();
    let find = |state: &str, check: &str| {
        let output = cellfs(&lab.path(state), &["doctor", "--json", "--listen", &listen]);
        assert_eq!(output.status.code(), Some(7));
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let findings = report["findings"].as_array().expect("a list");
        assert!(
            findings
                .iter()
                .all(|finding| finding["status"] == "green" || finding["fix"].is_string())
        );
        findings
            .iter()
            .find(|finding| finding["check"] == check)
            .expect("the check")["status"]
            .clone()
    };
    assert_eq!(find("new", "udp"), "red");
    assert_eq!(find("new", "git"), "green");
    assert_eq!(find("file", "disk"), "red");
    assert!(!lab.path("new").exists());
}
