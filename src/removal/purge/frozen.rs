//! Protects other paths from the purges of release 0.1.0. See [`cellfs_model::frozen`]. Runs on the volume's thread.

use std::collections::{BTreeSet, HashSet};

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::removal::findings::{UnlistedFate, UnlistedVersion};
use cellfs_storage::git::objects::ObjectStore;

use super::content_hash;
use super::places::{added_by, find_other_names, is_within};
use crate::HistoryRemover;
use crate::select::PurgeSearch;

impl HistoryRemover {
    /// Returns the versions that new purges of release 0.1.0 would take from other paths of `view`. Release 0.1.0 lists
    /// no such path.
    pub(crate) fn find_endangered_versions(
        &self,
        view: &View,
        arrived: &HistoryRemovals,
    ) -> VolumeResult<BTreeSet<UnlistedVersion>> {
        let objs = &*view.stage;
        let mut versions = BTreeSet::new();
        for (note, order) in &arrived.purges {
            if view.contains(&[note.stamp.dot()]) || arrived.findings_beside(note).is_some() {
                continue;
            }
            let mut wanted: HashSet<Oid> = order.blobs.iter().copied().collect();
            wanted.retain(|id| objs.has(id).unwrap_or(false));
            if wanted.is_empty() {
                continue;
            }
            let target = VolumePath::new(&order.label)?;
            let is_target = |path: &VolumePath| is_within(path, &target);
            let search = PurgeSearch::new(self, view, &[])?;
            let commits = self.trace_blobs(view, search.commit_ids(), &wanted)?;
            // Release 0.1.0 does list a file's content under the file's earlier names.
            let names = find_other_names(&commits, |(path, _)| is_target(path), |_| true);
            let names: BTreeSet<_> = names.into_iter().map(|(path, _)| path).collect();
            for (path, blob) in added_by(&commits) {
                if !is_target(&path) && !names.contains(&path) {
                    versions.insert(UnlistedVersion {
                        purge: note.to,
                        path: path.as_bytes().to_vec(),
                        blob,
                        bytes: content_hash(objs, &blob)?.1,
                        fate: UnlistedFate::Kept,
                    });
                }
            }
        }
        Ok(versions)
    }
}
