//! The timers and thresholds of a node, with presets for three kinds of network.

use std::time::Duration;

use crate::error::GossipError;
use crate::router::FLOOD_MEMBERS_MAX;

/// Timers and thresholds. Start from a preset and change fields. All members of a group need the
/// same `heartbeat`.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct GossipConfig {
    /// The time between heartbeats on the ring, and between comparisons of member tables.
    pub heartbeat: Duration,
    /// A neighbour is suspected above this phi. At 8, one suspicion in 10^8 should be wrong.
    pub phi_threshold: f64,
    /// How long a suspected member has to answer, before it is reported as lost.
    pub refute_within: Duration,
    /// How long a member that is lost or has left stays listed.
    pub remove_after: Duration,
    /// How long a node waits for an announced broadcast, before it fetches the broadcast.
    pub fetch_after: Duration,
    /// How long a node keeps broadcasts for members that missed them.
    pub message_retention: Duration,
    /// How long `start` and `joined` wait for a seed. The node keeps trying afterwards.
    pub join_timeout: Duration,
    /// The bytes of state updates that all members together may write in a second.
    pub update_bytes_per_second: u64,
    /// Larger groups send broadcasts along a tree instead of flooding them.
    pub flood_members_max: usize,
}

impl GossipConfig {
    /// For processes on one machine: a dead member is reported after about 2 s.
    #[must_use]
    pub const fn local() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            refute_within: Duration::from_secs(1),
            fetch_after: Duration::from_millis(100),
            join_timeout: Duration::from_secs(2),
            update_bytes_per_second: 1 << 20,
            ..Self::lan()
        }
    }

    /// The default, for round trips of up to 100 ms: a dead member is reported after about 7 s.
    #[must_use]
    pub const fn lan() -> Self {
        Self {
            heartbeat: Duration::from_secs(1),
            phi_threshold: 8.0,
            refute_within: Duration::from_secs(3),
            remove_after: Duration::from_secs(3600),
            fetch_after: Duration::from_millis(500),
            message_retention: Duration::from_secs(60),
            join_timeout: Duration::from_secs(5),
            update_bytes_per_second: 128 << 10,
            flood_members_max: FLOOD_MEMBERS_MAX,
        }
    }

    /// For slow or distant links: a dead member is reported after about 20 s.
    #[must_use]
    pub const fn wan() -> Self {
        Self {
            heartbeat: Duration::from_secs(3),
            refute_within: Duration::from_secs(10),
            fetch_after: Duration::from_millis(1500),
            message_retention: Duration::from_secs(180),
            join_timeout: Duration::from_secs(10),
            update_bytes_per_second: 32 << 10,
            ..Self::lan()
        }
    }

    pub(crate) fn check(&self) -> Result<(), GossipError> {
        let sensible = Duration::from_millis(10)..=Duration::from_secs(3600);
        let timers = [self.heartbeat, self.fetch_after, self.message_retention];
        let problem = if !timers.iter().all(|timer| sensible.contains(timer)) {
            "heartbeat, fetch_after and message_retention must lie between 10 ms and 1 hour"
        } else if !(self.phi_threshold.is_finite() && self.phi_threshold >= 1.0) {
            "phi_threshold must be a number of at least 1"
        } else if self.update_bytes_per_second < 1024 {
            "update_bytes_per_second must be at least 1,024"
        } else {
            return Ok(());
        };
        Err(GossipError::Settings(problem))
    }
}

impl Default for GossipConfig {
    fn default() -> Self {
        Self::lan()
    }
}
