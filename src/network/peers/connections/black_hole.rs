//! Recognizes a path that carries only small packets.
//!
//! QUIC needs packets of 1,200 bytes, and tests a path for them only when the path is new. Pings keep a path alive
//! that has become narrower since, while no content passes. QUIC's counters of lost packets do not show that in time,
//! because a packet counts as lost only after a later one is acknowledged. Pure.

use std::time::{Duration, Instant};

use cellfs_base::timeouts;

/// A little less than QUIC's smallest full packet.
const FULL_PACKET_BYTES: u64 = 1180;
/// A bad link seldom loses this many packets in a row.
const UNANSWERED_PACKETS_MIN: u32 = 8;
/// QUIC gives up a silent path first, and moves to another one without ending the connection.
const UNANSWERED_TIME_MIN: Duration = timeouts::CONNECTION.saturating_add(Duration::from_secs(1));

/// The full packets that a path has sent since it last had one acknowledged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlackHoleDetector {
    /// When the first and the last of them were sent.
    period: Option<(Instant, Instant)>,
    packets: u32,
    round_trip: Duration,
}

impl BlackHoleDetector {
    pub(super) fn note_sent(&mut self, now: Instant, bytes: u16, mtu: u16) {
        // A larger packet probes for a larger MTU, and is often lost.
        if u64::from(bytes) >= FULL_PACKET_BYTES && bytes <= mtu {
            self.period = Some((self.period.map_or(now, |(since, _)| since), now));
            self.packets = self.packets.saturating_add(1);
        }
    }

    pub(super) fn note_acknowledged(&mut self, bytes: u64, round_trip: Duration) {
        if bytes >= FULL_PACKET_BYTES {
            *self = Self::default();
        }
        self.round_trip = round_trip;
    }

    pub(super) fn is_black_hole(&self) -> bool {
        let limit = timeouts::with_round_trips(UNANSWERED_TIME_MIN, self.round_trip);
        self.packets >= UNANSWERED_PACKETS_MIN
            && self
                .period
                .is_some_and(|(first, last)| last - first >= limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a ping and a packet of `bytes` each second. Returns the second in which the path is given up.
    fn find_verdict(bytes: u16, round_trip_ms: u64, arrives: impl Fn(u64) -> bool) -> Option<u64> {
        let mut detector = BlackHoleDetector::default();
        let start = Instant::now();
        let round_trip = Duration::from_millis(round_trip_ms);
        (0..600).find(|second| {
            let now = start + Duration::from_secs(*second);
            detector.note_sent(now, 40, 1200);
            detector.note_acknowledged(40, round_trip);
            detector.note_sent(now, bytes, 1200);
            if arrives(*second) {
                detector.note_acknowledged(bytes.into(), round_trip);
            }
            detector.is_black_hole()
        })
    }

    #[test]
    fn only_lasting_loss_of_all_full_packets_is_a_black_hole() {
        assert_eq!(find_verdict(1200, 0, |second| second < 100), Some(109));
        assert_eq!(find_verdict(1200, 2000, |_| false), Some(17));
        assert_eq!(find_verdict(1200, 0, |second| second % 9 == 0), None);
        assert_eq!(find_verdict(1452, 0, |_| false), None, "probes of the MTU");
    }
}
