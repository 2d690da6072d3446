//! Turns the ledger of a run into figures, and prints them for a terminal.

use std::fmt;

use serde::Serialize;

use super::EvalScenario;
use super::ledger::{EvalLedger, NEVER, TrackedNews};

const CHART_WIDTH: u64 = 40;
const CHART_PERCENTILES: [usize; 6] = [10, 25, 50, 75, 90, 100];

/// A distribution of times, in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct DurationSpread {
    /// The number of times.
    pub count: usize,
    /// The median.
    pub p50: u32,
    /// The 99th percentile.
    pub p99: u32,
    /// The longest time.
    pub max: u32,
    /// The percentiles 0 to 100. Empty without times.
    #[serde(skip)]
    pub(super) percentiles: Vec<u32>,
}

impl DurationSpread {
    fn new(mut times: Vec<u32>) -> Self {
        times.sort_unstable();
        let at = |percent: usize| times.get((times.len() * percent).div_ceil(100).max(1) - 1);
        Self {
            count: times.len(),
            p50: at(50).copied().unwrap_or(0),
            p99: at(99).copied().unwrap_or(0),
            max: at(100).copied().unwrap_or(0),
            percentiles: (0..=100).filter_map(at).copied().collect(),
        }
    }
}

/// What one node did in the measured phase.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct NodeCost {
    pub(super) node: usize,
    pub(super) seconds: f64,
    pub(super) sent_bytes: u64,
    pub(super) cpu_ms: f64,
    pub(super) first_payloads: u64,
    pub(super) duplicate_payloads: u64,
    pub(super) neighbors: usize,
}

/// The result of a run. A node counts as live for a piece of news if it had joined before, and was
/// still running 30 heartbeats later. The author must be live too.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct EvalReport {
    /// The scenario in words.
    pub scenario: String,
    /// From a node's start until all live nodes know the node.
    pub discovery_ms: DurationSpread,
    /// From a state update until all live nodes have the update.
    pub update_ms: DurationSpread,
    /// From a broadcast until all live nodes have the broadcast.
    pub message_ms: DurationSpread,
    /// From a node's death until all live nodes report the node as lost.
    pub failure_ms: DurationSpread,
    /// The deliveries of broadcasts to live nodes that were due.
    pub deliveries: u64,
    /// The deliveries that never happened.
    pub missed_deliveries: u64,
    /// Broadcasts that an application received twice.
    pub repeated_deliveries: u64,
    /// Updates, starts and deaths that a live node never heard of.
    pub missed_changes: u64,
    /// The part of the due deliveries that happened.
    pub reliability: f64,
    /// The relative message redundancy: surplus payloads for each needed payload.
    pub redundancy: f64,
    /// The mean over all broadcasts of the longest path, in links.
    pub last_hop_mean: f64,
    /// The longest path of any broadcast.
    pub last_hop_max: u32,
    /// Reports of a lost member that was running. A long partition causes these.
    pub false_failures: u64,
    /// Whether all running nodes agree on members and states at the end.
    pub converged: bool,
    /// The bytes of frames that a node sends in a second, on average.
    pub bytes_per_second: f64,
    /// The part of one core that a node's protocol uses, on average. Real time, so it varies.
    pub cpu_percent: f64,
    /// The mean number of neighbours.
    pub neighbors: f64,
    /// A hash of every frame and its time.
    pub trace: String,
    nodes: Vec<NodeCost>,
}

/// How far one kind of news spread.
#[derive(Default)]
struct NewsCoverage {
    times: Vec<u32>,
    due: u64,
    missed: u64,
}

impl NewsCoverage {
    /// Adds news. `is_due` can excuse a live node.
    fn add(
        &mut self,
        ledger: &EvalLedger,
        news: &TrackedNews,
        until: u32,
        is_due: impl Fn(usize) -> bool,
    ) {
        let mut slowest = None;
        for (number, life) in ledger.nodes.iter().enumerate() {
            let is_live = life.ready_at <= news.at && life.killed_at() > until;
            if is_live && number != news.author && is_due(number) {
                self.due += 1;
                match news.heard_by(number) {
                    NEVER => self.missed += 1,
                    at => slowest = slowest.max(Some(at - news.at)),
                }
            }
        }
        self.times.extend(slowest);
    }
}

impl EvalReport {
    pub(super) fn new(
        scenario: &EvalScenario,
        ledger: &EvalLedger,
        grace_ms: u32,
        mut nodes: Vec<NodeCost>,
    ) -> Self {
        let cover = |all: &mut dyn Iterator<Item = &TrackedNews>| {
            let mut coverage = NewsCoverage::default();
            for news in all.filter(|n| ledger.nodes[n.author].killed_at() > n.at + grace_ms) {
                coverage.add(ledger, news, news.at + grace_ms, |_| true);
            }
            coverage
        };
        let starts = cover(&mut ledger.nodes.iter().map(|life| &life.start));
        let updates = cover(&mut ledger.updates.iter());
        let messages = cover(&mut ledger.messages.iter());
        let mut deaths = NewsCoverage::default();
        for life in &ledger.nodes {
            if let Some(death) = &life.death {
                let has_known = |node| life.start.heard_by(node) != NEVER;
                deaths.add(ledger, death, death.at + grace_ms, has_known);
            }
        }
        nodes.sort_by_key(|cost| cost.node);
        let sum = |field: fn(&NodeCost) -> f64| nodes.iter().map(field).sum::<f64>();
        let ratio = |part: f64, whole: f64| if whole > 0.0 { part / whole } else { 0.0 };
        let seconds = sum(|cost| cost.seconds);
        let hops = ledger.last_hops.iter().map(|hops| f64::from(*hops));
        Self {
            scenario: describe(scenario),
            deliveries: messages.due,
            missed_deliveries: messages.missed,
            repeated_deliveries: ledger.repeated_messages,
            missed_changes: starts.missed + updates.missed + deaths.missed,
            reliability: 1.0 - ratio(messages.missed as f64, messages.due as f64),
            discovery_ms: DurationSpread::new(starts.times),
            update_ms: DurationSpread::new(updates.times),
            message_ms: DurationSpread::new(messages.times),
            failure_ms: DurationSpread::new(deaths.times),
            redundancy: ratio(
                sum(|cost| cost.duplicate_payloads as f64),
                sum(|cost| cost.first_payloads as f64),
            ),
            last_hop_mean: ratio(hops.sum(), ledger.last_hops.len() as f64),
            last_hop_max: ledger.last_hops.iter().copied().max().unwrap_or(0),
            false_failures: ledger.false_failures,
            converged: false,
            bytes_per_second: ratio(sum(|cost| cost.sent_bytes as f64), seconds),
            cpu_percent: ratio(sum(|cost| cost.cpu_ms), seconds) / 10.0,
            neighbors: ratio(sum(|cost| cost.neighbors as f64), nodes.len() as f64),
            trace: String::new(),
            nodes,
        }
    }

    /// Returns the distributions that have any times, each with its title.
    pub(super) fn spreads(&self) -> impl Iterator<Item = (&'static str, &DurationSpread)> {
        let all = [
            ("discovery", &self.discovery_ms),
            ("update", &self.update_ms),
            ("broadcast", &self.message_ms),
            ("failure", &self.failure_ms),
        ];
        all.into_iter().filter(|(_, spread)| spread.count > 0)
    }

    /// Returns the remaining figures, each with its title.
    pub(super) fn figures(&self) -> [(&'static str, String); 8] {
        let missed = self.missed_deliveries;
        let due = self.deliveries;
        let twice = self.repeated_deliveries;
        let percent = 100.0 * self.reliability;
        let bytes = self.bytes_per_second;
        let cpu = self.cpu_percent;
        let neighbors = self.neighbors;
        let state = if self.converged {
            "converged"
        } else {
            "NOT converged"
        };
        let reliability =
            format!("{percent:.3} % ({missed} of {due} deliveries missed, {twice} repeated)");
        let hops_mean = self.last_hop_mean;
        let hops_max = self.last_hop_max;
        let hops = format!("{hops_mean:.1} on average, at most {hops_max}");
        let state = format!("{state} ({} changes missed)", self.missed_changes);
        let sent = format!("{bytes:.0} bytes/s to {neighbors:.1} neighbours");
        [
            ("reliability", reliability),
            ("redundancy", format!("{:.3}", self.redundancy)),
            ("last delivery hop", hops),
            ("false failures", self.false_failures.to_string()),
            ("state", state),
            ("sent by each node", sent),
            ("CPU of each node", format!("{cpu:.4} % of a core")),
            ("trace", self.trace.clone()),
        ]
    }
}

fn describe(scenario: &EvalScenario) -> String {
    let nodes = scenario.nodes;
    let duration = scenario.duration;
    let latency = scenario.latency;
    let mut parts = vec![format!(
        "{nodes} nodes for {duration:?}, round trip {latency:?}"
    )];
    let shares = [
        (scenario.loss, "loss"),
        (scenario.kill, "killed"),
        (scenario.churn, "churn a minute"),
    ];
    let shares = shares.into_iter().filter(|(share, _)| *share > 0.0);
    parts.extend(shares.map(|(share, what)| format!("{} % {what}", (share * 1e4).round() / 1e2)));
    let partition = scenario.partition;
    parts.extend((!partition.is_zero()).then(|| format!("partition of {partition:?}")));
    parts.push(format!("seed {}", scenario.seed));
    parts.join(", ")
}

impl fmt::Display for EvalReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n", self.scenario)?;
        writeln!(f, "known to all (ms)      p50     p99     max   count")?;
        for (title, s) in self.spreads() {
            let p50 = s.p50;
            let p99 = s.p99;
            let max = s.max;
            let count = s.count;
            writeln!(f, "{title:<18}{p50:>8}{p99:>8}{max:>8}{count:>8}")?;
        }

        let has_updates = self.update_ms.count > 0;
        if let Some((title, spread)) = self.spreads().find(|s| !has_updates || s.0 == "update") {
            writeln!(f, "\n{title} known to all, by percentile")?;
            for percent in CHART_PERCENTILES {
                let ms = spread.percentiles[percent];
                let length = u64::from(ms) * CHART_WIDTH / u64::from(spread.max.max(1));
                let bar: String = (0..length).map(|_| '#').collect();
                writeln!(f, "{percent:>4} % {bar} {ms} ms")?;
            }
        }
        for (title, value) in self.figures() {
            write!(f, "\n{title:<19}{value}")?;
        }
        Ok(())
    }
}
