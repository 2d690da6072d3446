//! Renews the caches of a long history, and frees the memory that a volume at rest does not need.
//!
//! Invariant: this work changes nothing that a user, a member or a git client can see.
//! Threads: one that may block, but not the worker.

use std::sync::Arc;

use cellfs_base::thresholds::Thresholds;
use cellfs_commits::view::View;
use cellfs_export::HistoryExport;
use cellfs_pushes::PushReceiver;
use cellfs_storage::git::repack::has_many_unsearched_packs;

use crate::{PartHandles, VolumeResult};

/// Has the count of commits at the last renewal.
const PROGRESS_FILE: &str = "upkeep";

fn count_commits(view: &View) -> u64 {
    let seen = view.seen().into_iter();
    seen.fold(0, |sum, (_, seq)| seq.saturating_add(sum))
}

/// The upkeep of one volume.
#[derive(Debug)]
pub struct VolumeUpkeep {
    handles: PartHandles,
    export: Arc<HistoryExport>,
    pushes: Arc<PushReceiver>,
}

impl VolumeUpkeep {
    pub(crate) fn new(
        handles: PartHandles,
        export: Arc<HistoryExport>,
        pushes: Arc<PushReceiver>,
    ) -> Self {
        Self {
            handles,
            export,
            pushes,
        }
    }

    /// Returns whether enough commits have come since [`Self::prepare_fetch`] last ran to its end.
    #[must_use]
    pub fn is_due(&self) -> bool {
        let store = &self.handles.store;
        let done = store.repo.load_derived(PROGRESS_FILE).unwrap_or(0);
        count_commits(&store.view()).abs_diff(done) >= Thresholds::current().upkeep_commits
    }

    /// Does for the new commits what the next git client would otherwise wait for.
    ///
    /// # Errors
    /// Fails if the history cannot be read, or the disk is full. An interrupt or a prune ends the work early.
    pub fn prepare_fetch(&self) -> VolumeResult<()> {
        let store = &self.handles.store;
        let prune_count = store.repo.prune_count();
        let view = store.view();
        let prepare = || {
            self.export.prepare_fetch(&view, prune_count)?;
            self.pushes.prepare_fetch(&view, prune_count)?;
            store.save_landmarks(prune_count)?;
            Ok(store
                .repo
                .save_derived(PROGRESS_FILE, prune_count, &count_commits(&view))?)
        };
        match prepare() {
            Err(_) if prune_count != store.repo.prune_count() => Ok(()),
            outcome => outcome,
        }
    }

    /// Starts a repack in the background if the new commits take much more space than their deltas would.
    ///
    /// # Errors
    /// Fails if the volume has stopped.
    pub fn compact_packs(&self) -> VolumeResult<()> {
        if has_many_unsearched_packs(&self.handles.store.repo) {
            self.handles.worker.run(|worker| worker.start_repack())?;
        }
        Ok(())
    }

    /// Returns the number of inodes in memory.
    #[must_use]
    pub fn count_inodes(&self) -> usize {
        self.handles.table.lock().inodes.count()
    }

    /// Frees the large caches that have hardly been used since the last call, and the inodes beyond `inodes_max`.
    /// Returns whether it freed any.
    #[must_use]
    pub fn release_idle_caches(&self, inodes_max: usize) -> bool {
        let store = &self.handles.store;
        let has_freed_nodes = store.cache.clear_if_idle();
        let has_freed_inodes = self.release_idle_inodes(inodes_max);
        store.repo.release_idle_caches() || has_freed_nodes || has_freed_inodes
    }

    /// The kernel forgets in the background, so only the next call frees the memory and returns true.
    fn release_idle_inodes(&self, inodes_max: usize) -> bool {
        let mut table = self.handles.table.lock();
        let has_freed = table.shrink();
        let idle = table.take_idle_inodes(inodes_max);
        drop(table);
        self.handles.mounts.release_inodes(&idle);
        has_freed
    }
}
