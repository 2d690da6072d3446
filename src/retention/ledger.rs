//! What a node remembers for retention beyond the commits: its contacts with the members, and
//! uploads that await their commit.
//!
//! For each member the ledger bounds the commits that the member has. The lower bound is the heads
//! that the member gossiped last. The upper bound is the time at which any node last met the
//! member. Nodes pass these times on to each other.
//!
//! Invariant: an empty ledger knows no bounds, so every absent member may show every version.

use std::collections::BTreeMap;

use cellfs_base::format;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::stamp::Dot;
use cellfs_base::state_file::StateFormat;
use cellfs_model::lifetime::{AbsentMember, VersionVector};
use serde::{Deserialize, Serialize};

const FILE_FORMAT: StateFormat = StateFormat::new(format::RETENTION_LEDGER);

/// The ids of record commits.
pub type HeadIds = Vec<[u8; 20]>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct MemberPresence {
    /// When any node last met the member. Meaningless unless the member is absent.
    met_ms: u64,
    is_absent: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct VolumeLedger {
    member_heads: BTreeMap<NodeId, HeadIds>,
    /// When this node still lacked certain removals. Only a converted file has such times.
    late_arrivals: BTreeMap<Dot, u64>,
    /// The time of each upload that no commit names yet, by SHA-256.
    uploads: BTreeMap<[u8; 32], u64>,
}

/// How soon the changes of a ledger must reach the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SaveUrgency {
    /// Nothing has changed.
    #[default]
    Saved,
    /// Losing the changes does little harm.
    Later,
    /// Losing the changes could let content expire early.
    Now,
}

/// See the module documentation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RetentionLedger {
    members: BTreeMap<NodeId, MemberPresence>,
    volumes: BTreeMap<VolumeName, VolumeLedger>,
    /// The caller resets the field when it saves the ledger.
    #[serde(skip)]
    pub urgency: SaveUrgency,
}

impl RetentionLedger {
    /// Encodes the ledger for storage.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        FILE_FORMAT.encode(self)
    }

    /// Returns `None` for damaged bytes or another version.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        FILE_FORMAT.decode(bytes).ok()
    }

    fn mark_changed(&mut self, urgency: SaveUrgency) {
        self.urgency = self.urgency.max(urgency);
    }

    fn volume_mut(&mut self, volume: &VolumeName) -> &mut VolumeLedger {
        self.volumes.entry(volume.clone()).or_default()
    }

    /// Forgets the nodes that are no longer members.
    pub fn retain_members(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.members.retain(|node, _| is_member(node));
        for volume in self.volumes.values_mut() {
            volume.member_heads.retain(|node, _| is_member(node));
        }
    }

    /// Records that a member is alive.
    pub fn note_present(&mut self, node: NodeId) {
        if std::mem::take(&mut self.members.entry(node).or_default().is_absent) {
            self.mark_changed(SaveUrgency::Now);
        }
    }

    /// Records that a member is absent. `now_ms` must not be before any stamp on this node.
    pub fn note_absent(&mut self, node: NodeId, now_ms: u64) {
        let member = self.members.entry(node).or_default();
        if !std::mem::replace(&mut member.is_absent, true) {
            member.met_ms = member.met_ms.max(now_ms);
            self.mark_changed(SaveUrgency::Now);
        }
    }

    /// Takes over a meeting of another node with a member.
    pub fn note_meeting(&mut self, node: NodeId, met_ms: u64) {
        if let Some(member) = self.members.get_mut(&node)
            && met_ms > member.met_ms
        {
            member.met_ms = met_ms;
            self.mark_changed(SaveUrgency::Now);
        }
    }

    /// Returns the last meeting with each absent member, latest first.
    #[must_use]
    pub fn last_meetings(&self) -> Vec<(NodeId, u64)> {
        let absent = self
            .members
            .iter()
            .filter(|(_, presence)| presence.is_absent);
        let mut meetings: Vec<_> = absent
            .map(|(node, presence)| (*node, presence.met_ms))
            .collect();
        meetings.sort_by_key(|(_, met_ms)| std::cmp::Reverse(*met_ms));
        meetings
    }

    /// Records all heads of a member. This node's view must contain the heads.
    pub fn note_heads(&mut self, volume: &VolumeName, node: NodeId, heads: HeadIds) {
        let known = self
            .volume_mut(volume)
            .member_heads
            .entry(node)
            .or_default();
        if *known != heads {
            *known = heads;
            self.mark_changed(SaveUrgency::Later);
        }
    }

    /// Returns the bounds of a member. `vector_of` returns `None` if a head cannot be read.
    pub fn absent_member(
        &self,
        volume: &VolumeName,
        node: NodeId,
        vector_of: impl FnOnce(&HeadIds) -> Option<VersionVector>,
    ) -> AbsentMember {
        let heads = self
            .volumes
            .get(volume)
            .and_then(|ledger| ledger.member_heads.get(&node));
        let presence = self
            .members
            .get(&node)
            .filter(|presence| presence.is_absent);
        AbsentMember {
            node,
            seen: heads.and_then(vector_of).unwrap_or_default(),
            met_ms: presence.map_or(u64::MAX, |presence| presence.met_ms),
        }
    }

    /// Returns the times at which this node still lacked certain removals.
    #[must_use]
    pub fn late_arrivals(&self, volume: &VolumeName) -> BTreeMap<Dot, u64> {
        let ledger = self.volumes.get(volume);
        ledger
            .map(|ledger| ledger.late_arrivals.clone())
            .unwrap_or_default()
    }

    /// Returns the times of the uploads that no commit names yet, by SHA-256.
    #[must_use]
    pub fn uploads(&self, volume: &VolumeName) -> BTreeMap<[u8; 32], u64> {
        self.volumes
            .get(volume)
            .map(|ledger| ledger.uploads.clone())
            .unwrap_or_default()
    }

    /// Replaces the uploads that no commit names yet.
    pub fn set_uploads(&mut self, volume: &VolumeName, uploads: BTreeMap<[u8; 32], u64>) {
        let ledger = self.volume_mut(volume);
        if ledger.uploads != uploads {
            ledger.uploads = uploads;
            self.mark_changed(SaveUrgency::Now);
        }
    }
}
