//! Deletes the chunks of purged content: large files, their copies in snapshots, and deleted objects.
//!
//! Invariant: an object stays until a user deletes it. Each change of an object with purged content
//! makes the deletion due again. The deletion follows the prune, unless the prune fails, as on a full disk.
//! Threads: any that may block.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::{Arc, Mutex};

use cellfs_base::id::Oid;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::inventory::kinds::ContentKind;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::objects::catalog::ObjectFate;
use cellfs_content::placement::PlacementService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::refs::RefValue;
use cellfs_model::record::removal::PurgeOrder;
use cellfs_network::transfer::TransferService;
use cellfs_removal::PurgeProgress;
use cellfs_storage::chunk::Sha256;
use cellfs_storage::git::objects::{ObjectKind, id_of};
use cellfs_volume::removal::expire::ExpiryOrder;
use cellfs_volume::{Volume, VolumeResult};

use crate::survey::{ContentSurvey, ContentSurveyor, SurveyedContent};

/// How long content that a client is adding may wait for its entry in the catalog.
const ADDITION_MS_MAX: u64 = 60_000;

/// Whether a search may read objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectSearch {
    /// Reads the objects that no search has read yet.
    Complete,
    /// Considers only the objects that an earlier search has read.
    KnownObjects,
}

/// Deletes the chunks of purged content.
pub(crate) struct PurgeEraser {
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) transfers: TransferService,
    pub(crate) surveyor: Arc<ContentSurveyor>,
    /// The git id of each object that has been read, by the object's SHA-256.
    pub(crate) blob_ids: Mutex<HashMap<[u8; 32], Oid>>,
}

/// Returns whether something that a purge leaves has the content. A prune has yet to remove `doomed_blobs`.
fn is_needed(
    volume: &Volume,
    content: &SurveyedContent,
    doomed_blobs: &HashSet<Oid>,
) -> VolumeResult<bool> {
    match content.kind {
        ContentKind::File | ContentKind::Object | ContentKind::LfsFile => return Ok(true),
        // The reason for these can be a commit that has lost the content to the purge or to a cut.
        ContentKind::OldVersion
        | ContentKind::Upload
        | ContentKind::Protected
        | ContentKind::Unnamed
        | ContentKind::Expired
        | ContentKind::Purged => {}
    }
    for head in &content.heads {
        if volume.remover.has_pointer_to(*head, doomed_blobs)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the order to delete those of `files` that nothing needs, if there are any.
fn order_deletion(
    volume: &Volume,
    survey: ContentSurvey,
    files: &[Sha256],
    doomed_blobs: &HashSet<Oid>,
    decided_ms: u64,
) -> VolumeResult<Option<ExpiryOrder>> {
    let mut heads = BTreeSet::new();
    for content in files.iter().filter_map(|file| survey.contents.get(file)) {
        if !is_needed(volume, content, doomed_blobs)? {
            heads.extend(content.heads.iter().copied());
        }
    }
    if heads.is_empty() {
        return Ok(None);
    }

    let contents = survey.contents.into_values();
    Ok(Some(ExpiryOrder {
        heads: heads.into_iter().collect(),
        all_heads: Arc::new(contents.flat_map(|content| content.heads).collect()),
        view: survey.view,
        decided_ms,
    }))
}

impl PurgeEraser {
    /// Returns the length of the object with this content, if there is one.
    pub(crate) fn object_len(&self, volume: &Volume, sha256: &Sha256) -> io::Result<Option<u64>> {
        let entry = self.objects.catalog.entry(volume.name(), &sha256.0)?;
        Ok(entry
            .filter(|entry| entry.fate != ObjectFate::Deleted)
            .map(|entry| entry.len))
    }

    /// Identifies the deletion for a purge under the present state of the objects with its content.
    fn receipt(&self, volume: &Volume, note: Oid, order: &PurgeOrder) -> io::Result<Oid> {
        let entries = order
            .large
            .iter()
            .map(|(sha256, _)| self.objects.catalog.entry(volume.name(), sha256));
        let text: String = entries
            .collect::<io::Result<Vec<_>>>()?
            .into_iter()
            .flatten()
            .filter(|entry| entry.fate == ObjectFate::Deleted)
            .map(|entry| format!("{} {}\n", Sha256(entry.sha256), entry.time_ms))
            .collect();
        Ok(if text.is_empty() {
            note
        } else {
            id_of(ObjectKind::Blob, format!("{note}\n{text}").as_bytes())
        })
    }

    /// Makes the deletion due again for each purge whose content was in an object that is deleted by
    /// now. Returns whether there is such a purge.
    pub(crate) fn note_deleted_objects(&self, volume: &Volume) -> VolumeResult<bool> {
        let mut is_due = false;
        for (note, order) in &volume.remover.removals()?.purges {
            is_due |= volume
                .remover
                .expect_erasure(note.to, self.receipt(volume, note.to, order)?);
        }
        Ok(is_due)
    }

    /// Runs the deletions that are due.
    pub(crate) fn erase_purged_files(self: &Arc<Self>, volume: &Arc<Volume>) -> CommandResult<()> {
        self.note_deleted_objects(volume)?;
        let due = volume.remover.large_files_to_erase()?;
        let mut due: BTreeMap<Oid, Vec<Sha256>> = due.into_iter().collect();
        let removals = volume.remover.removals()?;
        if volume.remover.has_applied_purges() {
            let objects = self.find_small_objects(volume, &removals, ObjectSearch::KnownObjects);
            let objects = objects?;
            for object in objects.iter().filter(|object| object.is_deleted) {
                due.entry(object.purge).or_default().push(object.sha256);
            }
        }
        // A deletion that has run before its prune lacks its list of files until then.
        let progress = volume.remover.purge_progress()?;
        for note in volume.remover.uncompacted_purges() {
            if !progress.contains(&(note, PurgeProgress::Pending)) {
                due.entry(note).or_default();
            }
        }
        due.retain(|note, _| !removals.void.contains(note));
        for (note, files) in due {
            if let Some((note, order)) = removals.purges.iter().find(|(known, _)| known.to == note)
            {
                self.erase_for(volume, note, order, files)?;
            }
        }
        Ok(())
    }

    /// Deletes the large files of the purges that wait for a prune, which may need their room. The deletion stays due
    /// until the prune is done. Returns whether there are such purges.
    pub(crate) fn erase_before_prune(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
    ) -> CommandResult<bool> {
        let removals = volume.remover.removals()?;
        let progress = volume.remover.purge_progress()?;
        let mut has_purges = false;
        for (note, purge) in &removals.purges {
            let is_waiting = progress.contains(&(note.to, PurgeProgress::Pending));
            let began_ms = cellfs_base::clock::now_ms();
            let listed = Vec::from_iter(purge.large.iter().map(|(sha256, _)| Sha256(*sha256)));
            if !is_waiting
                || !volume.large.has_chunks()
                || removals.void.contains(&note.to)
                || self.is_being_added(volume, note, &listed, began_ms)
            {
                continue;
            }

            let survey = self.survey(volume)?;
            // The marks follow the survey, so they include all content that was written again before it.
            let Some(doomed_blobs) = volume.remover.find_doomed_blobs()? else {
                break;
            };
            let mut files = Vec::new();
            for (sha256, blob) in &purge.large {
                if doomed_blobs.contains(&Oid::from(*blob)) {
                    files.push(Sha256(*sha256));
                }
            }
            if let Some(order) = order_deletion(volume, survey, &files, &doomed_blobs, began_ms)? {
                self.delete_chunks(volume, note.to, &order)?;
                // Packs that cannot be rewritten yet have given up the room of their dead chunks.
                volume.large.compact_chunk_packs()?;
                has_purges = true;
            }
        }
        Ok(has_purges)
    }

    fn survey(&self, volume: &Arc<Volume>) -> CommandResult<ContentSurvey> {
        let policy = self.inventory.stored_policy(volume.name());
        self.surveyor.survey(volume, policy, &[])
    }

    /// `cellfs object add` stores the content before the catalog protects it.
    fn is_being_added(
        &self,
        volume: &Volume,
        note: &RefValue,
        files: &[Sha256],
        now_ms: u64,
    ) -> bool {
        let uploads = volume.expiry.recent_uploads();
        files.iter().any(|sha256| {
            let entry = self.objects.catalog.entry(volume.name(), &sha256.0);
            let known_ms = entry
                .ok()
                .flatten()
                .map_or(0, |entry| entry.time_ms)
                .max(volume.store.commit_times().time_of(note.stamp).ms);
            let is_open = |ms: &u64| *ms > known_ms && now_ms.abs_diff(*ms) < ADDITION_MS_MAX;
            uploads.get(sha256).is_some_and(is_open)
        })
    }

    /// Carries out an order for a purge. Returns `false` if some content is in use.
    fn delete_chunks(
        &self,
        volume: &Arc<Volume>,
        note: Oid,
        order: &ExpiryOrder,
    ) -> VolumeResult<bool> {
        volume.remover.set_uncompacted(note, true)?;
        self.transfers.discard(volume.name(), order.heads.clone());
        let known = self.placement.known_files(volume)?;
        let deleted = volume.expiry.delete(order, &known)?;
        Ok(deleted.len() >= order.heads.len())
    }

    fn erase_for(
        &self,
        volume: &Arc<Volume>,
        note: &RefValue,
        purge: &PurgeOrder,
        mut files: Vec<Sha256>,
    ) -> CommandResult<()> {
        let receipt = self.receipt(volume, note.to, purge)?;
        let began_ms = cellfs_base::clock::now_ms();
        if self.is_being_added(volume, note, &files, began_ms) {
            return Ok(());
        }

        let survey = self.survey(volume)?;
        let erase = move || -> VolumeResult<()> {
            if let Some(scope) = &purge.scope {
                files.extend(self.inventory.with_version_index(volume, |index| {
                    let contents = index.contents().iter();
                    let lifetimes = contents.map(|(sha256, history)| (sha256, &history.files));
                    volume.remover.cut_off_versions(lifetimes, scope)
                })?);
            }
            if let Some(order) = order_deletion(volume, survey, &files, &HashSet::new(), began_ms)?
                && !self.delete_chunks(volume, note.to, &order)?
            {
                // Without the mark below, the deletion stays due.
                return Ok(());
            }
            // Deleted chunks stay readable in their packs until the packs are rewritten.
            if volume.remover.uncompacted_purges().contains(&note.to) {
                volume.chunks()?.compact(0)?;
                volume.remover.set_uncompacted(note.to, false)?;
            }
            // An interrupted download may hold a part of a purged chunk.
            self.transfers.discard_early_files(volume.name());
            if volume.large.has_chunks() {
                volume.chunks()?.partial.clear()?;
            }
            // The marks come last, so that a crash repeats the deletion.
            if receipt != note.to {
                volume.remover.mark_erased(receipt)?;
            }
            volume.remover.mark_erased(note.to)
        };
        erase().map_err(CommandError::failed)
    }
}
