//! Commits a cut or a purge, and extends earlier ones to commits that their authors did not have.
//!
//! Invariant: a node that may write never shows a view in which a head predates a purge, or builds
//! on a commit before the cut. The node merges such heads and applies the gaps in one commit.
//! Runs on the volume's thread.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::kept::KeptHistory;
use super::purge::ActivePurge;
use crate::base::id::{BranchId, Oid};
use crate::base::ref_name;
use crate::base::stamp::Dot;
use crate::model::record::RecordResult;
use crate::model::record::change;
use crate::model::record::change::RecordChange;
use crate::model::record::commit;
use crate::model::record::commit::{has_seen, keep_tree};
use crate::model::record::gaps::findings::UnlistedVersion;
use crate::model::record::gaps::{
    CutPoint, HistoryCut, HistoryGaps, PurgeOrder, put_note, stand_in,
};
use crate::model::record::ref_markers::{CUT, PURGE_FINDINGS, PURGES, PUSHED};
use crate::model::record::refs;
use crate::storage::git::objects::{GappedStore, MemoryStore, ObjectStore, RedactedStore};
use crate::volume::chain::PreparedCommit;
use crate::volume::dots::HeadAncestry;
use crate::volume::push::import::mint_content_with;
use crate::volume::view::{HeadInfo, View};
use crate::volume::worker::VolumeWorker;
use crate::volume::{VolumeResult, derive};

/// What one commit adds to the gaps.
#[derive(Debug, Default)]
pub(super) struct GapCommit {
    /// A note that replaces all notes of cuts.
    pub(super) cut: Option<KeptHistory>,
    /// A purge that a user makes.
    pub(super) order: Option<PurgeOrder>,
    /// Findings besides those about the heads that have not seen a purge.
    pub(super) versions: BTreeSet<UnlistedVersion>,
    /// The heads that build on commits before the cut.
    pub(super) late: Vec<Oid>,
}

/// Returns whether a head has seen the commit `dot`.
pub(super) fn knows(head: &HeadInfo, dot: Dot) -> bool {
    has_seen(&head.seen, dot)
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
        let (mut stack, mut visited) = (vec![head.id], BTreeSet::new());
        while let Some(id) = stack.pop() {
            let record = commit::decode(objs, &id)?;
            let (dot, is_new) = (
                record.head.stamp.dot(),
                !has_seen(examined, record.head.stamp.dot()),
            );
            if stand_in(points, dot).is_some() || is_new && record.lacks_parents() {
                late.push(head.id);
                break;
            }
            if is_new {
                stack.extend(record.frontier.into_iter().filter(|id| visited.insert(*id)));
            }
        }
    }
    Ok(late)
}

/// Returns the late heads among those that lack the note of a cut.
pub(super) fn heads_to_adopt(
    objs: &dyn ObjectStore,
    heads: &[HeadInfo],
    gaps: &HistoryGaps,
) -> RecordResult<Vec<Oid>> {
    late_heads(
        objs,
        heads.iter().filter(|it| lacks_cut(it, gaps)),
        &gaps.points,
        &gaps.examined(),
    )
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
        if pushed
            .flat_map(|it| it.1)
            .any(|it| !has_seen(examined, it.stamp.dot()))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Like [`has_unexamined_push`], for the heads that lack the note of a cut.
fn push_crosses_cut(
    objs: &dyn ObjectStore,
    heads: &[HeadInfo],
    gaps: &HistoryGaps,
) -> RecordResult<bool> {
    let behind: Vec<HeadInfo> = heads
        .iter()
        .filter(|it| lacks_cut(it, gaps))
        .cloned()
        .collect();
    has_unexamined_push(objs, &behind, &gaps.examined())
}

fn lacks_cut(head: &HeadInfo, gaps: &HistoryGaps) -> bool {
    let mut notes = gaps.cuts.iter().filter(|it| !it.1.points.is_empty());
    notes.any(|it| !knows(head, it.0.stamp.dot()))
}

impl VolumeWorker<'_> {
    /// Admits heads with a commit, if the gaps of some heads do not account for the others.
    /// Returns whether the heads are admitted.
    pub(in crate::volume) fn admit_across_gaps(&mut self, ids: &[Oid]) -> VolumeResult<bool> {
        let (volume, base) = (self.volume, self.volume.view());
        let arrived = ids
            .iter()
            .map(|id| derive::read_head(volume.source(&base), *id));
        let arrived = arrived.collect::<VolumeResult<Vec<_>>>()?;
        if arrived
            .iter()
            .all(|head| head.state.refs == base.state.refs)
        {
            return Ok(false);
        }
        let merge_into = |view: &View| derive::frontier_of([&view.heads[..], &arrived].concat());
        let heads = merge_into(&base);
        let gaps = HistoryGaps::read(&*base.stage, heads.iter().map(|head| head.state.refs))?;
        if (base.heads.iter()).any(|head| gaps.stand_in(head.stamp.dot()).is_some()) {
            volume.add_former_heads(&base)?;
        }
        let find_late = |heads: &[HeadInfo]| heads_to_adopt(&*base.stage, heads, &gaps);
        let is_informed =
            |head: &HeadInfo| gaps.purges.iter().all(|it| knows(head, it.0.stamp.dot()));
        // Files that are still open count as commits without the purge.
        let brings_purge = !base.heads.iter().all(is_informed) && volume.dirty() > 0;
        if volume.require_commits().is_err() {
            return Ok(false);
        }
        let endangered = volume.find_endangered_versions(&base, &gaps)?;
        if !brings_purge
            && endangered.is_empty()
            && heads.iter().all(is_informed)
            && find_late(&heads)?.is_empty()
            && !push_crosses_cut(&*base.stage, &heads, &gaps)?
        {
            return Ok(false);
        }
        self.commit(true)?;
        let base = volume.view();
        let heads = merge_into(&base);
        let late = find_late(&heads)?;
        let needs_note = !late.is_empty() || push_crosses_cut(&*base.stage, &heads, &gaps)?;
        let view = derive::derive_view(
            Arc::new(RedactedStore(volume.repo.clone())),
            volume.cache(),
            heads,
        )?;
        let gaps = HistoryGaps::read(&*view.stage, [view.state.refs])?;
        let mut work = GapCommit {
            order: None,
            versions: endangered,
            cut: None,
            late,
        };
        if needs_note {
            let cut = HistoryCut {
                points: gaps.points.clone(),
                snapshots: gaps.snapshots().into_iter().cloned().collect(),
                ref_patterns: (gaps.cuts.iter().find(|it| !it.1.points.is_empty()))
                    .map(|it| it.1.ref_patterns.clone())
                    .unwrap_or_default(),
                ..HistoryCut::default()
            };
            work.cut = Some(volume.find_kept_history(&view, &gaps, cut)?);
        }
        volume.lock().counters.observe_heads(&view.heads);
        self.commit_gaps(&view, &gaps, work)?;
        Ok(true)
    }

    /// Commits `work` on `view`, and applies every purge that some head has not seen.
    pub(super) fn commit_gaps(
        &mut self,
        view: &View,
        gaps: &HistoryGaps,
        work: GapCommit,
    ) -> VolumeResult<()> {
        let volume = self.volume;
        let (stamp, births) = self.next_stamp();
        let (stage, table) = (
            MemoryStore::over(view.stage.clone()),
            volume.ref_table(view)?,
        );
        let mut next = PreparedCommit::checkpoint(view, stamp, births);
        let (mut markers, time_ms) = (Vec::new(), stamp.hlc.wall_ms());
        let mut object_gaps = gaps.objects.clone();
        if let Some(kept) = &work.cut {
            let tree = keep_tree(&stage, kept.blobs.clone(), kept.trees.clone())?;
            let tree = Some(tree).filter(|_| !kept.blobs.is_empty());
            let note = put_note(&stage, &kept.cut, kept.anchors(), tree, time_ms)?;
            markers.push(table.stored.replace_all(CUT, Some(note)));
            object_gaps = Arc::new(kept.object_gaps(gaps));
        }
        let mut effects = volume.examine_late_heads(view, gaps)?;
        let (mut order, mut findings) = (effects.extension, effects.findings);
        if let Some(mut own) = work.order {
            effects.purges.push(ActivePurge::of(&own));
            // A commit gives a ref one value, so the user's purge takes the extension in.
            own.blobs.append(&mut order.blobs);
            own.large.append(&mut order.large);
            findings.extends.clear();
            order = own;
        }
        findings.versions.extend(work.versions);
        findings.node.clone_from(&volume.author().name);
        let mut add_note = |name: &str, note| {
            markers.push(RecordChange::Ref {
                name: name.to_owned(),
                base: Vec::new(),
                to: Some(note),
            });
        };
        if !order.blobs.is_empty() {
            add_note(
                PURGES,
                put_note(&stage, &order, BTreeSet::new(), None, time_ms)?,
            );
        }
        if !order.blobs.is_empty() || !findings.versions.is_empty() {
            add_note(
                PURGE_FINDINGS,
                put_note(&stage, &findings, BTreeSet::new(), None, time_ms)?,
            );
        }

        // git refuses to pull a commit whose parent is cut off, so the folder commits of late heads
        // stay out of the branch. Pushed commits are people's own, and stay in.
        let mut lineage: Vec<&HeadInfo> = view
            .heads
            .iter()
            .filter(|it| !work.late.contains(&it.id))
            .collect();
        let is_known = |dot| lineage.iter().any(|head| knows(head, dot));
        if lineage.is_empty()
            || !table
                .stored
                .values(PUSHED)
                .iter()
                .all(|it| is_known(it.stamp.dot()))
        {
            lineage = view.heads.iter().collect();
        }
        let mut parents: Vec<Oid> = lineage.iter().filter_map(|head| head.content).collect();
        let purges = effects.purges;
        if !purges.is_empty() {
            volume.remove_purged_versions(view, &stage, &purges, &mut next)?;
            let objs = GappedStore {
                objs: &stage,
                gaps: &object_gaps,
            };
            let rewritten = volume.rewrite_history(view, &objs, &purges, &lineage)?;
            parents = rewritten.pushed.map_or(parents, |pushed| vec![pushed]);
            markers.extend(rewritten.ref_changes);
        }
        if view.commit.is_some() && (!purges.is_empty() || lineage.len() < view.heads.len()) {
            let message = match purges.is_empty() {
                true => "merge changes from before the retention period",
                false => "purge content",
            };
            mint_content_with(volume, &stage, &mut next, parents, message)?;
        }
        let dots = HeadAncestry::new(volume.repo.clone(), &view.heads);
        next.state = change::apply(
            volume.source_of(&stage),
            &dots,
            &next.state,
            stamp,
            &markers,
        )?;
        self.install_commit(view, &stage, next)?;
        volume.gaps().map(drop)
    }
}
