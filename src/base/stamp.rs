//! Dots identify the commit of an operation. Stamps add a time to order operations.

use serde::{Deserialize, Serialize};

use crate::id::BranchId;

/// A hybrid logical clock reading: milliseconds since 1970 in the upper 48 bits, a counter in the
/// lower 16. A new reading exceeds every reading the node has seen.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Default,
)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Returns the next reading after `self`, given the wall clock time `wall_ms`.
    #[must_use]
    pub fn tick(self, wall_ms: u64) -> Self {
        Self((wall_ms << 16).max(self.0.saturating_add(1)))
    }

    /// Returns whether the reading only exceeds an earlier one, because the wall clock did not.
    #[must_use]
    pub fn is_borrowed(self) -> bool {
        self.0 & 0xffff != 0
    }

    /// Milliseconds since 1970. This is no date, because any clock that is ahead moves it. See
    /// [`crate::commit_time`].
    #[must_use]
    pub fn wall_ms(self) -> u64 {
        self.0 >> 16
    }
}

/// Identifies a commit on a branch, and thereby the commit's operations.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Default,
)]
pub struct Dot {
    /// The branch.
    pub branch: BranchId,
    /// Position of the commit on the branch, starting at 1.
    pub seq: u64,
}

/// A dot with a timestamp. Stamps sort by clock, then branch, then sequence number (order W of the
/// merge rules). The order is total, identical on every node, and consistent with causality.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Default,
)]
pub struct Stamp {
    /// The author's hybrid clock at commit time.
    pub hlc: Hlc,
    /// The branch of the commit.
    pub branch: BranchId,
    /// Position of the commit on the branch.
    pub seq: u64,
}

impl Stamp {
    /// Returns the stamp without the timestamp.
    #[must_use]
    pub fn dot(self) -> Dot {
        Dot {
            branch: self.branch,
            seq: self.seq,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tick_is_monotonic_when_the_wall_clock_goes_back() {
        let a = Hlc::default().tick(1_000);
        let b = a.tick(500);
        let c = b.tick(2_000);
        assert!(a < b && b < c);
        assert_eq!((a.wall_ms(), c.wall_ms()), (1_000, 2_000));
    }
}
