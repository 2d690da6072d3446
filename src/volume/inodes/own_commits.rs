//! Knows which commits are this node's own. Each process writes new branches, so its counters do not tell.
//!
//! A commit's author does not tell either. After a return to a backup, or beside a copy of the state directory, commits
//! with this node's id arrive that the folders have never shown. Threads: any, under the lock of the inode table.

use cellfs_base::id::BranchId;
use cellfs_base::stamp::Dot;
use cellfs_model::record::commit::has_seen;
use serde::{Deserialize, Serialize};

use super::inode_table::InodeTable;

/// What precedes the branches that this process writes. A restart in place hands it to the next process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct EarlierCommits {
    /// The branches that the node has written and left since its last start, also by restarts in place.
    branches: Vec<BranchId>,
    /// The version vector at that start.
    at_start: Vec<(BranchId, u64)>,
}

impl EarlierCommits {
    /// Begins after a stop or a crash, with the version vector that the recovery has found.
    pub(crate) fn after_start(at_start: Vec<(BranchId, u64)>) -> Self {
        Self {
            branches: Vec::new(),
            at_start,
        }
    }

    /// Returns whether the node had a commit before it bound its first inode.
    pub(crate) fn precedes_mounts(&self, dot: Dot) -> bool {
        has_seen(&self.at_start, dot)
    }
}

impl InodeTable {
    /// Returns whether a branch was written by this process, or by an earlier one that has served the same mounts.
    pub(crate) fn is_branch_of_mounts(&self, branch: BranchId) -> bool {
        self.counters.branches().contains(&branch) || self.is_earlier_branch(branch)
    }

    /// Like [`Self::is_branch_of_mounts`], without the branches that still grow.
    pub(super) fn is_earlier_branch(&self, branch: BranchId) -> bool {
        self.earlier_commits.branches.contains(&branch)
    }

    /// Leaves the branch for ordered directories, whose last commits were set aside.
    pub(crate) fn begin_ordered_branch(&mut self) {
        let left = self.counters.ordered.branch;
        self.earlier_commits.branches.push(left);
        self.counters.begin_ordered_branch();
    }

    /// Returns what precedes the branches of the next process.
    pub(crate) fn hand_over_commits(&self) -> EarlierCommits {
        let mut earlier = self.earlier_commits.clone();
        earlier.branches.extend(self.counters.branches());
        earlier
    }
}
