//! Lists the old versions that the policy keeps, so that they can have a number of copies.
//!
//! Invariant: the list depends only on the history, the policy and the clock, so nodes agree on it.
//! Reasons that hold on one node alone, such as an open file, do not count. Threads: any that may block.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::clock;
use crate::base::id::{FileId, Oid};
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::chunk::Sha256;
use crate::node::NodeInner;
use crate::retention::judge::RetentionJudge;
use crate::volume::versions::{DeletedFile, VersionIndex};
use crate::volume::{Volume, VolumeResult};

/// Large content that a commit names, and that no large file of the view has.
#[derive(Debug)]
pub(in crate::node) struct KeptVersion {
    pub(in crate::node) sha256: Sha256,
    /// `None` if only git-lfs pointers name the content.
    pub(in crate::node) head: Option<Oid>,
    /// The file that had the content last. `None` if no file ever had it.
    pub(in crate::node) file: Option<FileId>,
    /// The commit that took the content from that file.
    pub(in crate::node) removed: Option<Stamp>,
    pub(in crate::node) deleted: Option<Arc<DeletedFile>>,
}

impl NodeInner {
    /// Runs `work` on the volume's version index, which is discarded after an error.
    pub(super) fn with_version_index<T>(
        &self,
        volume: &Volume,
        work: impl FnOnce(&mut VersionIndex) -> VolumeResult<T>,
    ) -> VolumeResult<T> {
        let slot = self.expiry.index(volume.name());
        let mut slot = lock(&slot);
        let mut index = std::mem::take(&mut *slot);
        let result = work(&mut index)?;
        *slot = index;
        Ok(result)
    }

    /// Returns the versions that the policy keeps, except those for which `is_current` holds.
    pub(in crate::node) fn kept_versions(
        &self,
        volume: &Volume,
        is_current: impl Fn(&Oid) -> bool,
    ) -> VolumeResult<Vec<KeptVersion>> {
        let setting = self.stored_policy(volume.name());
        let mut kept = self.with_version_index(volume, |index| {
            index.update(volume, &volume.view())?;
            let policy = setting.and_then(|it| it.policy_for(index));
            let judge = RetentionJudge::new(policy, clock::now_ms(), Vec::new(), BTreeMap::new());
            let refs = index.ref_contents(volume, &judge)?;
            let mut kept = Vec::new();
            for (sha256, history) in index.contents() {
                let is_kept = || {
                    refs.current.contains(sha256)
                        || refs.former.contains(sha256)
                        || (history.lifetimes().iter()).any(|it| judge.judge_version(it).is_some())
                };
                // A file that is newer than the caller's scan is not an old version either.
                let is_shown = history.files.values().any(|it| it.is_current);
                if is_shown && !history.heads.is_empty()
                    || history.heads.iter().any(&is_current)
                    || !is_kept()
                {
                    continue;
                }
                let files = history.files.iter();
                let last = files.map(|(id, it)| (it.removed.iter().max(), *id)).max();
                let retained = history.heads.iter().find(|it| volume.is_retained(it));
                kept.push(KeptVersion {
                    sha256: *sha256,
                    head: retained.or_else(|| history.heads.first()).copied(),
                    file: last.map(|(_, id)| id),
                    removed: last.and_then(|(stamp, _)| stamp.copied()),
                    deleted: last.and_then(|(_, id)| index.deleted_file(id)),
                });
            }
            Ok(kept)
        })?;
        kept.retain(|it| volume.check_large_not_purged(&it.sha256).is_ok());
        Ok(kept)
    }
}
