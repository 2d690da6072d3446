//! Starts, loads and kills the simulated nodes, in steps of virtual time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::EvalScenario;
use super::ledger::{EvalLedger, NEVER, NodeLifetime, TrackedNews, UPDATE_KEY};
use super::report::{EvalReport, NodeCost};
use crate::transport::{LinkConditions, MemoryNetwork};
use crate::{GossipMetrics, GossipNode, MemberLiveness};

const STEP: Duration = Duration::from_millis(10);
/// The time between the starts of the first nodes.
const START_GAP: Duration = Duration::from_millis(5);
/// The warm-up and the final quiet period, in heartbeat intervals.
const WARM_UP_HEARTBEATS: u32 = 10;
const QUIET_HEARTBEATS: u32 = 30;
const SEEDS: usize = 3;
const MESSAGE_BYTES: usize = 200;

/// A running node, and its counters when the measurement began.
struct SimulatedNode {
    node: Arc<GossipNode>,
    baseline: (GossipMetrics, Duration, Instant),
}

impl SimulatedNode {
    fn new(node: Arc<GossipNode>) -> Self {
        let baseline = (node.metrics(), node.busy_time(), Instant::now());
        Self { node, baseline }
    }

    fn cost(&self, number: usize) -> NodeCost {
        let (before, busy, since) = self.baseline;
        let now = self.node.metrics();
        NodeCost {
            node: number,
            seconds: since.elapsed().as_secs_f64(),
            sent_bytes: now.sent_bytes - before.sent_bytes,
            cpu_ms: (self.node.busy_time() - busy).as_secs_f64() * 1e3,
            first_payloads: now.first_payloads - before.first_payloads,
            duplicate_payloads: now.duplicate_payloads - before.duplicate_payloads,
            neighbors: now.neighbors,
        }
    }
}

/// What the nodes' tasks share with the scenario.
struct SimulatedGroup {
    started: Instant,
    ledger: EvalLedger,
    running: BTreeMap<usize, SimulatedNode>,
}

impl SimulatedGroup {
    fn now(&self) -> u32 {
        u32::try_from(self.started.elapsed().as_millis()).unwrap_or(NEVER)
    }
}

fn lock(group: &Mutex<SimulatedGroup>) -> MutexGuard<'_, SimulatedGroup> {
    group.lock().unwrap_or_else(PoisonError::into_inner)
}

struct ScenarioRun<'a> {
    scenario: &'a EvalScenario,
    network: MemoryNetwork,
    rng: fastrand::Rng,
    group: Arc<Mutex<SimulatedGroup>>,
    costs: Vec<NodeCost>,
}

pub(super) async fn run(scenario: &EvalScenario, mut progress: impl FnMut(f64)) -> EvalReport {
    let network = MemoryNetwork::new(scenario.seed);
    network.set_conditions(LinkConditions {
        delay: scenario.latency / 2,
        jitter: scenario.latency / 20,
        loss: scenario.loss,
        ..LinkConditions::default()
    });
    let started = Instant::now();
    let mut run = ScenarioRun {
        scenario,
        network,
        rng: fastrand::Rng::with_seed(!scenario.seed),
        group: Arc::new(Mutex::new(SimulatedGroup {
            started,
            ledger: EvalLedger::default(),
            running: BTreeMap::new(),
        })),
        costs: Vec::new(),
    };
    let heartbeat = scenario.config.heartbeat;
    let warm_up = heartbeat * WARM_UP_HEARTBEATS;
    let quiet = heartbeat * QUIET_HEARTBEATS;
    let starting = START_GAP.mul_f64(scenario.nodes as f64);
    let total = starting + warm_up + scenario.duration + quiet;
    let mut pause = async |pause: Duration| {
        sleep(pause).await;
        progress(started.elapsed().div_duration_f64(total).min(1.0));
    };
    for _ in 0..scenario.nodes {
        run.start_node();
        pause(START_GAP).await;
    }
    pause(warm_up).await;
    for simulated in lock(&run.group).running.values_mut() {
        *simulated = SimulatedNode::new(simulated.node.clone());
    }
    let mut at = Duration::ZERO;
    while at < scenario.duration {
        run.step(at).await;
        pause(STEP).await;
        at += STEP;
    }
    run.network.heal();
    for (number, simulated) in &lock(&run.group).running {
        run.costs.push(simulated.cost(*number));
    }
    pause(quiet).await;

    let group = lock(&run.group);
    let grace_ms = u32::try_from(quiet.as_millis()).unwrap_or(NEVER);
    let mut report = EvalReport::new(scenario, &group.ledger, grace_ms, run.costs);
    report.converged = has_converged(&group);
    report.trace = format!("{:016x}", run.network.trace());
    report
}

impl ScenarioRun<'_> {
    /// Does what is due in the step that begins `at` this time into the measured phase.
    async fn step(&mut self, at: Duration) {
        let scenario = self.scenario;
        let is_due = |time: Duration| (at..at + STEP).contains(&time);
        let has_passed = |per_second: f64, count: u32| {
            let before = (at.as_secs_f64() * per_second).floor();
            before + f64::from(count) < ((at + STEP).as_secs_f64() * per_second).floor()
        };
        if is_due(scenario.duration / 3) {
            let victims = (scenario.kill * scenario.nodes as f64).round();
            for _ in (0_u32..).take_while(|n| f64::from(*n) < victims) {
                self.kill_node();
            }
        }
        if is_due(scenario.duration / 2) {
            let group = lock(&self.group);
            let half = group.running.values().step_by(2);
            self.network.partition(half.map(|s| s.node.addr()));
        }
        if is_due(scenario.duration / 2 + scenario.partition) {
            self.network.heal();
        }

        let replacements = scenario.churn * scenario.nodes as f64 / 60.0;
        for _ in (0..).take_while(|n| has_passed(replacements, *n)) {
            self.kill_node();
            self.start_node();
        }
        if has_passed(scenario.rate, 0) {
            self.write_update();
            self.send_message().await;
        }
    }

    fn random_node(&mut self) -> Option<(usize, Arc<GossipNode>)> {
        let group = lock(&self.group);
        let index = self.rng.usize(..group.running.len().max(1));
        let (number, simulated) = group.running.iter().nth(index)?;
        Some((*number, simulated.node.clone()))
    }

    fn start_node(&mut self) {
        let seeds = (0..SEEDS).filter_map(|_| Some(self.random_node()?.1.addr()));
        let seeds: Vec<SocketAddr> = seeds.collect();
        let mut group = lock(&self.group);
        let number = group.ledger.nodes.len();
        let now = group.now();
        group.ledger.nodes.push(NodeLifetime {
            start: TrackedNews::new(number, now),
            ready_at: NEVER,
            death: None,
            updates: Vec::new(),
        });
        let builder = GossipNode::builder()
            .name(number.to_string())
            .transport(self.network.transport())
            .config(self.scenario.config)
            .reproducible(self.rng.u64(..), 1)
            .seeds(seeds);
        let group = self.group.clone();
        tokio::spawn(async move {
            let Ok(node) = builder.start().await else {
                return;
            };
            let events = node.events();
            {
                let mut group = lock(&group);
                group.ledger.nodes[number].ready_at = group.now();
                group
                    .running
                    .insert(number, SimulatedNode::new(node.into()));
            }
            while let Some(event) = events.next().await {
                let mut group = lock(&group);
                let now = group.now();
                group.ledger.record(number, &event, now);
            }
        });
    }

    fn kill_node(&mut self) {
        let Some((number, _)) = self.random_node() else {
            return;
        };
        let mut group = lock(&self.group);
        if group.running.len() > 1
            && let Some(simulated) = group.running.remove(&number)
        {
            self.costs.push(simulated.cost(number));
            group.ledger.nodes[number].death = Some(TrackedNews::new(number, group.now()));
        }
    }

    fn write_update(&mut self) {
        let Some((author, node)) = self.random_node() else {
            return;
        };
        let mut group = lock(&self.group);
        let number = group.ledger.updates.len();
        let now = group.now();
        group.ledger.updates.push(TrackedNews::new(author, now));
        group.ledger.nodes[author].updates.push(number);
        // The rate control may hold the update up, which then counts as part of its time.
        tokio::spawn(async move { node.state().set(UPDATE_KEY, &number.to_string()).await });
    }

    async fn send_message(&mut self) {
        let Some((author, node)) = self.random_node() else {
            return;
        };
        let number = {
            let mut group = lock(&self.group);
            let news = TrackedNews::new(author, group.now());
            group.ledger.messages.push(news);
            group.ledger.last_hops.push(0);
            group.ledger.messages.len() - 1
        };
        let mut body = (number as u64).to_le_bytes().to_vec();
        body.resize(MESSAGE_BYTES, 0);
        // A refused broadcast counts as missed by all.
        let _ = node.broadcast_raw("eval", body).await;
    }
}

/// Returns whether every running node lists exactly the running nodes as alive, with their states.
fn has_converged(group: &SimulatedGroup) -> bool {
    let nodes = || group.running.values().map(|simulated| &simulated.node);
    let mut truth: Vec<_> = nodes().filter_map(|n| n.member(n.name())).collect();
    truth.sort_by(|a, b| a.name.cmp(&b.name));
    nodes().all(|node| {
        let mut members = node.members();
        members.retain(|member| member.liveness == MemberLiveness::Alive);
        members == truth
    })
}
