//! Large files use TCP bulk connections between nearby nodes, and QUIC when TCP is blocked.

use std::fs;
use std::time::{Duration, Instant};

use harness::net::{TestNetwork, cell_with, sh};
use harness::{RunningNode, TestCluster, copies, wait_until};
use testkit::fresh_noise;

use crate::http_gateway::certificate;

const LEN: usize = 24 << 20;

/// Returns the TCP and UDP bytes received by a namespace since the counters were created.
fn received_bytes(net: &TestNetwork, i: usize) -> [u64; 2] {
    let ns = net.name(i);
    ["tcp", "udp"].map(|way| {
        let output = sh(&format!(
            "ip netns exec {ns} nft list counter inet ways by_{way}"
        ));
        let bytes = output
            .split_whitespace()
            .skip_while(|w| *w != "bytes")
            .nth(1);
        bytes.and_then(|b| b.parse().ok()).expect("a count")
    })
}

/// Writes a file on the first node. Returns the transfer time and the TCP and UDP bytes received by
/// the second node.
fn transfer_file(net: &TestNetwork, nodes: &[RunningNode], name: &str) -> (Duration, [u64; 2]) {
    let bytes = fresh_noise(LEN);
    let before = received_bytes(net, 2);
    let began = Instant::now();
    nodes[0].write(name, &bytes);
    copies::wait_for_file(&nodes[1], name, LEN);
    let is_idle = || {
        let t = nodes[1].status().transfer;
        t.is_some_and(|t| t.files + t.waiting == 0 && t.bytes_left == 0)
    };
    wait_until(copies::LONG, is_idle, || format!("all of {name}"));
    assert!(fs::read(nodes[1].at(name)).expect("read") == bytes);
    let took = began.elapsed();
    let after = received_bytes(net, 2);
    (took, [after[0] - before[0], after[1] - before[1]])
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn large_files_use_tcp_and_fall_back_to_quic() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(2);
    let ns = net.name(2);
    sh(&format!(
        "ip netns exec {ns} nft 'add table inet ways; add counter inet ways by_tcp; \
         add counter inet ways by_udp; \
         add chain inet ways in {{ type filter hook input priority -10; }}; \
         add rule inet ways in meta l4proto tcp counter name by_tcp; \
         add rule inet ways in meta l4proto udp counter name by_udp'"
    ));
    let close = || {
        sh(&format!(
            "ip netns exec {ns} nft 'add table inet shut; \
             add chain inet shut in {{ type filter hook input priority 0; }}; \
             add rule inet shut in meta l4proto tcp drop'"
        ))
    };
    close();
    // Serve HTTPS on the same port.
    let (cert, key) = certificate(&lab.dir("tls"));
    let args = [
        "--tls-cert",
        cert.to_str().expect("text"),
        "--tls-key",
        key.to_str().expect("text"),
    ];
    let nodes = cell_with(&net, &lab, &args);
    let len = LEN as u64;
    let (took, [tcp, udp]) = transfer_file(&net, &nodes, "closed");
    assert!(
        udp > len && tcp < len / 100,
        "{tcp} and {udp} bytes in {took:?}"
    );
    sh(&format!("ip netns exec {ns} nft delete table inet shut"));
    // The node retries TCP during later downloads.
    let end = Instant::now() + Duration::from_secs(180);
    let mut n = 0;
    loop {
        n += 1;
        let (took, [tcp, udp]) = transfer_file(&net, &nodes, &format!("open {n}"));
        if tcp > len && udp < len / 50 {
            break;
        }
        assert!(Instant::now() < end, "{tcp} and {udp} bytes in {took:?}");
    }
    // Block TCP while bulk connections are open. The stalled requests are retried over QUIC.
    close();
    let (took, [_, udp]) = transfer_file(&net, &nodes, "closed again");
    assert!(udp > len, "{udp} bytes in {took:?}");
}
