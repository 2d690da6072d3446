//! Chooses where to cut a history, and which older states to keep.
//!
//! Invariant: the cut removes no parent of a commit that was unknown at the horizon. A clone that
//! was current at the horizon therefore has every commit that loses a parent, and git accepts the
//! clone's next pull.

use cellfs_base::stamp::Stamp;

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
    let mut flags = vec![false; history.len()];
    let mut stack = tips.to_vec();
    while let Some(at) = stack.pop() {
        if !std::mem::replace(&mut flags[at], true) {
            stack.extend(&history[at].parents);
        }
    }
    flags
}

/// Flags the commits that have a child for which `has_expired` holds. No state of the kept period
/// has such a commit as a head.
#[must_use]
pub fn superseded(history: &[CommitOutline], has_expired: impl Fn(Stamp) -> bool) -> Vec<bool> {
    let mut flags = vec![false; history.len()];
    for commit in history.iter().filter(|commit| has_expired(commit.stamp)) {
        commit.parents.iter().for_each(|at| flags[*at] = true);
    }
    flags
}

/// Returns the time of each commit, raised to that of its ancestors.
#[must_use]
pub fn commit_dates(history: &[CommitOutline], time_of: impl Fn(Stamp) -> u64) -> Vec<u64> {
    let mut dates: Vec<u64> = Vec::with_capacity(history.len());
    for commit in history {
        // Only a faulty member stamps a commit before its parent.
        let parents = commit
            .parents
            .iter()
            .filter_map(|at| dates.get(*at).copied());
        dates.push(parents.fold(time_of(commit.stamp), u64::max));
    }
    dates
}

/// Returns the position of the commit whose ancestors may go, given that every state after
/// `horizon_ms` must stay. `dates` comes from [`commit_dates`].
#[must_use]
pub fn choose_point(history: &[CommitOutline], dates: &[u64], horizon_ms: u64) -> Option<usize> {
    let latest = dates.iter().rposition(|ms| *ms <= horizon_ms)?;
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
pub fn state_before(
    history: &[CommitOutline],
    dates: &[u64],
    time_ms: u64,
) -> Option<StateOutline> {
    let earlier = || (0..history.len()).filter(|at| dates[*at] < time_ms);
    let mut is_head = vec![true; history.len()];
    for parent in earlier().flat_map(|at| &history[at].parents) {
        is_head[*parent] = false;
    }
    Some(StateOutline {
        heads: earlier().rev().filter(|at| is_head[*at]).collect(),
        from_ms: earlier().map(|at| dates[at]).max()?,
        until_ms: dates.iter().copied().filter(|ms| *ms >= time_ms).min()?,
    })
}

#[cfg(test)]
mod tests {
    use cellfs_base::stamp::Hlc;

    use super::*;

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

    fn dates(history: &[CommitOutline]) -> Vec<u64> {
        commit_dates(history, |stamp| stamp.hlc.wall_ms())
    }

    #[test]
    fn dates_decide_and_not_the_order_of_stamps() {
        // Commit 1 has the earlier stamp and the later date. Commit 3 claims to precede its parent.
        let commits = history(&[vec![], vec![0], vec![0], vec![1, 2]]);
        let dates = commit_dates(&commits, |stamp| {
            [0, 5, 90, 20, 7][usize::try_from(stamp.seq).unwrap()]
        });
        assert_eq!(dates, [5, 90, 20, 90]);
        assert_eq!(choose_point(&commits, &dates, 50), Some(0));
        assert_eq!(state_before(&commits, &dates, 50).unwrap().heads, [2]);
        let flags = superseded(&commits, |stamp| stamp.seq == 3);
        assert_eq!(flags, [true, false, false, false]);
    }

    #[test]
    fn cut_waits_for_a_branch_that_spans_the_horizon() {
        let commits = history(&[vec![], vec![0], vec![1], vec![2], vec![1], vec![3, 4]]);
        let points = [9, 10, 39, 45, 59, 60].map(|ms| choose_point(&commits, &dates(&commits), ms));
        assert_eq!(points, [None, Some(0), Some(1), Some(1), Some(1), Some(5)]);
        let state = StateOutline {
            heads: vec![4, 3],
            from_ms: 50,
            until_ms: 60,
        };
        assert_eq!(state_before(&commits, &dates(&commits), 60), Some(state));
        assert_eq!(
            [10, 61].map(|ms| state_before(&commits, &dates(&commits), ms)),
            [None, None]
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
            let Some(point) = choose_point(&commits, &dates(&commits), horizon_ms) else {
                continue;
            };
            let removed = ancestry(&commits, &commits[point].parents);
            cuts += usize::from(removed.contains(&true));
            for (at, commit) in commits.iter().enumerate() {
                let loses = removed[at] || commit.parents.iter().any(|parent| removed[*parent]);
                assert!(
                    !loses || commit.stamp.hlc.wall_ms() <= horizon_ms,
                    "seed {seed}"
                );
            }
        }
        assert!(cuts > 500, "{cuts}");
    }
}
