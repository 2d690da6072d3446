//! A volume on a single node: the git repository, the journal, the inode table behind the mounts,
//! and the worker thread that commits, merges and advances the view.
//!
//! Each module imports only those above it in this table, and the items of this file.
//!
//! | Module | Job |
//! |---|---|
//! | `journal` | Logs the writes that no commit has yet |
//! | `error` | Names the failures |
//! | `history` | Stores commits, and derives the view |
//! | `inodes` | Holds the state behind the mounts |
//! | `large` | Stores, reads and evicts large files |
//! | `local` | Stores the paths that stay on this node |
//! | `rules` | Decides what this node may write |
//! | `receiving` | Moves the inode table to a new view |
//! | `committing` | Turns writes into commits, on the worker |
//! | `ordered` | Proposes commits to the voters |
//! | `export` | Derives the history that git clients see |
//! | `removal` | Cuts and purges the history |
//! | `git_clients` | Serves fetches and pushes |
//! | `recovery` | Opens what an earlier process has left |
//! | `fs` | Offers POSIX operations, and access by path |
//! | `conversion` | Turns existing files into large files |
//! | `upkeep` | Renews and frees caches while the volume rests |
//!
//! Five parts are types of their own, and hold no [`Volume`]. The large files, the export, the
//! receiver of pushes and the remover of history read through a [`VolumeStore`]; the last two commit
//! through the trait in `writer.rs`. The tree of local paths needs neither.
//!
//! Invariants: only the worker changes the view, with a single swap under the table lock. Objects
//! are durable before the head record, and the head record is durable before the announcement. The
//! table lock is never held during an fsync, a network wait or a kernel notification.
//!
//! Threads: a worker per volume, plus the callers' threads.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, Weak};
use std::thread::JoinHandle;
use std::time::Instant;

use cellfs_base::commit_time::CommitTimes;
use cellfs_base::disk_reserve::DiskReserve;
use cellfs_base::durable;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::sync::{lock, read_lock, write_lock};
use cellfs_model::lease::LeaseRefusal;
use cellfs_model::record::RecordStore;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::change::RecordChange;
use cellfs_storage::chunk::store::ChunkStore;
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::objects::ObjectStore;
use cellfs_storage::git::repo::BareRepo;

use crate::journal::{Journal, JournalEntry, JournalPatch};

pub mod committing;
pub mod conversion;
pub mod error;
mod export;
pub mod fs;
mod git_clients;
pub mod history;
pub mod inodes;
pub mod journal;
pub mod large;
pub mod local;
pub mod ordered;
mod receiving;
pub mod recovery;
pub mod removal;
pub mod rules;
pub mod upkeep;

use committing::{holds, worker};
use error::VolumeError;
use export::HistoryExport;
use git_clients::push::PushReceiver;
use git_clients::ref_files::RefFiles;
use history::chain::CommitStorage;
use history::counters::BranchCounters;
use history::derive;
use history::store::VolumeStore;
use history::view::{HeadInfo, View};
use history::warnings::VolumeWarnings;
use history::writer::CommitWriter;
use inodes::inode_table::{CacheInvalidation, InodeTable, LookupContext};
use inodes::preview_table::FilePreview;
use inodes::{blobs, git_gate, size_holds};
use large::{LargeFiles, content_dir};
use recovery::{disk_full, startup};
use removal::HistoryRemover;
use removal::expire;
use rules::{ignore, limits};

pub use cellfs_base::ref_update::RequestedRefUpdate;
pub use committing::apply_changes::{ChangeMaker, ChangeRequest};
pub use committing::level_wait::LevelWaiter;
pub use committing::plan::StayReason;
pub use committing::settle::CloseSource;
pub use export::{CloneFilter, ServedCommits, merge_attribute_files};
pub use git_clients::push::RefVerdict;
pub use git_clients::push::directories::TokenPaths;
pub use git_clients::push::upstream::{UpstreamRelation, UpstreamRewrite};
pub use inodes::write_record::HashedChunks;
pub use rules::ignore::LocalEntry;

/// Result of an operation on a volume.
pub type VolumeResult<T> = Result<T, VolumeError>;

/// Identifies a mount of a volume.
pub type MountId = u64;

/// Capacity of the worker's queue. Wake-ups are coalesced and never block the sender. Requests
/// block while the queue is full.
const WORK_QUEUE: usize = 256;

/// Invalidates names and attributes that the kernel caches for a mount. The calling thread holds no
/// lock.
pub trait CacheInvalidator: Send + Sync {
    /// Asks the kernel to drop the given cache entries.
    fn invalidate(&self, stale: &[CacheInvalidation]);

    /// Asks the kernel to forget those of the inodes that nothing uses. Must not be called while holding a lock.
    fn release_inodes(&self, _inodes: &[inodes::inode::InodeNumber]) {}

    /// Waits until the kernel has processed earlier invalidations, with a short timeout. Must not
    /// be called while serving a kernel request or holding a lock. Returns false after the timeout.
    fn wait_until_applied(&self) -> bool {
        true
    }
}

/// Callback through which a volume reports new local commits to the node.
pub trait CommitListener: Send + Sync {
    /// Called when a local commit is durable and can be announced. For a small commit, `pack` holds
    /// the new objects.
    fn committed(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>);

    /// Called when the voters have accepted a local commit. The view may have other heads beside it.
    fn accepted(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>) {
        self.committed(volume, head, pack);
    }

    /// Called when heads of other nodes have changed the view.
    fn admitted(&self, _volume: &VolumeName) {}

    /// Called when the view has got a cut or a purge.
    fn removals_changed(&self) {}

    /// Returns whether any peer would receive a preview.
    fn wants_previews(&self) -> bool {
        false
    }

    /// Called when a program has written the beginning of a new large file, which may leave the node.
    fn began_large_file(&self, _volume: &VolumeName, _file: Arc<File>, _hashed: HashedChunks) {}

    /// Called when a small change of a large file is durable, before the file is hashed.
    fn previewed(&self, _volume: &VolumeName, _preview: FilePreview) {}
}

/// The local node as an author of commits.
#[derive(Debug, Clone)]
pub struct AuthorIdentity {
    /// The node's key.
    pub node: NodeId,
    /// The node's name, used as the git author name.
    pub name: String,
}

impl AuthorIdentity {
    /// Returns the git author's email address.
    #[must_use]
    pub fn email(&self) -> String {
        format!("{}@cellfs", self.node.short())
    }
}

/// Where an opened volume gets its inode table and its uncommitted writes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeStart {
    /// From the journal, as after a crash.
    Recover,
    /// From the previous process, whose mounts continue; see [`recovery::restart`].
    TakeOver,
}

enum WorkerRequest {
    Wake,
    AdmitHeads(Vec<Oid>, SyncSender<VolumeResult<()>>),
    Run(Box<dyn FnOnce(&mut worker::VolumeWorker<'_>) + Send>),

    Stop(SyncSender<VolumeResult<()>>),
}

impl WorkerRequest {
    fn run(job: impl FnOnce(&mut worker::VolumeWorker<'_>) + Send + 'static) -> Self {
        let span = tracing::Span::current();
        Self::Run(Box::new(move |worker| span.in_scope(|| job(worker))))
    }
}

/// A replicated tree as stored and served by the local node. See the module documentation.
pub struct Volume {
    store: Arc<VolumeStore>,
    repo: Arc<BareRepo>,
    journal: Arc<Journal>,
    table: Arc<Mutex<InodeTable>>,
    export: Arc<HistoryExport>,
    remover: Arc<HistoryRemover>,
    pushes: PushReceiver,
    local: local::LocalTree,
    ref_files: Arc<RefFiles>,
    leases: Arc<ordered::board::LeaseBoard>,
    limits: limits::LimitState,
    /// The latest proposal of each other node that this node has stored as a voter.
    proposals_of_others: Mutex<BTreeMap<NodeId, Oid>>,
    work: SyncSender<WorkerRequest>,
    /// Set while a wake-up is in the worker's queue.
    woken: AtomicBool,
    /// Makes the worker ignore wake-ups.
    #[cfg(test)]
    paused: AtomicBool,
    invalidators: RwLock<BTreeMap<MountId, Arc<dyn CacheInvalidator>>>,
    close_sources: Mutex<Vec<Weak<dyn CloseSource>>>,
    size_holds: size_holds::SizeHolds,
    git_gate: git_gate::GitGate,
    listener: Arc<dyn CommitListener>,
    level_waiter: OnceLock<Arc<dyn LevelWaiter>>,
    disk_reserve: OnceLock<Arc<DiskReserve>>,
    blobs: blobs::BlobCache,
    large: LargeFiles,
    expiry: expire::ExpiryState,
    holds: holds::HoldState,
    ignore_cache: ignore::IgnoreCache,
    overlay_counter: AtomicU64,
    worker: Mutex<Option<JoinHandle<()>>>,
    commit_error: Mutex<Option<String>>,
    /// Recovery work postponed until disk space is available; see [`recovery::disk_full`].
    deferred_recovery: Mutex<Option<disk_full::DeferredRecovery>>,
    recovery_deferred: AtomicBool,
    /// Set on a read-only member; see [`rules::read_only`].
    refuses_commits: AtomicBool,
    /// Set while the node hands its last writes over; see [`Volume::set_sealed`].
    is_sealed: AtomicBool,
}

impl std::fmt::Debug for Volume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Volume")
            .field("name", &self.store.name)
            .finish_non_exhaustive()
    }
}

impl Volume {
    /// Opens or creates the volume stored in `dir`, and starts the worker. Files of more than
    /// `large_above` bytes are split into chunks.
    ///
    /// # Errors
    /// Fails on a file system, object store or journal error.
    pub fn open(
        dir: &Path,
        name: VolumeName,
        author: AuthorIdentity,
        listener: Arc<dyn CommitListener>,
        large_above: u64,
        start: VolumeStart,
    ) -> VolumeResult<Arc<Self>> {
        durable::create_dirs(dir)?;

        let repo = Arc::new(BareRepo::create(&dir.join("git"))?);
        let (journal, found) = Journal::open(&dir.join("journal"))?;
        let content_dir = content_dir::open(dir, &found.entries)?;
        let (work, inbox) = sync_channel(WORK_QUEUE);
        let random = getrandom::u64().map_err(|e| std::io::Error::other(e.to_string()))?;
        let view = derive::derive_view(repo.clone(), &TrieCache::default(), Vec::new())?;
        let table = InodeTable::new(view, BranchCounters::begin(random));
        let leases = table.ordered.board.clone();
        let journal = Arc::new(journal);
        let table = Arc::new(Mutex::new(table));

        let store = VolumeStore::new(
            dir,
            name,
            author,
            repo.clone(),
            journal.clone(),
            table.clone(),
        );
        let store = Arc::new(store);
        let export = Arc::new(HistoryExport::new(store.clone()));
        let told = listener.clone();
        let on_change = Box::new(move || told.removals_changed());
        let remover = Arc::new(HistoryRemover::load(
            store.clone(),
            export.clone(),
            on_change,
        ));
        let ref_files = Arc::new(RefFiles::new(store.clone(), remover.clone()));
        let pushes = PushReceiver::new(
            store.clone(),
            export.clone(),
            remover.clone(),
            ref_files.clone(),
        );
        let volume = Arc::new(Self {
            store: store.clone(),
            repo,
            journal,
            table,
            export,
            remover,
            pushes,
            local: local::LocalTree::open(dir.join("local"), start == VolumeStart::TakeOver)?,
            ref_files,
            leases,
            proposals_of_others: Mutex::default(),
            blobs: blobs::BlobCache::new(&content_dir.join("cache"))?,
            large: LargeFiles::open(store, content_dir, large_above)?,
            limits: limits::LimitState::default(),
            expiry: expire::ExpiryState::default(),
            holds: holds::HoldState::default(),
            ignore_cache: ignore::IgnoreCache::default(),
            work,
            woken: AtomicBool::new(false),
            #[cfg(test)]
            paused: AtomicBool::new(false),
            invalidators: RwLock::default(),
            close_sources: Mutex::default(),
            size_holds: size_holds::SizeHolds::default(),
            git_gate: git_gate::GitGate::default(),
            listener,
            level_waiter: OnceLock::new(),
            disk_reserve: OnceLock::new(),
            overlay_counter: AtomicU64::new(1),
            worker: Mutex::default(),
            commit_error: Mutex::default(),
            deferred_recovery: Mutex::default(),
            recovery_deferred: AtomicBool::new(false),
            refuses_commits: AtomicBool::new(false),
            is_sealed: AtomicBool::new(false),
        });
        match start {
            VolumeStart::TakeOver => volume.take_over(&found)?,
            VolumeStart::Recover => {
                volume.remove_restart_file();
                startup::recover(&volume, found)?;
            }
        }
        volume.removals()?;
        volume.holds().load(start);
        volume.pushes.load_positions();
        let me = volume.clone();
        let thread = std::thread::Builder::new().name(format!("vol-{}", volume.name()));
        *lock(&volume.worker) = Some(thread.spawn(move || worker::run_supervised(&me, &inbox))?);
        Ok(volume)
    }

    /// Returns the volume's name.
    #[must_use]
    pub fn name(&self) -> &VolumeName {
        &self.store.name
    }

    /// Returns the directory where the volume is stored.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.store.dir
    }

    /// Returns the directory with the content of large files.
    #[must_use]
    pub fn content_dir(&self) -> &Path {
        self.large.content_dir()
    }

    /// Returns the large files.
    #[must_use]
    pub fn large_files(&self) -> &LargeFiles {
        &self.large
    }

    /// Returns the chunk store.
    ///
    /// # Errors
    /// See [`LargeFiles::chunks`].
    pub fn chunks(&self) -> VolumeResult<Arc<ChunkStore>> {
        self.large.chunks()
    }

    /// Returns the quota and the protection.
    #[must_use]
    pub fn limits(&self) -> limits::LimitedVolume<'_> {
        limits::LimitedVolume(self)
    }

    /// Returns the git repository.
    #[must_use]
    pub fn repo(&self) -> &Arc<BareRepo> {
        &self.repo
    }

    /// Returns the cache of decoded records.
    #[must_use]
    pub fn cache(&self) -> &TrieCache {
        &self.store.cache
    }

    /// Returns the journal.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the id of the local node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.store.author.node
    }

    /// Returns the stored history.
    #[must_use]
    pub fn store(&self) -> &VolumeStore {
        &self.store
    }

    /// Returns the form of the history that git clients see.
    #[must_use]
    pub fn export(&self) -> &HistoryExport {
        &self.export
    }

    /// Returns the receiver of git pushes.
    #[must_use]
    pub fn pushes(&self) -> &PushReceiver {
        &self.pushes
    }

    /// Returns the part that cuts and purges the history.
    #[must_use]
    pub fn remover(&self) -> &HistoryRemover {
        &self.remover
    }

    /// Returns the paths that stay on this node.
    #[must_use]
    pub fn local(&self) -> &local::LocalTree {
        &self.local
    }

    /// Returns the ordered directories.
    #[must_use]
    pub fn ordered(&self) -> ordered::OrderedVolume<'_> {
        ordered::OrderedVolume(self)
    }

    /// Returns what the folders keep showing while newer content has not arrived.
    #[must_use]
    pub fn holds(&self) -> holds::FolderHolds<'_> {
        holds::FolderHolds(self)
    }

    /// Returns the warnings for `cellfs status`.
    #[must_use]
    pub fn warnings(&self) -> &VolumeWarnings {
        &self.store.warnings
    }

    /// Returns the times of the commits, including all commits of the current view.
    #[must_use]
    pub fn commit_times(&self) -> &CommitTimes {
        self.store.commit_times()
    }

    /// Locks the inode table. A panic under the lock may have left half a change there, so from then
    /// on the volume serves reads, but accepts and commits no write. A restart recovers from the journal.
    pub fn lock(&self) -> MutexGuard<'_, InodeTable> {
        self.table.lock().unwrap_or_else(|poisoned| {
            if self.journal.poisoned().is_none() {
                self.journal
                    .poison("a bug has interrupted a change of the folder");
            }
            poisoned.into_inner()
        })
    }

    pub(crate) fn cx(&self) -> LookupContext<'_> {
        LookupContext {
            repo: &self.repo,
            cache: &self.store.cache,
        }
    }

    pub(crate) fn source<'a>(&'a self, view: &'a View) -> RecordStore<'a> {
        self.store.source(view)
    }

    /// Appends a journal entry and queues the entry's metadata changes for the next commit.
    pub(crate) fn log(
        &self,
        table: &mut InodeTable,
        mut patches: Vec<JournalPatch>,
    ) -> VolumeResult<u64> {
        self.require_commits()?;
        let submodules = table.add_submodule_changes(self.source(&table.view), &mut patches)?;
        let changes = patches.iter().filter_map(|p| match p {
            JournalPatch::Meta(c) => Some(c.clone()),
            _ => None,
        });
        let changes: Vec<_> = changes.collect();
        self.journal_derived_blobs(table, &changes)?;
        patches.extend(Self::unbind_deleted(table, &changes));
        let lease = table.lease_of_files(patches.iter().filter_map(JournalPatch::id));
        if let Some(lease) = lease {
            // The directory became ordered after the request had been let in.
            if self.leases.inspect(lease, |tenure, _| tenure.uses) == Some(0) {
                return Err(
                    LeaseRefusal::Unavailable("its ordering has just begun".to_owned()).into(),
                );
            }
            patches.push(JournalPatch::Ordered {
                lease,
                branch: table.counters.ordered.branch,
            });
        }
        let n = self.journal.append(&JournalEntry::Op(patches))?;
        table.mark_recorded(&submodules);
        table.uncommitted.queue(n, lease, changes, Instant::now());
        Ok(n)
    }

    /// Journals the blobs that `changes` reference and that exist only in the view's stage (merge
    /// results). The changes may be committed on a later view, which need not derive the same
    /// blobs.
    fn journal_derived_blobs(
        &self,
        table: &InodeTable,
        changes: &[RecordChange],
    ) -> VolumeResult<()> {
        let mut objects = Vec::new();
        for blob in changes.iter().filter_map(RecordChange::blob) {
            if let Some(o) = table.view.stage.staged(&blob)
                && !self.repo.has(&blob)?
            {
                objects.push((blob, o));
            }
        }
        if objects.is_empty() {
            return Ok(());
        }
        let mut batch = ObjectBatch::from(objects);
        self.store.hold(batch.encode()?, batch)
    }

    /// Wakes the worker because there is work to commit.
    pub(crate) fn wake(&self) {
        if self.woken.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Err(e) = self.work.try_send(WorkerRequest::Wake) {
            self.woken.store(false, Ordering::Release);
            if matches!(e, TrySendError::Disconnected(_)) {
                tracing::debug!("ignoring a wake-up: the volume's worker has stopped");
            }
        }
    }

    /// Queues the request that `make` builds around a reply channel, and waits for the reply.
    fn call_worker<T>(&self, make: impl FnOnce(SyncSender<T>) -> WorkerRequest) -> VolumeResult<T> {
        let (tx, rx) = sync_channel(1);
        self.work.send(make(tx)).map_err(|_| VolumeError::Stopped)?;
        rx.recv().map_err(|_| VolumeError::Stopped)
    }

    /// Admits heads whose closure is durable locally. Returns once the view includes the heads.
    ///
    /// # Errors
    /// Fails on an object store error, leaving the view unchanged.
    pub fn admit(&self, heads: Vec<Oid>) -> VolumeResult<()> {
        self.remover.require_backup_before(&heads)?;
        self.call_worker(|tx| WorkerRequest::AdmitHeads(heads, tx))?
    }

    /// Creates a cover commit (an empty local commit on top of the view) if any of `heads` is in
    /// the frontier.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn cover(&self, heads: Vec<Oid>) -> VolumeResult<()> {
        self.run_on_worker(move |worker| {
            worker.commit_closed()?;
            let view = worker.volume.view();
            if view.heads.iter().any(|head| heads.contains(&head.id)) {
                worker.checkpoint(&view)
            } else {
                Ok(())
            }
        })?
    }

    /// Commits the remaining changes and stops the worker.
    ///
    /// # Errors
    /// See [`Volume::flush_all`]. Uncommitted changes remain in the journal.
    pub fn stop(&self) -> VolumeResult<()> {
        let done = self.call_worker(WorkerRequest::Stop).and_then(|done| done);
        let handle = lock(&self.worker).take();
        if let Some(h) = handle
            && h.join().is_err()
        {
            tracing::error!(volume = %self.store.name, "the volume's worker thread panicked");
        }
        done
    }

    /// Returns the current view, without the commits that wait for the voters.
    #[must_use]
    pub fn view(&self) -> View {
        self.lock().shared_view().clone()
    }

    /// Returns the number of files with uncommitted changes.
    #[must_use]
    pub fn dirty(&self) -> usize {
        self.lock().dirty_count()
    }

    /// Returns the reason why commits currently fail, if any. Uncommitted writes remain in the
    /// journal.
    #[must_use]
    pub fn commit_error(&self) -> Option<String> {
        lock(&self.commit_error).clone()
    }

    fn set_commit_error(&self, why: Option<String>) {
        *lock(&self.commit_error) = why;
    }

    /// Registers a mount for cache invalidations.
    pub fn watch(&self, mount: MountId, to: Arc<dyn CacheInvalidator>) {
        write_lock(&self.invalidators).insert(mount, to);
    }

    /// Unregisters a mount.
    pub fn unwatch(&self, mount: MountId) {
        write_lock(&self.invalidators).remove(&mount);
    }

    /// Returns the sizes that mounts report for files that have just grown.
    #[must_use]
    pub fn size_holds(&self) -> &size_holds::SizeHolds {
        &self.size_holds
    }

    /// Whether this node shows the volume in more than one folder.
    pub fn has_several_mounts(&self) -> bool {
        read_lock(&self.invalidators).len() > 1
    }

    /// Sends invalidations to every mount apart from `except`.
    pub(crate) fn invalidate_mounts(&self, except: Option<MountId>, stale: Vec<CacheInvalidation>) {
        if stale.is_empty() {
            return;
        }
        let mounts = read_lock(&self.invalidators).clone();
        for (_, mount) in mounts.iter().filter(|(id, _)| Some(**id) != except) {
            mount.invalidate(&stale);
        }
    }

    /// Waits until every mount shows the current view; see
    /// [`CacheInvalidator::wait_until_applied`].
    fn wait_for_invalidations(&self) -> bool {
        let mounts = read_lock(&self.invalidators).clone();
        let late = mounts.values().filter(|mount| !mount.wait_until_applied());
        late.count() == 0
    }

    fn overlay_dir(&self) -> PathBuf {
        self.content_dir().join("overlay")
    }

    fn next_overlay_number(&self) -> u64 {
        self.overlay_counter.fetch_add(1, Ordering::Relaxed)
    }
}
