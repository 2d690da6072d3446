//! Volumes that only some nodes store.
//!
//! The setting `hosts/VOLUME` selects the *hosts*. Any other node ignores the volume until somebody
//! opens it there. The node is then a *guest*: it follows the commits and fetches the large files that
//! are read, but it owns no copies and counts for no consistency level. Threads: any.

use std::collections::BTreeMap;

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::MemberInfo;
use serde::{Deserialize, Serialize};

use super::{RoleService, tags};
use crate::members::find_member;
use crate::settings::map::CellSettings;

pub(crate) const SETTING_PREFIX: &str = "hosts/";
/// A removed volume has a setting below this prefix, and no hosts.
pub const REMOVED_PREFIX: &str = "removed-volumes/";

/// The value of a volume's setting, as JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeHosts {
    nodes: Vec<String>,
    tags: Vec<String>,
    /// Whether there may be no guests.
    pub private: bool,
}

impl VolumeHosts {
    /// Lists the words of `--nodes` that select these hosts. `names` has the names of the nodes by their ids.
    #[must_use]
    pub fn list_selection(&self, names: &BTreeMap<String, String>) -> Vec<String> {
        let nodes = self
            .nodes
            .iter()
            .map(|id| names.get(id).unwrap_or(id).clone());
        let tags = self.tags.iter().map(|tag| format!("tag:{tag}"));
        nodes.chain(tags).collect()
    }

    /// Returns whether a node with these tags is a host.
    pub fn includes(&self, node: NodeId, tags: &[String]) -> bool {
        self.tags.iter().any(|tag| tags.contains(tag)) || self.nodes.contains(&node.to_string())
    }
}

/// Fails if all hosts of a volume are unreachable. New hosts would show an empty volume, and nothing
/// would tell where its content is.
pub(crate) fn require_reachable_host(
    service: &RoleService,
    volume: &VolumeName,
) -> CommandResult<()> {
    let hosts = service.hosts_of(volume);
    if hosts.is_empty()
        || hosts
            .iter()
            .any(|host| host.connected || host.node == service.members.id())
    {
        return Ok(());
    }
    let names: Vec<_> = hosts.into_iter().map(|host| host.name).collect();
    let what = format!(
        "volume {volume} is only on unreachable nodes: {}",
        names.join(", ")
    );
    Err(CommandError::failed(what)
        .hint("start one of them, or give the volume's content up with: cellfs node forget NODE"))
}

/// Returns whether some settings mark a volume as removed.
#[must_use]
pub fn is_removed_in(settings: &CellSettings, volume: &VolumeName) -> bool {
    settings.get(&format!("{REMOVED_PREFIX}{volume}")).is_some()
}

impl RoleService {
    /// Returns the selection of a volume's hosts, or `None` if all nodes are hosts.
    pub fn volume_hosts(&self, volume: &VolumeName) -> Option<VolumeHosts> {
        serde_json::from_slice(
            self.settings
                .current()
                .get(&format!("{SETTING_PREFIX}{volume}"))?,
        )
        .ok()
    }

    /// Returns whether any volume is restricted to some hosts.
    pub fn has_restricted_volumes(&self) -> bool {
        self.settings
            .current()
            .list(SETTING_PREFIX)
            .next()
            .is_some()
    }

    /// Returns whether the cell's settings mark a volume as removed.
    pub fn is_removed(&self, volume: &VolumeName) -> bool {
        is_removed_in(&self.settings.current(), volume)
    }

    /// Returns whether a member is to store a volume.
    pub fn hosts_volume(&self, node: NodeId, volume: &VolumeName) -> bool {
        if self.is_removed(volume) {
            return false;
        }
        self.volume_hosts(volume).is_none_or(|hosts| {
            let tags = if node == self.members.id() {
                self.tags.own().into_iter().collect()
            } else {
                self.facts_of(node).unwrap_or_default().tags
            };
            hosts.includes(node, &tags)
        })
    }

    /// Returns the members that are to store a volume.
    pub fn hosts_of(&self, volume: &VolumeName) -> Vec<MemberInfo> {
        let mut members = self.members.current();
        members.retain(|member| self.hosts_volume(member.node, volume));
        members
    }

    /// Returns the names of a volume's hosts, or `None` if all nodes are hosts.
    pub fn host_names(&self, volume: &VolumeName) -> Option<Vec<String>> {
        self.volume_hosts(volume)?;
        let mut names: Vec<_> = self
            .hosts_of(volume)
            .into_iter()
            .map(|host| host.name)
            .collect();
        names.sort();
        Some(names)
    }

    /// Returns the volumes that only some nodes store.
    pub fn restricted_volumes(&self) -> Vec<VolumeName> {
        let settings = self.settings.current();
        settings
            .list(SETTING_PREFIX)
            .filter_map(|(name, _)| name.parse().ok())
            .filter(|name| !self.is_removed(name))
            .collect()
    }

    pub(crate) fn parse_hosts(
        &self,
        selection: &[String],
        private: bool,
    ) -> CommandResult<Option<VolumeHosts>> {
        if selection.iter().any(|word| word.trim() == "all") {
            return Ok(None);
        }
        let mut hosts = VolumeHosts {
            private,
            ..VolumeHosts::default()
        };
        for word in selection.iter().map(|word| word.trim()) {
            match word.strip_prefix("tag:") {
                Some(tag) => match tags::validation_error(tag) {
                    Some(why) => return Err(CommandError::usage(why)),
                    None => hosts.tags.push(tag.to_owned()),
                },
                None => hosts
                    .nodes
                    .push(find_member(self.members.require_peers()?, word)?.to_string()),
            }
        }
        Ok(Some(hosts))
    }
}
