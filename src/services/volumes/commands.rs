//! Serves `cellfs volume`, and lists the conflicts between refs.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::VolumeService;
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;
use crate::base::ref_name::{BRANCHES, TAGS};
use crate::base::stamp::Stamp;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{
    ConflictReport, DefaultBranchRequest, VersionReport, VolumeHostsReport, VolumeSummary,
};
use crate::services::blocking::Blocking;
use crate::services::roles::hosts::{SETTING_PREFIX, require_reachable_host};
use crate::volume::Volume;

impl VolumeService {
    pub(crate) fn list_volumes(&self) -> CommandResult<Vec<VolumeSummary>> {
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
            match all.iter_mut().find(|it| it.name == name.as_str()) {
                Some(summary) => summary.nodes = nodes,
                None => all.push(VolumeSummary {
                    name: name.to_string(),
                    nodes,
                    ..VolumeSummary::default()
                }),
            }
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    pub(crate) fn default_branch(
        &self,
        request: DefaultBranchRequest,
    ) -> CommandResult<VolumeSummary> {
        let volume = self.require(request.volume)?;
        if let Some(branch) = request.branch {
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
                        "list the branches: git ls-remote --heads \"$(cellfs url --volume {name})\""
                    ))
                })?;
        }
        Ok(summarize(&volume))
    }

    /// Serves `cellfs volume create`.
    pub(crate) async fn create_volume(
        self: &Arc<Self>,
        name: VolumeName,
        selection: &[String],
        private: bool,
    ) -> CommandResult<VolumeHostsReport> {
        self.members.refuse_if_read_only()?;
        if !selection.is_empty() {
            let hosts = self.roles.parse_hosts(selection, private)?;
            require_reachable_host(&self.roles, &name)?;
            let value = hosts
                .map(|it| serde_json::to_vec(&it))
                .transpose()
                .map_err(CommandError::bug)?;
            self.settings
                .set(&format!("{SETTING_PREFIX}{name}"), value)
                .await?;
        }
        if self.roles.hosts_volume(self.members.id(), &name) {
            let name = name.clone();
            self.blocking(move |this| this.open(&name)).await?;
        }
        let mut nodes: Vec<_> = self
            .roles
            .hosts_of(&name)
            .into_iter()
            .map(|it| it.name)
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
    let table = volume.store().ref_table(&view);
    VolumeSummary {
        name: volume.name().to_string(),
        default_branch: table
            .as_ref()
            .ok()
            .map(|table| table.default.replacen(BRANCHES, "", 1)),
        view: view.commit.map(|id| id.to_string()),
        error: table.err().map(|error| error.to_string()),
        nodes: None,
    }
}

/// Lists the refs with conflict names in the form of file conflicts. The paths are full ref names.
pub(crate) fn ref_conflicts(volume: &Volume) -> CommandResult<Vec<ConflictReport>> {
    let view = volume.view();
    let table = volume
        .store()
        .ref_table(&view)
        .map_err(CommandError::failed)?;
    let mut authors = BTreeMap::new();
    let mut version = |name: &str, stamp: Stamp| {
        let author = authors
            .entry(stamp.branch)
            .or_insert_with(|| volume.store().author_of(&view, stamp));
        VersionReport {
            path: VolumePath::new(name.as_bytes()).unwrap_or_default(),
            kind: if name.starts_with(TAGS) {
                "tag"
            } else {
                "branch"
            }
            .to_owned(),
            node: author.map(|node| node.to_string()).unwrap_or_default(),
            time: volume.commit_times().time_of(stamp).seconds(),
            ..VersionReport::default()
        }
    };
    let mut conflicts = BTreeMap::new();
    for (name, entry) in table.conflicts() {
        let (copy, pushed_as) = (version(name, entry.stamp), &entry.pushed_as);
        let conflict = conflicts
            .entry(pushed_as)
            .or_insert_with(|| ConflictReport {
                path: VolumePath::new(pushed_as.as_bytes()).unwrap_or_else(|_| copy.path.clone()),
                main: table
                    .visible
                    .get(pushed_as)
                    .map(|main| version(pushed_as, main.stamp)),
                copies: Vec::new(),
            });
        conflict.copies.push(copy);
    }
    Ok(conflicts.into_values().collect())
}
