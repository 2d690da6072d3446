//! What a volume has stored, without the mounts and the worker: the repository, the view, and what
//! follows from the two. The export, pushes and removals hold this type in place of the volume.
//!
//! Invariant: nothing here changes the view.
//! Lock order: `ref_table`, then the commit graph. Threads: any.

mod times;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use cellfs_base::id::{FileId, NodeId, Oid, VolumeName};
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_model::merge::pushed_tree::have_same_files;
use cellfs_model::merge::ref_table::RefTable;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::commit_graph::{CommitGraph, GraphCache};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::model::{RawOid, Record};
use cellfs_model::record::{RecordStore, git_commit, trie};
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::objects::{GitObject, LayeredStore, MemoryStore, ObjectStore};
use cellfs_storage::git::repo::BareRepo;

use super::ancestry::HeadAncestry;
use super::chain::{CommitContext, CommitStorage, PreparedCommit};
use super::deletion_guard::DeletionGuard;
use super::derive;
use super::view::View;
use super::warnings::VolumeWarnings;
use crate::journal::{Journal, JournalEntry};
use crate::{AuthorIdentity, VolumeResult};

const LANDMARKS_FILE: &str = "landmarks";

/// The holder of the view, which is the inode table.
pub trait ViewSource: std::fmt::Debug + Send + Sync {
    /// Returns the view without the commits that wait for the voters. Takes the table's lock.
    fn current_view(&self) -> View;
}

/// The stored history of one volume. See the module documentation.
#[derive(Debug)]
pub struct VolumeStore {
    /// The volume's name.
    pub name: VolumeName,
    /// The directory where the volume is stored.
    pub dir: PathBuf,
    /// The author of local commits.
    pub author: AuthorIdentity,
    /// The git repository.
    pub repo: Arc<BareRepo>,
    /// The cache of decoded records.
    pub cache: TrieCache,
    /// The warnings for `cellfs status`.
    pub warnings: VolumeWarnings,
    journal: Arc<Journal>,
    view_source: Arc<dyn ViewSource>,
    graph: GraphCache,
    /// The latest table of refs, with the id of the blob that the table was derived from.
    ref_table: Mutex<Option<(Oid, Arc<RefTable>)>>,
    arrivals: times::ArrivalWatch,
    /// Set on a node that keeps backups.
    pub deletion_guard: OnceLock<Box<dyn DeletionGuard>>,
}

impl VolumeStore {
    /// Creates the store, with the saved landmarks of the commit graph.
    pub fn new(
        dir: &Path,
        name: VolumeName,
        author: AuthorIdentity,
        repo: Arc<BareRepo>,
        journal: Arc<Journal>,
        view_source: Arc<dyn ViewSource>,
    ) -> Self {
        let landmarks: Vec<(RawOid, u64)> = repo.load_derived(LANDMARKS_FILE).unwrap_or_default();
        let landmarks = landmarks.into_iter().map(|(id, at)| (id.0, at));
        Self {
            warnings: VolumeWarnings::new(name.clone()),
            name,
            dir: dir.to_owned(),
            author,
            repo,
            cache: TrieCache::default(),
            journal,
            view_source,
            graph: GraphCache::with_landmarks(landmarks),
            ref_table: Mutex::default(),
            arrivals: times::ArrivalWatch::default(),
            deletion_guard: OnceLock::new(),
        }
    }

    /// See [`ViewSource::current_view`].
    pub fn view(&self) -> View {
        self.view_source.current_view()
    }

    /// Returns the view that has the given heads.
    pub fn view_of(&self, heads: &[Oid]) -> VolumeResult<View> {
        let heads = derive::read_heads(self.source_of(&*self.repo), heads)?;
        derive::derive_view(self.repo.clone(), &self.cache, heads)
    }

    /// Returns the store from which the records of a view are read.
    pub fn source<'a>(&'a self, view: &'a View) -> RecordStore<'a> {
        self.source_of(&*view.stage)
    }

    /// Like [`Self::source`], for any objects.
    pub fn source_of<'a>(&'a self, objs: &'a dyn ObjectStore) -> RecordStore<'a> {
        RecordStore::new(objs, &self.cache)
    }

    /// Returns the cached graph of the commits in `objs`.
    pub fn graph<'a>(&'a self, objs: &'a dyn ObjectStore) -> CommitGraph<'a> {
        self.graph.over(objs)
    }

    /// Saves the landmarks of the commit graph for the next start, and frees the rest of the graph.
    pub fn save_landmarks(&self, prune_count: u64) -> VolumeResult<()> {
        self.graph.shrink();
        let landmarks = self.graph.landmarks().into_iter();
        let landmarks = Vec::from_iter(landmarks.map(|(id, at)| (RawOid(id), at)));
        Ok(self
            .repo
            .save_derived(LANDMARKS_FILE, prune_count, &landmarks)?)
    }

    /// Forgets the ancestry of commits, after a prune.
    pub fn forget_commit_graph(&self) {
        self.graph.clear();
    }

    /// Returns the default branch and all other refs of a view.
    ///
    /// # Errors
    /// If the store fails.
    pub fn ref_table(&self, view: &View) -> VolumeResult<Arc<RefTable>> {
        let mut cached = lock(&self.ref_table);
        if let Some((_, table)) = cached.as_ref().filter(|(id, _)| *id == view.state.refs) {
            return Ok(table.clone());
        }
        let stored = view.state.refs(self.source(view))?;
        let table = Arc::new(RefTable::derive(self.graph(&*view.stage), stored)?);
        *cached = Some((view.state.refs, table.clone()));
        Ok(table)
    }

    /// Returns the commit that the ref file of the default branch shows to git clients.
    pub fn shown_commit(&self, view: &View) -> VolumeResult<Option<Oid>> {
        Ok(self.repo.get_ref(&self.ref_table(view)?.default))
    }

    /// Returns the node that made a commit in the history of a view.
    #[must_use]
    pub fn author_of(&self, view: &View, stamp: Stamp) -> Option<NodeId> {
        self.head_of(view, stamp.dot()).map(|head| head.node)
    }

    /// Returns a commit in the history of a view.
    pub fn head_of(
        &self,
        view: &View,
        dot: cellfs_base::stamp::Dot,
    ) -> Option<super::view::HeadInfo> {
        let id = HeadAncestry::new(self.repo.clone(), &view.heads)
            .record_commit(dot)
            .ok()??;
        derive::read_head(self.source(view), id)
            .ok()
            .filter(|head| head.stamp.dot() == dot)
    }

    /// Visits the old and the new form of the records that differ between `before` and `view`, or
    /// every record if `before` is `None`.
    pub fn visit_changed_records(
        &self,
        before: Option<&View>,
        view: &View,
        mut visit: impl FnMut(FileId, Option<&Record>, Option<&Record>),
    ) -> VolumeResult<()> {
        let both = LayeredStore::new(before.unwrap_or(view).stage.clone(), view.stage.clone());
        let src = self.source_of(&both);
        let was = before.map_or_else(|| trie::empty::<Record>(src), |view| Ok(view.state.ids))?;
        Ok(src.visit_changed([was, view.state.ids], |id, old, new| {
            visit(id, old, new);
            Ok(())
        })?)
    }

    /// Returns the context for creating commits in the volume.
    pub fn commit_context(&self) -> CommitContext<'_> {
        CommitContext {
            objects: self.repo.clone(),
            cache: &self.cache,
            author: &self.author,
            disk: self,
        }
    }

    /// Gives `next` a content commit on `parents`. A parent that contains the other parents and has
    /// the same files is used as it is.
    pub fn merge_content(
        &self,
        stage: &MemoryStore,
        next: &mut PreparedCommit,
        parents: Vec<Oid>,
        message: &str,
    ) -> VolumeResult<()> {
        if let [only] = self.graph(stage).independent(&parents)?[..] {
            let tree = git_commit::read(stage, &only)?.tree;
            if have_same_files(stage, tree, next.tree)? {
                next.content = Some(only);
                next.tree = tree;
                return Ok(());
            }
        }
        next.write_content(&self.commit_context(), stage, parents, message, &[])
    }
}

impl CommitStorage for VolumeStore {
    fn hold(&self, pack: Vec<u8>, objects: ObjectBatch) -> VolumeResult<()> {
        let log = || self.journal.append(&JournalEntry::Objects(pack));
        Ok(self.repo.hold(objects, log)?)
    }

    fn flush(&self, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        Ok(self.repo.flush(objects)?)
    }

    fn append(&self, entry: &JournalEntry) -> VolumeResult<u64> {
        Ok(self.journal.append(entry)?)
    }

    fn last(&self) -> u64 {
        self.journal.last()
    }

    fn sync(&self, number: u64) -> VolumeResult<()> {
        Ok(self.journal.sync(number)?)
    }

    fn author_time_ms(&self, stamp: Stamp) -> Option<u64> {
        self.own_commit_ms(stamp)
    }

    fn allows_deltas(&self) -> bool {
        true
    }
}
