//! The form of a volume's history that git clients see; `docs/dev/export.md` has the design.
//!
//! Content commits hold the folder byte for byte. The export leaves out ignored files, normalizes
//! text and adds attributes for large files; the import undoes this for a push. This file connects
//! those pure steps to the repository. Threads: any. Nothing here waits for the volume's thread.

mod backup_names;
mod commits;
mod differences;
mod filter;
mod former_rules;
mod generated;
pub mod ignore_text;
mod import;
mod index;
mod leaks;
mod listing;
mod orphans;
pub mod reachable;
mod recompute;
mod rules;
mod suspects;
mod text;
mod trash_moves;
mod tree;
mod unpublished;
mod upkeep;
mod visibility;

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_commits::chain;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::merge::directory_renames::{DirectoryRename, move_subtrees};
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::{self, git_commit};
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::pointer::{POINTER_BYTES, parse_pointer};
use cellfs_storage::git::objects::{
    GitObject, MemoryStore, ObjectError, ObjectKind, ObjectStore, RedactedStore,
};
use cellfs_storage::git::repo::BareRepo;

use self::commits::{CommitExporter, ExportSource};
pub use self::differences::rules_explain;
pub use self::filter::{CloneFilter, IgnoredNames};
pub use self::generated::{is_wholly_generated, merge_attribute_files};
pub use self::index::ExportStatus;
use self::index::{ExportIndex, ExportedCommit};
use self::reachable::ReachableObjects;
pub use self::unpublished::{LeakVerdict, ServedCommits};

/// The message of a commit that changes no file and makes the export decide every path afresh.
/// Other folder commits have one line of file names, and no file name contains a slash.
const REFRESH_MESSAGE: &str = "Apply .gitignore/.gitattributes to all files\n";
/// Names a content commit that becomes a second parent of the exported refresh commit.
const KEEPS_TRAILER: &str = "\nKeeps: ";
/// The message of a commit that changes no file, up to the id of the commit that it exports as.
const REPLACEMENT_MESSAGE: &str = "Apply .gitignore to unpublished/served commits\n\nExports-As: ";
/// The message of an exported merge that brings back a served commit after its replacement.
const KEEP_SERVED_MESSAGE: &str = "Merge commits that a clone/server has already\n";
const INDEX_FILE: &str = "exports";
/// New objects go to a pack whenever they take this much memory.
const STAGED_BYTES_MAX: usize = 32 << 20;

/// A batch also ends after this many steps. A commit takes two.
const BATCH_STEPS_MAX: usize = 8192;

/// The export of one volume. Its caches fill on first use, or when the volume rests. No thread holds two of these locks.
#[derive(Debug)]
pub struct HistoryExport {
    store: Arc<VolumeStore>,
    repo: Arc<BareRepo>,
    exporter: Mutex<Option<CommitExporter>>,
    /// The last commit that needed no refresh. Checking a legacy commit reads its whole tree.
    last_fresh: Mutex<Option<Oid>>,
    /// Whether the last search found a hidden file whose `.gitignore` is missing.
    had_orphans: AtomicBool,
    /// Objects reachable from the refs that clients see.
    visible: Mutex<ReachableObjects>,
    /// Objects reachable from the heads.
    recorded: Mutex<ReachableObjects>,
    served_elsewhere: OnceLock<Arc<dyn ServedCommits>>,
}

impl HistoryExport {
    /// Creates the export with empty caches.
    pub fn new(store: Arc<VolumeStore>) -> Self {
        Self {
            repo: store.repo.clone(),
            store,
            exporter: Mutex::default(),
            last_fresh: Mutex::default(),
            had_orphans: AtomicBool::new(false),
            visible: Mutex::default(),
            recorded: Mutex::default(),
            served_elsewhere: OnceLock::new(),
        }
    }

    /// Returns the commit that git clients see for a content commit in the repository.
    pub fn commit(&self, content: Oid) -> VolumeResult<Oid> {
        self.commit_in(&self.store.view().heads, content)
    }

    /// Like [`Self::commit`], for a commit in the history of `heads`.
    pub fn commit_in(&self, heads: &[HeadInfo], content: Oid) -> VolumeResult<Oid> {
        self.with_exporter(|exporter| Ok(self.export_history(exporter, heads, content)?.id))
    }

    /// Returns the commits that git clients see for the heads of a view.
    pub fn head_commits(&self, view: &View) -> VolumeResult<Vec<Oid>> {
        view.contents()
            .map(|id| self.commit_in(&view.heads, id))
            .collect()
    }

    /// Returns the exported form of a commit, if the export has reached the commit.
    pub fn known(&self, content: Oid) -> VolumeResult<Option<(Oid, ExportStatus)>> {
        self.with_exporter(|exporter| {
            Ok(exporter
                .index
                .get(&content)
                .map(|exported| (exported.id, exported.status)))
        })
    }

    /// Runs `remove`, which deletes objects, while no export runs, and forgets what was deleted.
    pub fn while_pruning(
        &self,
        remove: impl FnOnce() -> std::io::Result<()>,
    ) -> std::io::Result<()> {
        let mut slot = lock(&self.exporter);
        *slot = None;
        let removed = remove();
        ExportIndex::compact(self.store.dir.join(INDEX_FILE), &*self.repo);
        drop(slot);
        *lock(&self.visible) = ReachableObjects::default();
        *lock(&self.recorded) = ReachableObjects::default();
        removed
    }

    /// Exports the history of all heads. Request threads call this first, so that a long backlog
    /// does not hold up the volume's thread.
    pub fn catch_up(&self) -> VolumeResult<()> {
        let view = self.store.view();
        for content in view.contents() {
            // A commit that waits for disk space exists in memory only.
            if self.repo.has(&content)? {
                self.commit(content)?;
            }
        }
        // The first search can be long too. Later ones build on its result.
        self.find_orphans(&view, view.contents(), 1).map(drop)
    }

    /// Returns the latest content commit that exports as `exported`, or else `exported` itself.
    /// The answer is complete after [`Self::catch_up`].
    pub fn content_behind(&self, exported: Oid) -> VolumeResult<Oid> {
        self.with_exporter(|exporter| {
            Ok(exporter.index.content_behind(&exported).unwrap_or(exported))
        })
    }

    /// Returns the content tree that the folder would have after a push of `tree`. New objects go into
    /// `stage`.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn tree_as_in_folder(&self, stage: &MemoryStore, tree: Oid) -> VolumeResult<Oid> {
        let view = self.store.view();
        stage.absorb(&view.stage);
        self.import_tree(stage, &view, tree, &[])
    }

    /// Returns the content tree for a tree that a client made from the exported form of `base`.
    /// The hidden entries follow the directories in `moves`. New objects go into `stage`, which must be
    /// able to read `base`.
    pub fn import_tree(
        &self,
        stage: &dyn ObjectStore,
        base: &View,
        pushed: Oid,
        moves: &[DirectoryRename],
    ) -> VolumeResult<Oid> {
        let content = move_subtrees(stage, base.tree, moves)?;
        let exported = move_subtrees(stage, self.exported_tree(stage, base)?, moves)?;
        Ok(import::import_tree(stage, content, exported, pushed)?)
    }

    /// Returns the tree that clients see for `base`. New objects go into `stage`, which must be able to
    /// read `base`.
    pub fn exported_tree(&self, stage: &dyn ObjectStore, base: &View) -> VolumeResult<Oid> {
        let heads = self.store.view().heads;
        let exported = match base.commit {
            None => base.tree,
            Some(id) if self.repo.has(&id)? => git_commit::read(stage, &self.commit(id)?)?.tree,
            Some(merge) => self.with_exporter(|exporter| {
                let from = self.export_source(stage, &heads);
                let input = exporter.read(from, merge)?;
                for parent in &input.predecessors {
                    self.export_history(exporter, &heads, *parent)?;
                }
                Ok(git_commit::read(stage, &exporter.export(from, &input)?.id)?.tree)
            })?,
        };
        Ok(exported)
    }

    /// Returns the message of the refresh commit that the view's commit needs on top before
    /// clients get it, if it needs one.
    pub fn refresh_message(&self, view: &View, content: Oid) -> VolumeResult<Option<String>> {
        // Before its upgrade, this node may have served a content commit as it
        // is. Clones that have such a commit must still fast-forward.
        if let Some(served) = self.store.shown_commit(view)?
            && self
                .known(served)?
                .is_some_and(|(exported, _)| exported != served)
            && self.store.graph(&*self.repo).contains(content, &[served])?
        {
            return Ok(Some(format!("{REFRESH_MESSAGE}{KEEPS_TRAILER}{served}\n")));
        }
        let is_needed = self.needs_refresh(view, content)?;
        Ok(is_needed.then(|| REFRESH_MESSAGE.to_owned()))
    }

    fn needs_refresh(&self, view: &View, content: Oid) -> VolumeResult<bool> {
        let clean = || lock(&self.last_fresh);
        if *clean() == Some(content) {
            return Ok(false);
        }
        let is_needed = self.with_exporter(|exporter| {
            let status = self.export_history(exporter, &view.heads, content)?.status;
            if status != ExportStatus::Legacy {
                return Ok(status == ExportStatus::Withholding);
            }
            let scratch = view.new_stage();
            let from = self.export_source(&scratch, &view.heads);
            Ok(exporter.refresh_changes(from, content, view.state)?)
        })?;
        let is_needed = is_needed && self.find_orphans(view, [content], 1)?.is_empty();
        *clean() = (!is_needed).then_some(content);
        Ok(is_needed)
    }

    fn export_source<'a>(
        &'a self,
        objects: &'a dyn ObjectStore,
        heads: &'a [HeadInfo],
    ) -> ExportSource<'a> {
        ExportSource {
            src: self.store.source_of(objects),
            repo: &self.repo,
            graph: self.store.graph(objects),
            heads,
        }
    }

    fn with_exporter<T>(
        &self,
        work: impl FnOnce(&mut CommitExporter) -> VolumeResult<T>,
    ) -> VolumeResult<T> {
        let mut slot = lock(&self.exporter);
        let load = || ExportIndex::load(self.store.dir.join(INDEX_FILE), &*self.repo);
        // After a failure the index may name objects that were never written, so it is dropped.
        let mut exporter = slot.take().unwrap_or_else(|| CommitExporter::new(load()));
        let result = work(&mut exporter)?;
        *slot = Some(exporter);
        Ok(result)
    }

    /// Exports the commits up to `tip` that the index lacks, parents first.
    fn export_history(
        &self,
        exporter: &mut CommitExporter,
        heads: &[HeadInfo],
        tip: Oid,
    ) -> VolumeResult<ExportedCommit> {
        let keep = |objects| chain::flush(&*self.store, objects);
        self.export_missing(exporter, heads, tip, self.repo.clone(), &keep)
    }

    /// Like [`Self::export_history`]. Reads from `stored`, to which `keep` must add the new objects.
    fn export_missing(
        &self,
        exporter: &mut CommitExporter,
        heads: &[HeadInfo],
        tip: Oid,
        stored: Arc<dyn ObjectStore>,
        keep: &dyn Fn(Vec<(Oid, GitObject)>) -> VolumeResult<()>,
    ) -> VolumeResult<ExportedCommit> {
        let mut stack = vec![tip];
        self.seed_unless_exported(exporter, heads, tip)?;
        loop {
            if let Some(exported) = exporter.index.get(&tip) {
                exporter.release_memory();
                return Ok(exported);
            }
            self.export_batch(exporter, heads, &mut stack, stored.clone(), keep)?;
        }
    }

    /// Takes over the exported forms that the notes of cuts give, unless `tip` needs none.
    fn seed_unless_exported(
        &self,
        exporter: &mut CommitExporter,
        heads: &[HeadInfo],
        tip: Oid,
    ) -> VolumeResult<()> {
        if exporter.index.get(&tip).is_none() {
            let removals =
                HistoryRemovals::read(&*self.repo, heads.iter().map(|head| head.state.refs))?;
            for seed in removals.cuts.iter().flat_map(|(_, cut)| &cut.exports) {
                exporter.index.seed(seed, &*self.repo);
            }
        }
        Ok(())
    }

    /// Works on a stack of commits to export, to which it adds the missing predecessors.
    fn export_batch(
        &self,
        exporter: &mut CommitExporter,
        heads: &[HeadInfo],
        stack: &mut Vec<Oid>,
        stored: Arc<dyn ObjectStore>,
        keep: &dyn Fn(Vec<(Oid, GitObject)>) -> VolumeResult<()>,
    ) -> VolumeResult<()> {
        // Clones never get a commit with purged content, but its successors depend on it.
        let batch = Arc::new(MemoryStore::over(Arc::new(RedactedStore(stored))));
        let mut objects = HashMap::new();
        let mut bytes = 0;
        let mut steps = 0;
        while bytes < STAGED_BYTES_MAX
            && steps < BATCH_STEPS_MAX
            && let Some(id) = stack.pop()
        {
            steps += 1;
            if exporter.index.get(&id).is_some() {
                continue;
            }

            let stage = MemoryStore::over(batch.clone());
            let from = self.export_source(&stage, heads);
            let input = exporter.read(from, id)?;
            let is_missing = |id| exporter.index.get(id).is_none();
            if input.predecessors.iter().any(is_missing) {
                stack.push(id);
                stack.extend(input.predecessors);
                continue;
            }

            let exported = exporter.export(from, &input)?;
            exporter.index.insert(id, exported);
            for (id, object) in stage.into_objects() {
                bytes += object.data.len();
                batch.insert(id, object.clone());
                objects.insert(id, object);
            }
        }

        if !objects.is_empty() {
            keep(objects.into_iter().collect())?;
        }
        exporter.index.save();
        Ok(())
    }
}

/// Returns the file that a blob points to, if the blob is a git-lfs pointer.
pub fn read_pointer(repo: &BareRepo, blob: &Oid) -> record::RecordResult<Option<Sha256>> {
    match repo.size(blob) {
        Ok(size) if POINTER_BYTES.contains(&size) => {
            Ok(parse_pointer(&repo.get(blob, ObjectKind::Blob)?).map(|(sha256, _)| sha256))
        }
        // The merged text of a view without a checkpoint commit is not in the repository.
        Ok(_) | Err(ObjectError::Missing(_) | ObjectError::Purged(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
