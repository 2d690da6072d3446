//! Finds and lists the content that the layout places.
//!
//! Objects are read from the catalog in batches, so a visit needs no memory for each object. Content
//! that is both a file and an object counts as the file, with the higher number. All functions block.

use std::sync::Arc;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_cell::objects::catalog::{CatalogEntry, ObjectFate};
use cellfs_volume::{Volume, VolumeResult};

use super::KeepService;
use super::contents::{OldVersions, StoredItem, StoredItems};
use crate::rules::verdict::KeepBasis;

impl KeepService {
    pub(crate) fn live_object(
        &self,
        volume: &Volume,
        sha256: &[u8; 32],
    ) -> VolumeResult<Option<CatalogEntry>> {
        let entry = self.objects.catalog.entry(volume.name(), sha256)?;
        Ok(entry.filter(|entry| entry.fate != ObjectFate::Deleted))
    }

    fn merge_with_object(
        &self,
        volume: &Volume,
        file: &StoredItem,
        basis: KeepBasis,
    ) -> VolumeResult<StoredItem> {
        let mut file = file.clone();
        let number = basis.number.count();
        let is_lower = file.copies.is_some() && file.copies < number;
        if is_lower && self.live_object(volume, &file.sha256)?.is_some() {
            file.copies = number;
        }
        Ok(file)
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
    pub fn item_by_head(&self, volume: &Volume, head: &Oid) -> VolumeResult<Option<StoredItem>> {
        let (files, basis) = self.scanned_items(volume)?;
        if let Some(file) = files.get(head) {
            return Ok(Some(self.merge_with_object(volume, file, basis)?));
        }
        if let Some(version) = self.known_old_versions(volume).find(head) {
            return Ok(Some(version.clone()));
        }
        if basis.number == CopyNumber::All {
            return Ok(None);
        }
        let entry = self.live_object(volume, &volume.large.manifest_head(head)?.sha256.0)?;
        Ok(entry.map(|entry| StoredItem::of_object(&entry, Some(*head), basis)))
    }

    /// Returns the file, the object or the old version with a SHA-256.
    pub fn item_by_sha256(
        &self,
        volume: &Arc<Volume>,
        sha256: [u8; 32],
    ) -> VolumeResult<Option<StoredItem>> {
        let head = self.objects.object_head(volume, sha256)?;
        let basis = self.keep_basis(volume.name());
        let (files, _) = self.scanned_items(volume)?;
        if let Some(file) = head.and_then(|head| files.get(&head)) {
            return Ok(Some(self.merge_with_object(volume, file, basis)?));
        }
        if let Some(entry) = self.live_object(volume, &sha256)? {
            return Ok(Some(StoredItem::of_object(&entry, head, basis)));
        }
        let old = self.known_old_versions(volume);
        Ok(old.find_content(&sha256).cloned())
    }

    /// Visits `files`, the volume's objects and `old`, as far as they have a number. The order is
    /// stable, and decides what gets the room on a disk that fills up.
    pub(crate) fn visit_items(
        &self,
        volume: &Arc<Volume>,
        files: &StoredItems,
        basis: KeepBasis,
        old: &OldVersions,
        mut visit: impl FnMut(&StoredItem),
    ) -> VolumeResult<()> {
        let mut sorted: Vec<_> = files
            .values()
            .filter(|file| file.copies.is_some())
            .collect();
        sorted.sort_unstable_by_key(|item| (item.slot, item.head));
        for file in sorted {
            visit(&self.merge_with_object(volume, file, basis)?);
        }
        if basis.number != CopyNumber::All {
            self.objects.visit_objects(volume, |entry, head| {
                if !head.is_some_and(|head| files.contains_key(&head)) {
                    visit(&StoredItem::of_object(&entry, head, basis));
                }
            })?;
        }
        old.items.iter().for_each(visit);
        Ok(())
    }

    /// Returns whether this node fetches every replicated object of a volume, without the layout.
    pub fn keeps_all_objects(&self, volume: &Volume) -> bool {
        let basis = self.keep_basis(volume.name());
        basis.number == CopyNumber::All && basis.wants_by_default()
    }
}
