//! Lists the content that the layout places: the large files of a view, the objects, and the
//! [old versions](super::old_versions).
//!
//! Objects are read from the catalog in batches, so a visit needs no memory for each object. Content
//! that is both a file and an object counts as the file, with the higher number. All functions block.

use std::collections::HashMap;
use std::sync::Arc;

use super::KeepService;
use super::old_versions::OldVersions;
use super::state::KeepBasis;
use crate::base::config::KeepPolicy;
use crate::base::copy_number::CopyNumber;
use crate::base::id::Oid;
use crate::base::sync::lock;
use crate::services::copies::rules::claims::KeepStance;
use crate::services::copies::rules::{PlacedContent, object_slot};
use crate::services::objects::catalog::{CatalogEntry, ObjectFate};
use crate::services::volumes::large_file_index::head_id;
use crate::storage::chunk::Sha256;
use crate::volume::{Volume, VolumeResult};

/// Why content is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ItemKind {
    /// A large file of the view has the content.
    File,
    Object,
    /// The retention policy keeps the content.
    OldVersion,
}

/// The versions of the large files in a view, by manifest head.
pub(crate) type StoredItems = HashMap<Oid, StoredItem>;

/// A version of a large file, or an object.
#[derive(Clone, Debug)]
pub(crate) struct StoredItem {
    pub(crate) sha256: [u8; 32],
    pub(crate) len: u64,
    pub(crate) slot: u16,
    /// `None` if the content has no number of copies.
    pub(crate) copies: Option<u8>,
    pub(crate) tags: Arc<[String]>,
    /// What this node's own rules say.
    pub(crate) stance: KeepStance,
    pub(crate) written_ms: u64,
    /// `None` for content whose manifest is not here.
    pub(crate) head: Option<Oid>,
    /// Another version that can serve as the base of deltas.
    pub(crate) previous: Option<Oid>,
    pub(crate) kind: ItemKind,
}

impl StoredItem {
    pub(crate) fn placed(&self) -> Option<PlacedContent<'_>> {
        Some(PlacedContent {
            slot: self.slot,
            len: self.len,
            copies: self.copies?,
            tags: &self.tags,
        })
    }

    fn of_object(entry: &CatalogEntry, head: Option<Oid>, basis: KeepBasis) -> Self {
        Self {
            sha256: entry.sha256,
            len: entry.len,
            slot: object_slot(&entry.sha256),
            copies: basis.number.count(),
            tags: Arc::default(),
            stance: basis.stance_without_path(),
            written_ms: entry.time_ms,
            head,
            previous: None,
            kind: ItemKind::Object,
        }
    }
}

impl KeepService {
    pub(crate) fn live_object(&self, volume: &Volume, sha256: &[u8; 32]) -> Option<CatalogEntry> {
        let entry = self.objects.catalog.entry(volume.name(), sha256);
        entry.filter(|entry| entry.fate != ObjectFate::Deleted)
    }

    fn merge_with_object(
        &self,
        volume: &Volume,
        file: &StoredItem,
        number: CopyNumber,
    ) -> StoredItem {
        let mut file = file.clone();
        if file.copies.is_some()
            && file.copies < number.count()
            && self.live_object(volume, &file.sha256).is_some()
        {
            file.copies = number.count();
        }
        file
    }

    /// Returns the files as of the last scan.
    pub(crate) fn scanned_items(
        &self,
        volume: &Volume,
    ) -> VolumeResult<(Arc<StoredItems>, KeepBasis)> {
        let state = self.keep_state(volume)?;
        let state = lock(&state);
        Ok((state.items.clone(), state.basis))
    }

    /// Returns the content with a manifest head, as of the last scan and pass.
    pub(crate) fn item_by_head(
        &self,
        volume: &Volume,
        head: &Oid,
    ) -> VolumeResult<Option<StoredItem>> {
        let (files, basis) = self.scanned_items(volume)?;
        if let Some(file) = files.get(head) {
            return Ok(Some(self.merge_with_object(volume, file, basis.number)));
        }
        if let Some(version) = self.known_old_versions(volume).find(head) {
            return Ok(Some(version.clone()));
        }
        if basis.number == CopyNumber::All {
            return Ok(None);
        }
        let entry = self.live_object(volume, &volume.manifest_head(head)?.sha256.0);
        Ok(entry.map(|entry| StoredItem::of_object(&entry, Some(*head), basis)))
    }

    /// Returns the file, the object or the old version with a SHA-256.
    pub(crate) fn item_by_sha256(
        &self,
        volume: &Arc<Volume>,
        sha256: [u8; 32],
    ) -> VolumeResult<Option<StoredItem>> {
        let (head, basis) = (
            self.objects.object_head(volume, sha256)?,
            self.keep_basis(volume.name()),
        );
        if let Some(file) = self
            .scanned_items(volume)?
            .0
            .get(&head.unwrap_or_else(|| Oid::from([0; 20])))
        {
            return Ok(Some(self.merge_with_object(volume, file, basis.number)));
        }
        Ok(self
            .live_object(volume, &sha256)
            .map(|entry| StoredItem::of_object(&entry, head, basis))
            .or_else(|| {
                self.known_old_versions(volume)
                    .find_content(&sha256)
                    .cloned()
            }))
    }

    /// Visits `files`, the volume's objects and `old`, as far as they have a number. The order is
    /// stable, and decides what gets the room on a disk that fills up.
    pub(crate) fn visit_items(
        &self,
        volume: &Arc<Volume>,
        (files, basis): (&StoredItems, KeepBasis),
        old: &OldVersions,
        visit: &mut dyn FnMut(&StoredItem) -> VolumeResult<()>,
    ) -> VolumeResult<()> {
        let mut sorted: Vec<_> = files.values().filter(|it| it.copies.is_some()).collect();
        sorted.sort_unstable_by_key(|it| (it.slot, it.head));
        for file in sorted {
            visit(&self.merge_with_object(volume, file, basis.number))?;
        }
        if basis.number != CopyNumber::All {
            self.visit_objects(volume, (files, basis), visit)?;
        }
        old.items.iter().try_for_each(visit)
    }

    fn visit_objects(
        &self,
        volume: &Arc<Volume>,
        (files, basis): (&StoredItems, KeepBasis),
        visit: &mut dyn FnMut(&StoredItem) -> VolumeResult<()>,
    ) -> VolumeResult<()> {
        let mut after = None;
        loop {
            let batch = self.objects.catalog.batch_after(volume.name(), after);
            let Some(last) = batch.last() else { break };
            after = Some(last.sha256);
            let index = self
                .volumes
                .large_file_index(volume)
                .map_err(std::io::Error::other)?;
            for entry in &batch {
                let head = index.head(&Sha256(entry.sha256)).map(|head| head_id(&head));
                if !head.is_some_and(|head| files.contains_key(&head)) {
                    visit(&StoredItem::of_object(entry, head, basis))?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether this node fetches every replicated object of a volume, without the layout.
    pub(crate) fn keeps_all_objects(&self, volume: &Volume) -> bool {
        let basis = self.keep_basis(volume.name());
        basis.number == CopyNumber::All && matches!(basis.keep, KeepPolicy::All | KeepPolicy::Share)
    }
}
