//! The counters from which one run of a node draws commit stamps and file ids. Pure. Threads: any.

use super::view::HeadInfo;
use crate::base::id::{BranchId, FileId};
use crate::base::stamp::{Hlc, Stamp};

/// What one run of a node has used up of its branch. Invariant: no branch is written by two
/// runs, so no number is given twice, whatever a disk forgot.
#[derive(Debug, Clone, Copy)]
pub struct Numbers {
    /// The branch that this run writes.
    pub branch: BranchId,
    /// Commits on it so far.
    pub seq: u64,
    /// Ids minted on it so far.
    pub births: u64,
    /// The latest clock reading seen or made.
    pub hlc: Hlc,
}

impl Numbers {
    /// Those of a run that begins, on a branch of its own.
    #[must_use]
    pub fn begin(random: u64) -> Self {
        Self {
            // The top bit is for ids that are hashes.
            branch: BranchId(random >> 1 | 1),
            seq: 0,
            births: 0,
            hlc: Hlc::default(),
        }
    }

    /// The stamp that the next commit would get.
    #[must_use]
    pub fn next(&self, wall_ms: u64) -> Stamp {
        Stamp {
            hlc: self.hlc.tick(wall_ms),
            branch: self.branch,
            seq: self.seq + 1,
        }
    }

    /// A commit has this stamp, whether or not it comes to be.
    pub fn took(&mut self, stamp: Stamp) {
        self.hlc = self.hlc.max(stamp.hlc);
        self.seq = stamp.seq;
    }

    /// Commits of others came: what is made from now on is later.
    pub fn saw(&mut self, heads: &[HeadInfo]) {
        let latest = heads.iter().map(|h| h.stamp.hlc).max();
        self.hlc = self.hlc.max(latest.unwrap_or_default());
    }

    /// A new id.
    pub fn mint(&mut self) -> FileId {
        self.births += 1;
        FileId {
            branch: self.branch.0,
            n: self.births,
        }
    }
}
