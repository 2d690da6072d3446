//! Lists the old versions that the policy keeps, so that they can have a number of copies.
//!
//! Invariant: the list depends only on the history, the policy and the clock, so nodes agree on it.
//! Reasons that hold on one node alone, such as an open file, do not count. Threads: any that may block.

use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_model::lifetime::RetentionJudge;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::removal::versions::{DeletedFile, VersionIndex};
use cellfs_volume::{Volume, VolumeResult};

use super::InventoryService;
use super::kinds::{SnapshotJudge, classify};

/// Large content that a commit names, and that no large file of the view has.
#[derive(Debug)]
pub struct KeptVersion {
    pub sha256: Sha256,
    /// `None` if only git-lfs pointers name the content.
    pub head: Option<Oid>,
    /// The file that had the content last. `None` if no file ever had it.
    pub file: Option<FileId>,
    /// The commit that took the content from that file.
    pub removed: Option<Stamp>,
    pub deleted: Option<Arc<DeletedFile>>,
}

impl InventoryService {
    /// Runs `work` on the volume's version index, which is discarded after an error.
    pub fn with_version_index<T>(
        &self,
        volume: &Volume,
        work: impl FnOnce(&mut VersionIndex) -> VolumeResult<T>,
    ) -> VolumeResult<T> {
        let slot = self.state.index(volume.name());
        let mut slot = lock(&slot);
        let mut index = std::mem::take(&mut *slot);
        let result = work(&mut index)?;
        *slot = index;
        Ok(result)
    }

    /// Returns the versions that the policy keeps, except those for which `is_current` holds.
    pub fn kept_versions(
        &self,
        volume: &Volume,
        is_current: impl Fn(&Oid) -> bool,
    ) -> VolumeResult<Vec<KeptVersion>> {
        let setting = self.stored_policy(volume.name());
        self.with_version_index(volume, |index| {
            index.update(volume, &volume.view())?;
            let policy = setting.and_then(|setting| setting.policy_for(index));
            let judge = policy_judge(volume, policy);
            let refs = index.ref_contents(volume, &judge)?;
            let snapshot_judge = SnapshotJudge::new(policy, clock::now_ms());
            let mut kept = Vec::new();
            for (sha256, history) in index.past_contents() {
                let evidence = index.evidence(volume, &refs, sha256);
                let (kind, _) = classify(&evidence, &judge, &snapshot_judge);
                if !kind.rules().is_placed_as_version || history.heads.iter().any(&is_current) {
                    continue;
                }
                let last = history.last_file();
                let retained = history
                    .heads
                    .iter()
                    .find(|head| volume.large.is_retained(head));
                kept.push(KeptVersion {
                    sha256: *sha256,
                    head: retained.or_else(|| history.heads.first()).copied(),
                    file: last.map(|(id, _)| id),
                    removed: last.and_then(|(_, stamp)| stamp),
                    deleted: last.and_then(|(id, _)| index.deleted_file(id)),
                });
            }
            Ok(kept)
        })
    }
}

/// Returns a judge that applies only the policy, whichever members are absent.
pub(crate) fn policy_judge(volume: &Volume, policy: Option<RetentionPolicy>) -> RetentionJudge {
    let times = volume.store.commit_times().clone();
    RetentionJudge::new(policy, clock::now_ms(), Vec::new(), times)
}
