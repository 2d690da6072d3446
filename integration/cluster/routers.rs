//! Members behind masquerading routers and in chains, which need other members to reach each other.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::net::{TestNetwork, sh};
use harness::observers::BackgroundProcess;
use harness::{RunningNode, SOON, TestCluster, TestNodeBuilder, copies, program, wait_until};
use testkit::fresh_noise;

/// What a home router does to the packets of its laptop.
#[derive(Clone, Copy)]
enum RouterKind {
    /// Keeps the port, so a hole can be punched.
    Plain,
    /// Takes a random port for each destination.
    Strict,
    /// Lets no UDP pass.
    TcpOnly,
    /// Lets nothing pass.
    Closed,
}

/// A server in namespace 1, which is also the internet. The laptops 2 and 3 are behind the routers 4 and 5.
///
/// The routers have addresses that look public, because miniupnpd refuses the ranges for tests.
fn build_homes(kinds: [RouterKind; 2]) -> TestNetwork {
    let net = TestNetwork::bare(5, false);
    let server = net.name(1);
    sh(&format!(
        "ip -n {server} addr add 192.0.2.1/32 dev lo; ip netns exec {server} sysctl -qw net.ipv4.ip_forward=1"
    ));
    for (n, kind) in (2..).zip(kinds) {
        let laptop = net.name(n);
        let router = net.name(n + 2);
        let (ports, filter) = match kind {
            RouterKind::Plain => ("", ""),
            RouterKind::Strict => ("fully-random", ""),
            RouterKind::TcpOnly => ("", "meta l4proto udp drop;"),
            RouterKind::Closed => ("", "drop;"),
        };
        sh(&format!(
            "ip -n {server} link add home{n} type veth peer name wan netns {router}
             ip -n {router} link add lan type veth peer name eth0 netns {laptop}
             up() {{ ip -n $1 addr add $3/24 dev $2; ip -n $1 link set $2 up; }}
             up {server} home{n} 11.18.{n}.1; up {router} wan 11.18.{n}.2
             up {router} lan 192.168.1.1; up {laptop} eth0 192.168.1.2
             ip -n {router} route add default via 11.18.{n}.1; ip -n {laptop} route add default via 192.168.1.1
             ip netns exec {router} sysctl -qw net.ipv4.ip_forward=1
             ip netns exec {router} nft 'table ip home {{
                 chain out {{ type nat hook postrouting priority 100; oifname wan masquerade {ports}; }}
                 chain in {{ type filter hook input priority 0; iifname wan ct state new drop; }}
                 chain pass {{ type filter hook forward priority 0; {filter} ct status dnat accept; iifname wan ct state new drop; }}
             }}'"
        ));
    }
    net
}

pub(super) fn node_in(net: &TestNetwork, lab: &TestCluster, n: usize) -> TestNodeBuilder {
    net.node(lab, n).listen("0.0.0.0:3838")
}

/// Starts the server, which keeps no large file, and the laptops. The second has a ticket of the first.
fn start_homes(net: &TestNetwork, lab: &TestCluster, server_args: &[&str]) -> [RunningNode; 3] {
    let server = node_in(net, lab, 1).args(["--keep", "none", "--advertise", "192.0.2.1"]);
    let server = server.args(server_args.iter().copied()).start();
    let a = node_in(net, lab, 2).join(&server.invite(1)).start();
    wait_for_path(&a, "n1", |path| !path.is_empty());
    let b = node_in(net, lab, 3).join(&a.invite(1)).start();
    [server, a, b]
}

/// Returns the path to a peer and the names of its forwarders, or nothing without a connection.
pub(super) fn path_to(node: &RunningNode, name: &str) -> String {
    let peers = node.status().peers;
    let name_of = |id: &String| {
        peers
            .iter()
            .find(|peer| peer.node == *id)
            .map(|peer| peer.name.clone())
    };
    let peer = peers.iter().find(|peer| peer.name == name);
    let words = peer.map(|peer| {
        peer.path
            .iter()
            .cloned()
            .chain(peer.via.iter().filter_map(name_of))
    });
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

pub(super) fn wait_for_path(node: &RunningNode, name: &str, is_right: impl Fn(&str) -> bool) {
    wait_until(
        SOON,
        || is_right(&path_to(node, name)),
        || node.cli(&["status"]) + &node.log(),
    );
}

fn pass_large_file(from: &RunningNode, to: &RunningNode, name: &str) {
    let large = fresh_noise(6 << 20);
    from.write(name, &large);
    copies::wait_for_file(to, name, large.len());
    assert!(fs::read(to.at(name)).expect("read") == large);
}

fn use_every_direction(a: &RunningNode, b: &RunningNode) {
    pass_large_file(a, b, "there");
    pass_large_file(b, a, "back");
    sync_and_heal(a, b);
}

/// The second copy of a file can come only from the other of the two nodes.
fn sync_and_heal(a: &RunningNode, b: &RunningNode) {
    a.cli(&["copies", "1"]);
    a.write("healed", fresh_noise(5 << 20));
    a.cli(&["sync", "--level", "all", "--timeout", "60s"]);
    let wait_for_copies = |count| {
        let has_count = || {
            let file = copies::where_file(a, "healed");
            [a, b]
                .iter()
                .filter(|node| copies::copy_on_node(&file, node).0)
                .count()
                == count
        };
        wait_until(SOON, has_count, || a.cli(&["copies", "layout"]));
    };
    wait_for_copies(1);
    a.cli(&["copies", "2"]);
    wait_for_copies(2);
}

/// Returns the exit code and the output of `cellfs doctor` on the node's machine.
fn ask_doctor(net: &TestNetwork, n: usize, node: &RunningNode) -> (Option<i32>, String) {
    let [nsenter, namespace] = net.nsenter_prefix(n);
    let mut doctor = Command::new(nsenter);
    doctor
        .arg(namespace)
        .arg(program())
        .arg("doctor")
        .env("CELLFS_STATE", node.state());
    let output = doctor.output().expect("it runs");
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl")]
#[test]
fn laptops_punch_holes_fall_back_and_outlast_the_server() {
    let lab = TestCluster::new();
    let net = build_homes([RouterKind::Plain; 2]);
    let [server, a, b] = start_homes(&net, &lab, &[]);
    wait_for_path(&a, "n3", |path| path == "direct");
    use_every_direction(&a, &b);

    let set_routing = |on| {
        sh(&format!(
            "ip netns exec {} sysctl -qw net.ipv4.ip_forward={on}",
            net.name(1)
        ))
    };
    set_routing(0);
    wait_for_path(&a, "n3", |path| path == "forwarded n1");
    pass_large_file(&a, &b, "forwarded");
    set_routing(1);
    wait_for_path(&a, "n3", |path| path == "direct");

    drop(server.kill());
    wait_for_path(&a, "n1", str::is_empty);
    assert!(a.cli(&["status"]).contains("last seen"));
    let (code, findings) = ask_doctor(&net, 2, &a);
    assert!(
        code == Some(6) && findings.contains("Fix: start cellfs on n1"),
        "{findings}"
    );
    pass_large_file(&b, &a, "alone");
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl")]
#[test]
fn laptops_give_up_a_direct_path_that_starts_to_lose_large_packets() {
    let lab = TestCluster::new();
    let net = build_homes([RouterKind::Plain; 2]);
    let [_server, a, b] = start_homes(&net, &lab, &[]);
    wait_for_path(&a, "n3", |path| path == "direct");
    sh(&format!(
        "ip netns exec {} nft 'insert rule ip home pass ip daddr 11.18.3.2 meta length > 1000 drop'",
        net.name(4)
    ));
    pass_large_file(&a, &b, "large");
    // The link ends by its losses or by silence, whichever shows first.
    wait_for_path(&a, "n3", |path| path == "forwarded n1");
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl")]
#[test]
fn advice_names_the_members_own_port_and_the_members_that_are_cut_off() {
    let lab = TestCluster::new();
    let net = build_homes([RouterKind::Strict; 2]);
    let [server, a, b] = start_homes(&net, &lab, &[]);
    wait_for_path(&a, "n3", |path| path == "forwarded n1");
    let forget = |node: &RunningNode, name| {
        String::from_utf8_lossy(&node.try_cli(&["node", "forget", "--yes", name]).stderr)
            .into_owned()
    };
    for (node, words) in [
        (&a, &["node", "forget", "n1"][..]),
        (&server, &["node", "leave"]),
    ] {
        let refused = node.try_cli(words);
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(
            !refused.status.success() && said.contains("--yes"),
            "{said}"
        );
    }
    let warning = forget(&a, "n1");
    assert!(
        warning.contains("only path to n3 leads through n1"),
        "{warning}"
    );
    drop(server.kill());
    wait_for_path(&a, "n3", str::is_empty);
    drop(b);
    let (_, findings) = ask_doctor(&net, 2, &a);
    assert!(findings.contains("TCP port 3838 there"), "{findings}");
    assert!(!forget(&a, "n3").contains("only path"));
}

fn check_forwarding_behind(kinds: [RouterKind; 2]) {
    let lab = TestCluster::new();
    let net = build_homes(kinds);
    let [_server, a, b] = start_homes(&net, &lab, &[]);
    wait_for_path(&a, "n3", |path| path == "forwarded n1");
    use_every_direction(&a, &b);
    assert!(b.cli(&["status"]).contains("through n1"));
    let (code, findings) = ask_doctor(&net, 3, &b);
    assert!(
        findings.contains("green   member  n2: through n1"),
        "{findings}"
    );
    let is_udp_closed = matches!(kinds[1], RouterKind::TcpOnly);
    assert_eq!(
        findings.contains("Fix: allow UDP"),
        is_udp_closed,
        "{findings}"
    );
    assert!(!is_udp_closed || code == Some(6));
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl")]
#[test]
fn a_server_forwards_past_one_strict_router() {
    check_forwarding_behind([RouterKind::Plain, RouterKind::Strict]);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl")]
#[test]
fn a_server_forwards_past_two_strict_routers() {
    check_forwarding_behind([RouterKind::Strict; 2]);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl")]
#[test]
fn a_server_forwards_to_a_laptop_without_udp() {
    check_forwarding_behind([RouterKind::Plain, RouterKind::TcpOnly]);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl")]
#[test]
fn a_large_file_obeys_the_rate_of_a_forwarder_and_survives_its_death() {
    let lab = TestCluster::new();
    let net = build_homes([RouterKind::Strict; 2]);
    let [server, a, b] = start_homes(&net, &lab, &["--forward-rate", "1M"]);
    wait_for_path(&a, "n3", |path| path == "forwarded n1");
    let large = fresh_noise(10 << 20);
    let began = Instant::now();
    a.write("large", &large);
    let received = || {
        let counter = "/sys/class/net/eth0/statistics/rx_bytes";
        let bytes = sh(&format!("ip netns exec {} cat {counter}", net.name(3)));
        bytes.trim().parse::<u64>().expect("a number")
    };
    wait_until(SOON, || received() > 4 << 20, || b.cli(&["status"]));
    // A busy machine can only make this longer.
    assert!(began.elapsed() > Duration::from_secs(3));
    let _server = server.kill().start();
    wait_until(
        SOON,
        || fs::read(b.at("large")).is_ok_and(|read| read == large),
        || b.cli(&["status"]),
    );
    sync_and_heal(&a, &b);
}

/// Runs a program with a configuration file on the router of laptop 2.
fn start_on_router(
    net: &TestNetwork,
    lab: &TestCluster,
    words: &[&str],
    settings: &str,
) -> BackgroundProcess {
    let [nsenter, namespace] = net.nsenter_prefix(4);
    let file = lab.path("router.conf");
    fs::write(&file, settings).expect("written");
    let mut command = Command::new(nsenter);
    BackgroundProcess::spawn(
        command.arg(namespace).args(words).arg(file),
        lab.path("router.log"),
    )
}

fn wait_for_router_port(net: &TestNetwork, port: u16) {
    let list = || {
        sh(&format!(
            "ip netns exec {} ss -Hlnt 'sport = :{port}'",
            net.name(4)
        ))
    };
    wait_until(
        SOON,
        || !list().is_empty(),
        || format!("nothing listens on {port}"),
    );
}

fn check_port_mapping(switches: &str) {
    let lab = TestCluster::new();
    let net = build_homes([RouterKind::Strict; 2]);
    let nft = |words: &str| sh(&format!("ip netns exec {} nft '{words}'", net.name(4)));
    nft("table inet filter { chain miniupnpd {}; chain prerouting_miniupnpd {}; chain postrouting_miniupnpd {};
         chain in { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }; }");
    let a = node_in(&net, &lab, 2).args(["--port-mapping"]).start();
    let is_refused = || a.cli(&["status"]).contains("the router has mapped no port");
    wait_until(SOON, is_refused, || a.log());

    let pid_file = lab.path("router.pid").display().to_string();
    let settings = format!(
        "ext_ifname=wan\nlistening_ip=lan\nhttp_port=5000\nuuid=00000000-0000-4000-8000-000000000001\n{switches}"
    );
    let _router = start_on_router(
        &net,
        &lab,
        &["miniupnpd", "-d", "-P", &pid_file, "-f"],
        &settings,
    );
    let is_up = || {
        sh(&format!("ip netns exec {} ss -Hlnu", net.name(4)))
            .lines()
            .count()
            > 0
    };
    wait_until(SOON, is_up, || "miniupnpd does not listen".to_owned());
    let a = a.stop().start();
    wait_until(SOON, || a.log().contains("addr=11.18.2.2:3838"), || a.log());
    // No member is in between, so only the mapped port leads to the first laptop.
    let b = node_in(&net, &lab, 3).join(&a.invite(1)).start();
    wait_for_path(&b, "n2", |path| path == "direct");
    let count_mappings = || {
        nft("list chain inet filter prerouting_miniupnpd")
            .matches("dnat")
            .count()
    };
    assert_eq!(count_mappings(), 2);
    drop(a.stop());
    assert_eq!(count_mappings(), 0);
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl", "miniupnpd")]
#[test]
fn a_router_maps_the_port_by_nat_pmp() {
    check_port_mapping("enable_natpmp=yes\nenable_upnp=no\n");
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl", "miniupnpd")]
#[test]
fn a_router_maps_the_port_by_upnp() {
    check_port_mapping("enable_natpmp=no\nenable_upnp=yes\n");
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sysctl", "tinyproxy")]
#[test]
fn a_laptop_joins_and_works_through_an_http_proxy() {
    let lab = TestCluster::new();
    let net = build_homes([RouterKind::Closed, RouterKind::Plain]);
    let settings = "Port 3128\nListen 192.168.1.1\nBasicAuth ann secret\nConnectPort 3838\n";
    let _proxy = start_on_router(&net, &lab, &["tinyproxy", "-d", "-c"], settings);
    wait_for_router_port(&net, 3128);
    let server = node_in(&net, &lab, 1)
        .args(["--advertise", "192.0.2.1"])
        .start();
    let token = server.cli(&["invite", "--token"]);
    let laptop = node_in(&net, &lab, 2)
        .join("192.0.2.1")
        .args(["--token", token.trim()]);
    let wrong = [
        "--tcp-proxy",
        "http://ann:wrong@192.168.1.1:3128",
        "--join-timeout",
        "1s",
    ];
    let refused = laptop.clone().args(wrong).spawn();
    let log = refused.log_path();
    assert_eq!(refused.wait_for_exit(), Some(1));
    let log = fs::read_to_string(log).expect("a log");
    assert!(
        log.contains("the proxy 192.168.1.1:3128") && !log.contains("ann:"),
        "{log}"
    );
    let by_ticket = node_in(&net, &lab, 2).join(&server.invite(1));
    let refused = by_ticket.args(wrong).spawn();
    let log = refused.log_path();
    assert_eq!(refused.wait_for_exit(), Some(1));
    assert!(
        fs::read_to_string(log).is_ok_and(|text| text.contains("check its address and password"))
    );
    let laptop = laptop
        .args(["--tcp-proxy", "http://ann:secret@192.168.1.1:3128"])
        .start();
    wait_for_path(&laptop, "n1", |path| path == "tcp");
    pass_large_file(&server, &laptop, "there");
    pass_large_file(&laptop, &server, "back");

    drop(laptop.stop());
    let laptop = node_in(&net, &lab, 2).args([wrong[0], wrong[1]]).start();
    let names_proxy = || {
        laptop
            .cli(&["status"])
            .contains("not reached through the proxy")
    };
    wait_until(SOON, names_proxy, || laptop.log());
    let (_, findings) = ask_doctor(&net, 2, &laptop);
    assert!(findings.contains("the proxy 192.168.1.1"), "{findings}");
}

/// Starts a chain in which each node hears only its two neighbours. The inner nodes keep no large file.
fn start_chain(
    net: &TestNetwork,
    lab: &TestCluster,
    count: usize,
    inner_args: &[&str],
) -> Vec<RunningNode> {
    let mut nodes = vec![net.node(lab, 1).start()];
    net.allow_only(|a, b| a.abs_diff(b) == 1);
    for n in 2..=count {
        let mut node = net.node(lab, n).join(&nodes[n - 2].invite(1));
        if n < count {
            node = node
                .args(["--keep", "none"])
                .args(inner_args.iter().copied());
        }
        nodes.push(node.start());
    }
    nodes
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn three_members_forward_in_a_row_but_not_for_a_forgotten_one() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(5);
    let nodes = start_chain(&net, &lab, 5, &[]);
    let first = &nodes[0];
    let last = &nodes[4];
    wait_for_path(first, "n5", |path| path == "forwarded n2 n3 n4");
    use_every_direction(first, last);

    first.cli(&["node", "forget", "n5", "--yes"]);
    for name in ["n1", "n2", "n3", "n4"] {
        wait_for_path(last, name, str::is_empty);
    }
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_member_can_decline_to_forward() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(3);
    let mut nodes = start_chain(&net, &lab, 3, &[]);
    wait_for_path(&nodes[0], "n3", |path| path == "forwarded n2");
    let _middle = nodes.remove(1).stop().args(["--forward=false"]).start();
    wait_for_path(&nodes[0], "n3", str::is_empty);
    nodes[0].write("small", "still spreads");
    nodes[1].wait_for("small", "still spreads");
    let sync = nodes[0].try_cli(&["sync", "--timeout", "15s"]);
    assert!(!sync.status.success() && path_to(&nodes[0], "n3").is_empty());
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn nodes_with_only_ipv6_join_by_host_over_tcp_and_contact_nobody_else() {
    let lab = TestCluster::new();
    let net = TestNetwork::bare(2, false);
    let one = net.name(1);
    let two = net.name(2);
    sh(&format!(
        "ip -n {one} link add eth0 type veth peer name eth0 netns {two}"
    ));
    for (ns, own, other) in [(&one, 1, 2), (&two, 2, 1)] {
        // The routes let a packet to any outside address reach the counter.
        sh(&format!(
            "ip -n {ns} addr add fd00::{own}/64 dev eth0 nodad; ip -n {ns} link set eth0 up
             ip -n {ns} -6 route add default via fd00::{other}; ip -n {ns} route add default dev eth0
             ip netns exec {ns} nft 'table inet watch {{ chain out {{ type filter hook output priority 0;
                 oifname lo accept; meta l4proto {{ icmp, igmp, icmpv6 }} accept; ip6 daddr ff02::fb accept
                 ip6 daddr fd00::{other} meta l4proto tcp accept; ip6 daddr fd00::{other} drop; counter drop; }}; }}'"
        ));
    }
    let a = node_in(&net, &lab, 1).start();
    let token = a.cli(&["invite", "--token"]);
    let b = node_in(&net, &lab, 2).args(["--token", token.trim()]);
    let b = b.join("[fd00::1]:3838").start();
    wait_for_path(&a, "n2", |path| path == "tcp");
    use_every_direction(&a, &b);
    for ns in [one, two] {
        let rules = sh(&format!("ip netns exec {ns} nft list ruleset"));
        assert!(rules.contains("counter packets 0 "), "{rules}");
    }
}
