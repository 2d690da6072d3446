//! What remains of the history before a cut: the kept snapshots, this node's local history, and
//! errors that name the policy.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_model::record::local_history::LocalHistory;
use cellfs_model::record::removal::{HistoryRemovals, KeptSnapshot};
use cellfs_storage::git::objects::ObjectStore;

use super::snapshot::VolumeSnapshot;
use super::{HistoryCommit, HistoryError, HistoryResult, HistoryTip, VolumeHistory};

pub(super) fn seconds(ms: u64) -> i64 {
    i64::try_from(ms / 1000).unwrap_or(i64::MAX)
}

impl HistoryTip {
    pub(super) fn removals(&self) -> HistoryResult<HistoryRemovals> {
        Ok(HistoryRemovals::read(&*self.stage, [self.state.refs])?)
    }
}

/// Returns the snapshots of the cut and of the local history, latest first.
fn all_snapshots<'a>(
    removals: &'a HistoryRemovals,
    local: &'a LocalHistory,
) -> Vec<&'a KeptSnapshot> {
    let all = BTreeSet::from_iter(removals.snapshots().into_iter().chain(&local.snapshots));
    all.into_iter().rev().collect()
}

impl VolumeHistory {
    pub(super) fn local_history(&self) -> LocalHistory {
        let mut local = LocalHistory::load(self.repo.path());
        // The list may be from before a prune.
        let is_stored = |id: &Oid| !matches!(self.repo.has(id), Ok(false));
        local.tips.retain(is_stored);
        local.oldest = local.oldest.filter(is_stored);
        local
            .snapshots
            .retain(|snapshot| snapshot.commits.iter().all(is_stored));
        local
    }

    /// Returns the heads, and the tips of the local history.
    pub(super) fn all_tips(&self, now: &HistoryTip) -> Vec<Oid> {
        [&now.heads[..], &self.local_history().tips].concat()
    }

    /// Returns the time at which this node's history begins, in seconds, if earlier commits are gone.
    ///
    /// # Errors
    /// Fails if a note or a commit cannot be read.
    pub fn complete_from(&self, now: &HistoryTip) -> HistoryResult<Option<i64>> {
        let Some(id) = self.local_history().oldest else {
            let from = now.removals()?.complete_from(self.repo.commit_times());
            return Ok(from.map(|from| from.seconds()));
        };
        let oldest = self.load_commit(&id)?;
        Ok(oldest
            .lacks_parents
            .then(|| self.time_of(oldest.stamp).seconds()))
    }

    /// Turns the error for something unknown into one that names the cut as a possible cause.
    pub(super) fn blame_cut(&self, now: &HistoryTip, error: HistoryError) -> HistoryError {
        let is_id_byte = |b: u8| b.is_ascii_hexdigit() || b"._-\"".contains(&b);
        let what = match &error {
            HistoryError::NoSpec(spec) if spec.bytes().all(is_id_byte) => spec.clone(),
            HistoryError::NoPath(path) => path.to_string(),
            _ => return error,
        };
        match self.complete_from(now) {
            Ok(Some(from)) => HistoryError::UnknownOrExpired { what, from },
            _ => error,
        }
    }

    /// Returns the latest commit of each kept snapshot, latest first.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn kept_snapshots(&self, now: &HistoryTip) -> HistoryResult<Vec<Arc<HistoryCommit>>> {
        let removals = now.removals()?;
        let local = self.local_history();
        let all = all_snapshots(&removals, &local).into_iter();
        let latest = all.filter_map(|snapshot| snapshot.commits.first());
        latest.map(|id| Ok(self.load_commit(id)?)).collect()
    }

    /// Returns the states that can stand for the one before a cut, latest first. A node that has missed the commits just
    /// before the cut has the last one that it received.
    pub(super) fn states_before_cut(
        &self,
        now: &HistoryTip,
    ) -> HistoryResult<Vec<Arc<HistoryCommit>>> {
        let mut states = self.kept_snapshots(now)?;
        for tip in self.local_history().tips {
            states.push(self.load_commit(&tip)?);
        }
        states.sort_by_key(|commit| std::cmp::Reverse(commit.stamp));
        Ok(states)
    }

    /// Returns the heads, the tips of the local history, and the kept snapshots.
    pub(super) fn tips_with_snapshots(&self, now: &HistoryTip) -> HistoryResult<Vec<Oid>> {
        let snapshots = self
            .kept_snapshots(now)?
            .into_iter()
            .map(|snapshot| snapshot.id);
        let mut tips = self.all_tips(now);
        tips.extend(snapshots);
        Ok(tips)
    }

    /// Returns the state at a time before the cut, or `None` for a later time.
    pub(super) fn before_cut(
        &self,
        now: &HistoryTip,
        at_ms: u64,
    ) -> HistoryResult<Option<VolumeSnapshot>> {
        let removals = now.removals()?;
        let Some(cut) = removals
            .complete_from(self.repo.commit_times())
            .filter(|start| at_ms < start.ms)
        else {
            return Ok(None);
        };
        let local = self.local_history();
        let mut shown = Vec::new();
        let mut first = cut.seconds();
        if let Some(oldest) = local.oldest {
            let found = self.commits_up_to(&self.all_tips(now), at_ms)?;
            let from = self.time_of(self.load_commit(&oldest)?.stamp);
            first = from.seconds();
            match (found.has_hole, found.tips.is_empty()) {
                (false, false) => return self.merged_snapshot(&found.tips).map(Some),
                (true, false) if from.ms <= at_ms => shown = found.tips,
                _ => {}
            }
        }

        let snapshots = all_snapshots(&removals, &local);
        let mut earlier = snapshots
            .into_iter()
            .filter(|snapshot| snapshot.has_period() && snapshot.from_ms <= at_ms);
        if let Some(kept) = earlier.clone().find(|snapshot| at_ms < snapshot.until_ms) {
            return self.merged_snapshot(&kept.commits).map(Some);
        }

        // This node was away, and the cut has removed the commits that it missed.
        if !shown.is_empty() {
            return self.merged_snapshot(&shown).map(Some);
        }
        match self.complete_from(now)? {
            Some(from) => Err(HistoryError::Expired {
                from,
                snapshot: earlier.next().map(|snapshot| seconds(snapshot.from_ms)),
            }),
            // The local history reaches back to the first commit.
            None => Err(HistoryError::BeforeFirst { first }),
        }
    }
}
