//! What members gossip about themselves for people to see: free disk space, release and tags.

use std::collections::BTreeMap;
use std::io;

use super::NodeInner;
use super::keep::tags;
use super::key_values::ENTRY_PREFIX;
use crate::base::disk_space::DiskSpace;
use crate::network::peers::MemberState;
use crate::services::events::members::MemberSighting;

/// Gossip key for a node's [`DiskSpace`].
const DISK_KEY: &str = "disk";
/// Gossip key for a node's release, for members without a direct connection.
pub(super) const VERSION_KEY: &str = "version";
/// The keys that make up the state in a member event, beside the entries of `cellfs kv`.
const STATE_KEYS: [&str; 3] = [tags::KEY, tags::KEY_KEEPS, VERSION_KEY];

/// Returns whether a change of a gossip key can cause an event.
pub(super) fn is_reported_key(key: &str) -> bool {
    key == DISK_KEY || is_event_state(key)
}

fn is_event_state(key: &str) -> bool {
    STATE_KEYS.contains(&key) || key.starts_with(ENTRY_PREFIX)
}

/// Returns the disk space in a member's gossiped state.
pub(super) fn gossiped_disk(state: &BTreeMap<String, String>) -> Option<DiskSpace> {
    state.get(DISK_KEY)?.parse().ok()
}

impl NodeInner {
    /// Returns the free and the total bytes of the disk with the state directory. Blocking.
    pub(super) fn measure_disk(&self) -> io::Result<(u64, u64)> {
        let disk = rustix::fs::statvfs(self.state_dir())?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Ok((bytes(disk.f_bavail), bytes(disk.f_blocks)))
    }

    /// Measures the disk, gossips a large change, and returns the exact value. Blocking.
    pub(super) fn report_disk_space(&self) -> Option<DiskSpace> {
        let (peers, (free_bytes, total_bytes)) = (self.peers()?, self.measure_disk().ok()?);
        let last = peers.own_state(DISK_KEY).and_then(|text| text.parse().ok());
        let report = DiskSpace::next_report(last, free_bytes, total_bytes);
        if last != Some(report) && peers.set_state(DISK_KEY, &report.to_string()).is_ok() {
            self.events.mark_members();
        }
        Some(DiskSpace {
            free_bytes,
            ..report
        })
    }

    /// Lists current and former members, or returns `None` while the node is starting.
    pub(super) fn member_sightings(&self) -> Option<Vec<MemberSighting>> {
        let peers = self.peers()?;
        let mut states = peers.states();
        let sightings = peers.members().into_iter().filter_map(|member| {
            let departure = match member.state {
                MemberState::Pending { .. } => return None,
                MemberState::Left => Some("it left with `cellfs leave`"),
                MemberState::Forgotten => Some("a member removed it with `cellfs forget`"),
                MemberState::Us | MemberState::Alive | MemberState::Unreachable => None,
            };
            let mut state = states.remove(&member.node).unwrap_or_default();
            let disk = gossiped_disk(&state);
            state.retain(|key, _| is_event_state(key));
            // A starting node sets this key last. Without it, the state is not complete yet.
            if !state.contains_key(tags::KEY_KEEPS) {
                state.clear();
            }
            Some(MemberSighting {
                node: member.node,
                name: member.name,
                departure,
                is_reachable: matches!(member.state, MemberState::Us | MemberState::Alive),
                state,
                disk,
            })
        });
        Some(sightings.collect())
    }
}
