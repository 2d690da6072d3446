//! Answers ancestry questions without trusting commit times.
//!
//! A commit's generation is greater than that of all its parents, so a walk can stop early. Finding a generation
//! means walking down to commits whose generations are known. The generations are divided into bands, and a commit
//! with a child in a higher band is a *landmark*. The landmarks are few, and end every such walk within one band.
//!
//! The graph's lock is taken before the caches of the object store.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use crate::record::{RecordResult, git_commit};

/// With more nodes, the cache keeps only the landmarks.
const NODES_MAX: usize = 1 << 16;

/// What the graph keeps of one commit.
#[derive(Debug, Clone)]
pub struct GraphNode {
    /// The length of the longest path to a root commit.
    pub generation: u64,
    /// The commit's parents.
    pub parents: Arc<[Oid]>,
    /// Whether the commit has a header that only cellfs writes.
    pub by_cellfs: bool,
}

/// The commits read so far.
#[derive(Debug, Default)]
pub struct GraphCache(Mutex<KnownCommits>);

#[derive(Debug, Default)]
struct KnownCommits {
    nodes: HashMap<Oid, GraphNode>,
    /// The generations of the landmarks.
    landmarks: HashMap<Oid, u64>,
}

impl KnownCommits {
    fn generation_of(&self, id: &Oid) -> Option<u64> {
        let node = self.nodes.get(id).map(|node| node.generation);
        node.or_else(|| self.landmarks.get(id).copied())
    }

    /// Sets the generation of a node whose parents are known, and notes the parents that are landmarks.
    fn complete(&mut self, node: &mut GraphNode) {
        let known = |id: &Oid| Some((*id, self.generation_of(id)?));
        let mut parents: Vec<(Oid, u64)> = node.parents.iter().filter_map(known).collect();
        let generations = parents.iter().map(|(_, generation)| generation + 1);
        node.generation = generations.max().unwrap_or(0);

        let band = Thresholds::current().landmark_generations;
        parents.retain(|(_, generation)| *generation / band < node.generation / band);
        self.landmarks.extend(parents);
    }
}

impl GraphCache {
    /// Returns the graph of the commits in `objs`.
    #[must_use]
    pub fn over<'a>(&'a self, objs: &'a dyn ObjectStore) -> CommitGraph<'a> {
        CommitGraph { objs, cache: self }
    }

    /// Forgets all commits.
    pub fn clear(&self) {
        *lock(&self.0) = KnownCommits::default();
    }

    /// Forgets all commits but the landmarks.
    pub fn shrink(&self) {
        lock(&self.0).nodes = HashMap::new();
    }

    /// Lists the landmarks with their generations.
    #[must_use]
    pub fn landmarks(&self) -> Vec<(Oid, u64)> {
        let known = lock(&self.0);
        Vec::from_iter(known.landmarks.iter().map(|(id, at)| (*id, *at)))
    }

    /// Returns a cache with the landmarks of an earlier cache of the same history.
    #[must_use]
    pub fn with_landmarks(landmarks: impl IntoIterator<Item = (Oid, u64)>) -> Self {
        Self(Mutex::new(KnownCommits {
            nodes: HashMap::new(),
            landmarks: landmarks.into_iter().collect(),
        }))
    }
}

/// A cache together with the store that fills the cache.
#[derive(Clone, Copy)]
pub struct CommitGraph<'a> {
    /// The store.
    pub objs: &'a dyn ObjectStore,
    cache: &'a GraphCache,
}

impl std::fmt::Debug for CommitGraph<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CommitGraph").finish_non_exhaustive()
    }
}

impl CommitGraph<'_> {
    /// Returns whether the object exists and is a commit.
    ///
    /// # Errors
    /// If the store fails.
    pub fn is_commit(self, id: Oid) -> RecordResult<bool> {
        let object = self.objs.find(&id)?;
        Ok(object.is_some_and(|o| o.kind == ObjectKind::Commit))
    }

    /// Returns the node of a commit.
    ///
    /// # Errors
    /// If the commit or an ancestor cannot be read.
    pub fn node(self, id: Oid) -> RecordResult<GraphNode> {
        let mut known = lock(&self.cache.0);
        if let Some(node) = known.nodes.get(&id) {
            return Ok(node.clone());
        }
        if known.nodes.len() > NODES_MAX {
            known.nodes = HashMap::new();
        }

        let mut node = self.read_node(id)?;
        match known.landmarks.get(&id) {
            Some(generation) => node.generation = *generation,
            None => {
                self.learn_generations(&mut known, &node.parents)?;
                known.complete(&mut node);
            }
        }
        known.nodes.insert(id, node.clone());
        Ok(node)
    }

    /// Reads the history of `commits` down to known generations.
    fn learn_generations(self, known: &mut KnownCommits, commits: &[Oid]) -> RecordResult<()> {
        let mut stack = Vec::from_iter(commits.iter().map(|id| (*id, None)));
        while let Some((id, read)) = stack.pop() {
            if let Some(mut node) = read {
                known.complete(&mut node);
                known.nodes.insert(id, node);
            } else if known.generation_of(&id).is_none() {
                let node = self.read_node(id)?;
                let parents = node.parents.clone();
                stack.push((id, Some(node)));
                stack.extend(parents.iter().map(|parent| (*parent, None)));
            }
        }
        Ok(())
    }

    /// Reads a node without its generation.
    fn read_node(self, id: Oid) -> RecordResult<GraphNode> {
        let commit = git_commit::read(self.objs, &id)?;
        let mut headers = commit.extra.iter();
        Ok(GraphNode {
            generation: 0,
            parents: commit.parents.as_slice().into(),
            by_cellfs: headers.any(|(key, _)| key.starts_with(b"cellfs-")),
        })
    }

    /// Lists the commits that `from` reaches and `hidden` does not, children before parents.
    ///
    /// # Errors
    /// If a commit cannot be read.
    pub fn range(self, from: &[Oid], hidden: &[Oid]) -> RecordResult<Vec<Oid>> {
        let mut out = Vec::new();
        let mut queues = [BTreeMap::new(), BTreeMap::new()];
        let enqueue = |queue: &mut BTreeMap<(u64, Oid), Arc<[Oid]>>, ids: &[Oid]| {
            for id in ids {
                let node = self.node(*id)?;
                queue.insert((node.generation, *id), node.parents);
            }
            RecordResult::Ok(())
        };
        let [wanted, unwanted] = &mut queues;
        enqueue(wanted, from)?;
        enqueue(unwanted, hidden)?;
        while let Some((key, parents)) = wanted.pop_last() {
            while let Some(later) = unwanted.last_entry().filter(|e| *e.key() > key) {
                let parents = later.remove();
                enqueue(unwanted, &parents)?;
            }
            if !unwanted.contains_key(&key) {
                out.push(key.1);
                enqueue(wanted, &parents)?;
            }
        }
        Ok(out)
    }

    /// Returns whether all of `commits` are in the history of `tip`, which includes `tip`.
    ///
    /// # Errors
    /// If a commit cannot be read.
    pub fn contains(self, tip: Oid, commits: &[Oid]) -> RecordResult<bool> {
        Ok(self.range(commits, &[tip])?.is_empty())
    }

    /// Returns those of `commits` that are no ancestor of another one, sorted by id.
    ///
    /// # Errors
    /// If a commit cannot be read.
    pub fn independent(self, commits: &[Oid]) -> RecordResult<Vec<Oid>> {
        let mut parents = Vec::new();
        for id in commits {
            parents.extend_from_slice(&self.node(*id)?.parents);
        }
        let mut tips = self.range(commits, &parents)?;
        tips.sort_unstable();
        Ok(tips)
    }
}

#[cfg(test)]
mod tests {
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;
    use crate::record::git_commit::GitCommit;

    #[test]
    fn landmarks_give_the_same_generations_after_reading_one_band() {
        let mut rng = fastrand::Rng::with_seed(1);
        let objects = MemoryStore::default();
        let mut commits: Vec<(Oid, u64)> = Vec::new();
        for time in 0..4000 {
            let recent = &commits[commits.len().saturating_sub(3)..];
            let mut parents = Vec::from_iter(rng.choice(recent).copied());
            // Now and then a branch returns after a long time.
            let old = rng.choice(&commits).filter(|_| time % 50 == 0).copied();
            parents.extend(old.filter(|old| !parents.contains(old)));
            let generation = parents.iter().map(|(_, at)| at + 1).max().unwrap_or(0);
            let parents = parents.iter().map(|(id, _)| *id).collect();
            let commit = GitCommit::by_cellfs(Oid::from([1; 20]), parents, time, b"change\n");
            commits.push((commit.put(&objects).unwrap(), generation));
        }
        let first = GraphCache::default();
        for (id, generation) in commits.iter().rev() {
            assert_eq!(
                first.over(&objects).node(*id).unwrap().generation,
                *generation
            );
        }
        assert!(first.landmarks().len() < 150);

        for (id, generation) in commits.iter().step_by(37) {
            let second = GraphCache::with_landmarks(first.landmarks());
            assert_eq!(
                second.over(&objects).node(*id).unwrap().generation,
                *generation
            );
            assert!(lock(&second.0).nodes.len() < 600);
        }
    }
}
