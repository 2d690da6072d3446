//! Builds the layout from the cell's settings, and the nodes' conditions from gossip.
//!
//! Each node gossips its [`NodeFacts`]. Once the cell uses a layout, the node also stores them as a
//! setting, so that an absent node keeps its place. Other settings are plain text, with one key for
//! each value: concurrent changes of different values all take effect.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use super::contents::StoredItem;
use crate::base::config::KeepPolicy;
use crate::base::copy_number::CopyNumber;
use crate::base::id::{NodeId, VolumeName};
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::{MemberInfo, MemberState};
use crate::node::NodeInner;
use crate::node::inventory::handover::is_going;
use crate::node::keep::state::KeepBasis;
use crate::node::keep::tags;
use crate::services::copies::placement::rules::NodeCondition;
use crate::services::copies::placement::rules::claims::{
    ClaimLog, ClaimMap, ContentKey, CopyClaim, MemberClaims,
};
use crate::services::copies::placement::rules::layout::{CellLayout, LayoutNode, StorageRole};

/// The gossip key of a node's facts. Releases without layouts lack the key.
pub(super) const FACTS_KEY: &str = "layout";
/// The gossip key of the end of a node's claims.
pub(super) const CLAIMS_KEY: &str = "claims";
/// The gossip key that is `full` while a node is under its disk reserve.
pub(super) const ROOM_KEY: &str = "room";
pub(super) const COPIES_SETTING: &str = "layout/copies";
pub(super) const HEAL_AFTER_SETTING: &str = "layout/heal-after";
/// The default of `heal-after`, in seconds.
const HEAL_AFTER_S: u64 = 1800;

/// New values of settings. `None` deletes a key.
pub(super) type SettingChanges = BTreeMap<String, Option<String>>;

pub(super) fn is_placement_key(key: &str) -> bool {
    [FACTS_KEY, CLAIMS_KEY, ROOM_KEY].contains(&key)
}

/// Returns the key of a node's `facts`, `weight`, `zone` or `draining` setting.
pub(super) fn node_setting(field: &str, node: NodeId) -> String {
    format!("layout/{field}/{node}")
}

/// What a node says of itself. JSON, so that later releases can add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::node) struct NodeFacts {
    pub(super) keep: String,
    weight: u64,
    zone: Option<String>,
    machine: String,
    pub(in crate::node) tags: Vec<String>,
    pub(super) rate: Option<u64>,
}

impl NodeFacts {
    pub(super) fn of_planned_node() -> Self {
        Self {
            keep: KeepPolicy::Share.to_string(),
            ..Self::default()
        }
    }
}

/// Returns a value that is equal for the nodes of one machine, and does not reveal the machine's id.
fn machine_fingerprint() -> &'static str {
    static FINGERPRINT: OnceLock<String> = OnceLock::new();
    FINGERPRINT.get_or_init(|| {
        // Cloned machines often share the id, but seldom the host name.
        let mut hasher = blake3::Hasher::new_derive_key("cellfs machine 1");
        hasher.update(&std::fs::read("/etc/machine-id").unwrap_or_default());
        hasher.update(rustix::system::uname().nodename().to_bytes());
        format!("{:.16}", hasher.finalize().to_hex().as_str())
    })
}

/// What this node knows of one node of the layout.
#[derive(Clone, Debug)]
pub(super) struct MemberSnapshot {
    pub(super) name: String,
    /// `None` for a release without layouts, and for a member that has not been heard yet.
    pub(super) facts: Option<NodeFacts>,
    /// The gossiped `--keep`.
    pub(super) keeps: String,
    pub(super) is_read_only: bool,
    pub(super) absent_s: Option<u64>,
    pub(super) claims: Option<Arc<ClaimMap>>,
}

/// The layout with the state of its nodes at one moment. The lists have the order of the layout.
#[derive(Clone, Debug)]
pub(in crate::node) struct CellSnapshot {
    pub(super) layout: Arc<CellLayout>,
    pub(super) members: Vec<MemberSnapshot>,
    pub(super) conditions: Vec<NodeCondition>,
    /// The position of this node.
    pub(super) own: usize,
    pub(super) number: CopyNumber,
    pub(super) heal_after_s: u64,
}

/// A snapshot applied to one volume.
#[derive(Debug)]
pub(in crate::node) struct VolumePlacement<'a> {
    pub(super) cell: &'a CellSnapshot,
    pub(super) conditions: Vec<NodeCondition>,
    volume_hash: [u8; 32],
}

impl VolumePlacement<'_> {
    pub(super) fn key_of(&self, item: &StoredItem) -> ContentKey {
        ContentKey::new(&self.volume_hash, &item.sha256)
    }

    /// Returns each node's published claim.
    pub(super) fn claims_of(&self, item: &StoredItem) -> Vec<CopyClaim> {
        let key = self.key_of(item);
        let claim = |member: &MemberSnapshot| member.claims.as_ref()?.get(&key).copied();
        self.cell
            .members
            .iter()
            .map(|it| claim(it).unwrap_or_default())
            .collect()
    }

    /// Returns the ids of the owners, or `None` for content without a number of copies.
    pub(in crate::node) fn owners_of(&self, item: &StoredItem) -> Option<Vec<NodeId>> {
        let layout = &self.cell.layout;
        let owners = layout.owners(&item.placed()?, &self.conditions, &self.claims_of(item));
        Some(owners.into_iter().map(|at| layout.nodes()[at].id).collect())
    }
}

impl NodeInner {
    fn setting_text(&self, key: &str) -> Option<String> {
        String::from_utf8(self.settings().get(key)?.to_vec()).ok()
    }

    /// Returns the cell's number of copies.
    pub(in crate::node) fn cell_copies(&self) -> CopyNumber {
        let text = self.setting_text(COPIES_SETTING);
        text.and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// Returns the policy that other nodes and people see: `share` is `all` without a number.
    pub(in crate::node) fn shown_keep_policy(&self) -> KeepPolicy {
        match self.options.keep {
            KeepPolicy::Share if self.is_read_only || self.cell_copies() == CopyNumber::All => {
                KeepPolicy::All
            }
            keep => keep,
        }
    }

    pub(in crate::node) fn keep_basis(&self, volume: &VolumeName) -> KeepBasis {
        let is_draining = is_going(self);
        KeepBasis {
            keep: match self.options.keep {
                _ if is_draining => KeepPolicy::None,
                KeepPolicy::None => KeepPolicy::None,
                _ if !self.hosts_volume(self.id(), volume) => KeepPolicy::Pinned,
                // A read-only member gets no share, and would otherwise keep nothing.
                KeepPolicy::Share if self.is_read_only => KeepPolicy::All,
                keep => keep,
            },
            number: self.cell_copies(),
            is_draining,
        }
    }

    /// Returns whether the settings make a member drain.
    pub(in crate::node) fn is_draining(&self, node: NodeId) -> bool {
        let mark = self.setting_text(&node_setting("draining", node));
        mark.is_some() && mark == self.drain_mark(node)
    }

    /// Returns whether a member's own rules let it keep any content of a volume. That is assumed of
    /// a member that has not been heard since this node started.
    pub(in crate::node) fn keeps_everything(&self, node: NodeId, volume: &VolumeName) -> bool {
        let keep = self
            .peers()
            .and_then(|it| it.state_value(node, tags::KEY_KEEPS));
        keep.is_none_or(|it| ["all", "share"].contains(&it.as_str()))
            && self.hosts_volume(node, volume)
    }

    fn stored_facts(&self, node: NodeId) -> Option<NodeFacts> {
        serde_json::from_str(&self.setting_text(&node_setting("facts", node))?).ok()
    }

    /// Returns the facts of a member, as gossiped or else as stored.
    pub(in crate::node) fn facts_of(&self, node: NodeId) -> Option<NodeFacts> {
        let gossiped = match node == self.id() {
            true => self.peers()?.own_state(FACTS_KEY),
            false => self.peers()?.state_value(node, FACTS_KEY),
        };
        match gossiped {
            Some(text) => serde_json::from_str(&text).ok(),
            None => self
                .stored_facts(node)
                .filter(|_| !self.predates_layouts(node)),
        }
    }

    /// Returns the value of a `draining` setting that makes a member drain. The value names the
    /// membership, so a node that leaves and joins again takes copies again.
    pub(super) fn drain_mark(&self, node: NodeId) -> Option<String> {
        let member = self
            .current_members()
            .into_iter()
            .find(|it| it.node == node)?;
        Some(member.since_ms.to_string())
    }

    /// Gossips this node's facts.
    pub(in crate::node) fn gossip_own_facts(&self) -> CommandResult<()> {
        let (peers, share) = (self.require_peers()?, &self.options.share);
        let disk = self.measure_disk().map_or(0, |(_, total)| total);
        // Some file systems report a size that varies with their use, which must not move data.
        let earlier = self.facts_of(self.id());
        let steady = earlier
            .map(|it| it.weight)
            .filter(|it| it.abs_diff(disk) < disk / 10);
        let facts = NodeFacts {
            keep: self.options.keep.to_string(),
            weight: share.weight.or(steady).unwrap_or(disk),
            zone: share.zone.clone(),
            machine: machine_fingerprint().to_owned(),
            tags: self.tags.own().into_iter().collect(),
            rate: share.rebalance_rate,
        };
        let text = serde_json::to_string(&facts).map_err(CommandError::bug)?;
        if peers.own_state(FACTS_KEY).as_ref() != Some(&text) {
            peers.set_state(FACTS_KEY, &text)?;
            self.placement.request_pass();
        }
        Ok(())
    }

    /// Stores the gossiped facts as a setting, if they have changed.
    pub(super) async fn store_own_facts(&self) -> CommandResult<()> {
        let (key, facts) = (
            node_setting("facts", self.id()),
            self.require_peers()?.own_state(FACTS_KEY),
        );
        if !self.is_read_only && self.setting_text(&key) != facts {
            self.set_setting(&key, facts.map(String::into_bytes))
                .await?;
        }
        Ok(())
    }

    /// Returns the current layout with the state of its nodes.
    pub(in crate::node) fn cell_snapshot(&self) -> CommandResult<CellSnapshot> {
        self.cell_snapshot_after(&SettingChanges::new())
    }

    /// Returns the layout that some changes of the settings would give.
    pub(super) fn cell_snapshot_after(
        &self,
        changes: &SettingChanges,
    ) -> CommandResult<CellSnapshot> {
        let setting = |key: &str| {
            changes
                .get(key)
                .cloned()
                .unwrap_or_else(|| self.setting_text(key))
        };
        let heal_after_s = setting(HEAL_AFTER_SETTING)
            .and_then(|it| it.parse().ok())
            .unwrap_or(HEAL_AFTER_S);
        let (mut nodes, mut members, mut conditions) = (Vec::new(), Vec::new(), Vec::new());
        for info in self.current_members() {
            let (member, is_full) = self.observe_member(&info)?;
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
                weight: own_setting("weight")
                    .and_then(|it| it.parse().ok())
                    .unwrap_or(facts.weight),
                zone: own_setting("zone").or(facts.zone),
                machine: Some(facts.machine)
                    .filter(|it| !it.is_empty())
                    .unwrap_or_else(|| info.node.short()),
                tags: facts.tags,
                is_draining: own_setting("draining") == Some(info.since_ms.to_string()),
            });
            conditions.push(NodeCondition {
                is_connected: info.connected || info.state == MemberState::Us,
                is_lost: member
                    .absent_s
                    .is_some_and(|seconds| seconds >= heal_after_s),
                // Without its claims, a full node would seem to own nothing.
                is_full: is_full && member.claims.is_some(),
                is_excluded: info.read_only,
            });
            members.push(member);
        }
        let own = nodes.iter().position(|node| node.id == self.id());
        let own =
            own.ok_or_else(|| CommandError::failed("this node is not a member of the cell"))?;
        let mut cached = lock(&self.placement.layout);
        let layout = match cached.nodes() == nodes {
            true => cached.clone(),
            false => Arc::new(CellLayout::new(nodes)),
        };
        if changes.is_empty() {
            *cached = layout.clone();
        }
        let number = setting(COPIES_SETTING)
            .and_then(|it| it.parse().ok())
            .unwrap_or_default();
        Ok(CellSnapshot {
            layout,
            members,
            conditions,
            own,
            number,
            heal_after_s,
        })
    }

    /// Returns the state of a member, and whether it is under its disk reserve.
    fn observe_member(&self, info: &MemberInfo) -> CommandResult<(MemberSnapshot, bool)> {
        let (peers, service, is_us) = (
            self.require_peers()?,
            &self.placement,
            info.node == self.id(),
        );
        let gossiped = |key| match is_us {
            true => peers.own_state(key),
            false => peers.state_value(info.node, key),
        };
        let now_ms = u64::try_from(service.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let is_present = info.state != MemberState::Unreachable;
        // Only a running placement looks often enough to see every return.
        let absent_ms = match service.is_active() {
            true => lock(&service.absences).observe(info.node, is_present, now_ms),
            false => (!is_present).then_some(0),
        };
        let claims = match is_us {
            true => lock(&service.own_claims).as_ref().map(ClaimLog::current),
            false => lock(&service.member_claims)
                .get(&info.node)
                .and_then(MemberClaims::current),
        };
        let member = MemberSnapshot {
            name: info.name.clone(),
            facts: self.facts_of(info.node),
            keeps: gossiped(tags::KEY_KEEPS).unwrap_or_default(),
            is_read_only: info.read_only,
            absent_s: absent_ms.map(|ms| ms / 1000),
            claims,
        };
        Ok((member, gossiped(ROOM_KEY).as_deref() == Some("full")))
    }

    /// Applies a snapshot to a volume, which only some nodes may host.
    pub(in crate::node) fn volume_placement<'a>(
        &self,
        cell: &'a CellSnapshot,
        volume: &VolumeName,
    ) -> VolumePlacement<'a> {
        let mut conditions = cell.conditions.clone();
        if let Some(hosts) = self.volume_hosts(volume) {
            for (condition, node) in conditions.iter_mut().zip(cell.layout.nodes()) {
                condition.is_excluded |= !hosts.includes(node.id, &node.tags);
            }
        }
        let volume_hash = blake3::hash(volume.as_str().as_bytes()).into();
        VolumePlacement {
            cell,
            conditions,
            volume_hash,
        }
    }
}
