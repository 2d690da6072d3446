//! Finds the commits that a peer lacks, without walking the history that both sides share.
//!
//! Commit times order the walk, but a wrong clock must cost neither a commit nor a walk through the
//! whole history. Some steps therefore ignore the times, and the final check has a budget.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BinaryHeap, HashMap, HashSet, VecDeque};

use cellfs_base::id::Oid;

use super::{find_kind, read_links};
use crate::git::links::CommitLinks;
use crate::git::objects::{ObjectError, ObjectKind, ObjectStore};

/// The trees of the peer with which a commit that has lost a parent is compared.
const SPARE_BASES_MAX: usize = 8;
/// Once in this many steps, the walk takes the longest-waiting commit instead of the newest commit.
const STEPS_PER_TURN: usize = 16;
/// The final check visits at most this many of the peer's commits, plus [`STEPS_PER_TURN`] per listed commit.
const CHECKED_MIN: usize = 256;

/// Walks commits until reaching history known to the peer.
pub(super) struct MissingCommitWalk<'a> {
    objs: &'a dyn ObjectStore,
    pub(super) links: HashMap<Oid, CommitLinks>,
    theirs: HashSet<Oid>,
    /// The commits whose parents are queued.
    visited: HashSet<Oid>,
    /// The queued commits that the peer may lack.
    open: HashSet<Oid>,
    by_time: BinaryHeap<(i64, bool, Reverse<Oid>)>,
    by_arrival: VecDeque<Oid>,
}

impl<'a> MissingCommitWalk<'a> {
    pub(super) fn new(objs: &'a dyn ObjectStore) -> Self {
        Self {
            objs,
            links: HashMap::new(),
            theirs: HashSet::new(),
            visited: HashSet::new(),
            open: HashSet::new(),
            by_time: BinaryHeap::new(),
            by_arrival: VecDeque::new(),
        }
    }

    /// Queues a commit that the peer has.
    pub(super) fn push_theirs(&mut self, id: Oid) -> Result<(), ObjectError> {
        let is_theirs = true;
        self.push(id, is_theirs)
    }

    /// Queues a commit that the peer wants.
    pub(super) fn push_wanted(&mut self, id: Oid) -> Result<(), ObjectError> {
        let is_theirs = false;
        self.push(id, is_theirs)
    }

    /// Queues a commit. If the peer has the commit, the ancestors visited earlier are marked as the peer's too.
    fn push(&mut self, id: Oid, is_theirs: bool) -> Result<(), ObjectError> {
        if let Entry::Vacant(unread) = self.links.entry(id) {
            if find_kind(self.objs, &id)?.is_some_and(|kind| kind != ObjectKind::Commit) {
                return Ok(());
            }
            let time = unread.insert(read_links(self.objs, &id)?).time;
            // On equal times, visit the peer's commits first to list fewer redundant commits.
            self.by_time.push((time, is_theirs, Reverse(id)));
            self.by_arrival.push_back(id);
            self.open.insert(id);
        }
        let mut stack = Vec::from_iter(is_theirs.then_some(id));
        while let Some(id) = stack.pop() {
            self.open.remove(&id);
            if self.theirs.insert(id) && self.visited.contains(&id) {
                stack.extend(self.parents_of(&id));
            }
        }
        Ok(())
    }

    fn parents_of(&self, id: &Oid) -> &[Oid] {
        self.links.get(id).map_or(&[], |links| &links.parents)
    }

    fn visit(&mut self, id: Oid) -> Result<(), ObjectError> {
        if self.visited.insert(id) {
            self.open.remove(&id);
            for parent in self.parents_of(&id).to_vec() {
                self.push(parent, self.theirs.contains(&id))?;
            }
        }
        Ok(())
    }

    fn pop_by_arrival(&mut self) -> Option<Oid> {
        std::iter::from_fn(|| self.by_arrival.pop_front()).find(|id| !self.visited.contains(id))
    }

    /// Returns the commits reachable from the wanted commits but not from the peer's commits.
    pub(super) fn run(&mut self) -> Result<Vec<Oid>, ObjectError> {
        let mut ours = Vec::new();
        let mut steps = 0;
        while !self.open.is_empty() {
            steps += 1;
            let next = match steps % STEPS_PER_TURN {
                0 => self.pop_by_arrival(),
                _ => self.by_time.pop().map(|(.., Reverse(id))| id),
            };
            let Some(id) = next else { break };
            ours.extend(self.open.contains(&id).then_some(id));
            self.visit(id)?;
        }
        ours.retain(|id| !self.theirs.contains(id));
        self.check_against_theirs(&ours)?;
        ours.retain(|id| !self.theirs.contains(id));
        Ok(ours)
    }

    /// Walks on through the peer's commits, which may still lead to some of `ours`.
    fn check_against_theirs(&mut self, ours: &[Oid]) -> Result<(), ObjectError> {
        let times = ours.iter().filter_map(|id| self.links.get(id));
        let oldest = times.map(|links| links.time).min().unwrap_or(i64::MAX);
        for _ in 0..CHECKED_MIN + STEPS_PER_TURN * ours.len() {
            match self.by_time.pop() {
                Some((time, _, Reverse(id))) if time >= oldest => self.visit(id)?,
                _ => break,
            }
        }
        Ok(())
    }

    /// Returns the trees of the peer's first commits and of their parents.
    pub(super) fn spare_bases(&self, have: &[Oid]) -> Result<Vec<Oid>, ObjectError> {
        let known = have.iter().filter_map(|id| Some((id, self.links.get(id)?)));
        let commits = known.flat_map(|(id, links)| links.parents.iter().rev().chain([id]));
        let trees = commits.map(|id| Ok(read_links(self.objs, id)?.tree));
        trees.take(SPARE_BASES_MAX).collect()
    }

    /// Sorts commits topologically, parents first.
    pub(super) fn parents_first(&self, commits: &[Oid], ours: &HashSet<Oid>) -> Vec<Oid> {
        let mut out = Vec::with_capacity(commits.len());
        let mut visited = HashSet::new();
        // Start with the oldest commit to keep the path to visited commits short.
        let mut stack: Vec<(Oid, bool)> = commits.iter().map(|c| (*c, false)).collect();
        while let Some((id, parents_done)) = stack.pop() {
            if parents_done {
                out.push(id);
            } else if visited.insert(id) {
                stack.push((id, true));
                let new = self
                    .parents_of(&id)
                    .iter()
                    .filter(|p| ours.contains(*p) && !visited.contains(*p));
                stack.extend(new.map(|p| (*p, false)));
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::commit;
    use super::*;
    use crate::git::objects::MemoryStore;

    /// Returns the listed commits, and how many commits were read.
    fn walk(store: &MemoryStore, want: Oid, have: Oid) -> (HashSet<Oid>, usize) {
        let mut walk = MissingCommitWalk::new(store);
        walk.push(have, true).unwrap();
        walk.push(want, false).unwrap();
        (HashSet::from_iter(walk.run().unwrap()), walk.links.len())
    }

    #[test]
    fn wrong_clocks_do_not_lengthen_the_walk() {
        let store = MemoryStore::default();
        let mut random = fastrand::Rng::with_seed(1);
        let tree = store.put(ObjectKind::Tree, Vec::new()).unwrap();
        let mut chain = Vec::new();
        let mut base = 0;
        for step in 0..4000 {
            if random.usize(..200) == 0 {
                base = random.u64(..3) * 1_000_000;
            }
            let parent = chain.last().copied();
            chain.push(commit(&store, tree, parent.as_slice(), base + step));
        }
        for at in 0..chain.len() - 3 {
            let (listed, read) = walk(&store, chain[at + 3], chain[at]);
            assert_eq!(listed, HashSet::from_iter(chain[at + 1..=at + 3].to_vec()));
            assert!(read < 400, "{read} commits were read at {at}");
        }
    }

    #[test]
    fn no_commit_is_left_out_whatever_the_times() {
        for seed in 0..50 {
            let store = MemoryStore::default();
            let mut random = fastrand::Rng::with_seed(seed);
            let tree = store.put(ObjectKind::Tree, Vec::new()).unwrap();
            let mut all: Vec<(Oid, HashSet<Oid>)> = Vec::new();
            for _ in 0..100 {
                let recent = all.iter().rev().take(6);
                let parents = Vec::from_iter(recent.filter(|_| random.usize(..3) == 0));
                let ids = Vec::from_iter(parents.iter().map(|parent| parent.0));
                let id = commit(&store, tree, &ids, random.u64(..1 << 30));
                let ancestors = parents
                    .iter()
                    .flat_map(|parent| parent.1.clone())
                    .chain([id]);
                all.push((id, ancestors.collect()));
            }
            let want = &all[random.usize(..100)];
            let have = &all[random.usize(..100)];
            let (listed, _) = walk(&store, want.0, have.0);
            assert!(listed.is_superset(&(&want.1 - &have.1)), "seed {seed}");
            assert!(listed.is_subset(&want.1), "seed {seed}");
        }
    }
}
