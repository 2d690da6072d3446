//! Limits the downloads that only move existing copies, so that they do not get in people's way.

/// While the downloads yield, they run for one part in this many of the time, which includes the
/// requests still in flight. A share of the time needs no estimate of the speed. The
/// disk gets about twice that share, because it writes the chunks during the pauses.
const TIME_PARTS: i64 = 10;
/// The downloads resume once they may run for this long.
const RUN_MS: i64 = 100;
/// Requests that hang cause a pause as if they had taken this long.
const OVERRUN_MS_MAX: i64 = 5000;
/// Unused allowance accumulates for at most this long.
const BURST_MS: u64 = 250;
/// The downloads yield for this long after a reader has waited.
const READER_MS: u64 = 2000;

/// The limits of paced downloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DownloadPace {
    /// The most bytes per second.
    pub rate: Option<u64>,
    /// Whether people are writing.
    pub is_yielding: bool,
}

/// Decides whether a paced download may send a request.
#[derive(Debug, Default)]
pub(super) struct DownloadPacer {
    pub(super) pace: DownloadPace,
    /// In thousandths of a byte. Negative after a chunk that was larger than the allowance.
    allowance: i128,
    /// Grows by one each millisecond, and shrinks by `TIME_PARTS` while the downloads run.
    time_credit: i64,
    is_resting: bool,
    /// Whether paced requests have been in flight since the last refill.
    pub(super) has_requests: bool,
    refilled_ms: u64,
    reader_until_ms: u64,
}

impl DownloadPacer {
    pub(super) fn note_reader(&mut self, now: u64) {
        self.reader_until_ms = now + READER_MS;
    }

    pub(super) fn refill(&mut self, now: u64) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.refilled_ms, now));
        self.allowance = self.pace.rate.map_or(0, |rate| {
            let earned = |ms: u64| i128::from(rate) * i128::from(ms);
            (self.allowance + earned(elapsed)).min(earned(BURST_MS))
        });
        if !self.pace.is_yielding && now >= self.reader_until_ms {
            self.time_credit = 0;
            self.is_resting = false;
            return;
        }
        let least = -OVERRUN_MS_MAX * TIME_PARTS;
        let most = RUN_MS * TIME_PARTS;
        let gain = 1 - TIME_PARTS * i64::from(self.has_requests || !self.is_resting);
        let change = gain.saturating_mul(i64::try_from(elapsed).unwrap_or(i64::MAX));
        self.time_credit = self.time_credit.saturating_add(change).clamp(least, most);
        self.is_resting = self.time_credit <= 0 || self.is_resting && self.time_credit < most;
    }

    pub(super) fn is_open(&self) -> bool {
        (self.pace.rate.is_none() || self.allowance > 0) && !self.is_resting
    }

    pub(super) fn spend(&mut self, bytes: u32) {
        self.allowance -= i128::from(bytes) * 1000;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the chunks of 100 kB sent in 1,200 s, on a link that needs `chunk_ms` for each.
    fn chunks_sent(rate: Option<u64>, is_yielding: bool, chunk_ms: u64) -> u64 {
        let mut pacer = DownloadPacer {
            pace: DownloadPace { rate, is_yielding },
            ..DownloadPacer::default()
        };
        let mut sent = 0;
        let mut arrival = 0;
        for now in 0..1_200_000 {
            pacer.refill(now);
            if arrival <= now && pacer.is_open() {
                pacer.spend(100_000);
                sent += 1;
                arrival = now + chunk_ms;
            }
            pacer.has_requests = arrival > now;
        }
        sent
    }

    #[test]
    fn the_rate_limits_the_requests() {
        assert_eq!(chunks_sent(None, false, 1), 1_200_000);
        assert_eq!(chunks_sent(Some(1_000_000), false, 1), 12_000);
        assert_eq!(chunks_sent(Some(10_000), false, 1), 120);
        assert!(chunks_sent(Some(1_000_000), true, 1) <= 12_000);
    }

    #[test]
    fn yielding_takes_a_tenth_of_fast_and_slow_links() {
        for chunk_ms in [1, 30, 500, 3000] {
            let percent = (chunks_sent(None, true, chunk_ms) * chunk_ms + 6000) / 12_000;
            assert_eq!(percent, 10, "{chunk_ms} ms for a chunk");
        }
    }
}
