//! Decides when a voter stands for election. Pure logic.
//!
//! Each candidacy raises the term, and the other voters must then outbid that term. A voter whose log is behind
//! cannot win, so that voter pauses until a better candidate has had time to win.

use std::time::{Duration, Instant};

/// The time that a message between voters and the answer may take.
pub(super) const MESSAGE_MS: u64 = 2500;
/// A voter stands after the leader has been silent for this long, plus the jitter. The other voters refuse any
/// candidate for a slightly shorter time.
const LEADER_SILENCE: Duration = Duration::from_millis(MESSAGE_MS + 200);
/// The silence before a voter stands again after an election without a winner.
const ELECTION_PAUSE: Duration = Duration::from_millis(300);
/// The upper bound of the random part of each wait.
pub(super) const JITTER_MS: u64 = 1000;

/// The times that decide a voter's next candidacy.
#[derive(Debug)]
pub(super) struct ElectionTimer {
    /// The last word of a leader, or the last heartbeat or election of this voter.
    active_at: Instant,
    jitter: Duration,
    /// When another voter last answered a candidacy with a later log.
    behind_at: Option<Instant>,
}

impl ElectionTimer {
    pub(super) fn new(now: Instant, jitter: Duration) -> Self {
        Self {
            active_at: now,
            jitter,
            behind_at: None,
        }
    }

    pub(super) fn note_activity(&mut self, now: Instant, jitter: Duration) {
        self.active_at = now;
        self.jitter = jitter;
    }

    pub(super) fn note_later_log(&mut self, now: Instant) {
        self.behind_at = Some(now);
    }

    pub(super) fn silence(&self, now: Instant) -> Duration {
        now - self.active_at
    }

    /// Returns whether to stand now. `round_trip` is that of the slowest link to a voter.
    pub(super) fn is_due(&self, now: Instant, has_leader: bool, round_trip: Duration) -> bool {
        let retry = ELECTION_PAUSE + 3 * round_trip.min(Duration::from_millis(MESSAGE_MS));
        // The better candidate may still wait for its leader, and learns the current term only by losing once.
        let pause = LEADER_SILENCE + retry + 2 * Duration::from_millis(JITTER_MS);
        let patience = if has_leader { LEADER_SILENCE } else { retry };
        self.silence(now) >= patience + self.jitter
            && self
                .behind_at
                .is_none_or(|behind_at| now - behind_at >= pause)
    }
}

#[cfg(test)]
mod tests {
    use testkit::SeededRng;

    use super::*;

    /// Two voters survive their leader. The first has the shorter log, and wins a tie of the terms.
    fn count_lost_elections(seed: u64) -> u32 {
        let mut rng = SeededRng::new(seed);
        let round_trip = Duration::from_millis(rng.below(500_u64));
        let mut jitter = || Duration::from_millis(rng.below(JITTER_MS));
        let mut now = Instant::now();
        let [mut behind, mut ahead] = [(); 2].map(|()| ElectionTimer::new(now, jitter()));
        let mut term_behind = 0;
        let mut term_ahead = 0;
        let mut lost = 0;
        loop {
            now += Duration::from_millis(200);
            if behind.is_due(now, term_behind == 0, round_trip) {
                term_behind += 1;
                behind.note_activity(now, jitter());
                behind.note_later_log(now);
            }
            if ahead.is_due(now, term_ahead == 0, round_trip) {
                if term_ahead + 1 > term_behind {
                    return lost;
                }
                term_ahead = term_behind;
                lost += 1;
                ahead.note_activity(now, jitter());
            }
        }
    }

    #[test]
    fn a_voter_with_a_shorter_log_spoils_at_most_one_election() {
        let worst = (0..2000).map(count_lost_elections).max();
        assert_eq!(worst, Some(1));
    }

    #[test]
    fn a_voter_with_a_shorter_log_stands_again_if_nobody_wins() {
        let start = Instant::now();
        let mut timer = ElectionTimer::new(start, Duration::ZERO);
        timer.note_later_log(start);
        let is_due =
            |seconds| timer.is_due(start + Duration::from_secs(seconds), false, Duration::ZERO);
        assert_eq!([is_due(4), is_due(5)], [false, true]);
    }
}
