//! Works out each member's progress with a purge, and the content that holds the purge.
//!
//! Invariant: a node reports a purge as done only if no known version or object holds the purge. Threads: the runtime,
//! with disk access on blocking threads.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cellfs_backups::BackupService;
use cellfs_base::cid::Cid;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::ReadinessReporter;
use cellfs_files::uploads::UploadService;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::removal::findings::{UnlistedFate, UnlistedVersion};
use cellfs_network::replicator::exchange::oid_to_bytes;
use cellfs_removal::PurgeProgress;
use cellfs_storage::chunk::Sha256;
use cellfs_storage::git::objects::ObjectStore;
use cellfs_volume::ordered::set_aside;
use cellfs_volume::{Volume, VolumeResult};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::erase::{ObjectSearch, PurgeEraser};
use super::holds::list_staying;
use super::small_objects::PurgedObject;
use super::wire::{KnownPurge, PurgeList, PurgesRequest, StoresRequest};
use crate::prune::RepositoryPruner;
use crate::reports::{
    ListedPurge, PurgeNodeState, PurgeState, UnlistedVersionReport, UnlistedVersionState,
};

/// How long the command waits for members on which only open or large files remain.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(3);
const MEMBER_POLL: Duration = Duration::from_millis(200);
/// How long a starting node waits for a first connection before serving clients.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
/// The most versions, paths and refs in one report.
pub(crate) const LISTED_MAX: usize = 200;
/// The most other paths in one report, and the most unlisted versions over all purges of the report.
pub(crate) const NAMED_MAX: usize = 2000;
/// How long the command waits for the connected members, and a starting node for its own prune.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(60);
/// A start that waits longer for a purge says so.
const SILENT_WAIT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);

/// Tells how far this node and the other members are with each purge.
pub struct PurgeTracker {
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) eraser: Arc<PurgeEraser>,
    pub(crate) pruner: Arc<RepositoryPruner>,
    pub(crate) uploads: Arc<UploadService>,
    pub(crate) backups: Arc<BackupService>,
}

cellfs_base::opaque_debug!(PurgeTracker);

/// A version or an object that a purge did not list.
struct UnlistedContent {
    /// Content with the fate [`UnlistedFate::Kept`] holds the purge.
    version: UnlistedVersion,
    object: Option<Cid>,
    node: Option<String>,
}

impl UnlistedContent {
    fn is_held(&self) -> bool {
        self.version.fate == UnlistedFate::Kept
    }

    fn describe(self) -> UnlistedVersionReport {
        let state = match self.version.fate {
            UnlistedFate::Kept => UnlistedVersionState::Held,
            UnlistedFate::Accepted => UnlistedVersionState::Accepted,
            UnlistedFate::Removed => UnlistedVersionState::Removed,
        };
        let path = VolumePath::new(&self.version.path).ok();
        UnlistedVersionReport {
            state,
            path: path.filter(|_| self.object.is_none()),
            object: self.object.map(|id| id.to_string()),
            blob: self.version.blob.to_string(),
            bytes: self.version.bytes,
            node: self.node,
        }
    }
}

pub(crate) fn progress_in(list: &PurgeList, volume: &VolumeName, note: Oid) -> PurgeProgress {
    let found = list
        .iter()
        .find(|purge| purge.volume == *volume && purge.note == oid_to_bytes(&note));
    found.map_or(PurgeProgress::Pending, |purge| purge.progress)
}

/// Returns a member's state. `is_behind` says that the member lacks a note.
fn judge_progress(least: PurgeProgress, is_behind: bool, is_held: bool) -> PurgeState {
    match least {
        _ if is_behind => PurgeState::Working,
        PurgeProgress::Pending => PurgeState::Working,
        _ if is_held => PurgeState::Held,
        PurgeProgress::Pruned => PurgeState::InUse,
        PurgeProgress::Done => PurgeState::Done,
    }
}

/// Returns whether this node has content of a void purge.
fn has_void_content(volume: &Volume, removals: &HistoryRemovals, purge: Oid) -> bool {
    if !removals.void.contains(&purge) {
        return false;
    }
    let orders = removals.purges.iter().filter(|(note, _)| note.to == purge);
    let mut blobs = orders.flat_map(|(_, order)| &order.blobs);
    blobs.any(|blob| volume.repo.has(blob).unwrap_or(true))
}

impl PurgeTracker {
    /// Returns whether a later purge removes versions that `purge` kept, and is held itself.
    fn awaits_held_purge(
        &self,
        volume: &Volume,
        removals: &HistoryRemovals,
        small_objects: &[PurgedObject],
        purge: Oid,
    ) -> bool {
        let later = &removals.parts_of(purge) - &removals.with_extensions(purge);
        if later.is_empty() {
            return false;
        }
        let is_later = |other: &Oid| !removals.with_extensions(*other).is_disjoint(&later);
        let all = removals.purges.iter().map(|(note, _)| note.to);
        all.filter(is_later)
            .flat_map(|other| self.find_unlisted(volume, removals, small_objects, other))
            .any(|content| content.is_held())
    }

    /// Lists the content that a purge did not list, held content first.
    fn find_unlisted(
        &self,
        volume: &Volume,
        removals: &HistoryRemovals,
        small_objects: &[PurgedObject],
        purge: Oid,
    ) -> Vec<UnlistedContent> {
        let versions = list_staying(removals).chain(removals.unlisted(UnlistedFate::Removed));
        let versions = versions.filter(|noted| noted.version.purge == purge);
        let mut all: Vec<_> = versions
            .map(|noted| UnlistedContent {
                version: noted.version.clone(),
                object: None,
                node: Some(noted.author.to_owned()),
            })
            .collect();
        let notes = removals.with_extensions(purge);
        let mut hashes = HashSet::new();
        let orders = removals
            .purges
            .iter()
            .filter(|(note, _)| notes.contains(&note.to));
        // The oldest note comes first, so that an extension does not change the blob of an object.
        let hashed =
            orders
                .rev()
                .flat_map(|(_, order)| &order.large)
                .filter_map(|(sha256, blob)| {
                    // An entry that cannot be read holds the purge.
                    let bytes = self
                        .eraser
                        .object_len(volume, &Sha256(*sha256))
                        .unwrap_or(Some(0))?;
                    Some((*sha256, Oid::from(*blob), bytes))
                });
        let small = small_objects
            .iter()
            .filter(|object| object.purge == purge && !object.is_deleted);
        for (sha256, blob, bytes) in
            hashed.chain(small.map(|object| (object.sha256.0, object.blob, object.len)))
        {
            if hashes.insert(sha256) {
                let version = UnlistedVersion {
                    purge,
                    path: Vec::new(),
                    blob,
                    bytes,
                    fate: UnlistedFate::Kept,
                };
                all.push(UnlistedContent {
                    version,
                    object: Some(Cid::File(sha256)),
                    node: None,
                });
            }
        }

        let accepted = removals.accepted_versions(purge);
        for content in &mut all {
            if content.is_held()
                && accepted.contains(&(content.version.path.as_slice(), content.version.blob))
            {
                content.version.fate = UnlistedFate::Accepted;
            }
        }
        all.sort_by(|a, b| (!a.is_held(), &a.version).cmp(&(!b.is_held(), &b.version)));
        all.dedup_by(|a, b| a.version == b.version);
        all
    }

    /// Returns how far this node is with deleting the content of each note. Blocking.
    fn progress_on_disk(&self, volume: &Volume) -> VolumeResult<Vec<(Oid, PurgeProgress)>> {
        if self.eraser.note_deleted_objects(volume)? {
            self.pruner.note_removals();
        }
        let mut all = volume.remover.purge_progress()?;
        let removals = volume.remover.removals()?;
        let in_uploads = self.uploads.drop_purged(volume);
        // Only the user may delete changes that were set aside.
        for (note, order) in &removals.purges {
            if in_uploads.contains(&note.to)
                || VolumePath::new(&order.label)
                    .is_ok_and(|path| set_aside::has_content(volume.dir(), &path))
            {
                let own = all.iter_mut().filter(|(id, _)| *id == note.to);
                for (_, progress) in own {
                    *progress = (*progress).min(PurgeProgress::Pruned);
                }
            }
        }
        Ok(all)
    }

    /// Like [`Self::progress_on_disk`], for all volumes.
    pub(crate) fn progress_on_all_disks(&self) -> CommandResult<PurgeList> {
        let mut all = Vec::new();
        for volume in self.volumes.all() {
            for (note, progress) in self.progress_on_disk(&volume)? {
                all.push(KnownPurge {
                    volume: volume.name().clone(),
                    note: oid_to_bytes(&note),
                    progress,
                });
            }
        }
        Ok(all)
    }

    /// Returns the progress that this node reports to other members. A purge's progress includes the extensions and the
    /// content that holds the purge, because the asking member may not know of either yet. Blocking.
    pub(crate) fn overall_progress(
        &self,
        volume: &Arc<Volume>,
    ) -> VolumeResult<Vec<(Oid, PurgeProgress)>> {
        let notes = self.progress_on_disk(volume)?;
        let removals = volume.remover.removals()?;
        let objects = self
            .eraser
            .find_small_objects(volume, &removals, ObjectSearch::Complete)?;
        if objects.iter().any(|object| object.is_deleted) {
            self.pruner.note_removals();
        }

        // Read after the search, which misses an object as soon as its deletion has begun.
        let uncompacted = volume.remover.uncompacted_purges();
        let has_unsearched_files = !volume.list_unsearched_dirs().is_empty()
            || self.backups.has_former_copy(volume.name());
        let of_part = |part: Oid| {
            let found = notes.iter().find(|(note, _)| *note == part);
            found.map_or(PurgeProgress::Pending, |(_, progress)| *progress)
        };
        let combine = |&(note, own): &(Oid, PurgeProgress)| {
            let mut purges = removals.purges.iter();
            if purges.any(|(known, _)| known.to == note && removals.extended_by(known).is_some()) {
                return (note, own);
            }
            let mut least = removals
                .parts_of(note)
                .into_iter()
                .map(of_part)
                .fold(own, Ord::min);
            if self
                .find_unlisted(volume, &removals, &objects, note)
                .iter()
                .any(UnlistedContent::is_held)
                || objects
                    .iter()
                    .any(|object| object.purge == note && object.is_deleted)
                || uncompacted.contains(&note)
                || has_unsearched_files
                || self.backups.may_have_purged_content(volume.name(), note)
                || has_void_content(volume, &removals, note)
            {
                least = least.min(PurgeProgress::Pruned);
            }
            (note, least)
        };
        Ok(notes.iter().map(combine).collect())
    }

    /// Accepts the content that holds the purges at or below `path`. Returns the affected purges. Blocking.
    pub(crate) fn accept(
        &self,
        volume: &Arc<Volume>,
        path: &VolumePath,
    ) -> CommandResult<Vec<Oid>> {
        let removals = volume.remover.removals()?;
        let objects = self
            .eraser
            .find_small_objects(volume, &removals, ObjectSearch::Complete);
        let objects = objects?;
        let mut versions = BTreeSet::new();
        for (note, order) in &removals.purges {
            let is_named =
                VolumePath::new(&order.label).is_ok_and(|purged| purged.starts_with(path));
            if is_named && removals.extended_by(note).is_none() {
                let unlisted = self
                    .find_unlisted(volume, &removals, &objects, note.to)
                    .into_iter();
                versions.extend(unlisted.filter(UnlistedContent::is_held).map(|content| {
                    UnlistedVersion {
                        fate: UnlistedFate::Accepted,
                        ..content.version
                    }
                }));
            }
        }
        if versions.is_empty() {
            let what = format!("nothing to accept: no version or object holds a purge of {path}");
            let hint = format!(
                "list the purges: cellfs volume purge --volume {}",
                volume.name()
            );
            return Err(CommandError::failed(what).hint(hint));
        }
        let purges: BTreeSet<Oid> = versions.iter().map(|version| version.purge).collect();
        volume.commit_findings(versions)?;
        Ok(purges.into_iter().collect())
    }

    /// Asks the connected members that have the volume, until the members have finished `awaited` or stall.
    async fn ask_members(
        &self,
        volume: &VolumeName,
        unaffected: &[NodeId],
        awaited: &[Oid],
    ) -> Vec<(NodeId, Option<PurgeList>)> {
        let mut last_change = (PurgeProgress::Pending, Instant::now());
        loop {
            let mut answers = self.ask_for_purges().await;
            answers.retain(|(member, _)| !unaffected.contains(member));
            let lists = answers.iter().filter_map(|(_, list)| list.as_ref());
            let least = lists
                .flat_map(|list| {
                    awaited
                        .iter()
                        .map(move |note| progress_in(list, volume, *note))
                })
                .fold(PurgeProgress::Done, Ord::min);
            // The timeouts limit a standstill, so each step of the slowest member restarts the timeout.
            if least > last_change.0 {
                last_change = (least, Instant::now());
            }
            let timeout = match least {
                PurgeProgress::Pending => COMPLETION_TIMEOUT,
                PurgeProgress::Pruned => LEFTOVER_TIMEOUT,
                PurgeProgress::Done => Duration::ZERO,
            };
            if last_change.1.elapsed() >= timeout {
                return answers;
            }
            sleep(MEMBER_POLL).await;
        }
    }

    /// Lists the purges that users have made, with each member's state. Unless `awaited` is empty, lists only the
    /// awaited purges, and gives the connected members time to finish.
    pub(crate) async fn list_purges(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        awaited: &[Oid],
    ) -> CommandResult<Vec<ListedPurge>> {
        let unaffected = self.members_without(volume.name()).await;
        let mut answers = self.ask_members(volume.name(), &unaffected, awaited).await;
        answers.push((self.members.id(), Some(self.own_purges().await?)));
        let volume = volume.clone();
        let awaited = awaited.to_vec();
        let describe = move |this: &Arc<Self>| {
            let name = volume.name();
            let removals = volume.remover.removals()?;
            let objects =
                this.eraser
                    .find_small_objects(&volume, &removals, ObjectSearch::Complete);
            let objects = objects?;
            // A note that has yet to arrive may extend any purge.
            let known: HashSet<_> = removals
                .purges
                .iter()
                .map(|(note, _)| oid_to_bytes(&note.to))
                .collect();
            let mut told = answers
                .iter()
                .filter_map(|(_, list)| list.as_ref())
                .flatten();
            let is_behind = told.any(|purge| purge.volume == *name && !known.contains(&purge.note));
            let mut members = this.members.current();
            members.retain(|member| !unaffected.contains(&member.node));
            let mut purges = Vec::new();
            let mut room = NAMED_MAX;
            for (note, order) in &removals.purges {
                let is_wanted = awaited.is_empty() || awaited.contains(&note.to);
                if !is_wanted || removals.extended_by(note).is_some() {
                    continue;
                }
                let unlisted = this.find_unlisted(&volume, &removals, &objects, note.to);
                let is_held = unlisted.iter().any(UnlistedContent::is_held);
                // A held purge needs the user, so no limit hides the purge.
                if purges.len() >= LISTED_MAX && !is_held {
                    continue;
                }
                let parts = removals.parts_of(note.to);
                let awaits_held = this.awaits_held_purge(&volume, &removals, &objects, note.to);
                let state_of = |member: NodeId| {
                    let (_, list) = answers.iter().find(|(peer, _)| *peer == member)?;
                    let list = list.as_ref()?;
                    let least = parts
                        .iter()
                        .map(|part| progress_in(list, name, *part))
                        .min()?;
                    let is_behind = is_behind && member == this.members.id();
                    let is_held = is_held || (awaits_held && least == PurgeProgress::Pruned);
                    if least == PurgeProgress::Pruned && removals.void.contains(&note.to) {
                        return Some(PurgeState::Void);
                    }
                    let has_backups =
                        least == PurgeProgress::Pruned && this.backups.period_of(member).is_some();
                    Some(judge_progress(least, is_behind, is_held || has_backups))
                };
                let time = volume.repo.commit_times().time_of(note.stamp).ms / 1000;
                let nodes = members.iter().map(|member| PurgeNodeState {
                    node: member.node.to_string(),
                    name: member.name.clone(),
                    state: state_of(member.node).unwrap_or(PurgeState::Away),
                    in_backups_until: this
                        .backups
                        .period_of(member.node)
                        .filter(|_| state_of(member.node) == Some(PurgeState::Held))
                        .map(|period| time + cellfs_backups::longest_hold(period).as_secs()),
                });
                let total = unlisted.len();
                let shown = room.max(1);
                room = room.saturating_sub(total);
                purges.push(ListedPurge {
                    path: VolumePath::new(&order.label).unwrap_or_default(),
                    time,
                    nodes: nodes.collect(),
                    unlisted: unlisted
                        .into_iter()
                        .take(shown)
                        .map(UnlistedContent::describe)
                        .collect(),
                    unlisted_total: total as u64,
                });
            }
            Ok(purges)
        };
        self.blocking(describe).await
    }

    pub(crate) async fn own_purges(self: &Arc<Self>) -> CommandResult<PurgeList> {
        self.blocking(|this| {
            let mut all = Vec::new();
            for volume in this.volumes.all() {
                let purges = this.overall_progress(&volume)?.into_iter();
                all.extend(purges.map(|(note, progress)| KnownPurge {
                    volume: volume.name().clone(),
                    note: oid_to_bytes(&note),
                    progress,
                }));
            }
            Ok(all)
        })
        .await
    }

    /// Asks each connected member for its purges.
    pub(crate) async fn ask_for_purges(&self) -> Vec<(NodeId, Option<PurgeList>)> {
        self.members
            .call_each(self.members.connected(), &PurgesRequest)
            .await
    }

    /// Returns the connected members that have nothing of a volume.
    pub(crate) async fn members_without(&self, volume: &VolumeName) -> Vec<NodeId> {
        let members = self.members.connected();
        let request = StoresRequest(volume.clone());
        let answers = self.members.call_each(members, &request).await;
        let without = answers
            .into_iter()
            .filter(|(_, stores)| *stores == Some(false));
        without.map(|(member, _)| member).collect()
    }

    /// Applies the purges that the members have made while this node was off.
    pub async fn catch_up_on_purges(self: &Arc<Self>, readiness: &ReadinessReporter) {
        let began = Instant::now();
        let contact = self
            .members
            .until(|| !self.members.connected().is_empty() || self.members.others().is_empty());
        let _perhaps_alone = tokio::time::timeout(CONTACT_TIMEOUT, contact).await;

        let answers = self.ask_for_purges().await.into_iter();
        let mut wanted: PurgeList = answers.filter_map(|(_, list)| list).flatten().collect();
        wanted.retain(|purge| self.volumes.get(&purge.volume).is_some());
        let mut announce_at = Some(Instant::now() + SILENT_WAIT);
        loop {
            // A purge that waits for a user's decision must not hold up the start.
            let own = self.blocking(|this| this.progress_on_all_disks());
            let own = own.await.unwrap_or_default();
            let is_done = |purge: &KnownPurge| {
                progress_in(&own, &purge.volume, Oid::from(purge.note)) == PurgeProgress::Done
            };
            // A volume that cannot prune, as on a full disk, has said so in a warning.
            let has_failed = |name: &VolumeName| {
                self.volumes.get(name).is_some_and(|volume| {
                    volume.warnings().has("prune") || volume.is_waiting_for_space()
                })
            };
            let mut open = wanted.iter().chain(&own).filter(|purge| !is_done(purge));
            let Some(KnownPurge { volume: name, .. }) = open.next() else {
                return;
            };
            if has_failed(name) || began.elapsed() > COMPLETION_TIMEOUT || self.stop.is_cancelled()
            {
                return readiness.note(format!(
                    "volume {name} has yet to remove purged content: cellfs volume purge --volume {name}"
                ));
            }
            if announce_at.take_if(|at| *at <= Instant::now()).is_some() {
                readiness.note(format!(
                    "waiting up to {} s for volume {name} to remove purged content; a full disk or a backup can hold that up",
                    COMPLETION_TIMEOUT.as_secs()
                ));
            }
            sleep(POLL).await;
        }
    }
}

/// Waits until the volume has applied its purges. The error says why the volume cannot serve clients yet.
pub async fn wait_until_purged(volume: &Volume, timeout: Duration) -> Result<(), String> {
    let applied = tokio::time::timeout(timeout, volume.remover.await_applied_purges());
    applied.await.map_err(|_| {
        let name = volume.name();
        let failure = volume.warnings().line("prune");
        failure.unwrap_or_else(|| format!("volume {name} is removing purged content; try again"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_is_done_only_if_nothing_is_pending_missing_or_held() {
        use PurgeProgress::{Done, Pending, Pruned};
        use PurgeState::{Held, InUse, Working};
        let states = |is_behind, is_held| {
            [Pending, Pruned, Done].map(|progress| judge_progress(progress, is_behind, is_held))
        };
        assert_eq!(states(false, false), [Working, InUse, PurgeState::Done]);
        assert_eq!(states(false, true), [Working, Held, Held]);
        assert_eq!(states(true, false), [Working, Working, Working]);
    }

    #[test]
    fn a_member_that_does_not_list_a_purge_has_not_begun_it() {
        let [volume, other]: [VolumeName; 2] = ["cell", "other"].map(|name| name.parse().unwrap());
        let list = vec![KnownPurge {
            volume: volume.clone(),
            note: [1; 20],
            progress: PurgeProgress::Done,
        }];
        let progress = |volume, byte| progress_in(&list, volume, Oid::from([byte; 20]));
        assert_eq!(progress(&volume, 1), PurgeProgress::Done);
        assert_eq!(progress(&volume, 2), PurgeProgress::Pending);
        assert_eq!(progress(&other, 1), PurgeProgress::Pending);
    }
}
