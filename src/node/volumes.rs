//! The node's volumes as a whole: failures to open, default branches, and conflicts between refs.
//!
//! All functions block. No other lock is taken under the lock of the failures.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use super::{NodeInner, VOLUMES_MAX};
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;
use crate::base::ref_name::{BRANCHES, TAGS};
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{ConflictReport, DefaultBranchRequest, VersionReport, VolumeSummary};
use crate::volume::Volume;

// Each volume gossips its heads under one key. Membership and tags need keys too.
const _: () = assert!(
    VOLUMES_MAX + crate::gossip::limits::KEYS_MAX + 256 <= crate::network::peers::STATE_KEYS_MAX
);

impl NodeInner {
    /// Returns the volumes that could not be opened, each with a message for `cellfs status`.
    pub(super) fn open_failures(&self) -> MutexGuard<'_, BTreeMap<VolumeName, String>> {
        lock(&self.open_failures)
    }

    /// Opens or creates a volume, and remembers a failure.
    pub(super) fn open_volume(&self, name: &VolumeName) -> CommandResult<Arc<Volume>> {
        let result = self.try_open_volume(name);
        let dir = self.volumes_dir().join(name.as_str());
        match &result {
            Err(failure) if dir.exists() => {
                let message = format!(
                    "{}. Repair {}, then run: cellfs restart",
                    failure.what,
                    dir.display()
                );
                self.open_failures().insert(name.clone(), message)
            }
            _ => self.open_failures().remove(name),
        };
        result
    }

    pub(super) fn list_volumes(&self) -> CommandResult<Vec<VolumeSummary>> {
        let mut all: Vec<_> = self.all_volumes().iter().map(|v| summarize(v)).collect();
        all.extend(
            self.open_failures()
                .iter()
                .map(|(name, why)| VolumeSummary {
                    name: name.to_string(),
                    error: Some(why.clone()),
                    ..VolumeSummary::default()
                }),
        );
        for name in self.restricted_volumes() {
            let nodes = self.host_names(&name);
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

    pub(super) fn default_branch(
        &self,
        request: DefaultBranchRequest,
    ) -> CommandResult<VolumeSummary> {
        let volume = self.require_volume(request.volume)?;
        if let Some(branch) = request.branch {
            self.refuse_if_read_only()?;
            if self.leaving.load(Ordering::SeqCst) {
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
}

fn summarize(volume: &Volume) -> VolumeSummary {
    let view = volume.view();
    let table = volume.ref_table(&view);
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
pub(super) fn ref_conflicts(volume: &Volume) -> CommandResult<Vec<ConflictReport>> {
    let view = volume.view();
    let table = volume.ref_table(&view).map_err(CommandError::failed)?;
    let mut authors = BTreeMap::new();
    let mut version = |name: &str, stamp: Stamp| {
        let author = authors
            .entry(stamp.branch)
            .or_insert_with(|| volume.author_of(&view, stamp));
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
