//! Builds the layout from the cell's settings, and the nodes' conditions from gossip.
//!
//! The settings are plain text, with one key for each value: concurrent changes of different values
//! all take effect.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::sync::lock;
use cellfs_cell::roles::{
    COPIES_SETTING, FACTS_KEY, HEAL_AFTER_SETTING, NodeFacts, machine_fingerprint, node_setting,
    tags,
};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{MemberInfo, MemberState};
use cellfs_volume::Volume;

use super::PlacementService;
use crate::keep::contents::StoredItem;
use crate::pass_trigger::ROOM_KEY;
use crate::rules::NodeCondition;
use crate::rules::claims::{ClaimLog, ClaimMap, ContentKey, CopyClaim, KeepStance, MemberClaims};
use crate::rules::layout::{CellLayout, LayoutNode, StorageRole};
use crate::rules::verdict::ItemAssignment;

/// The default of `heal-after`, in seconds.
const HEAL_AFTER_S: u64 = 1800;

/// New values of settings. `None` deletes a key.
pub(crate) type SettingChanges = BTreeMap<String, Option<String>>;

/// What this node knows of one node of the layout.
#[derive(Clone, Debug)]
pub(crate) struct MemberSnapshot {
    pub(crate) name: String,
    /// `None` for a member that has not been heard yet.
    pub(crate) facts: Option<NodeFacts>,
    /// The gossiped `--keep`.
    pub(crate) keeps: String,
    pub(crate) is_read_only: bool,
    pub(crate) absent_s: Option<u64>,
    pub(crate) claims: Option<Arc<ClaimMap>>,
}

/// The layout with the state of its nodes at one moment. The lists have the order of the layout.
#[derive(Clone, Debug)]
pub struct CellSnapshot {
    pub(crate) layout: Arc<CellLayout>,
    pub(crate) members: Vec<MemberSnapshot>,
    pub(crate) conditions: Vec<NodeCondition>,
    /// The position of this node.
    pub(crate) own: usize,
    pub(crate) number: CopyNumber,
    pub(crate) heal_after_s: u64,
}

/// A snapshot applied to one volume.
#[derive(Debug)]
pub struct VolumePlacement<'a> {
    pub(crate) cell: &'a CellSnapshot,
    pub(crate) conditions: Vec<NodeCondition>,
    volume_hash: [u8; 32],
}

impl<'a> VolumePlacement<'a> {
    /// Applies a snapshot to a volume that all nodes host.
    pub(super) fn new(cell: &'a CellSnapshot, volume: &VolumeName) -> Self {
        Self {
            cell,
            conditions: cell.conditions.clone(),
            volume_hash: blake3::hash(volume.as_str().as_bytes()).into(),
        }
    }

    pub(crate) fn key_of(&self, item: &StoredItem) -> ContentKey {
        ContentKey::new(&self.volume_hash, &item.sha256)
    }

    /// Returns each node's published claim.
    pub(crate) fn claims_of(&self, item: &StoredItem) -> Vec<CopyClaim> {
        let key = self.key_of(item);
        let claim = |member: &MemberSnapshot| member.claims.as_ref()?.get(&key).copied();
        let members = self.cell.members.iter();
        members
            .map(|member| claim(member).unwrap_or_default())
            .collect()
    }

    /// Returns whether the node at a position keeps the content that has no number of copies.
    pub(super) fn keeps_all(&self, at: usize) -> bool {
        ["all", "share"].contains(&self.cell.members[at].keeps.as_str())
            && !self.conditions[at].is_excluded
    }

    /// Returns the ids of the owners, or `None` for content without a number of copies.
    pub fn owners_of(&self, item: &StoredItem) -> Option<Vec<NodeId>> {
        let layout = &self.cell.layout;
        let owners = layout.owners(&item.placed()?, &self.conditions, &self.claims_of(item));
        Some(owners.into_iter().map(|at| layout.nodes()[at].id).collect())
    }
}

fn parse_or<T: FromStr>(setting: Option<String>, default: T) -> T {
    setting
        .and_then(|setting| setting.parse().ok())
        .unwrap_or(default)
}

/// The state of a member and of its disk.
struct ObservedMember {
    member: MemberSnapshot,
    /// Whether the member is under its disk reserve.
    is_full: bool,
}

impl PlacementService {
    /// Gossips the node's tags and `--keep` policy.
    pub(crate) fn publish_tags(&self) -> CommandResult<()> {
        let peers = self.members.require_peers()?;
        peers.set_state(tags::KEY, &self.roles.tags.to_gossip())?;
        self.gossip_own_facts()?;
        peers.set_state(tags::KEY_KEEPS, &self.roles.shown_keep_policy().to_string())?;
        self.events.mark_members();
        Ok(())
    }

    /// Gossips this node's facts.
    fn gossip_own_facts(&self) -> CommandResult<()> {
        let peers = self.members.require_peers()?;
        let share = &self.options.share;
        let disk = self
            .members
            .measure_disk()
            .map_or(0, |disk| disk.total_bytes);
        // Some file systems report a size that varies with their use, which must not move data.
        let earlier = self.roles.facts_of(self.members.id());
        let steady = earlier.filter(|earlier| earlier.weight.abs_diff(disk) < disk / 10);
        let facts = NodeFacts {
            keep: self.options.keep.to_string(),
            weight: share
                .weight
                .unwrap_or_else(|| steady.map_or(disk, |steady| steady.weight)),
            zone: share.zone.clone(),
            machine: machine_fingerprint().to_owned(),
            tags: self.roles.tags.own().into_iter().collect(),
            rate: share.rebalance_rate,
        };
        let text = serde_json::to_string(&facts).map_err(CommandError::bug)?;
        if peers.own_state(FACTS_KEY).as_ref() != Some(&text) {
            peers.set_state(FACTS_KEY, &text)?;
            self.passes.request_pass();
        }
        Ok(())
    }

    /// Returns the current layout with the state of its nodes.
    pub fn cell_snapshot(&self) -> CommandResult<CellSnapshot> {
        self.cell_snapshot_after(&SettingChanges::new())
    }

    /// Returns the layout that some changes of the settings would give.
    pub(crate) fn cell_snapshot_after(
        &self,
        changes: &SettingChanges,
    ) -> CommandResult<CellSnapshot> {
        let setting = |key: &str| match changes.get(key) {
            Some(value) => value.clone(),
            None => self.roles.setting_text(key),
        };
        let heal_after_s = parse_or(setting(HEAL_AFTER_SETTING), HEAL_AFTER_S);
        let mut nodes = Vec::new();
        let mut members = Vec::new();
        let mut conditions = Vec::new();
        for info in self.members.current() {
            let ObservedMember { member, is_full } = self.observe_member(&info)?;
            let own_setting = |field| setting(&node_setting(field, info.node));
            let facts = member.facts.clone().unwrap_or_default();
            nodes.push(LayoutNode {
                id: info.node,
                role: match facts.keep.as_str() {
                    "share" => StorageRole::Share,
                    "all" => StorageRole::All,
                    "tagged" => StorageRole::Tagged,
                    _ => StorageRole::Voluntary,
                },
                weight: parse_or(own_setting("weight"), facts.weight),
                zone: own_setting("zone").or(facts.zone),
                machine: Some(facts.machine)
                    .filter(|machine| !machine.is_empty())
                    .unwrap_or_else(|| info.node.short()),
                tags: facts.tags,
                // The mark names the membership, so a node that joins again does not drain.
                is_draining: own_setting("draining") == Some(info.since_ms.to_string()),
            });
            conditions.push(NodeCondition {
                is_connected: info.connected || info.state == MemberState::Us,
                is_lost: member
                    .absent_s
                    .is_some_and(|absent_s| absent_s >= heal_after_s),
                // Without its claims, a full node would seem to own nothing.
                is_full: is_full && member.claims.is_some(),
                is_excluded: info.read_only,
            });
            members.push(member);
        }
        let own = nodes.iter().position(|node| node.id == self.members.id());
        let own =
            own.ok_or_else(|| CommandError::failed("this node is not a member of the cell"))?;
        let mut cached = lock(&self.state.layout);
        let layout = if cached.nodes() == nodes {
            cached.clone()
        } else {
            Arc::new(CellLayout::new(nodes))
        };
        // A planned layout must not displace the rankings of the real one.
        if changes.is_empty() {
            *cached = layout.clone();
        }

        Ok(CellSnapshot {
            layout,
            members,
            conditions,
            own,
            number: parse_or(setting(COPIES_SETTING), CopyNumber::default()),
            heal_after_s,
        })
    }

    /// Returns the state of a member, and whether it is under its disk reserve.
    fn observe_member(&self, info: &MemberInfo) -> CommandResult<ObservedMember> {
        let peers = self.members.require_peers()?;
        let state = &self.state;
        let is_us = info.node == self.members.id();
        let gossiped = |key| {
            if is_us {
                peers.own_state(key)
            } else {
                peers.state_value(info.node, key)
            }
        };
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let is_present = info.state != MemberState::Unreachable;
        // Only a running placement looks often enough to see every return.
        let absent_ms = if self.passes.is_active() {
            lock(&state.absences).observe(info.node, is_present, now_ms)
        } else {
            (!is_present).then_some(0)
        };
        let claims = if is_us {
            lock(&state.own_claims).as_ref().map(ClaimLog::current)
        } else {
            lock(&state.member_claims)
                .get(&info.node)
                .and_then(MemberClaims::current)
        };
        let member = MemberSnapshot {
            name: info.name.clone(),
            facts: self.roles.facts_of(info.node),
            keeps: gossiped(tags::KEY_KEEPS).unwrap_or_default(),
            is_read_only: info.read_only,
            absent_s: absent_ms.map(|ms| ms / 1000),
            claims,
        };
        let is_full = gossiped(ROOM_KEY).as_deref() == Some("full");
        Ok(ObservedMember { member, is_full })
    }

    /// Applies a snapshot to a volume, which only some nodes may host.
    pub fn volume_placement<'a>(
        &self,
        cell: &'a CellSnapshot,
        volume: &VolumeName,
    ) -> VolumePlacement<'a> {
        let mut placement = VolumePlacement::new(cell, volume);
        if let Some(hosts) = self.roles.volume_hosts(volume) {
            for (condition, node) in placement.conditions.iter_mut().zip(cell.layout.nodes()) {
                condition.is_excluded |= !hosts.includes(node.id, &node.tags);
            }
        }
        placement
    }

    /// Returns whether this node is to keep an item, or `None` if the item has no number.
    pub fn owns_item(&self, volume: &Volume, item: Option<&StoredItem>) -> Option<bool> {
        let item = item.filter(|item| item.copies.is_some())?;
        let mut assignment = ItemAssignment::Others(None);
        // The layout takes time, and a rule of this node outranks it.
        if item.stance == KeepStance::Neutral {
            let cell = self.cell_snapshot().ok()?;
            let owners = self
                .volume_placement(&cell, volume.name())
                .owners_of(item)?;
            if owners.contains(&self.members.id()) {
                assignment = ItemAssignment::ThisNode;
            }
        }
        let basis = self.keep.keep_basis(volume.name());
        Some(basis.wants(item.stance, &assignment))
    }
}
