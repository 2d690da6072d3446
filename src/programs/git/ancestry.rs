//! Finds the state that two concurrent heads began with.
//!
//! If both sides have merged the same concurrent commits, each has repaired them by itself. The
//! base is then the repaired join of those commits, which this module derives in memory.
//! Threads: any.

use std::cell::Cell;

use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_model::merge::join::{self, MergeHead};
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::commit::{has_seen, join_seen};
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore, change, git_commit};

use super::sides::RepositorySide;
use super::{JoinedStates, MergeBasis, REPAIR_MESSAGE, RepairPlanner};

/// One merge derives at most this many repaired bases. Older bases count as they were joined.
const DERIVED_BASES_MAX: u64 = 16;
/// The repairs inside derived bases use the branches below this one. No commit is stored on them.
const DERIVED_BRANCHES_END: u64 = u64::MAX - 16;

/// Returns what decides between the heads `ours` and the head `theirs`.
pub(super) fn find_basis(
    planner: RepairPlanner<'_>,
    ours: &[MergeHead],
    theirs: &MergeHead,
) -> RecordResult<MergeBasis> {
    let our_seen = join_seen(ours.iter().map(|head| head.seen.as_slice()));
    let our_commits = ours.iter().map(|head| head.commit).collect();
    let we_only_repaired = has_only_repairs(planner.src, our_commits, &theirs.seen)?;
    let they_only_repaired = has_only_repairs(planner.src, vec![theirs.commit], &our_seen)?;
    match (we_only_repaired, they_only_repaired) {
        (true, true) => Ok(MergeBasis::EitherSide),
        (true, false) => Ok(MergeBasis::Leader(RepositorySide::Second)),
        (false, true) => Ok(MergeBasis::Leader(RepositorySide::First)),
        (false, false) => {
            let finder = BaseFinder {
                planner,
                derived_count: Cell::new(0),
            };
            finder.base_of(ours, theirs)
        }
    }
}

/// Returns whether `heads` have only repairs beyond the commits in `seen`.
fn has_only_repairs(
    src: RecordStore<'_>,
    heads: Vec<Oid>,
    seen: &[(BranchId, u64)],
) -> RecordResult<bool> {
    for record in Ancestry::beyond(src.objs, heads, seen) {
        let record = record?;
        let content = record.head.content.filter(|_| !record.lacks_parents());
        let Some(content) = content else {
            return Ok(false);
        };
        if git_commit::read(src.objs, &content)?.message != REPAIR_MESSAGE.as_bytes() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the latest commits that both sides have seen.
fn common_ancestors(
    src: RecordStore<'_>,
    ours: &[MergeHead],
    theirs: &MergeHead,
) -> RecordResult<Vec<MergeHead>> {
    let our_seen = join_seen(ours.iter().map(|head| head.seen.as_slice()));
    let mut common = Vec::new();
    // A cut can hide the way from one side. The side that was away still has its own.
    if !add_seen_ancestors(src, vec![theirs.commit], &our_seen, &mut common)? {
        let our_commits = ours.iter().map(|head| head.commit).collect();
        add_seen_ancestors(src, our_commits, &theirs.seen, &mut common)?;
        common.sort_by_key(|head| head.commit);
        common.dedup_by_key(|head| head.commit);
    }
    Ok(join::maximal(&common).into_iter().cloned().collect())
}

/// Adds the nearest ancestors of `tips` that `seen` covers to `common`. Returns `false` if a cut
/// has removed commits on the way.
fn add_seen_ancestors(
    src: RecordStore<'_>,
    tips: Vec<Oid>,
    seen: &[(BranchId, u64)],
    common: &mut Vec<MergeHead>,
) -> RecordResult<bool> {
    let mut is_complete = true;
    let mut walk = Ancestry::new(src.objs, tips, AncestryOrder::DepthFirst);
    while let Some(record) = walk.try_next()? {
        if has_seen(seen, record.head.stamp.dot()) {
            common.push(MergeHead::from(&record));
            walk.skip_parents();
        } else {
            is_complete &= !record.lacks_parents();
        }
    }
    Ok(is_complete)
}

/// Derives the bases for one merge.
struct BaseFinder<'a> {
    planner: RepairPlanner<'a>,
    derived_count: Cell<u64>,
}

impl BaseFinder<'_> {
    fn base_of(&self, ours: &[MergeHead], theirs: &MergeHead) -> RecordResult<MergeBasis> {
        let ancestors = common_ancestors(self.planner.src, ours, theirs)?;
        let Some((first, rest)) = ancestors.split_first() else {
            return Ok(MergeBasis::Base {
                state: RecordState::empty(self.planner.src)?,
                is_derived: false,
            });
        };
        let mut merged = first.clone();
        for next in rest {
            merged = self.merge(&merged, next)?;
        }
        Ok(MergeBasis::Base {
            state: merged.state,
            is_derived: !rest.is_empty(),
        })
    }

    /// Returns a head that has the repaired join of two heads.
    fn merge(&self, first: &MergeHead, second: &MergeHead) -> RecordResult<MergeHead> {
        let RepairPlanner { src, dots, .. } = self.planner;
        let joined = join::join(src, dots, &[first.clone(), second.clone()])?;
        self.derived_count.set(self.derived_count.get() + 1);
        let stamp = Stamp {
            hlc: first.stamp.hlc.max(second.stamp.hlc),
            branch: BranchId(DERIVED_BRANCHES_END - self.derived_count.get()),
            seq: 1,
        };

        let mut state = joined;
        if self.derived_count.get() <= DERIVED_BASES_MAX {
            let minted = Cell::new(0);
            let mint_id = || FileId {
                branch: stamp.branch.0,
                n: minted.replace(minted.get() + 1),
            };
            let planner = RepairPlanner {
                mint_id: &mint_id,
                ..self.planner
            };
            let states = JoinedStates {
                sides: [first.state, second.state],
                merged: joined,
            };
            let changes = planner.plan(&states, || {
                self.base_of(std::slice::from_ref(first), second)
            })?;
            if !changes.is_empty() {
                state = change::apply(src, dots, &joined, stamp, &changes)?;
            }
        }

        let own = [(stamp.branch, stamp.seq)];
        Ok(MergeHead {
            stamp,
            state,
            seen: join_seen([&first.seen[..], &second.seen[..], &own[..]]),
            ..second.clone()
        })
    }
}
