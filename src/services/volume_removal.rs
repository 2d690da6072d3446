//! Removes a volume from all nodes.
//!
//! The setting `removed-volumes/ID` marks the volume, and describes the content that the user gave up. Each
//! node deletes its copy when it learns of the setting.
//!
//! Invariant: a node deletes nothing that the removing node had not seen, and no volume that is in use.
//! It keeps such a volume, and warns. Tasks: one job, which sleeps until the settings change.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;
use crate::base::jobs;
use crate::base::stamp::Dot;
use crate::base::sync::lock;
use crate::control::command;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::table::CommandTable;
use crate::services::blocking::Blocking;
use crate::services::copies::keep::KeepService;
use crate::services::inventory::InventoryService;
use crate::services::members::MemberService;
use crate::services::mirrors::MirrorService;
use crate::services::objects::ObjectService;
use crate::services::replication::{ReplicationService, ReplicatorMessage};
use crate::services::roles::hosts::REMOVED_PREFIX;
use crate::services::settings::SettingsService;
use crate::services::volumes::{MountedFolders, VolumeService};
use crate::volume::Volume;

/// How often a node looks whether a volume that it has kept may go.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Removes a volume from all nodes.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveVolumeCommand {
    /// The volume.
    pub volume: VolumeName,
    /// Changes nothing.
    pub dry_run: bool,
}
command!(RemoveVolumeCommand, "remove-volume" => VolumeRemovalReport, NO_TIMEOUT);

/// The result of `cellfs volume remove`.
#[derive(Debug, Serialize, Deserialize)]
pub struct VolumeRemovalReport {
    /// The volume's name.
    pub name: VolumeName,
    /// Whether the volume is gone from this node; false in a dry run.
    pub removed: bool,
    /// The space that the volume takes on this node.
    pub bytes: u64,
    /// The nodes that were to store the volume.
    pub nodes: Vec<String>,
    /// The members that learn of the removal when they return.
    pub unconfirmed: Vec<String>,
}

/// The content of a volume on one node. As JSON, it is the value of the setting.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct VolumeContent {
    /// The latest commit of each branch.
    commits: Vec<Dot>,
    /// A hash of the ids of the objects, if there are any.
    objects: Option<String>,
}

impl VolumeContent {
    /// Returns whether all of this content is within `given_up`.
    fn is_within(&self, given_up: &Self) -> bool {
        let is_seen = |dot: &Dot| {
            (given_up.commits.iter()).any(|it| it.branch == dot.branch && it.seq >= dot.seq)
        };
        self.commits.iter().all(is_seen)
            && (self.objects.is_none() || self.objects == given_up.objects)
    }
}

/// See the module documentation.
pub(crate) struct VolumeRemover {
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) mirrors: Arc<MirrorService>,
    pub(crate) folders: Arc<dyn MountedFolders>,
    /// The removed volumes of which nothing is left here. Held while a volume is deleted.
    pub(crate) gone: Mutex<BTreeSet<VolumeName>>,
}

impl VolumeRemover {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, Self::remove);
    }

    /// Fails if a folder or the node's start depends on a volume.
    fn check_unused(&self, id: &VolumeName) -> CommandResult<()> {
        let name = self.volumes.name_of(id);
        if let Some(mount) = self
            .folders
            .list()
            .iter()
            .find(|it| it.volume == id.as_str())
        {
            let what = format!("volume {name} is mounted on {}", mount.dir.display());
            return Err(CommandError::failed(what).hint(format!(
                "unmount the folder first: cellfs umount {}",
                mount.dir.display()
            )));
        }
        if self.volumes.default_id() == *id {
            let what = format!("this node was started with volume {name}");
            return Err(
                CommandError::failed(what).hint("stop the node, and start it without --volume")
            );
        }
        Ok(())
    }

    fn read_content(&self, volume: &Volume) -> VolumeContent {
        let (mut hasher, mut last) = (blake3::Hasher::new(), None);
        loop {
            let batch = self.objects.catalog.batch_after(volume.name(), last);
            for entry in &batch {
                last = Some(entry.sha256);
                hasher.update(&entry.sha256);
            }
            if batch.is_empty() {
                break;
            }
        }
        let seen = volume.view().seen().into_iter();
        VolumeContent {
            commits: seen.map(|(branch, seq)| Dot { branch, seq }).collect(),
            objects: last.map(|_| hasher.finalize().to_string()),
        }
    }

    /// Deletes a removed volume from this node, if it may go. Returns whether it is gone. Blocking.
    fn delete_here(&self, id: &VolumeName) -> CommandResult<bool> {
        let mut gone = lock(&self.gone);
        if gone.contains(id) {
            return Ok(true);
        }
        if let Some(volume) = self.volumes.get(id) {
            let settings = self.settings.current();
            let value = settings
                .get(&format!("{REMOVED_PREFIX}{id}"))
                .unwrap_or_default();
            let given_up = serde_json::from_slice(value).unwrap_or_default();
            let may_go = |it: &Volume| {
                self.check_unused(id).is_ok()
                    && it.dirty() == 0
                    && self.read_content(it).is_within(&given_up)
            };
            if !may_go(&volume) || !self.volumes.delete(id, may_go)? {
                return Ok(false);
            }
            tracing::info!(volume = %id, "deleted a removed volume");
        }
        self.inventory.state.forget(id);
        self.keep.state.forget(id);
        self.replication
            .send(ReplicatorMessage::Removed(id.clone()));
        gone.insert(id.clone());
        Ok(true)
    }

    async fn remove(
        self: Arc<Self>,
        command: RemoveVolumeCommand,
    ) -> CommandResult<VolumeRemovalReport> {
        let id = command.volume;
        let name = self.volumes.name_of(&id);
        self.members.refuse_if_read_only()?;
        if id.as_str() == crate::base::config::VOLUME {
            let what = format!("volume {name} cannot be removed, because every node opens it");
            return Err(CommandError::failed(what)
                .hint("delete its files, or erase them for good: cellfs volume purge"));
        }
        let volume = self.volumes.require(Some(id.clone()))?;
        self.check_unused(&id)?;
        if self.mirrors.has_mirror(&id) {
            let what = format!("volume {name} has a mirror");
            return Err(
                CommandError::failed(what).hint("remove the mirror first: cellfs mirror remove")
            );
        }
        self.volumes.require_current_members("remove a volume")?;
        let measure = self.blocking(move |this| {
            volume.flush_all()?;
            Ok((this.read_content(&volume), measure_directory(volume.dir())))
        });
        let (mut content, bytes) = measure.await?;
        let mut nodes = Vec::from_iter(
            self.volumes
                .roles
                .hosts_of(&id)
                .into_iter()
                .map(|it| it.name),
        );
        nodes.sort();
        let mut report = VolumeRemovalReport {
            name,
            removed: false,
            bytes,
            nodes,
            unconfirmed: Vec::new(),
        };
        if command.dry_run {
            return Ok(report);
        }
        let extend = move |earlier: Option<&[u8]>| {
            let earlier: Option<VolumeContent> =
                earlier.and_then(|it| serde_json::from_slice(it).ok());
            content.commits.extend(earlier.unwrap_or_default().commits);
            serde_json::to_vec(&content)
                .map(Some)
                .map_err(CommandError::bug)
        };
        let unconfirmed = self
            .settings
            .update(&format!("{REMOVED_PREFIX}{id}"), extend)
            .await?;
        report.unconfirmed = unconfirmed.into_iter().map(|it| it.name).collect();
        report.removed = self.blocking(move |this| this.delete_here(&id)).await?;
        if !report.removed {
            let name = report.name;
            let what = format!(
                "volume {name} is removed, but has changed meanwhile, so this node keeps it"
            );
            return Err(CommandError::failed(what).hint(format!(
                "to delete the changes too: cellfs volume remove {name}"
            )));
        }
        Ok(report)
    }

    /// Runs until the node stops. The volumes on disk must be open.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut settings = self.settings.watch();
        loop {
            let current = self.settings.current();
            let ids = Vec::from_iter(
                current
                    .list(REMOVED_PREFIX)
                    .filter_map(|it| it.0.parse().ok()),
            );
            let mut keeps_some = false;
            for id in ids {
                let failure = format!("cannot delete the removed volume {id}");
                let deletion = self.blocking(move |this| this.delete_here(&id));
                keeps_some |= jobs::try_round(&failure, deletion).await != Some(true);
            }
            jobs::note_run();
            tokio::select! {
                Ok(()) = settings.changed() => {}
                () = tokio::time::sleep(RECHECK_INTERVAL), if keeps_some => {}
            }
        }
    }
}

/// Returns the space that the files below a directory take. Files that go meanwhile count nothing.
fn measure_directory(dir: &std::path::Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let measure = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(it) if it.is_dir() => measure_directory(&entry.path()),
        other => other.map_or(0, |it| it.blocks() * 512),
    };
    entries.map(measure).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::BranchId;

    #[test]
    fn only_content_that_the_removing_node_has_seen_may_go() {
        let content = |seqs: &[u64], objects: Option<&str>| VolumeContent {
            commits: (1..)
                .zip(seqs)
                .map(|(branch, seq)| Dot {
                    branch: BranchId(branch),
                    seq: *seq,
                })
                .collect(),
            objects: objects.map(str::to_owned),
        };
        let given_up = content(&[5, 2], Some("a"));
        assert!(content(&[5, 2], Some("a")).is_within(&given_up));
        assert!(content(&[3], None).is_within(&given_up));
        assert!(!content(&[5, 3], Some("a")).is_within(&given_up));
        assert!(!content(&[1, 1, 1], None).is_within(&given_up));
        assert!(!content(&[], Some("b")).is_within(&given_up));
        assert!(!content(&[1], None).is_within(&VolumeContent::default()));
    }
}
