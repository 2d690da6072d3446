//! Volumes that only some nodes store.
//!
//! The setting `hosts/VOLUME` selects the *hosts*. Any other node ignores the volume until somebody
//! opens it there. The node is then a *guest*: it follows the commits and fetches the large files that
//! are read, but it owns no copies and counts for no consistency level. Threads: any.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::handlers::find_member;
use super::keep::tags;
use super::{NodeInner, VOLUMES_MAX, settings};
use crate::base::id::{NodeId, VolumeName};
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::VolumeHostsReport;
use crate::network::peers::MemberInfo;

const SETTING_PREFIX: &str = "hosts/";
/// How long an unknown volume waits for the settings of the member that announced it.
const SETTINGS_WAIT: Duration = Duration::from_millis(2500);

/// The value of a volume's setting, as JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct VolumeHosts {
    nodes: Vec<String>,
    tags: Vec<String>,
    /// Whether there may be no guests.
    private: bool,
}

impl VolumeHosts {
    pub(super) fn includes(&self, node: NodeId, tags: &[String]) -> bool {
        self.tags.iter().any(|tag| tags.contains(tag)) || self.nodes.contains(&node.to_string())
    }
}

/// When this node first heard of each volume that it has not opened.
#[derive(Debug, Default)]
pub(super) struct AnnouncedVolumes(Mutex<BTreeMap<VolumeName, Instant>>);

/// Fails if all hosts of a volume are unreachable. New hosts would show an empty volume, and nothing
/// would tell where its content is.
fn require_reachable_host(node: &NodeInner, volume: &VolumeName) -> CommandResult<()> {
    let hosts = node.hosts_of(volume);
    if hosts.is_empty() || hosts.iter().any(|it| it.connected || it.node == node.id()) {
        return Ok(());
    }
    let names: Vec<_> = hosts.into_iter().map(|it| it.name).collect();
    let what = format!(
        "volume {volume} is only on unreachable nodes: {}",
        names.join(", ")
    );
    Err(CommandError::failed(what)
        .hint("start one of them, or give the volume's content up with: cellfs forget NODE"))
}

impl NodeInner {
    /// Returns the selection of a volume's hosts, or `None` if all nodes are hosts.
    pub(super) fn volume_hosts(&self, volume: &VolumeName) -> Option<VolumeHosts> {
        serde_json::from_slice(self.settings().get(&format!("{SETTING_PREFIX}{volume}"))?).ok()
    }

    pub(super) fn has_restricted_volumes(&self) -> bool {
        self.settings().list(SETTING_PREFIX).next().is_some()
    }

    /// Returns whether a member is to store a volume.
    pub(super) fn hosts_volume(&self, node: NodeId, volume: &VolumeName) -> bool {
        self.volume_hosts(volume).is_none_or(|hosts| {
            let tags = match node == self.id() {
                true => self.tags.own().into_iter().collect(),
                false => self.facts_of(node).unwrap_or_default().tags,
            };
            hosts.includes(node, &tags)
        })
    }

    /// Returns the members that are to store a volume.
    pub(super) fn hosts_of(&self, volume: &VolumeName) -> Vec<MemberInfo> {
        let mut members = self.current_members();
        members.retain(|member| self.hosts_volume(member.node, volume));
        members
    }

    /// Returns the names of a volume's hosts, or `None` if all nodes are hosts.
    pub(super) fn host_names(&self, volume: &VolumeName) -> Option<Vec<String>> {
        self.volume_hosts(volume)?;
        let mut names: Vec<_> = self
            .hosts_of(volume)
            .into_iter()
            .map(|it| it.name)
            .collect();
        names.sort();
        Some(names)
    }

    /// Returns the volumes that only some nodes store.
    pub(super) fn restricted_volumes(&self) -> Vec<VolumeName> {
        let settings = self.settings();
        settings
            .list(SETTING_PREFIX)
            .filter_map(|(name, _)| name.parse().ok())
            .collect()
    }

    /// Returns whether this node is to fetch the commits of a volume that `peer` has announced.
    pub(super) fn follows_volume(&self, volume: &VolumeName, peer: NodeId) -> bool {
        if self.volume(volume).is_some() {
            return true;
        }
        // The setting that restricts a new volume may arrive a moment after the volume's heads.
        let theirs = self
            .peers()
            .and_then(|it| it.state_value(peer, settings::GOSSIP_KEY));
        if theirs.is_some_and(|it| it != format!("{:032x}", self.settings().digest())) {
            let mut announced = lock(&self.announced_volumes.0);
            if announced.len() < VOLUMES_MAX
                && announced
                    .entry(volume.clone())
                    .or_insert_with(Instant::now)
                    .elapsed()
                    < SETTINGS_WAIT
            {
                return false;
            }
        }
        self.hosts_volume(self.id(), volume)
    }

    /// Refuses to create a private volume on a node that is not one of its hosts.
    pub(super) fn check_may_open(&self, volume: &VolumeName) -> CommandResult<()> {
        let is_private = self.volume_hosts(volume).is_some_and(|hosts| hosts.private);
        if !is_private
            || self.hosts_volume(self.id(), volume)
            || self.volumes_dir().join(volume.as_str()).exists()
        {
            return Ok(());
        }
        let names = self.host_names(volume).unwrap_or_default().join(", ");
        Err(CommandError::refused(format!("volume {volume} is private to these nodes: {names}"))
            .hint(format!("use one of them, or repeat without --private: cellfs volume create {volume} --nodes LIST")))
    }

    fn parse_hosts(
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
                    .push(find_member(self.require_peers()?, word)?.to_string()),
            }
        }
        Ok(Some(hosts))
    }

    /// Serves `cellfs volume create`.
    pub(super) async fn create_volume(
        &self,
        name: VolumeName,
        selection: &[String],
        private: bool,
    ) -> CommandResult<VolumeHostsReport> {
        self.refuse_if_read_only()?;
        if !selection.is_empty() {
            let hosts = self.parse_hosts(selection, private)?;
            require_reachable_host(self, &name)?;
            let value = hosts
                .map(|it| serde_json::to_vec(&it))
                .transpose()
                .map_err(CommandError::bug)?;
            self.set_setting(&format!("{SETTING_PREFIX}{name}"), value)
                .await?;
        }
        if self.hosts_volume(self.id(), &name) {
            let name = name.clone();
            self.blocking(move |n| n.open_volume(&name)).await?;
        }
        let mut nodes: Vec<_> = self.hosts_of(&name).into_iter().map(|it| it.name).collect();
        nodes.sort();
        let private = self.volume_hosts(&name).is_some_and(|hosts| hosts.private);
        Ok(VolumeHostsReport {
            name,
            nodes,
            private,
        })
    }
}
