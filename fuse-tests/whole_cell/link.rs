//! Slow links between the machines of a cell, and the check that a link did its work.
//!
//! `mesh.py` puts the benchmark's packet relay between each pair of namespaces. The namespaces have no
//! other route, so no packet of any protocol can avoid the link.

use std::io::{BufRead, BufReader, Write};
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use harness::net::TestNetwork;
use harness::whole_cell::steps::{StepResult, violate};
use serde::Deserialize;

/// 600 ms round trip, 5 Mbit/s, and 2 % loss in each direction.
pub(super) const LINK_B: LinkProfile = LinkProfile {
    name: "b",
    round_trip_ms: 600,
    loss_per_mille: 5..=40,
    has_outages: false,
};
/// 100 ms round trip and 20 Mbit/s, up and down for 10 s in turn.
pub(super) const LINK_C: LinkProfile = LinkProfile {
    name: "c",
    round_trip_ms: 100,
    loss_per_mille: 0..=0,
    has_outages: true,
};

/// The traffic that puts the bounds of link b's loss six or more standard deviations from the mean.
pub(super) const SAMPLE_BYTES: u64 = 4 << 20;

/// A link of `benches/wan/link.py`, and what the test expects to measure on that link.
#[derive(Debug)]
pub(super) struct LinkProfile {
    pub(super) name: &'static str,
    round_trip_ms: u64,
    loss_per_mille: RangeInclusive<u64>,
    has_outages: bool,
}

/// The link of one sequence.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkSetup {
    pub(super) profile: &'static LinkProfile,
    /// The seed for the choice of lost packets.
    pub(super) seed: u64,
    /// The bytes after which the first outage begins. A time would not place the outage reliably.
    pub(super) calm_bytes: u64,
}

/// The totals of all pairs of machines, in both directions.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct LinkTraffic {
    udp_bytes: u64,
    tcp_bytes: u64,
    /// The bytes that were lost at random, without those that met a full queue or an outage.
    lost_bytes: u64,
    /// How often an outage discarded packets.
    outage_drops: u64,
    /// The shortest time that a packet took in one direction.
    shortest_delay_ms: Option<u64>,
}

impl LinkTraffic {
    pub(super) fn delivered_bytes(&self) -> u64 {
        self.udp_bytes + self.tcp_bytes
    }

    /// Checks that the link carried, delayed and dropped packets as its profile says.
    pub(super) fn check(&self, profile: &LinkProfile) -> StepResult {
        let sent = self.delivered_bytes() + self.lost_bytes;
        let has_right_loss = || {
            let per_mille = (1000 * self.lost_bytes).div_ceil(sent);
            profile.loss_per_mille.contains(&per_mille)
        };
        let kind = if self.delivered_bytes() == 0 {
            "the link carries nothing"
        } else if self.shortest_delay_ms < Some(profile.round_trip_ms / 2) {
            "the link has too little delay"
        } else if sent >= SAMPLE_BYTES && !has_right_loss() {
            "the link has the wrong loss"
        } else if (self.outage_drops > 0) != profile.has_outages {
            "the link has the wrong outages"
        } else {
            return Ok(());
        };
        violate(kind, format!("{self:?} on {profile:?}"))
    }
}

/// The process that carries the packets. It exits when its input closes, so it ends with the test.
#[derive(Debug)]
pub(super) struct LinkRelay(Child);

impl LinkRelay {
    /// Connects the first `count` namespaces of a network without a bridge.
    pub(super) fn start(net: &TestNetwork, count: usize, setup: LinkSetup) -> Self {
        let top = Path::new(env!("CARGO_MANIFEST_DIR"));
        // The priority keeps the link's timing on a busy machine.
        let process = Command::new("nice")
            .args(["-n", "-10", "unshare", "--net", "python3", "-B"])
            .arg(top.join("fuse-tests/whole_cell/mesh.py"))
            .arg(setup.profile.name)
            .args([setup.seed, setup.calm_bytes].map(|number| number.to_string()))
            .args((1..=count).map(|machine| format!("{}={}", net.name(machine), net.ip(machine))))
            .env("PYTHONPATH", top.join("benches"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut relay = Self(process.expect("the relay starts"));
        // The first answer comes once all devices have their addresses.
        relay.read_traffic();
        relay
    }

    pub(super) fn read_traffic(&mut self) -> LinkTraffic {
        writeln!(self.0.stdin.as_mut().expect("piped")).expect("the relay runs");
        let mut output = BufReader::new(self.0.stdout.as_mut().expect("piped"));
        let mut line = String::new();
        output.read_line(&mut line).expect("the relay answers");
        serde_json::from_str(&line).expect("the relay reports its traffic")
    }
}

impl Drop for LinkRelay {
    fn drop(&mut self) {
        // `wait` closes the input first.
        let _ = self.0.wait();
    }
}
