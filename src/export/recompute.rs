//! Computes damaged objects of the export again. No other member need have them, because each node exports by itself.
//!
//! Threads: any that may block.

use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_storage::git::objects::{GitObject, MemoryStore, ObjectError, ObjectKind, ObjectStore};
use cellfs_storage::git::repo::BareRepo;

use super::HistoryExport;
use super::commits::CommitExporter;
use super::index::ExportIndex;

/// A repository without its damaged objects.
#[derive(Debug)]
struct IntactObjects(Arc<BareRepo>);

impl ObjectStore for IntactObjects {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        match self.0.find_without_repair(id) {
            Err(ObjectError::Store { .. }) => Ok(None),
            found => found,
        }
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        self.0.put(kind, data)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        Ok(self.0.has(id)? && self.find(id)?.is_some())
    }

    fn hides_parent(&self, child: &Oid, parent: &Oid) -> bool {
        self.0.hides_parent(child, parent)
    }
}

impl HistoryExport {
    /// Makes the next export check which of its commits are still stored, and compute the others again.
    pub fn forget_lost_objects(&self) {
        *lock(&self.exporter) = None;
    }

    /// Repeats the export of every commit that was exported before, and stores spares of the damaged objects. A repair
    /// of their packs then finds the spares. Returns whether there were any.
    ///
    /// # Errors
    /// Fails if another object is damaged too, or the spares cannot be stored.
    pub fn recompute_damaged(&self) -> VolumeResult<bool> {
        let rewritten = ExportIndex::list_rewritten(self.store.dir.join(super::INDEX_FILE));
        let heads = self.store.view().heads;
        let intact = Arc::new(IntactObjects(self.repo.clone()));
        let recomputed = Arc::new(MemoryStore::over(intact));
        let mut exporter = CommitExporter::new(ExportIndex::default());
        let keep = |objects: Vec<(Oid, GitObject)>| {
            for (id, object) in objects {
                recomputed.insert(id, object);
            }
            Ok(())
        };
        let exported = rewritten.into_iter().try_for_each(|content| {
            self.export_missing(&mut exporter, &heads, content, recomputed.clone(), &keep)
                .map(drop)
        });

        let ids = recomputed.staged_ids().into_iter();
        let damaged = ids.filter(|id| self.repo.has(id).unwrap_or(false));
        let spares: Vec<_> = damaged.filter_map(|id| recomputed.staged(&id)).collect();
        if spares.is_empty() {
            return exported.map(|()| false);
        }
        self.repo.add_spares(&spares)?;
        Ok(true)
    }
}
