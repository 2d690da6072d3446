//! Declares and serves `cellfs volume` and `ignore`, and lists the conflicts between refs.

use std::collections::BTreeMap;
use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::ref_name::{BRANCHES, TAGS};
use cellfs_base::stamp::Stamp;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_volume::Volume;
use cellfs_volume::fs::own_trash::to_stored_path;
use serde::{Deserialize, Serialize};

use super::VolumeService;
use super::lost::ListLossesCommand;
use super::reports::{
    IgnoreReport, PathConflict, PathConflictVersion, VolumeHostsReport, VolumeSummary,
};
use crate::blocking::Blocking;
use crate::roles::hosts::{SETTING_PREFIX, require_reachable_host};

/// A path in a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathRequest {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// The path.
    pub path: VolumePath,
}

/// Asks which path of a volume a folder shows at a path. The two differ only in the trash of the node's user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPathCommand(pub PathRequest);
command!(StoredPathCommand, "stored-path" => VolumePath);

/// A request for the local paths of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoreCommand {
    /// The volume, or the node's own volume if absent.
    pub volume: Option<VolumeName>,
    /// Asks for replicated directories that look generated instead.
    pub suggest: bool,
}
command!(IgnoreCommand, "ignored" => IgnoreReport, NO_TIMEOUT);

/// A request to show or change a default branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultBranchCommand {
    /// The volume, or the node's own volume if absent.
    pub volume: Option<VolumeName>,
    /// The new default branch. If absent, nothing changes.
    pub branch: Option<String>,
}
command!(DefaultBranchCommand, "default-branch" => VolumeSummary, NO_TIMEOUT);

/// Creates a volume, or changes which nodes store it.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateVolumeCommand {
    /// The volume.
    pub name: VolumeName,
    /// Names, ids, `tag:TAG` or `all`. An empty list changes nothing.
    pub nodes: Vec<String>,
    /// Whether other nodes may not mount the volume.
    pub private: bool,
}
command!(CreateVolumeCommand, "placement create-volume" => VolumeHostsReport, NO_TIMEOUT);

/// Lists the volumes.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListVolumesCommand;
command!(ListVolumesCommand, "volumes" => Vec<VolumeSummary>);

impl VolumeService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_blocking(self, |this, ListVolumesCommand| this.list_volumes());
        table.add_blocking(self, Self::default_branch);
        table.add_blocking(self, Self::ignored);
        table.add_blocking(self, Self::accept_loss);
        table.add_blocking(self, |this, ListLossesCommand| {
            Ok(this
                .list_lost()?
                .iter()
                .map(|id| this.describe_loss(id))
                .collect())
        });
        table.add_blocking(self, |this, StoredPathCommand(of)| {
            Ok(to_stored_path(&this.require(of.volume)?, &of.path)?)
        });
        table.add(self, Self::rename);
        let this = self.clone();
        table.resolve_volumes_with(move |name| this.id_of(name));
    }

    /// Describes the volumes of the cell. Blocking.
    pub fn list_volumes(&self) -> CommandResult<Vec<VolumeSummary>> {
        let mut all: Vec<_> = self.all().iter().map(|v| summarize(v)).collect();
        all.extend(
            self.open_failures()
                .iter()
                .map(|(name, why)| VolumeSummary {
                    name: name.to_string(),
                    error: Some(why.clone()),
                    ..VolumeSummary::default()
                }),
        );
        for name in self.roles.restricted_volumes() {
            let nodes = self.roles.host_names(&name);
            match all.iter_mut().find(|volume| volume.name == name.as_str()) {
                Some(summary) => summary.nodes = nodes,
                None => all.push(VolumeSummary {
                    name: name.to_string(),
                    nodes,
                    ..VolumeSummary::default()
                }),
            }
        }
        for summary in &mut all {
            let id: VolumeName = summary.name.parse().map_err(CommandError::bug)?;
            summary.renamed_to = Some(self.name_of(&id))
                .filter(|name| *name != id)
                .map(String::from);
            summary.removed = self.roles.is_removed(&id);
            summary.incomplete = self.is_awaited(&id);
        }
        all.sort_by(|a, b| a.shown_name().cmp(b.shown_name()));
        Ok(all)
    }

    pub(crate) fn default_branch(
        &self,
        request: DefaultBranchCommand,
    ) -> CommandResult<VolumeSummary> {
        let volume = self.require(request.volume)?;
        if let Some(branch) = request.branch {
            self.members.refuse_if_writer()?;
            self.require_received(Some(volume.name().clone()))?;
            self.members.refuse_if_read_only()?;
            if self.members.is_leaving() {
                return Err(
                    CommandError::failed("this node is leaving the cell").hint("use another node")
                );
            }
            let name = volume.name();
            volume
                .set_default_branch(&branch)
                .map_err(CommandError::failed)?
                .map_err(|why| {
                    CommandError::failed(format!(
                        "cannot make {branch} the default branch of volume {name}: {why}"
                    ))
                    .hint(format!(
                        "list the branches: git ls-remote --heads \"$(cellfs volume url --volume {name})\""
                    ))
                })?;
        }
        Ok(VolumeSummary {
            incomplete: self.is_awaited(volume.name()),
            ..summarize(&volume)
        })
    }

    /// Chooses the hosts of a volume, and has each of them open the volume.
    pub async fn create_volume(
        self: &Arc<Self>,
        name: VolumeName,
        selection: &[String],
        private: bool,
    ) -> CommandResult<VolumeHostsReport> {
        self.members.refuse_if_read_only()?;
        let hosts = self.roles.parse_hosts(selection, private)?;
        let name = self.choose_id(name).await?;
        // The choice of hosts would make a new volume look like a known one.
        let id = name.clone();
        let origin = self.blocking(move |this| Ok(this.find_origin(&id))).await?;
        if !selection.is_empty() {
            require_reachable_host(&self.roles, &name)?;
            let value = hosts
                .map(|hosts| serde_json::to_vec(&hosts))
                .transpose()
                .map_err(CommandError::bug)?;
            self.settings
                .set(&format!("{SETTING_PREFIX}{name}"), value)
                .await?;
        }
        if self.roles.hosts_volume(self.members.id(), &name) {
            let name = name.clone();
            self.blocking(move |this| this.open_from(&name, origin))
                .await?;
        }
        self.record_creation(&name).await?;
        let mut nodes: Vec<_> = self
            .roles
            .hosts_of(&name)
            .into_iter()
            .map(|host| host.name)
            .collect();
        nodes.sort();
        let private = self
            .roles
            .volume_hosts(&name)
            .is_some_and(|hosts| hosts.private);
        Ok(VolumeHostsReport {
            name,
            nodes,
            private,
        })
    }
}

pub(crate) fn summarize(volume: &Volume) -> VolumeSummary {
    let view = volume.view();
    let table = volume.store.ref_table(&view);
    VolumeSummary {
        name: volume.name().to_string(),
        default_branch: table
            .as_ref()
            .ok()
            .map(|table| table.default.replacen(BRANCHES, "", 1)),
        view: view.commit.map(|id| id.to_string()),
        error: table.err().map(|error| error.to_string()),
        ..VolumeSummary::default()
    }
}

/// Lists the refs with conflict names in the form of file conflicts. The paths are full ref names.
pub fn ref_conflicts(volume: &Volume) -> CommandResult<Vec<PathConflict>> {
    let view = volume.view();
    let table = volume
        .store
        .ref_table(&view)
        .map_err(CommandError::failed)?;
    let mut authors = BTreeMap::new();
    let mut version = |name: &str, stamp: Stamp| {
        let author = authors
            .entry(stamp.branch)
            .or_insert_with(|| volume.store.author_of(&view, stamp));
        PathConflictVersion {
            path: VolumePath::new(name.as_bytes()).unwrap_or_default(),
            kind: if name.starts_with(TAGS) {
                "tag"
            } else {
                "branch"
            }
            .to_owned(),
            node: author.map(|node| node.to_string()).unwrap_or_default(),
            time: volume.store.commit_times().time_of(stamp).seconds(),
            ..PathConflictVersion::default()
        }
    };
    let mut conflicts = BTreeMap::new();
    for (name, entry) in table.conflicts() {
        let copy = version(name, entry.stamp);
        let pushed_as = &entry.pushed_as;
        let conflict = conflicts.entry(pushed_as).or_insert_with(|| PathConflict {
            path: VolumePath::new(pushed_as.as_bytes()).unwrap_or_else(|_| copy.path.clone()),
            main: table
                .visible
                .get(pushed_as)
                .map(|main| version(pushed_as, main.stamp)),
            ..PathConflict::default()
        });
        conflict.copies.push(copy);
    }
    Ok(conflicts.into_values().collect())
}
