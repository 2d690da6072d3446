//! Removes from this node's disk what the view's cuts and purges allow to go.
//!
//! The first phase marks and packs the history while the node keeps working. The second phase runs
//! on the worker while no lease exists, so that the view and the inode table name every needed
//! object. It marks what is new, and deletes the rest.
//!
//! Invariant: the journal loses its old entries first, because recovery would store their objects
//! again. Threads: any that may block, and the worker.

use std::collections::HashSet;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use super::adopt::knows;
use super::kept::contents_of;
use super::live::{LiveObjects, PurgedBlobs};
use super::local_history::LocalHistoryPlan;
use super::{PRUNED_FILE, git_blob, write_ids};
use crate::base::id::Oid;
use crate::base::sync::lock;
use crate::model::record::change::RecordChange;
use crate::model::record::gaps::HistoryGaps;
use crate::model::record::local_history::LocalHistory;
use crate::model::record::model::FileKind;
use crate::model::record::state::{MULTI_VERSION, read_list};
use crate::storage::git::objects::ObjectStore;
use crate::storage::git::prune;
use crate::storage::git::prune::KeptPacks;
use crate::storage::git::repo::RemovalPermit;
use crate::volume::error::VolumeError;
use crate::volume::evict::KnownFilesFn;
use crate::volume::inode::InodeContent;
use crate::volume::view::View;
use crate::volume::worker::VolumeWorker;
use crate::volume::{Volume, VolumeResult};

/// New fetches and pushes wait this long for the running ones, before the prune steps back.
const LEASE_WAIT: Duration = Duration::from_secs(1);
/// The pause between two such waits, and their number.
const LEASE_PAUSE: Duration = Duration::from_secs(3);
const LEASE_ATTEMPTS: u32 = 15;

/// The results of the first phase.
struct PreparedPrune {
    gaps: Arc<HistoryGaps>,
    live: LiveObjects,
    packs: KeptPacks,
    local: LocalHistory,
    /// The first journal entry that is younger than the prune.
    journal_start: u64,
}

impl Volume {
    /// Returns whether the repository has objects that a cut or purge removes.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn needs_prune(&self) -> VolumeResult<bool> {
        let gaps = self.gaps()?;
        let is_new = {
            let done = lock(&self.gap_state.progress);
            gaps.removals().any(|note| !done.pruned.contains(&note.to))
        };
        if is_new {
            return Ok(true);
        }
        let mut leftovers = self.purged_leftovers(&gaps)?;
        if !leftovers.is_empty() {
            self.used_contents()
                .iter()
                .filter(|it| it.1 == PurgedBlobs::Keep)
                .for_each(|it| _ = leftovers.remove(&it.0.1));
        }
        if !leftovers.is_empty() {
            // Usually someone has written the content again, and a repack would remove nothing.
            let (view, mut live) = (
                self.view(),
                LiveObjects::new(self.repo.clone(), gaps.objects.clone()),
            );
            self.mark_visible(&view, &mut live)?;
            self.mark_view(&view, &mut live)?;
            let mut done = lock(&self.gap_state.progress);
            done.rewritten
                .extend(leftovers.extract_if(|id| live.contains(id)));
        }
        Ok(!leftovers.is_empty())
    }

    /// Prunes for `gaps`, which the view had. `known` lists the manifests of all stored large
    /// files. Returns `false` if the view has other gaps by now, or waits for a commit that
    /// applies a purge.
    ///
    /// # Errors
    /// Fails on an I/O or git error, or with [`VolumeError::Busy`]. Nothing needed is lost.
    pub fn prune(&self, gaps: Arc<HistoryGaps>, known: KnownFilesFn) -> VolumeResult<bool> {
        self.prune_sparing(gaps, known, &LocalHistoryPlan::default())
    }

    /// Like [`Self::prune`], but keeps the commits of a plan that was made for `gaps`.
    ///
    /// # Errors
    /// See [`Self::prune`].
    pub fn prune_sparing(
        &self,
        gaps: Arc<HistoryGaps>,
        known: KnownFilesFn,
        spared: &LocalHistoryPlan,
    ) -> VolumeResult<bool> {
        let _no_repack = prune::lock(&self.repo);
        let expected = gaps.clone();
        let begin = self.run_on_worker(move |worker| worker.begin_prune_phase(&expected))??;
        let Some((view, journal_start)) = begin else {
            return Ok(false);
        };
        let mut live = LiveObjects::new(self.repo.clone(), gaps.objects.clone());
        // After a crash, only the file can lead to commits that the prune has disconnected.
        let mut local = LocalHistory {
            unfinished_purges: self.local_history().unfinished_purges,
            awaits_prune: true,
            ..spared.history.clone()
        };
        if !(local.is_empty() && self.local_history().is_empty()) {
            local.save(self.repo.path())?;
        }
        self.mark_history(&view, &known, &mut live)?;
        local.unfinished_purges = self.find_unfinished_purges(&gaps, spared, &live)?;
        local.awaits_prune = false;
        self.mark_local_history(spared, &mut live)?;
        self.flush_held()?;
        let mut packs = KeptPacks::default();
        // Clients wait for a purge, but not for a cut.
        packs.add(&self.repo, &live.take_list(), self.has_applied_purges())?;
        let attempt = |n| {
            std::thread::sleep(if n > 0 { LEASE_PAUSE } else { Duration::ZERO });
            self.repo.permit_removal(LEASE_WAIT)
        };
        let permit = (0..LEASE_ATTEMPTS).find_map(attempt);
        let permit = permit.ok_or(VolumeError::Busy("a fetch, push or upload is running"))?;
        // An interrupted fetch may have purged content, or rely on objects that are about to go.
        match std::fs::remove_dir_all(self.repo.unfinished_dir()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let prepared = PreparedPrune {
            gaps,
            live,
            packs,
            local,
            journal_start,
        };
        self.run_on_worker(move |worker| worker.finish_prune(prepared, &known, &permit))?
    }

    /// Marks what git clients see. Returns the commits that they see of the heads.
    fn mark_visible(&self, view: &View, live: &mut LiveObjects) -> VolumeResult<Vec<Oid>> {
        let contents = view.heads.iter().filter_map(|head| head.content);
        let tips = contents
            .map(|id| self.exported_in(&view.heads, id))
            .collect::<VolumeResult<Vec<_>>>()?;
        let table = self.ref_table(view)?;
        let refs = table.visible.values().map(|entry| entry.to);
        live.add(
            &*self.repo,
            tips.iter().copied().chain(refs),
            PurgedBlobs::Keep,
        )?;
        live.add(&*self.repo, self.gaps()?.spared_blobs(), PurgedBlobs::Keep)?;
        Ok(tips)
    }

    fn mark_history(
        &self,
        view: &View,
        known: &KnownFilesFn,
        live: &mut LiveObjects,
    ) -> VolumeResult<Vec<Oid>> {
        let (repo, tips) = (&*self.repo, self.mark_visible(view, live)?);
        for head in view.heads.iter() {
            let values = head.state.ref_values(self.source_of(repo))?;
            live.add(repo, values.into_iter().chain([head.id]), PurgedBlobs::Skip)?;
        }
        for head in [known(), self.retained_files()].concat() {
            live.add_content(repo, (FileKind::Large, head), PurgedBlobs::Keep)?;
        }
        Ok(tips)
    }

    /// Marks the merged view, parts of which exist only in memory.
    fn mark_view(&self, view: &View, live: &mut LiveObjects) -> VolumeResult<()> {
        let (src, state) = (self.source(view), view.state);
        live.add(
            src.objs,
            [view.tree, state.ids, state.names, state.refs],
            PurgedBlobs::Keep,
        )?;
        live.add(src.objs, view.commit, PurgedBlobs::Skip)?;
        for id in read_list(src, &state, MULTI_VERSION)? {
            for content in state.record(src, id)?.iter().flat_map(contents_of) {
                live.add_content(src.objs, content, PurgedBlobs::Keep)?;
            }
        }
        Ok(())
    }

    /// Lists the content that the inode table names. A later commit can need that of open files.
    fn used_contents(&self) -> Vec<((FileKind, Oid), PurgedBlobs)> {
        let (table, mut used) = (self.lock(), Vec::new());
        for inode in table.inodes.values() {
            let is_used = inode.opens > 0 || inode.dirty.is_some();
            let purged = if is_used {
                PurgedBlobs::Keep
            } else {
                PurgedBlobs::Skip
            };
            used.push(((inode.shown.kind, inode.shown.blob), purged));
            if let InodeContent::Blob { id, chunked, .. } = inode.data {
                used.push((
                    (
                        if chunked {
                            FileKind::Large
                        } else {
                            FileKind::File
                        },
                        id,
                    ),
                    purged,
                ));
            }
        }
        let vacated = table
            .vacated
            .iter()
            .map(|(_, it)| (it.shown.kind, it.shown.blob));
        used.extend(vacated.map(|content| (content, PurgedBlobs::Skip)));
        let content =
            |change: &RecordChange| Some(((change.kind()?, change.blob()?), PurgedBlobs::Keep));
        used.extend(table.pending.iter().filter_map(|it| content(&it.change)));
        used
    }

    /// Detaches closed files with purged content from their overlay files.
    fn release_purged_overlays(&self, purged: &HashSet<Oid>) -> VolumeResult<()> {
        let mut table = self.lock();
        for inode in table.inodes.values_mut() {
            let is_closed =
                inode.opens == 0 && inode.dirty.is_none() && inode.passthrough.is_none();
            let (kind, id) = (inode.shown.kind, inode.shown.blob);
            if is_closed
                && inode.data.is_in_overlay()
                && purged.contains(&git_blob(&*self.repo, kind, id)?)
            {
                inode.data = InodeContent::Blob {
                    id,
                    len: inode.data.len(),
                    chunked: kind == FileKind::Large,
                };
            }
        }
        Ok(())
    }

    /// Makes sure that no ref file names a commit that is about to go or has lost content.
    fn settle_ref_files(&self, view: &View, tips: &[Oid], live: &LiveObjects) -> VolumeResult<()> {
        self.rewrite_ref_files(view)?;
        let (table, graph) = (self.ref_table(view)?, self.graph(&*self.repo));
        if let Some(shown) = self.repo.get_ref(&table.default)
            && !(live.contains(&shown) && graph.range(&[shown], tips)?.is_empty())
        {
            self.repo.set_ref(&table.default, tips.first())?;
        }
        // Ref files are otherwise never synced.
        Ok(rustix::fs::syncfs(File::open(self.repo.path())?).map_err(std::io::Error::from)?)
    }
}

impl VolumeWorker<'_> {
    /// Commits everything and starts a new journal segment. Returns the view and the segment's
    /// first entry, or `None` if the view is not ready for a prune for `gaps`.
    fn begin_prune_phase(&mut self, gaps: &HistoryGaps) -> VolumeResult<Option<(View, u64)>> {
        self.commit(true)?;
        self.flush_held()?;
        let (volume, view) = (self.volume, self.volume.view());
        let is_informed = |note: &crate::model::record::refs::RefValue| {
            view.heads.iter().all(|head| knows(head, note.stamp.dot()))
        };
        if volume.is_waiting_for_space()
            || !volume.gaps()?.removals().eq(gaps.removals())
            || !gaps.purges.iter().all(|it| is_informed(&it.0))
        {
            return Ok(None);
        }
        let start = volume.rotate_journal(&view)?;
        Ok(Some((view, start)))
    }

    fn finish_prune(
        &mut self,
        prepared: PreparedPrune,
        known: &KnownFilesFn,
        permit: &RemovalPermit,
    ) -> VolumeResult<bool> {
        let PreparedPrune {
            gaps,
            mut live,
            mut packs,
            local,
            journal_start,
        } = prepared;
        let Some((view, _)) = self.begin_prune_phase(&gaps)? else {
            return Ok(false);
        };
        let volume = self.volume;
        if volume.journal.first() < journal_start {
            return Err(VolumeError::Busy(
                "the journal has writes that are not committed yet",
            ));
        }
        let mut tips = volume.mark_history(&view, known, &mut live)?;
        volume.mark_view(&view, &mut live)?;
        let rewritten: HashSet<Oid> = gaps
            .objects
            .blobs
            .iter()
            .filter(|id| live.contains(id))
            .copied()
            .collect();
        for (content, purged) in volume.used_contents() {
            live.add_content(&*view.stage, content, purged)?;
        }
        if let Some(merge) = view
            .commit
            .filter(|id| view.heads.len() > 1 && volume.repo.has(id).unwrap_or(false))
        {
            tips.insert(0, volume.exported(merge)?);
            live.add(&*volume.repo, tips.first().copied(), PurgedBlobs::Keep)?;
        }
        self.flush_held()?;
        packs.add(&volume.repo, &live.take_list(), false)?;
        if !gaps.purges.is_empty() {
            volume.repo.excuse_purged_blobs()?;
        }
        volume.settle_ref_files(&view, &tips, &live)?;
        let removed = volume.remove_with_exports(|| {
            packs.remove_others(&volume.repo, live.shallow_commits(), permit)
        });
        volume.forget_commit_graph();
        volume.forget_reported_view(|id| live.contains(id));
        self.pushes.forget_removed(volume, &gaps)?;
        removed?;

        let erased = &gaps.objects.blobs - &rewritten;
        volume.release_purged_overlays(&erased)?;
        volume.sweep_overlays();
        volume.drop_cached_blobs(&erased)?;
        local.save(volume.repo.path())?;
        let pruned = gaps.removals().map(|note| note.to).collect();
        write_ids(&volume.dir.join(PRUNED_FILE), &pruned)?;
        let mut done = lock(&volume.gap_state.progress);
        (done.pruned, done.rewritten) = (pruned, rewritten);
        Ok(true)
    }
}
