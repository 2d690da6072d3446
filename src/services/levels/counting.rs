//! The arithmetic of consistency levels, without I/O.
//!
//! [`ReplicaTally`] decides from the members' answers whether a write has reached its level.
//! [`rank_owners`] orders the members for a path, so that all nodes agree on its leader.
//!
//! Invariant: a tally counts a copy only after the holder has called the copy durable.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::consistency::ConsistencyLevel;
use crate::base::id::{NodeId, VolumeName};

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

/// Collects the members' answers about a list of items.
#[derive(Debug)]
pub struct ReplicaTally {
    level: ConsistencyLevel,
    items: usize,
    states: BTreeMap<NodeId, Vec<ReplicaState>>,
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
        }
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
                *state = *answer;
            }
        }
    }

    fn count_item(&self, item: usize) -> ReplicaCount {
        let count = |wanted| {
            let states = self.states.values();
            states.filter(|it| it.get(item) == Some(&wanted)).count()
        };
        let durable = count(ReplicaState::Durable);
        let (durable, keepers) = match durable + count(ReplicaState::Pending) {
            // Without any keeper, the holders cannot drop their copies, and so take that role.
            0 => {
                let holders = count(ReplicaState::Surplus);
                (holders, holders.max(1))
            }
            keepers => (durable, keepers),
        };
        ReplicaCount {
            durable,
            keepers,
            required: self.level.required(keepers),
        }
    }

    /// Returns the count of the item that is furthest from the level. Needs at least one item.
    #[must_use]
    pub fn count(&self) -> ReplicaCount {
        let shortfall = |count: &ReplicaCount| count.required.saturating_sub(count.durable);
        let counts = (0..self.items).map(|item| self.count_item(item));
        let worst = counts.max_by_key(|it| (shortfall(it), std::cmp::Reverse(it.durable)));
        worst.unwrap_or_else(|| self.count_item(0))
    }

    /// Returns whether every item has reached the level.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        let count = self.count();
        count.durable >= count.required
    }

    /// Returns whether a member still lacks an item that it is to keep.
    #[must_use]
    pub fn is_lacking(&self, node: NodeId) -> bool {
        let states = self.states.get(&node);
        states.is_some_and(|states| states.contains(&ReplicaState::Pending))
    }

    /// Returns whether a member could help by becoming the keeper of an item that another one lacks.
    #[must_use]
    pub fn could_stand_in(&self, node: NodeId) -> bool {
        let is_awaited =
            |item| (self.states.values()).any(|it| it.get(item) == Some(&ReplicaState::Pending));
        let mut states = self.states.get(&node).into_iter().flatten().enumerate();
        states.any(|(item, state)| *state != ReplicaState::Durable && is_awaited(item))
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
