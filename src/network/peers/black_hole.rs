//! Ends a link whose path carries only small packets, so that the next dial finds another path.
//!
//! QUIC needs packets of 1,200 bytes, and tests a path for them only when the path is new. Pings keep a path alive
//! that has become narrower since, while no content passes. Task: one job.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::core::PeerContext;
use super::transport::CloseReason;
use crate::base::{jobs, timeouts};

/// Longer than pings are apart, because only an acknowledgement reveals a loss.
const CHECK_INTERVAL: Duration = Duration::from_secs(6);
/// QUIC's smallest full packet.
const PACKET_BYTES: u64 = 1200;
/// One bad check is also what the end of a short outage looks like.
const BAD_CHECKS_MAX: u32 = 2;

/// The counters of a path, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PathLosses {
    pub(super) sent: u64,
    pub(super) lost: u64,
}

/// Judges the counters of one link. Pure.
#[derive(Debug, Default)]
struct BlackHoleDetector {
    last: PathLosses,
    bad_checks: u32,
}

impl BlackHoleDetector {
    /// Returns whether the path has lost nearly everything for long enough.
    fn check(&mut self, now: PathLosses) -> bool {
        let last = std::mem::replace(&mut self.last, now);
        // The counters start again on another path.
        let sent = now.sent.saturating_sub(last.sent);
        let lost = now.lost.saturating_sub(last.lost);
        let is_bad = lost >= 4 * PACKET_BYTES && lost >= sent - sent / 8;
        self.bad_checks = if is_bad { self.bad_checks + 1 } else { 0 };
        self.bad_checks >= BAD_CHECKS_MAX
    }
}

/// Checks all links until shutdown.
pub(super) async fn watch_links(core: Arc<PeerContext>) {
    let mut detectors: HashMap<u64, BlackHoleDetector> = HashMap::new();
    while core.until_stopped(sleep(CHECK_INTERVAL)).await.is_some() {
        let mut earlier = std::mem::take(&mut detectors);
        for link in core.links() {
            // On a slower link, a loss can show a whole check after its packet.
            let is_prompt = link
                .conn
                .rtt()
                .is_some_and(|it| it < timeouts::PROMPT_ANSWER);
            let Some(losses) = link.conn.count_udp_losses().filter(|_| is_prompt) else {
                continue;
            };
            let mut detector = earlier.remove(&link.serial).unwrap_or_default();
            if detector.check(losses) {
                tracing::warn!(peer = ?link.node, "the path loses all large packets; trying another");
                link.conn.close(CloseReason::Done);
            }
            detectors.insert(link.serial, detector);
        }
        jobs::note_run();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gives_up(packets_sent_and_lost: &[(u64, u64)]) -> bool {
        let (mut detector, mut total) = (BlackHoleDetector::default(), PathLosses::default());
        packets_sent_and_lost.iter().any(|(sent, lost)| {
            total.sent += sent * PACKET_BYTES;
            total.lost += lost * PACKET_BYTES;
            detector.check(total)
        })
    }

    #[test]
    fn only_lasting_loss_of_nearly_everything_ends_a_link() {
        assert!(gives_up(&[(900, 100), (21, 20), (12, 12)]));
        assert!(
            !gives_up(&[(900, 0), (20, 20), (900, 30), (20, 20)]),
            "outages"
        );
        assert!(!gives_up(&[(100, 50); 9]), "a bad link");
        assert!(!gives_up(&[(2, 2); 9]), "too few packets to tell");
    }
}
