//! Runs a group of real nodes on the memory transport, in virtual time, and measures the group.
//!
//! The nodes start within a short time and warm up. Random members then write updates and send
//! broadcasts, while the faults of the [`EvalScenario`] happen. A quiet period follows, after which
//! all member tables must agree. The same scenario gives the same report, apart from the CPU time.

mod html;
mod ledger;
mod report;
mod run;

use std::time::Duration;

pub use self::report::{DurationSpread, EvalReport};
use crate::GossipConfig;

/// The most nodes in one run. Each node keeps a record of every other node.
pub const EVAL_NODES_MAX: usize = 5_000;
/// The most updates, and the most broadcasts, times the number of nodes.
const DELIVERIES_MAX: f64 = 50e6;

/// What to simulate.
#[derive(Debug, Clone, PartialEq)]
pub struct EvalScenario {
    /// The size of the group.
    pub nodes: usize,
    /// The round-trip time between any two nodes. Each frame's delay varies by 10 %.
    pub latency: Duration,
    /// The probability that a frame is lost.
    pub loss: f64,
    /// The part of the group that is killed at once, after a third of the duration.
    pub kill: f64,
    /// How long the group is cut in halves, from the middle of the duration.
    pub partition: Duration,
    /// The part of the group that is killed and replaced in each minute.
    pub churn: f64,
    /// The length of the measured phase.
    pub duration: Duration,
    /// The updates in a second, and also the broadcasts in a second, of the whole group.
    pub rate: f64,
    /// The seed of all random choices.
    pub seed: u64,
    /// The nodes' timers.
    pub config: GossipConfig,
}

impl Default for EvalScenario {
    fn default() -> Self {
        Self {
            nodes: 64,
            latency: Duration::from_millis(1),
            loss: 0.0,
            kill: 0.0,
            partition: Duration::ZERO,
            churn: 0.0,
            duration: Duration::from_secs(60),
            rate: 2.0,
            seed: 1,
            config: GossipConfig::lan(),
        }
    }
}

impl EvalScenario {
    /// Runs the scenario on a runtime of its own. Calls `progress` with the part that is done.
    ///
    /// # Errors
    /// Says which value of the scenario is out of range.
    pub fn run(&self, progress: impl FnMut(f64)) -> Result<EvalReport, String> {
        self.check()?;
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        Ok(runtime.block_on(run::run(self, progress)))
    }

    /// Checks that all values are in range.
    ///
    /// # Errors
    /// Says which value is not.
    pub fn check(&self) -> Result<(), String> {
        self.config.check().map_err(|error| error.to_string())?;
        let nodes = self.nodes as f64;
        let seconds = self.duration.as_secs_f64();
        let all_nodes = nodes * (1.0 + self.churn * seconds / 60.0);
        let problem = if !(2..=EVAL_NODES_MAX).contains(&self.nodes) {
            "the number of nodes must lie between 2 and 5,000"
        } else if !(1.0..=86_400.0).contains(&seconds) {
            "the duration must lie between 1 s and 1 day"
        } else if self.latency > Duration::from_secs(10) {
            "the latency must be at most 10 s"
        } else if self.partition > self.duration / 2 {
            "a partition must last at most half of the duration"
        } else if ![self.loss, self.kill]
            .iter()
            .all(|p| (0.0..1.0).contains(p))
        {
            "loss and kill must be at least 0 % and below 100 %"
        } else if !(self.churn >= 0.0 && all_nodes <= 2.0 * EVAL_NODES_MAX as f64) {
            "churn may start at most 10,000 nodes in all"
        } else if !((0.0..=100.0).contains(&self.rate)
            && self.rate * seconds * all_nodes <= DELIVERIES_MAX)
        {
            "the rate must lie between 0 and 100, with at most 50 million deliveries in all"
        } else {
            return Ok(());
        };
        Err(problem.to_owned())
    }
}
