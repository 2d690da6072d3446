//! Lists the existing content, and the reasons to keep the content.
//!
//! [`kinds`] has the pure rules. [`policy`] stores the retention policy that the rules apply, and `kept_versions`
//! lists the old versions that the policy keeps. This file lists the current content.
//!
//! Threads: any that may block.

mod kept_versions;
pub mod kinds;
pub mod policy;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use cellfs_base::cid::Cid;
use cellfs_base::id::{FileId, Oid, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::removal::versions::{DeletedFile, VersionIndex};
use cellfs_volume::{Volume, VolumeResult};

use self::kinds::{ContentKind, CopyHolding};
use crate::objects::ObjectService;
use crate::objects::catalog::CatalogEntry;
use crate::settings::SettingsService;

/// Knows what content a volume has, and which old versions the policy keeps.
pub struct InventoryService {
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) objects: Arc<ObjectService>,
    /// The indexes and other cached results.
    pub state: InventoryState,
}

cellfs_base::opaque_debug!(InventoryService);

/// One piece of large content of a volume.
#[derive(Clone, Debug)]
pub struct InventoryItem {
    /// Why the content exists.
    pub kind: ContentKind,
    /// The hash of the whole content.
    pub sha256: Sha256,
    /// `None` if this node has no manifest of the content.
    pub head: Option<Oid>,
    /// The length in bytes, if this node knows the length.
    pub len: Option<u64>,
    /// The last file to have the content, and the commit that took the content from the file.
    pub file: Option<(FileId, Option<Stamp>)>,
    /// The file that had the content, if that file is deleted.
    pub deleted: Option<Arc<DeletedFile>>,
    /// The entry in the catalog, if the content is listed for being an object.
    pub object: Option<CatalogEntry>,
}

impl InventoryItem {
    /// Describes content, with the length from its manifest.
    pub fn new(volume: &Volume, kind: ContentKind, sha256: Sha256, head: Option<Oid>) -> Self {
        let manifest = head.and_then(|head| volume.large.manifest_head(&head).ok());
        Self {
            kind,
            sha256,
            head: head.filter(|_| manifest.is_some()),
            len: manifest.map(|manifest| manifest.len),
            file: None,
            deleted: None,
            object: None,
        }
    }

    /// Returns how this node holds the content.
    pub fn own_holding(&self, volume: &Volume) -> CopyHolding {
        self.head
            .map_or(CopyHolding::Incomplete, |head| own_holding(volume, &head))
    }

    /// Names the content for people, such as `volume cell: old version film.mp4 (5.0 MiB)`.
    pub fn describe(&self, volume: &Volume, volume_name: &VolumeName) -> String {
        let view = volume.view();
        let path = self.file.and_then(|(id, _)| {
            let current = ViewPathResolver::new(&volume.store, &view).path(id).ok()?;
            let last = self.deleted.as_ref().map(|deleted| &deleted.path);
            VolumePath::new(current.as_deref().or(last)?).ok()
        });
        let name = match (path, self.kind) {
            (Some(path), _) => path.to_string(),
            (None, ContentKind::Object) => Cid::File(self.sha256.0).to_string(),
            (None, _) => self.sha256.to_string(),
        };
        let size = self.len.map(|len| format!(" ({})", format_bytes(len)));
        let noun = self.kind.rules().noun;
        format!(
            "volume {volume_name}: {noun} {name}{}",
            size.unwrap_or_default()
        )
    }
}

/// Returns how this node holds the content with the manifest `head`.
pub fn own_holding(volume: &Volume, head: &Oid) -> CopyHolding {
    match volume.large.missing_chunks(head, 1) {
        Ok(missing) if missing.is_empty() && volume.large.is_cached_only(head) => {
            CopyHolding::Cached
        }
        Ok(missing) if missing.is_empty() => CopyHolding::Retained,
        _ => CopyHolding::Incomplete,
    }
}

/// Visits the volume's objects, in batches that need little memory.
pub fn visit_objects(
    service: &InventoryService,
    volume: &Arc<Volume>,
    visit: &mut dyn FnMut(InventoryItem),
) -> VolumeResult<()> {
    service.objects.visit_objects(volume, |entry, head| {
        visit(InventoryItem {
            len: Some(entry.len),
            object: Some(entry),
            ..InventoryItem::new(volume, ContentKind::Object, Sha256(entry.sha256), head)
        });
    })
}

/// Lists the retained content that has no path in the folder and whose rules say `is_synced`.
pub fn list_pathless_writes(
    service: &InventoryService,
    volume: &Arc<Volume>,
) -> VolumeResult<Vec<InventoryItem>> {
    let mut items = Vec::new();
    let mut add = |item: InventoryItem| {
        if item.kind.rules().is_synced
            && item
                .head
                .is_some_and(|head| volume.large.is_retained(&head))
        {
            items.push(item);
        }
    };
    visit_objects(service, volume, &mut add)?;
    let large = &volume.large;
    let is_current = |head: &Oid| large.with_file_list(|list| list.has(head));
    for sha256 in service.with_version_index(volume, |index| index.current_ref_contents(volume))? {
        let head = service.objects.object_head(volume, sha256.0)?;
        if head.as_ref().map(is_current).transpose()? != Some(true) {
            let item = InventoryItem::new(volume, ContentKind::LfsFile, sha256, head);
            add(item);
        }
    }

    // Without other retained content, the history need not be read.
    if !large.retained_beyond_view()?.is_empty() {
        let old = service.kept_versions(volume, |_| false)?;
        for version in old.iter().filter(|version| version.file.is_some()) {
            let kind = ContentKind::OldVersion;
            add(InventoryItem::new(
                volume,
                kind,
                version.sha256,
                version.head,
            ));
        }
        // A claim names an old version by its SHA-256, but a scan indexes only the versions that it finds current.
        let versions = items
            .iter()
            .filter_map(|item| Some((item.sha256, item.head?)));
        service.objects.index_manifests(volume, versions)?;
    }
    Ok(items)
}

/// The node's state for its inventory.
#[derive(Debug, Default)]
pub struct InventoryState {
    indexes: Mutex<BTreeMap<VolumeName, Arc<Mutex<VersionIndex>>>>,
}

impl InventoryState {
    /// Returns the index of a volume's versions, as far as the index has been built.
    pub fn index(&self, volume: &VolumeName) -> Arc<Mutex<VersionIndex>> {
        let mut indexes = lock(&self.indexes);
        indexes.entry(volume.clone()).or_default().clone()
    }

    /// Frees the cached data of a removed volume.
    pub fn forget(&self, volume: &VolumeName) {
        lock(&self.indexes).remove(volume);
    }
}
