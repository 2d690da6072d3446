//! Finds the chunked content that a purge must delete after its prune, and records the deletion.
//!
//! Threads: any that may block.

use std::collections::{BTreeSet, HashSet};

use cellfs_base::compact_map::CompactMap;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::io_error::if_present;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_model::lifetime::VersionLifetime;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::removal::PurgeScope;
use cellfs_storage::chunk::Sha256;
use cellfs_storage::git::objects::ObjectStore;

use crate::select::PurgeSearch;
use crate::{HistoryRemover, UNCOMPACTED_FILE, git_blob, write_ids};

impl HistoryRemover {
    /// Returns those large `contents` whose versions are all in `scope`, and whose commits are cut off. No purge can
    /// list them, but their chunks stay until they expire.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn cut_off_versions<'a>(
        &self,
        contents: impl ExactSizeIterator<Item = (&'a Sha256, &'a CompactMap<FileId, VersionLifetime>)>,
        scope: &PurgeScope,
    ) -> VolumeResult<Vec<Sha256>> {
        let view = self.store.view();
        let removals = self.removals()?;
        if removals.points.is_empty() || contents.len() == 0 {
            return Ok(Vec::new());
        }

        let search = PurgeSearch::new(self, &view, &[])?;
        let (_, files) = search.search_records(&removals, &VolumePath::new(&scope.path)?)?;
        let times = self.store.commit_times();
        let is_early = |stamp| {
            scope
                .before_ms
                .is_none_or(|ms| times.time_of(stamp).ms < ms)
        };
        let is_selected =
            |stamp: &Stamp| removals.stand_in(stamp.dot()).is_some() && is_early(*stamp);
        let is_cut_off = |version: &VersionLifetime| {
            !version.is_current && version.written.iter().all(is_selected)
        };
        let selected = contents.filter(|(_, lifetimes)| {
            let mut uses = lifetimes.iter();
            !lifetimes.is_empty() && uses.all(|(id, file)| files.contains(id) && is_cut_off(file))
        });
        Ok(selected.map(|(sha256, _)| *sha256).collect())
    }

    /// Returns whether the repository has the pointer to a large file, other than as one of the `doomed` blobs. After
    /// the prune of a purge, only a version that stays keeps a pointer.
    ///
    /// # Errors
    /// Fails on a store error.
    pub fn has_pointer_to(&self, head: Oid, doomed: &HashSet<Oid>) -> VolumeResult<bool> {
        let pointer = git_blob(&*self.repo, FileKind::Large, head)?;
        Ok(pointer != head && !doomed.contains(&pointer) && self.repo.has(&pointer)?)
    }

    /// Makes the deletion for a purge due again, unless [`Self::mark_erased`] has got `receipt`.
    /// Returns whether the deletion is newly due.
    pub fn expect_erasure(&self, note: Oid, receipt: Oid) -> bool {
        let mut done = lock(&self.progress);
        !done.erased.contains(&receipt) && done.erased.remove(&note)
    }

    /// Returns the purges whose deleted chunks may be on disk, although no search finds them. After damage to the
    /// list, those are all purges.
    #[must_use]
    pub fn uncompacted_purges(&self) -> BTreeSet<Oid> {
        let removals = lock(&self.current).1.clone();
        let all = BTreeSet::from_iter(removals.purges.iter().map(|(note, _)| note.to));
        let listed = lock(&self.progress).uncompacted.clone();
        listed.filter(|notes| notes.is_subset(&all)).unwrap_or(all)
    }

    /// Durably adds a purge to [`Self::uncompacted_purges`], or removes it. Callers must not overlap.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_uncompacted(&self, note: Oid, is_uncompacted: bool) -> VolumeResult<()> {
        let mut notes = self.uncompacted_purges();
        let is_changed = if is_uncompacted {
            notes.insert(note)
        } else {
            notes.remove(&note)
        };
        if !is_changed {
            return Ok(());
        }
        let path = self.store.dir.join(UNCOMPACTED_FILE);
        if notes.is_empty() {
            if_present(std::fs::remove_file(path))?;
        } else {
            write_ids(&path, &notes)?;
        }
        lock(&self.progress).uncompacted = Some(notes);
        Ok(())
    }
}
