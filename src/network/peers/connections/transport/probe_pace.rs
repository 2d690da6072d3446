//! Keeps iroh's search for a better path cheap on a distant link.
//!
//! Above a round trip of 10 ms, both ends probe the path every minute, and each probe gets an answer of
//! 1,200 bytes. iroh has no switch for that. It repeats a probe after a tenth of the connection's
//! *initial* round trip, so a small initial value costs five probes where one would do. A large value
//! cannot be the default, because it also delays the repetition of a lost first packet.
//!
//! A dialler therefore measures the round trip with one handshake, and makes a second one with a fitting
//! initial value. An additional ALPN passes that value to the acceptor.

use std::net::IpAddr;
use std::time::Duration;

/// iroh looks for no better path below this round trip.
const PROBED_ROUND_TRIP_MIN: Duration = Duration::from_millis(10);
/// On a longer link, a second handshake costs more time than it saves bytes.
const REDIALLED_ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// The initial value also delays the repetition of a packet on a new path, after a change of address.
const INITIAL_ROUND_TRIP_MAX: Duration = Duration::from_secs(8);
const ALPN_PREFIX: &str = "cellfs/initial-rtt/";

/// Returns the initial round trip for a second handshake, if one is worthwhile.
pub(super) fn choose_initial_round_trip(peer: IpAddr, measured: Duration) -> Option<Duration> {
    // On loopback, only a busy processor makes the round trip long.
    let is_probed = !peer.to_canonical().is_loopback()
        && (PROBED_ROUND_TRIP_MIN..=REDIALLED_ROUND_TRIP_MAX).contains(&measured);
    // A fifth more than ten round trips allows for jitter.
    is_probed.then(|| (12 * measured).min(INITIAL_ROUND_TRIP_MAX))
}

pub(super) fn encode_alpn(initial: Duration) -> Vec<u8> {
    format!("{ALPN_PREFIX}{}", initial.as_millis()).into_bytes()
}

/// Returns the initial round trip that an ALPN of an unauthenticated dialler asks for.
pub(super) fn decode_alpn(alpn: &[u8]) -> Option<Duration> {
    let ms = std::str::from_utf8(alpn).ok()?.strip_prefix(ALPN_PREFIX)?;
    Some(Duration::from_millis(ms.parse().ok()?))
        .filter(|round_trip| (PROBED_ROUND_TRIP_MIN..=INITIAL_ROUND_TRIP_MAX).contains(round_trip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_distant_link_gets_a_second_handshake() {
        let choose = |ip: &str, ms| {
            choose_initial_round_trip(ip.parse().unwrap(), Duration::from_millis(ms))
                .map(|round_trip| round_trip.as_millis())
        };
        let chosen = [2, 100, 600, 1500, 3200].map(|ms| choose("192.0.2.1", ms));
        assert_eq!(chosen, [None, Some(1200), Some(7200), Some(8000), None]);
        assert_eq!(choose("::ffff:127.0.0.1", 100), None);
    }

    #[test]
    fn acceptor_takes_only_values_within_the_limits() {
        let decoded =
            [0, 1200, 8001].map(|ms| decode_alpn(&encode_alpn(Duration::from_millis(ms))));
        assert_eq!(decoded, [None, Some(Duration::from_millis(1200)), None]);
        assert_eq!(decode_alpn(b"cellfs/initial-rtt/-1"), None);
        assert_eq!(decode_alpn(b"cellfs/peer/1"), None);
    }
}
