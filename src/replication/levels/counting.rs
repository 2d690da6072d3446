//! The arithmetic of consistency levels, without I/O.
//!
//! [`ReplicaTally`] decides from the members' answers whether a write has reached its level.
//! [`rank_owners`] orders the members for a path, so that all nodes agree on its leader.
//!
//! Invariants: a tally counts a copy only after the holder has called the copy durable. A member is
//! a keeper if it says so, if it has not answered, or if the writer's layout makes it an owner.

use std::collections::BTreeMap;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::id::{NodeId, VolumeName};
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// A member's statement about one item: a commit, or the content of a large file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// The member is to keep the item, and does not have it on disk yet.
    Pending,
    /// The member is to keep the item, and has it on disk.
    Durable,
    /// The member is not to keep the item.
    NotKept,
    /// The member is not to keep the item, but holds it on disk until another member does.
    Surplus,
    /// The item stands for many files, and the member must be asked about each. This counts like `Pending`.
    Unsure,
}

/// How far an item has spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaCount {
    /// The nodes that have the item on disk.
    pub durable: usize,
    /// The nodes that are to keep the item.
    pub keepers: usize,
    /// The nodes that the level asks for.
    pub required: usize,
}

/// The members that are to keep an item, as far as the writer can tell without asking.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedKeepers {
    /// The members.
    pub nodes: Vec<NodeId>,
    /// Whether the layout names them. Otherwise a rule that only the member knows may exempt it.
    pub are_owners: bool,
}

/// Collects the members' answers about a list of items.
#[derive(Debug)]
pub struct ReplicaTally {
    level: ConsistencyLevel,
    items: usize,
    states: BTreeMap<NodeId, Vec<ReplicaState>>,
    /// By item. Empty while nothing is known.
    expected: Vec<ExpectedKeepers>,
}

impl ReplicaTally {
    /// Starts a tally in which every member is expected to keep every item.
    #[must_use]
    pub fn new(level: ConsistencyLevel, members: &[NodeId], items: usize) -> Self {
        let pending = |node: &NodeId| (*node, vec![ReplicaState::Pending; items]);
        Self {
            level,
            items,
            states: members.iter().map(pending).collect(),
            expected: Vec::new(),
        }
    }

    /// Replaces what the writer expects of each item.
    pub fn set_expected(&mut self, expected: Vec<ExpectedKeepers>) {
        self.expected = expected;
    }

    /// Judges a member that cannot answer by what the writer expects.
    pub fn record_absence(&mut self, node: NodeId) {
        let assume = |expected: &ExpectedKeepers| {
            if expected.nodes.contains(&node) {
                ReplicaState::Pending
            } else {
                ReplicaState::NotKept
            }
        };
        let assumed: Vec<_> = self.expected.iter().map(assume).collect();
        self.record(node, &assumed);
    }

    /// Records a member's state for each item. Ignores strangers and lists of a wrong length.
    pub fn record(&mut self, node: NodeId, answers: &[ReplicaState]) {
        let states = self.states.get_mut(&node);
        let Some(states) = states.filter(|states| states.len() == answers.len()) else {
            return;
        };
        for (state, answer) in states.iter_mut().zip(answers) {
            // A copy stays on the disk of a node that has become unreachable.
            if *state != ReplicaState::Durable {
                *state = match answer {
                    ReplicaState::Unsure => ReplicaState::Pending,
                    answer => *answer,
                };
            }
        }
    }

    /// Returns whether a member denies an item that the writer's layout gives it.
    fn denies(&self, node: NodeId, item: usize, answer: ReplicaState) -> bool {
        matches!(answer, ReplicaState::NotKept | ReplicaState::Surplus)
            && self
                .expected
                .get(item)
                .is_some_and(|expected| expected.are_owners && expected.nodes.contains(&node))
    }

    /// Returns each member's state of an item. While the layouts of the writer and a member differ,
    /// each of several members could leave the item to another one, so a denial counts as pending.
    fn states_of(&self, item: usize) -> impl Iterator<Item = (NodeId, ReplicaState)> {
        self.states.iter().filter_map(move |(node, answers)| {
            let answer = *answers.get(item)?;
            Some(if self.denies(*node, item, answer) {
                (*node, ReplicaState::Pending)
            } else {
                (*node, answer)
            })
        })
    }

    /// With `is_final`, a pending member is a keeper only if the writer expects that.
    fn count_item(&self, item: usize, is_final: bool) -> ReplicaCount {
        let expected = self.expected.get(item).filter(|_| is_final);
        let mut durable = 0;
        let mut pending = 0;
        let mut surplus = 0;
        for (node, state) in self.states_of(item) {
            match state {
                ReplicaState::Durable => durable += 1,
                ReplicaState::Pending
                    if expected.is_none_or(|expected| expected.nodes.contains(&node)) =>
                {
                    pending += 1;
                }
                ReplicaState::Surplus => surplus += 1,
                ReplicaState::Pending | ReplicaState::NotKept | ReplicaState::Unsure => {}
            }
        }

        let (durable, keepers) = match durable + pending {
            // Without any keeper, the holders cannot drop their copies, and so take that role.
            0 => (surplus, surplus.max(1)),
            // The writer's copy stays until the keepers have theirs, and this level asks for no more.
            keepers if self.level == ConsistencyLevel::Lazy => (durable + surplus, keepers),
            keepers => (durable, keepers),
        };
        ReplicaCount {
            durable,
            keepers,
            required: self.level.required(keepers),
        }
    }

    fn count_worst(&self, is_final: bool) -> ReplicaCount {
        let shortfall = |count: &ReplicaCount| count.required.saturating_sub(count.durable);
        let counts = (0..self.items).map(|item| self.count_item(item, is_final));
        let worst = counts.max_by_key(|count| (shortfall(count), std::cmp::Reverse(count.durable)));
        worst.unwrap_or_else(|| self.count_item(0, is_final))
    }

    /// Returns the count of the item that is furthest from the level. Needs at least one item.
    ///
    /// A level can be reached before all members have answered. The count then leaves out those of
    /// them that are not expected to keep the item.
    #[must_use]
    pub fn count(&self) -> ReplicaCount {
        self.count_worst(self.is_reached())
    }

    /// Returns whether every item has reached the level.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        let is_final = false;
        let count = self.count_worst(is_final);
        self.level == ConsistencyLevel::Lazy || count.durable >= count.required
    }

    fn answers_of(&self, node: NodeId) -> impl Iterator<Item = (usize, ReplicaState)> {
        let answers = self.states.get(&node).into_iter().flatten();
        answers.copied().enumerate()
    }

    /// Returns whether a member denies any item that the writer's layout gives it.
    #[must_use]
    pub fn is_denying(&self, node: NodeId) -> bool {
        self.answers_of(node)
            .any(|(item, answer)| self.denies(node, item, answer))
    }

    /// Returns whether a member still lacks an item that it is to keep.
    #[must_use]
    pub fn is_lacking(&self, node: NodeId) -> bool {
        self.is_denying(node)
            || self
                .answers_of(node)
                .any(|(_, state)| state == ReplicaState::Pending)
    }

    /// Returns whether a member could help by becoming the keeper of an item that another one lacks.
    #[must_use]
    pub fn could_stand_in(&self, node: NodeId) -> bool {
        let is_awaited = |item| {
            self.states_of(item)
                .any(|(_, state)| state == ReplicaState::Pending)
        };
        self.answers_of(node)
            .any(|(item, state)| state != ReplicaState::Durable && is_awaited(item))
    }
}

/// Orders members by rendezvous hashing. A change of membership moves only the keys of the member
/// that came or went.
#[must_use]
pub fn rank_owners(volume: &VolumeName, key: &[u8], mut members: Vec<NodeId>) -> Vec<NodeId> {
    members.sort_by_cached_key(|node| {
        let mut hasher = blake3::Hasher::new_keyed(&node.0);
        hasher.update(volume.as_str().as_bytes());
        hasher.update(b"/").update(key);
        *hasher.finalize().as_bytes()
    });
    members
}
