//! Saves the index of versions, so that the next start reads only the later commits.
//!
//! Invariant: an index that goes on from a saved state equals one that has read every commit.

use std::sync::Arc;

use cellfs_base::id::{BranchId, FileId};
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_commits::view::View;
use cellfs_model::lifetime::VersionLifetime;
use cellfs_model::record::model::RawOid;
use cellfs_storage::chunk::Sha256;
use cellfs_storage::git::objects::ObjectStore;
use serde::{Deserialize, Serialize};

use super::{ContentHistory, DeletedFile, VersionIndex};
use crate::{Volume, VolumeResult};

const FILE: &str = "versions";

/// The parts of the index that come from commits. Saving borrows the large parts, and loading owns them.
#[derive(Serialize, Deserialize)]
struct SavedVersions<History, Deleted, Lifetime> {
    heads: Vec<(RawOid, Dot)>,
    seen: Vec<(BranchId, u64)>,
    contents: Vec<([u8; 32], History)>,
    deleted_files: Vec<(FileId, Deleted)>,
    ref_values: Vec<(RawOid, Lifetime)>,
    first_push: Option<Stamp>,
    first_file_change: Option<Stamp>,
}

impl VersionIndex {
    /// Saves the state of the last update. Must not be called on the volume's thread.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save_for_next_start(&self, volume: &Volume) -> VolumeResult<()> {
        let heads = self.view.iter().flat_map(|view| view.heads.iter());
        let contents = self.contents.iter();
        let deleted_files = self.deleted_files.iter();
        let ref_values = self.ref_values.iter();
        let saved = SavedVersions {
            heads: heads
                .map(|head| (RawOid(head.id), head.stamp.dot()))
                .collect(),
            seen: self.seen.clone(),
            contents: contents
                .map(|(sha256, history)| (sha256.0, history))
                .collect(),
            deleted_files: deleted_files.map(|(id, file)| (*id, &**file)).collect(),
            ref_values: ref_values.map(|(id, value)| (RawOid(*id), value)).collect(),
            first_push: self.first_push,
            first_file_change: self.first_file_change,
        };
        Ok(volume.repo.save_derived(FILE, self.prunes, &saved)?)
    }

    /// Returns the saved state, if `view` contains all its commits.
    pub(crate) fn load_saved(volume: &Volume, view: &View) -> Option<Self> {
        let prunes = volume.repo.prune_count();
        let saved: SavedVersions<ContentHistory, DeletedFile, VersionLifetime> =
            volume.repo.load_derived(FILE)?;
        let is_in_view = |(id, dot): &(RawOid, Dot)| {
            view.contains(&[*dot]) && volume.repo.has(&id.0).unwrap_or(false)
        };
        if saved.heads.is_empty() || !saved.heads.iter().all(is_in_view) {
            return None;
        }

        let contents = saved.contents.into_iter();
        let deleted_files = saved.deleted_files.into_iter();
        let ref_values = saved.ref_values.into_iter();
        let mut index = Self {
            prunes,
            seen: saved.seen,
            contents: contents
                .map(|(sha256, history)| (Sha256(sha256), history))
                .collect(),
            deleted_files: deleted_files
                .map(|(id, file)| (id, Arc::new(file)))
                .collect(),
            ref_values: ref_values.map(|(id, value)| (id.0, value)).collect(),
            first_push: saved.first_push,
            first_file_change: saved.first_file_change,
            ..Self::default()
        };
        // The first update marks what is current.
        for lifetime in index.lifetimes_mut() {
            lifetime.is_current = false;
        }
        index.past = index.contents.keys().copied().collect();
        Some(index)
    }
}
