//! Decides which objects a git client may name, and whether a fetch brings git-lfs pointers.
//!
//! The repository also holds ignored files and records, and git serves any object by its id. The
//! gateways therefore ask here first. Callers run on threads that may block.

use std::collections::HashSet;
use std::sync::Mutex;

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_model::record::git_tree::{EXECUTABLE, FILE};
use cellfs_model::record::tree_difference::walk_difference;
use cellfs_model::record::{self, git_commit};
use cellfs_storage::chunk::Sha256;
use cellfs_storage::git::closure::peeled_commit;
use cellfs_storage::git::objects::ObjectStore;

use super::reachable::ReachableObjects;
use super::{HistoryExport, read_pointer};

impl HistoryExport {
    /// Returns those of `ids` that no branch, tag or other ref of a client reaches.
    ///
    /// # Errors
    /// Fails if the refs or the history cannot be read.
    pub fn unexported_objects(&self, mut ids: Vec<Oid>) -> VolumeResult<Vec<Oid>> {
        let tips = self.visible_tips()?;
        ids.retain(|id| !tips.contains(id));
        self.select(&self.visible, tips, ids, |walk, id| {
            Ok(!walk.contains(&self.repo, id)?)
        })
    }

    /// Returns those of `files` that no branch, tag or other ref of a client names.
    pub fn invisible_files(&self, files: Vec<Sha256>) -> VolumeResult<Vec<Sha256>> {
        self.select(&self.visible, self.visible_tips()?, files, |walk, file| {
            Ok(!walk.points_to(&self.repo, file)?)
        })
    }

    /// Returns those of `files` that the history names, inside or outside the export.
    pub fn recorded_files(&self, files: Vec<Sha256>) -> VolumeResult<Vec<Sha256>> {
        let heads = HashSet::from_iter(self.store.view().head_ids());
        self.select(&self.recorded, heads, files, |walk, file| {
            walk.points_to(&self.repo, file)
        })
    }

    /// Whether a wanted commit has a git-lfs pointer that the client's commit `have` lacks.
    ///
    /// # Errors
    /// Fails if a commit or tree cannot be read.
    pub fn brings_pointers(&self, wants: &[Oid], have: Option<Oid>) -> VolumeResult<bool> {
        let objects: &dyn ObjectStore = &*self.repo;
        let tree_of = |id| -> VolumeResult<Option<Oid>> {
            let commit = peeled_commit(objects, id)?.map(|id| git_commit::read(objects, &id));
            Ok(commit.transpose()?.map(|commit| commit.tree))
        };
        let known = have.map(tree_of).transpose()?.flatten();
        let mut trees = HashSet::new();
        let mut blobs = HashSet::new();
        for want in wants {
            // A partial clone asks for many blobs at once, and is not told again.
            let Some(tree) = tree_of(*want)? else { break };
            let is_new = |[_, own]: [Option<Oid>; 2]| own.is_some_and(|id| trees.insert(id));
            for entry in walk_difference(objects, [known, Some(tree)], is_new) {
                if let [_, Some(file)] = entry?.files
                    && matches!(file.mode, FILE | EXECUTABLE)
                    && blobs.insert(file.id)
                    && read_pointer(&self.repo, &file.id)?.is_some()
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn visible_tips(&self) -> VolumeResult<HashSet<Oid>> {
        let refs = self.repo.refs()?.into_iter();
        Ok(refs
            .filter(|(name, _)| !name.starts_with("refs/cellfs/"))
            .filter_map(|(_, id)| id)
            .collect())
    }

    /// Moves a walk to `tips` and returns the items that pass a query on it.
    fn select<T>(
        &self,
        walk: &Mutex<ReachableObjects>,
        tips: HashSet<Oid>,
        items: Vec<T>,
        query: impl Fn(&mut ReachableObjects, &T) -> record::RecordResult<bool>,
    ) -> VolumeResult<Vec<T>> {
        if items.is_empty() {
            return Ok(items);
        }
        let mut slot = lock(walk);
        let mut walk = std::mem::take(&mut *slot);
        walk.set_tips(&self.repo, tips)?;
        let mut selected = Vec::new();
        for item in items {
            if query(&mut walk, &item)? {
                selected.push(item);
            }
        }
        *slot = walk;
        Ok(selected)
    }
}
