//! Describes the old versions that the retention policy keeps as content to place.
//!
//! An old version has the slot and the number of its file, so the versions of a file meet on the
//! same nodes and share their chunks there. Content that no file ever had, such as git-lfs content
//! of another branch, is placed like an object. All functions block.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::{Volume, VolumeResult};

use super::KeepService;
use super::contents::{ItemKind, OldVersions, StoredItem, StoredItems};
use super::state::FileRule;
use crate::rules::verdict::{ItemAssignment, KeepBasis};
use crate::rules::{object_slot, slot_of};

impl KeepService {
    /// Returns the old versions as of the last pass.
    pub(crate) fn known_old_versions(&self, volume: &Volume) -> Arc<OldVersions> {
        let all = lock(&self.state.old_versions);
        all.get(volume.name()).cloned().unwrap_or_default()
    }

    /// Reads the history of all volumes ahead of the first list. A failure shows again in that list.
    pub(crate) fn read_histories(&self) {
        for volume in self.volumes.all() {
            let _ = self.inventory.kept_versions(&volume, |_| true);
        }
    }

    /// Lists the old versions for a pass. An unreadable history leaves the list as it was, because
    /// it must not keep current files from healing.
    pub(crate) fn update_old_versions(
        &self,
        volume: &Arc<Volume>,
        files: &StoredItems,
        basis: KeepBasis,
    ) -> Arc<OldVersions> {
        let name = volume.name();
        match self.list_old_versions(volume, files, basis) {
            Ok(list) => drop(lock(&self.state.old_versions).insert(name.clone(), list)),
            Err(error) => tracing::warn!(volume = %name, %error, "cannot list the old versions"),
        }
        self.known_old_versions(volume)
    }

    /// Lists the old versions that have no number of copies, and that this node wants. Content that only git-lfs
    /// pointers name has no head.
    pub(crate) fn list_wanted_old_versions(
        &self,
        volume: &Volume,
    ) -> VolumeResult<Vec<StoredItem>> {
        let basis = self.keep_basis(volume.name());
        if !basis.wants_by_default() || volume.is_waiting_for_space() {
            return Ok(Vec::new());
        }
        self.select_old_versions(volume, &StoredItems::new(), basis, |item| {
            Ok(item.copies.is_none() && basis.wants(item.stance, &ItemAssignment::Everyone))
        })
    }

    /// Returns the SHA-256 of the old versions of files that this node's own rules do not keep.
    pub fn list_unwanted_old_versions(&self, volume: &Volume) -> VolumeResult<HashSet<[u8; 32]>> {
        if self.keeps_all(volume.name()) {
            return Ok(HashSet::new());
        }
        let kept = self.inventory.kept_versions(volume, |_| false)?;
        let of_files = kept
            .iter()
            .filter(|version| version.head.is_some() && version.file.is_some());
        let mut unwanted: HashSet<_> = of_files.map(|version| version.sha256.0).collect();
        for item in self.list_wanted_old_versions(volume)? {
            unwanted.remove(&item.sha256);
        }
        Ok(unwanted)
    }

    /// Lists the old versions beside the current `files` that have a number of copies.
    pub(crate) fn list_old_versions(
        &self,
        volume: &Arc<Volume>,
        files: &StoredItems,
        basis: KeepBasis,
    ) -> VolumeResult<Arc<OldVersions>> {
        let known = self.known_old_versions(volume);
        // Until its recovery is stored, a volume has a view whose commits are not on the disk.
        if volume.is_waiting_for_space() {
            return Ok(known);
        }

        // A version counts with the bytes that it adds to its successor. The last list has most figures.
        let measure = |head: Oid, successor: Option<Oid>| match (known.find(&head), successor) {
            (Some(known), _) if known.previous == successor => Ok(known.len),
            (_, Some(successor)) => volume.large.bytes_lacking_in(&head, &successor),
            (_, None) => volume
                .large
                .manifest_head(&head)
                .map(|manifest| manifest.len),
        };
        let items = self.select_old_versions(volume, files, basis, |item| {
            if item.copies.is_none() {
                return Ok(false);
            }
            if item.head.is_none() {
                item.head = self.objects.object_head(volume, item.sha256)?;
            }
            let is_object = self.live_object(volume, &item.sha256)?.is_some();
            if is_object && basis.number != CopyNumber::All
                || item.head.is_some_and(|head| files.contains_key(&head))
            {
                return Ok(false);
            }
            // A faulty member may have written an invalid manifest, which nobody can fetch.
            let Ok(len) = item.head.map_or(Ok(0), |head| measure(head, item.previous)) else {
                return Ok(false);
            };
            item.len = len;
            Ok(true)
        })?;
        Ok(Arc::new(OldVersions::new(items)))
    }

    /// Lists the old versions beside the current `files` that `accept` takes, and may complete. The versions of a file
    /// follow each other, latest first.
    fn select_old_versions(
        &self,
        volume: &Volume,
        files: &StoredItems,
        basis: KeepBasis,
        accept: impl Fn(&mut StoredItem) -> VolumeResult<bool>,
    ) -> VolumeResult<Vec<StoredItem>> {
        let is_current = |head: &Oid| files.contains_key(head);
        let mut kept = self.inventory.kept_versions(volume, is_current)?;
        kept.sort_unstable_by_key(|version| {
            (version.file, Reverse(version.removed), version.sha256)
        });

        let view = volume.view();
        let mut paths = ViewPathResolver::new(&volume.store, &view);
        let mut items = Vec::new();
        for versions in kept.chunk_by(|a, b| a.file == b.file) {
            let file = versions[0].file;
            let (rule, mut successor) = match file {
                Some(id) => {
                    self.rule_of_file(volume, id, versions[0].deleted.as_deref(), &mut paths)?
                }
                None => (FileRule::without_path(basis), None),
            };
            let copies = rule.number.unwrap_or(basis.number).count();
            // The scan of a node that wants everything tracks no files.
            if let (Some(id), None) = (file, copies) {
                successor = volume.large.with_file_list(|list| list.head_of(id))?;
            }

            for version in versions {
                let sha256 = version.sha256.0;
                let mut item = StoredItem {
                    sha256,
                    len: 0,
                    slot: file.map_or_else(|| object_slot(&sha256), |id| slot_of(id.branch, id.n)),
                    copies,
                    tags: rule.tags.clone(),
                    stance: basis.stance_on_old_version(rule.stance),
                    written_ms: 0,
                    head: version.head,
                    previous: successor,
                    kind: ItemKind::OldVersion,
                };
                if accept(&mut item)? {
                    successor = file.and(item.head).or(successor);
                    items.push(item);
                }
            }
        }
        Ok(items)
    }
}
