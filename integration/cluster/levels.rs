//! Each verb at each level on three nodes, while one node is killed, cut off or paused.

use harness::net::{TestNetwork, cell_with};
use harness::{SOON, TestCluster, wait_converged};
use rustix::process::Signal;

use harness::curl::CurlClient;

#[derive(Clone, Copy, Debug, PartialEq)]
enum NodeFault {
    Killed,
    CutOff,
    Paused,
}

/// Each request, the path that shows its effect, and the status of a read of that path afterwards.
const STEPS: [(&str, &str, u16); 6] = [
    ("PUT {}/a?", "a", 200),
    ("POST {}/b?", "b", 200),
    ("POST {}/d?mkdir&", "d", 200),
    ("POST {}/a?copy-to={}/c&", "c", 200),
    ("POST {}/b?rename-to={}/e&", "e", 200),
    ("DELETE {}/a?", "a", 404),
];

/// Runs every verb at every level through the first of the running nodes.
fn run_matrix(running: &[CurlClient], round: &str) {
    for (level, required) in [("lazy", 1), ("2", 2), ("quorum", 2), ("all", 3)] {
        let is_reachable = required <= running.len();
        let timeout = if is_reachable { "60s" } else { "200ms" };
        let dir = format!("{round}-{level}");
        let demand = format!("consistency={level}&timeout={timeout}");
        for (request, path, status) in STEPS {
            let request = request.replace("{}", &dir) + &demand;
            let reply = running[0].send(&request, &[], Some(b"value"));
            let path = format!("{dir}/{path}");
            let holders = running
                .iter()
                .filter(|node| node.get(&path).status == status)
                .count();
            let confirmed = reply
                .header("cellfs-replicas")
                .strip_suffix("/3")
                .expect("three keepers");
            let confirmed: usize = confirmed.parse().expect("a number");
            assert!(
                holders >= confirmed,
                "{request}: {holders} holders, {}",
                reply.head
            );
            if is_reachable {
                assert!(
                    reply.status < 300 && confirmed >= required,
                    "{request}: {}",
                    reply.text()
                );
            } else {
                let expected = format!(
                    "durable on {confirmed} of 3 nodes; the change stays and goes on spreading"
                );
                let body = reply.expect(504).json();
                assert!(
                    body["error"] == expected && body["hint"].to_string().contains("n3"),
                    "{body}"
                );
            }
        }
        for read in [
            format!("GET {dir}/e"),
            format!("HEAD {dir}/e"),
            format!("GET {dir}"),
        ] {
            running[0]
                .call(&format!("{read}?{demand}"))
                .expect(if is_reachable { 200 } else { 504 });
        }
    }
}

fn check_levels(fault: NodeFault) {
    let net = TestNetwork::bridge(3);
    let lab = TestCluster::new();
    let mut nodes = cell_with(&net, &lab, &["--plain-http"]);
    let client = |i: usize| CurlClient::writer(&nodes[i]).under(net.nsenter_prefix(i + 1));
    let clients = [0, 1, 2].map(client);
    clients[0]
        .put("key?consistency=all&timeout=60s", "old")
        .expect(201);
    if fault == NodeFault::Killed {
        run_matrix(&clients, "whole");
    }
    let mut killed = None;
    match fault {
        NodeFault::Killed => killed = nodes.pop().map(|node| node.kill()),
        NodeFault::CutOff => net.allow_only(|me, other| me != 3 && other != 3),
        NodeFault::Paused => nodes[2].signal(Signal::STOP),
    }
    run_matrix(&clients[..2], "faulty");
    clients[1]
        .put("key?consistency=quorum&timeout=60s", "new")
        .expect(200);
    // Of eight keys, the faulty node probably owns one.
    for key in 0..8 {
        let target = format!("led/{key}?consistency=leader&timeout=60s");
        let leader = clients[0]
            .put(&target, "led")
            .expect(201)
            .header("cellfs-node")
            .to_owned();
        assert_eq!(
            clients[1].get(&target).expect(200).header("cellfs-node"),
            leader
        );
    }
    match fault {
        NodeFault::Killed => nodes.extend(killed.map(|node| node.start())),
        NodeFault::CutOff => {
            assert_eq!(clients[2].get("key").text(), "old");
            clients[2]
                .get("key?consistency=quorum&timeout=200ms")
                .expect(504);
            clients[2]
                .put("minority?consistency=quorum&timeout=200ms", "kept")
                .expect(504);
            net.heal();
        }
        NodeFault::Paused => nodes[2].signal(Signal::CONT),
    }
    assert_eq!(
        clients[2]
            .get("key?consistency=quorum&timeout=60s")
            .expect(200)
            .text(),
        "new"
    );
    clients[2]
        .get("faulty-all/e?consistency=all&timeout=60s")
        .expect(200);
    if fault == NodeFault::CutOff {
        assert_eq!(
            clients[0]
                .get("minority?consistency=all&timeout=60s")
                .text(),
            "kept"
        );
    }
    wait_converged(&Vec::from_iter(&nodes), "cell", SOON);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn levels_hold_while_a_node_is_killed() {
    check_levels(NodeFault::Killed);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn levels_hold_while_a_node_is_cut_off() {
    check_levels(NodeFault::CutOff);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn levels_hold_while_a_node_is_paused() {
    check_levels(NodeFault::Paused);
}
