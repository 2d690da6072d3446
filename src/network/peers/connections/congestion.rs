//! Congestion control for QUIC: Cubic, which does not take scattered losses for congestion.
//!
//! Plain Cubic slows down at every loss, and so uses a tenth of a radio link that loses packets at any
//! speed. Here a loss counts only if a queue has lengthened the round trip, or losses are frequent.
//! The library's BBR is no alternative: it yields at 2 % loss, and needs minutes to fill a long link.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use noq_proto::RttEstimator;
use noq_proto::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use tokio::sync::Notify;

use super::black_hole::BlackHoleDetector;

/// The initial congestion window: 32 packets, as in browsers. With the default of 10, the first
/// chunk of a large file takes up to two more round trips.
const FIRST_WINDOW_BYTES: u64 = 32 * 1_452;
/// A higher share of lost packets means congestion, even without a queue.
const TOLERATED_LOSS: f64 = 0.06;
/// The share is an average over about this many packets.
const AVERAGED_PACKETS: f64 = 128.0;
/// A round trip of this many times the shortest one shows a queue.
const QUEUE_FACTOR: f64 = 1.3;
/// Round trips within this factor of each other count as unchanged.
const STEADY_FACTOR: f64 = 1.15;

/// What became of a sent packet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PacketFate {
    Acknowledged,
    Lost,
}

/// The signs that losses come from congestion.
#[derive(Clone, Copy, Debug, Default)]
struct CongestionSigns {
    loss_share: f64,
    has_queue: bool,
    /// The shortest round trip since the path has become longer, which the library does not notice.
    new_shortest: Option<Duration>,
    /// The largest window, and the round trip at that time, since the round trip has last changed.
    plateau: (u64, Duration),
}

impl CongestionSigns {
    fn count_packet(&mut self, fate: PacketFate) {
        let is_lost = fate == PacketFate::Lost;
        self.loss_share += (f64::from(is_lost) - self.loss_share) / AVERAGED_PACKETS;
    }

    /// Returns whether the path has turned out to be longer than it was.
    fn note_round_trip(&mut self, recent: Duration, shortest: Duration, window: u64) -> bool {
        let (largest, then) = self.plateau;
        let is_steady = recent.max(then) <= recent.min(then).mul_f64(STEADY_FACTOR);
        // Half the window would have shortened a queue of this connection, unless the queue still overflows.
        let is_longer = is_steady
            && self.has_queue
            && window <= largest / 2
            && self.loss_share <= TOLERATED_LOSS;
        if is_longer {
            self.new_shortest = Some(recent);
        }
        if is_longer || !is_steady || window > largest {
            self.plateau = (window, recent);
        }
        self.new_shortest = self.new_shortest.map(|shortest| shortest.min(recent));
        self.has_queue = recent > self.new_shortest.unwrap_or(shortest).mul_f64(QUEUE_FACTOR);
        is_longer
    }

    fn are_present(self) -> bool {
        self.has_queue || self.loss_share > TOLERATED_LOSS
    }
}

/// Makes a [`TolerantCubic`] for each path.
#[derive(Debug, Default)]
pub(crate) struct TolerantCubicFactory {
    /// Notified when a path turns out to be a [black hole](super::black_hole).
    pub(super) black_holes: Notify,
}

impl ControllerFactory for TolerantCubicFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(TolerantCubic {
            cubic: start_cubic(FIRST_WINDOW_BYTES, now, current_mtu),
            signs: CongestionSigns::default(),
            mtu: current_mtu,
            detector: BlackHoleDetector::default(),
            factory: self,
        })
    }
}

/// Returns whether the path of a controller carries only small packets.
pub(super) fn is_black_hole(controller: Box<dyn Controller>) -> bool {
    let own = controller.into_any().downcast::<TolerantCubic>();
    own.is_ok_and(|own| own.detector.is_black_hole())
}

/// Returns Cubic in slow start.
fn start_cubic(window: u64, now: Instant, mtu: u16) -> Box<dyn Controller> {
    let mut config = CubicConfig::default();
    config.initial_window(window);
    Arc::new(config).build(now, mtu)
}

#[derive(Debug)]
struct TolerantCubic {
    cubic: Box<dyn Controller>,
    signs: CongestionSigns,
    mtu: u16,
    detector: BlackHoleDetector,
    factory: Arc<TolerantCubicFactory>,
}

impl Controller for TolerantCubic {
    fn on_packet_lost(&mut self, bytes: u16, number: u64, now: Instant) {
        self.signs.count_packet(PacketFate::Lost);
        self.cubic.on_packet_lost(bytes, number, now);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        number: u64,
        is_app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.signs.count_packet(PacketFate::Acknowledged);
        self.detector.note_acknowledged(bytes, rtt.get());
        let window = self.cubic.window();
        if self.signs.note_round_trip(rtt.get(), rtt.min(), window) {
            // The window has shrunk for no reason, and would take minutes to grow back.
            self.cubic = start_cubic(window, now, self.mtu);
        }
        self.cubic
            .on_ack(now, sent, bytes, number, is_app_limited, rtt);
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, largest: u64) {
        self.cubic.on_sent(now, bytes, largest);
    }

    fn on_packet_sent(&mut self, now: Instant, bytes: u16, number: u64) {
        self.detector.note_sent(now, bytes, self.mtu);
        if self.detector.is_black_hole() {
            self.factory.black_holes.notify_one();
        }
        self.cubic.on_packet_sent(now, bytes, number);
    }

    fn on_cwnd_limited(&mut self) {
        self.cubic.on_cwnd_limited();
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        is_app_limited: bool,
        largest: Option<u64>,
    ) {
        self.cubic
            .on_end_acks(now, in_flight, is_app_limited, largest);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        is_ecn: bool,
        lost_bytes: u64,
        largest_lost: u64,
    ) {
        if is_persistent || is_ecn || self.signs.are_present() {
            self.cubic.on_congestion_event(
                now,
                sent,
                is_persistent,
                is_ecn,
                lost_bytes,
                largest_lost,
            );
        }
    }

    fn on_spurious_congestion_event(&mut self) {
        self.cubic.on_spurious_congestion_event();
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn on_ack_frequency_update(&mut self, threshold: u64, delay_max: Duration) {
        self.cubic.on_ack_frequency_update(threshold, delay_max);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            factory: Arc::clone(&self.factory),
            ..*self
        })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_queue_or_frequent_losses_mean_congestion() {
        let count_congested = |lost_every: usize, round_trip_ms| {
            let mut signs = CongestionSigns::default();
            signs.note_round_trip(
                Duration::from_millis(round_trip_ms),
                Duration::from_millis(600),
                100_000,
            );
            let is_congested = |n: &usize| {
                let fate = if n.is_multiple_of(lost_every) {
                    PacketFate::Lost
                } else {
                    PacketFate::Acknowledged
                };
                signs.count_packet(fate);
                signs.are_present()
            };
            (0..10_000).filter(is_congested).count()
        };
        assert_eq!(count_congested(50, 700), 0);
        assert_eq!(count_congested(50, 900), 10_000);
        assert!(count_congested(8, 600) > 9_800);
    }

    #[test]
    fn delay_that_a_smaller_window_does_not_shorten_is_no_queue() {
        let has_queue_after = |steps: &[(u64, u64)]| {
            let mut signs = CongestionSigns::default();
            for (window, ms) in steps {
                signs.note_round_trip(
                    Duration::from_millis(*ms),
                    Duration::from_millis(40),
                    *window,
                );
            }
            signs.has_queue
        };
        let longer_path = [(100, 600), (70, 610), (49, 595)];
        assert!(has_queue_after(&longer_path[..2]) && !has_queue_after(&longer_path));
        assert!(has_queue_after(&[
            (100, 600),
            (70, 420),
            (49, 294),
            (24, 150)
        ]));
        assert!(has_queue_after(&[&longer_path[..], &[(200, 900)]].concat()));
        assert!(has_queue_after(
            &[&longer_path[..], &[(50, 40), (90, 80)]].concat()
        ));
    }
}
