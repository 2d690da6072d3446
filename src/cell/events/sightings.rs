//! What members gossip about themselves for people to see: free disk space, release and tags.

use cellfs_base::disk_space::{DiskMeasurement, DiskSpace};
use cellfs_network::peers::MemberState;

use super::tracker::MemberSighting;
use super::{EventService, is_event_state};
use crate::members::state_keys::{DISK_KEY, gossiped_disk};
use crate::roles::tags;

impl EventService {
    /// Holds back room if there is some, measures the disk, gossips a large change, and returns the exact value.
    /// Blocking.
    pub fn report_disk_space(&self) -> Option<DiskSpace> {
        let peers = self.members.peers()?;
        self.volumes.reserve.take_if_roomy();
        let content = self.members.measure_disk().ok()?;
        // With a second disk, the journal's disk counts once it runs low.
        let state = cellfs_base::disk_space::measure(&self.options.state).ok();
        let state = state
            .filter(|disk| DiskSpace::next_report(None, disk.free_bytes, disk.total_bytes).is_low);
        let DiskMeasurement {
            free_bytes,
            total_bytes,
        } = state.unwrap_or(content);
        let last = peers.own_state(DISK_KEY).and_then(|text| text.parse().ok());
        let report = DiskSpace::next_report(last, free_bytes, total_bytes);
        if last != Some(report) && peers.set_state(DISK_KEY, &report.to_string()).is_ok() {
            self.mark_members();
        }
        Some(DiskSpace {
            free_bytes,
            ..report
        })
    }

    /// Lists current and former members, or returns `None` while the node is starting.
    pub(crate) fn member_sightings(&self) -> Option<Vec<MemberSighting>> {
        let peers = self.members.peers()?;
        let mut states = peers.states_with_keys(|key| key == DISK_KEY || is_event_state(key));
        let sightings = peers.members().into_iter().filter_map(|member| {
            let departure = match member.state {
                MemberState::Pending { .. } => return None,
                MemberState::Left => Some("it left with `cellfs node leave`"),
                MemberState::Forgotten => Some("a member removed it with `cellfs node forget`"),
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
