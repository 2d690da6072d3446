//! Remembers the earlier heads that a cut has disconnected from the view, in the file `former-heads`.
//!
//! Only that file and the list of the local history lead to the commits that this node keeps behind a cut. If one of
//! them is damaged, a search of the packs finds those commits again.
//!
//! Invariant: no prune is planned from a damaged file. Threads: any that may block, and the worker.

use std::collections::BTreeSet;

use cellfs_base::id::Oid;
use cellfs_commits::VolumeResult;
use cellfs_commits::state_files::{FORMER_HEADS, LOCAL_HISTORY};
use cellfs_commits::view::View;
use cellfs_model::record::local_history::LocalHistory;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::{RecordError, commit, git_commit};
use cellfs_storage::git::objects::ObjectStore;
use cellfs_storage::git::repo::StoredHistory;

use super::{HistoryRemover, read_ids, write_ids};

const FILE_NAME: &str = "former-heads";

impl HistoryRemover {
    /// Returns earlier heads whose history is still stored, but no longer reachable from the view.
    pub fn former_heads(&self) -> BTreeSet<Oid> {
        let mut heads = read_ids(&self.store.dir.join(FILE_NAME));
        heads.retain(|id| self.repo.has(id).unwrap_or(false));
        heads
    }

    /// Returns whether one of the files that lead behind the cut is damaged.
    fn has_lost_local_history(&self) -> bool {
        let files = [FORMER_HEADS, LOCAL_HISTORY];
        files
            .iter()
            .any(|file| file.is_broken_in_volume(&self.store.dir))
    }

    /// Adds the heads of a view, and all that a damaged file may have named.
    pub(super) fn add_former_heads(&self, view: &View) -> VolumeResult<()> {
        let mut heads = self.former_heads();
        heads.extend(view.heads.iter().map(|head| head.id));
        if self.has_lost_local_history() {
            heads.extend(self.find_stored_heads(view)?);
        }
        Ok(write_ids(&self.store.dir.join(FILE_NAME), &heads)?)
    }

    /// Returns the stored record commits that `view` has seen, and that no other such commit follows.
    fn find_stored_heads(&self, view: &View) -> VolumeResult<BTreeSet<Oid>> {
        let objs = &StoredHistory(&self.repo);
        let seen = view.seen();
        let mut records = BTreeSet::new();
        let mut parents = BTreeSet::new();
        for id in self.repo.list_packed_commits()? {
            if !commit::is_record_commit(&git_commit::read(objs, &id)?) {
                continue;
            }
            match commit::decode(objs, &id) {
                Ok(record) if commit::has_seen(&seen, record.head.stamp.dot()) => {
                    records.insert(id);
                    parents.extend(record.frontier);
                }
                // A client can push a commit that only looks like a record.
                Ok(_) | Err(RecordError::Commit { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(&records - &parents)
    }

    /// Replaces a damaged file, and asks for the prune that lists the local history anew.
    pub(super) fn mend_local_history(&self, removals: &HistoryRemovals) -> VolumeResult<()> {
        if !self.has_lost_local_history() {
            return Ok(());
        }
        tracing::warn!(dir = %self.store.dir.display(), "searching for the commits that only this node keeps");
        self.add_former_heads(&self.store.view())?;

        let local = LocalHistory {
            // Only that prune can tell which purges have missed a version.
            unfinished_purges: removals.purges.iter().map(|(note, _)| note.to).collect(),
            awaits_prune: true,
            ..self.local_history()
        };
        Ok(local.save(self.repo.path())?)
    }
}
