//! Runs the cuts, purges and prunes of [`cellfs_removal`] in the volume: on the right thread, and
//! together with the journal, the inode table and the caches, which also hold removed content.
//!
//! Invariant: in a prune the journal loses its old entries first, because recovery would store their
//! objects again. Threads: any that may block, and the worker.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_model::lifetime::VersionVector;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::removal::findings::UnlistedVersion;
use cellfs_removal::{
    ContentUsage, CutPlan, HistoryRule, HistoryUsage, LocalHistoryPlan, MirrorPosition, PurgePlan,
    PurgeSelection, RunningPrune, UsedContent, git_blob, logs_of,
};
use cellfs_storage::git::prune;
use cellfs_storage::git::repo::PrunePermit;

use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::committing::room;
use crate::committing::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::inodes::inode::InodeContent;
use crate::inodes::inode_table::InodeTable;
use crate::large::evict::KnownFilesFn;
use crate::{Volume, VolumeResult};

impl Volume {
    /// Finds the cut that `rule` asks for at `now_ms`, and that passes none of `mirrors`. The point
    /// lies within each of `limits`: the expired commits of other members.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn plan_cut(
        &self,
        rule: &HistoryRule,
        now_ms: u64,
        mirrors: &[MirrorPosition],
        limits: &[VersionVector],
    ) -> VolumeResult<CutPlan> {
        // Only on the worker do the view and the removals belong together.
        let (view, removals) = self
            .work
            .run(|worker| (worker.volume.view(), worker.volume.remover.removals()))?;
        self.remover
            .plan_cut(view, removals?, rule, now_ms, mirrors, limits)
    }

    /// Measures what the repository keeps under a plan.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn measure_history(&self, plan: &CutPlan) -> VolumeResult<HistoryUsage> {
        let kept = self.remover.complete_plan(plan)?;
        self.flush_held()?;
        self.remover.measure(plan, kept)
    }

    /// Commits a plan. Returns `false` if the plan removes nothing or is outdated.
    ///
    /// # Errors
    /// Fails on an object store or journal error, without any effect.
    pub fn commit_cut(&self, plan: &CutPlan) -> VolumeResult<bool> {
        let kept = self.remover.complete_plan(plan)?;
        let planned = plan.removals.clone();
        if kept.cut.absent.is_empty() || kept.cut.points.is_empty() {
            return Ok(false);
        }
        self.store.require_backup_of_view()?;
        self.work
            .run(move |worker| worker.volume.remover.commit_cut(worker, &planned, kept))?
    }

    /// Commits the writes to the selected path, and lists what a purge would remove.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn plan_purge(&self, selection: &PurgeSelection) -> VolumeResult<PurgePlan> {
        let (PurgeSelection::Versions(path, _) | PurgeSelection::Version(path, ..)) = selection;
        self.flush_for_purge([vec![path.clone()], logs_of(path)].concat())?;
        self.remover.plan_purge(selection)
    }

    /// Commits a plan. Returns `false` if the selection has other content by now.
    ///
    /// # Errors
    /// Fails on an object store or journal error, without any effect.
    pub fn commit_purge(&self, selection: PurgeSelection, plan: PurgePlan) -> VolumeResult<bool> {
        self.store.require_backup_of_view()?;
        let commit = move |worker: &mut VolumeWorker<'_>| {
            let remover = &worker.volume.remover;
            remover.commit_purge(worker, &selection, &plan)
        };
        // Nodes apply a purge as it arrives, so it cannot wait for the voters.
        let done = self.ordered.commit_with(BTreeSet::new(), commit).map_err(|error| match error {
            VolumeError::NeedsLeases(_) => VolumeError::BreaksOrder(
                "the purge would remove a current file of an ordered directory; delete or replace that file first".to_owned(),
            ),
            other => other,
        });
        self.mounts.wait_until_applied();
        done
    }

    /// Commits findings about versions which stay after a purge, such as that a user has accepted them.
    ///
    /// # Errors
    /// Fails on an object store or journal error, without any effect.
    pub fn commit_findings(&self, versions: BTreeSet<UnlistedVersion>) -> VolumeResult<()> {
        self.work
            .run(|worker| worker.volume.remover.commit_findings(worker, versions))?
    }

    /// Commits that this node has brought the volume back from a backup. No later purge or cut of the former cell is
    /// admitted from then on.
    ///
    /// # Errors
    /// Fails on an object store or journal error, without any effect.
    pub fn commit_rescue(&self) -> VolumeResult<()> {
        self.work
            .run(|worker| worker.volume.remover.commit_rescue(worker))?
    }

    /// Returns whether the repository has objects that a cut or purge removes.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn needs_prune(&self) -> VolumeResult<bool> {
        self.remover.needs_prune(|| self.used_contents())
    }

    /// Prunes for `removals`, which the view had, and keeps the commits of `spared`. `known` lists
    /// the manifests of all stored large files. Returns `false` if the view has other removals by
    /// now, or waits for a commit that applies a purge.
    ///
    /// # Errors
    /// Fails on an I/O or git error, or with [`VolumeError::Busy`] or [`VolumeError::PruneLacksRoom`]. Nothing needed is lost.
    pub fn prune(
        &self,
        removals: Arc<HistoryRemovals>,
        known: KnownFilesFn,
        spared: &LocalHistoryPlan,
    ) -> VolumeResult<bool> {
        let _no_repack = prune::lock(&self.repo);
        self.remover.forget_awaited_room();
        let expected = removals.clone();
        let begin = self
            .work
            .run(move |worker| worker.begin_prune_phase(&expected))??;
        let Some((view, journal_start)) = begin else {
            return Ok(false);
        };
        let large = [known(), self.large.retained_files()].concat();
        let mut prune = self.remover.begin_prune(&view, removals, &large, spared)?;
        self.flush_held()?;
        let permit = prune.pack(|missing| room::release_reserve_for(self, missing))?;
        // The journal keeps its old segments while they have the writes of a new file that waits.
        match self.commit(CommitPurpose::Purge, DemandScope::Everything) {
            // A file without room for its commit may need the room that this prune frees.
            Ok(()) | Err(VolumeError::Uncommitted(_)) => {}
            Err(error) => return Err(error),
        }
        self.work
            .run(move |worker| worker.finish_prune(prune, journal_start, &known, &permit))?
    }

    /// Lists the content that the inode table may still read. A later commit can need that of open files.
    ///
    /// Other content must not be listed: after a cut no purge can name it, so it would outlast a purge of its path.
    fn used_contents(&self) -> Vec<UsedContent> {
        let table = self.lock();
        let mut used = Vec::new();
        for inode in table.inodes.values() {
            let is_needed = inode.opens > 0 || table.is_dirty(inode.ino);
            let usage = match inode.link_count {
                _ if is_needed => ContentUsage::Needed,
                0 => continue,
                _ => ContentUsage::Shown,
            };
            used.push(UsedContent {
                kind: inode.shown.kind,
                blob: inode.shown.blob,
                usage,
            });
            if let InodeContent::Blob { id, chunked, .. } = inode.data {
                let kind = if chunked {
                    FileKind::Large
                } else {
                    FileKind::File
                };
                used.push(UsedContent {
                    kind,
                    blob: id,
                    usage,
                });
            }
        }

        // A save can continue the file that has just left a name.
        let of_mounts = table.vacated.notes().map(|name| &name.file);
        let of_clients = table.vacated_paths.notes().map(|path| &path.file);
        used.extend(of_mounts.chain(of_clients).map(|file| UsedContent {
            kind: file.shown.kind,
            blob: file.shown.blob,
            usage: ContentUsage::Recent,
        }));
        let held = table.holds.contents(|_| true).into_iter();
        used.extend(held.map(|(kind, blob)| UsedContent {
            kind,
            blob,
            usage: ContentUsage::Recent,
        }));
        let pending = table
            .uncommitted
            .changes()
            .iter()
            .map(|pending| &pending.change);
        used.extend(pending.filter_map(|change| {
            Some(UsedContent {
                kind: change.kind()?,
                blob: change.blob()?,
                usage: ContentUsage::Needed,
            })
        }));
        used
    }

    /// Detaches closed files from their overlay files, if their content is purged, or if they have lost both their last
    /// name and their blob.
    fn release_pruned_overlays(
        &self,
        purged: &HashSet<Oid>,
        prune: &RunningPrune,
    ) -> VolumeResult<()> {
        let mut table = self.lock();
        let InodeTable {
            inodes,
            uncommitted,
            ..
        } = &mut *table;
        for inode in inodes.values_mut() {
            let is_closed =
                inode.opens == 0 && !uncommitted.is_dirty(inode.ino) && inode.passthrough.is_none();
            let kind = inode.shown.kind;
            let id = inode.shown.blob;
            let is_cut_off = inode.link_count == 0
                && kind != FileKind::Large
                && !id.is_null()
                && !prune.keeps(&id);
            if is_closed
                && inode.data.is_in_overlay()
                && (is_cut_off || purged.contains(&git_blob(&*self.repo, kind, id)?))
            {
                inode.data = InodeContent::stored(kind, id, inode.data.len());
            }
        }
        Ok(())
    }

    /// Fails if a version was purged, or is a large file that has expired and is not completely on this node.
    ///
    /// # Errors
    /// Fails with [`VolumeError::Purged`] or [`VolumeError::Expired`], or on a store error.
    pub fn check_readable(&self, kind: FileKind, blob: Oid) -> VolumeResult<()> {
        self.remover.check_not_purged(kind, blob)?;
        let has_expired = kind == FileKind::Large && self.large.has_expired(&blob);
        if has_expired && !self.large.missing_chunks(&blob, 1)?.is_empty() {
            Err(VolumeError::Expired)
        } else {
            Ok(())
        }
    }
}

impl VolumeWorker<'_> {
    /// Commits what may be published, and starts a new journal segment. Returns the view and the segment's
    /// first entry, or `None` if the view is not ready for a prune for `removals`.
    fn begin_prune_phase(
        &mut self,
        removals: &HistoryRemovals,
    ) -> VolumeResult<Option<(View, u64)>> {
        self.commit_all()?;
        self.flush_held()?;
        let volume = self.volume;
        let view = self.volume.view();
        if volume.is_waiting_for_space() || !volume.remover.may_prune(&view, removals)? {
            return Ok(None);
        }
        let start = self.rotate_journal(&view)?;
        Ok(Some((view, start)))
    }

    /// `journal_start` is the first journal entry that is younger than the prune.
    fn finish_prune(
        &mut self,
        mut prune: RunningPrune,
        journal_start: u64,
        known: &KnownFilesFn,
        permit: &PrunePermit,
    ) -> VolumeResult<bool> {
        let Some((view, _)) = self.begin_prune_phase(&prune.removals)? else {
            return Ok(false);
        };
        let volume = self.volume;
        let large = [known(), volume.large.retained_files()].concat();
        let tips = prune.mark_rest(&view, &large)?;
        prune.mark_proposals(&view, &volume.ordered.proposed_heads())?;
        prune.mark_used(&view, &volume.used_contents())?;
        // A file that cannot be committed keeps the old segments.
        if volume.journal.first() < journal_start {
            self.strip_journal_before(journal_start, |id| prune.keeps(id))?;
        }
        self.flush_held()?;
        prune.pack_rest()?;
        volume
            .ref_files
            .settle(&view, &tips, |id| prune.keeps_whole(id))?;
        // A failed deletion may have removed some objects, so the caches go in any case.
        let deleted = prune.delete(permit);
        volume.large.forget_reported_view(|id| prune.keeps(id));
        volume.pushes.forget_pruned(&prune.removals)?;
        deleted?;

        // No later purge can name a version that a cut has removed, so its copies must go now.
        let mut erased = prune.erased_blobs();
        volume.release_pruned_overlays(&erased, &prune)?;
        let cached = volume.blobs.list_cache_files();
        erased.extend(cached.iter().filter(|id| !prune.keeps(id)));
        volume.contents.sweep_overlays();
        volume.blobs.drop_cached_blobs(&erased)?;
        prune.finish().map(|()| true)
    }
}
