//! History queries: snapshots of a volume, file logs, merge reports, and the changes for a restore.
//!
//! Record commits are the only data source. The caches are separate from the mounts' caches,
//! so browsing history does not slow down current work. Walks go from newest to
//! oldest in stamp order, which respects causality, and stop as early as possible.
//!
//! Invariants: the module writes only its index. A restore is returned as changes for the volume to commit,
//! so history is never rewritten. Nodes with the same commits give the same answers, except about the
//! times of commits from wrong clocks. Threads: any.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard};

use cellfs_base::commit_time::CommitTime;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::commit;
use cellfs_model::record::commit::RecordCommit;
use cellfs_model::record::model::{FileKind, TypedBlob};
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordError, RecordResult, RecordStore};
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::objects::{MemoryStore, ObjectError, ObjectKind, ObjectStore};
use cellfs_storage::git::repo::{BareRepo, StoredHistory};
use lru::LruCache;

pub mod change_time;
pub mod conflicts;
pub mod deleted;
pub mod error;
mod expired;
pub mod file;
mod former_path;
mod index;
mod log;
pub mod merges;
mod original;
mod outline_walk;
mod paging;
pub mod repositories;
pub mod resolve;
pub mod restore;
pub mod snapshot;
mod spec;
pub mod stores;
mod timeline;
pub mod upload_marks;
pub mod version;

pub use error::HistoryError;

/// Result of a history query.
pub type HistoryResult<T> = Result<T, HistoryError>;

/// Capacity of the commit cache, at 250 bytes per commit.
const CACHED_COMMITS_MAX: usize = 32_768;
/// Number of directories whose conflict copies are remembered between the pages of a listing.
const PAGED_DIRECTORIES_MAX: usize = 64;
const INDEX_FILE: &str = "cellfs-index";
/// Cache size for trie nodes, per trie.
const NODES_BYTES_MAX: usize = 4 << 20;

/// The parts of a record commit needed for history walks.
#[derive(Debug)]
pub struct HistoryCommit {
    /// The record commit's id.
    pub id: Oid,
    /// The commit's dot and time.
    pub stamp: Stamp,
    /// The authoring node.
    pub node: NodeId,
    /// The corresponding content commit.
    pub content: Option<Oid>,
    /// The state after the commit.
    pub state: RecordState,
    /// Number of file ids allocated on the branch.
    pub births: u64,
    /// The parent record commits.
    pub frontier: Vec<Oid>,
    /// Whether the history is cut below the commit.
    pub lacks_parents: bool,
}

impl From<RecordCommit> for HistoryCommit {
    fn from(c: RecordCommit) -> Self {
        Self {
            lacks_parents: c.lacks_parents(),
            id: c.id,
            stamp: c.head.stamp,
            node: c.head.node,
            content: c.head.content,
            state: c.state,
            births: c.head.files_created,
            frontier: c.frontier,
        }
    }
}

/// A volume's current view, as the starting point of history queries.
#[derive(Debug, Clone)]
pub struct HistoryTip {
    /// The frontier.
    pub heads: Vec<Oid>,
    /// The merged state.
    pub state: RecordState,
    /// The view's content commit.
    pub commit: Option<Oid>,
    /// Derived objects that are not on disk, layered over the repository.
    pub stage: Arc<MemoryStore>,
    /// The rules by which clones see the volume, which belong to a higher layer.
    pub export_check: ExportCheck,
}

/// The blobs that clones get at some paths. `None` stands for a file that clones lack.
pub type ExportedFiles = BTreeMap<Vec<u8>, Option<Oid>>;

/// Returns whether the rules in a content tree hide or convert each of some files in the given way.
pub type ExportCheck = fn(&dyn ObjectStore, Oid, &ExportedFiles) -> RecordResult<bool>;

#[derive(Debug)]
struct HistoryCaches {
    /// Keyed also by the repository's count of prunes, which change the parents of commits.
    commits: Mutex<LruCache<(u64, Oid), Arc<HistoryCommit>>>,
    index: outline_walk::SharedCommitIndex,
    records: TrieCache,
    /// The conflicts of the most recently queried state.
    conflicts: Mutex<Option<conflicts::CachedConflicts>>,
    /// The unsettled stores of the most recently queried heads.
    stores: Mutex<Option<stores::CachedStores>>,
    /// The files with the mark of an upload, in the most recently queried state.
    upload_marks: Mutex<
        Option<(
            HistoryTip,
            std::collections::BTreeSet<cellfs_base::id::FileId>,
        )>,
    >,
    listings: Mutex<snapshot::ListingCache>,
    copy_names: Mutex<LruCache<snapshot::ListingCacheKey, paging::CopyNames>>,
}

/// The history of a volume. Clones share the caches.
#[derive(Clone, Debug)]
pub struct VolumeHistory {
    repo: Arc<BareRepo>,
    caches: Arc<HistoryCaches>,
}

impl VolumeHistory {
    /// Creates a history reader for a repository.
    #[must_use]
    pub fn new(repo: Arc<BareRepo>) -> Self {
        Self::with_index(repo, outline_walk::SharedCommitIndex::default())
    }

    /// Like [`Self::new`], and keeps the index of the commits across restarts. A repository has one such reader.
    #[must_use]
    pub fn with_stored_index(repo: Arc<BareRepo>) -> Self {
        let index = outline_walk::SharedCommitIndex::stored_at(repo.path().join(INDEX_FILE));
        Self::with_index(repo, index)
    }

    fn with_index(repo: Arc<BareRepo>, index: outline_walk::SharedCommitIndex) -> Self {
        let n = |n| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
        Self {
            repo,
            caches: Arc::new(HistoryCaches {
                commits: Mutex::new(LruCache::new(n(CACHED_COMMITS_MAX))),
                index,
                records: TrieCache::new(NODES_BYTES_MAX),
                conflicts: Mutex::default(),
                stores: Mutex::default(),
                upload_marks: Mutex::default(),
                listings: Mutex::default(),
                copy_names: Mutex::new(LruCache::new(n(PAGED_DIRECTORIES_MAX))),
            }),
        }
    }

    /// Returns how many commits the reader has decoded and still keeps.
    #[must_use]
    pub fn count_cached_commits(&self) -> usize {
        lock(&self.caches.commits).len()
    }

    /// Frees the cached records if they have hardly been used since the last call. Returns whether it did.
    #[must_use]
    pub fn release_idle_caches(&self) -> bool {
        self.caches.records.clear_if_idle()
    }

    /// Returns the time of a commit.
    #[must_use]
    pub fn time_of(&self, stamp: Stamp) -> CommitTime {
        self.repo.commit_times().time_of(stamp)
    }

    /// Returns a record source over `objs` that uses the history's cache.
    pub fn source<'a>(&'a self, objs: &'a dyn ObjectStore) -> RecordStore<'a> {
        RecordStore::new(objs, &self.caches.records)
    }

    fn listings(&self) -> MutexGuard<'_, snapshot::ListingCache> {
        lock(&self.caches.listings)
    }

    /// Returns an empty stage for derived objects.
    fn stage(&self) -> Arc<MemoryStore> {
        let below: Arc<dyn ObjectStore> = self.repo.clone();
        Arc::new(MemoryStore::over(below))
    }

    /// Loads a record commit through the cache.
    fn load_commit(&self, id: &Oid) -> RecordResult<Arc<HistoryCommit>> {
        let lock = || lock(&self.caches.commits);
        let key = (self.repo.prune_count(), *id);
        if let Some(s) = lock().get(&key) {
            return Ok(s.clone());
        }
        let commit = commit::decode(&StoredHistory(&self.repo), id)?;
        let step = Arc::new(HistoryCommit::from(commit));
        lock().put(key, step.clone());
        Ok(step)
    }

    /// Returns the size of content on disk or in `stage`. Purged content, an invalid manifest head
    /// and a type without bytes have the size 0.
    fn content_size(&self, stage: &MemoryStore, content: TypedBlob) -> HistoryResult<u64> {
        let (kind, blob) = content;
        match kind {
            FileKind::File | FileKind::Symlink => {}
            FileKind::Large => {
                let head = stage.get(&blob, ObjectKind::Blob)?;
                return Ok(manifest::parse_head(&head).map_or(0, |h| h.len));
            }
            _ => return Ok(0),
        }
        if let Some(o) = stage.staged(&blob) {
            return Ok(o.data.len() as u64);
        }
        match self.repo.size_of_needed(&blob) {
            Err(ObjectError::Purged(_)) => Ok(0),
            size => Ok(size?),
        }
    }
}

impl From<ObjectError> for HistoryError {
    fn from(e: ObjectError) -> Self {
        Self::Records(RecordError::Objects(e))
    }
}
