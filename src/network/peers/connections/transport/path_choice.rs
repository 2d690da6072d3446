//! Chooses among the open paths to a member: UDP first, then a tunnel, then other members.
//!
//! iroh's own choice goes by the round trip alone, and would leave traffic with a forwarding member that is
//! about as near as the receiver.

use std::time::Duration;

use iroh::endpoint::transports::{FourTuple, PathSelection, PathSelectionContext, PathSelector};

use crate::peers::connections::tunnel;

/// A path of the same kind must be this much faster to take over, or noise would move the traffic.
const SWITCH_GAIN: Duration = Duration::from_millis(5);
/// IPv6 wins a near tie, because it seldom passes a router that rewrites addresses.
const IPV4_PENALTY: Duration = Duration::from_millis(3);

#[derive(Debug)]
pub(super) struct DirectPathSelector;

impl PathSelector for DirectPathSelector {
    fn select(&self, context: &PathSelectionContext<'_>) -> PathSelection {
        let ranked = context.paths().filter_map(|path| {
            let (kind, penalty) = match path.network_path() {
                FourTuple::Ip { remote, .. } if remote.is_ipv4() => (0, IPV4_PENALTY),
                FourTuple::Ip { .. } => (0, Duration::ZERO),
                FourTuple::Custom { remote, .. } if !tunnel::is_forwarded(remote) => {
                    (1, Duration::ZERO)
                }
                _ => (2, Duration::ZERO),
            };
            let is_new = context.current() != Some(path.network_path());
            let cost = path.stats()?.rtt + penalty + SWITCH_GAIN * u32::from(is_new);
            Some(((kind, cost), path))
        });
        let mut selection = PathSelection::none();
        if let Some((_, best)) = ranked.min_by_key(|(rank, _)| *rank) {
            selection.set(&best);
        }
        selection
    }
}
