//! History queries: snapshots of a volume, file logs, merge reports, and the changes for a restore.
//!
//! Record commits are the only data source. The caches have a fixed size and are separate from the
//! mounts' caches, so browsing history does not slow down current work. Walks go from newest to
//! oldest in stamp order, which respects causality, and stop as early as possible.
//!
//! Invariants: the module never writes. A restore is returned as changes for the volume to commit,
//! so history is never rewritten. Nodes with the same commits give the same answers. Threads: any.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lru::LruCache;

use crate::base::id::{NodeId, Oid};
use crate::base::stamp::Stamp;
use crate::chunk::manifest;
use crate::record::cache::Cache;
use crate::record::commit::{self, RecordCommit};
use crate::record::state::State;
use crate::record::{RecordError, Source};
use crate::store::objects::{Memory, ObjectError, ObjectKind, Objects};
use crate::store::repo::Repo;

pub mod conflicts;
pub mod error;
pub mod file;
pub mod merges;
pub mod past;
pub mod resolve;
pub mod restore;
mod spec;
mod timeline;

pub use error::HistoryError;
pub use timeline::Origin;

/// Result of a history query.
pub type Result<T> = std::result::Result<T, HistoryError>;

/// Callback that stages a blob for the next commit.
pub type Keep<'a> = dyn FnMut(&Oid, Arc<Vec<u8>>) -> Result<()> + 'a;

/// Capacity of the commit cache, at 250 bytes per commit.
const STEPS_MAX: usize = 32_768;
/// Cache size for trie nodes, per trie.
const NODES_BYTES_MAX: usize = 4 << 20;

/// The parts of a record commit needed for history walks.
#[derive(Debug)]
pub struct Step {
    /// The record commit's id.
    pub id: Oid,
    /// The commit's dot and time.
    pub stamp: Stamp,
    /// The authoring node.
    pub node: NodeId,
    /// The corresponding content commit.
    pub content: Option<Oid>,
    /// The state after the commit.
    pub state: State,
    /// Number of file ids allocated on the branch.
    pub births: u64,
    /// The parent record commits.
    pub frontier: Vec<Oid>,
}

impl From<RecordCommit> for Step {
    fn from(c: RecordCommit) -> Self {
        Self {
            id: c.id,
            stamp: c.head.stamp,
            node: c.head.node,
            content: c.head.content,
            state: c.state,
            births: c.head.births,
            frontier: c.frontier,
        }
    }
}

/// A volume's current view, as the starting point of history queries.
#[derive(Debug, Clone)]
pub struct Now {
    /// The frontier.
    pub heads: Vec<Oid>,
    /// The merged state.
    pub state: State,
    /// The view's content commit.
    pub commit: Option<Oid>,
    /// Derived objects that are not on disk, layered over the repository.
    pub stage: Arc<Memory>,
}

struct Caches {
    steps: Mutex<LruCache<Oid, Arc<Step>>>,
    records: Cache,
    /// The conflicts of the most recently queried state.
    conflicts: Mutex<Option<(State, Arc<Vec<conflicts::Conflict>>)>>,
    listings: Mutex<past::Listings>,
}

/// The history of a volume. Clones share the caches.
#[derive(Clone)]
pub struct History {
    repo: Arc<Repo>,
    caches: Arc<Caches>,
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VolumeHistory").finish_non_exhaustive()
    }
}

impl History {
    /// Creates a history reader for a repository.
    #[must_use]
    pub fn new(repo: Arc<Repo>) -> Self {
        let n = |n| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
        Self {
            repo,
            caches: Arc::new(Caches {
                steps: Mutex::new(LruCache::new(n(STEPS_MAX))),
                records: Cache::new(NODES_BYTES_MAX),
                conflicts: Mutex::default(),
                listings: Mutex::default(),
            }),
        }
    }

    /// Returns a record source over `objs` that uses the history's cache.
    pub(crate) fn source<'a>(&'a self, objs: &'a dyn Objects) -> Source<'a> {
        Source::new(objs, &self.caches.records)
    }

    fn listings(&self) -> MutexGuard<'_, past::Listings> {
        let l = self.caches.listings.lock();
        l.unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an empty stage for derived objects.
    fn stage(&self) -> Arc<Memory> {
        let below: Arc<dyn Objects> = self.repo.clone();
        Arc::new(Memory::over(below))
    }

    /// Loads a record commit through the cache.
    fn step(&self, id: &Oid) -> Result<Arc<Step>> {
        let lock = || {
            let steps = self.caches.steps.lock();
            steps.unwrap_or_else(PoisonError::into_inner)
        };
        if let Some(s) = lock().get(id) {
            return Ok(s.clone());
        }
        let step = Arc::new(Step::from(commit::decode(&*self.repo, id)?));
        lock().put(*id, step.clone());
        Ok(step)
    }

    /// Returns the size of an object on disk or in `stage`.
    ///
    /// # Errors
    /// Fails if the object is missing.
    pub fn size(&self, stage: &Memory, id: &Oid) -> Result<u64> {
        if let Some(o) = stage.staged(id) {
            return Ok(o.data.len() as u64);
        }
        Ok(self.repo.size(id)?)
    }

    /// Returns the size of a large file, or 0 if `head` is not a valid manifest head.
    ///
    /// # Errors
    /// Fails if the object is missing.
    pub fn large_size(&self, stage: &Memory, head: &Oid) -> Result<u64> {
        let head = stage.get(head, ObjectKind::Blob)?;
        Ok(manifest::head(&head).map_or(0, |h| h.len))
    }
}

impl From<ObjectError> for HistoryError {
    fn from(e: ObjectError) -> Self {
        Self::Records(RecordError::Objects(e))
    }
}
