//! Keeps a cut from passing the commits that the servers of mirrors have.
//!
//! A cut at a record removes the ancestors of the record's exported commit. A pull needs the
//! server's commit as its base. A push also needs every commit that the server lacks, with its
//! parents, because git refuses to receive a commit whose parents are cut off.
//!
//! Invariant: a mirror whose commit is unknown, or not on the default branch, allows no cut.
//! Threads: any that may block.

use std::collections::HashSet;

use cellfs_base::id::Oid;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::cut_point::{CommitOutline, ancestry};
use cellfs_model::record::RecordResult;
use cellfs_model::record::commit_graph::{CommitGraph, GraphCache};
use cellfs_model::record::removal::HistoryRemovals;

use super::HistoryRemover;
use super::kept::RecordOutline;

/// What a node knows of the server of one mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MirrorPosition {
    /// The mirror's id.
    pub id: String,
    /// The URL without credentials.
    pub url: String,
    /// The server's branch after a successful round. An outdated value only keeps more.
    pub commit: Option<Oid>,
    /// Whether the volume pushes to the server.
    pub pushes: bool,
    /// Whether the last round succeeded, and no absent member can be pushing on its own.
    pub is_in_step: bool,
}

/// Returns the commits at which a cut would remove something that the server's branch needs.
fn commits_past(
    graph: CommitGraph<'_>,
    tips: &[Oid],
    exports: &[Oid],
    server: Oid,
    pushes: bool,
) -> RecordResult<HashSet<Oid>> {
    let mut needed = HashSet::from([server]);
    let mut past = HashSet::new();
    // A push sends each unsent commit with its parents, so those parents must stay too.
    if pushes {
        for unsent in graph.range(tips, &[server])? {
            needed.extend(graph.node(unsent)?.parents.iter());
            past.insert(unsent);
        }
    }
    for id in graph.range(exports, &[])?.into_iter().rev() {
        let parents = graph.node(id)?.parents;
        if parents
            .iter()
            .any(|parent| needed.contains(parent) || past.contains(parent))
        {
            past.insert(id);
        }
    }
    Ok(past)
}

/// Flags the records at which a cut would pass a mirror. `exports` has the exported commit of each
/// record, and `tips` those of the heads.
fn flag_passing(
    graph: CommitGraph<'_>,
    history: &[CommitOutline],
    tips: &[Oid],
    exports: &[Option<Oid>],
    mirror: &MirrorPosition,
) -> RecordResult<Vec<bool>> {
    let server = match mirror.commit {
        Some(id) if graph.is_commit(id)? && graph.range(&[id], tips)?.is_empty() => id,
        _ => return Ok(vec![true; history.len()]),
    };
    let all: Vec<Oid> = exports.iter().flatten().copied().collect();
    let past = commits_past(graph, tips, &all, server, mirror.pushes)?;
    // Later records with the same export can have tags that the server lacks. An absent member may
    // lack those records, and a cut at one of them would disown what that member has pushed.
    let stops_at_first = mirror.pushes && !mirror.is_in_step;
    let mut flags: Vec<bool> = Vec::with_capacity(history.len());
    for (record, export) in history.iter().zip(exports) {
        let follows = |at: &usize| {
            flags.get(*at) == Some(&true) || stops_at_first && exports[*at] == Some(server)
        };
        let passes = export.is_some_and(|id| past.contains(&id));
        flags.push(passes || record.parents.iter().any(follows));
    }
    Ok(flags)
}

/// Returns the point at or before `wanted` at which no flagged record loses a parent.
fn retreat(history: &[CommitOutline], passing: &[bool], wanted: usize) -> Option<usize> {
    if !passing[wanted] {
        return Some(wanted);
    }
    let before = ancestry(history, &[wanted]);
    let may_go = |at: &usize| before[*at] && !passing[*at];
    let staying = (0..history.len()).filter(|at| !may_go(at));
    let forks = staying.flat_map(|at| &history[at].parents).copied();
    forks.filter(may_go).min()
}

impl HistoryRemover {
    /// Moves the point `wanted` back until it passes no mirror. Also returns the mirrors that keep
    /// an earlier state in this way.
    pub(super) fn limit_to_mirrors(
        &self,
        view: &View,
        removals: &HistoryRemovals,
        records: &[RecordOutline],
        history: &[CommitOutline],
        wanted: Option<usize>,
        mirrors: &[MirrorPosition],
    ) -> VolumeResult<(Option<usize>, Vec<MirrorPosition>)> {
        let Some(wanted) = wanted.filter(|_| !mirrors.is_empty()) else {
            return Ok((wanted, Vec::new()));
        };
        let export = |content| self.export.commit_in(&view.heads, content);
        let exports = records
            .iter()
            .map(|record| record.content.map(export).transpose());
        let exports = exports.collect::<VolumeResult<Vec<_>>>()?;
        let tips = self.export.head_commits(view)?;
        // Until the prune, the repository has more history than the branch.
        let objs = removals.cut_store(&*view.stage);
        let cache = GraphCache::default();
        let graph = cache.over(&objs);
        let mut passing = vec![false; history.len()];
        let mut holding = Vec::new();
        for mirror in mirrors {
            let flags = flag_passing(graph, history, &tips, &exports, mirror)?;
            holding.extend(flags[wanted].then(|| mirror.clone()));
            passing
                .iter_mut()
                .zip(flags)
                .for_each(|(all, one)| *all |= one);
        }

        let point = retreat(history, &passing, wanted);
        if !self.keeps_other_states(view, records, history, point, wanted)? {
            holding.clear();
        }
        Ok((point, holding))
    }

    /// Returns whether a cut at `point` keeps more than a cut at `wanted`, apart from notes.
    fn keeps_other_states(
        &self,
        view: &View,
        records: &[RecordOutline],
        history: &[CommitOutline],
        point: Option<usize>,
        wanted: usize,
    ) -> VolumeResult<bool> {
        let state_of = |record: &RecordOutline| record.without_cuts(self.store.source(view));
        let removed_by =
            |point: Option<usize>| ancestry(history, point.map_or(&[], |at| &history[at].parents));
        let expired = removed_by(Some(wanted));
        let removed = removed_by(point);
        let latest = state_of(&records[wanted])?;
        for at in (0..records.len()).filter(|at| expired[*at] && !removed[*at]) {
            if state_of(&records[at])? != latest {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::stamp::Stamp;
    use cellfs_model::record::git_commit::{EMAIL, GitCommit, NAME, identity};
    use cellfs_model::record::git_tree;
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;

    /// A history in which each record exports a commit of its own, with the same parents.
    struct TestHistory {
        objs: MemoryStore,
        records: Vec<CommitOutline>,
        exports: Vec<Option<Oid>>,
    }

    impl TestHistory {
        fn new(parents: &[Vec<usize>]) -> Self {
            let objs = MemoryStore::default();
            let mut exports = Vec::<Option<Oid>>::new();
            for (n, parents) in parents.iter().enumerate() {
                let commit = GitCommit {
                    tree: git_tree::put(&objs, Vec::new()).unwrap(),
                    parents: parents.iter().filter_map(|at| exports[*at]).collect(),
                    author: identity(NAME, EMAIL, 0),
                    committer: identity(NAME, EMAIL, 0),
                    extra: Vec::new(),
                    message: format!("{n}\n").into_bytes(),
                };
                exports.push(Some(commit.put(&objs).unwrap()));
            }

            let outline = |parents: &Vec<usize>| CommitOutline {
                stamp: Stamp::default(),
                parents: parents.clone(),
            };
            let records = parents.iter().map(outline).collect();
            Self {
                objs,
                records,
                exports,
            }
        }

        /// Returns the point of a cut that would otherwise be at the last record.
        fn point(&self, server: Option<usize>, pushes: bool, is_in_step: bool) -> Option<usize> {
            let mirror = MirrorPosition {
                commit: server.and_then(|at| self.exports[at]),
                pushes,
                is_in_step,
                ..MirrorPosition::default()
            };
            let cache = GraphCache::default();
            let graph = cache.over(&self.objs);
            let last = self.records.len() - 1;
            let tips = self.exports[last].as_slice();
            let flags = flag_passing(graph, &self.records, tips, &self.exports, &mirror).unwrap();
            retreat(&self.records, &flags, last)
        }
    }

    #[test]
    fn cut_stops_at_the_commit_of_the_server() {
        let history = TestHistory::new(&[vec![], vec![0], vec![1], vec![1], vec![3]]);
        for pushes in [false, true] {
            let point = |server| history.point(server, pushes, true);
            assert_eq!([point(Some(4)), point(Some(3))], [Some(4), Some(1)]);
            // A forced push has replaced commit 2.
            assert_eq!([point(None), point(Some(2))], [None, None]);
        }
    }

    #[test]
    fn records_without_news_for_the_server_go_only_while_it_is_in_step() {
        let mut history = TestHistory::new(&[vec![], vec![0], vec![1], vec![2]]);
        let second = history.exports[1];
        history.exports[2..].fill(second);
        assert_eq!(history.point(Some(1), true, true), Some(3));
        assert_eq!(history.point(Some(1), true, false), Some(1));
        assert_eq!(history.point(Some(1), false, false), Some(3));
    }

    #[test]
    fn server_keeps_its_commit_and_unsent_commits_keep_their_parents() {
        let mut cuts = 0;
        for seed in 0..300 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut parents_of = |n: usize| -> Vec<usize> {
                let count = random.usize(1..3).min(n);
                (0..count)
                    .map(|_| random.usize(n.saturating_sub(4)..n))
                    .collect()
            };
            let history = TestHistory::new(&(0..20).map(&mut parents_of).collect::<Vec<_>>());
            let records = &history.records;
            let server = random.usize(..20);
            let pushes = random.bool();
            let Some(point) = history.point(Some(server), pushes, true) else {
                continue;
            };
            let removed = ancestry(records, &records[point].parents);
            cuts += usize::from(removed.contains(&true));
            assert!(!removed[server], "seed {seed}");
            let on_branch = ancestry(records, &[19]);
            let sent = ancestry(records, &[server]);
            for at in (0..20).filter(|at| pushes && on_branch[*at] && !sent[*at]) {
                let loses =
                    removed[at] || records[at].parents.iter().any(|parent| removed[*parent]);
                assert!(!loses, "seed {seed}");
            }
        }
        assert!(cuts > 50, "{cuts}");
    }
}
