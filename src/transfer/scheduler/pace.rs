//! Limits the downloads that only move existing copies, so that they do not get in people's way.

/// While the downloads yield, they send requests for `OPEN_MS` of every `CYCLE_MS`. A share of the
/// time needs no estimate of the speed. The rest of a fifth is for the requests in flight.
const OPEN_MS: u64 = 100;
const CYCLE_MS: u64 = 1200;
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
    }

    pub(super) fn is_open(&self, now: u64) -> bool {
        let is_yielding = self.pace.is_yielding || now < self.reader_until_ms;
        (self.pace.rate.is_none() || self.allowance > 0)
            && (!is_yielding || now % CYCLE_MS < OPEN_MS)
    }

    pub(super) fn spend(&mut self, bytes: u32) {
        self.allowance -= i128::from(bytes) * 1000;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the chunks of 100 kB sent in 12 s, on a link that carries one each millisecond.
    fn chunks_sent(rate: Option<u64>, is_yielding: bool) -> usize {
        let mut pacer = DownloadPacer {
            pace: DownloadPace { rate, is_yielding },
            ..DownloadPacer::default()
        };
        let sends = |now: &u64| {
            pacer.refill(*now);
            let is_open = pacer.is_open(*now);
            pacer.spend(if is_open { 100_000 } else { 0 });
            is_open
        };
        (0..12_000).filter(sends).count()
    }

    #[test]
    fn rate_and_yielding_limit_the_requests() {
        assert_eq!(chunks_sent(None, false), 12_000);
        assert_eq!(chunks_sent(None, true), 1000);
        assert_eq!(chunks_sent(Some(1_000_000), false), 120);
        assert_eq!(chunks_sent(Some(10_000), false), 2);
        assert!(chunks_sent(Some(1_000_000), true) <= 120);
    }
}
