//! Leaves out the heartbeats of a quiet link that would repeat the previous heartbeat.
//!
//! Only the two links of the ring must detect a failure quickly. The other links exist to carry broadcasts. Such a link
//! needs heartbeats only for news, and to keep the connection open.
//!
//! Invariant: a heartbeat that announces, acknowledges or answers anything is sent. Pure logic.

use std::time::Duration;

use super::overlay::LinkClaim;
use crate::router::LinkStatus;

/// The most heartbeats in a row that a quiet link leaves out.
const SKIPPED_MAX: u32 = 12;
/// The longest silence of a quiet link. The socket transport closes a connection after 20 s.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// Returns the time for which a quiet link leaves out its heartbeats.
pub(super) fn quiet_time(heartbeat: Duration) -> Duration {
    let fits = |skipped: &u32| heartbeat * (skipped + 1) <= SILENCE_MAX;
    heartbeat * (1..=SKIPPED_MAX).rfind(fits).unwrap_or(0)
}

#[derive(Debug)]
struct SentHeartbeat {
    at: Duration,
    claim: LinkClaim,
    checksum: [u8; 4],
    status: LinkStatus,
}

/// The last heartbeat to a neighbour, unless the next heartbeat must be sent in any case.
#[derive(Debug, Default)]
pub(super) struct LinkPace(Option<SentHeartbeat>);

impl LinkPace {
    /// Makes the next heartbeat go out, because the neighbour waits for a heartbeat.
    pub(super) fn owe_heartbeat(&mut self) {
        self.0 = None;
    }

    /// Returns whether to send a heartbeat. A repetition is sent only after `pause`.
    pub(super) fn admit(
        &mut self,
        claim: LinkClaim,
        checksum: [u8; 4],
        status: &LinkStatus,
        pause: Duration,
        now: Duration,
    ) -> bool {
        let is_repeated = self.0.as_ref().is_some_and(|last| {
            (last.claim, last.checksum) == (claim, checksum)
                && status.repeats(&last.status)
                && now < last.at + pause
        });
        if !is_repeated {
            self.0 = (!status.needs_answer()).then(|| SentHeartbeat {
                at: now,
                claim,
                checksum,
                status: status.clone(),
            });
        }
        !is_repeated
    }
}
