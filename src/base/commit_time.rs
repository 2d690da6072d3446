//! The time of a commit, as people see it and as policies use it.
//!
//! A stamp orders commits, but is a poor date: after one commit from a clock that is ahead, all
//! later stamps are ahead too. [`CommitTimes::time_of`] therefore starts from the time that the
//! author claims, and checks the claim against the commit's ancestors and against this node's own
//! record of when the commit arrived. `docs/dev/time.md` has the design.
//!
//! Invariant: no commit is dated after its arrival, or in the future. Threads: any. No other lock
//! is taken under the lock of [`CommitTimes`].

mod arrivals;
mod readings;
#[cfg(test)]
mod tests;

use std::sync::{Arc, RwLock};

pub use self::arrivals::{ARRIVAL_BYTES, ArrivalLog, ArrivingCommit};
use crate::clock;
use crate::stamp::Stamp;
use crate::sync::{read_lock, write_lock};

/// The start of each warning of `cellfs status` about a clock.
pub const CLOCK_WARNING_PREFIX: &str = "the clock of ";

/// When a commit was made, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitTime {
    /// The time to show, and to compare with a time that a user gives.
    pub ms: u64,
    /// The commit was not made before this time.
    pub earliest_ms: u64,
    /// The commit was not made after this time.
    pub latest_ms: u64,
    /// When the commit took effect on this node. Periods count from here.
    pub arrived_ms: u64,
    /// False if the author's clock was wrong and this node did not see the commit being made.
    pub is_reliable: bool,
}

impl CommitTime {
    fn exact(ms: u64) -> Self {
        Self {
            ms,
            earliest_ms: ms,
            latest_ms: ms,
            arrived_ms: ms,
            is_reliable: true,
        }
    }

    /// Returns [`Self::ms`] in seconds.
    #[must_use]
    pub fn seconds(self) -> i64 {
        i64::try_from(self.ms / 1000).unwrap_or(i64::MAX)
    }

    /// Returns whether nobody can tell if the commit existed at a time.
    #[must_use]
    pub fn is_in_doubt_at(self, time_ms: u64) -> bool {
        !self.is_reliable && (self.earliest_ms..self.latest_ms).contains(&time_ms)
    }
}

/// The times of a volume's commits on this node. Clones share their knowledge.
#[derive(Clone, Debug, Default)]
pub struct CommitTimes(Arc<RwLock<ArrivalLog>>);

impl CommitTimes {
    /// Returns the time of the commit with the given stamp.
    #[must_use]
    pub fn time_of(&self, stamp: Stamp) -> CommitTime {
        // The log may not have seen the latest commit, or the latest step of the clock.
        let time = read_lock(&self.0).time_of(stamp);
        let now_ms = clock::now_ms();
        CommitTime {
            ms: time.ms.min(now_ms),
            earliest_ms: time.earliest_ms.min(now_ms),
            latest_ms: time.latest_ms.min(now_ms),
            arrived_ms: time.arrived_ms.min(now_ms),
            is_reliable: time.is_reliable,
        }
    }

    /// Runs `read` on the log.
    pub fn read<T>(&self, read: impl FnOnce(&ArrivalLog) -> T) -> T {
        read(&read_lock(&self.0))
    }

    /// Runs `change` on the log.
    pub fn update<T>(&self, change: impl FnOnce(&mut ArrivalLog) -> T) -> T {
        change(&mut write_lock(&self.0))
    }
}
