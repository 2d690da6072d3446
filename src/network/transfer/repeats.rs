//! Limits how often a node of a large cell sends one chunk, so that the receivers pass it on instead. Pure.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use cellfs_storage::chunk::ChunkId;
use lru::LruCache;

const SENDS_MAX: u8 = 3;
const CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 15).expect("not zero");

/// How often, and when last, each of the latest chunks was sent.
#[derive(Debug, Default)]
pub(super) struct RepeatLimiter(Option<LruCache<ChunkId, (u8, Instant)>>);

impl RepeatLimiter {
    /// Returns whether a chunk may be sent now, and counts it if so. After `count_lasts` without a send, the count starts
    /// again, because the receivers may have gone.
    pub(super) fn admit(&mut self, chunk: ChunkId, now: Instant, count_lasts: Duration) -> bool {
        let counts = self.0.get_or_insert_with(|| LruCache::new(CHUNKS_MAX));
        let (sends, last) = counts.get_or_insert_mut(chunk, || (0, now));
        if now.saturating_duration_since(*last) >= count_lasts {
            *sends = 0;
        }
        let is_allowed = *sends < SENDS_MAX;
        if is_allowed {
            *sends += 1;
            *last = now;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_do_not_prolong_the_wait() {
        let mut limiter = RepeatLimiter::default();
        let start = Instant::now();
        let minute = Duration::from_secs(60);
        let mut admit = |bytes: &[u8], s| {
            limiter.admit(ChunkId::of(bytes), start + Duration::from_secs(s), minute)
        };
        let admitted: Vec<u64> = (0..70).filter(|s| admit(b"a", *s)).collect();
        assert_eq!(admitted, [0, 1, 2, 62, 63, 64]);
        assert!(admit(b"b", 70));
    }
}
