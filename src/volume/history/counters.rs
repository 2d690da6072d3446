//! The counters from which one run of a node draws commit stamps and file ids. Pure. Threads: any.

use cellfs_base::id::{BranchId, FileId};
use cellfs_base::stamp::Dot;
use cellfs_base::stamp::{Hlc, Stamp};
use cellfs_commits::view::HeadInfo;

/// Counters of the branch written by the current run of a node.
///
/// Invariant: every run writes a new branch, so no number is reused even if the disk loses data.
#[derive(Debug, Clone, Copy)]
pub struct BranchCounters {
    /// The branch of the current run.
    pub branch: BranchId,
    /// Number of commits on the branch.
    pub seq: u64,
    /// Number of file ids allocated on the branch.
    pub births: u64,
    /// The latest clock reading seen or made.
    pub hlc: Hlc,
    /// The branch for ordered directories, and the number of its commits.
    pub ordered: Dot,
}

impl BranchCounters {
    /// Returns the counters for a new branch, with an id derived from `random`.
    #[must_use]
    pub fn begin(random: u64) -> Self {
        // The top bit is reserved for ids derived from hashes.
        let branch = BranchId(random >> 1 | 1);
        Self {
            branch,
            ordered: start_after(branch),
            seq: 0,
            births: 0,
            hlc: Hlc::default(),
        }
    }

    /// Returns the stamp for the next commit, without consuming the stamp.
    #[must_use]
    pub fn peek_stamp(&self, wall_ms: u64) -> Stamp {
        Stamp {
            hlc: self.hlc.tick(wall_ms),
            branch: self.branch,
            seq: self.seq + 1,
        }
    }

    /// Marks a stamp as used, even if the commit later fails.
    pub fn consume_stamp(&mut self, stamp: Stamp) {
        self.hlc = self.hlc.max(stamp.hlc);
        if stamp.branch == self.branch {
            self.seq = stamp.seq;
        } else {
            self.ordered = stamp.dot();
        }
    }

    /// Like [`Self::peek_stamp`], on the branch for ordered directories.
    #[must_use]
    pub fn peek_ordered_stamp(&self, wall_ms: u64) -> Stamp {
        Stamp {
            branch: self.ordered.branch,
            seq: self.ordered.seq + 1,
            ..self.peek_stamp(wall_ms)
        }
    }

    /// Leaves a branch whose last commits were set aside. A later number there would claim to contain them.
    pub fn begin_ordered_branch(&mut self) {
        self.ordered = start_after(self.ordered.branch);
    }

    /// Returns the branches that this process writes now. The node has written others before.
    #[must_use]
    pub fn branches(&self) -> [BranchId; 2] {
        [self.branch, self.ordered.branch]
    }

    /// Consumes the stamp for a commit on `heads`. Also returns the number of allocated file ids.
    pub fn take_stamp(&mut self, heads: &[HeadInfo], wall_ms: u64) -> (Stamp, u64) {
        self.observe_heads(heads);
        let stamp = self.peek_stamp(wall_ms);
        self.consume_stamp(stamp);
        (stamp, self.births)
    }

    /// Advances the clock so that future local commits are later than `heads`.
    pub fn observe_heads(&mut self, heads: &[HeadInfo]) {
        let latest = heads.iter().map(|h| h.stamp.hlc).max();
        self.hlc = self.hlc.max(latest.unwrap_or_default());
    }

    /// Allocates a file id.
    pub fn allocate_file_id(&mut self) -> FileId {
        self.births += 1;
        FileId {
            branch: self.branch.0,
            n: self.births,
        }
    }
}

/// Derives a further branch, so that a repeated recovery makes the same commit.
fn start_after(branch: BranchId) -> Dot {
    let mut bytes = [0; 8];
    blake3::Hasher::new()
        .update(&branch.0.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    Dot {
        branch: BranchId(u64::from_le_bytes(bytes) >> 1 | 1),
        seq: 0,
    }
}
