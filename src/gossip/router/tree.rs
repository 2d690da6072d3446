//! Chooses a node's parent in the broadcast tree.
//!
//! Plumtree lets every broadcast graft and prune. Concurrent broadcasts then prune different edges
//! of one cycle and break the tree. Here only the beacon of one root shapes the tree: the root
//! counts rounds, and each node passes on the round that its parent reports.
//!
//! Invariant: a node takes a parent only if the parent has a later round, or the same round and a
//! smaller depth. The parent links therefore form no cycle. Pure logic.

use serde::{Deserialize, Serialize};

/// A node leaves its parent when another neighbour is this many rounds ahead.
const ROUNDS_BEHIND_MAX: u64 = 2;

/// A node's place in the tree, as it tells its neighbours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TreeBeacon {
    #[serde(with = "postcard::fixint::le")]
    root: u64,
    round: u64,
    depth: u16,
}

#[derive(Debug)]
pub(super) struct TreePosition {
    pub(super) is_root: bool,
    pub(super) beacon: TreeBeacon,
    pub(super) parent: Option<u64>,
}

impl TreePosition {
    /// Starts below a new root. The old parent stays until the first beacon arrives.
    pub(super) fn new(own_key: u64, root: u64, parent: Option<u64>) -> Self {
        let is_root = own_key == root;
        let depth = if is_root { 0 } else { u16::MAX };
        Self {
            is_root,
            beacon: TreeBeacon {
                root,
                round: 0,
                depth,
            },
            parent: parent.filter(|_| !is_root),
        }
    }

    pub(super) fn root(&self) -> u64 {
        self.beacon.root
    }

    pub(super) fn start_round(&mut self) {
        self.beacon.round = self.beacon.round.saturating_add(1);
    }

    /// Considers a neighbour's beacon. Returns whether the neighbours need to hear of the result.
    pub(super) fn hear(&mut self, peer: u64, theirs: TreeBeacon) -> bool {
        let ours = self.beacon;
        if theirs.root != ours.root || theirs.round == 0 || theirs.round < ours.round {
            return false;
        }
        if self.is_root {
            // A root that has restarted continues above its earlier rounds.
            self.beacon.round = theirs.round;
            return false;
        }

        let ahead = theirs.round - ours.round;
        let depth = theirs.depth.saturating_add(1);
        let is_better = match self.parent {
            Some(parent) if parent == peer => ahead > 0,
            Some(_) => ahead >= ROUNDS_BEHIND_MAX || depth < ours.depth,
            None => ahead > 0 || depth <= ours.depth,
        };
        if is_better {
            self.parent = Some(peer);
            self.beacon = TreeBeacon { depth, ..theirs };
        }
        is_better
    }
}
