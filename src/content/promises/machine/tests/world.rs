//! Simulates several nodes with disks in virtual time on a single thread. Models lost, late,
//! duplicated and reordered messages, one-way and two-way partitions, crashes, refetched copies and
//! forgotten nodes. After every event, approved drops must be covered by promises. After every
//! drop, enough copies must remain.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use cellfs_base::id::NodeId;
use testkit::SeededRng;

use crate::promises::machine::{CopyInput, CopyOutput, PeerAttempt, PromiseMachine, PromiseTable};

type PromiseSimFile = u8;

const SECOND: u64 = 1000;
/// Time allowed for settling after the faults stop.
const SETTLE_TIMEOUT: u64 = 400 * SECOND;

/// The parameters of a simulation.
#[derive(Debug, Clone, Default)]
pub(super) struct PromiseSimPlan {
    pub(super) nodes: usize,
    pub(super) files: u8,
    /// Initial number of copies per file.
    pub(super) holders: usize,
    pub(super) wanted: u32,
    /// Duration of the fault phase.
    pub(super) fault_duration: u64,
    /// One in `n` messages is lost or, for `twice`, duplicated. Zero disables the fault.
    pub(super) lost: u64,
    pub(super) twice: u64,
    /// One in `n` messages, checks, flushes and drops is slow.
    pub(super) late: u64,
    pub(super) cuts: u64,
    pub(super) crashes: u64,
    pub(super) fetches: u64,
    /// Number of nodes to forget, at most three.
    pub(super) forgotten: u64,
}

#[derive(Debug)]
enum PromiseSimEvent {
    /// A local input, discarded if the node has restarted since.
    LocalInput(usize, u64, CopyInput<PromiseSimFile>),
    /// A message from a peer, delivered even after a restart.
    Message {
        to: usize,
        from: usize,
        said: CopyInput<PromiseSimFile>,
    },
    /// The promises are durable, and the node executes the remaining outputs.
    Flushed {
        node: usize,
        run: u64,
        version: u64,
        promises: PromiseTable<PromiseSimFile>,
        rest: Vec<CopyOutput<PromiseSimFile>>,
    },
    /// An approved drop is executed.
    ExecuteDrop(usize, u64, PromiseSimFile),
    /// A node starts a drop attempt.
    TryDrop(usize, PromiseSimFile),
    Tick(usize, u64),
    Crash(usize),
    Start(usize),
    Cut(usize, usize),
    Link(usize, usize),
    Fetch(usize, PromiseSimFile),
    Forget(usize),
    /// A node learns of a member's removal.
    Learns(usize, usize),
    Calm,
}

/// An approved drop, not yet executed.
#[derive(Debug)]
struct ApprovedDrop {
    attempt: u64,
    /// The members known to the node at approval.
    members: BTreeSet<usize>,
}

struct PromiseSimNode {
    copies: PromiseMachine<PromiseSimFile>,
    is_up: bool,
    run: u64,
    /// The node's clock offset.
    ahead: u64,
    version: u64,
    disk: PromiseTable<PromiseSimFile>,
    disk_version: u64,
    holds: BTreeSet<PromiseSimFile>,
    wants: BTreeSet<PromiseSimFile>,
    knows_gone: BTreeSet<usize>,
    going: BTreeMap<PromiseSimFile, ApprovedDrop>,
}

/// Counters for checking the simulation's coverage.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct PromiseSimStats {
    pub(super) dropped: u64,
    pub(super) kept: u64,
    pub(super) promised: u64,
    pub(super) crashes_while_going: u64,
    pub(super) asked_beside_another: u64,
    pub(super) inquired: u64,
    /// Final number of copies per file.
    pub(super) left: Vec<usize>,
}

pub(super) struct PromiseSim {
    plan: PromiseSimPlan,
    pub(super) rng: SeededRng,
    now: u64,
    queue: BTreeMap<(u64, u64), PromiseSimEvent>,
    queued: u64,
    nodes: Vec<PromiseSimNode>,
    cut: BTreeSet<(usize, usize)>,
    forgotten: BTreeSet<usize>,
    is_calm: bool,
    pub(super) seen: PromiseSimStats,
    /// The event trace, if enabled.
    pub(super) trace: Option<String>,
}

fn id(node: usize) -> NodeId {
    NodeId([u8::try_from(node).unwrap() + 1; 32])
}

fn index(id: NodeId) -> usize {
    usize::from(id.0[0]) - 1
}

impl PromiseSim {
    pub(super) fn new(seed: u64, plan: PromiseSimPlan) -> Self {
        let mut w = Self {
            rng: SeededRng::new(seed),
            now: 0,
            queue: BTreeMap::new(),
            queued: 0,
            nodes: Vec::new(),
            cut: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            is_calm: false,
            seen: PromiseSimStats::default(),
            trace: None,
            plan,
        };
        for n in 0..w.plan.nodes {
            w.nodes.push(PromiseSimNode {
                copies: PromiseMachine::new(PromiseTable::new()),
                is_up: true,
                run: 0,
                ahead: w.rng.below(1000 * SECOND),
                version: 0,
                disk: PromiseTable::new(),
                disk_version: 0,
                holds: BTreeSet::new(),
                wants: BTreeSet::new(),
                knows_gone: BTreeSet::new(),
                going: BTreeMap::new(),
            });
            let at = w.rng.below(SECOND);
            w.at(at, PromiseSimEvent::Tick(n, 0));
        }
        for f in 0..w.plan.files {
            let mut all: Vec<usize> = (0..w.plan.nodes).collect();
            for _ in 0..w.plan.holders {
                let n = w.rng.below(all.len());
                let n = all.swap_remove(n);
                w.nodes[n].holds.insert(f);
                if w.plan.holders <= 2 || !w.rng.one_in(5) {
                    w.nodes[n].wants.insert(f);
                    let at = w.rng.below(40);
                    w.at(at, PromiseSimEvent::TryDrop(n, f));
                }
            }
        }
        w.plan_faults();
        let storm = w.plan.fault_duration;
        w.at(storm, PromiseSimEvent::Calm);
        w
    }

    fn plan_faults(&mut self) {
        let PromiseSimPlan {
            nodes,
            fault_duration: storm,
            cuts,
            crashes,
            fetches,
            forgotten,
            ..
        } = self.plan;
        for _ in 0..cuts {
            let a = self.rng.below(nodes);
            let b = self.rng.below(nodes);
            let at = self.rng.below(storm);
            let back = at + self.rng.below(storm);
            let both = self.rng.one_in(2);
            // Cut either every link of the node or a single link.
            let alone = self.rng.one_in(3);
            for other in (0..nodes).filter(|n| *n == b || alone) {
                for way in [(a, other), (other, a)]
                    .into_iter()
                    .take(1 + usize::from(both))
                {
                    self.at(at, PromiseSimEvent::Cut(way.0, way.1));
                    self.at(back, PromiseSimEvent::Link(way.0, way.1));
                }
            }
        }
        for _ in 0..crashes {
            let n = self.rng.below(nodes);
            let at = self.rng.below(storm);
            let back = at + self.rng.below(storm / 4);
            self.at(at, PromiseSimEvent::Crash(n));
            self.at(back, PromiseSimEvent::Start(n));
        }
        for _ in 0..fetches {
            let n = self.rng.below(nodes);
            let at = self.rng.below(storm);
            let f = u8::try_from(self.rng.below(u64::from(self.plan.files))).unwrap();
            self.at(at, PromiseSimEvent::Fetch(n, f));
        }
        for _ in 0..forgotten {
            let n = self.rng.below(nodes);
            let at = self.rng.below(storm);
            self.at(at, PromiseSimEvent::Forget(n));
        }
    }

    fn at(&mut self, at: u64, event: PromiseSimEvent) {
        self.queued += 1;
        self.queue.insert((at, self.queued), event);
    }

    /// Returns a random delay, usually short.
    fn random_delay(&mut self) -> u64 {
        if !self.is_calm && self.plan.late > 0 && self.rng.one_in(self.plan.late) {
            let long = self
                .rng
                .one_of(&[SECOND, 5 * SECOND, self.plan.fault_duration]);
            self.rng.below(long)
        } else {
            self.rng.below(40)
        }
    }

    fn inject_fault(&mut self, one_in: u64) -> bool {
        !self.is_calm && one_in > 0 && self.rng.one_in(one_in)
    }

    /// Runs until the simulation settles.
    pub(super) fn run(&mut self) -> Result<(), String> {
        while let Some(((at, _), event)) = self.queue.pop_first() {
            self.now = at;
            if let Some(trace) = &mut self.trace {
                writeln!(trace, "{at:>6} {event:?}").unwrap();
            }
            self.handle_event(event)?;
            self.check_invariants()?;
            if self.is_calm && self.is_quiet() {
                for f in 0..self.plan.files {
                    let left = self.members().filter(|n| n.holds.contains(&f)).count();
                    self.seen.left.push(left);
                }
                return Ok(());
            }
            if at > self.plan.fault_duration + SETTLE_TIMEOUT {
                break;
            }
        }

        let on = |n: &PromiseSimNode| (0..self.plan.files).any(|f| n.copies.has_attempt(&f));
        let who: Vec<_> = self
            .members()
            .map(|n| (on(n), n.copies.promises()))
            .collect();
        Err(format!("it does not get quiet: {who:?}"))
    }

    fn members(&self) -> impl Iterator<Item = &PromiseSimNode> {
        let all = self.nodes.iter().enumerate();
        all.filter(|(n, _)| !self.forgotten.contains(n))
            .map(|(_, node)| node)
    }

    /// Returns whether no attempt, promise or permitted drop remains.
    fn is_quiet(&self) -> bool {
        let is_idle = |n: &PromiseSimNode| {
            let mut files = 0..self.plan.files;
            let is_on = files.any(|f| n.copies.has_attempt(&f));
            n.is_up && !is_on && n.copies.promises().is_empty() && n.going.is_empty()
        };
        let is_settled = |f: PromiseSimFile| {
            let holders = || self.members().filter(|n| n.holds.contains(&f));
            let is_wish = holders().any(|n| n.wants.contains(&f));
            !is_wish || holders().count() <= self.plan.wanted as usize
        };
        self.members().all(is_idle) && (0..self.plan.files).all(is_settled)
    }

    /// Returns whether a node holds the file and a durable promise for the given attempt.
    fn keeps_for(&self, node: usize, file: PromiseSimFile, who: usize, attempt: u64) -> bool {
        let n = &self.nodes[node];
        let has = |p: &PromiseTable<PromiseSimFile>| {
            p.get(&file).and_then(|to| to.get(&id(who))) == Some(&attempt)
        };
        n.holds.contains(&file) && has(&n.disk) && (!n.is_up || has(n.copies.promises()))
    }

    /// Checks the invariants after an event.
    fn check_invariants(&self) -> Result<(), String> {
        for (who, n) in self.nodes.iter().enumerate() {
            for f in n.copies.promises().keys() {
                if n.is_up && n.copies.has_attempt(f) {
                    return Err(format!("node {who} has an attempt on what it promised"));
                }
            }
            if self.forgotten.contains(&who) {
                continue;
            }
            for (f, going) in &n.going {
                let others = going.members.iter().filter(|o| **o != who);
                let keep = others.filter(|o| self.keeps_for(**o, *f, who, going.attempt));
                let keep = keep.count();
                if keep < self.plan.wanted as usize {
                    return Err(format!("node {who} may let go, and only {keep} keep it"));
                }
            }
        }
        Ok(())
    }

    /// Drops a copy and checks the remaining count.
    fn drop_copy(&mut self, node: usize, file: PromiseSimFile) -> Result<u64, String> {
        let going = self.nodes[node].going.remove(&file);
        let going = going.expect("it may");
        let others = going.members.iter().filter(|o| **o != node);
        let left = others
            .filter(|o| self.nodes[**o].holds.contains(&file))
            .count();
        if left < self.plan.wanted as usize && !self.forgotten.contains(&node) {
            return Err(format!("node {node} lets go, and {left} are left"));
        }
        if self.nodes[node].holds.remove(&file) {
            self.seen.dropped += 1;
        }
        Ok(going.attempt)
    }

    fn handle_event(&mut self, event: PromiseSimEvent) -> Result<(), String> {
        match event {
            PromiseSimEvent::LocalInput(node, run, input) => {
                if self.nodes[node].is_up && self.nodes[node].run == run {
                    self.dispatch(node, input);
                }
            }
            PromiseSimEvent::Message { to, from, said } => {
                let n = &self.nodes[to];
                if n.is_up && !n.knows_gone.contains(&from) && !self.cut.contains(&(from, to)) {
                    self.dispatch(to, said);
                }
            }
            PromiseSimEvent::Flushed {
                node,
                run,
                version,
                promises,
                rest,
            } => {
                let n = &mut self.nodes[node];
                if n.is_up && n.run == run {
                    if version > n.disk_version {
                        n.disk = promises;
                        n.disk_version = version;
                    }
                    self.execute(node, rest);
                }
            }
            PromiseSimEvent::ExecuteDrop(node, run, file) => {
                if self.nodes[node].run == run && self.nodes[node].is_up {
                    let attempt = if self.inject_fault(8) {
                        let going = self.nodes[node].going.remove(&file);
                        going.expect("it may").attempt
                    } else {
                        self.drop_copy(node, file)?
                    };
                    self.dispatch(node, CopyInput::Done { file, attempt });
                    self.schedule_retry(node, file);
                }
            }
            PromiseSimEvent::TryDrop(node, file) => self.try_drop(node, file),
            PromiseSimEvent::Tick(node, run) => {
                if self.nodes[node].run == run && self.nodes[node].is_up {
                    self.dispatch(node, CopyInput::Tick);
                    let next = self.now + SECOND + self.rng.below(SECOND);
                    self.at(next, PromiseSimEvent::Tick(node, run));
                }
            }
            PromiseSimEvent::Crash(node) => self.crash(node)?,
            PromiseSimEvent::Start(node) => self.start(node),
            PromiseSimEvent::Cut(a, b) => {
                if !self.is_calm && a != b {
                    self.cut.insert((a, b));
                }
            }
            PromiseSimEvent::Link(a, b) => {
                self.cut.remove(&(a, b));
            }
            PromiseSimEvent::Fetch(node, file) => {
                if !self.is_calm && self.members().any(|n| n.holds.contains(&file)) {
                    self.nodes[node].holds.insert(file);
                    if self.rng.one_in(2) {
                        self.nodes[node].wants.insert(file);
                        self.schedule_retry(node, file);
                    }
                }
            }
            PromiseSimEvent::Forget(node) => {
                let is_enough = self.is_calm || self.forgotten.len() > 2;
                if !is_enough && self.forgotten.insert(node) {
                    for n in 0..self.plan.nodes {
                        let at = self.now + self.random_delay();
                        self.at(at, PromiseSimEvent::Learns(n, node));
                    }
                }
            }
            PromiseSimEvent::Learns(node, gone) => self.learns(node, gone),
            PromiseSimEvent::Calm => self.stop_faults(),
        }
        Ok(())
    }

    fn dispatch(&mut self, node: usize, input: CopyInput<PromiseSimFile>) {
        if let CopyInput::Asked(PeerAttempt {
            peer,
            file,
            attempt,
        }) = &input
        {
            let to = self.nodes[node].copies.promises().get(file);
            let old = to.and_then(|to| to.get(peer));
            self.seen.asked_beside_another += u64::from(old.is_some_and(|old| old != attempt));
        }
        let now = self.now + self.nodes[node].ahead;
        let out = self.nodes[node].copies.handle(input, now);
        self.execute(node, out);
    }

    fn execute(&mut self, node: usize, outputs: Vec<CopyOutput<PromiseSimFile>>) {
        let run = self.nodes[node].run;
        let peer_is = id(node);
        let mut outputs = outputs.into_iter();
        while let Some(output) = outputs.next() {
            match output {
                CopyOutput::Ask(PeerAttempt {
                    peer,
                    file,
                    attempt,
                }) => {
                    self.send(
                        node,
                        peer,
                        CopyInput::Asked(PeerAttempt {
                            peer: peer_is,
                            file,
                            attempt,
                        }),
                    );
                    if self.inject_fault(2) {
                        let at = self.now + 5 * SECOND;
                        let input = CopyInput::Answered(
                            PeerAttempt {
                                peer,
                                file,
                                attempt,
                            },
                            false,
                        );
                        self.at(at, PromiseSimEvent::LocalInput(node, run, input));
                    }
                }
                CopyOutput::Check(PeerAttempt {
                    peer,
                    file,
                    attempt,
                }) => {
                    // A check observes the state at its start.
                    let sound = self.nodes[node].holds.contains(&file);
                    let input = CopyInput::Checked(
                        PeerAttempt {
                            peer,
                            file,
                            attempt,
                        },
                        sound,
                    );
                    let at = self.now + self.random_delay();
                    self.at(at, PromiseSimEvent::LocalInput(node, run, input));
                }
                CopyOutput::Persist => {
                    self.nodes[node].version += 1;
                    let at = self.now + self.random_delay();
                    self.may_crash_before(node, at);
                    let n = &self.nodes[node];
                    let event = PromiseSimEvent::Flushed {
                        node,
                        run,
                        version: n.version,
                        promises: n.copies.promises().clone(),
                        rest: outputs.collect(),
                    };
                    self.at(at, event);
                    return;
                }
                CopyOutput::Answer(
                    PeerAttempt {
                        peer,
                        file,
                        attempt,
                    },
                    promised,
                ) => {
                    self.seen.promised += u64::from(promised);
                    if promised && self.plan.forgotten > 0 && self.inject_fault(20) {
                        let at = self.now + self.rng.below(SECOND / 4);
                        self.at(at, PromiseSimEvent::Forget(node));
                    }
                    self.send(
                        node,
                        peer,
                        CopyInput::Answered(
                            PeerAttempt {
                                peer: peer_is,
                                file,
                                attempt,
                            },
                            promised,
                        ),
                    );
                }
                CopyOutput::Proceed { file, attempt } => {
                    let gone = &self.nodes[node].knows_gone;
                    let members = (0..self.plan.nodes).filter(|n| !gone.contains(n)).collect();
                    let going = ApprovedDrop { attempt, members };
                    self.nodes[node].going.insert(file, going);
                    let takes = if self.rng.one_in(3) {
                        0
                    } else {
                        self.random_delay()
                    };
                    // Sometimes delay the drop beyond any plausible promise timeout.
                    let is_slow = self.plan.late > 0 && self.inject_fault(20);
                    let takes = takes + u64::from(is_slow) * self.rng.below(120 * SECOND);
                    self.may_crash_before(node, self.now + takes);
                    self.at(
                        self.now + takes,
                        PromiseSimEvent::ExecuteDrop(node, run, file),
                    );
                }
                CopyOutput::Release(PeerAttempt {
                    peer,
                    file,
                    attempt,
                }) => self.send(
                    node,
                    peer,
                    CopyInput::Released(PeerAttempt {
                        peer: peer_is,
                        file,
                        attempt,
                    }),
                ),
                CopyOutput::Inquire(PeerAttempt {
                    peer,
                    file,
                    attempt,
                }) => {
                    self.seen.inquired += 1;
                    self.send(
                        node,
                        peer,
                        CopyInput::Inquired(PeerAttempt {
                            peer: peer_is,
                            file,
                            attempt,
                        }),
                    );
                }
                CopyOutput::ReportAttempt(
                    PeerAttempt {
                        peer,
                        file,
                        attempt,
                    },
                    on,
                ) => self.send(
                    node,
                    peer,
                    CopyInput::AttemptStatus(
                        PeerAttempt {
                            peer: peer_is,
                            file,
                            attempt,
                        },
                        on,
                    ),
                ),
                CopyOutput::Kept { file, .. } => {
                    self.seen.kept += 1;
                    self.schedule_retry(node, file);
                }
            }
        }
    }

    /// Sometimes schedules a crash within a critical window.
    fn may_crash_before(&mut self, node: usize, at: u64) {
        if self.plan.crashes > 0 && self.inject_fault(8) {
            let at = self.now + self.rng.below(at + 1 - self.now);
            self.at(at, PromiseSimEvent::Crash(node));
            let back = at + self.rng.below(3 * SECOND);
            self.at(back, PromiseSimEvent::Start(node));
        }
    }

    fn send(&mut self, from: usize, to: NodeId, said: CopyInput<PromiseSimFile>) {
        let to = index(to);
        let times = 1 + u64::from(self.inject_fault(self.plan.twice));
        for _ in 0..times {
            if !self.cut.contains(&(from, to)) && !self.inject_fault(self.plan.lost) {
                let at = self.now + 1 + self.random_delay();
                let said = said.clone();
                self.at(at, PromiseSimEvent::Message { to, from, said });
            }
        }
    }

    fn try_drop(&mut self, node: usize, file: PromiseSimFile) {
        let n = &self.nodes[node];
        let may = n.is_up && n.holds.contains(&file) && n.wants.contains(&file);
        if !may || (n.copies.has_attempt(&file) && !self.rng.one_in(4)) {
            return;
        }

        let mut peers: Vec<NodeId> = (0..self.plan.nodes)
            .filter(|o| !n.knows_gone.contains(o))
            .map(id)
            .collect();
        if self.rng.one_in(2) {
            peers.extend_from_within(..);
        } else {
            peers.retain(|p| *p != id(node));
        }

        let input = CopyInput::StartDrop {
            file,
            attempt: self.rng.below(u64::MAX),
            wanted: if self.plan.wanted == 1 && self.rng.one_in(2) {
                0
            } else {
                self.plan.wanted
            },
            peers,
            until: self.now + n.ahead + SECOND / 2 + self.rng.below(8 * SECOND),
        };
        self.dispatch(node, input);
    }

    fn schedule_retry(&mut self, node: usize, file: PromiseSimFile) {
        let at = self.now + self.rng.below(6 * SECOND);
        self.at(at, PromiseSimEvent::TryDrop(node, file));
    }

    fn crash(&mut self, node: usize) -> Result<(), String> {
        if self.is_calm || !self.nodes[node].is_up {
            return Ok(());
        }
        let going: Vec<PromiseSimFile> = self.nodes[node].going.keys().copied().collect();
        for f in going {
            self.seen.crashes_while_going += 1;
            // The drop completed just before the crash, without a release.
            if self.rng.one_in(2) {
                self.drop_copy(node, f)?;
            }
        }
        let n = &mut self.nodes[node];
        n.going.clear();
        n.is_up = false;
        n.run += 1;
        Ok(())
    }

    fn start(&mut self, node: usize) {
        let ahead = self.rng.below(1000 * SECOND);
        let n = &mut self.nodes[node];
        if n.is_up {
            return;
        }
        n.is_up = true;
        n.ahead = ahead;
        n.copies = PromiseMachine::new(n.disk.clone());
        n.version = n.disk_version;
        let run = n.run;
        let wants: Vec<PromiseSimFile> = n.wants.iter().copied().collect();
        let gone: Vec<usize> = n.knows_gone.iter().copied().collect();
        for o in gone {
            self.dispatch(node, CopyInput::Gone(id(o)));
        }
        self.at(self.now, PromiseSimEvent::Tick(node, run));
        for f in wants {
            self.schedule_retry(node, f);
        }
    }

    fn learns(&mut self, node: usize, gone: usize) {
        if node != gone && self.nodes[node].knows_gone.insert(gone) && self.nodes[node].is_up {
            self.dispatch(node, CopyInput::Gone(id(gone)));
        }
    }

    /// Stops the faults, restarts the nodes and delivers pending membership changes.
    fn stop_faults(&mut self) {
        self.is_calm = true;
        self.cut.clear();
        let forgotten: Vec<usize> = self.forgotten.iter().copied().collect();
        for n in 0..self.plan.nodes {
            if self.forgotten.contains(&n) {
                self.nodes[n].is_up = false;
                self.nodes[n].run += 1;
                continue;
            }
            self.start(n);
            for gone in &forgotten {
                self.learns(n, *gone);
            }
            let wants: Vec<PromiseSimFile> = self.nodes[n].wants.iter().copied().collect();
            for f in wants {
                self.schedule_retry(n, f);
            }
        }
    }
}
