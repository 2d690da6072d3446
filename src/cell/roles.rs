//! What each member is to store: its facts, its [`tags`], whether it drains, and the volumes that it
//! [`hosts`].
//!
//! Each node gossips its [`NodeFacts`]. Once the cell uses a layout, the node also stores them as a
//! setting, so that an absent node keeps its place. Threads: any.

pub mod hosts;
pub mod tags;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use cellfs_base::config::{KeepPolicy, NodeOptions};
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::sync::lock;
use cellfs_control::failure::CommandResult;
use serde::{Deserialize, Serialize};

use self::tags::NodeTags;
use crate::members::MemberService;
use crate::settings::SettingsService;

/// The gossip key of a node's facts.
pub const FACTS_KEY: &str = "layout";
/// The key of the cell's number of copies.
pub const COPIES_SETTING: &str = "layout/copies";
/// The key of the time after which the copies of an absent node are replaced.
pub const HEAL_AFTER_SETTING: &str = "layout/heal-after";

/// Tells what this node and the other members are to store.
pub struct RoleService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    /// This node's tags.
    pub tags: NodeTags,
    /// Set while `cellfs node leave` runs. A drain is a setting of the cell instead.
    pub is_handing_over: AtomicBool,
    /// The number of departed members whose last copies this node has looked for. `None` if no job looks.
    pub searched_departures: Mutex<Option<usize>>,
}

impl fmt::Debug for RoleService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoleService").finish_non_exhaustive()
    }
}

/// Returns the key of a node's `facts`, `weight`, `zone` or `draining` setting.
pub fn node_setting(field: &str, node: NodeId) -> String {
    format!("layout/{field}/{node}")
}

/// What a node says of itself. JSON, because the settings store it too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFacts {
    /// The node's `--keep` rule.
    pub keep: String,
    /// The size of the node's share, relative to the others.
    pub weight: u64,
    /// The group of nodes that may fail together.
    pub zone: Option<String>,
    /// A value that is equal for the nodes of one machine.
    pub machine: String,
    /// The node's tags.
    pub tags: Vec<String>,
    /// The node's limit in bytes per second, if the node has one.
    pub rate: Option<u64>,
}

impl NodeFacts {
    /// Returns the facts to assume for a node that has not joined yet.
    pub fn of_planned_node() -> Self {
        Self {
            keep: KeepPolicy::Share.to_string(),
            ..Self::default()
        }
    }
}

/// Returns a value that is equal for the nodes of one machine, and does not reveal the machine's id.
pub fn machine_fingerprint() -> &'static str {
    static FINGERPRINT: OnceLock<String> = OnceLock::new();
    FINGERPRINT.get_or_init(|| {
        // Cloned machines often share the id, but seldom the host name.
        let mut hasher = blake3::Hasher::new_derive_key("cellfs machine 1");
        hasher.update(&std::fs::read("/etc/machine-id").unwrap_or_default());
        hasher.update(rustix::system::uname().nodename().to_bytes());
        format!("{:.16}", hasher.finalize().to_hex().as_str())
    })
}

impl RoleService {
    /// Returns a setting of the cell as text.
    pub fn setting_text(&self, key: &str) -> Option<String> {
        String::from_utf8(self.settings.current().get(key)?.to_vec()).ok()
    }

    /// Returns the cell's number of copies.
    pub fn cell_copies(&self) -> CopyNumber {
        let text = self.setting_text(COPIES_SETTING);
        text.and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// Returns the policy that other nodes and people see: `share` is `all` without a number.
    pub fn shown_keep_policy(&self) -> KeepPolicy {
        match self.options.keep {
            KeepPolicy::Share
                if self.members.is_read_only || self.cell_copies() == CopyNumber::All =>
            {
                KeepPolicy::All
            }
            keep => keep,
        }
    }

    /// Returns whether a cached copy may be the last one, because a member has gone and the node has not looked yet.
    pub fn may_cache_last_copies(&self) -> bool {
        let searched = *lock(&self.searched_departures);
        searched.is_some_and(|count| count != self.members.departed().len())
    }

    /// Returns whether this node drains or leaves.
    pub fn is_going(&self) -> bool {
        self.is_handing_over.load(Ordering::SeqCst) || self.is_draining(self.members.id())
    }

    /// Returns whether the settings make a member drain.
    pub fn is_draining(&self, node: NodeId) -> bool {
        let mark = self.setting_text(&node_setting("draining", node));
        mark.is_some() && mark == self.drain_mark(node)
    }

    /// Returns whether a member's own rules let it keep any content of a volume. That is assumed of
    /// a member that has not been heard since this node started.
    pub fn keeps_everything(&self, node: NodeId, volume: &VolumeName) -> bool {
        let keep = self
            .members
            .peers()
            .and_then(|peers| peers.state_value(node, tags::KEY_KEEPS));
        keep.is_none_or(|keep| ["all", "share"].contains(&keep.as_str()))
            && self.hosts_volume(node, volume)
    }

    pub(crate) fn stored_facts(&self, node: NodeId) -> Option<NodeFacts> {
        serde_json::from_str(&self.setting_text(&node_setting("facts", node))?).ok()
    }

    /// Returns the facts of a member, as gossiped or else as stored.
    pub fn facts_of(&self, node: NodeId) -> Option<NodeFacts> {
        let gossiped = if node == self.members.id() {
            self.members.peers()?.own_state(FACTS_KEY)
        } else {
            self.members.peers()?.state_value(node, FACTS_KEY)
        };
        match gossiped {
            Some(text) => serde_json::from_str(&text).ok(),
            None => self.stored_facts(node),
        }
    }

    /// Returns the value of a `draining` setting that makes a member drain. The value is the time
    /// of the node's first admission, and every release must compute the same.
    pub fn drain_mark(&self, node: NodeId) -> Option<String> {
        let member = self
            .members
            .current()
            .into_iter()
            .find(|member| member.node == node)?;
        Some(member.since_ms.to_string())
    }

    /// Stores the gossiped facts as a setting, if they have changed.
    pub async fn store_own_facts(&self) -> CommandResult<()> {
        let key = node_setting("facts", self.members.id());
        let facts = self.members.require_peers()?.own_state(FACTS_KEY);
        if !self.members.is_read_only && self.setting_text(&key) != facts {
            self.settings
                .set(&key, facts.map(String::into_bytes))
                .await?;
        }
        Ok(())
    }
}
