//! Decides when a backup is made, and when one expires. Pure.
//!
//! Invariants: the latest backup never expires. No wrong clock makes a backup go before the node has run for half
//! of the period.

use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);
/// The longest pause between two rounds, and that while a backup waits for its turn.
const PAUSE_MAX: Duration = Duration::from_secs(60);
const SHORT_PAUSE: Duration = Duration::from_secs(1);

/// Why another backup is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackupNeed {
    Nothing,
    /// The volumes have changed.
    Change,
    /// There is no backup, or the latest lacks content.
    Completion,
    /// A deletion waits.
    Deletion,
}

/// Returns the time between two regular backups. A period of under two days gets at least two.
fn interval(period: Duration) -> Duration {
    DAY.min(period / 2)
}

/// Returns how long after a purge the last backup with its content expires.
pub fn longest_hold(period: Duration) -> Duration {
    period + interval(period)
}

/// The pace of the backups of one run of the node.
#[derive(Clone, Debug)]
pub(super) struct BackupPace {
    period: Duration,
    /// The running time since the last backup of any kind, and since the last one for a deletion.
    since_backup: Duration,
    since_deletion: Duration,
}

impl BackupPace {
    pub(super) fn new(period: Duration) -> Self {
        Self {
            period,
            since_backup: Duration::ZERO,
            since_deletion: DAY,
        }
    }

    pub(super) fn advance(&mut self, elapsed: Duration) {
        self.since_backup += elapsed;
        self.since_deletion += elapsed;
    }

    pub(super) fn note_backup(&mut self, need: BackupNeed) {
        self.since_backup = Duration::ZERO;
        if need == BackupNeed::Deletion {
            self.since_deletion = Duration::ZERO;
        }
    }

    /// Returns the time until the next round.
    pub(super) fn pause(&self, is_waiting: bool) -> Duration {
        if is_waiting {
            SHORT_PAUSE
        } else {
            (interval(self.period) / 10).clamp(SHORT_PAUSE, PAUSE_MAX)
        }
    }

    /// Returns whether to make a backup now. `latest_s` is the time of the latest one.
    pub(super) fn is_due(
        &self,
        need: BackupNeed,
        latest_s: Option<u64>,
        now_s: u64,
        is_receiving: bool,
    ) -> bool {
        let interval = interval(self.period);
        // The running time covers a clock that was set back.
        let is_old = self.since_backup >= interval
            || latest_s
                .is_some_and(|latest_s| now_s.saturating_sub(latest_s) >= interval.as_secs());
        match need {
            BackupNeed::Nothing => false,
            BackupNeed::Change => is_old,
            BackupNeed::Completion => is_old || !is_receiving,
            // Each purge rewrites the packs, so a member could otherwise fill the disk.
            BackupNeed::Deletion => self.since_deletion >= interval / 24,
        }
    }

    /// Returns how many of the oldest backups have expired. A time is the clock in seconds and the running time in
    /// milliseconds.
    ///
    /// A backup stands for the cell's state until the next one is made, so its period begins then.
    pub(super) fn count_expired(&self, backups: &[(u64, u64)], now: (u64, u64)) -> usize {
        let has_passed = |(time_s, running_ms): &&(u64, u64)| {
            now.0.saturating_sub(*time_s) >= self.period.as_secs()
                && Duration::from_millis(now.1.saturating_sub(*running_ms)) >= self.period / 2
        };
        backups.iter().skip(1).take_while(has_passed).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: u64 = 86_400;

    fn at(day: u64, running_days: u64) -> (u64, u64) {
        (day * DAY_S, running_days * DAY_S * 1000)
    }

    #[test]
    fn a_backup_expires_a_period_after_the_next_one_and_only_while_the_node_runs() {
        let pace = BackupPace::new(30 * DAY);
        let backups = [at(0, 0), at(1, 1), at(100, 100)];
        for (now, expired) in [
            (at(30, 30), 0),
            (at(31, 31), 1),
            (at(129, 129), 1),
            (at(130, 130), 2),
            (at(900, 900), 2),
        ] {
            assert_eq!(pace.count_expired(&backups, now), expired, "{now:?}");
        }

        // The clock is a year ahead, or the node was off for that long.
        assert_eq!(pace.count_expired(&backups, at(465, 100)), 1);
        assert_eq!(pace.count_expired(&backups, at(465, 115)), 2);
    }

    #[test]
    fn changes_are_saved_daily_and_deletions_at_once_and_then_hourly() {
        let mut pace = BackupPace::new(30 * DAY);
        let is_due = |pace: &BackupPace, need, now_s| pace.is_due(need, Some(DAY_S), now_s, true);
        assert!(!is_due(&pace, BackupNeed::Change, 2 * DAY_S - 1));
        assert!(is_due(&pace, BackupNeed::Change, 2 * DAY_S));
        assert!(!is_due(&pace, BackupNeed::Nothing, 9 * DAY_S));
        assert!(!is_due(&pace, BackupNeed::Completion, DAY_S));
        assert!(pace.is_due(BackupNeed::Completion, None, 0, false));

        assert!(is_due(&pace, BackupNeed::Deletion, DAY_S));
        pace.note_backup(BackupNeed::Deletion);
        pace.advance(DAY / 25);
        assert!(!is_due(&pace, BackupNeed::Deletion, 9 * DAY_S));
        pace.advance(DAY);
        assert!(is_due(&pace, BackupNeed::Deletion, DAY_S));
        assert!(
            is_due(&pace, BackupNeed::Change, 0),
            "the clock was set back"
        );
    }
}
