//! Commits a cut or a purge, and extends earlier ones to commits that their authors did not have.
//!
//! Invariant: a node that may write never shows a view in which a head predates a purge, or builds
//! on a commit before the cut. The node merges such heads and applies the removals in one commit.
//! Runs on the volume's thread.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::id::{BranchId, Oid};
use cellfs_base::ref_name;
use cellfs_commits::VolumeResult;
use cellfs_commits::derive;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::RecordResult;
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::commit::{has_seen, keep_tree};
use cellfs_model::record::ref_markers::{CUT, PURGE_FINDINGS, PURGES, PUSHED};
use cellfs_model::record::refs::{self, RefValue};
use cellfs_model::record::removal::findings::UnlistedVersion;
use cellfs_model::record::removal::{
    CutPoint, HistoryCut, HistoryRemovals, PurgeOrder, put_note, stand_in,
};
use cellfs_storage::git::objects::{CutStore, ObjectStore, RedactedStore};

use super::HistoryRemover;
use super::kept::KeptHistory;
use super::purge::{ActivePurge, uncommitted};
use super::rescue::RESCUED;
use super::unfinished::RemovalWriter;

/// What one commit adds to the removals.
#[derive(Debug, Default)]
pub(super) struct RemovalCommit {
    /// A note that replaces all notes of cuts.
    pub(super) cut: Option<KeptHistory>,
    /// A purge that a user makes.
    pub(super) order: Option<PurgeOrder>,
    /// Findings besides those about the heads that have not seen a purge.
    pub(super) versions: BTreeSet<UnlistedVersion>,
    /// The heads that build on commits before the cut.
    pub(super) late: Vec<Oid>,
    /// Whether the commit begins the volume's history in a cell that is brought back from a backup.
    pub(super) marks_rescue: bool,
}

/// The two sides of a merge that [`HistoryRemover::admit_heads`] has committed.
#[derive(Debug)]
pub struct AdoptedHeads {
    /// This node's view, with all its writes, before the merge.
    pub base: View,
    /// The parents of the commit.
    pub heads: Arc<Vec<HeadInfo>>,
}

/// Stores a note, and returns the change that adds the note to the values of the ref `name`.
pub(super) fn add_note(
    objs: &dyn ObjectStore,
    name: &str,
    value: &impl serde::Serialize,
    time_ms: u64,
) -> RecordResult<RecordChange> {
    Ok(RecordChange::Ref {
        name: name.to_owned(),
        base: Vec::new(),
        to: Some(put_note(objs, value, BTreeSet::new(), None, time_ms)?),
    })
}

/// Returns the heads with an unexamined commit whose parent is before the cut.
pub(super) fn late_heads<'a>(
    objs: &dyn ObjectStore,
    heads: impl Iterator<Item = &'a HeadInfo>,
    points: &[CutPoint],
    examined: &[(BranchId, u64)],
) -> RecordResult<Vec<Oid>> {
    let mut late = Vec::new();
    for head in heads.filter(|head| !has_seen(examined, head.stamp.dot())) {
        let mut walk = Ancestry::new(objs, vec![head.id], AncestryOrder::DepthFirst);
        while let Some(record) = walk.try_next()? {
            let dot = record.head.stamp.dot();
            let is_new = !has_seen(examined, dot);
            // A new commit that lacks parents reaches behind the cut, whatever its own dot is.
            if stand_in(points, dot).is_some() || is_new && record.lacks_parents() {
                late.push(head.id);
                break;
            }
            if !is_new {
                walk.skip_parents();
            }
        }
    }
    Ok(late)
}

/// Returns the late heads among those that lack the note of a cut.
pub(super) fn heads_to_adopt(
    objs: &dyn ObjectStore,
    heads: &[HeadInfo],
    removals: &HistoryRemovals,
) -> RecordResult<Vec<Oid>> {
    let behind = heads.iter().filter(|head| lacks_cut(head, removals));
    late_heads(objs, behind, &removals.points, &removals.examined())
}

/// Returns whether a head has an unexamined push. Pushed commits can reach old history, and with
/// it edges that only replaced notes list.
pub(super) fn has_unexamined_push(
    objs: &dyn ObjectStore,
    heads: &[HeadInfo],
    examined: &[(BranchId, u64)],
) -> RecordResult<bool> {
    for head in heads {
        let all = refs::get(objs, &head.state.refs)?.0.into_iter();
        let pushed = all.filter(|(name, _)| name == PUSHED || !ref_name::is_internal(name));
        let mut values = pushed.flat_map(|(_, values)| values);
        if values.any(|value| !has_seen(examined, value.stamp.dot())) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Like [`has_unexamined_push`], for the heads that lack the note of a cut.
fn push_crosses_cut(
    objs: &dyn ObjectStore,
    heads: &[HeadInfo],
    removals: &HistoryRemovals,
) -> RecordResult<bool> {
    let mut behind = heads.to_vec();
    behind.retain(|head| lacks_cut(head, removals));
    has_unexamined_push(objs, &behind, &removals.examined())
}

fn lacks_cut(head: &HeadInfo, removals: &HistoryRemovals) -> bool {
    let mut notes = removals.cuts_with_points();
    notes.any(|(note, _)| !head.has_seen(note.stamp.dot()))
}

/// Lists the purges that `view` lacks, each with the note of a user's purge for which its findings count.
fn list_new_purges<'a>(view: &View, removals: &'a HistoryRemovals) -> Vec<(Oid, &'a PurgeOrder)> {
    let mut new = Vec::new();
    for (note, order) in &removals.purges {
        if !view.contains(&[note.stamp.dot()]) {
            let root = removals.extended_by(note).and_then(|roots| roots.first());
            new.push((root.copied().unwrap_or(note.to), order));
        }
    }
    new
}

impl HistoryRemover {
    /// Admits heads with a commit, if the removals of some heads do not account for the others.
    /// Returns `None` if the heads are left to an ordinary merge.
    pub fn admit_heads(
        &self,
        writer: &mut dyn RemovalWriter,
        ids: &[Oid],
    ) -> VolumeResult<Option<AdoptedHeads>> {
        let base = self.store.view();
        let arrived = derive::read_heads(self.store.source(&base), ids)?;
        // Equal refs mean equal notes. Almost every merge ends here.
        if arrived
            .iter()
            .all(|head| head.state.refs == base.state.refs)
        {
            return Ok(None);
        }

        let merge_into = |view: &View| derive::frontier_of([&view.heads[..], &arrived].concat());
        let heads = merge_into(&base);
        let removals =
            HistoryRemovals::read(&*base.stage, heads.iter().map(|head| head.state.refs))?;
        // After the merge no head leads to these commits, but this node may still have to keep
        // them.
        if base
            .heads
            .iter()
            .any(|head| removals.stand_in(head.stamp.dot()).is_some())
        {
            self.add_former_heads(&base)?;
        }

        let find_late = |heads: &[HeadInfo]| heads_to_adopt(&*base.stage, heads, &removals);
        let is_informed = |head: &HeadInfo| head.unseen_purges(&removals).next().is_none();
        // Files that are still open count as commits without the purge.
        let brings_purge = !base.heads.iter().all(is_informed)
            && (writer.has_uncommitted_writes() || !writer.list_unfinished_files().is_empty());
        // A read-only member merges plainly. A writing member makes the commit.
        if !writer.may_commit() {
            return Ok(None);
        }

        let endangered = self.find_endangered_versions(&base, &removals)?;
        if !brings_purge
            && endangered.is_empty()
            && heads.iter().all(is_informed)
            && find_late(&heads)?.is_empty()
            && !push_crosses_cut(&*base.stage, &heads, &removals)?
        {
            return Ok(None);
        }

        // The commit of the removal must cover the open files too. That changes the heads.
        writer.commit_all()?;
        let base = self.store.view();
        let heads = merge_into(&base);
        let late = find_late(&heads)?;
        let needs_note = !late.is_empty() || push_crosses_cut(&*base.stage, &heads, &removals)?;
        // This node may have erased content that the late heads still have.
        let objects = Arc::new(RedactedStore(self.repo.clone()));
        let view = derive::derive_view(objects, &self.store.cache, heads)?;
        let merged = HistoryRemovals::read(&*view.stage, [view.state.refs])?;
        let mut work = RemovalCommit {
            versions: endangered,
            late,
            ..RemovalCommit::default()
        };
        // The points stay, but the new note must account for the commits that the old one did not
        // see.
        if needs_note {
            let mut snapshots = BTreeSet::from_iter(merged.snapshots().into_iter().cloned());
            snapshots.extend(self.keep_store_sides(&view, &merged.points)?);
            let cut = HistoryCut {
                points: merged.points.clone(),
                snapshots: snapshots.into_iter().rev().collect(),
                ref_patterns: merged
                    .cuts_with_points()
                    .next()
                    .map(|(_, cut)| cut.ref_patterns.clone())
                    .unwrap_or_default(),
                ..HistoryCut::default()
            };
            // The merge drops the notes that a later cut has replaced. But a head that still has such a note can
            // reach its edges, and the head's author may have pruned behind them. So the notes of all heads count.
            work.cut = Some(self.find_kept_history(&view, &removals, cut)?);
        }
        self.commit_removal(writer, &view, &merged, work)?;
        let heads = view.heads;
        Ok(Some(AdoptedHeads { base, heads }))
    }

    /// Commits `work` on `view`, and applies every purge that some head has not seen.
    pub(super) fn commit_removal(
        &self,
        writer: &mut dyn RemovalWriter,
        view: &View,
        removals: &HistoryRemovals,
        work: RemovalCommit,
    ) -> VolumeResult<()> {
        let stage = view.new_stage();
        let table = self.store.ref_table(view)?;
        let mut next = writer.next_commit(view);
        let mut markers = Vec::new();
        let time_ms = next.stamp.hlc.wall_ms();
        let mut removed_objects = removals.objects.clone();
        if let Some(kept) = &work.cut {
            let tree = keep_tree(&stage, kept.blobs.clone(), kept.trees.clone())?;
            let tree = (!kept.blobs.is_empty()).then_some(tree);
            let note = put_note(&stage, &kept.cut, kept.anchors(), tree, time_ms)?;
            markers.push(table.stored.replace_all(CUT, Some(note)));
            removed_objects = Arc::new(kept.removed_objects(removals));
        }

        if work.marks_rescue {
            let note = self.put_rescue_note(&stage)?;
            markers.push(table.stored.replace_all(RESCUED, Some(note)));
        }

        let mut effects = self.examine_late_heads(view, removals)?;
        let mut order = effects.extension;
        let mut findings = effects.findings;
        if let Some(mut own) = work.order {
            effects.purges.push(ActivePurge::of(&own));
            // A commit gives a ref one value, so the user's purge takes the extension in.
            own.blobs.append(&mut order.blobs);
            own.large.append(&mut order.large);
            findings.extends.clear();
            order = own;
        }
        findings.versions.extend(work.versions);
        findings.node.clone_from(&self.store.author.name);
        let mut new_purges = list_new_purges(&self.store.view(), removals);
        if !order.blobs.is_empty() {
            let marker = add_note(&stage, PURGES, &order, time_ms)?;
            if let RecordChange::Ref { to: Some(note), .. } = marker {
                let root = findings.extends.first().copied().unwrap_or(note);
                new_purges.push((root, &order));
            }
            markers.push(marker);
        }
        let unfinished = writer.list_unfinished_files();
        for (note, order) in &new_purges {
            let holding = uncommitted::find_holding_files(&stage, *note, order, &unfinished)?;
            findings.versions.extend(holding);
        }

        // Even empty findings say that the purge has listed the other paths with its content.
        if !order.blobs.is_empty() || !findings.versions.is_empty() {
            markers.push(add_note(&stage, PURGE_FINDINGS, &findings, time_ms)?);
        }
        // git refuses to pull a commit whose parent is cut off, so the folder commits of late heads
        // stay out of the branch. Pushed commits are people's own, and stay in.
        let mut lineage: Vec<&HeadInfo> = view.heads.iter().collect();
        lineage.retain(|head| !work.late.contains(&head.id));
        let is_known = |push: &RefValue| lineage.iter().any(|head| head.has_seen(push.stamp.dot()));
        if lineage.is_empty() || !table.stored.values(PUSHED).iter().all(is_known) {
            lineage = view.heads.iter().collect();
        }

        let mut parents: Vec<Oid> = lineage.iter().filter_map(|head| head.content).collect();
        let purges = effects.purges;
        if !purges.is_empty() {
            self.remove_purged_versions(view, &stage, &purges, &mut next)?;
            let objs = CutStore {
                objs: &stage,
                removed: &removed_objects,
            };
            let rewritten = self.rewrite_history(view, &objs, &purges, &lineage)?;
            // Like a forced push, the rewritten history replaces the former parents.
            parents = rewritten.pushed.map_or(parents, |pushed| vec![pushed]);
            markers.extend(rewritten.ref_changes);
        }
        if view.commit.is_some() && (!purges.is_empty() || lineage.len() < view.heads.len()) {
            let message = if purges.is_empty() {
                "merge changes from before the retention period"
            } else {
                "purge content"
            };
            self.store
                .merge_content(&stage, &mut next, parents, message)?;
        }
        next.apply_to_state(&self.store.commit_context(), view, &stage, &markers)?;
        writer.install(view, &stage, next)?;

        let installed = self.removals()?;
        new_purges.retain(|(note, _)| !installed.void.contains(note));
        for file in &unfinished {
            if new_purges
                .iter()
                .any(|(_, order)| uncommitted::is_doomed(order, file))
            {
                writer.unlink_if_dropped(file)?;
            }
        }
        Ok(())
    }
}
