//! The pauses between attempts that keep failing. Each is twice as long as the one before, up to a limit.
//!
//! Pure. The caller keeps the count or the last pause, and adds jitter where nodes must not act in step.

use std::time::Duration;

/// The shortest and the longest pause of one kind of attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The pause after the first failure.
    pub first: Duration,
    /// No pause is longer.
    pub longest: Duration,
}

impl Backoff {
    /// Returns the pauses from `first` to `longest`.
    ///
    /// # Panics
    /// If `first` is zero, or longer than `longest`.
    #[must_use]
    pub const fn new(first: Duration, longest: Duration) -> Self {
        assert!(!first.is_zero() && first.as_nanos() <= longest.as_nanos());
        Self { first, longest }
    }

    /// Like [`Self::new`], in seconds.
    #[must_use]
    pub const fn from_secs(first: u64, longest: u64) -> Self {
        Self::new(Duration::from_secs(first), Duration::from_secs(longest))
    }

    /// Like [`Self::new`], in milliseconds.
    #[must_use]
    pub const fn from_millis(first: u64, longest: u64) -> Self {
        Self::new(Duration::from_millis(first), Duration::from_millis(longest))
    }

    /// Returns the pause that follows the pause `previous`, which is zero after a success.
    #[must_use]
    pub fn next(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).clamp(self.first, self.longest)
    }

    /// Returns the pause after a failure that `earlier_failures` have preceded in a row.
    #[must_use]
    pub fn after(self, earlier_failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(earlier_failures);
        self.first.saturating_mul(factor).min(self.longest)
    }

    /// Like [`Self::after`], for state machines that count in milliseconds.
    #[must_use]
    pub fn after_ms(self, earlier_failures: u32) -> u64 {
        u64::try_from(self.after(earlier_failures).as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_by_either_way_of_counting() {
        let backoff = Backoff::from_millis(100, 500);
        let mut pause = Duration::ZERO;
        for (failures, expected_ms) in (0..).zip([100, 200, 400, 500, 500]) {
            pause = backoff.next(pause);
            assert_eq!(pause, Duration::from_millis(expected_ms));
            assert_eq!(backoff.after_ms(failures), expected_ms);
        }
        assert_eq!(backoff.after(u32::MAX), backoff.longest);
        assert_eq!(backoff.next(Duration::MAX), backoff.longest);
    }
}
