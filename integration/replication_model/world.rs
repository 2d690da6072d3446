//! The simulator's event loop: a queue ordered by virtual time and insertion order, and a single
//! random generator.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;

use cellfs_base::id::{NodeId, Oid};
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_network::replicator::cover::OrphanedHeads;
use cellfs_network::replicator::exchange::HaveSet;
use cellfs_network::replicator::machine::{MembershipOracle, ReplicationEffect, ReplicationEvent};
use cellfs_volume::VolumeResult;
use testkit::SeededRng;

use super::author::{ACTION_KINDS, UserAction};
use super::check::SimLedger;
use super::disk::{SharedObjectPool, SimDisk, SimDiskImage};
use super::node::{SimGossipState, SimMachine, SimMembership, frontier};
use super::plan::{Ms, SimPlan, node_id, scrambled_rng};

/// Interval of replicator ticks. A silent fetch times out after 20 s; a rejected fetch fails
/// immediately.
const TICK: Ms = 50;
pub(super) const LOOK: Ms = 500;
/// Limit on commit attempts per machine. Detects nodes endlessly answering commits with commits.
const COMMITS_PER_MACHINE_MAX: usize = 300;

/// A message on the simulated network.
#[derive(Debug, Clone)]
pub(super) enum SimMessage {
    Announce {
        from: NodeId,
        head: HeadAnnouncement,
        pack: Option<Arc<Vec<u8>>>,
    },
    States(Arc<Vec<(NodeId, SimGossipState)>>),
    Ask {
        fetch: u64,
        asker: usize,
        /// The requester's start count. Fetch ids restart after a crash, so older requests are
        /// dropped.
        start: u64,
        want: Vec<Oid>,
        have: HaveSet,
    },
    Answer {
        fetch: u64,
        ids: Vec<Oid>,
        pack: Arc<Vec<u8>>,
    },
}

/// A scheduled event. Machines are identified by index, plus the start count for an event tied to a
/// single run.
#[derive(Debug)]
pub(super) enum SimEvent {
    Deliver {
        from: usize,
        to: usize,
        start: u64,
        message: SimMessage,
    },
    Commit(usize, u64),
    Flush(usize, u64),
    Tick(usize, u64),
    Look(usize, u64),
    Gossip(usize, u64),
    Sweep(usize, u64),
    Fetched(usize, u64, u64, bool),
    UpdateConnection(usize, usize),
    Act,
    Clone,
    Lie(usize),
    Forge,
    Partition(bool),
    Cut,
    Mend(usize, usize),
    Crash,
    Churn,
    Start(usize),
    Snapshot,
    Twin,
    Leave,
    Join,
    LearnDeparture(usize, NodeId),
    Heal,
}

type Queued = Reverse<(Ms, u64, UnorderedEvent)>;

/// Wraps a queued event so the event does not affect the ordering.
#[derive(Debug)]
struct UnorderedEvent(SimEvent);

impl PartialEq for UnorderedEvent {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for UnorderedEvent {}

impl PartialOrd for UnorderedEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for UnorderedEvent {
    fn cmp(&self, _: &Self) -> std::cmp::Ordering {
        std::cmp::Ordering::Equal
    }
}

/// Statistics of a run.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SimReport {
    pub(super) trace: u64,
    pub(super) steps: u64,
    pub(super) commits: u64,
    /// The number of operations for each of [`ACTION_KINDS`].
    pub(super) actions: [usize; ACTION_KINDS.len()],
    pub(super) crashes: u64,
    pub(super) frontier_max: usize,
    /// Time from the end of writing to convergence.
    pub(super) agreed_after: Ms,
}

/// The complete state of a simulation.
pub(super) struct SimWorld {
    pub(super) plan: SimPlan,
    pub(super) rng: SeededRng,
    pub(super) now: Ms,
    pub(super) nodes: Vec<SimMachine>,
    pub(super) ledger: SimLedger,
    pub(super) report: SimReport,
    pub(super) busy: bool,
    queue: BinaryHeap<Queued>,
    queued: u64,
    pub(super) pool: SharedObjectPool,
    pub(super) group: Vec<u8>,
    pub(super) cuts: BTreeSet<(usize, usize)>,
    /// Open connections, with the endpoints' start counts.
    pub(super) up: BTreeMap<(usize, usize), (u64, u64)>,
    ticking: BTreeSet<usize>,
    pub(super) snapshots: Vec<(usize, Ms, SimDiskImage, Option<UserAction>)>,
    /// Actions left uncommitted by a crash, by machine.
    pub(super) uncommitted: BTreeMap<usize, UserAction>,
    pub(super) ids: BTreeMap<NodeId, Vec<usize>>,
    members: Arc<BTreeSet<NodeId>>,
    trace: blake3::Hasher,
    /// The machine whose events and effects are printed.
    pub(super) watched: Option<usize>,
    /// The last token written.
    pub(super) token: u64,
}

impl SimWorld {
    pub(super) fn new(plan: SimPlan) -> Self {
        let count = plan.nodes + plan.leavers;
        let mut w = Self {
            rng: scrambled_rng(plan.seed ^ 0x00C0_FFEE),
            now: 0,
            nodes: Vec::new(),
            ledger: SimLedger::default(),
            report: SimReport::default(),
            busy: true,
            queue: BinaryHeap::new(),
            queued: 0,
            pool: SharedObjectPool::default(),
            group: Vec::new(),
            cuts: BTreeSet::new(),
            up: BTreeMap::new(),
            ticking: BTreeSet::new(),
            snapshots: Vec::new(),
            uncommitted: BTreeMap::new(),
            ids: BTreeMap::new(),
            members: Arc::new((0..count).map(node_id).collect()),
            trace: blake3::Hasher::new(),
            watched: None,
            token: 0,
            plan,
        };
        for n in 0..w.plan.nodes {
            let disk = SimDisk::new(w.pool.clone());
            let m = w.add(disk, node_id(n));
            // The last machines are the liars.
            w.nodes[m].liar = n >= w.plan.nodes - w.plan.liars;
            let at = w.rng.below(200);
            w.after(at, SimEvent::Start(m));
        }
        w.schedule_plan();
        w
    }

    /// Schedules the plan's initial events.
    fn schedule_plan(&mut self) {
        let p = self.plan.clone();
        self.after(300, SimEvent::Act);
        self.after(p.busy, SimEvent::Heal);
        for (every, what) in [
            (p.partition_every, SimEvent::Partition(true)),
            (p.cut_every, SimEvent::Cut),
            (p.crash_every, SimEvent::Crash),
            (p.clone_every, SimEvent::Clone),
        ] {
            if every > 0 {
                let at = self.rng.below(2 * every);
                self.after(at, what);
            }
        }
        if p.churn > 0 {
            self.after(5_000, SimEvent::Churn);
        }
        if p.rollback > 0 {
            self.after(p.busy / 4, SimEvent::Snapshot);
        }
        if p.forges && p.liars > 0 {
            self.after(p.busy * 3 / 4, SimEvent::Forge);
        }
        for _ in 0..p.twins {
            let at = self.rng.below(p.busy);
            self.after(at, SimEvent::Twin);
        }
        for _ in 0..p.leavers {
            let at = self.rng.between(p.busy / 3, p.busy);
            self.after(at, SimEvent::Leave);
            self.after(at + 3_000, SimEvent::Join);
        }
    }

    pub(super) fn add(&mut self, disk: SimDisk, id: NodeId) -> usize {
        let m = self.nodes.len();
        let skew = i64::try_from(self.rng.below(2 * self.plan.skew + 1)).expect("small");
        let skew = skew - i64::try_from(self.plan.skew).expect("small");
        let membership = SimMembership {
            me: id,
            members: self.members.clone(),
            gone: self.ledger.gone.clone(),
        };
        let node = SimMachine::new(Arc::new(disk), membership, format!("node {m}"), skew);
        self.nodes.push(node);
        self.group.push(0);
        self.ids.entry(id).or_default().push(m);
        m
    }

    pub(super) fn after(&mut self, pause: Ms, what: SimEvent) {
        self.queued += 1;
        let at = self.now + pause;
        self.queue
            .push(Reverse((at, self.queued, UnorderedEvent(what))));
    }

    pub(super) fn note(&mut self, what: &[u8], m: usize) {
        self.trace.update(&self.now.to_le_bytes());
        self.trace.update(&m.to_le_bytes());
        self.trace.update(what);
    }

    /// Prints an event or effect of the watched machine.
    fn watch(&self, m: usize, what: &dyn std::fmt::Debug) {
        if self.watched == Some(m) {
            println!("{} ms: {what:?}", self.now);
        }
    }

    /// Runs until time `end`. An error names the violated invariant.
    pub(super) fn run_until(&mut self, end: Ms) -> Result<(), String> {
        while let Some(Reverse((at, _, _))) = self.queue.peek()
            && *at <= end
        {
            let Some(Reverse((at, _, UnorderedEvent(what)))) = self.queue.pop() else {
                break;
            };
            self.now = at;
            self.report.steps += 1;
            self.step(what)?;
            if self.ledger.tries() > COMMITS_PER_MACHINE_MAX * self.nodes.len() {
                return Err("commits without an end".to_owned());
            }
        }
        self.now = end;
        let hash = *self.trace.finalize().as_bytes();
        let (first, _) = hash.split_at(8);
        self.report.trace = u64::from_le_bytes(first.try_into().expect("eight bytes"));
        Ok(())
    }

    fn runs(&self, m: usize, start: u64) -> bool {
        let n = &self.nodes[m];
        n.is_up() && n.starts == start
    }

    fn step(&mut self, what: SimEvent) -> Result<(), String> {
        match what {
            SimEvent::Deliver {
                from,
                to,
                start,
                message,
            } if self.reaches(from, to) && self.runs(to, start) => {
                return self.deliver(from, to, message);
            }
            SimEvent::Commit(m, start) if self.runs(m, start) => {
                self.note(b"commit", m);
                let done = self.nodes[m].commit(self.now);
                return self.apply_result(m, done);
            }
            SimEvent::Flush(m, start) if self.runs(m, start) => {
                self.nodes[m].flush_held(&mut self.rng);
                let next = self.rng.between(50, 1_000);
                self.after(next, SimEvent::Flush(m, start));
            }
            SimEvent::Tick(m, start) => {
                self.ticking.remove(&m);
                if self.runs(m, start) {
                    return self.dispatch(m, ReplicationEvent::Tick);
                }
            }
            SimEvent::Look(m, start) if self.runs(m, start) => {
                self.after(LOOK, SimEvent::Look(m, start));
                return self.look(m);
            }
            SimEvent::Gossip(m, start) if self.runs(m, start) => self.gossip(m, start),
            SimEvent::Sweep(m, start) if self.runs(m, start) => {
                self.after(self.plan.sweep_every, SimEvent::Sweep(m, start));
                return self.sweep(m);
            }
            SimEvent::Fetched(m, start, fetch, ok) if self.runs(m, start) => {
                return self.fetched(m, fetch, ok);
            }
            SimEvent::UpdateConnection(a, b) => return self.update_connection(a, b),
            SimEvent::Act => return self.act(),
            SimEvent::Clone if self.busy => {
                let next = self.rng.below(2 * self.plan.clone_every);
                self.after(next, SimEvent::Clone);
                if let Some(m) = self.some_honest() {
                    self.note(b"clone", m);
                    let done = self.nodes[m].publish_main(self.now);
                    return self.apply_result(m, done);
                }
            }
            SimEvent::Lie(m) if self.busy => {
                let next = self.rng.between(100, 1_500);
                self.after(next, SimEvent::Lie(m));
                return self.lie(m);
            }
            SimEvent::Forge => return self.forge(),
            SimEvent::Partition(on) if self.busy => self.partition(on),
            SimEvent::Cut if self.busy => self.cut(),
            SimEvent::Mend(a, b) => {
                self.cuts.remove(&(a, b));
                self.update_connection_later(a, b);
            }
            SimEvent::Crash if self.busy => {
                let next = self.rng.below(2 * self.plan.crash_every);
                self.after(next, SimEvent::Crash);
                if let Some(m) = self.some_honest() {
                    if self.rng.permille(500) {
                        let uses = self.rng.below(12);
                        self.nodes[m].disk.die_at(uses);
                    } else {
                        self.crash(m);
                    }
                }
            }
            SimEvent::Churn if self.busy => {
                let nodes = self.nodes.len() as u64;
                let a_minute = (nodes * self.plan.churn / 1000).max(1);
                self.after(60_000 / a_minute, SimEvent::Churn);
                if let Some(m) = self.some_honest() {
                    self.crash(m);
                }
            }
            SimEvent::Start(m) => return self.start(m),
            SimEvent::Snapshot if self.busy => {
                let next = self.rng.between(500, 5_000);
                self.after(next, SimEvent::Snapshot);
                if let Some(m) = self.some_honest() {
                    let n = &self.nodes[m];
                    let pending = n.run.as_ref().and_then(|r| r.pending.as_ref());
                    let limbo = pending.map(|p| p.act.clone());
                    self.snapshots.push((m, self.now, n.disk.image(), limbo));
                }
            }
            SimEvent::Twin if self.busy => self.twin(),
            SimEvent::Leave => self.leave(),
            SimEvent::Join => {
                let id = node_id(self.plan.nodes + self.ledger.joined);
                self.ledger.joined += 1;
                let m = self.add(SimDisk::new(self.pool.clone()), id);
                return self.start(m);
            }
            SimEvent::LearnDeparture(m, gone) => {
                self.nodes[m].membership.gone.insert(gone);
            }
            SimEvent::Heal => self.heal(),
            _ => {}
        }
        Ok(())
    }

    /// Picks a random honest, running machine.
    pub(super) fn some_honest(&mut self) -> Option<usize> {
        let fit = (0..self.nodes.len()).filter(|m| {
            let n = &self.nodes[*m];
            n.is_up() && !n.liar
        });
        let fit: Vec<usize> = fit.collect();
        self.rng.pick(&fit)
    }

    /// Feeds an event to a machine and executes the effects.
    pub(super) fn dispatch(&mut self, m: usize, event: ReplicationEvent) -> Result<(), String> {
        self.watch(m, &event);
        let effects = self.nodes[m].handle_event(event, self.now);
        self.execute_effects(m, effects)
    }

    /// Executes the effects of a node's action, or crashes the node if the disk failed.
    pub(super) fn apply_result(
        &mut self,
        m: usize,
        done: VolumeResult<Vec<ReplicationEffect>>,
    ) -> Result<(), String> {
        match done {
            Ok(effects) => self.execute_effects(m, effects),
            Err(_) if self.nodes[m].disk.is_dead() => {
                self.crash(m);
                Ok(())
            }
            Err(e) => Err(format!("machine {m} at {} ms: {e}", self.now)),
        }
    }

    pub(super) fn account(&mut self, m: usize) {
        for (dot, act) in std::mem::take(&mut self.nodes[m].tried) {
            self.note(&dot.branch.0.to_le_bytes(), m);
            let left = || self.uncommitted.get(&m).cloned().unwrap_or_default();
            let act = act.unwrap_or_else(left);
            self.ledger.tried(dot, m, act);
        }
    }

    fn execute_effects(&mut self, m: usize, effects: Vec<ReplicationEffect>) -> Result<(), String> {
        self.account(m);
        let mut queue: VecDeque<ReplicationEffect> = effects.into();
        while let Some(effect) = queue.pop_front() {
            self.watch(m, &effect);
            if self.nodes[m].liar {
                continue;
            }
            match effect {
                ReplicationEffect::Announce { head, pack } => {
                    if !self.nodes[m].disk.outlives_a_crash(&head.id) {
                        return Err(format!(
                            "machine {m} announced {} before it was durable",
                            head.id
                        ));
                    }
                    self.ledger.announced(&head)?;
                    self.flood(m, &head, pack.map(Arc::new));
                }
                ReplicationEffect::Gossip { heads, .. } => self.set_state(m, heads),
                ReplicationEffect::CancelFetch(_) => {
                    // A late response may still arrive, and must be harmless.
                    if self.rng.permille(500)
                        && let Some(run) = &mut self.nodes[m].run
                    {
                        run.fetches.clear();
                    }
                }
                ReplicationEffect::Fetch {
                    fetch, from, want, ..
                } => {
                    let now = self.now;
                    match self.nodes[m].unpack(want, now) {
                        Ok((rest, more)) => {
                            self.account(m);
                            queue.extend(more);
                            self.ask(m, fetch, from, rest);
                        }
                        Err(e) => return self.apply_result(m, Err(e)),
                    }
                }
                ReplicationEffect::Cover { heads, orphans, .. } => {
                    self.may_cover(m, &heads, orphans)?;
                    let now = self.now;
                    match self.nodes[m].cover(&heads, now) {
                        Ok(more) => {
                            self.account(m);
                            queue.extend(more);
                        }
                        Err(e) => return self.apply_result(m, Err(e)),
                    }
                }
            }
        }
        let n = &self.nodes[m];
        if let Some(run) = &n.run {
            // A visible local commit must survive a power loss.
            let own = run.view.heads.iter();
            let own = own.filter(|h| h.stamp.branch == run.counters.branch);
            if let Some(h) = own.clone().find(|h| !n.disk.outlives_a_crash(&h.id)) {
                return Err(format!("machine {m} shows {} before it is durable", h.id));
            }
            let heads = run.view.heads.len();
            self.report.frontier_max = self.report.frontier_max.max(heads);
            let behind = run.machine.behind(&super::node::volume());
            if behind > 4096 || run.fetches.len() > 64 {
                return Err(format!("machine {m}: a queue without a bound"));
            }
            if behind > 0 && self.ticking.insert(m) {
                let start = n.starts;
                self.after(TICK, SimEvent::Tick(m, start));
            }
        }
        Ok(())
    }

    /// Checks that a cover commit for non-members' heads covers no member's head. Ordinary merges
    /// are not published.
    fn may_cover(&self, m: usize, heads: &[Oid], orphans: OrphanedHeads) -> Result<(), String> {
        let n = &self.nodes[m];
        let mut shown = n.run.iter().flat_map(|r| r.view.heads.iter());
        let of_members = shown.find(|h| heads.contains(&h.id) && n.membership.is_member(h.node));
        match of_members.filter(|_| orphans == OrphanedHeads::OfFormerMembers) {
            Some(h) => Err(format!("machine {m} covers {}, a member's head", h.id)),
            None => Ok(()),
        }
    }

    fn ask(&mut self, m: usize, fetch: u64, from: NodeId, rest: Vec<HeadAnnouncement>) {
        let start = self.nodes[m].starts;
        if rest.is_empty() {
            return self.after(1, SimEvent::Fetched(m, start, fetch, true));
        }
        let peers = self.ids.get(&from).cloned().unwrap_or_default();
        let peers: Vec<usize> = peers
            .into_iter()
            .filter(|p| self.is_connected(m, *p))
            .collect();
        let lost = self.rng.permille(self.plan.loss / 4);
        let Some(to) = self.rng.pick(&peers).filter(|_| !lost) else {
            // The request is rejected or gets no response.
            if self.rng.permille(800) {
                self.after(100, SimEvent::Fetched(m, start, fetch, false));
            }
            return;
        };
        let Some(run) = &mut self.nodes[m].run else {
            return;
        };
        let have = HaveSet::new(run.view.heads.iter().map(|h| h.id), run.view.seen());
        self.question(m, to, fetch, rest, have);
    }

    fn question(
        &mut self,
        m: usize,
        to: usize,
        fetch: u64,
        rest: Vec<HeadAnnouncement>,
        have: HaveSet,
    ) {
        let message = SimMessage::Ask {
            fetch,
            asker: m,
            start: self.nodes[m].starts,
            want: rest.iter().map(|w| w.id).collect(),
            have: have.clone(),
        };
        if let Some(run) = &mut self.nodes[m].run {
            run.fetches.insert(fetch, (rest, have));
            self.send(m, to, message);
        }
    }

    fn fetched(&mut self, m: usize, fetch: u64, ok: bool) -> Result<(), String> {
        let shown = self.nodes[m].run.as_mut().map(|r| {
            r.fetches.remove(&fetch);
            frontier(&r.view)
        });
        let lies = std::mem::take(&mut self.nodes[m].lies);
        let event = ReplicationEvent::Fetched {
            fetch,
            shown,
            ok,
            refuted: lies,
        };
        self.dispatch(m, event)
    }

    fn look(&mut self, m: usize) -> Result<(), String> {
        let me = self.nodes[m].id();
        let Some(run) = &self.nodes[m].run else {
            return Ok(());
        };
        let shown = vec![frontier(&run.view)];
        let before = (0..self.nodes.len()).filter(|p| self.nodes[*p].id() < me);
        let place = before.filter(|p| self.is_connected(m, *p)).count();
        self.dispatch(m, ReplicationEvent::CheckHeads { shown, rank: place })
    }

    fn deliver(&mut self, from: usize, to: usize, message: SimMessage) -> Result<(), String> {
        match message {
            SimMessage::Announce { from, head, pack } => {
                self.note(head.id.as_slice(), to);
                if self.nodes[to].liar {
                    self.ledger.overheard(head, pack.as_deref());
                    return Ok(());
                }
                // A node ignores messages from the same node id.
                if from == self.nodes[to].id() {
                    return Ok(());
                }
                let pack = pack.map(|p| p.as_ref().clone());
                self.dispatch(to, ReplicationEvent::Announced { from, head, pack })
            }
            SimMessage::States(states) => self.learn(to, &states),
            SimMessage::Ask {
                fetch,
                asker,
                start,
                want,
                have,
            } => {
                self.note(b"ask", to);
                if self.nodes[asker].starts != start {
                    return Ok(());
                }
                let (ids, pack) = if self.nodes[to].liar {
                    match self.false_answer(to, &want, &have) {
                        Some(answer) => answer,
                        None => return Ok(()),
                    }
                } else {
                    self.nodes[to].answer(&want, &have)
                };
                let pack = Arc::new(pack);
                self.send(to, asker, SimMessage::Answer { fetch, ids, pack });
                Ok(())
            }
            SimMessage::Answer { fetch, ids, pack } => {
                self.note(b"answer", to);
                let run = self.nodes[to].run.as_mut();
                let Some((want, known)) = run.and_then(|r| r.fetches.remove(&fetch)) else {
                    return Ok(());
                };
                let now = self.now;
                match self.nodes[to].receive(&want, &ids, &pack, now) {
                    Ok((ok, effects)) => {
                        if let (false, Some(known)) = (ok, known.without_seen()) {
                            self.execute_effects(to, effects)?;
                            self.question(to, from, fetch, want, known);
                            return Ok(());
                        }
                        if !ok && !self.nodes[from].liar && !ids.is_empty() {
                            return Err(format!("machine {to} refused what {from} gave"));
                        }
                        self.execute_effects(to, effects)?;
                        self.fetched(to, fetch, ok)
                    }
                    Err(e) => self.apply_result(to, Err(e)),
                }
            }
        }
    }
}
