//! Remembers which broadcasts have arrived, so that each is delivered once.
//!
//! Invariant: when memory runs short, unseen numbers become seen, never the reverse. Only a stream
//! that has been silent for [`IDLE_MAX`] is forgotten. Pure logic.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Far longer than any node keeps a message for repairs.
const IDLE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Ranges of missing numbers that a stream remembers.
const GAPS_MAX: usize = 4096;
/// With more streams than this, the older half is forgotten.
const STREAMS_MAX: usize = 1 << 17;

/// Identifies a broadcast. A stream is one run of one author.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BroadcastId {
    /// The author's run.
    #[serde(with = "postcard::fixint::le")]
    pub stream: u64,
    /// The position of the broadcast in its stream.
    pub number: u64,
}

#[derive(Debug, Default)]
struct StreamWindow {
    /// All numbers below are seen, except those in `gaps`.
    next: u64,
    /// Sorted and disjoint.
    gaps: Vec<Range<u64>>,
    touched: Duration,
}

impl StreamWindow {
    fn gap_with(&self, number: u64) -> Option<usize> {
        let at = self.gaps.partition_point(|gap| gap.end <= number);
        self.gaps.get(at)?.contains(&number).then_some(at)
    }
}

/// The set of broadcasts that have arrived.
#[derive(Debug, Default)]
pub struct SeenBroadcasts {
    streams: HashMap<u64, StreamWindow>,
    next_sweep: Duration,
}

impl SeenBroadcasts {
    pub(crate) fn contains(&self, id: BroadcastId) -> bool {
        let window = self.streams.get(&id.stream);
        window.is_some_and(|w| id.number < w.next && w.gap_with(id.number).is_none())
    }

    /// Adds a broadcast, and returns whether the broadcast is new.
    pub fn insert(&mut self, id: BroadcastId, now: Duration) -> bool {
        let Some(after) = id.number.checked_add(1) else {
            return false;
        };
        self.sweep(now);
        let window = self.streams.entry(id.stream).or_default();
        window.touched = now;
        if id.number >= window.next {
            let skipped = window.next..id.number;
            window.gaps.extend((!skipped.is_empty()).then_some(skipped));
            window.next = after;
        } else if let Some(at) = window.gap_with(id.number) {
            let gap = window.gaps[at].clone();
            let rest = [gap.start..id.number, after..gap.end].into_iter();
            window.gaps.splice(at..=at, rest.filter(|r| !r.is_empty()));
        } else {
            return false;
        }
        if window.gaps.len() > GAPS_MAX {
            window.gaps.remove(0);
        }
        true
    }

    fn sweep(&mut self, now: Duration) {
        if now >= self.next_sweep {
            self.next_sweep = now + IDLE_MAX / 24;
            self.streams.retain(|_, w| w.touched + IDLE_MAX > now);
        }
        if self.streams.len() >= STREAMS_MAX {
            let mut ages: Vec<_> = self.streams.iter().map(|(s, w)| (w.touched, *s)).collect();
            let median = *ages.select_nth_unstable(STREAMS_MAX / 2).1;
            self.streams.retain(|s, w| (w.touched, *s) > median);
        }
    }
}
