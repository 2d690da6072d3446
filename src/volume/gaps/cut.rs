//! Plans and commits the cut that a retention policy asks for.
//!
//! Planning reads the whole kept history, so it runs on the caller's thread. The worker only checks
//! that the plan still holds, and commits the note.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::adopt::{GapCommit, has_unexamined_push, late_heads};
use super::kept::{KeptHistory, RecordOutline, records_since, walk_records};
use super::live::{LiveObjects, PurgedBlobs};
use super::mirrored::MirrorPosition;
use crate::base::id::Oid;
use crate::base::retention_policy::RetentionPolicy;
use crate::base::stamp::Stamp;
use crate::model::cut_point::{CommitOutline, ancestry, choose_point, commit_dates, state_before};
use crate::model::lifetime::{VersionVector, contains};
use crate::model::record::commit;
use crate::model::record::gaps::{CutPoint, HistoryCut, HistoryGaps, KeptSnapshot, latest_points};
use crate::model::record::ref_markers::CUT;
use crate::volume::view::View;
use crate::volume::{Volume, VolumeResult};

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
    gaps: Arc<HistoryGaps>,
    /// The points, the snapshots and the patterns of the cut.
    pub cut: HistoryCut,
    /// Whether the cut differs from the current one in more than its own notes.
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
    /// What only other branches and tags need.
    pub ref_bytes: u64,
}

pub(super) fn outline(records: &[RecordOutline]) -> Vec<CommitOutline> {
    let positions: HashMap<Oid, usize> = records
        .iter()
        .zip(0..)
        .map(|(it, at)| (it.id, at))
        .collect();
    let outline = |record: &RecordOutline| CommitOutline {
        stamp: record.stamp,
        parents: record
            .frontier
            .iter()
            .filter_map(|id| positions.get(id))
            .copied()
            .collect(),
    };
    records.iter().map(outline).collect()
}

/// Returns whether a snapshot has the last state before a midnight.
pub(super) fn ends_at_midnight(snapshot: &KeptSnapshot, midnight_ms: u64) -> bool {
    snapshot.from_ms < midnight_ms && midnight_ms <= snapshot.until_ms
}

/// Returns the states that the policy keeps from before `until_ms`.
fn choose_snapshots(
    gaps: &HistoryGaps,
    (records, history): (&[RecordOutline], &[CommitOutline]),
    midnights: impl Iterator<Item = u64>,
    until_ms: u64,
    time_of: impl Fn(Stamp) -> u64,
) -> Vec<KeptSnapshot> {
    let complete_from_ms = gaps.points.iter().map(|it| time_of(it.stamp)).max();
    let dates = commit_dates(history, time_of);
    let (existing, mut kept) = (gaps.snapshots(), BTreeSet::<KeptSnapshot>::new());
    for time_ms in midnights.filter(|ms| *ms <= until_ms) {
        let shows = |it: &KeptSnapshot| ends_at_midnight(it, time_ms);
        if kept.iter().any(shows) {
            continue;
        }
        if Some(time_ms) <= complete_from_ms {
            kept.extend(existing.iter().copied().find(|it| shows(it)).cloned());
        } else if let Some(state) = state_before(history, &dates, time_ms) {
            kept.insert(KeptSnapshot {
                from_ms: state.from_ms,
                until_ms: state.until_ms,
                commits: state.heads.iter().map(|at| records[*at].id).collect(),
            });
        }
    }
    kept.into_iter().rev().collect()
}

impl Volume {
    /// Finds the cut that `rule` asks for at `now_ms`, and that passes none of `mirrors`.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn plan_cut(
        &self,
        rule: &HistoryRule,
        now_ms: u64,
        mirrors: &[MirrorPosition],
    ) -> VolumeResult<CutPlan> {
        self.plan_cut_within(rule, now_ms, mirrors, &[])
    }

    /// Returns the commits that this node has had for the whole period of `rule`.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn expired_commits(&self, rule: &HistoryRule, now_ms: u64) -> VolumeResult<VersionVector> {
        let (view, times) = (self.view(), self.commit_times());
        let horizon_ms = rule.policy.horizon_ms(now_ms);
        let heads = view.heads.iter().map(|head| head.id).collect();
        let has_expired = |stamp: &Stamp| times.time_of(*stamp).arrived_ms <= horizon_ms;
        let mut vectors = Vec::new();
        for record in walk_records(&*view.stage, heads, has_expired)?.1 {
            vectors.push(commit::decode(&*view.stage, &record.id)?.head.seen);
        }
        let joined = commit::join_seen(vectors.iter().map(Vec::as_slice));
        Ok(joined.into_iter().collect())
    }

    /// Like [`Self::plan_cut`], with a point among the [`Self::expired_commits`] of other members.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn plan_cut_within(
        &self,
        rule: &HistoryRule,
        now_ms: u64,
        mirrors: &[MirrorPosition],
        limits: &[VersionVector],
    ) -> VolumeResult<CutPlan> {
        let (view, gaps) =
            self.run_on_worker(|it| it.volume.gaps().map(|gaps| (it.volume.view(), gaps)))??;
        let (records, _) = records_since(&view, &gaps.points)?;
        let (history, times) = (outline(&records), self.commit_times());
        let arrivals = commit_dates(&history, |stamp| {
            match limits.iter().all(|it| contains(it, &stamp)) {
                true => times.time_of(stamp).arrived_ms,
                false => u64::MAX,
            }
        });
        let (mut points, mut expired_commits) = (gaps.points.clone(), 0);
        let wanted = choose_point(&history, &arrivals, rule.policy.horizon_ms(now_ms));
        let (point, held_by) =
            self.limit_to_mirrors((&view, &gaps), (&records, &history), wanted, mirrors)?;
        if let Some(at) = point
            && self.differs_from_points(&view, &gaps, &records[at])?
        {
            let (commit, stamp) = (records[at].id, records[at].stamp);
            let seen = commit::decode(&*view.stage, &commit)?.head.seen;
            points.push(CutPoint {
                commit,
                stamp,
                seen,
            });
            points = latest_points(points);
            let expired = ancestry(&history, &history[at].parents);
            expired_commits = expired.into_iter().filter(|it| *it).count() as u64;
        }
        let midnights = [
            rule.policy.day_ends_ms(now_ms),
            rule.policy.month_ends_ms(now_ms),
        ]
        .concat();
        let time_of = |stamp| times.time_of(stamp).ms;
        let until_ms = points.iter().map(|it| time_of(it.stamp)).max().unwrap_or(0);
        let snapshots = choose_snapshots(
            &gaps,
            (&records, &history),
            midnights.into_iter(),
            until_ms,
            time_of,
        );
        let mut notes = gaps.cuts.iter().filter(|it| !it.1.points.is_empty());
        let is_new = points != gaps.points
            || !snapshots.iter().eq(gaps.snapshots())
            || notes.any(|it| it.1.ref_patterns != rule.ref_patterns);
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
            gaps,
            is_new,
            expired_commits,
            held_by,
        })
    }

    /// Returns whether more than the notes of cuts lies between the cut and `record`. Otherwise
    /// each note would cause the next one.
    fn differs_from_points(
        &self,
        view: &View,
        gaps: &HistoryGaps,
        record: &RecordOutline,
    ) -> VolumeResult<bool> {
        let other_refs = |state: crate::model::record::state::RecordState| {
            state.refs(self.source(view)).map(|mut refs| {
                refs.0.remove(CUT);
                refs
            })
        };
        for point in &gaps.points {
            let old = commit::decode(&*view.stage, &point.commit)?;
            if (old.state.ids, old.head.content) == (record.state.ids, record.content)
                && other_refs(old.state)? == other_refs(record.state)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn complete_plan(&self, plan: &CutPlan) -> VolumeResult<KeptHistory> {
        self.find_kept_history(&plan.view, &plan.gaps, plan.cut.clone())
    }

    /// Commits a plan. Returns `false` if the plan removes nothing or is outdated.
    ///
    /// # Errors
    /// Fails on an object store or journal error, without any effect.
    pub fn commit_cut(&self, plan: &CutPlan) -> VolumeResult<bool> {
        let kept = self.complete_plan(plan)?;
        if kept.cut.absent.is_empty() || kept.cut.points.is_empty() {
            return Ok(false);
        }
        let planned = plan.gaps.clone();
        self.run_on_worker(move |worker| {
            worker.commit(false)?;
            let (view, gaps) = (worker.volume.view(), worker.volume.gaps()?);
            let notes =
                |gaps: &HistoryGaps| -> Vec<Oid> { gaps.cuts.iter().map(|it| it.0.to).collect() };
            let cut = &kept.cut;
            if notes(&gaps) != notes(&planned)
                || !late_heads(&*view.stage, view.heads.iter(), &cut.points, &cut.examined)?
                    .is_empty()
            {
                return Ok(false);
            }
            let kept = match has_unexamined_push(&*view.stage, &view.heads, &cut.examined)? {
                true => worker.volume.find_kept_history(&view, &gaps, kept.cut)?,
                false => kept,
            };
            let work = GapCommit {
                cut: Some(kept),
                ..GapCommit::default()
            };
            worker.commit_gaps(&view, &gaps, work).map(|()| true)
        })?
    }

    /// Measures what the repository keeps under a plan.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn measure_history(&self, plan: &CutPlan) -> VolumeResult<HistoryUsage> {
        let (kept, objs) = (self.complete_plan(plan)?, &*plan.view.stage);
        let mut gaps = kept.object_gaps(&plan.gaps);
        gaps.edges.extend(&kept.ref_edges);
        let mut live = LiveObjects::new(self.repo.clone(), Arc::new(gaps));
        let heads = plan
            .view
            .heads
            .iter()
            .map(|head| head.id)
            .chain(kept.anchors());
        live.add(
            objs,
            heads.chain(kept.blobs).chain(kept.trees),
            PurgedBlobs::Skip,
        )?;
        self.flush_held()?;
        let kept_bytes = live.take_list().disk_bytes(&self.repo)?;
        live.add(
            objs,
            kept.ref_edges.iter().map(|it| it.1),
            PurgedBlobs::Skip,
        )?;
        let ref_bytes = live.take_list().disk_bytes(&self.repo)?;
        Ok(HistoryUsage {
            kept_bytes,
            ref_bytes,
        })
    }
}
