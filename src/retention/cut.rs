//! Chooses where to cut a history, and which older states to keep.
//!
//! Invariant: the cut removes no parent of a commit that was unknown at the horizon. A clone that
//! was current at the horizon therefore has every commit that loses a parent, and git accepts the
//! clone's next pull.

use crate::base::stamp::Stamp;

/// One commit of a history. A history is a slice of outlines in ascending stamp order.
#[derive(Clone, Debug)]
pub struct CommitOutline {
    /// The commit's dot and time.
    pub stamp: Stamp,
    /// The positions of the parents that the history has.
    pub parents: Vec<usize>,
}

/// Flags the commits at `tips` and their ancestors.
#[must_use]
pub fn ancestry(history: &[CommitOutline], tips: &[usize]) -> Vec<bool> {
    let (mut flags, mut stack) = (vec![false; history.len()], tips.to_vec());
    while let Some(at) = stack.pop() {
        if !std::mem::replace(&mut flags[at], true) {
            stack.extend(&history[at].parents);
        }
    }
    flags
}

/// Returns the position of the commit whose ancestors may go, given that every state after
/// `horizon_ms` must stay.
#[must_use]
pub fn choose_point(history: &[CommitOutline], horizon_ms: u64) -> Option<usize> {
    let latest = count_before(history, horizon_ms.saturating_add(1)).checked_sub(1)?;
    let known = ancestry(history, &[latest]);
    let unknown = history
        .iter()
        .zip(&known)
        .filter(|(_, is_known)| !**is_known);
    let forks = unknown
        .flat_map(|(commit, _)| &commit.parents)
        .filter(|at| known[**at]);
    // Parents have earlier stamps, so no other fork is an ancestor of the earliest one.
    forks.copied().chain([latest]).min()
}

/// The state of a history at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateOutline {
    /// The positions of the heads, latest first.
    pub heads: Vec<usize>,
    /// The time of the latest head.
    pub from_ms: u64,
    /// The time of the next commit.
    pub until_ms: u64,
}

/// Returns the state just before `time_ms`, if the history has commits on both sides of that time.
#[must_use]
pub fn state_before(history: &[CommitOutline], time_ms: u64) -> Option<StateOutline> {
    let (earlier, later) = history.split_at(count_before(history, time_ms));
    let mut is_head = vec![true; earlier.len()];
    for parent in earlier.iter().flat_map(|commit| &commit.parents) {
        // Only a faulty member stamps a commit before its parent.
        if let Some(flag) = is_head.get_mut(*parent) {
            *flag = false;
        }
    }
    Some(StateOutline {
        heads: (0..earlier.len()).rev().filter(|at| is_head[*at]).collect(),
        from_ms: earlier.last()?.stamp.hlc.wall_ms(),
        until_ms: later.first()?.stamp.hlc.wall_ms(),
    })
}

fn count_before(history: &[CommitOutline], time_ms: u64) -> usize {
    history.partition_point(|commit| commit.stamp.hlc.wall_ms() < time_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::stamp::Hlc;

    /// Builds a history whose commit `n` has the time `10 * (n + 1)`.
    fn history(parents: &[Vec<usize>]) -> Vec<CommitOutline> {
        let outline = |(parents, n): (&Vec<usize>, u64)| CommitOutline {
            stamp: Stamp {
                hlc: Hlc::default().tick(10 * n),
                seq: n,
                ..Stamp::default()
            },
            parents: parents.clone(),
        };
        parents.iter().zip(1..).map(outline).collect()
    }

    #[test]
    fn cut_waits_for_a_branch_that_spans_the_horizon() {
        let commits = history(&[vec![], vec![0], vec![1], vec![2], vec![1], vec![3, 4]]);
        let points = [9, 10, 39, 45, 59, 60].map(|ms| choose_point(&commits, ms));
        assert_eq!(points, [None, Some(0), Some(1), Some(1), Some(1), Some(5)]);
        let state = StateOutline {
            heads: vec![4, 3],
            from_ms: 50,
            until_ms: 60,
        };
        assert_eq!(state_before(&commits, 60), Some(state));
        assert_eq!(
            (state_before(&commits, 10), state_before(&commits, 61)),
            (None, None)
        );
    }

    #[test]
    fn commits_after_the_horizon_keep_their_parents() {
        let mut cuts = 0;
        for seed in 0..2_000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut parents_of = |n: usize| -> Vec<usize> {
                let count = random.usize(1..3).min(n);
                (0..count)
                    .map(|_| random.usize(n.saturating_sub(4)..n))
                    .collect()
            };
            let commits = history(&(0..30).map(&mut parents_of).collect::<Vec<_>>());
            let horizon_ms = seed % 320;
            let Some(point) = choose_point(&commits, horizon_ms) else {
                continue;
            };
            let removed = ancestry(&commits, &commits[point].parents);
            cuts += usize::from(removed.contains(&true));
            for (at, commit) in commits.iter().enumerate() {
                let loses = removed[at] || commit.parents.iter().any(|it| removed[*it]);
                assert!(
                    !loses || commit.stamp.hlc.wall_ms() <= horizon_ms,
                    "seed {seed}"
                );
            }
        }
        assert!(cuts > 500, "{cuts}");
    }
}
