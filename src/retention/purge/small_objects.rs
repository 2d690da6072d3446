//! Finds the objects with content that a purge without findings has removed from small files.
//!
//! Such a purge names the content only by its git id, and an object has a SHA-256. So the node reads
//! each object that it stores, once, when somebody asks about such a purge. Threads: any that may block.

use std::collections::HashMap;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::limit::OBJECT_BYTES_MAX;
use cellfs_base::sync::lock;
use cellfs_cell::objects::catalog::{CatalogEntry, ObjectFate};
use cellfs_model::frozen::purges::blobs_without_hash;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_network::feed::FeedCursor;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::{Volume, VolumeResult};

use super::erase::{ObjectSearch, PurgeEraser};

/// An object with purged content on this node's disk.
#[derive(Debug)]
pub(crate) struct PurgedObject {
    /// The note of the purge.
    pub(crate) purge: Oid,
    pub(crate) blob: Oid,
    pub(crate) sha256: Sha256,
    pub(crate) len: u64,
    /// A user has deleted the object, so its chunks are due for deletion.
    pub(crate) is_deleted: bool,
}

impl PurgeEraser {
    /// Returns the git id of an object, or `None` if this node does not store the object.
    fn blob_id(
        &self,
        volume: &Arc<Volume>,
        entry: &CatalogEntry,
        search: ObjectSearch,
    ) -> VolumeResult<Option<Oid>> {
        let ids = &self.blob_ids;
        let known = lock(ids).get(&entry.sha256).copied();
        if known.is_none() && search == ObjectSearch::KnownObjects || entry.len > OBJECT_BYTES_MAX {
            return Ok(None);
        }

        let Some(head) = self.objects.object_head(volume, entry.sha256)? else {
            return Ok(None);
        };
        // A deletion can take the manifest too.
        if !volume
            .large
            .missing_chunks(&head, 1)
            .is_ok_and(|missing| missing.is_empty())
        {
            return Ok(None);
        }
        let id = known.map_or_else(|| volume.large.hash_as_blob(&head), Ok)?;
        lock(ids).insert(entry.sha256, id);
        Ok(Some(id))
    }

    /// Lists the objects on this disk with content that a purge names only by its git id.
    pub(crate) fn find_small_objects(
        &self,
        volume: &Arc<Volume>,
        removals: &HistoryRemovals,
        search: ObjectSearch,
    ) -> VolumeResult<Vec<PurgedObject>> {
        let mut purges_by_blob: HashMap<Oid, Vec<Oid>> = HashMap::new();
        for (note, order) in &removals.purges {
            for blob in blobs_without_hash(removals, note, order) {
                purges_by_blob.entry(blob).or_default().push(note.to);
            }
        }

        let mut found = Vec::new();
        let mut cursor = FeedCursor::default();
        let mut has_more = !purges_by_blob.is_empty();
        while has_more {
            let page = self.objects.catalog.page_after(cursor)?;
            cursor = page.next;
            has_more = page.has_more;
            for entry in &page.entries {
                if self.objects.catalog.entry(volume.name(), &entry.sha256)? != Some(*entry) {
                    continue;
                }
                let Some(blob) = self.blob_id(volume, entry, search)? else {
                    continue;
                };
                let purges = purges_by_blob.get(&blob).into_iter().flatten();
                found.extend(purges.map(|purge| PurgedObject {
                    purge: *purge,
                    blob,
                    sha256: Sha256(entry.sha256),
                    len: entry.len,
                    is_deleted: entry.fate == ObjectFate::Deleted,
                }));
            }
        }
        Ok(found)
    }
}
