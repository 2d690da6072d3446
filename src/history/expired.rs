//! What remains of the history before a cut: the kept snapshots, and errors that name the policy.

use std::sync::Arc;

use super::snapshot::VolumeSnapshot;
use super::timeline::HistoryWalk;
use super::{HistoryCommit, HistoryError, HistoryResult, HistoryTip, VolumeHistory};
use crate::record::gaps::HistoryGaps;

fn seconds(ms: u64) -> i64 {
    i64::try_from(ms / 1000).unwrap_or(i64::MAX)
}

impl HistoryTip {
    fn gaps(&self) -> HistoryResult<HistoryGaps> {
        Ok(HistoryGaps::read(&*self.stage, [self.state.refs])?)
    }

    /// Returns the time from which every state is kept, in seconds, if the history is cut.
    ///
    /// # Errors
    /// Fails if a note cannot be read.
    pub fn complete_from(&self) -> HistoryResult<Option<i64>> {
        Ok(self.gaps()?.complete_from_ms().map(seconds))
    }

    /// Turns the error for something unknown into one that names the cut as a possible cause.
    pub(super) fn blame_cut(&self, error: HistoryError) -> HistoryError {
        let what = match &error {
            HistoryError::NoSpec(spec)
                if spec
                    .bytes()
                    .all(|b| b.is_ascii_hexdigit() || b"._-\"".contains(&b)) =>
            {
                spec.clone()
            }
            HistoryError::NoPath(path) => path.to_string(),
            _ => return error,
        };
        match self.complete_from() {
            Ok(Some(from)) => HistoryError::UnknownOrExpired { what, from },
            _ => error,
        }
    }
}

impl VolumeHistory {
    /// Returns the latest commit of each kept snapshot, latest first.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn kept_snapshots(&self, now: &HistoryTip) -> HistoryResult<Vec<Arc<HistoryCommit>>> {
        let gaps = now.gaps()?;
        let latest = gaps
            .snapshots()
            .into_iter()
            .filter_map(|it| it.commits.first());
        latest.map(|id| self.load_commit(id)).collect()
    }

    /// Walks the history, and then the kept snapshots.
    pub(super) fn walk_with_snapshots(&self, now: &HistoryTip) -> HistoryResult<HistoryWalk<'_>> {
        let snapshots = self.kept_snapshots(now)?.into_iter().map(|it| it.id);
        self.walk(&Vec::from_iter(now.heads.iter().copied().chain(snapshots)))
    }

    /// Returns the state at a time before the cut, or `None` for a later time.
    pub(super) fn before_cut(
        &self,
        now: &HistoryTip,
        at_ms: i64,
    ) -> HistoryResult<Option<VolumeSnapshot>> {
        let (gaps, at_ms) = (now.gaps()?, u64::try_from(at_ms).unwrap_or(0));
        let Some(from_ms) = gaps.complete_from_ms().filter(|ms| at_ms < *ms) else {
            return Ok(None);
        };
        match gaps.snapshots().into_iter().find(|it| it.from_ms <= at_ms) {
            Some(kept) if at_ms < kept.until_ms => self.merged_snapshot(&kept.commits).map(Some),
            earlier => Err(HistoryError::Expired {
                from: seconds(from_ms),
                snapshot: earlier.map(|it| seconds(it.from_ms)),
            }),
        }
    }
}
