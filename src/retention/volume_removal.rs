//! Removes a volume from all nodes.
//!
//! The setting `removed-volumes/ID` marks the volume, and describes the content that the user gave up. Each node
//! deletes its copy when the setting arrives, and then says so in the setting `deleted-volumes/ID/NODE`. A node that
//! finds its own word beside the volume was restored, whatever its disk and its clock say.
//!
//! Clocks cannot tell whether a restore came before a removal. A restored node therefore announces itself in the setting
//! `restores/NODE/TIME`, and a removal lists the restores that its node has heard of.
//!
//! Invariant: the node that deletes decides. It deletes nothing that the removing node had not seen, and no volume that
//! is in use, is protected, or was restored after the removal. The node keeps such a volume, and warns. Only a command
//! on the node itself gives up the content that no other node can see: local paths, files in `aside/`, and uploads that
//! no commit names.
//!
//! Tasks: one job, which sleeps until the settings change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use cellfs_backups::BackupService;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::stamp::Dot;
use cellfs_base::state_origin::StateOrigin;
use cellfs_base::sync::lock;
use cellfs_base::{clock, disk_space, jobs};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::inventory::kinds::ContentKind;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::roles::hosts::REMOVED_PREFIX;
use cellfs_cell::service;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_cell::volumes::{MountedFolders, VolumeService};
use cellfs_cell::wiring::CellServices;
use cellfs_content::keep::KeepService;
use cellfs_content::wiring::ContentServices;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_mirrors::MirrorService;
use cellfs_network::transfer::TransferService;
use cellfs_replication::wiring::ReplicaServices;
use cellfs_replication::{ReplicationService, ReplicatorMessage};
use cellfs_volume::Volume;
use serde::{Deserialize, Serialize};

use crate::survey::ContentSurveyor;

/// The value of such a setting is the time of the removal that the node has obeyed, in decimal.
const DELETED_PREFIX: &str = "deleted-volumes/";
/// The key of such a setting ends with the time of a restore, which serves as the restore's id.
const RESTORES_PREFIX: &str = "restores/";
/// How often a node checks whether a kept volume may be deleted.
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
    /// Why this node still has the removed volume, if that is unexpected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
}

/// The content of a volume on one node. The JSON form is the value of the setting.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct VolumeContent {
    /// The latest commit of each branch.
    commits: Vec<Dot>,
    /// A hash of the ids of the objects, if there are any.
    objects: Option<String>,
    /// The nodes on which the command ran.
    removers: Vec<NodeId>,
    /// When the command last ran, in milliseconds since 1970. A stored setting may lack it.
    time_ms: u64,
    /// The times of the restores that the removing nodes had heard of. A stored setting may lack it.
    restores: Option<BTreeSet<u64>>,
}

impl VolumeContent {
    /// Reads what the removals of a volume have given up.
    fn read_given_up(roles: &RoleService, id: &VolumeName) -> Self {
        let text = roles.setting_text(&format!("{REMOVED_PREFIX}{id}"));
        serde_json::from_str(&text.unwrap_or_default()).unwrap_or_default()
    }

    fn has_commit(&self, dot: Dot) -> bool {
        let mut commits = self.commits.iter();
        commits.any(|commit| commit.branch == dot.branch && commit.seq >= dot.seq)
    }

    /// Returns whether all of this content is within `given_up`.
    fn is_within(&self, given_up: &Self) -> bool {
        self.commits.iter().all(|dot| given_up.has_commit(*dot))
            && (self.objects.is_none() || self.objects == given_up.objects)
    }

    /// Returns whether this removal is known to be later than the restore of a node.
    /// A read-only node cannot announce its restore, so only the clocks can tell.
    fn follows_restore(&self, restored_ms: u64, is_read_only: bool) -> bool {
        match &self.restores {
            Some(restores) if !is_read_only => restores.contains(&restored_ms),
            _ => self.time_ms > restored_ms,
        }
    }
}

/// Returns a warning for each removed volume that has changes which the removal had not seen. No other node gets those.
pub fn describe_stranded_changes(volumes: &VolumeService) -> Vec<String> {
    let mut warnings = Vec::new();
    for volume in volumes.all() {
        let id = volume.name();
        if !volumes.roles.is_removed(id) {
            continue;
        }
        let given_up = VolumeContent::read_given_up(&volumes.roles, id);
        let heads = volume.view().head_dots();
        if !heads.into_iter().all(|dot| given_up.has_commit(dot)) {
            let name = volumes.name_of(id);
            warnings.push(format!(
                "volume {name} was removed, so its latest changes are only on this node; \
                 copy what you need, then run: cellfs volume remove {name}"
            ));
        }
    }
    warnings
}

/// The remains of a volume that this node has deleted.
#[derive(Debug)]
pub(crate) enum DeletedVolume {
    /// Tasks that began before the deletion may still fill caches and create directories.
    InUse(Weak<Volume>),
    Gone,
}

/// See the module documentation.
pub struct VolumeRemover {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) mirrors: Arc<MirrorService>,
    pub(crate) folders: Arc<dyn MountedFolders>,
    pub(crate) surveyor: Arc<ContentSurveyor>,
    pub(crate) transfers: TransferService,
    pub(crate) backups: Arc<BackupService>,
    /// Held while a volume is deleted.
    pub(crate) deleted: Mutex<BTreeMap<VolumeName, DeletedVolume>>,
    /// Read once, because an origin that a full disk could not store has a new time at each reading.
    pub(crate) origin: OnceLock<StateOrigin>,
}

cellfs_base::opaque_debug!(VolumeRemover);

impl VolumeRemover {
    /// Builds the service, without starting any job.
    pub fn new(
        cell: &CellServices,
        content: &ContentServices,
        replicas: &ReplicaServices,
        mirrors: &Arc<MirrorService>,
        backups: &Arc<BackupService>,
        surveyor: &Arc<ContentSurveyor>,
    ) -> Arc<Self> {
        service!(Self
            cell[options, members, settings, volumes, objects, inventory, folders]
            content[keep, transfers] replicas[replication] [mirrors, surveyor, backups],
            deleted: Default::default(), origin: Default::default()
        )
    }

    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, Self::remove);
    }

    /// Fails if a folder or the node's start depends on a volume.
    fn check_unused(&self, id: &VolumeName) -> CommandResult<()> {
        let name = self.volumes.name_of(id);
        if let Some(mount) = self
            .folders
            .list()
            .iter()
            .find(|folder| folder.volume == id.as_str())
        {
            let what = format!("volume {name} is mounted on {}", mount.dir.display());
            return Err(CommandError::failed(what).hint(format!(
                "unmount the folder first: cellfs umount {}",
                mount.dir.display()
            )));
        }
        if self.volumes.start_id() == *id {
            let what = format!("this node was started with volume {name}");
            return Err(
                CommandError::failed(what).hint("stop the node, and start it without --volume")
            );
        }
        Ok(())
    }

    fn read_content(&self, volume: &Volume) -> std::io::Result<VolumeContent> {
        let mut hasher = blake3::Hasher::new();
        let mut last = None;
        loop {
            let batch = self.objects.catalog.batch_after(volume.name(), last)?;
            for entry in &batch {
                last = Some(entry.sha256);
                hasher.update(&entry.sha256);
            }
            if batch.is_empty() {
                break;
            }
        }
        let seen = volume.view().seen().into_iter();
        Ok(VolumeContent {
            commits: seen.map(|(branch, seq)| Dot { branch, seq }).collect(),
            objects: last.map(|_| hasher.finalize().to_string()),
            removers: vec![self.members.id()],
            time_ms: clock::now_ms(),
            restores: Some(self.list_restores()?),
        })
    }

    /// Returns when the state directory was last restored or moved.
    fn read_copy_time(&self) -> std::io::Result<Option<u64>> {
        if let Some(origin) = self.origin.get() {
            return Ok(origin.copied_ms);
        }
        let origin = StateOrigin::read(&self.options.state)?;
        Ok(self.origin.get_or_init(|| origin).copied_ms)
    }

    /// Returns the times of this node's restore and of those that other nodes have announced.
    fn list_restores(&self) -> std::io::Result<BTreeSet<u64>> {
        let settings = self.settings.current();
        let keys = settings.list(RESTORES_PREFIX);
        let times = keys.filter_map(|(key, _)| key.rsplit_once('/')?.1.parse().ok());
        Ok(times.chain(self.read_copy_time()?).collect())
    }

    /// Tells the cell that this node was restored or moved, so that it obeys later removals.
    async fn announce_restore(self: &Arc<Self>) -> CommandResult<()> {
        let copied_ms = self.blocking(|this| Ok(this.read_copy_time()?)).await?;
        let Some(copied_ms) = copied_ms.filter(|_| !self.members.is_read_only) else {
            return Ok(());
        };
        let key = format!("{RESTORES_PREFIX}{}/{copied_ms}", self.members.id());
        if !self.settings.current().has_entry(&key) {
            self.settings.set(&key, Some(b"yes".to_vec())).await?;
        }
        Ok(())
    }

    /// Returns whether this node stores large content that no commit and no object names.
    fn has_loose_uploads(&self, volume: &Arc<Volume>) -> CommandResult<bool> {
        let survey = self.surveyor.survey(volume, None, &[])?;
        let mut stored = survey.contents.values().filter(|content| content.is_stored);
        Ok(
            stored
                .any(|content| matches!(content.kind, ContentKind::Upload | ContentKind::Unnamed)),
        )
    }

    fn read_given_up(&self, id: &VolumeName) -> VolumeContent {
        VolumeContent::read_given_up(&self.volumes.roles, id)
    }

    fn deletion_key(&self, id: &VolumeName) -> String {
        format!("{DELETED_PREFIX}{id}/{}", self.members.id())
    }

    /// Returns the time of the latest removal after which this node has deleted the volume.
    fn read_obeyed_time(&self, id: &VolumeName) -> Option<u64> {
        let text = self.volumes.roles.setting_text(&self.deletion_key(id))?;
        text.parse().ok()
    }

    /// Tells the cell that this node no longer has a removed volume.
    async fn note_deletion(&self, id: &VolumeName) -> CommandResult<()> {
        let time_ms = self.read_given_up(id).time_ms;
        if !self.members.is_read_only && self.read_obeyed_time(id) < Some(time_ms) {
            let value = time_ms.to_string().into_bytes();
            self.settings
                .set(&self.deletion_key(id), Some(value))
                .await?;
        }
        Ok(())
    }

    /// Deletes an open volume unless the node must keep the volume. Returns whether the volume is deleted. Blocking.
    fn delete_if_given_up(&self, volume: &Arc<Volume>) -> CommandResult<bool> {
        let id = volume.name();
        let given_up = self.read_given_up(id);
        let is_later = |copied_ms| !given_up.follows_restore(copied_ms, self.members.is_read_only);
        let has_obeyed = self.read_obeyed_time(id) >= Some(given_up.time_ms);
        if has_obeyed || self.read_copy_time()?.is_some_and(is_later) {
            return Ok(false);
        }
        let is_remover = given_up.removers.contains(&self.members.id());
        let uploads = volume.expiry.recent_uploads();
        let has_own_files = |volume: &Volume| {
            !volume.local.is_empty()
                || !volume.list_unsearched_dirs().is_empty()
                || !cellfs_volume::ordered::set_aside::list(volume.dir()).is_empty()
                || volume.expiry.recent_uploads() != uploads
        };
        let may_go = |volume: &Volume| {
            self.check_unused(id).is_ok()
                && !volume.limits.current().is_protected
                && volume.dirty() == 0
                && (is_remover || !has_own_files(volume))
                && self
                    .read_content(volume)
                    .is_ok_and(|content| content.is_within(&given_up))
        };
        Ok(may_go(volume)
            && (is_remover || !self.has_loose_uploads(volume)?)
            && self.backups.may_delete_volume(volume)
            && self.volumes.delete(id, may_go)?)
    }

    /// Deletes a removed volume from this node, if the volume may go. Returns whether the volume is deleted. Blocking.
    fn delete_here(&self, id: &VolumeName) -> CommandResult<bool> {
        let mut deleted = lock(&self.deleted);
        if let Some(volume) = self.volumes.get(id) {
            if !self.delete_if_given_up(&volume)? {
                return Ok(false);
            }
            tracing::info!(volume = %id, "deleted a removed volume");
            deleted.insert(id.clone(), DeletedVolume::InUse(Arc::downgrade(&volume)));
        }

        // The last user is gone before this cleanup begins, or the cleanup runs again.
        let is_last = match deleted.get(id) {
            Some(DeletedVolume::Gone) => return Ok(true),
            Some(DeletedVolume::InUse(volume)) => {
                let is_unused = volume.strong_count() == 0;
                self.volumes.delete(id, |_| false)? && is_unused
            }
            None => true,
        };
        self.volumes.forget(id);
        self.inventory.state.forget(id);
        self.keep.state.forget(id);
        self.transfers.forget_volume(id);
        self.replication
            .send(ReplicatorMessage::Removed(id.clone()));
        if is_last {
            deleted.insert(id.clone(), DeletedVolume::Gone);
        }
        Ok(true)
    }

    /// Like [`Self::delete_here`], and tells the cell if this call has deleted the volume.
    async fn delete_and_note(self: &Arc<Self>, id: VolumeName) -> CommandResult<bool> {
        let was_stored = self.volumes.get(&id).is_some();
        let own = id.clone();
        let is_deleted = self.blocking(move |this| this.delete_here(&own)).await?;
        if was_stored
            && is_deleted
            && let Err(error) = self.note_deletion(&id).await
        {
            tracing::warn!(volume = %id, why = error.what, "cannot tell the cell of a deletion");
        }
        Ok(is_deleted)
    }

    async fn remove(
        self: Arc<Self>,
        command: RemoveVolumeCommand,
    ) -> CommandResult<VolumeRemovalReport> {
        let id = command.volume;
        let name = self.volumes.name_of(&id);
        self.members.require_administrator()?;
        if id.as_str() == cellfs_base::config::VOLUME {
            let what = format!("volume {name} cannot be removed, because every node opens it");
            return Err(CommandError::failed(what)
                .hint("delete its files, or erase them permanently: cellfs volume purge"));
        }

        let volume = self.volumes.require(Some(id.clone()))?;
        volume
            .limits
            .require_unprotected(format!("volume {name}"))?;
        self.check_unused(&id)?;
        if self.mirrors.has_mirror(&id) {
            let what = format!("volume {name} has a mirror");
            return Err(
                CommandError::failed(what).hint("remove the mirror first: cellfs mirror remove")
            );
        }
        ContentDisk(&self.options.state).require_presence()?;
        self.volumes.make_room().await?;
        let measure = self.blocking(move |this| {
            volume.flush_all()?;
            let places = BTreeSet::from([volume.dir(), volume.content_dir()]);
            Ok((
                this.read_content(&volume)?,
                places
                    .into_iter()
                    .map(disk_space::measure_tree)
                    .sum::<u64>(),
            ))
        });
        let (mut content, bytes) = measure.await?;
        let mut nodes = Vec::from_iter(
            self.volumes
                .roles
                .hosts_of(&id)
                .into_iter()
                .map(|host| host.name),
        );
        nodes.sort();
        let mut report = VolumeRemovalReport {
            name,
            removed: false,
            bytes,
            nodes,
            unconfirmed: Vec::new(),
            kept: None,
        };
        if command.dry_run {
            return Ok(report);
        }

        let extend = move |earlier: Option<&[u8]>| {
            let earlier: Option<VolumeContent> =
                earlier.and_then(|bytes| serde_json::from_slice(bytes).ok());
            let earlier = earlier.unwrap_or_default();
            content.commits.extend(earlier.commits);
            content.removers.extend(earlier.removers);
            let restores = content.restores.get_or_insert_default();
            restores.extend(earlier.restores.unwrap_or_default());
            content.time_ms = content.time_ms.max(earlier.time_ms.saturating_add(1));
            serde_json::to_vec(&content)
                .map(Some)
                .map_err(CommandError::bug)
        };
        let unconfirmed = self
            .settings
            .update(&format!("{REMOVED_PREFIX}{id}"), extend)
            .await?;
        report.unconfirmed = unconfirmed.into_iter().map(|member| member.name).collect();

        // The other nodes are deleting the volume now, so the command must not report a failure.
        let name = &report.name;
        match self.delete_and_note(id).await {
            Ok(true) => report.removed = true,
            Ok(false) if self.options.backups.is_some() => {}
            Ok(false) => {
                report.kept = Some(format!(
                    "it has changed meanwhile; to delete the changes too: cellfs volume remove {name}"
                ));
            }
            Err(error) => {
                report.kept = Some(format!(
                    "the deletion has failed, and will be repeated: {}",
                    error.what
                ));
            }
        }
        Ok(report)
    }

    /// Runs until the node stops. The volumes on disk must be open.
    pub async fn run(self: Arc<Self>) {
        let mut settings = self.settings.watch();
        let mut is_announced = false;
        loop {
            if !is_announced {
                let failure = "cannot tell the cell that this node was restored";
                let announcement = jobs::try_round(failure, self.announce_restore());
                is_announced = announcement.await.is_some();
            }
            let current = self.settings.current();
            let ids: Vec<VolumeName> = Vec::from_iter(
                current
                    .list(REMOVED_PREFIX)
                    .filter_map(|(name, _)| name.parse().ok()),
            );
            let mut has_work_left = !is_announced;
            for id in ids {
                let failure = format!("cannot delete the removed volume {id}");
                let deletion = async {
                    self.delete_and_note(id.clone()).await?;
                    self.blocking(move |this| {
                        let deleted = lock(&this.deleted);
                        Ok(matches!(deleted.get(&id), Some(DeletedVolume::Gone)))
                    })
                    .await
                };
                has_work_left |= jobs::try_round(&failure, deletion).await != Some(true);
            }
            jobs::note_run();
            tokio::select! {
                Ok(()) = settings.changed() => {}
                () = tokio::time::sleep(RECHECK_INTERVAL), if has_work_left => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;

    use super::*;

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
            ..VolumeContent::default()
        };
        let given_up = content(&[5, 2], Some("a"));
        assert!(content(&[5, 2], Some("a")).is_within(&given_up));
        assert!(content(&[3], None).is_within(&given_up));
        assert!(!content(&[5, 3], Some("a")).is_within(&given_up));
        assert!(!content(&[1, 1, 1], None).is_within(&given_up));
        assert!(!content(&[], Some("b")).is_within(&given_up));
        assert!(!content(&[1], None).is_within(&VolumeContent::default()));
    }

    #[test]
    fn clocks_order_a_removal_and_a_restore_only_where_nothing_else_can() {
        let read = |json| serde_json::from_str::<VolumeContent>(json).unwrap();
        let removal = read(r#"{"time_ms": 50, "restores": [90]}"#);
        assert!(removal.follows_restore(90, false));
        assert!(!removal.follows_restore(10, false));
        assert!(!removal.follows_restore(90, true));
        assert!(removal.follows_restore(10, true));
        assert!(!read("{}").follows_restore(10, false));
    }
}
