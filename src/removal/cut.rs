//! Plans and commits the cut that a retention policy asks for.
//!
//! Planning reads the whole kept history, and so runs on the caller's thread. The worker only checks that the plan
//! still holds, and commits the note.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::Stamp;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::cut_point::{CommitOutline, ancestry, choose_point, commit_dates, state_before};
use cellfs_model::lifetime::{VersionVector, contains};
use cellfs_model::record::commit;
use cellfs_model::record::removal::{
    CutPoint, HistoryCut, HistoryRemovals, KeptSnapshot, latest_points, stand_in,
};
use cellfs_storage::git::objects::ObjectStore;

use super::HistoryRemover;
use super::adopt::{RemovalCommit, has_unexamined_push, late_heads};
use super::kept::{KeptHistory, RecordOutline, records_since, walk_records};
use super::live::{LiveObjects, PurgedBlobs};
use super::mirrored::MirrorPosition;
use super::unfinished::RemovalWriter;

/// The part of a policy that applies to commits and small files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryRule {
    /// The states to keep.
    pub policy: RetentionPolicy,
    /// Patterns of the branches and tags that are cut like the default branch.
    pub ref_patterns: Vec<String>,
}

/// The cut that a rule asks for at one moment.
#[derive(Clone, Debug)]
pub struct CutPlan {
    view: View,
    /// The cuts and purges that the plan has known.
    pub removals: Arc<HistoryRemovals>,
    /// The points, the snapshots and the patterns of the cut.
    pub cut: HistoryCut,
    /// Whether the cut differs from the current cut in more than the notes of cuts.
    pub is_new: bool,
    /// The record commits that stay, without the snapshots.
    pub kept_commits: u64,
    /// The record commits before the cut that the current cut keeps.
    pub expired_commits: u64,
    /// The mirrors for whose sake older commits stay.
    pub held_by: Vec<MirrorPosition>,
}

/// The disk space of a history under a plan.
#[derive(Clone, Copy, Debug, Default)]
pub struct HistoryUsage {
    /// The folder, its kept history and the snapshots.
    pub kept_bytes: u64,
    /// The space that only other branches and tags need.
    pub ref_bytes: u64,
}

pub(super) fn outline(records: &[RecordOutline]) -> Vec<CommitOutline> {
    let ids = records.iter().map(|record| record.id);
    let positions: HashMap<Oid, usize> = ids.zip(0..).collect();
    let position = |id: &Oid| positions.get(id).copied();
    let outline = |record: &RecordOutline| CommitOutline {
        stamp: record.stamp,
        parents: record.frontier.iter().filter_map(position).collect(),
    };
    records.iter().map(outline).collect()
}

/// Returns the ends of the days and months whose last states `policy` keeps.
pub(super) fn midnights(policy: &RetentionPolicy, now_ms: u64) -> Vec<u64> {
    [policy.day_ends_ms(now_ms), policy.month_ends_ms(now_ms)].concat()
}

/// Returns whether a snapshot has the last state before a midnight.
pub(super) fn ends_at_midnight(snapshot: &KeptSnapshot, midnight_ms: u64) -> bool {
    snapshot.from_ms < midnight_ms && midnight_ms <= snapshot.until_ms
}

/// Returns whether the folder showed a snapshot within the period of `policy`. A cut has made such a snapshot under a
/// shorter period, or when the clock showed a later time.
pub(super) fn is_within_period(
    snapshot: &KeptSnapshot,
    policy: &RetentionPolicy,
    now_ms: u64,
) -> bool {
    snapshot.until_ms > policy.horizon_ms(now_ms)
}

/// Returns the last state before each of `midnights`.
fn choose_snapshots(
    removals: &HistoryRemovals,
    records: &[RecordOutline],
    history: &[CommitOutline],
    midnights: impl Iterator<Item = u64>,
    time_of: impl Fn(Stamp) -> u64,
) -> BTreeSet<KeptSnapshot> {
    let complete_from_ms = removals
        .points
        .iter()
        .map(|point| time_of(point.stamp))
        .max();
    let dates = commit_dates(history, time_of);
    let existing = removals.snapshots();
    let mut kept = BTreeSet::<KeptSnapshot>::new();
    for time_ms in midnights {
        let shows = |snapshot: &KeptSnapshot| ends_at_midnight(snapshot, time_ms);
        if kept.iter().any(shows) {
            continue;
        }
        // The commits before the current cut are gone, so only a snapshot can have this state.
        if Some(time_ms) <= complete_from_ms {
            kept.extend(
                existing
                    .iter()
                    .copied()
                    .find(|snapshot| shows(snapshot))
                    .cloned(),
            );
        } else if let Some(state) = state_before(history, &dates, time_ms) {
            kept.insert(KeptSnapshot {
                from_ms: state.from_ms,
                until_ms: state.until_ms,
                commits: state.heads.iter().map(|at| records[*at].id).collect(),
            });
        }
    }
    kept
}

impl HistoryRemover {
    /// Returns the commits that this node has had for the whole period of `rule`.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn expired_commits(&self, rule: &HistoryRule, now_ms: u64) -> VolumeResult<VersionVector> {
        let view = self.store.view();
        let times = self.store.commit_times();
        let horizon_ms = rule.policy.horizon_ms(now_ms);
        let heads = view.head_ids();
        let has_expired = |stamp: &Stamp| times.time_of(*stamp).arrived_ms <= horizon_ms;
        let mut vectors = Vec::new();
        for record in walk_records(&*view.stage, heads, |record| has_expired(&record.stamp))?.ends {
            vectors.push(commit::decode(&*view.stage, &record.id)?.head.seen);
        }
        let joined = commit::join_seen(vectors.iter().map(Vec::as_slice));
        Ok(joined.into_iter().collect())
    }

    /// Finds the cut of `view` that `rule` asks for at `now_ms`, and that passes none of `mirrors`.
    /// The point lies within each of `limits`: the [`Self::expired_commits`] of other members.
    pub fn plan_cut(
        &self,
        view: View,
        removals: Arc<HistoryRemovals>,
        rule: &HistoryRule,
        now_ms: u64,
        mirrors: &[MirrorPosition],
        limits: &[VersionVector],
    ) -> VolumeResult<CutPlan> {
        let records = records_since(&view, &removals.points)?.passed;
        let history = outline(&records);
        let times = self.store.commit_times();
        // Age counts from the arrival on this node, so an author's wrong clock cannot expire a
        // commit. A commit that another member still keeps never expires here.
        let arrivals = commit_dates(&history, |stamp| {
            if limits.iter().all(|limit| contains(limit, &stamp)) {
                times.time_of(stamp).arrived_ms
            } else {
                u64::MAX
            }
        });
        let mut points = removals.points.clone();
        let mut expired_commits = 0;
        let wanted = choose_point(&history, &arrivals, rule.policy.horizon_ms(now_ms));
        let (point, held_by) =
            self.limit_to_mirrors(&view, &removals, &records, &history, wanted, mirrors)?;
        if let Some(at) = point
            && self.differs_from_points(&view, &removals, &records[at])?
        {
            let commit = records[at].id;
            let stamp = records[at].stamp;
            let seen = commit::decode(&*view.stage, &commit)?.head.seen;
            points.push(CutPoint {
                commit,
                stamp,
                seen,
            });
            // An earlier point stays if it is concurrent with the new point.
            points = latest_points(points);
            let expired = ancestry(&history, &history[at].parents);
            expired_commits = expired.into_iter().filter(|expired| *expired).count() as u64;
        }

        // Snapshots follow the dates that users see, not the arrivals.
        let time_of = |stamp| times.time_of(stamp).ms;
        let until_ms = points
            .iter()
            .map(|point| time_of(point.stamp))
            .max()
            .unwrap_or(0);
        let midnights = midnights(&rule.policy, now_ms).into_iter();
        let midnights = midnights.filter(|ms| *ms <= until_ms);
        let mut snapshots = choose_snapshots(&removals, &records, &history, midnights, time_of);
        let existing = removals.snapshots().into_iter();
        let recent = existing.filter(|snapshot| is_within_period(snapshot, &rule.policy, now_ms));
        snapshots.extend(recent.cloned());
        snapshots.extend(self.keep_store_sides(&view, &points)?);
        let snapshots = Vec::from_iter(snapshots.into_iter().rev());
        let has_other_patterns = |(_, cut): &(_, HistoryCut)| cut.ref_patterns != rule.ref_patterns;
        let is_new = points != removals.points
            || !snapshots.iter().eq(removals.snapshots())
            || removals.cuts_with_points().any(has_other_patterns);
        let ref_patterns = rule.ref_patterns.clone();
        Ok(CutPlan {
            cut: HistoryCut {
                points,
                snapshots,
                ref_patterns,
                ..HistoryCut::default()
            },
            kept_commits: records.len() as u64 - expired_commits,
            view,
            removals,
            is_new,
            expired_commits,
            held_by,
        })
    }

    /// Returns a snapshot for each side of an unsettled store that lies before `points`.
    pub(super) fn keep_store_sides(
        &self,
        view: &View,
        points: &[CutPoint],
    ) -> VolumeResult<Vec<KeptSnapshot>> {
        let mut snapshots = Vec::new();
        for store in self.store.list_unsettled(view)? {
            for side in store.sides {
                if stand_in(points, side.origin()).is_some() && self.repo.has(&side.commit)? {
                    snapshots.push(KeptSnapshot::of_store_side(side.commit));
                }
            }
        }
        Ok(snapshots)
    }

    /// Returns whether more than the notes of cuts lies between the cut and `record`. Without this check, each note
    /// would cause the next note.
    fn differs_from_points(
        &self,
        view: &View,
        removals: &HistoryRemovals,
        record: &RecordOutline,
    ) -> VolumeResult<bool> {
        let src = self.store.source(view);
        for point in &removals.points {
            let old = RecordOutline::from(commit::decode(src.objs, &point.commit)?);
            if old.without_cuts(src)? == record.without_cuts(src)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Works out the history that a plan keeps. Reads the whole kept history.
    pub fn complete_plan(&self, plan: &CutPlan) -> VolumeResult<KeptHistory> {
        self.find_kept_history(&plan.view, &plan.removals, plan.cut.clone())
    }

    /// Commits a cut that was planned for the removals `planned`. Returns `false` if the plan is
    /// outdated.
    pub fn commit_cut(
        &self,
        writer: &mut dyn RemovalWriter,
        planned: &HistoryRemovals,
        mut kept: KeptHistory,
    ) -> VolumeResult<bool> {
        writer.commit_closed()?;
        let view = self.store.view();
        let removals = self.removals()?;
        let objs = &*view.stage;
        let cut = &kept.cut;
        let notes = |of: &HistoryRemovals| Vec::from_iter(of.cuts.iter().map(|(note, _)| note.to));
        // The new note replaces all other notes, so the plan must have known every current note. A head that builds on
        // a commit before the point needs the older commit.
        if notes(&removals) != notes(planned)
            || !late_heads(objs, view.heads.iter(), &cut.points, &cut.examined)?.is_empty()
        {
            return Ok(false);
        }

        // Folder commits since the plan only extend the kept history, but a push can reach further back.
        if has_unexamined_push(objs, &view.heads, &cut.examined)? {
            kept = self.find_kept_history(&view, &removals, kept.cut)?;
        }
        let work = RemovalCommit {
            cut: Some(kept),
            ..RemovalCommit::default()
        };
        self.commit_removal(writer, &view, &removals, work)?;
        Ok(true)
    }

    /// Measures what the repository keeps under a plan. Every object must be in a pack.
    pub fn measure(&self, plan: &CutPlan, kept: KeptHistory) -> VolumeResult<HistoryUsage> {
        let objs = &*plan.view.stage;
        let mut removed = kept.removed_objects(&plan.removals);
        // The first walk stops at these edges, so the second walk finds the objects that only refs need.
        removed.edges.extend(&kept.ref_edges);
        let mut live = LiveObjects::new(self.repo.clone(), Arc::new(removed));
        let heads = plan.view.head_ids().into_iter().chain(kept.anchors());
        let roots = heads.chain(kept.blobs).chain(kept.trees);
        live.add(objs, roots, PurgedBlobs::Skip)?;
        let kept_bytes = live.take_list().disk_bytes(&self.repo)?;
        let roots = kept.ref_edges.iter().map(|(_, to)| *to);
        live.add(objs, roots, PurgedBlobs::Skip)?;
        let ref_bytes = live.take_list().disk_bytes(&self.repo)?;
        Ok(HistoryUsage {
            kept_bytes,
            ref_bytes,
        })
    }
}
