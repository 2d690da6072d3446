//! Keeps the streams of all links within the node's [`RateLimits`].
//!
//! Each direction has a clock that every transferred byte moves forward. A stream waits for the time that
//! the clock showed when it asked, and then moves a small piece, so streams take turns.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cellfs_base::rate_limits::RateLimits;
use cellfs_base::sync::lock;
use tokio::time::{Instant, Sleep, sleep_until};

/// A piece takes a fiftieth of a second.
const PIECES_PER_SECOND: u64 = 50;
const PIECE_BYTES_MIN: u64 = 512;
/// Timers fire late, so a stream may catch up with this much.
const CATCH_UP_TIME: Duration = Duration::from_millis(20);
/// A private address with a longer round trip is behind a VPN.
const LOCAL_ROUND_TRIP_MAX: Duration = Duration::from_millis(20);
/// A transfer lengthens the round trip, so a short one counts for this long.
const NEARNESS_LASTS: Duration = Duration::from_secs(60);
/// How often a limited link looks at its path.
const PATH_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The direction of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    Upload,
    Download,
}

/// The limits of a node, and when each direction is free again.
#[derive(Debug)]
pub(crate) struct NodeThrottle(Mutex<(RateLimits, [Instant; 2])>);

impl NodeThrottle {
    pub(crate) fn new(limits: RateLimits) -> Self {
        Self(Mutex::new((limits, [Instant::now(); 2])))
    }

    pub(crate) fn limits(&self) -> RateLimits {
        lock(&self.0).0
    }

    pub(crate) fn set_limits(&self, limits: RateLimits) {
        *lock(&self.0) = (limits, [Instant::now(); 2]);
    }
}

/// Returns whether a peer is on the local network.
fn is_local(ip: IpAddr, round_trip: Duration) -> bool {
    let is_private = match ip.to_canonical() {
        ip if ip.is_loopback() => return true,
        IpAddr::V4(ip) => ip.is_private() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    };
    is_private && round_trip <= LOCAL_ROUND_TRIP_MAX
}

/// Returns the address and the round trip of a link's path.
type PathProbe = Box<dyn Fn() -> Option<(IpAddr, Duration)> + Send + Sync>;

/// Follows whether a peer is on the local network. A connection outlasts a move to another network.
pub(crate) struct PeerLocality {
    probe: PathProbe,
    seen: Mutex<PathObservation>,
}

#[derive(Default)]
struct PathObservation {
    checked: Option<Instant>,
    /// The address at which the peer was last near, and when.
    near: Option<(IpAddr, Instant)>,
}

cellfs_base::opaque_debug!(PeerLocality);

impl PeerLocality {
    pub(crate) fn new(probe: PathProbe) -> Arc<Self> {
        let seen = Mutex::default();
        Arc::new(Self { probe, seen })
    }

    pub(crate) fn is_local(&self) -> bool {
        let now = Instant::now();
        let PathObservation { checked, near } = &mut *lock(&self.seen);
        if checked.is_none_or(|at| now - at >= PATH_CHECK_INTERVAL) {
            *checked = Some(now);
            *near = (self.probe)().and_then(|(ip, round_trip)| {
                if is_local(ip, round_trip) {
                    Some((ip, now))
                } else {
                    near.filter(|&(near_ip, seen_at)| {
                        near_ip == ip && now - seen_at < NEARNESS_LASTS
                    })
                }
            });
        }
        near.is_some()
    }
}

/// The node's limits as they apply to one link.
#[derive(Clone, Debug)]
pub(crate) struct LinkThrottle {
    pub(crate) node: Arc<NodeThrottle>,
    pub(crate) locality: Arc<PeerLocality>,
}

impl LinkThrottle {
    /// Returns the limit of a direction, and when the direction is free.
    pub(crate) fn limit(&self, direction: Direction) -> Option<(u64, Instant)> {
        let (limits, free_at) = *lock(&self.node.0);
        let rate = [limits.upload, limits.download][direction as usize];
        let rate = rate.filter(|_| limits.limit_local || !self.locality.is_local())?;
        Some((rate.max(1), free_at[direction as usize]))
    }

    pub(crate) fn for_stream(&self, direction: Direction) -> StreamThrottle {
        StreamThrottle {
            link: self.clone(),
            direction,
            turn: None,
        }
    }
}

/// Paces one stream.
#[derive(Debug)]
pub(crate) struct StreamThrottle {
    link: LinkThrottle,
    direction: Direction,
    /// Ends when the stream may move its next piece.
    turn: Option<Pin<Box<Sleep>>>,
}

impl StreamThrottle {
    /// Waits for the stream's turn. Returns the most bytes to move, which [`Self::count`] must get.
    pub(crate) fn poll_turn(&mut self, context: &mut Context<'_>) -> Poll<usize> {
        let Some((rate, free_at)) = self.link.limit(self.direction) else {
            return Poll::Ready(usize::MAX);
        };
        if self.turn.is_some() || free_at > Instant::now() {
            let turn = self
                .turn
                .get_or_insert_with(|| Box::pin(sleep_until(free_at)));
            ready!(turn.as_mut().poll(context));
        }
        let piece = (rate / PIECES_PER_SECOND).max(PIECE_BYTES_MIN);
        Poll::Ready(usize::try_from(piece).unwrap_or(usize::MAX))
    }

    /// Ends the turn, in which the stream has moved `bytes`.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.turn = None;
        if let Some((rate, _)) = self.link.limit(self.direction) {
            // The headers of packets add about a sixteenth.
            let micros = (bytes as u64 + bytes as u64 / 16).saturating_mul(1_000_000) / rate;
            let now = Instant::now();
            let free_at = &mut lock(&self.link.node.0).1[self.direction as usize];
            *free_at = now.checked_sub(CATCH_UP_TIME).unwrap_or(now).max(*free_at)
                + Duration::from_micros(micros);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds in which `streams` streams, one after the other or at once, move 1.6 MB.
    async fn seconds(
        link: &LinkThrottle,
        direction: Direction,
        streams: usize,
        at_once: usize,
    ) -> u64 {
        use futures::StreamExt;
        let began = Instant::now();
        let transfer = |_| async move {
            let mut stream = link.for_stream(direction);
            let mut left = 1_600_000 / streams;
            while left > 0 {
                let piece =
                    left.min(std::future::poll_fn(|context| stream.poll_turn(context)).await);
                stream.count(piece);
                left -= piece;
            }
        };
        futures::stream::iter(0..streams)
            .for_each_concurrent(at_once, transfer)
            .await;
        (began.elapsed() + Duration::from_millis(500)).as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn limit_holds_for_any_number_of_streams_and_spares_local_peers() {
        let limits = RateLimits {
            upload: Some(100_000),
            ..RateLimits::default()
        };
        let node = Arc::new(NodeThrottle::new(limits));
        let [far, local] = [[192, 0, 2, 1], [127, 0, 0, 1]].map(|ip: [u8; 4]| LinkThrottle {
            node: node.clone(),
            locality: PeerLocality::new(Box::new(move || Some((ip.into(), Duration::ZERO)))),
        });
        for (streams, at_once) in [(1, 1), (8, 8), (2000, 1), (2000, 16)] {
            assert_eq!(seconds(&far, Direction::Upload, streams, at_once).await, 17);
        }
        assert_eq!(seconds(&far, Direction::Download, 1, 1).await, 0);
        assert_eq!(seconds(&local, Direction::Upload, 1, 1).await, 0);
        node.set_limits(RateLimits {
            limit_local: true,
            ..limits
        });
        assert_eq!(seconds(&local, Direction::Upload, 1, 1).await, 17);
    }

    #[tokio::test(start_paused = true)]
    async fn locality_follows_the_path_and_ignores_a_short_delay() {
        let path = Arc::new(Mutex::new(None));
        let probed = path.clone();
        let locality = PeerLocality::new(Box::new(move || *lock(&probed)));
        for (host, ms, seconds, is_local) in [
            (1, 90, 1, false),
            (1, 5, 1, true),
            (1, 90, 55, true),
            (1, 90, 6, false),
            (1, 5, 1, true),
            (2, 90, 1, false),
        ] {
            *lock(&path) = Some(([10, 0, 0, host].into(), Duration::from_millis(ms)));
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(locality.is_local(), is_local, "{host} {ms} {seconds}");
        }
    }

    #[test]
    fn local_peer_has_a_private_address_and_is_near() {
        let judge = |ip: &str, ms| is_local(ip.parse().unwrap(), Duration::from_millis(ms));
        assert!(judge("192.168.1.7", 3) && judge("fe80::1", 3) && judge("::ffff:127.0.0.1", 90));
        assert!(!judge("10.8.0.2", 90) && !judge("203.0.113.5", 3));
    }
}
