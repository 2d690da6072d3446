//! Decides when a lack of room fails the readers. Pure.
//!
//! A refused chunk makes the node free its cache, so the first refusals only delay a reader.

/// The time that the node gets to free its cache.
const GRACE_MS: u64 = 2_000;
/// After such a pause, the cache may have something to free again.
const FORGOTTEN_AFTER_MS: u64 = 10_000;

/// The times of the first and the last chunk that found no room, while none was stored.
#[derive(Debug, Default)]
pub(super) struct RoomShortage(Option<(u64, u64)>);

impl RoomShortage {
    /// Notes that a chunk was stored.
    pub(super) fn end(&mut self) {
        self.0 = None;
    }

    /// Notes that a reader's chunk has found no room. Returns whether the read is to fail.
    pub(super) fn note_refusal(&mut self, now: u64) -> bool {
        let recent = self.0.filter(|(_, last)| now < last + FORGOTTEN_AFTER_MS);
        let first = recent.map_or(now, |(first, _)| first);
        self.0 = Some((first, now));
        now >= first + GRACE_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_shortage_fails_reads() {
        let mut shortage = RoomShortage::default();
        let verdicts = [0, 500, 2_000, 2_001, 60_000].map(|now| shortage.note_refusal(now));
        assert_eq!(verdicts, [false, false, true, true, false]);
        shortage.end();
        assert!(!shortage.note_refusal(63_000));
    }
}
