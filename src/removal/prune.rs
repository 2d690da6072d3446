//! Removes from this node's disk what the view's cuts and purges allow to go.
//!
//! The first phase marks and packs the history while the node keeps working. The second phase runs
//! on the worker while no lease exists, so that the view and the inode table name every needed
//! object. It marks what is new, and deletes the rest.
//!
//! `src/volume/removal/pruning.rs` runs the phases. Threads: any that may block, and the worker.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::disk_reserve::FLOOR_BYTES;
use cellfs_base::disk_space;
use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_commits::error::VolumeError;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::commit;
use cellfs_model::record::local_history::LocalHistory;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::state::{MULTI_VERSION, read_list};
use cellfs_storage::git::gc;
use cellfs_storage::git::objects::ObjectStore;
use cellfs_storage::git::prune::{KeptPacks, ObjectList};
use cellfs_storage::git::repo::PrunePermit;

use super::kept::contents_of;
use super::live::{LiveObjects, PurgedBlobs};
use super::local_history::LocalHistoryPlan;
use super::{HistoryRemover, PRUNED_FILE, write_ids};

/// New fetches and pushes wait this long for the running ones, before the prune steps back.
const LEASE_WAIT: Duration = Duration::from_secs(1);
/// The pause between two such waits, and their number.
const LEASE_PAUSE: Duration = Duration::from_secs(3);
const LEASE_ATTEMPTS: u32 = 15;

/// Content that the inode table names.
#[derive(Debug)]
pub struct UsedContent {
    /// Tells whether `blob` is a manifest head.
    pub kind: FileKind,
    /// The content.
    pub blob: Oid,
    /// Why the table names the content.
    pub usage: ContentUsage,
}

/// Why the inode table names some content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentUsage {
    /// An open file or a waiting change has the content, which must stay even if it was purged.
    Needed,
    /// A closed file shows the content.
    Shown,
    /// A file showed the content a moment ago.
    Recent,
}

/// Versions that a cut has taken from the history, and that the last prune kept for the inode table. No purge can name
/// such a version, although it may be one of the purged path.
#[derive(Debug, Default)]
pub(super) struct LingeringVersions {
    blobs: HashSet<Oid>,
    /// The purges that are not done before the blobs have gone.
    pub(super) purges: BTreeSet<Oid>,
}

/// A prune between its first marks and its end.
pub struct RunningPrune {
    remover: Arc<HistoryRemover>,
    /// The cuts and purges that the prune applies.
    pub removals: Arc<HistoryRemovals>,
    live: LiveObjects,
    packs: KeptPacks,
    local: LocalHistory,
    /// The purged blobs that the history or the view has again.
    rewritten: HashSet<Oid>,
    /// See [`LingeringVersions`].
    lingering_blobs: HashSet<Oid>,
}

cellfs_base::opaque_debug!(RunningPrune);

impl HistoryRemover {
    /// Returns whether the repository has objects that a cut or purge removes.
    pub fn needs_prune(&self, used: impl Fn() -> Vec<UsedContent>) -> VolumeResult<bool> {
        let removals = self.removals()?;
        self.mend_local_history(&removals)?;
        let is_new = {
            let done = lock(&self.progress);
            removals.notes().any(|note| !done.pruned.contains(&note.to))
        };
        if is_new {
            return Ok(true);
        }

        let lingering = lock(&self.progress).lingering.blobs.clone();
        if !lingering.is_empty() {
            let still_used = used().into_iter().map(|content| content.blob).collect();
            if !lingering.is_subset(&still_used) {
                return Ok(true);
            }
        }

        let mut leftovers = self.purged_leftovers(&removals)?;
        if !leftovers.is_empty() {
            // An open file keeps its content through a prune, so a prune would change nothing.
            for content in used() {
                if content.usage == ContentUsage::Needed {
                    leftovers.remove(&content.blob);
                }
            }
        }
        if !leftovers.is_empty() {
            // Usually someone has written the content again, and a repack would remove nothing.
            let live = self.mark_rewritten(&self.store.view(), &removals)?;
            let mut done = lock(&self.progress);
            done.rewritten
                .extend(leftovers.extract_if(|id| live.contains(id)));
        }
        Ok(!leftovers.is_empty())
    }

    /// Marks everything that would keep a purged blob through a prune, apart from open files.
    fn mark_rewritten(&self, view: &View, removals: &HistoryRemovals) -> VolumeResult<LiveObjects> {
        let mut live = LiveObjects::new(self.repo.clone(), removals.objects.clone());
        self.mark_visible(view, &mut live)?;
        self.mark_view(view, &mut live)?;
        Ok(live)
    }

    /// Returns the purged blobs that a prune would remove, or `None` if the view is not ready for a prune.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn find_doomed_blobs(&self) -> VolumeResult<Option<HashSet<Oid>>> {
        let removals = self.removals()?;
        let view = self.store.view();
        if !self.may_prune(&view, &removals)? {
            return Ok(None);
        }
        let live = self.mark_rewritten(&view, &removals)?;
        let purged = removals.objects.blobs.iter().copied();
        Ok(Some(purged.filter(|id| !live.contains(id)).collect()))
    }

    /// Returns whether the last prune has failed for lack of room, and the disk has that room by now.
    #[must_use]
    pub fn has_got_awaited_room(&self) -> bool {
        let awaited = lock(&self.progress).awaited_room;
        awaited.is_some_and(|bytes| disk_space::measure_usable(self.repo.path()) >= bytes)
    }

    /// Forgets that the last prune has lacked room, because another one begins.
    pub fn forget_awaited_room(&self) {
        lock(&self.progress).awaited_room = None;
    }

    /// Fails unless a new pack of `objects` fits. `make_room` is called with the missing bytes before that.
    fn require_room(&self, objects: &ObjectList, make_room: impl Fn(u64)) -> VolumeResult<()> {
        let path = self.repo.path();
        if disk_space::measure_usable(path) > gc::size(path)?.bytes + FLOOR_BYTES {
            return Ok(());
        }

        // The second phase writes a pack and a few small files too.
        let needed = objects.estimate_pack_bytes(&self.repo)? + FLOOR_BYTES / 2;
        let count_missing = || needed.saturating_sub(disk_space::measure_usable(path));
        make_room(count_missing());
        match count_missing() {
            0 => Ok(()),
            missing => {
                lock(&self.progress).awaited_room = Some(needed);
                Err(VolumeError::PruneLacksRoom(missing))
            }
        }
    }

    /// Returns whether `view` has exactly `removals`, and no head still waits for a purge.
    pub fn may_prune(&self, view: &View, removals: &HistoryRemovals) -> VolumeResult<bool> {
        let is_informed = |head: &HeadInfo| head.unseen_purges(removals).next().is_none();
        Ok(self.removals()?.notes().eq(removals.notes()) && view.heads.iter().all(is_informed))
    }

    /// Marks the history of `view`, the manifests `large`, and the commits that `spared` keeps.
    pub fn begin_prune(
        self: &Arc<Self>,
        view: &View,
        removals: Arc<HistoryRemovals>,
        large: &[Oid],
        spared: &LocalHistoryPlan,
    ) -> VolumeResult<RunningPrune> {
        let mut live = LiveObjects::new(self.repo.clone(), removals.objects.clone());
        // After a crash, only the file can lead to commits that the prune has disconnected.
        let mut local = LocalHistory {
            unfinished_purges: self.local_history().unfinished_purges,
            awaits_prune: true,
            ..spared.history.clone()
        };
        if !(local.is_empty() && self.local_history().is_empty()) {
            local.save(self.repo.path())?;
        }
        self.mark_history(view, large, &mut live)?;
        // At this point the marks tell the replicated history from what only this node has.
        local.unfinished_purges = self.find_unfinished_purges(&removals, spared, &live)?;
        local.awaits_prune = false;
        self.mark_local_history(spared, &mut live)?;
        Ok(RunningPrune {
            remover: self.clone(),
            removals,
            live,
            packs: KeptPacks::default(),
            local,
            rewritten: HashSet::new(),
            lingering_blobs: HashSet::new(),
        })
    }

    /// Marks what git clients see. Returns the commits that they see of the heads.
    fn mark_visible(&self, view: &View, live: &mut LiveObjects) -> VolumeResult<Vec<Oid>> {
        let tips = self.export.head_commits(view)?;
        let table = self.store.ref_table(view)?;
        let refs = table.visible.values().map(|entry| entry.to);
        // The export was rewritten without purged content, so what it has now was written again.
        let shown = tips.iter().copied().chain(refs);
        let roots = shown.chain(self.removals()?.spared_blobs());
        live.add(&*self.repo, roots, PurgedBlobs::Keep)?;
        Ok(tips)
    }

    fn mark_history(
        &self,
        view: &View,
        large: &[Oid],
        live: &mut LiveObjects,
    ) -> VolumeResult<Vec<Oid>> {
        let repo = &*self.repo;
        let tips = self.mark_visible(view, live)?;
        for head in view.heads.iter() {
            let values = head.state.ref_values(self.store.source_of(repo))?;
            live.add(repo, values.into_iter().chain([head.id]), PurgedBlobs::Skip)?;
        }
        // Stored chunks are useless without their manifests, even if no commit names those.
        for &head in large {
            live.add_content(repo, FileKind::Large, head, PurgedBlobs::Keep)?;
        }
        Ok(tips)
    }

    /// Marks the merged view, parts of which exist only in memory.
    fn mark_view(&self, view: &View, live: &mut LiveObjects) -> VolumeResult<()> {
        let src = self.store.source(view);
        let state = view.state;
        let roots = [view.tree, state.ids, state.names, state.refs];
        live.add(src.objs, roots, PurgedBlobs::Keep)?;
        live.add(src.objs, view.commit, PurgedBlobs::Skip)?;
        // The inputs of merged text are in no tree.
        for id in read_list(src, &state, MULTI_VERSION)? {
            for (kind, blob) in state.record(src, id)?.iter().flat_map(contents_of) {
                live.add_content(src.objs, kind, blob, PurgedBlobs::Keep)?;
            }
        }
        Ok(())
    }
}

impl RunningPrune {
    /// Returns whether an object stays.
    pub fn keeps(&self, id: &Oid) -> bool {
        self.live.contains(id)
    }

    /// Returns whether a commit stays with all its files. Records keep commits without purged files.
    pub fn keeps_whole(&self, id: &Oid) -> bool {
        self.live.contains_whole(id)
    }

    /// Returns the purged blobs that have no use left in the history.
    pub fn erased_blobs(&self) -> HashSet<Oid> {
        &self.removals.objects.blobs - &self.rewritten
    }

    /// Ends the first phase: packs the marked objects, and waits until no lease exists. `make_room` may free the given
    /// number of bytes.
    pub fn pack(&mut self, make_room: impl Fn(u64)) -> VolumeResult<PrunePermit> {
        let repo = &self.remover.repo;
        let objects = self.packs.keep_whole_packs(repo, &self.live.take_list())?;
        self.remover.require_room(&objects, make_room)?;
        // Clients wait for a purge, but not for a cut.
        let has_time = self.remover.has_applied_purges();
        self.packs.add(repo, &objects, has_time)?;
        let attempt = |n| {
            std::thread::sleep(if n > 0 { LEASE_PAUSE } else { Duration::ZERO });
            repo.permit_prune(LEASE_WAIT)
        };
        let permit = (0..LEASE_ATTEMPTS).find_map(attempt);
        let permit = permit.ok_or(VolumeError::Busy("a fetch, push or upload is running"))?;
        // An interrupted fetch may have purged content, or rely on objects that are about to go.
        if_present(std::fs::remove_dir_all(repo.unfinished_dir()))?;
        Ok(permit)
    }

    /// Marks what is new in `view`. Returns the commits that clients see of the view, the best one first.
    pub fn mark_rest(&mut self, view: &View, large: &[Oid]) -> VolumeResult<Vec<Oid>> {
        let remover = &self.remover;
        let live = &mut self.live;
        let mut tips = remover.mark_history(view, large, live)?;
        remover.mark_view(view, live)?;
        // Open files are marked afterwards: content that only they keep is not written again, and a
        // later prune must remove it.
        let purged = self.removals.objects.blobs.iter().copied();
        self.rewritten = purged.filter(|id| live.contains(id)).collect();

        // A clone may have the merge of the heads, which no head reaches.
        let is_stored = |id: &Oid| remover.repo.has(id).unwrap_or(false);
        let merge = view.commit.filter(|_| view.heads.len() > 1);
        if let Some(merge) = merge.filter(is_stored) {
            tips.insert(0, remover.export.commit(merge)?);
            live.add(&*remover.repo, tips.first().copied(), PurgedBlobs::Keep)?;
        }
        Ok(tips)
    }

    /// Marks commits that wait for the voters, and that no head reaches yet.
    pub fn mark_proposals(&mut self, view: &View, heads: &[Oid]) -> VolumeResult<()> {
        let repo = &*self.remover.repo;
        for id in heads {
            // A node's last proposal stays listed after the view has got it, and would keep what a cut has removed.
            if let Ok(head) = commit::decode(repo, id)
                && !view.contains(&[head.head.stamp.dot()])
            {
                let values = head.state.ref_values(self.remover.store.source_of(repo))?;
                self.live
                    .add(repo, values.into_iter().chain([*id]), PurgedBlobs::Skip)?;
            }
        }
        Ok(())
    }

    /// Marks what the inode table uses. This comes after all other marks.
    pub fn mark_used(&mut self, view: &View, used: &[UsedContent]) -> VolumeResult<()> {
        for UsedContent { kind, blob, usage } in used {
            let is_unnamed = *usage != ContentUsage::Shown
                && kind.has_bytes()
                && !blob.is_empty_blob()
                && !self.live.contains(blob)
                && !self.removals.objects.blobs.contains(blob);
            if is_unnamed && !self.removals.cuts.is_empty() && self.remover.repo.has(blob)? {
                self.lingering_blobs.insert(*blob);
            }
        }
        for UsedContent { kind, blob, usage } in used {
            let purged = match usage {
                ContentUsage::Needed => PurgedBlobs::Keep,
                ContentUsage::Shown | ContentUsage::Recent => PurgedBlobs::Skip,
            };
            self.live.add_content(&*view.stage, *kind, *blob, purged)?;
        }
        Ok(())
    }

    /// Returns the lingering versions after this prune, and the purges that wait for them.
    fn find_lingering(&self) -> LingeringVersions {
        let done = lock(&self.remover.progress);
        let has_new_blobs = !self.lingering_blobs.is_empty();
        let has_old_blobs = !self.lingering_blobs.is_disjoint(&done.lingering.blobs);
        let waits = |note: &Oid| {
            (has_new_blobs && !done.pruned.contains(note))
                || (has_old_blobs && done.lingering.purges.contains(note))
        };
        let notes = self.removals.purges.iter().map(|(note, _)| note.to);
        let purges = notes.filter(waits).collect();
        let blobs = self.lingering_blobs.clone();
        LingeringVersions { blobs, purges }
    }

    /// Packs what the second phase has marked.
    pub fn pack_rest(&mut self) -> VolumeResult<()> {
        let repo = &self.remover.repo;
        let in_background = false;
        self.packs
            .add(repo, &self.live.take_list(), in_background)?;
        if !self.removals.purges.is_empty() {
            repo.excuse_purged_blobs()?;
        }
        Ok(())
    }

    /// Deletes every unmarked object. Even after an error, some objects may be gone.
    pub fn delete(&mut self, permit: &PrunePermit) -> std::io::Result<()> {
        let remover = &self.remover;
        let packs = std::mem::take(&mut self.packs);
        let delete = || packs.remove_others(&remover.repo, self.live.shallow_commits(), permit);
        let deleted = remover.export.while_pruning(delete);
        remover.store.forget_commit_graph();
        deleted
    }

    /// Records the prune as done. This comes last, so that a crash repeats the prune.
    pub fn finish(self) -> VolumeResult<()> {
        self.local.save(self.remover.repo.path())?;
        let pruned: BTreeSet<Oid> = self.removals.notes().map(|note| note.to).collect();
        let lingering = self.find_lingering();
        // Only memory knows the lingering versions, so after a restart their cuts and purges need another prune.
        let mut finished = &pruned - &lingering.purges;
        if !lingering.blobs.is_empty() {
            finished.retain(|id| self.removals.cuts.iter().all(|(note, _)| note.to != *id));
        }
        write_ids(&self.remover.store.dir.join(PRUNED_FILE), &finished)?;
        let mut done = lock(&self.remover.progress);
        done.pruned = pruned;
        done.lingering = lingering;
        done.rewritten = self.rewritten;
        drop(done);
        self.remover.prune_ended.notify_waiters();
        Ok(())
    }
}
