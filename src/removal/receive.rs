//! Checks what peers and git clients send against the removals of the history.
//!
//! Invariant: purged content does not come back through a node or a clone that predates the purge.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_commits::derive;
use cellfs_commits::error::VolumeError;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::merge::ref_table::RefTable;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::commit::has_seen;
use cellfs_model::record::commit_graph::GraphCache;
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::ref_markers::CUT;
use cellfs_model::record::removal::{AbsentParent, HistoryCut, HistoryRemovals};
use cellfs_model::record::{RecordStore, git_commit};
use cellfs_storage::git::closure::peeled_commit;
use cellfs_storage::git::objects::{ObjectError, ObjectStore, RemovedObjects};
use cellfs_storage::git::repack::find_in_packs;

use super::adopt::{add_note, heads_to_adopt};
use super::purge::places::{compare_trees, is_within};
use super::{HistoryRemover, git_blob};

/// The removals that apply to received heads.
#[derive(Debug, Default)]
pub struct ReceivedRemovals {
    /// The objects that may be missing.
    pub objects: Arc<RemovedObjects>,
    /// A head builds on a commit before the cut. If its closure is incomplete, the sender is about to
    /// make a commit that accounts for the cut.
    pub predates_cut: bool,
}

impl HistoryRemover {
    /// Examines heads that `objs` has in quarantine.
    ///
    /// # Errors
    /// Fails with [`VolumeError::PredatesPurge`] if the sender has yet to apply a purge, or if a
    /// head lacks purged content that its author has written again, or would undo a rescue.
    pub fn screen_heads(
        &self,
        objs: &dyn ObjectStore,
        ids: &[Oid],
    ) -> VolumeResult<ReceivedRemovals> {
        let view = self.store.view();
        let own = self.removals()?;
        let mut heads = derive::frontier_of(derive::read_heads(self.store.source_of(objs), ids)?);
        heads.retain(|head| !view.contains(&[head.stamp.dot()]));
        let mut received = ReceivedRemovals {
            objects: own.objects.clone(),
            predates_cut: false,
        };
        for head in &heads {
            let theirs = if head.state.refs == view.state.refs {
                own.clone()
            } else {
                Arc::new(HistoryRemovals::read(objs, [head.state.refs])?)
            };
            self.screen_rescue(objs, &view, head, &theirs)?;
            // If each side lacks a note of the other, one of them has to go first.
            if theirs
                .notes()
                .all(|note| view.contains(&[note.stamp.dot()]))
            {
                // The head may have purged content in new commits. Its author gets the purge from
                // this node, applies it, and offers the result.
                if head.unseen_purges(&own).next().is_some() {
                    return Err(VolumeError::PredatesPurge);
                }
                if own.notes().any(|note| !head.has_seen(note.stamp.dot())) {
                    let all = view.heads.iter().chain([head]).map(|head| head.state.refs);
                    let all = HistoryRemovals::read(objs, all)?;
                    let late = heads_to_adopt(objs, std::slice::from_ref(head), &all);
                    // A commit that cannot be read is one that the cut has removed.
                    received.predates_cut |= !late.is_ok_and(|late| late.is_empty());
                }
            }
            // The sender may have pruned already, so the sender's notes excuse objects too.
            if !theirs.is_empty() && !Arc::ptr_eq(&theirs, &own) {
                let all = Arc::make_mut(&mut received.objects);
                all.edges.extend(&theirs.objects.edges);
                all.blobs.extend(&theirs.objects.blobs);
            }
            if !theirs.purges.is_empty() {
                // The sender assumes that this node has the content of purges that the head lacks.

                let mut purged = theirs.objects.blobs.clone();
                purged.extend(head.unseen_purges(&own).flat_map(|purge| &purge.blobs));
                self.check_new_versions(objs, &view, head, &purged)?;
            }
        }
        Ok(received)
    }

    /// Fails if heads bring a cut or a purge that must wait for a backup. An export withholds purged content, so a
    /// backup after their admission would be too late.
    pub fn require_backup_before(&self, ids: &[Oid]) -> VolumeResult<()> {
        if !self.store.waits_for_backups() {
            return Ok(());
        }
        let view = self.store.view();
        let mut heads = derive::read_heads(self.store.source(&view), ids)?;
        heads.retain(|head| {
            head.state.refs != view.state.refs && !view.contains(&[head.stamp.dot()])
        });
        let theirs = HistoryRemovals::read(&*view.stage, heads.iter().map(|head| head.state.refs))?;
        // A modified program can give a note any stamp, so the notes themselves are compared.
        let own = self.removals()?;
        let is_new = |note| !own.notes().any(|known| known == note);
        if !view.heads.is_empty() && theirs.notes().any(is_new) {
            self.store.require_backup_of_view()?;
        }
        Ok(())
    }

    /// Fails if a version that is new in `head` has purged content that did not arrive.
    fn check_new_versions(
        &self,
        objs: &dyn ObjectStore,
        view: &View,
        head: &HeadInfo,
        purged: &HashSet<Oid>,
    ) -> VolumeResult<()> {
        let src = RecordStore::new(objs, &self.store.cache);
        let seen = view.seen();
        let mut check = |record: &Record| {
            let versions = record.content.iter();
            for version in versions.filter(|version| !has_seen(&seen, version.stamp.dot())) {
                let id = git_blob(objs, version.kind, version.blob)?;
                if purged.contains(&id) && !objs.has(&id)? {
                    return Err(ObjectError::Missing(id).into());
                }
            }
            Ok(())
        };
        match view.heads.first() {
            Some(own) => src.visit_changed([own.state.ids, head.state.ids], |_, _, record| {
                record.map_or(Ok(()), &mut check)
            })?,
            None => head.state.records(src)?.iter().try_for_each(check)?,
        }
        Ok(())
    }

    /// Returns the commits of `want` that the node can send. A former head that predates a cut or
    /// purge can lack objects, so the peer has to ask for a later head.
    #[must_use]
    pub fn servable_heads(&self, want: &[Oid]) -> Vec<Oid> {
        let view = self.store.view();
        let removals = self.removals().unwrap_or_default();
        let is_informed =
            |head: HeadInfo| removals.notes().all(|note| head.has_seen(note.stamp.dot()));
        let is_whole = |id: Oid| {
            removals.is_empty()
                || view.heads.iter().any(|head| head.id == id)
                || derive::read_head(self.store.source(&view), id).is_ok_and(is_informed)
        };
        let stored = want.iter().filter(|id| self.repo.has(id).unwrap_or(false));
        stored.copied().filter(|id| is_whole(*id)).collect()
    }

    /// Returns a purged blob that the quarantine of a push would bring back.
    ///
    /// # Errors
    /// Fails if the quarantine cannot be read.
    pub fn find_purged_in(&self, quarantine: &Path) -> VolumeResult<Option<Oid>> {
        let removals = self.removals()?;
        let found = find_in_packs(&quarantine.join("pack"), &removals.objects.blobs)?;
        let is_purged = |id: &Oid| self.check_not_purged(FileKind::File, *id).is_err();
        Ok(found.into_iter().find(is_purged))
    }

    /// Returns a purged blob that the commits up to `tip` would bring back into a branch or tag.
    /// Unlike [`Self::find_purged_in`], this also finds commits that the repository has already.
    pub fn find_purged_below(
        &self,
        view: &View,
        table: &RefTable,
        tip: Oid,
    ) -> VolumeResult<Option<Oid>> {
        let objs = &*view.stage;
        let removals = self.removals()?;
        if removals.purges.is_empty() {
            return Ok(None);
        }

        let Some(tip) = peeled_commit(objs, tip)? else {
            return Ok(None);
        };
        let mut shown = self.export.head_commits(view)?;
        for entry in table.visible.values() {
            shown.extend(peeled_commit(objs, entry.to)?);
        }

        // Content that stays for the sake of another path must not return to the purged path.
        let mut closed = Vec::new();
        for kept in removals.kept_versions().map(|noted| noted.version) {
            for (_, order) in removals
                .purges
                .iter()
                .filter(|(note, _)| note.to == kept.purge)
            {
                closed.push((VolumePath::new(&order.label)?, kept.blob));
            }
        }
        for id in self.store.graph(objs).range(&[tip], &shown)? {
            let commit = git_commit::read(objs, &id)?;
            let added_to = |base| compare_trees(objs, base, commit.tree, &removals.objects.blobs);
            let mut bases = Vec::new();
            for parent in &commit.parents {
                bases.push(git_commit::read(objs, parent)?.tree);
            }
            let mut added = added_to(bases.pop())?.added;
            // A merge brings a blob only if none of its parents has the blob at that path.
            while let Some(base) = bases.pop().filter(|_| !added.is_empty()) {
                let also: HashSet<_> = added_to(Some(base))?.added.into_iter().collect();
                added.retain(|place| also.contains(place));
            }
            for (path, blob) in added {
                let is_closed = closed
                    .iter()
                    .any(|(target, kept)| *kept == blob && is_within(&path, target));
                if is_closed || self.check_not_purged(FileKind::File, blob).is_err() {
                    return Ok(Some(blob));
                }
            }
        }
        Ok(None)
    }

    /// Lets a push bring the oldest commits of a shallow clone, although their parents are missing.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn expect_shallow_commits(&self, mut commits: Vec<Oid>) -> VolumeResult<()> {
        // A stored commit may have its parents here, and must not lose them.
        commits.retain(|id| matches!(self.repo.has(id), Ok(false)));
        Ok(self.repo.add_shallow(commits)?)
    }

    /// Returns the change that excuses the missing parents in the history of pushed objects.
    pub fn excuse_missing_parents(
        &self,
        view: &View,
        stage: &dyn ObjectStore,
        pushed: impl Iterator<Item = Oid>,
    ) -> VolumeResult<Option<RecordChange>> {
        let removals = self.removals()?;
        if removals.points.is_empty() {
            return Ok(None);
        }
        let tips = pushed.filter_map(|id| peeled_commit(stage, id).transpose());
        let tips = tips.collect::<Result<Vec<_>, _>>()?;
        let mut absent = BTreeSet::new();
        // Until the prune, the repository has more history than the branch.
        let objs = removals.cut_store(stage);
        let cache = GraphCache::default();
        let graph = cache.over(&objs);
        for id in graph.range(&tips, view.commit.as_slice())? {
            if self.repo.is_shallow(&id) {
                let parents = git_commit::read_exact(stage, &id)?.parents.into_iter();
                let lost = parents.filter(|parent| {
                    stage.hides_parent(&id, parent)
                        && !removals.objects.edges.contains(&(id, *parent))
                });
                absent.extend(lost.map(|parent| AbsentParent { child: id, parent }));
            }
        }
        if absent.is_empty() {
            return Ok(None);
        }

        let cut = HistoryCut {
            absent: absent.into_iter().collect(),
            ..HistoryCut::default()
        };
        Ok(Some(add_note(stage, CUT, &cut, clock::now_ms())?))
    }

    /// Returns the start of the complete history, if a fetch brings a commit without its parents.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn fetch_reaches_cut(&self, wants: &[Oid], haves: &[Oid]) -> VolumeResult<Option<u64>> {
        let Some(from_ms) = self.complete_from_ms(&*self.removals()?) else {
            return Ok(None);
        };
        let graph = self.store.graph(&*self.repo);
        let is_commit = |id: &Oid| graph.is_commit(*id).unwrap_or(false);
        let commits = |ids: &[Oid]| Vec::from_iter(ids.iter().copied().filter(is_commit));
        let sent = graph.range(&commits(wants), &commits(haves))?;
        let reaches_cut = sent.iter().any(|id| self.repo.is_shallow(id));
        Ok(reaches_cut.then_some(from_ms))
    }
}
