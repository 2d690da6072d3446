//! Spares from a prune the commits before a cut that this node's own clock and policy still keep.
//!
//! A note says what the replicated history lacks. The note is no order to delete: the author may have had a wrong clock
//! or an outdated policy.
//!
//! Invariant: a commit leaves the disk only once a later commit has been on this node for the
//! policy's period. Threads: any that may block, and the worker.

use std::collections::{BTreeSet, HashSet};

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_model::cut_point::{commit_dates, state_before, superseded};
use cellfs_model::record::commit_graph::GraphCache;
use cellfs_model::record::local_history::LocalHistory;
use cellfs_model::record::removal::{HistoryRemovals, KeptSnapshot, PurgeScope};
use cellfs_model::record::{RecordResult, commit, git_commit};
use cellfs_storage::git::objects::ObjectStore;
use cellfs_storage::git::repo::StoredHistory;

use super::HistoryRemover;
use super::cut::{HistoryRule, ends_at_midnight, is_within_period, midnights, outline};
use super::kept::{RecordOutline, visit_contents, walk_records};
use super::live::{LiveObjects, PurgedBlobs};
use super::select::{FoundContents, add_blobs_at};

/// The commits that a prune spares.
#[derive(Debug, Default)]
pub struct LocalHistoryPlan {
    /// The part of the plan that the node records.
    pub history: LocalHistory,
    /// The spared records, including the records of the snapshots.
    records: Vec<RecordOutline>,
    /// The records with their content commits, and the pushed commits in between.
    commits: BTreeSet<Oid>,
}

/// Returns the commits among `heads` that no other head has seen.
fn independent_heads(objs: &dyn ObjectStore, heads: Vec<Oid>) -> RecordResult<Vec<Oid>> {
    let all = heads.iter().map(|id| commit::decode(objs, id));
    let all = all.collect::<RecordResult<Vec<_>>>()?;
    let independent = all.iter().filter(|head| {
        !all.iter()
            .any(|other| other.id != head.id && other.head.has_seen(head.head.stamp.dot()))
    });
    Ok(independent.map(|head| head.id).collect())
}

impl HistoryRemover {
    /// Returns the part of the history before the cut that this node keeps.
    #[must_use]
    pub fn local_history(&self) -> LocalHistory {
        LocalHistory::load(self.repo.path())
    }

    /// Returns the time from which the replicated history has every state, if the history is cut.
    #[must_use]
    pub fn complete_from_ms(&self, removals: &HistoryRemovals) -> Option<u64> {
        removals
            .complete_from(self.store.commit_times())
            .map(|start| start.ms)
    }

    /// Finds the stored commits before the cut of `removals` that `rule` keeps at `now_ms`. Without a rule, all such
    /// commits stay.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn plan_local_history(
        &self,
        removals: &HistoryRemovals,
        rule: Option<&HistoryRule>,
        now_ms: u64,
    ) -> VolumeResult<LocalHistoryPlan> {
        if removals.points.is_empty() {
            return Ok(LocalHistoryPlan::default());
        }
        self.mend_local_history(removals)?;
        // This store follows parents across the cut, as far as the parents are on the disk.
        let objs = &StoredHistory(&self.repo);
        let before = self.local_history();
        let mut tips = self.store.view().head_ids();
        tips.extend(removals.points.iter().map(|point| point.commit));
        tips.extend(self.former_heads().iter().chain(&before.tips));
        tips.retain(|id| !matches!(objs.has(id), Ok(false)));
        let records = walk_records(objs, tips, |_| false)?.passed;
        let history = outline(&records);
        let times = self.store.commit_times();

        let horizon_ms = rule.map(|rule| rule.policy.horizon_ms(now_ms));
        let has_expired =
            |stamp| horizon_ms.is_some_and(|ms| times.time_of(stamp).arrived_ms <= ms);
        let is_superseded = superseded(&history, has_expired);
        let mut spared = Vec::new();
        let mut released = Vec::new();
        for (at, record) in records.iter().enumerate() {
            // The commits between an earlier head and the cut point may never have come here.
            match removals.stand_in(record.stamp.dot()) {
                Some(point) if is_superseded[at] || has_expired(point.stamp) => released.push(at),
                Some(_) => spared.push(at),
                None => {}
            }
        }
        let shared = removals.snapshots();
        let is_shared = |id: &Oid| shared.iter().any(|shared| shared.commits.contains(id));
        // The note keeps these commits for all nodes, so the commits are no local history.
        if spared.iter().all(|at| is_shared(&records[*at].id)) {
            spared.clear();
        }
        let snapshots = self.choose_local_snapshots(removals, &records, before, rule, now_ms)?;

        let inner: HashSet<&usize> = spared.iter().flat_map(|at| &history[*at].parents).collect();
        let tips = spared.iter().filter(|at| !inner.contains(at));
        let local = LocalHistory {
            tips: tips.map(|at| records[*at].id).collect(),
            oldest: spared.first().map(|at| records[*at].id),
            commits: spared.len() as u64,
            snapshots,
            ..LocalHistory::default()
        };
        let commits_of = |positions: &[usize]| -> Vec<Oid> {
            positions.iter().map(|at| records[*at].id).collect()
        };
        let cache = GraphCache::default();
        let graph = cache.over(objs);
        let mut commits = BTreeSet::new();
        if !spared.is_empty() {
            commits.extend(graph.range(&commits_of(&spared), &commits_of(&released))?);
        }
        let ids = local
            .snapshots
            .iter()
            .flat_map(|snapshot| snapshot.commits.clone());
        let ids = commits_of(&spared).into_iter().chain(ids);
        let records = ids.map(|id| commit::decode(objs, &id).map(RecordOutline::from));
        let mut records = records.collect::<RecordResult<Vec<_>>>()?;
        records.sort_by_key(|record| record.stamp);
        commits.extend(records.iter().filter_map(|record| record.content));
        commits.extend(records.iter().map(|record| record.id));
        Ok(LocalHistoryPlan {
            history: local,
            records,
            commits,
        })
    }

    /// Returns the daily and monthly states that `rule` keeps and that the cut's note lacks.
    fn choose_local_snapshots(
        &self,
        removals: &HistoryRemovals,
        records: &[RecordOutline],
        before: LocalHistory,
        rule: Option<&HistoryRule>,
        now_ms: u64,
    ) -> VolumeResult<Vec<KeptSnapshot>> {
        let objs = &StoredHistory(&self.repo);
        let shared = removals.snapshots();
        // A note replaces the earlier notes, and can drop the earlier snapshots.
        let earlier = HistoryRemovals::read(objs, records.iter().map(|record| record.state.refs))?;
        let mut known: BTreeSet<KeptSnapshot> = earlier.snapshots().into_iter().cloned().collect();
        known.extend(before.snapshots);
        let is_gone = |id: &Oid| matches!(objs.has(id), Ok(false));
        known.retain(|snapshot| {
            !shared.contains(&snapshot) && !snapshot.commits.iter().any(is_gone)
        });
        let Some(HistoryRule { policy, .. }) = rule else {
            return Ok(known.into_iter().rev().collect());
        };
        let history = outline(records);
        let times = self.store.commit_times();
        let dates = commit_dates(&history, |stamp| times.time_of(stamp).ms);
        let cut_ms = self.complete_from_ms(removals);
        let mut kept = known.clone();
        kept.retain(|snapshot| is_within_period(snapshot, policy, now_ms));
        for midnight_ms in midnights(policy, now_ms) {
            let ends_day = |snapshot: &&KeptSnapshot| ends_at_midnight(snapshot, midnight_ms);
            if Some(midnight_ms) > cut_ms
                || shared
                    .iter()
                    .copied()
                    .chain(&kept)
                    .any(|snapshot| ends_day(&snapshot))
            {
                continue;
            }
            if let Some(snapshot) = known.iter().find(ends_day) {
                kept.insert(snapshot.clone());
            } else if let Some(state) = state_before(&history, &dates, midnight_ms)
                && state
                    .heads
                    .iter()
                    .any(|at| removals.stand_in(records[*at].stamp.dot()).is_some())
            {
                let heads = state.heads.iter().map(|at| records[*at].id).collect();
                kept.insert(KeptSnapshot {
                    from_ms: state.from_ms,
                    until_ms: state.until_ms,
                    commits: independent_heads(objs, heads)?,
                });
            }
        }
        Ok(kept.into_iter().rev().collect())
    }

    /// Marks the commits of a plan, and the content that only the plan's records name.
    pub(super) fn mark_local_history(
        &self,
        plan: &LocalHistoryPlan,
        live: &mut LiveObjects,
    ) -> VolumeResult<()> {
        if plan.records.is_empty() {
            return Ok(());
        }
        for id in &plan.commits {
            live.add_without_parents(*id)?;
        }
        let objs = &*self.repo;
        let states = plan.records.iter().map(|record| record.state);
        Ok(visit_contents(objs, states, |(kind, blob)| {
            live.add_content(objs, kind, blob, PurgedBlobs::Skip)
        })?)
    }

    /// Returns the purges that have missed a version, because only this node still had the version.
    /// `live` must have the replicated history, and nothing of the plan.
    pub(super) fn find_unfinished_purges(
        &self,
        removals: &HistoryRemovals,
        plan: &LocalHistoryPlan,
        live: &LiveObjects,
    ) -> VolumeResult<Vec<Oid>> {
        let objs = &*self.repo;
        let times = self.store.commit_times();
        let mut unfinished = Vec::new();
        let is_missed = |id: &Oid| !removals.objects.blobs.contains(id) && !live.contains(id);
        for (note, order) in &removals.purges {
            let Some(PurgeScope { path, before_ms }) = &order.scope else {
                continue;
            };
            let path = VolumePath::new(path).unwrap_or_default();
            let mut visited = HashSet::new();
            let mut found = FoundContents::default();
            for record in &plan.records {
                let is_in_scope = record.stamp < note.stamp
                    && before_ms.is_none_or(|ms| times.time_of(record.stamp).ms < ms);
                if let Some(content) = record.content.filter(|_| is_in_scope) {
                    let tree = git_commit::read(objs, &content)?.tree;
                    add_blobs_at(objs, tree, 0, &path, &mut visited, &mut found)?;
                }
            }
            unfinished.extend(found.0.keys().any(is_missed).then_some(note.to));
        }
        Ok(unfinished)
    }
}
