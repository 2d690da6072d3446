//! Works out how far each member is with a purge, and what holds the purge.
//!
//! Invariant: a node reports a purge as done only if no version or object that it knows holds the
//! purge. Threads: the runtime, with disk access on blocking threads.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::small_objects::{ObjectSearch, PurgedObject};
use super::{COMPLETION_TIMEOUT, LISTED_MAX, NAMED_MAX, erase, small_objects};
use crate::base::cid::Cid;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::path::VolumePath;
use crate::control::failure::{CommandError, CommandResult};
use crate::model::record::removal::HistoryRemovals;
use crate::model::record::removal::findings::{UnlistedFate, UnlistedVersion};
use crate::network::replicator::exchange::oid_to_bytes;
use crate::services::blocking::Blocking;
use crate::services::retention::RetentionService;
use crate::services::retention::inquiry::PurgeList;
use crate::services::retention::reports::{ListedPurge, PurgeNodeState, UnlistedVersionReport};
use crate::storage::chunk::Sha256;
use crate::volume::removal::PurgeProgress;
use crate::volume::{Volume, VolumeResult};

/// How long the command waits for members on which only open or large files remain.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(3);
const MEMBER_POLL: Duration = Duration::from_millis(200);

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
            UnlistedFate::Kept => "held",
            UnlistedFate::Accepted => "accepted",
            UnlistedFate::Removed => "removed",
        };
        let path = VolumePath::new(&self.version.path).ok();
        UnlistedVersionReport {
            state: state.to_owned(),
            path: path.filter(|_| self.object.is_none()),
            object: self.object.map(|id| id.to_string()),
            blob: self.version.blob.to_string(),
            bytes: self.version.bytes,
            node: self.node,
        }
    }
}

/// Lists what a purge did not list, held content first.
fn find_unlisted(
    service: &RetentionService,
    volume: &Volume,
    (removals, small_objects): (&HistoryRemovals, &[PurgedObject]),
    purge: Oid,
) -> Vec<UnlistedContent> {
    let versions = removals
        .kept_versions()
        .chain(removals.unlisted(UnlistedFate::Removed));
    let versions = versions.filter(|it| it.2.purge == purge);
    let mut all: Vec<_> = versions
        .map(|(_, name, version)| UnlistedContent {
            version: version.clone(),
            object: None,
            node: Some(name.to_owned()),
        })
        .collect();
    let (notes, mut hashes) = (removals.with_extensions(purge), HashSet::new());
    let orders = removals.purges.iter().filter(|it| notes.contains(&it.0.to));
    // The oldest note comes first, so that an extension does not change the blob of an object.
    let hashed = (orders.rev().flat_map(|it| &it.1.large)).filter_map(|(sha256, blob)| {
        let bytes = erase::object_len(service, volume, &Sha256(*sha256))?;
        Some((*sha256, Oid::from(*blob), bytes))
    });
    let small = (small_objects.iter()).filter(|it| it.purge == purge && !it.is_deleted);
    for (sha256, blob, bytes) in hashed.chain(small.map(|it| (it.sha256.0, it.blob, it.len))) {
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
    for it in &mut all {
        if it.is_held() && accepted.contains(&(it.version.path.as_slice(), it.version.blob)) {
            it.version.fate = UnlistedFate::Accepted;
        }
    }
    all.sort_by(|a, b| (!a.is_held(), &a.version).cmp(&(!b.is_held(), &b.version)));
    all.dedup_by(|a, b| a.version == b.version);
    all
}

pub(crate) fn progress_in(list: &PurgeList, volume: &VolumeName, note: Oid) -> PurgeProgress {
    let found = list
        .iter()
        .find(|it| it.0 == *volume && it.1 == oid_to_bytes(&note));
    found.map_or(PurgeProgress::Pending, |it| it.2)
}

/// Returns how far this node is with deleting the content of each note. Blocking.
fn on_disk(service: &RetentionService, volume: &Volume) -> VolumeResult<Vec<(Oid, PurgeProgress)>> {
    if erase::note_deleted_objects(service, volume)? {
        service.note_removals();
    }
    volume.remover().purge_progress()
}

/// Like [`on_disk`], for all volumes.
pub(crate) fn on_all_disks(service: &RetentionService) -> CommandResult<PurgeList> {
    let mut all = Vec::new();
    for volume in service.volumes.all() {
        for (note, progress) in on_disk(service, &volume).map_err(CommandError::failed)? {
            all.push((volume.name().clone(), oid_to_bytes(&note), progress));
        }
    }
    Ok(all)
}

/// Returns the progress that this node tells others. Each purge includes its extensions and what
/// holds it, because the member that asks may not know of those yet. Blocking.
pub(in crate::services::retention) fn overall(
    service: &RetentionService,
    volume: &Arc<Volume>,
) -> VolumeResult<Vec<(Oid, PurgeProgress)>> {
    let (notes, removals) = (on_disk(service, volume)?, volume.removals()?);
    let objects = small_objects::find(service, volume, &removals, ObjectSearch::Complete)?;
    if objects.iter().any(|it| it.is_deleted) {
        service.note_removals();
    }
    let of_part = |part: Oid| {
        let found = notes.iter().find(|it| it.0 == part);
        found.map_or(PurgeProgress::Pending, |it| it.1)
    };
    let combine = |&(note, own): &(Oid, PurgeProgress)| {
        let mut purges = removals.purges.iter();
        if purges.any(|it| it.0.to == note && removals.extended_by(&it.0).is_some()) {
            return (note, own);
        }
        let mut least = removals
            .parts_of(note)
            .into_iter()
            .map(of_part)
            .fold(own, Ord::min);
        if find_unlisted(service, volume, (&removals, &objects), note)
            .iter()
            .any(UnlistedContent::is_held)
            || objects.iter().any(|it| it.purge == note && it.is_deleted)
        {
            least = least.min(PurgeProgress::Pruned);
        }
        (note, least)
    };
    Ok(notes.iter().map(combine).collect())
}

/// Accepts what holds the purges at or below `path`. Returns those purges. Blocking.
pub(crate) fn accept(
    service: &RetentionService,
    volume: &Arc<Volume>,
    path: &VolumePath,
) -> CommandResult<Vec<Oid>> {
    let removals = volume.removals().map_err(CommandError::failed)?;
    let objects = small_objects::find(service, volume, &removals, ObjectSearch::Complete);
    let objects = objects.map_err(CommandError::failed)?;
    let mut versions = BTreeSet::new();
    for (note, order) in &removals.purges {
        let is_named = VolumePath::new(&order.label).is_ok_and(|it| it.starts_with(path));
        if is_named && removals.extended_by(note).is_none() {
            let unlisted =
                find_unlisted(service, volume, (&removals, &objects), note.to).into_iter();
            versions.extend(
                unlisted
                    .filter(UnlistedContent::is_held)
                    .map(|it| UnlistedVersion {
                        fate: UnlistedFate::Accepted,
                        ..it.version
                    }),
            );
        }
    }
    if versions.is_empty() {
        let what = format!("nothing to accept: no version or object holds a purge of {path}");
        let hint = format!("list the purges: cellfs purge --volume {}", volume.name());
        return Err(CommandError::failed(what).hint(hint));
    }
    let purges: BTreeSet<Oid> = versions.iter().map(|it| it.purge).collect();
    volume
        .commit_acceptance(versions)
        .map_err(CommandError::failed)?;
    Ok(purges.into_iter().collect())
}

/// Asks the connected members that have the volume, until they have finished `awaited` or stall.
async fn ask_members(
    service: &RetentionService,
    volume: &VolumeName,
    unaffected: &[NodeId],
    awaited: &[Oid],
) -> Vec<(NodeId, Option<PurgeList>)> {
    let mut last_change = (PurgeProgress::Pending, Instant::now());
    loop {
        let mut answers = service.ask_for_purges().await;
        answers.retain(|it| !unaffected.contains(&it.0));
        let lists = answers.iter().filter_map(|it| it.1.as_ref());
        let least = lists
            .flat_map(|list| {
                awaited
                    .iter()
                    .map(move |note| progress_in(list, volume, *note))
            })
            .fold(PurgeProgress::Done, Ord::min);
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

/// Lists the purges that users have made, with each member's state. Unless `awaited` is empty,
/// lists only those purges, and gives the connected members time to finish.
pub(crate) async fn list(
    node: &Arc<RetentionService>,
    volume: &Arc<Volume>,
    awaited: &[Oid],
) -> CommandResult<Vec<ListedPurge>> {
    let unaffected = node.members_without(volume.name()).await;
    let mut answers = ask_members(node, volume.name(), &unaffected, awaited).await;
    answers.push((node.members.id(), Some(node.own_purges().await?)));
    let (volume, awaited) = (volume.clone(), awaited.to_vec());
    let describe = move |node: &Arc<RetentionService>| {
        let (name, removals) = (
            volume.name(),
            volume.removals().map_err(CommandError::failed)?,
        );
        let objects = small_objects::find(node, &volume, &removals, ObjectSearch::Complete);
        let objects = objects.map_err(CommandError::failed)?;
        // A note that has yet to arrive may extend any purge.
        let known: HashSet<_> = removals
            .purges
            .iter()
            .map(|it| oid_to_bytes(&it.0.to))
            .collect();
        let mut told = answers.iter().filter_map(|it| it.1.as_ref()).flatten();
        let is_behind = told.any(|it| it.0 == *name && !known.contains(&it.1));
        let mut members = node.members.current();
        members.retain(|it| !unaffected.contains(&it.node));
        let (mut purges, mut room) = (Vec::new(), NAMED_MAX);
        for (note, order) in &removals.purges {
            let is_wanted = awaited.is_empty() || awaited.contains(&note.to);
            if !is_wanted || removals.extended_by(note).is_some() {
                continue;
            }
            let unlisted = find_unlisted(node, &volume, (&removals, &objects), note.to);
            let is_held = unlisted.iter().any(UnlistedContent::is_held);
            if purges.len() >= LISTED_MAX && !is_held {
                continue;
            }
            let parts = removals.parts_of(note.to);
            let state_of = |member: NodeId| {
                let list = answers.iter().find(|it| it.0 == member)?.1.as_ref()?;
                let least = parts
                    .iter()
                    .map(|part| progress_in(list, name, *part))
                    .min()?;
                Some(match least {
                    _ if is_behind && member == node.members.id() => "working",
                    PurgeProgress::Pending => "working",
                    _ if is_held => "held",
                    PurgeProgress::Pruned => "in-use",
                    PurgeProgress::Done => "done",
                })
            };
            let nodes = members.iter().map(|member| PurgeNodeState {
                node: member.node.to_string(),
                name: member.name.clone(),
                state: state_of(member.node).unwrap_or("away").to_owned(),
            });
            let (total, shown) = (unlisted.len(), room.max(1));
            room = room.saturating_sub(total);
            purges.push(ListedPurge {
                path: VolumePath::new(&order.label).unwrap_or_default(),
                time: volume.repo().commit_times().time_of(note.stamp).ms / 1000,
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
    node.blocking(describe).await
}
