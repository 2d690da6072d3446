//! Members that cannot reach each other in the usual way: without UDP, or without a direct link.

use std::fs;

use harness::net::{TestNetwork, cell, sh};
use harness::{SOON, TestCluster, copies, wait_until};
use testkit::fresh_noise;

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_node_without_udp_joins_and_replicates_over_tcp() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(2);
    sh(&format!(
        "ip netns exec {} nft 'add table inet shut; \
         add chain inet shut in {{ type filter hook input priority 0; }}; \
         add chain inet shut out {{ type filter hook output priority 0; }}; \
         add rule inet shut in meta l4proto udp drop; add rule inet shut out meta l4proto udp drop'",
        net.name(2)
    ));
    let mut nodes = cell(&net, &lab);
    let second = nodes.remove(1);
    let first = nodes.remove(0);
    let large = fresh_noise(6 << 20);
    first.write("large", &large);
    second.write("back", "over TCP");
    first.wait_for("back", "over TCP");
    copies::wait_for_file(&second, "large", large.len());
    assert!(fs::read(second.at("large")).expect("read") == large);

    let first = first.kill().start();
    first.write("later", "after a restart");
    second.wait_for("later", "after a restart");
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_message_and_its_confirmation_pass_through_a_third_member() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(3);
    let nodes = cell(&net, &lab);
    net.allow_only(|a, b| a == 2 || b == 2);
    // The first attempts wait on the dead link, until the link times out.
    let send = || nodes[0].try_cli(&["gossip", "send", "tag", "--acks", "2", "--timeout", "10s"]);
    wait_until(SOON, || send().status.success(), || format!("{:?}", send()));
}
