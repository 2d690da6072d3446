//! Answers ancestry questions without trusting commit times.
//!
//! Each commit is read once. A commit's generation is greater than that of all its parents, so a
//! walk can stop early. The graph's lock is taken before the caches of the object store.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use crate::record::{RecordResult, git_commit};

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
pub struct GraphCache(Mutex<HashMap<Oid, GraphNode>>);

impl GraphCache {
    /// Returns the graph of the commits in `objs`.
    #[must_use]
    pub fn over<'a>(&'a self, objs: &'a dyn ObjectStore) -> CommitGraph<'a> {
        CommitGraph { objs, cache: self }
    }

    /// Forgets all commits.
    pub fn clear(&self) {
        lock(&self.0).clear();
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
        let mut nodes = lock(&self.cache.0);
        let mut stack: Vec<(Oid, Option<GraphNode>)> = Vec::new();
        loop {
            if let Some(node) = nodes.get(&id) {
                return Ok(node.clone());
            }
            match stack.pop().unwrap_or((id, None)) {
                (at, Some(mut node)) => {
                    let parents = node.parents.iter().filter_map(|p| nodes.get(p));
                    node.generation = parents.map(|p| p.generation + 1).max().unwrap_or(0);
                    nodes.insert(at, node);
                }
                (at, None) if nodes.contains_key(&at) => {}
                (at, None) => {
                    let commit = git_commit::read(self.objs, &at)?;
                    let node = GraphNode {
                        generation: 0,
                        parents: commit.parents.as_slice().into(),
                        by_cellfs: commit
                            .extra
                            .iter()
                            .any(|(key, _)| key.starts_with(b"cellfs-")),
                    };
                    stack.push((at, Some(node)));
                    stack.extend(commit.parents.iter().map(|p| (*p, None)));
                }
            }
        }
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
