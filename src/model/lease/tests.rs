//! Checks every interleaving of two nodes, their messages, the voters' log and the clock.
//!
//! The model runs the real [`LeaseRegisters`], [`LeaseTenure`] and [`plan_acquisition`]. A command can be applied late,
//! twice or never, and the answer can be lost. The voters' log is one atomic step, because openraft provides atomicity.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::time::Duration;

use cellfs_base::id::{BranchId, LeaseId, NodeId, Oid};
use cellfs_base::stamp::Dot;
use stateright::{Checker, Model, Property};

use super::registers::{LeaseCommand, LeaseOutcome, LeaseRegisters, LeaseState, StoredAnswer};
use super::tenure::{AcquisitionStep, LeasePurpose, LeaseTenure, TenureDuty, plan_acquisition};
use super::{LEASE_TIME, OrderedHead};

const LEASE: LeaseId = LeaseId(NonZeroU64::MIN);
/// Two steps of the clock end a lease.
const TICK: Duration = Duration::from_secs(5);

/// A mistake that the properties must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlantedMistake {
    IgnoredFence,
    IgnoredRenewal,
    EarlyTakeover,
    RenewalFromAnswer,

    SkippedCatchUp,
}

/// The writes that a commit contains, as a set of bits. The number of a write is its sequence number.
type WriteSet = u8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ModelNode {
    tenure: LeaseTenure,
    writes: WriteSet,
    has_changes: bool,
    /// The command that awaits an answer, and when the node sent the command.
    awaited: Option<(LeaseCommand, Duration)>,
    answer: Option<LeaseOutcome>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ModelCell {
    registers: LeaseRegisters,
    index: u64,
    now: Duration,
    renewed_at: Duration,
    nodes: [ModelNode; 2],
    /// Every command that was ever sent, with how often it was applied.
    sent: Vec<(LeaseCommand, u8)>,
    write_count: u8,
    acknowledged: WriteSet,
    set_aside: WriteSet,
    has_forked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ModelStep {
    Tick,
    Apply(usize),
    Acquire(usize),
    Write(usize),
    Accept(usize),
    HandOver(usize),
    Receive(usize),
    GiveUp(usize),
    Crash(usize),
}

struct LeaseModel {
    commands_max: usize,
    mistake: Option<PlantedMistake>,
}

fn node_id(node: usize) -> NodeId {
    NodeId([u8::from(node > 0); 32])
}

fn head_of(node: usize, fence: u64, writes: WriteSet) -> OrderedHead {
    let branch = BranchId(fence);
    let seq = writes.into();
    let node = node_id(node);
    let dot = Dot { branch, seq };
    let id = Oid::from([0; 20]);
    OrderedHead { node, dot, id }
}

fn writes_of(state: &LeaseState) -> WriteSet {
    state
        .accepted
        .first()
        .map_or(0, |head| head.dot.seq.try_into().unwrap())
}

impl ModelCell {
    fn state(&self) -> &LeaseState {
        self.registers.state(LEASE).unwrap()
    }

    fn send(&mut self, node: usize, command: LeaseCommand) {
        if self.sent.iter().all(|sent| sent.0 != command) {
            self.sent.push((command.clone(), 0));
        }
        self.nodes[node].awaited = Some((command, self.now));
    }

    fn may_work(&self, node: usize) -> bool {
        self.nodes[node]
            .tenure
            .admits(LeasePurpose::Work, None, self.now)
    }
}

impl LeaseModel {
    fn has(&self, mistake: PlantedMistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn apply(&self, cell: &mut ModelCell, at: usize) {
        let sent = cell.sent[at].0.clone();
        let before = cell.state().clone();
        let mut command = sent.clone();
        match &mut command {
            LeaseCommand::Accept { leases, .. } if self.has(PlantedMistake::IgnoredFence) => {
                leases[0].1 = before.fence;
            }
            LeaseCommand::Take { renewal, .. } if self.has(PlantedMistake::IgnoredRenewal) => {
                *renewal = before.renewal;
            }
            _ => {}
        }

        let outcome = cell.registers.apply(cell.index + 1, command, |_| true);
        if *cell.state() != before {
            cell.index += 1;
            cell.renewed_at = cell.now;
        }
        cell.has_forked |= writes_of(&before) & !writes_of(cell.state()) != 0;
        cell.sent[at].1 += 1;
        for node in &mut cell.nodes {
            if node
                .awaited
                .as_ref()
                .is_some_and(|awaited| awaited.0 == sent)
            {
                node.answer = Some(outcome.clone());
            }
        }
    }

    fn acquire(&self, cell: &mut ModelCell, at: usize) -> Option<()> {
        let state = cell.state().clone();
        let node = &mut cell.nodes[at];
        let early = if self.has(PlantedMistake::EarlyTakeover) {
            TICK
        } else {
            Duration::ZERO
        };
        let age = cell.now - cell.renewed_at + early;

        match plan_acquisition(node_id(at), &state, age, node.has_changes) {
            AcquisitionStep::SetAside => {
                cell.set_aside |= node.writes & !writes_of(&state);
                node.writes = writes_of(&state);
                node.has_changes = false;
            }
            AcquisitionStep::Take => {
                let lease = LEASE;
                let node = node_id(at);
                let renewal = state.renewal;
                cell.send(
                    at,
                    LeaseCommand::Take {
                        lease,
                        node,
                        renewal,
                    },
                );
            }
            AcquisitionStep::Ask(_) => return None,
        }
        Some(())
    }

    fn receive(&self, cell: &mut ModelCell, at: usize) -> Option<()> {
        let node = &mut cell.nodes[at];
        let answer = node.answer.take()?;
        let (command, mut asked_at) = node.awaited.take()?;
        if self.has(PlantedMistake::RenewalFromAnswer) {
            asked_at = cell.now;
        }
        match (command, answer) {
            (LeaseCommand::Take { .. }, LeaseOutcome::Granted(state)) => {
                node.tenure.grant(state.fence, asked_at);
                if !self.has(PlantedMistake::SkippedCatchUp) {
                    node.writes |= writes_of(&state);
                }
                node.tenure.open(Duration::ZERO, Duration::ZERO);
            }
            (LeaseCommand::Accept { leases, commit, .. }, LeaseOutcome::Done) => {
                node.tenure.renew(leases[0].1, asked_at);
                let writes = commit.map_or(0, |commit| commit.0.dot.seq.try_into().unwrap());
                cell.acknowledged |= writes;
                node.has_changes &= node.writes != writes;
            }
            (LeaseCommand::Accept { leases, .. }, _) => node.tenure.lose(leases[0].1),
            _ => {}
        }
        Some(())
    }
}

impl Model for LeaseModel {
    type State = ModelCell;
    type Action = ModelStep;

    fn init_states(&self) -> Vec<ModelCell> {
        let mut registers = LeaseRegisters::default();
        registers.apply(1, LeaseCommand::Create(LEASE, Vec::new()), |_| true);
        vec![ModelCell {
            registers,
            index: 1,
            now: Duration::ZERO,
            renewed_at: Duration::ZERO,
            nodes: Default::default(),
            sent: Vec::new(),
            write_count: 0,
            acknowledged: 0,
            set_aside: 0,
            has_forked: false,
        }]
    }

    fn actions(&self, cell: &ModelCell, steps: &mut Vec<ModelStep>) {
        use ModelStep::{Accept, Acquire, Apply, Crash, GiveUp, HandOver, Receive, Tick, Write};
        steps.extend((cell.now < LEASE_TIME).then_some(Tick));
        steps.extend(
            (0..cell.sent.len())
                .filter(|at| cell.sent[*at].1 < 2)
                .map(Apply),
        );
        for (at, node) in cell.nodes.iter().enumerate() {
            // The nodes are alike, so it suffices that the first one begins.
            let may_send =
                node.awaited.is_none() && (at..self.commands_max).contains(&cell.sent.len());
            let is_holder = node.tenure.fence().is_some();
            let possible = [
                (may_send && !is_holder, Acquire(at)),
                (may_send && is_holder, Accept(at)),
                (may_send && is_holder && !node.has_changes, HandOver(at)),
                (cell.may_work(at) && cell.write_count < 2, Write(at)),
                (node.answer.is_some(), Receive(at)),
                (node.awaited.is_some(), GiveUp(at)),
                (is_holder, Crash(at)),
            ];
            steps.extend(
                possible
                    .into_iter()
                    .filter(|choice| choice.0)
                    .map(|choice| choice.1),
            );
        }
    }

    fn next_state(&self, cell: &ModelCell, step: ModelStep) -> Option<ModelCell> {
        let mut cell = cell.clone();
        match step {
            ModelStep::Tick => cell.now += TICK,
            ModelStep::Apply(at) => self.apply(&mut cell, at),
            ModelStep::Acquire(at) => self.acquire(&mut cell, at)?,
            ModelStep::Write(at) => {
                cell.nodes[at].writes |= 1 << cell.write_count;
                cell.nodes[at].has_changes = true;
                cell.write_count += 1;
            }
            ModelStep::Accept(at) => {
                let node = &cell.nodes[at];
                let answers = Vec::new();
                let fence = node.tenure.fence()?;
                let commit = node
                    .has_changes
                    .then(|| (head_of(at, fence, node.writes), Vec::new()));
                let leases = vec![(LEASE, fence)];
                cell.send(
                    at,
                    LeaseCommand::Accept {
                        leases,
                        commit,
                        answers,
                    },
                );
            }
            ModelStep::HandOver(at) => {
                let fence = cell.nodes[at].tenure.fence()?;
                cell.nodes[at].tenure.lose(fence);
                cell.send(
                    at,
                    LeaseCommand::HandOver((LEASE, fence), Some(node_id(1 - at))),
                );
            }
            ModelStep::Receive(at) => self.receive(&mut cell, at)?,
            ModelStep::GiveUp(at) => {
                cell.nodes[at].awaited = None;
                cell.nodes[at].answer = None;
            }
            ModelStep::Crash(at) => {
                let node = &mut cell.nodes[at];
                (node.tenure, node.awaited, node.answer) = Default::default();
            }
        }
        Some(cell)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        type Check = fn(&LeaseModel, &ModelCell) -> bool;
        let always: [(&str, Check); 5] = [
            ("one user", |_, cell| {
                !(cell.may_work(0) && cell.may_work(1))
            }),
            ("one chain", |_, cell| !cell.has_forked),
            ("no loss", |_, cell| {
                cell.acknowledged & !writes_of(cell.state()) == 0
            }),
            ("stays aside", |_, cell| {
                cell.set_aside & writes_of(cell.state()) == 0
            }),
            ("sees all", |_, cell| {
                (0..2)
                    .all(|at| !cell.may_work(at) || cell.acknowledged & !cell.nodes[at].writes == 0)
            }),
        ];
        let mut all = Vec::from_iter(always.map(|(name, check)| Property::always(name, check)));
        if self.mistake.is_none() {
            all.push(Property::sometimes("sets aside", |_, cell: &ModelCell| {
                cell.set_aside != 0
            }));
            all.push(Property::sometimes(
                "accepts both",
                |_, cell: &ModelCell| cell.acknowledged == 3,
            ));
        }
        all
    }
}

#[test]
fn leases_are_safe_in_every_interleaving() {
    let model = LeaseModel {
        commands_max: 3,
        mistake: None,
    };
    let checker = model.checker().spawn_dfs().join();
    checker.assert_properties();
    eprintln!("{} states", checker.unique_state_count());
}

#[test]
fn planted_mistakes_are_caught() {
    use PlantedMistake as M;
    for mistake in [
        M::IgnoredFence,
        M::IgnoredRenewal,
        M::EarlyTakeover,
        M::RenewalFromAnswer,
        M::SkippedCatchUp,
    ] {
        let model = LeaseModel {
            commands_max: 3,
            mistake: Some(mistake),
        };
        let checker = model.checker().finish_when(stateright::HasDiscoveries::Any);
        assert!(
            !checker.spawn_bfs().join().discoveries().is_empty(),
            "{mistake:?}"
        );
    }
}

#[test]
fn a_recalled_lease_serves_its_waiters_and_lock_holders_first() {
    let mut tenure = LeaseTenure::default();
    let now = Duration::from_secs(100);
    tenure.waiting = BTreeSet::from([4]);
    assert_eq!(tenure.next_duty(false, now), TenureDuty::Acquire);
    tenure.grant(7, now);
    tenure.open(Duration::ZERO, now);
    let now = now + Duration::from_millis(10);
    tenure.recall(now);
    assert!(tenure.admits(LeasePurpose::FirstLock, Some(4), now));
    assert!(!tenure.admits(LeasePurpose::Work, Some(5), now));
    assert!(matches!(
        tenure.next_duty(false, now),
        TenureDuty::Wait(Some(_))
    ));

    tenure.waiting = BTreeSet::new();
    tenure.locks = 1;
    assert!(tenure.admits(LeasePurpose::Work, None, now));
    assert!(!tenure.admits(LeasePurpose::FirstLock, None, now));
    assert!(tenure.admits(
        LeasePurpose::FirstLock,
        None,
        now + Duration::from_millis(200)
    ));
    assert_eq!(tenure.next_duty(false, now), TenureDuty::Wait(None));
    tenure.locks = 0;
    assert_eq!(tenure.next_duty(false, now), TenureDuty::HandOver(7));
}

#[test]
fn the_first_answer_stays_until_newer_ones_push_it_out() {
    let mut registers = LeaseRegisters::default();
    registers.apply(1, LeaseCommand::Create(LEASE, Vec::new()), |_| true);
    let mut store = |key: u8, text: String| {
        let answer = StoredAnswer {
            lease: LEASE,
            key: [key; 16],
            fingerprint: [0; 16],
            text,
        };
        let leases = vec![(LEASE, 1)];
        let answers = vec![answer];
        registers.apply(
            2,
            LeaseCommand::Accept {
                leases,
                commit: None,
                answers,
            },
            |_| true,
        );
        registers
            .answer(LEASE, [0; 16])
            .map(|answer| answer.text.clone())
    };
    assert_eq!(store(0, "first".into()).unwrap(), "first");
    assert_eq!(store(0, "second".into()).unwrap(), "first");
    assert_eq!(store(1, "x".repeat(8 << 20)), None);
}

#[test]
fn a_commit_that_no_majority_has_is_refused() {
    let mut registers = LeaseRegisters::default();
    registers.apply(1, LeaseCommand::Create(LEASE, Vec::new()), |_| true);
    let leases = vec![(LEASE, 1)];
    let commit = Some((head_of(0, 1, 1), vec![node_id(0)]));
    let command = LeaseCommand::Accept {
        leases,
        commit,
        answers: Vec::new(),
    };
    assert_eq!(
        registers.apply(2, command, |nodes| nodes.len() > 1),
        LeaseOutcome::TooFewCopies
    );
    assert!(registers.state(LEASE).unwrap().accepted.is_empty());
}
