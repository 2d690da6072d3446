//! Measures for how long downloads have been stuck although a connected node has their content.
//!
//! Stuck files take turns with queued ones, so the time belongs to no single file. The logic is pure.

use std::time::Duration;

use crate::transfer::scheduler::StallReason;

/// A stall that no file has shown for this long has ended. Longer than the delay before a file's next turn.
const FORGOTTEN_AFTER_MS: u64 = 2 * super::RETRY_DELAY_MS + 30_000;

/// The first and the latest time at which a download was stuck since a chunk was stored, and the cause.
#[derive(Debug, Default)]
pub(super) struct StallClock(Option<(u64, u64, StallReason)>);

impl StallClock {
    pub(super) fn note_progress(&mut self) {
        self.0 = None;
    }

    /// Takes the causes for which files are stuck now. Returns the stall's length and cause.
    pub(super) fn observe(
        &mut self,
        mut causes: impl Iterator<Item = StallReason>,
        now: u64,
    ) -> Option<(Duration, StallReason)> {
        let earlier = self
            .0
            .filter(|(_, last_seen, _)| now <= *last_seen + FORGOTTEN_AFTER_MS);
        let cause =
            causes.find(|cause| matches!(cause, StallReason::Disk | StallReason::HoldersSuspended));
        self.0 = cause.map_or(earlier, |why| {
            Some((earlier.map_or(now, |(since, ..)| since), now, why))
        });
        self.0
            .map(|(since, latest, why)| (Duration::from_millis(latest - since), why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use StallReason::{Disk, NoHolder};

    #[test]
    fn stall_outlasts_short_gaps_and_ends_with_progress() {
        let mut clock = StallClock::default();
        let seconds = |clock: &mut StallClock, cause: Option<StallReason>, now: u64| {
            clock
                .observe(cause.into_iter(), now * 1000)
                .map(|stall| stall.0.as_secs())
        };
        assert_eq!(seconds(&mut clock, Some(NoHolder), 0), None);
        assert_eq!(seconds(&mut clock, Some(Disk), 10), Some(0));
        assert_eq!(seconds(&mut clock, None, 20), Some(0));
        assert_eq!(seconds(&mut clock, Some(Disk), 30), Some(20));
        assert_eq!(seconds(&mut clock, Some(Disk), 1000), Some(0));
        clock.note_progress();
        assert_eq!(seconds(&mut clock, None, 1001), None);
    }
}
