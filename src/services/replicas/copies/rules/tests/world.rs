//! A simulated cell that runs the real planner, claim logs, absence timers and promise machines.
//!
//! A run has three phases. In the first, nodes die, return, fill up, lie and drain, and the network
//! splits, while the layout changes on any node. In the second, the faults end and the cell must
//! settle. In the third, a node vanishes for less than `heal-after`, and nothing may move.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cellfs_base::id::NodeId;

use super::{content_key, share_node};
use crate::copies::promises::machine::{CopyInput, CopyOutput, PeerAttempt, PromiseMachine};
use crate::copies::rules::claims::{ClaimLog, ClaimMap, CopyClaim, KeepStance, MemberClaims};
use crate::copies::rules::layout::{CellLayout, LayoutNode, StorageRole};
use crate::copies::rules::plan::{LocalCopy, PlacementAction, PlacementPass};
use crate::copies::rules::{AbsenceTimer, NodeCondition, PlacedContent, mix, slot_of};

const FILES: u64 = 6;
const ROUND_MS: u64 = 10_000;
const HEAL_AFTER_MS: u64 = 6 * ROUND_MS;
const MONTH_MS: u64 = 30 * 86_400_000;

/// A deliberate mistake that the checks must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlacementMutant {
    TrustsClaims,
    OnePromiseLess,
    PromisesUnread,
    HealsAtOnce,
    NeverHeals,
    IgnoresReserve,
    HidesDeclines,
    KeepsSurplus,
    IgnoresZones,
    IgnoresDrain,
}

/// The replicated values of one node's weight, zone and drain, each with its version.
type LayoutRegisters = [(u64, u64); 3];

struct PlacementSimNode {
    base: LayoutNode,
    is_up: bool,
    is_dead: bool,
    /// Nodes talk only within a side of the network.
    side: u64,
    /// Claims to hold every file.
    lies: bool,
    clock_offset_ms: u64,
    /// The files that fit above the reserve. Every file has length 1.
    capacity: u64,
    disk: BTreeSet<u64>,
    arriving: BTreeSet<u64>,
    settings: Vec<LayoutRegisters>,
    layout: Arc<CellLayout>,
    log: ClaimLog,
    others: Vec<MemberClaims>,
    absences: AbsenceTimer,
    promises: PromiseMachine<u64>,
}

struct PlacementWorld {
    rng: u64,
    now: u64,
    mutant: Option<PlacementMutant>,
    copies: u8,
    nodes: Vec<PlacementSimNode>,
    /// Inputs of promise machines on their way, with sender and receiver.
    messages: Vec<(usize, usize, CopyInput<u64>)>,
    is_stormy: bool,
    /// The downloads started and the copies dropped.
    moves: u64,
}

type SimResult = Result<(), String>;

pub(super) fn simulate(seed: u64, mutant: Option<PlacementMutant>) -> SimResult {
    let mut world = PlacementWorld::new(seed, mutant);
    for _ in 0..40 {
        world.inject_fault();
        world.run_round()?;
    }
    world.end_faults();
    for _ in 0..45 {
        world.run_round()?;
    }
    world.check_settled()?;
    let before = world.moves;
    let victim = world.pick_node();
    for round in 0..8 {
        world.nodes[victim].side = u64::from(round * ROUND_MS < HEAL_AFTER_MS);
        world.run_round()?;
    }
    if world.moves == before {
        Ok(())
    } else {
        Err("a short absence moved data".to_owned())
    }
}

impl PlacementWorld {
    fn new(seed: u64, mutant: Option<PlacementMutant>) -> Self {
        let mut world = Self {
            rng: mix(seed),
            now: 0,
            mutant,
            copies: 0,
            nodes: Vec::new(),
            messages: Vec::new(),
            is_stormy: true,
            moves: 0,
        };
        world.copies = 2 + u8::from(world.below(2) == 0);
        let count = 5 + world.index(2);
        for _ in 0..count {
            let mut base = share_node(world.below(u64::MAX), 1);
            base.role = match world.below(12) {
                0 => StorageRole::All,
                1 => StorageRole::Voluntary,
                _ => StorageRole::Share,
            };
            let node = PlacementSimNode {
                base,
                is_up: true,
                is_dead: false,
                side: 0,
                lies: false,
                clock_offset_ms: world.below(3) * 3_600_000,
                capacity: FILES,
                disk: BTreeSet::new(),
                arriving: BTreeSet::new(),
                settings: vec![[(0, 1), (0, 0), (0, 0)]; count],
                layout: Arc::default(),
                log: ClaimLog::new(world.below(u64::MAX)),
                others: (0..count).map(|_| MemberClaims::default()).collect(),
                absences: AbsenceTimer::default(),
                promises: PromiseMachine::new(BTreeMap::new()),
            };
            world.nodes.push(node);
        }

        // A file starts on its writer, or on all nodes as in a cell that had no number so far.
        for file in 0..FILES {
            let writer = world.pick_node();
            let is_everywhere = world.below(2) == 0;
            for (at, node) in world.nodes.iter_mut().enumerate() {
                node.disk
                    .extend((at == writer || is_everywhere).then_some(file));
            }
        }
        world
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.rng = mix(self.rng);
        self.rng % limit
    }

    fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).unwrap()
    }

    fn pick_node(&mut self) -> usize {
        self.index(self.nodes.len())
    }

    fn is(&self, mutant: PlacementMutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let from = &self.nodes[from];
        let to = &self.nodes[to];
        from.is_up && to.is_up && from.side == to.side
    }

    fn position(&self, id: NodeId) -> usize {
        self.nodes
            .iter()
            .position(|node| node.base.id == id)
            .unwrap()
    }

    fn inject_fault(&mut self) {
        let at = self.pick_node();
        let other = self.pick_node();
        match self.below(16) {
            0 | 1 => self.nodes[at].is_up = false,
            2..=4 if !self.nodes[at].is_up => self.restart(at),
            5 => (0..self.nodes.len()).for_each(|at| self.nodes[at].side = self.below(2)),
            6 => self.nodes.iter_mut().for_each(|node| node.side = 0),
            7..=10 if self.nodes[at].is_up => {
                let field = self.index(3);
                let value = self.below([4, 4, 2][field]) + u64::from(field == 0);
                let clock = self.now + self.nodes[at].clock_offset_ms;
                let register = &mut self.nodes[at].settings[other][field];
                *register = (clock.max(register.0 + 1), value);
            }
            11 => self.nodes[at].capacity = self.below(FILES + 1),
            12 => self.nodes[at].lies ^= true,
            13 if self.below(4) == 0 => self.now += MONTH_MS,
            14 => {
                // No rule protects the only copy of a file that has not spread yet.
                let is_elsewhere = |file| {
                    self.nodes
                        .iter()
                        .enumerate()
                        .any(|(n, other)| n != at && other.disk.contains(file))
                };
                let dead = self.nodes.iter().filter(|node| node.is_dead).count();
                if dead < 2 && self.nodes[at].disk.iter().all(is_elsewhere) {
                    self.kill(at);
                }
            }
            _ => {}
        }
    }

    /// Destroys a node with its disk, unless a drop relies on it: that loss would look like a bad drop.
    fn kill(&mut self, at: usize) {
        let is_relied_on = !self.nodes[at].promises.promises().is_empty();
        if !is_relied_on {
            let node = &mut self.nodes[at];
            node.is_up = false;
            node.is_dead = true;
            node.disk.clear();
        }
    }

    fn restart(&mut self, at: usize) {
        let run = self.below(u64::MAX);
        let node = &mut self.nodes[at];
        node.is_up = !node.is_dead;
        node.arriving.clear();
        node.log = ClaimLog::new(run);
        node.others.fill_with(MemberClaims::default);
        node.absences = AbsenceTimer::default();
        node.promises = PromiseMachine::new(node.promises.promises().clone());
    }

    fn end_faults(&mut self) {
        self.is_stormy = false;
        for at in 0..self.nodes.len() {
            if !self.nodes[at].is_up {
                self.restart(at);
            }
            self.nodes[at].side = 0;
            self.nodes[at].lies = false;
            // Only `cellfs node forget` ends the promises made to a dead node.
            let dead: Vec<_> = self
                .nodes
                .iter()
                .filter(|node| node.is_dead)
                .map(|node| node.base.id)
                .collect();
            for id in dead {
                self.nodes[at]
                    .promises
                    .handle(CopyInput::Gone(id), self.now);
            }
        }
    }

    fn run_round(&mut self) -> SimResult {
        self.now += ROUND_MS;
        for at in 0..self.nodes.len() {
            if self.nodes[at].is_up {
                self.gossip(at);
                self.finish_downloads(at);
                self.run_pass(at)?;
                self.feed(at, CopyInput::Tick)?;
            }
        }
        // In a storm, some messages stay for later rounds, and some are lost.
        while !(self.messages.is_empty() || self.is_stormy && self.below(30) == 0) {
            let next = self.index(self.messages.len());
            let (from, to, input) = self.messages.swap_remove(next);
            if self.reaches(from, to) && !(self.is_stormy && self.below(20) == 0) {
                self.feed(to, input)?;
            }
        }
        Ok(())
    }

    fn gossip(&mut self, at: usize) {
        for other in 0..self.nodes.len() {
            if other == at || !self.reaches(at, other) || self.is_stormy && self.below(3) == 0 {
                continue;
            }
            let theirs = self.nodes[other].settings.clone();
            let page = self.nodes[other]
                .log
                .page_after(self.nodes[at].others[other].cursor());
            let node = &mut self.nodes[at];
            node.others[other].apply(page);
            for (ours, theirs) in node
                .settings
                .iter_mut()
                .flatten()
                .zip(theirs.iter().flatten())
            {
                *ours = (*ours).max(*theirs);
            }
        }
    }

    fn finish_downloads(&mut self, at: usize) {
        for file in self.nodes[at].arriving.clone() {
            let has_source = (0..self.nodes.len())
                .any(|other| self.reaches(at, other) && self.nodes[other].disk.contains(&file));
            if has_source && self.below(3) > 0 {
                self.nodes[at].arriving.remove(&file);
                self.nodes[at].disk.insert(file);
            }
        }
    }

    /// Returns the nodes as the settings of one node describe them.
    fn layout_nodes(&self, at: usize) -> Vec<LayoutNode> {
        let describe =
            |(node, [weight, zone, drain]): (&PlacementSimNode, &LayoutRegisters)| LayoutNode {
                weight: weight.1,
                zone: (zone.1 > 0).then(|| zone.1.to_string()),
                is_draining: drain.1 == 1,
                ..node.base.clone()
            };
        self.nodes
            .iter()
            .zip(&self.nodes[at].settings)
            .map(describe)
            .collect()
    }

    fn observe(&mut self, at: usize) -> (Arc<CellLayout>, Vec<NodeCondition>) {
        let mut nodes = self.layout_nodes(at);
        for node in &mut nodes {
            node.zone
                .take_if(|_| self.is(PlacementMutant::IgnoresZones));
            node.is_draining &= !self.is(PlacementMutant::IgnoresDrain);
        }
        if self.nodes[at].layout.nodes() != nodes {
            self.nodes[at].layout = Arc::new(CellLayout::new(nodes));
        }

        let heal_after = match self.mutant {
            Some(PlacementMutant::HealsAtOnce) => 0,
            Some(PlacementMutant::NeverHeals) => u64::MAX,
            _ => HEAL_AFTER_MS,
        };
        let count = self.nodes.len();
        let condition = |other: usize| {
            let is_connected = self.reaches(at, other);
            let id = self.nodes[other].base.id;
            let is_full = self.nodes[other].disk.len() as u64 > self.nodes[other].capacity;
            let absence = self.nodes[at].absences.observe(id, is_connected, self.now);
            NodeCondition {
                is_connected,
                is_lost: absence.is_some_and(|ms| ms >= heal_after),
                is_full: is_full && !self.is(PlacementMutant::IgnoresReserve),
                is_excluded: false,
            }
        };
        let conditions = (0..count).map(condition).collect();
        (self.nodes[at].layout.clone(), conditions)
    }

    fn run_pass(&mut self, at: usize) -> SimResult {
        let (layout, conditions) = self.observe(at);
        let node = &self.nodes[at];
        let known: Vec<_> = node.others.iter().map(MemberClaims::current).collect();
        let room = node
            .capacity
            .saturating_sub((node.disk.len() + node.arriving.len()) as u64);
        let keeps_all = node.base.role == StorageRole::All && !layout.nodes()[at].is_draining;
        let mut pass = PlacementPass {
            layout: &layout,
            conditions: &conditions,
            own: at,
            promises_min: 1,
            room: if self.is(PlacementMutant::IgnoresReserve) {
                FILES
            } else {
                room
            },
            declined_bytes: 0,
        };
        let mut published = ClaimMap::new();
        for file in 0..FILES {
            let key = content_key(file);
            let node = &self.nodes[at];
            let claim = |known: &Option<Arc<ClaimMap>>| {
                known.as_ref().and_then(|claims| claims.get(&key).copied())
            };
            let mut claims: Vec<CopyClaim> = known
                .iter()
                .map(|claims| claim(claims).unwrap_or_default())
                .collect();
            claims[at].stance = if keeps_all {
                KeepStance::Keeps
            } else {
                KeepStance::Neutral
            };
            let local = match (node.disk.contains(&file), node.arriving.contains(&file)) {
                (true, _) => LocalCopy::Complete,
                (_, true) => LocalCopy::Arriving,
                _ => LocalCopy::Absent,
            };
            let content = PlacedContent {
                slot: slot_of(0, file),
                len: 1,
                copies: self.copies,
                tags: &[],
            };
            let (action, _) = pass.plan(&content, local, &mut claims);
            claims[at].is_held |= node.lies;
            if self.is(PlacementMutant::HidesDeclines) {
                claims[at].stance = claims[at].stance.max(KeepStance::Neutral);
            }
            published.insert(key, claims[at]);
            self.execute(at, file, action, keeps_all)?;
        }
        self.nodes[at].log.replace(published);
        Ok(())
    }

    fn execute(
        &mut self,
        at: usize,
        file: u64,
        action: PlacementAction,
        keeps_all: bool,
    ) -> SimResult {
        let node = &mut self.nodes[at];
        match action {
            PlacementAction::Fetch if node.arriving.insert(file) => {
                self.moves += 1;
                if !keeps_all && (node.disk.len() + node.arriving.len()) as u64 > node.capacity {
                    return Err(format!("node {at} takes a copy beyond its reserve"));
                }
            }
            PlacementAction::Ignore => drop(node.arriving.remove(&file)),
            PlacementAction::Drop { promises, peers } => {
                // The pause stands for the jitter of retries.
                if self.is(PlacementMutant::KeepsSurplus) || self.below(3) == 0 {
                    return Ok(());
                }
                if self.is(PlacementMutant::TrustsClaims) {
                    return self.drop_copy(at, file);
                }
                let wanted = promises - u32::from(self.is(PlacementMutant::OnePromiseLess));
                let attempt = self.below(u64::MAX);
                let until = self.now + 2 * ROUND_MS;
                return self.feed(
                    at,
                    CopyInput::StartDrop {
                        file,
                        attempt,
                        wanted,
                        peers,
                        until,
                    },
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn drop_copy(&mut self, at: usize, file: u64) -> SimResult {
        self.moves += 1;
        self.nodes[at].disk.remove(&file);
        match self
            .nodes
            .iter()
            .filter(|node| node.disk.contains(&file))
            .count()
        {
            left if left < self.copies.into() => {
                Err(format!("a drop left {left} copies of file {file}"))
            }
            _ => Ok(()),
        }
    }

    /// Runs a node's promise machine and sends its messages.
    fn feed(&mut self, at: usize, input: CopyInput<u64>) -> SimResult {
        let id = self.nodes[at].base.id;
        for output in self.nodes[at].promises.handle(input, self.now) {
            let (to, input) = match output {
                CopyOutput::Ask(PeerAttempt {
                    peer,
                    file,
                    attempt,
                }) => (
                    peer,
                    CopyInput::Asked(PeerAttempt {
                        peer: id,
                        file,
                        attempt,
                    }),
                ),
                CopyOutput::Answer(
                    PeerAttempt {
                        peer,
                        file,
                        attempt,
                    },
                    promised,
                ) => (
                    peer,
                    CopyInput::Answered(
                        PeerAttempt {
                            peer: id,
                            file,
                            attempt,
                        },
                        promised,
                    ),
                ),
                CopyOutput::Release(PeerAttempt {
                    peer,
                    file,
                    attempt,
                }) => (
                    peer,
                    CopyInput::Released(PeerAttempt {
                        peer: id,
                        file,
                        attempt,
                    }),
                ),
                CopyOutput::Inquire(PeerAttempt {
                    peer,
                    file,
                    attempt,
                }) => (
                    peer,
                    CopyInput::Inquired(PeerAttempt {
                        peer: id,
                        file,
                        attempt,
                    }),
                ),
                CopyOutput::ReportAttempt(
                    PeerAttempt {
                        peer,
                        file,
                        attempt,
                    },
                    on,
                ) => (
                    peer,
                    CopyInput::AttemptStatus(
                        PeerAttempt {
                            peer: id,
                            file,
                            attempt,
                        },
                        on,
                    ),
                ),
                CopyOutput::Check(PeerAttempt {
                    peer,
                    file,
                    attempt,
                }) => {
                    let sound = self.nodes[at].disk.contains(&file)
                        || self.is(PlacementMutant::PromisesUnread);
                    self.feed(
                        at,
                        CopyInput::Checked(
                            PeerAttempt {
                                peer,
                                file,
                                attempt,
                            },
                            sound,
                        ),
                    )?;
                    continue;
                }
                CopyOutput::Proceed { file, attempt } => {
                    self.drop_copy(at, file)?;
                    self.feed(at, CopyInput::Done { file, attempt })?;
                    continue;
                }
                CopyOutput::Persist | CopyOutput::Kept { .. } => continue,
            };
            self.messages.push((at, self.position(to), input));
        }
        Ok(())
    }

    /// Judges the disks alone, without the code that computes owners.
    fn check_settled(&self) -> SimResult {
        let alive: Vec<usize> = (0..self.nodes.len())
            .filter(|at| self.nodes[*at].is_up)
            .collect();
        let Some(first) = alive.first() else {
            return Ok(());
        };
        let layout = self.layout_nodes(*first);
        let copies = usize::from(self.copies);
        if alive.iter().any(|at| self.layout_nodes(*at) != layout) {
            return Err("the layouts differ".to_owned());
        }

        let zone = |at: &usize| {
            layout[*at]
                .zone
                .clone()
                .unwrap_or_else(|| format!("node {at}"))
        };
        let stores =
            |at: &usize| !layout[*at].is_draining && layout[*at].role != StorageRole::Voluntary;
        let is_share = |at: &usize| layout[*at].role == StorageRole::Share;
        let has_room = |at: &usize| (self.nodes[*at].disk.len() as u64) < self.nodes[*at].capacity;
        for file in 0..FILES {
            let (holders, others): (Vec<usize>, Vec<usize>) = alive
                .iter()
                .partition(|at| self.nodes[**at].disk.contains(&file));
            let keepers: Vec<usize> = holders.iter().copied().filter(stores).collect();
            let candidates: Vec<usize> = others
                .into_iter()
                .filter(|at| stores(at) && has_room(at))
                .collect();
            let zones: BTreeSet<_> = keepers.iter().map(zone).collect();
            let problem = match () {
                () if holders.is_empty() => "no copy",
                () if holders.len() > copies
                    && holders.iter().any(|at| layout[*at].is_draining) =>
                {
                    "a copy on a draining node"
                }
                () if holders.len() > copies
                    && holders.iter().any(|at| is_share(at) || !stores(at)) =>
                {
                    "a surplus copy"
                }
                () if keepers.len() < copies && !candidates.is_empty() => "too few copies",
                () if keepers.iter().all(is_share)
                    && zones.len() < keepers.len()
                    && candidates.iter().any(|at| !zones.contains(&zone(at))) =>
                {
                    "too few zones"
                }
                () => continue,
            };
            return Err(format!(
                "file {file} has {problem}: holders {holders:?}, candidates {candidates:?}"
            ));
        }
        Ok(())
    }
}
