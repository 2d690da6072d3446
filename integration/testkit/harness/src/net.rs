//! Bridged network namespaces and partitions.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use super::cleanup::OrphanGuard;
use super::shell::shell_command;
use super::{RunningNode, StartingNode, TestCluster, TestNodeBuilder, run};

/// Runs a script that needs no directory, such as commands of `ip` and `nft`.
#[track_caller]
pub fn sh(script: &str) -> String {
    run(&mut shell_command(script))
}

/// A set of namespaces. Namespace I has an interface `eth0` with address `10.79.N.I/24`.
#[derive(Debug)]
pub struct TestNetwork {
    prefix: String,
    number: u8,
    count: usize,
    bridged: bool,
    _guard: OrphanGuard,
}

fn numbered() -> (String, u8) {
    // Process ids repeat, and containers can share `/run/netns`.
    let random = getrandom::u32().expect("randomness");
    let number = u8::try_from(random % 250 + 1).expect("small");
    (format!("cf{random:08x}"), number)
}

impl TestNetwork {
    /// Creates namespaces connected by a bridge in a separate namespace.
    pub fn bridge(count: usize) -> Self {
        let net = Self::bare(count, true);
        let p = &net.prefix;
        sh(&format!(
            "ip netns add {p}b
             ip -n {p}b link add br0 type bridge
             ip -n {p}b link set br0 up"
        ));
        for i in 1..=count {
            sh(&format!(
                "ip -n {p}b link add p{i} type veth peer name eth0 netns {p}i{i}
                 ip -n {p}b link set p{i} master br0
                 ip -n {p}b link set p{i} up"
            ));
            net.address(i);
        }
        net
    }

    /// Creates unconnected namespaces, to be attached to a bridge or the user-space switch.
    pub fn bare(count: usize, bridged: bool) -> Self {
        let (prefix, number) = numbered();
        let mut names: Vec<_> = (1..=count).map(|i| format!("{prefix}i{i}")).collect();
        names.extend(bridged.then(|| format!("{prefix}b")));
        let guard = OrphanGuard::spawn("for name; do ip netns del $name; done", &names);
        for i in 1..=count {
            sh(&format!(
                "ip netns add {prefix}i{i}; ip -n {prefix}i{i} link set lo up"
            ));
        }
        Self {
            prefix,
            number,
            count,
            bridged,
            _guard: guard,
        }
    }

    /// Assigns the address of `eth0` in namespace `i`.
    pub fn address(&self, i: usize) {
        let ns = self.name(i);
        let ip = self.ip(i);
        sh(&format!(
            "ip -n {ns} addr add {ip}/24 dev eth0; ip -n {ns} link set eth0 up"
        ));
    }

    pub fn name(&self, i: usize) -> String {
        format!("{}i{i}", self.prefix)
    }

    pub fn ip(&self, i: usize) -> String {
        format!("10.79.{}.{i}", self.number)
    }

    /// Returns the command prefix for entering network namespace `i`. Mounts stay shared.
    pub fn nsenter_prefix(&self, i: usize) -> [OsString; 2] {
        let path = Path::new("/run/netns").join(self.name(i));
        ["nsenter".into(), format!("--net={}", path.display()).into()]
    }

    /// Returns a builder for a node in namespace `i`.
    pub fn node(&self, lab: &TestCluster, i: usize) -> TestNodeBuilder {
        lab.node(&format!("n{i}"))
            .listen(&format!("{}:3838", self.ip(i)))
            .under(self.nsenter_prefix(i))
    }

    /// Drops packets from `other` to `me` unless `hears(me, other)`.
    pub fn allow_only(&self, hears: impl Fn(usize, usize) -> bool) {
        // All new cuts come first. Otherwise news could cross a healed link, and then one that is about to be cut.
        self.drop_packets(&hears, "");
        self.drop_packets(&hears, "flush table inet cut;");
    }

    /// Adds the rules of [`Self::allow_only`] in each namespace, after the commands `first`.
    fn drop_packets(&self, hears: &impl Fn(usize, usize) -> bool, first: &str) {
        for i in 1..=self.count {
            let ns = self.name(i);
            let dropped: Vec<String> = (1..=self.count)
                .filter(|o| *o != i && !hears(i, *o))
                .map(|o| self.ip(o))
                .collect();
            let mut script = format!(
                "ip netns exec {ns} nft 'add table inet cut; {first} \
                 add chain inet cut in {{ type filter hook input priority 0; }}"
            );
            if !dropped.is_empty() {
                let set = dropped.join(", ");
                script.push_str(&format!(
                    "; add rule inet cut in ip saddr {{ {set} }} counter drop"
                ));
            }
            script.push('\'');
            sh(&script);
        }
    }

    /// Removes every partition.
    pub fn heal(&self) {
        for i in 1..=self.count {
            sh(&format!("ip netns exec {} nft flush ruleset", self.name(i)));
        }
    }
}

impl Drop for TestNetwork {
    fn drop(&mut self) {
        let all = (1..=self.count).map(|i| self.name(i));
        let bridge = self.bridged.then(|| format!("{}b", self.prefix));
        for ns in all.chain(bridge) {
            let _ = Command::new("ip").args(["netns", "del", &ns]).output();
        }
    }
}

/// Starts a cell with a node in every namespace.
pub fn cell(net: &TestNetwork, lab: &TestCluster) -> Vec<RunningNode> {
    cell_with(net, lab, &[])
}

/// Like [`cell`], with extra command-line arguments.
pub fn cell_with(net: &TestNetwork, lab: &TestCluster, args: &[&str]) -> Vec<RunningNode> {
    let first = net.node(lab, 1).args(args.iter().copied()).start();
    let ticket = first.invite(net.count);
    let mut nodes = vec![first];
    let joining: Vec<_> = (2..=net.count)
        .map(|i| net.node(lab, i).args(args.iter().copied()))
        .map(|setup| setup.join(&ticket).spawn())
        .collect();
    nodes.extend(joining.into_iter().map(StartingNode::ready));
    nodes
}
