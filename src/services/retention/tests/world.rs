//! A simulated cell whose nodes write, copy and delete large files, move between networks, crash,
//! and delete expired content.
//!
//! Only the author stores a piece of content, and other nodes copy files without the content. Any
//! early deletion therefore loses the last copy.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::commit_time::CommitTimes;
use cellfs_base::id::{BranchId, NodeId, VolumeName};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::Stamp;
use cellfs_model::lifetime::{
    ContentFacts, RetentionJudge, VersionLifetime, VersionVector, contains,
};
use testkit::SeededRng;

use super::{DAY_MS, HOUR_MS, stamp};
use crate::retention::ledger::{RetentionLedger, SaveUrgency};

const NODES: usize = 4;
const STEPS: usize = 400;
const POLICY: RetentionPolicy = RetentionPolicy {
    keep_within: 3 * 3600,
    keep_daily: 0,
    keep_monthly: 0,
};

/// A mistake in the use of the judge and the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetentionMutant {
    SkipsConsent,
    IgnoresAbsentMembers,
    /// Keeps the old bound of a member that returns.
    MissesReturns,
    DropsGossipedMeetings,
    /// Takes a member's heads as a bound without having the member's commits.
    TrustsUnfetchedHeads,
    IgnoresLateArrivals,
}

struct SimulatedFile {
    content: usize,
    written: Stamp,
    removed: Vec<Stamp>,
}

#[derive(Default)]
struct RetentionNode {
    /// Nodes of one network are connected.
    network: usize,
    seen: VersionVector,
    ledger: RetentionLedger,
    saved_ledger: Vec<u8>,
    times: CommitTimes,
    /// For each piece of content that this node stores, the last survey that found it in the view.
    stored: BTreeMap<usize, u64>,
}

pub(super) struct RetentionWorld {
    rng: SeededRng,
    mutant: Option<RetentionMutant>,
    volume: VolumeName,
    now_ms: u64,
    nodes: Vec<RetentionNode>,
    files: Vec<SimulatedFile>,
    /// The version vectors that the ledgers name. A head id holds an index.
    heads: Vec<VersionVector>,
}

fn node_id(index: usize) -> NodeId {
    NodeId([u8::try_from(index).unwrap(); 32])
}

fn includes(larger: &VersionVector, smaller: &VersionVector) -> bool {
    smaller
        .iter()
        .all(|(branch, seq)| larger.get(branch) >= Some(seq))
}

impl SimulatedFile {
    fn lifetime(&self, seen: &VersionVector) -> Option<VersionLifetime> {
        let removed = self.removed.iter().filter(|dot| contains(seen, dot));
        contains(seen, &self.written).then(|| VersionLifetime {
            written: vec![self.written],
            removed: removed.copied().collect(),
            is_current: self.is_shown(seen),
        })
    }

    fn is_shown(&self, seen: &VersionVector) -> bool {
        contains(seen, &self.written) && !self.removed.iter().any(|dot| contains(seen, dot))
    }
}

impl RetentionWorld {
    /// Runs random steps, then reunites the cell. Returns the first violation.
    pub(super) fn run(seed: u64, mutant: Option<RetentionMutant>) -> Result<(), String> {
        let mut world = Self {
            rng: SeededRng::new(seed),
            mutant,
            volume: "cell".parse().unwrap(),
            now_ms: DAY_MS,
            nodes: (0..NODES).map(|_| RetentionNode::default()).collect(),
            files: Vec::new(),
            heads: Vec::new(),
        };
        for _ in 0..STEPS {
            world.step()?;
        }
        world.finish()
    }

    fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound)
    }

    fn is(&self, mutant: RetentionMutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn connected(&self, node: usize) -> Vec<usize> {
        let is_near = |other: &usize| self.nodes[*other].network == self.nodes[node].network;
        (0..NODES)
            .filter(|other| *other != node)
            .filter(is_near)
            .collect()
    }

    fn step(&mut self) -> Result<(), String> {
        self.now_ms += 1 + self.below(60) as u64 * HOUR_MS / 60;
        let node = self.below(NODES);
        let other = self.below(NODES);
        let seen = &self.nodes[node].seen;
        let shown = (0..self.files.len()).filter(|index| self.files[*index].is_shown(seen));
        let shown: Vec<usize> = shown.collect();
        let file = shown.get(self.below(shown.len().max(1))).copied();
        match (self.below(20), file) {
            (0..2, _) => {
                self.nodes[node].stored.insert(self.files.len(), 0);
                self.write(node, self.files.len());
            }
            (2, Some(file)) => self.write(node, self.files[file].content),
            (3..7, Some(file)) => {
                let stamp = self.commit(node);
                self.files[file].removed.push(stamp);
            }
            (7..13, _) if self.connected(node).contains(&other) => self.fetch(node, other),
            (13..15, _) => {
                self.nodes[node].network = self.below(3);
                (0..NODES).for_each(|node| self.observe_presence(node));
                (0..NODES).for_each(|node| self.observe(node));
            }
            (15, _) => {
                let node = &mut self.nodes[node];
                node.ledger = RetentionLedger::decode(&node.saved_ledger).unwrap_or_default();
            }
            _ => self.delete_expired(node)?,
        }
        Ok(())
    }

    fn commit(&mut self, node: usize) -> Stamp {
        let seq = self.nodes[node]
            .seen
            .entry(BranchId(node as u64))
            .or_default();
        *seq += 1;
        stamp(node as u64, *seq, self.now_ms)
    }

    fn write(&mut self, node: usize, content: usize) {
        let written = self.commit(node);
        self.files.push(SimulatedFile {
            content,
            written,
            removed: Vec::new(),
        });
    }

    fn fetch(&mut self, node: usize, from: usize) {
        for (branch, seq) in self.nodes[from].seen.clone() {
            let known = self.nodes[node].seen.entry(branch).or_default();
            *known = seq.max(*known);
        }
    }

    fn observe_presence(&mut self, node: usize) {
        let connected = self.connected(node);
        let misses_returns = self.is(RetentionMutant::MissesReturns);
        let ledger = &mut self.nodes[node].ledger;
        for other in (0..NODES).filter(|other| *other != node) {
            if !connected.contains(&other) {
                ledger.note_absent(node_id(other), self.now_ms);
            } else if !misses_returns {
                ledger.note_present(node_id(other));
            }
        }
    }

    fn observe(&mut self, node: usize) {
        self.observe_presence(node);
        for other in self.connected(node) {
            if !self.is(RetentionMutant::DropsGossipedMeetings) {
                for (member, met_ms) in self.nodes[other].ledger.last_meetings() {
                    self.nodes[node].ledger.note_meeting(member, met_ms);
                }
            }
            let theirs = self.nodes[other].seen.clone();
            if includes(&self.nodes[node].seen, &theirs)
                || self.is(RetentionMutant::TrustsUnfetchedHeads)
            {
                let mut head = [0; 20];
                head[..8].copy_from_slice(&(self.heads.len() as u64).to_le_bytes());
                self.heads.push(theirs);
                self.nodes[node]
                    .ledger
                    .note_heads(&self.volume, node_id(other), vec![head]);
            }
        }
        self.save_urgent_changes(node);
    }

    fn save_urgent_changes(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        if node.ledger.urgency == SaveUrgency::Now {
            node.ledger.urgency = SaveUrgency::Saved;
            node.saved_ledger = node.ledger.encode();
        }
    }

    /// Returns the content that a node has a reason to keep.
    fn survey(&mut self, node: usize) -> BTreeSet<usize> {
        self.observe(node);
        let seen = self.nodes[node].seen.clone();
        let volume = self.volume.clone();
        let known = self
            .files
            .iter()
            .filter_map(|file| Some((file.content, file.lifetime(&seen)?)));
        let known: Vec<_> = known.collect();
        let times = self.nodes[node].times.clone();
        let vector = Vec::from_iter(seen);
        times.update(|log| log.record(&[], &vector, self.now_ms, false));

        let ledger = &self.nodes[node].ledger;
        let connected = self.connected(node);
        let vector_of = |ids: &Vec<[u8; 20]>| {
            let index = u64::from_le_bytes(*ids.first()?.first_chunk()?);
            self.heads.get(usize::try_from(index).ok()?).cloned()
        };
        let absent = (0..NODES).filter(|other| *other != node && !connected.contains(other));
        let absent = absent.filter(|_| !self.is(RetentionMutant::IgnoresAbsentMembers));
        let absent = absent.map(|other| ledger.absent_member(&volume, node_id(other), vector_of));
        let times = if self.is(RetentionMutant::IgnoresLateArrivals) {
            CommitTimes::default()
        } else {
            times
        };
        let judge = RetentionJudge::new(Some(POLICY), self.now_ms, absent.collect(), times);

        let mut contents: BTreeMap<usize, ContentFacts<'_>> = BTreeMap::new();
        for (content, lifetime) in &known {
            contents
                .entry(*content)
                .or_default()
                .lifetimes
                .push(lifetime);
            if let Some(shown_ms) = self.nodes[node].stored.get_mut(content)
                && lifetime.is_current
            {
                *shown_ms = self.now_ms;
            }
        }
        contents.retain(|_, facts| judge.judge_content(facts).is_some());
        contents.into_keys().collect()
    }

    fn delete_expired(&mut self, node: usize) -> Result<(), String> {
        let mut needed = self.survey(node);
        for other in self.connected(node) {
            if !self.is(RetentionMutant::SkipsConsent) {
                self.fetch(other, node);
                needed.append(&mut self.survey(other));
            }
        }
        for (content, shown_ms) in self.nodes[node].stored.clone() {
            if needed.contains(&content) {
                continue;
            }
            self.nodes[node].stored.remove(&content);
            if self.is_shown_anywhere(content) {
                return Err(format!("node {node} deleted {content}, which a node shows"));
            }
            if shown_ms > POLICY.horizon_ms(self.now_ms) {
                return Err(format!(
                    "node {node} deleted {content} soon after showing it"
                ));
            }
        }
        Ok(())
    }

    fn is_shown_anywhere(&self, content: usize) -> bool {
        let mut files = self.files.iter().filter(|file| file.content == content);
        files.any(|file| self.nodes.iter().any(|node| file.is_shown(&node.seen)))
    }

    /// Checks that a reunited cell ends up with exactly the content of its current files.
    fn finish(mut self) -> Result<(), String> {
        self.nodes.iter_mut().for_each(|node| node.network = 0);
        (0..NODES).for_each(|other| self.fetch(0, other));
        (0..NODES).for_each(|other| self.fetch(other, 0));
        for _ in 0..2 {
            self.now_ms += DAY_MS;
            (0..NODES).try_for_each(|node| self.delete_expired(node))?;
        }
        let stored = self.nodes.iter().flat_map(|node| node.stored.keys());
        let stored: BTreeSet<usize> = stored.copied().collect();
        let mut shown: BTreeSet<usize> = self.files.iter().map(|file| file.content).collect();
        shown.retain(|content| self.is_shown_anywhere(*content));
        if stored == shown {
            Ok(())
        } else {
            Err(format!("stored {stored:?}, but shown {shown:?}"))
        }
    }
}
