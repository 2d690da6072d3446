//! Turns what a node sees of the members into log entries. Pure: the caller passes the time.
//!
//! Invariant: for each member, `Lost` and `Back` alternate, as do `DiskLow` and `DiskOk`, and all
//! lie between `Joined` and `Left`. This holds across restarts, because the log is the only memory.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::disk_space::DiskSpace;
use cellfs_base::id::NodeId;

use super::entry::{EventLogEntry, LoggedMember, MemberChange};

/// The time for a first connection to a member, after its joining or after this node's start.
const CONNECT_GRACE_MS: u64 = 10_000;

/// A current or former member, as the node sees it now.
#[derive(Clone, Debug)]
pub struct MemberSighting {
    /// The member's id.
    pub node: NodeId,
    /// The member's name.
    pub name: String,
    /// Why the node is no longer a member.
    pub departure: Option<&'static str>,
    /// Whether the member answers.
    pub is_reachable: bool,
    /// What the member says of itself. Empty while unknown.
    pub state: BTreeMap<String, String>,
    /// The member's disk, if known.
    pub disk: Option<DiskSpace>,
}

/// Remembers which members have had their chance to connect in this run.
#[derive(Debug, Default)]
pub struct MemberTracker {
    /// The time from which an unreachable member counts as lost.
    grace_ends: BTreeMap<NodeId, u64>,
}

impl MemberTracker {
    /// Returns the entries that bring `logged` up to date, and when to look again at the latest.
    pub fn compare(
        &mut self,
        logged: &BTreeMap<NodeId, LoggedMember>,
        sightings: &[MemberSighting],
        now_ms: u64,
    ) -> (Vec<EventLogEntry>, Option<u64>) {
        let mut entries = Vec::new();
        let mut deadline = None;
        let entry = |node, name: &str, change| EventLogEntry::Member {
            node,
            name: name.to_owned(),
            change,
        };
        for seen in sightings {
            let grace_end = self.grace_ends.entry(seen.node);
            let grace_end = grace_end.or_insert(now_ms + CONNECT_GRACE_MS);
            if seen.is_reachable || seen.departure.is_some() {
                *grace_end = 0;
            }
            let is_excused = now_ms < *grace_end;
            if is_excused {
                deadline = Some(deadline.unwrap_or(u64::MAX).min(*grace_end));
            }
            let changes = member_changes(logged.get(&seen.node), seen, is_excused);
            entries.extend(changes.into_iter().map(|c| entry(seen.node, &seen.name, c)));
        }

        let listed: BTreeSet<NodeId> = sightings.iter().map(|seen| seen.node).collect();
        self.grace_ends.retain(|node, _| listed.contains(node));
        for (node, member) in logged {
            if !member.has_left && !listed.contains(node) {
                let reason = "the node that admitted it was forgotten".to_owned();
                entries.push(entry(*node, &member.name, MemberChange::Left(reason)));
            }
        }
        (entries, deadline)
    }
}

fn member_changes(
    logged: Option<&LoggedMember>,
    seen: &MemberSighting,
    is_excused: bool,
) -> Vec<MemberChange> {
    let mut changes = Vec::new();
    let newcomer = LoggedMember::default();
    let logged = match logged {
        Some(member) if !member.has_left => member,
        Some(_) if seen.departure.is_some() => return changes,
        _ => {
            changes.push(MemberChange::Joined);
            &newcomer
        }
    };
    if let Some(reason) = seen.departure {
        changes.push(MemberChange::Left(reason.to_owned()));
        return changes;
    }
    match (logged.is_lost, seen.is_reachable) {
        (true, true) => changes.push(MemberChange::Back),
        (false, false) if !is_excused => changes.push(MemberChange::Lost),
        _ => {}
    }
    if !seen.state.is_empty() && seen.state != logged.state {
        changes.push(MemberChange::State(seen.state.clone()));
    }
    if let Some(disk) = seen.disk.filter(|disk| disk.is_low != logged.is_disk_low) {
        changes.push(if disk.is_low {
            MemberChange::DiskLow(disk.free_bytes)
        } else {
            MemberChange::DiskOk(disk.free_bytes)
        });
    }
    changes
}
