//! Finds the chunked content that a purge must delete after its prune, and records the deletion.
//!
//! Threads: any that may block.

use std::collections::BTreeSet;

use crate::base::id::Oid;
use crate::base::path::VolumePath;
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::chunk::Sha256;
use crate::record::gaps::PurgeScope;
use crate::record::model::{FileKind, Record};
use crate::record::{commit, trie};
use crate::retention::judge::VersionLifetime;
use crate::store::objects::ObjectStore;
use crate::volume::gaps::git_blob;
use crate::volume::gaps::kept::contents_of;
use crate::volume::gaps::select::PurgeSearch;
use crate::volume::versions::VersionIndex;
use crate::volume::{Volume, VolumeResult};

impl Volume {
    /// Returns the large files of the states that cuts have kept, by SHA-256 and manifest head.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn large_files_of_snapshots(&self) -> VolumeResult<BTreeSet<(Sha256, Oid)>> {
        let (view, gaps) = (self.view(), self.gaps()?);
        let (src, mut heads) = (self.source(&view), BTreeSet::new());
        let mut before = trie::empty::<Record>(src)?;
        for id in gaps.snapshots().iter().flat_map(|it| &it.commits) {
            let ids = commit::state_of(src.objs, id)?.ids;
            trie::visit_differing(src, &[before, ids], &mut |_, row: &[Option<&Record>]| {
                let contents = row
                    .last()
                    .copied()
                    .flatten()
                    .into_iter()
                    .flat_map(contents_of);
                heads.extend(contents.filter(|it| it.0 == FileKind::Large).map(|it| it.1));
                Ok(())
            })?;
            before = ids;
        }
        let describe = |head: Oid| Some((self.manifest_head(&head).ok()?.sha256, head));
        Ok(heads.into_iter().filter_map(describe).collect())
    }

    /// Returns the large versions in `scope` whose commits are cut off. No purge can list them, but
    /// their chunks stay until they expire.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn cut_off_versions(
        &self,
        index: &VersionIndex,
        scope: &PurgeScope,
    ) -> VolumeResult<Vec<Sha256>> {
        let (view, gaps) = (self.view(), self.gaps()?);
        if gaps.points.is_empty() || index.contents().is_empty() {
            return Ok(Vec::new());
        }
        let search = PurgeSearch::new(self, &view, &[])?;
        let files = search.files_at(&gaps, &VolumePath::new(&scope.path)?)?;
        let is_selected = |stamp: &Stamp| {
            gaps.stand_in(stamp.dot()).is_some()
                && scope.before_ms.is_none_or(|ms| stamp.hlc.wall_ms() < ms)
        };
        let is_cut_off =
            |it: &VersionLifetime| !it.is_current && it.written.iter().all(is_selected);
        let selected = index.contents().iter().filter(|(_, history)| {
            let mut uses = history.files.iter();
            !history.files.is_empty() && uses.all(|(id, it)| files.contains(id) && is_cut_off(it))
        });
        Ok(selected.map(|(sha256, _)| *sha256).collect())
    }

    /// Returns whether the repository has the pointer to a large file. After the prune of a purge,
    /// only a version that stays keeps a pointer.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn has_pointer_to(&self, head: Oid) -> VolumeResult<bool> {
        let pointer = git_blob(&*self.repo, FileKind::Large, head)?;
        Ok(pointer != head && self.repo.has(&pointer)?)
    }

    /// Makes the deletion for a purge due again, unless [`Self::mark_erased`] has got `receipt`.
    /// Returns whether the deletion is newly due.
    pub fn expect_erasure(&self, note: Oid, receipt: Oid) -> bool {
        let mut done = lock(&self.gap_state.progress);
        !done.erased.contains(&receipt) && done.erased.remove(&note)
    }
}
