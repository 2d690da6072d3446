//! Renews the caches of a long history, and frees the memory that a volume at rest does not need.
//!
//! Invariant: this work changes nothing that a user, a member or a git client can see.
//! Threads: one that may block, but not the worker.

use cellfs_base::sync::read_lock;
use cellfs_base::thresholds::Thresholds;
use cellfs_storage::git::repack::has_many_unsearched_packs;

use crate::history::view::View;
use crate::{Volume, VolumeResult};

/// Has the count of commits at the last renewal.
const PROGRESS_FILE: &str = "upkeep";

fn count_commits(view: &View) -> u64 {
    let seen = view.seen().into_iter();
    seen.fold(0, |sum, (_, seq)| seq.saturating_add(sum))
}

/// The upkeep of one volume.
#[derive(Debug)]
pub struct VolumeUpkeep<'a>(pub &'a Volume);

impl VolumeUpkeep<'_> {
    /// Returns whether enough commits have come since [`Self::prepare_fetch`] last ran to its end.
    #[must_use]
    pub fn is_due(&self) -> bool {
        let volume = self.0;
        let done = volume.repo.load_derived(PROGRESS_FILE).unwrap_or(0);
        count_commits(&volume.view()).abs_diff(done) >= Thresholds::current().upkeep_commits
    }

    /// Does for the new commits what the next git client would otherwise wait for.
    ///
    /// # Errors
    /// Fails if the history cannot be read, or the disk is full. An interrupt or a prune ends the work early.
    pub fn prepare_fetch(&self) -> VolumeResult<()> {
        let volume = self.0;
        let prune_count = volume.repo.prune_count();
        let view = volume.view();
        let prepare = || {
            volume.export.prepare_fetch(&view, prune_count)?;
            volume.pushes.prepare_fetch(&view, prune_count)?;
            volume.store.save_landmarks(prune_count)?;
            Ok(volume
                .repo
                .save_derived(PROGRESS_FILE, prune_count, &count_commits(&view))?)
        };
        match prepare() {
            Err(_) if prune_count != volume.repo.prune_count() => Ok(()),
            outcome => outcome,
        }
    }

    /// Starts a repack in the background if the new commits take much more space than their deltas would.
    ///
    /// # Errors
    /// Fails if the volume has stopped.
    pub fn compact_packs(&self) -> VolumeResult<()> {
        if has_many_unsearched_packs(&self.0.repo) {
            self.0.run_on_worker(|worker| worker.start_repack())?;
        }
        Ok(())
    }

    /// Frees the large caches that have hardly been used since the last call. Returns whether it freed any.
    #[must_use]
    pub fn release_idle_caches(&self) -> bool {
        let volume = self.0;
        let has_freed_nodes = volume.store.cache.clear_if_idle();
        let has_freed_inodes = self.release_idle_inodes();
        volume.repo.release_idle_caches() || has_freed_nodes || has_freed_inodes
    }

    /// The kernel forgets in the background, so only the next call frees the memory and returns true.
    fn release_idle_inodes(&self) -> bool {
        let mut table = self.0.lock();
        let has_freed = table.shrink();
        let idle = table.take_idle_inodes();
        drop(table);
        let mounts = read_lock(&self.0.invalidators).clone();
        mounts
            .values()
            .for_each(|mount| mount.release_inodes(&idle));
        has_freed
    }
}
