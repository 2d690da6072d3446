//! The phi accrual failure detector (Hayashibara et al., 2004), for one neighbour.
//!
//! Phi is -log10 of the probability that a live neighbour stays silent for as long as this one has.
//! The pauses between heartbeats count as normally distributed. Pure logic.

use std::time::Duration;

/// The weight of a new pause in the moving mean and variance.
const SAMPLE_WEIGHT: f64 = 1.0 / 32.0;
/// The smallest deviation, in heartbeat intervals. A regular history must not make a single lost
/// heartbeat look like a failure.
const DEVIATION_MIN: f64 = 0.3;
/// Longer pauses are outages, which say nothing about a healthy link.
const SAMPLE_MAX: f64 = 4.0;

/// The history of a neighbour's heartbeats. Pauses are measured in heartbeat intervals.
#[derive(Debug)]
pub(super) struct PhiDetector {
    interval: Duration,
    last: Duration,
    mean: f64,
    variance: f64,
}

impl PhiDetector {
    pub(super) fn new(interval: Duration, now: Duration) -> Self {
        Self {
            interval,
            last: now,
            mean: 1.0,
            variance: 0.0,
        }
    }

    pub(super) fn hear(&mut self, now: Duration) {
        // A busy neighbour sends early, which promises nothing about its next heartbeat.
        let error = self.silence(now).clamp(1.0, SAMPLE_MAX) - self.mean;
        self.mean += SAMPLE_WEIGHT * error;
        self.variance += SAMPLE_WEIGHT * (error * error - self.variance);
        self.last = now;
    }

    /// Forgets the current silence.
    pub(super) fn excuse(&mut self, now: Duration) {
        self.last = now;
    }

    /// Returns the intervals by which the silence exceeds the mean pause.
    pub(super) fn lateness(&self, now: Duration) -> f64 {
        self.silence(now) - self.mean
    }

    pub(super) fn phi(&self, now: Duration) -> f64 {
        let z = self.lateness(now) / self.variance.sqrt().max(DEVIATION_MIN);
        // The logistic approximation of the normal distribution (Bowling et al., 2009).
        (z * (1.5976 + 0.070_566 * z * z)).exp().ln_1p() / std::f64::consts::LN_10
    }

    fn silence(&self, now: Duration) -> f64 {
        now.saturating_sub(self.last)
            .div_duration_f64(self.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds_until_suspected(pauses: &[u64]) -> f64 {
        let mut now = Duration::ZERO;
        let mut detector = PhiDetector::new(Duration::from_secs(1), now);
        for pause in pauses.iter().cycle().take(200) {
            now += Duration::from_secs(*pause);
            detector.hear(now);
        }
        let mut silences = (0..1000).map(|tenths| Duration::from_millis(100 * tenths));
        let silence = silences.find(|silence| detector.phi(now + *silence) > 8.0);
        silence.unwrap().as_secs_f64()
    }

    #[test]
    fn an_irregular_neighbour_gets_more_time() {
        assert!((2.2..3.0).contains(&seconds_until_suspected(&[1])));
        assert!((5.0..8.0).contains(&seconds_until_suspected(&[1, 1, 3, 1, 2])));
    }
}
