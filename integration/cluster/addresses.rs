//! Machines with many addresses, with an address that changes, or with one that appears late.

use std::fs;

use harness::net::{TestNetwork, sh};
use harness::{SOON, TestCluster, wait_until};

use super::routers::{node_in, wait_for_path};

/// Runs a program with its first argument in place of `/etc/hosts`.
const WITH_HOSTS: &str = r#"mount --bind "$0" /etc/hosts && exec "$@""#;

#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_ticket_of_a_host_of_containers_has_its_real_address() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(2);
    let host = net.name(1);
    // These addresses sort before the real one.
    for n in 1..=12 {
        sh(&format!(
            "ip -n {host} link add br-{n} up type veth peer name guest{n}
             ip -n {host} link set guest{n} up
             ip -n {host} addr add 10.{n}.0.1/16 dev br-{n}"
        ));
    }
    let a = node_in(&net, &lab, 1).args(["--mdns=false"]).start();
    a.write("note", "text");
    let b = node_in(&net, &lab, 2).join(&a.invite(1)).start();
    b.wait_for("note", "text");
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn discovery_finds_the_address_that_answers() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(2);
    sh(&format!(
        "ip -n {} addr add 10.1.0.1/24 dev eth0",
        net.name(1)
    ));
    let a = node_in(&net, &lab, 1).args(["--discoverable"]).start();
    a.write("note", "text");
    let token = a.cli(&["invite", "--token"]);
    let b = node_in(&net, &lab, 2).args(["--discover", "--token", token.trim()]);
    b.start().wait_for("note", "text");
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_host_name_is_resolved_again_after_a_start_without_it() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(2);
    let hosts = lab.path("hosts");
    let point_name_at = |ip: &str| fs::write(&hosts, format!("{ip} home\n")).expect("written");
    let laptop = || {
        let hosts = hosts.to_str().expect("UTF-8");
        let own_hosts = ["unshare", "--mount", "sh", "-c", WITH_HOSTS, hosts].map(Into::into);
        let prefix = net.nsenter_prefix(2).into_iter().chain(own_hosts);
        let node = lab.node("n2").listen("0.0.0.0:3838").serve();
        node.under(prefix).args(["--mdns=false"])
    };
    point_name_at(&net.ip(1));
    let server = node_in(&net, &lab, 1).args(["--mdns=false"]).start();
    let token = server.cli(&["invite", "--token"]);
    let joined = laptop().args(["--join", "home", "--token", token.trim()]);
    drop(joined.start().stop());

    // Both addresses change, so only the name can bring the nodes together.
    for n in 1..=2 {
        let machine = net.name(n);
        sh(&format!(
            "ip -n {machine} addr flush dev eth0; ip -n {machine} addr add 10.80.0.{n}/24 dev eth0"
        ));
    }
    let laptop = laptop().start();
    point_name_at("10.80.0.1");
    wait_for_path(&laptop, "n1", |path| !path.is_empty());
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_service_waits_for_its_listen_address() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(1);
    let as_service = ["env", "NOTIFY_SOCKET=@cellfs-test"].map(Into::into);
    let prefix = net.nsenter_prefix(1).into_iter().chain(as_service);
    let starting = lab
        .node("n1")
        .listen("10.80.0.1:3838")
        .under(prefix)
        .spawn();
    let log = || fs::read_to_string(starting.log_path()).unwrap_or_default();
    let is_waiting = || log().contains("waiting until this machine has the address 10.80.0.1");
    wait_until(SOON, is_waiting, log);

    sh(&format!(
        "ip -n {} addr add 10.80.0.1/24 dev eth0",
        net.name(1)
    ));
    starting.ready().write("note", "text");
}
