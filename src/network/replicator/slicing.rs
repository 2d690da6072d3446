//! Divides a long history into slices, so that neither side of a fetch holds all its ids in memory.
//!
//! A slice ends at a set of record commits, and has what those commits add to the slice before. The last slice ends at the
//! wanted heads. Members with the same history choose the same ends, so any of them can go on with a fetch.
//!
//! Invariant: all slices together have what one response would have, whichever ends are chosen. Version vectors only decide
//! how even the slices are. Threads: any that may block.

use std::collections::{BTreeMap, HashMap};

use cellfs_base::id::{BranchId, Oid};
use cellfs_base::stamp::Dot;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::commit::{self, RecordCommit, has_seen, join_seen};
use cellfs_storage::git::closure::MissingObjects;
use cellfs_storage::git::incoming::{self, IncomingError};
use cellfs_storage::git::objects::{CutStore, ObjectStore};

use super::exchange::{
    self, HaveSet, common_ancestors, filter_present, read_removals, with_ref_values,
};

/// About so many objects belong to the edit of one file.
const OBJECTS_PER_COMMIT: u64 = 12;

/// The ends of all slices but the last, the oldest first.
#[derive(Debug, Default)]
pub struct SliceEnds(Vec<Vec<(Oid, Dot)>>);

impl SliceEnds {
    /// Returns whether the history fits into one slice.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The objects of one slice.
#[derive(Debug)]
pub struct HistorySlice {
    /// What the slice adds to the slices before.
    pub objects: MissingObjects,
    /// The commits at which the slice ends, or none for the last slice.
    pub ends: Vec<Oid>,
    /// The number of slices that follow.
    pub slices_left: usize,
}

/// A request for the history of `want`, with the store that serves it. Every wanted commit must be local.
#[derive(Debug)]
pub struct HistorySlicer<'a> {
    /// The sender's objects.
    pub held: &'a dyn ObjectStore,
    /// The sender's decoded records.
    pub cache: &'a TrieCache,
    /// The wanted heads.
    pub want: &'a [Oid],
    /// What the requester had before the first slice.
    pub have: &'a HaveSet,
}

/// Returns the number of commits that a commit has seen, which exceeds that of each parent.
fn depth_of(commit: &RecordCommit) -> u128 {
    let seen = commit.head.seen.iter();
    seen.map(|(_, seq)| u128::from(*seq)).sum()
}

impl HistorySlicer<'_> {
    /// Returns what the requester has seen if it also has the history of `commits`.
    fn seen_with(&self, commits: &[Oid]) -> Vec<(BranchId, u64)> {
        let known = filter_present(self.held, commits).into_iter();
        let known = Vec::from_iter(known.filter_map(|id| commit::decode(self.held, &id).ok()));
        let vectors = known.iter().map(|commit| &commit.head.seen[..]);
        join_seen(vectors.chain([&self.have.seen[..]]))
    }

    /// Chooses where the slices end. Reads each missing record commit, and keeps only one for each concurrent branch.
    #[must_use]
    pub fn choose_ends(&self, slice_objects: u64) -> SliceEnds {
        let removals = read_removals(self.held, self.want, self.have);
        let held = &CutStore {
            objs: self.held,
            removed: &removals.objects,
        };
        let seen = self.seen_with(&self.have.head_ids());
        let read_missing = |id: &Oid| {
            let commit = commit::decode(held, id).ok()?;
            let is_missing = !has_seen(&seen, commit.head.stamp.dot());
            is_missing.then(|| ((depth_of(&commit), commit.id), commit))
        };

        // The deepest commit goes first, so the queue and its ancestors are all that is left.
        let mut queue = BTreeMap::from_iter(self.want.iter().filter_map(read_missing));
        let mut later_files: HashMap<BranchId, u64> = HashMap::new();
        let mut objects = 0_u64;
        let mut ends = Vec::new();
        while let Some(((depth, _), commit)) = queue.pop_last() {
            // A false version vector must not make the walk return to a commit.
            let parents = commit.frontier.iter().filter_map(read_missing);
            queue.extend(parents.filter(|((parent_depth, _), _)| *parent_depth < depth));

            let files = commit.head.files_created;
            let later = later_files.insert(commit.head.stamp.branch, files);
            let new_files = later.unwrap_or(files).saturating_sub(files);
            objects = objects.saturating_add(new_files.saturating_add(OBJECTS_PER_COMMIT));
            if objects < slice_objects {
                continue;
            }

            // A head comes only with the targets of its refs, in the last slice. Its parents stand in for it.
            let is_head = |commit: &RecordCommit| self.want.contains(&commit.id);
            let heads = queue.values().filter(|commit| is_head(commit));
            let parents = heads.flat_map(|head| head.frontier.iter().filter_map(read_missing));
            let parents = Vec::from_iter(parents.map(|(_, parent)| parent));
            let others = queue.values().chain(&parents).filter(|end| !is_head(end));
            let here = BTreeMap::from_iter(others.map(|end| (end.id, end.head.stamp.dot())));
            if !here.is_empty() {
                ends.push(Vec::from_iter(here));
                objects = 0;
            }
        }
        ends.reverse();
        SliceEnds(ends)
    }

    /// Lists the slice that follows the one which ended at `received`. See also [`exchange::list_missing`].
    ///
    /// # Errors
    /// Fails on errors of the store.
    pub fn list_next(
        &self,
        all: &SliceEnds,
        received: &[Oid],
        is_withheld: &dyn Fn(&Oid) -> bool,
    ) -> Result<HistorySlice, IncomingError> {
        let seen = self.seen_with(received);
        let is_received =
            |ends: &Vec<(Oid, Dot)>| ends.iter().all(|(_, dot)| has_seen(&seen, *dot));
        let first = all.0.iter().rposition(is_received).map_or(0, |at| at + 1);
        for (at, ends) in all.0.iter().enumerate().skip(first) {
            let ends = Vec::from_iter(ends.iter().map(|(id, _)| *id));
            let objects = self.list_between(received, &ends, &ends, is_withheld)?;
            if !objects.ids.is_empty() {
                return Ok(HistorySlice {
                    objects,
                    ends,
                    slices_left: all.0.len() - at,
                });
            }
        }

        let objects = if received.is_empty() {
            exchange::list_missing(self.held, self.cache, self.want, self.have, is_withheld)?
        } else {
            let roots = with_ref_values(self.held, self.cache, self.want);
            self.list_between(received, self.want, &roots, is_withheld)?
        };
        Ok(HistorySlice {
            objects,
            ends: Vec::new(),
            slices_left: 0,
        })
    }

    /// Lists what `roots` add to the earlier slices. `commits` are the record commits among them.
    fn list_between(
        &self,
        received: &[Oid],
        commits: &[Oid],
        roots: &[Oid],
        is_withheld: &dyn Fn(&Oid) -> bool,
    ) -> Result<MissingObjects, IncomingError> {
        let removals = read_removals(self.held, self.want, self.have);
        // The commits of slices came without the targets of their refs.
        let mut bases = with_ref_values(self.held, self.cache, &self.have.head_ids());
        bases.extend(received);
        // A requester leaves out its version vector if such vectors have misled the sender.
        if !self.have.seen.is_empty() {
            let seen = self.seen_with(received);
            bases.extend(common_ancestors(self.held, commits, &seen, &removals));
        }
        incoming::list_to_send(self.held, roots, &bases, &removals.objects, is_withheld)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use cellfs_base::format::MergeRules;
    use cellfs_base::id::NodeId;
    use cellfs_base::stamp::Stamp;
    use cellfs_model::record::RecordStore;
    use cellfs_model::record::state::RecordState;
    use cellfs_storage::git::closure;
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;

    const SLICE_COMMITS: usize = 20;
    const BRANCHES: usize = 3;

    /// The commits of branches that merge each other at random.
    struct RandomHistory {
        objects: MemoryStore,
        cache: TrieCache,
        commits: Vec<RecordCommit>,
    }

    impl RandomHistory {
        fn new(rng: &mut fastrand::Rng, count: usize, is_honest: bool) -> Self {
            let objects = MemoryStore::default();
            let cache = TrieCache::default();
            let state = RecordState::empty(RecordStore::new(&objects, &cache)).unwrap();
            let mut latest: [Option<RecordCommit>; BRANCHES] = Default::default();
            let mut commits = Vec::new();
            // In some histories the first branch ends early, and nobody merges it.
            let has_lone_branch = rng.bool();
            for step in 0..count {
                let own = rng.usize(usize::from(has_lone_branch && step > count / 2)..BRANCHES);
                let seq = latest[own].as_ref().map_or(0, |last| last.head.stamp.seq) + 1;
                let branch = BranchId(own as u64);
                let may_merge = |at| !has_lone_branch || at > 0 && own > 0;
                let parents =
                    (0..BRANCHES).filter(|at| *at == own || may_merge(*at) && rng.u8(..4) == 0);
                let parents = Vec::from_iter(parents.filter_map(|at| latest[at].as_ref()));
                let own_dot = [(branch, seq)];
                let admitted = parents.iter().filter(|_| is_honest || rng.bool());
                let vectors = admitted.map(|parent| &parent.head.seen[..]);
                let head = commit::RecordHeader {
                    stamp: Stamp {
                        branch,
                        seq,
                        ..Stamp::default()
                    },
                    node: NodeId([1; 32]),
                    content: None,
                    files_created: 0,
                    seen: join_seen(vectors.chain([&own_dot[..]])),
                    unrecorded: Vec::new(),
                    frontier: 0,
                    rules: MergeRules::LATEST,
                };
                let new = commit::NewRecordCommit {
                    head,
                    state,
                    frontier: parents.iter().map(|parent| parent.id).collect(),
                    tips: Vec::new(),
                };
                let id = commit::encode(&objects, new).unwrap();
                let made = commit::decode(&objects, &id).unwrap();
                commits.push(made.clone());
                latest[own] = Some(made);
            }
            Self {
                objects,
                cache,
                commits,
            }
        }

        /// Fetches the last commit of each branch in slices, and checks each closure. Returns the record commits of each slice.
        fn fetch(&self, known: Option<&RecordCommit>) -> Vec<usize> {
            let by_branch = self
                .commits
                .iter()
                .map(|commit| (commit.head.stamp.branch, commit.id));
            let want = Vec::from_iter(BTreeMap::from_iter(by_branch).into_values());
            let heads = Vec::from_iter(known.map(|commit| commit.id));
            let seen = known.map(|commit| commit.head.seen.clone());
            let slicer = HistorySlicer {
                held: &self.objects,
                cache: &self.cache,
                want: &want,
                have: &HaveSet::new(heads.clone(), seen.unwrap_or_default()),
            };
            let closure_of = |ids: &[Oid]| {
                BTreeSet::from_iter(closure::missing(&self.objects, ids, &[]).unwrap())
            };

            let all = slicer.choose_ends(SLICE_COMMITS as u64 * OBJECTS_PER_COMMIT);
            let mut arrived = closure_of(&heads);
            let mut received = Vec::new();
            let mut sizes = Vec::new();
            loop {
                let slice = slicer.list_next(&all, &received, &|_| false).unwrap();
                let is_in_slice = |commit: &&RecordCommit| slice.objects.ids.contains(&commit.id);
                sizes.push(self.commits.iter().filter(is_in_slice).count());
                arrived.extend(slice.objects.ids);
                assert!(arrived.is_superset(&closure_of(&slice.ends)));
                assert!(sizes.len() + slice.slices_left <= all.0.len() + 1);
                if slice.ends.is_empty() {
                    assert!(arrived.is_superset(&closure_of(&want)));
                    return sizes;
                }
                received = slice.ends;
            }
        }
    }

    #[test]
    fn slices_do_not_grow_with_the_history_and_repeat_no_commit() {
        for seed in 0..30 {
            let rng = &mut fastrand::Rng::with_seed(seed);
            let count = rng.usize(2..400);
            let history = RandomHistory::new(rng, count, true);
            let commit = &history.commits[rng.usize(..count / 2)];
            let known = rng.bool().then_some(commit);
            let sizes = history.fetch(known);
            assert!(
                sizes.iter().sum::<usize>() <= count,
                "seed {seed}: {sizes:?}"
            );
            let largest = sizes.iter().max().unwrap();
            assert!(*largest <= 2 * SLICE_COMMITS, "seed {seed}: {sizes:?}");
        }
    }

    #[test]
    fn false_version_vectors_lose_no_object() {
        for seed in 0..30 {
            let rng = &mut fastrand::Rng::with_seed(seed);
            let sizes = RandomHistory::new(rng, 200, false).fetch(None);
            assert!(sizes.iter().sum::<usize>() > 150, "seed {seed}: {sizes:?}");
        }
    }
}
