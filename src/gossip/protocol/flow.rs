//! Limits the rate of a node's state updates, after van Renesse et al., "Efficient Reconciliation
//! and Flow Control for Anti-Entropy Protocols" (2008).
//!
//! Every node receives every update, so all nodes see the same overload. A writer then lowers its
//! rate by a factor, and otherwise raises its rate by a constant, which evens out the rates of all
//! writers. Pure logic.

use std::collections::BTreeMap;
use std::time::Duration;

/// After an overload, the group aims at this part of the budget.
const BACK_OFF: f64 = 0.85;
/// The smallest rate, as a part of an equal share.
const SHARE_MIN: f64 = 0.25;
/// A member counts as a writer for this long after its last update.
const WRITER_MEMORY: Duration = Duration::from_secs(30);

/// A token bucket with an adaptive rate. Rates are bytes per second.
#[derive(Debug, Default)]
pub(super) struct UpdateFlow {
    budget: f64,
    rate: f64,
    /// The time from which the next update may be written.
    free_at: Duration,
    period_start: Duration,
    /// The updates of all members in this period.
    used_bytes: f64,
    /// The moving average of the group's rate.
    used: f64,
    /// When each recent writer last wrote.
    writers: BTreeMap<u64, Duration>,
    was_limited: bool,
}

impl UpdateFlow {
    pub(super) fn new(budget: u64) -> Self {
        Self {
            budget: budget as f64,
            rate: budget as f64,
            ..Self::default()
        }
    }

    /// Counts an update of any member.
    pub(super) fn observe(&mut self, writer: u64, bytes: usize) {
        self.used_bytes += bytes as f64;
        self.writers.insert(writer, self.period_start);
    }

    /// Returns the time to wait for, if the local node may not write now.
    pub(super) fn blocked_until(&mut self, now: Duration) -> Option<Duration> {
        let is_blocked = now < self.free_at;
        self.was_limited |= is_blocked;
        is_blocked.then_some(self.free_at)
    }

    /// Charges a local update. Unused time of up to one second pays for it.
    pub(super) fn charge(&mut self, bytes: usize, now: Duration) {
        let start = self.free_at.max(now.saturating_sub(Duration::from_secs(1)));
        self.free_at = start + Duration::from_secs_f64(bytes as f64 / self.rate);
    }

    /// Ends a period and adapts the rate.
    pub(super) fn adapt(&mut self, members: usize, is_congested: bool, now: Duration) {
        let seconds = now.saturating_sub(self.period_start).as_secs_f64();
        // Large updates are rare, so a single period says little.
        self.used = f64::midpoint(self.used, self.used_bytes / seconds.max(1e-3));
        let used = self.used;
        let share = self.budget / members.max(1) as f64;
        let old_rate = self.rate;
        if used > self.budget || is_congested {
            self.rate *= BACK_OFF * (self.budget / used).min(1.0);
        } else if self.was_limited || now < self.free_at {
            let step = (self.budget - used) / (2 * self.writers.len().max(1)) as f64;
            // Other writers may be about to start, and are not counted yet.
            self.rate += step.min(self.rate);
        } else {
            // An idle node keeps no claim: all members may start to write at once.
            self.rate = share;
        }
        self.rate = self.rate.clamp(SHARE_MIN * share, self.budget);
        if let Some(debt) = self.free_at.checked_sub(now) {
            self.free_at = now + debt.mul_f64(old_rate / self.rate);
        }
        self.period_start = now;
        self.used_bytes = 0.0;
        self.was_limited = false;
        self.writers.retain(|_, at| now < *at + WRITER_MEMORY);
    }
}
