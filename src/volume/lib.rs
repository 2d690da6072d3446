//! A volume on a single node: the git repository, the journal, the inode table behind the mounts,
//! and the worker thread that commits, merges and advances the view.
//!
//! Each module imports only those above it in this table, and the items of this file.
//!
//! | Module | Job |
//! |---|---|
//! | `history` | Finds the paths in a view, and what applies to them |
//! | `inodes` | Holds the state behind the mounts |
//! | `large` | Reads and stores the content of files, and evicts large ones |
//! | `local` | Stores the paths that stay on this node |
//! | `rules` | Decides what this node may write |
//! | `local_index` | Gives git's index the `stat` data of this node |
//! | `receiving` | Moves the inode table to a new view |
//! | `committing` | Turns writes into commits, on the worker |
//! | `ordered` | Proposes commits to the voters |
//! | `removal` | Runs cuts and purges, and deletes expired content |
//! | `git_clients` | Runs fetches and pushes on the worker |
//! | `recovery` | Opens what an earlier process has left |
//! | `fs` | Offers POSIX operations, and access by path |
//! | `conversion` | Turns existing files into large files |
//! | `upkeep` | Renews and frees caches while the volume rests |
//!
//! The parts are types that own their state, and hold no [`Volume`]. The large files read through a [`VolumeStore`].
//! So do [`cellfs_export`], [`cellfs_removal`] and [`cellfs_pushes`], which commit through a
//! [`CommitWriter`]. The file contents, the limits, the rules for local paths, the ordered directories, the holds,
//! the expiry and the upkeep also share the inode table, the mounts or the queue of the worker. The tree of local paths
//! needs nothing. Callers reach a part as a field, as in `volume.contents.read(..)`.
//!
//! Invariants: only the worker changes the view, with a single swap under the table lock. Objects
//! are durable before the head record, and the head record is durable before the announcement. The
//! table lock is never held during an fsync, a network wait or a kernel notification.
//!
//! Threads: a worker per volume, plus the callers' threads.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::JoinHandle;
use std::time::Instant;

use cellfs_base::disk_reserve::DiskReserve;
use cellfs_base::durable;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::sync::lock;
use cellfs_commits::chain::CommitStorage;
use cellfs_commits::derive;
use cellfs_commits::journal::{Journal, JournalEntry, JournalPatch};
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_commits::warnings::VolumeWarnings;
use cellfs_commits::writer::CommitWriter;
use cellfs_export::HistoryExport;
use cellfs_model::lease::LeaseRefusal;
use cellfs_model::record::RecordStore;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::change::RecordChange;
use cellfs_programs::CommandGate;
use cellfs_pushes::PushReceiver;
use cellfs_pushes::ref_files::RefFiles;
use cellfs_removal::HistoryRemover;
use cellfs_storage::chunk::store::ChunkStore;
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::objects::ObjectStore;
use cellfs_storage::git::repo::BareRepo;

pub mod committing;
pub mod conversion;
pub mod fs;
mod git_clients;
pub mod history;
pub mod inodes;
pub mod large;
pub mod local;
pub mod local_index;
pub mod ordered;
mod receiving;
pub mod recovery;
pub mod removal;
pub mod rules;
pub mod upkeep;

use committing::{holds, worker};
use error::VolumeError;
use history::counters::BranchCounters;
use inodes::inode::InodeNumber;
use inodes::inode_table::{InodeTable, LookupContext};
use inodes::mounts::MountRegistry;
use inodes::shared_table::SharedInodeTable;
use inodes::{blobs, size_holds};
use large::contents::FileContents;
use large::{LargeFiles, content_dir};
use recovery::{disk_full, startup};
use removal::expire;
use rules::{ignore, limits};

pub use cellfs_base::ref_update::RequestedRefUpdate;
pub use cellfs_commits::{AuthorIdentity, VolumeResult, error};
pub use committing::apply_changes::{ChangeMaker, ChangeRequest};
pub use committing::level_wait::LevelWaiter;
pub use inodes::mounts::{CacheInvalidator, CloseSource};
pub use inodes::write_record::HashedChunks;
pub use rules::ignore::text::{IgnorePatterns, IgnoreVerdict, adds_exception};
pub use rules::ignore::{LocalEntry, linked_name};

/// Identifies a mount of a volume.
pub type MountId = u64;

/// Capacity of the worker's queue. Wake-ups are coalesced and never block the sender. Requests
/// block while the queue is full.
const WORK_QUEUE: usize = 256;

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

    /// Called when a program has written the beginning of a new large file, which may leave the node.
    fn began_large_file(&self, _volume: &VolumeName, _file: Arc<File>, _hashed: HashedChunks) {}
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

/// The way to the worker, for the parts of a volume that commit.
#[derive(Debug)]
struct WorkerQueue {
    requests: SyncSender<WorkerRequest>,
    /// Set while a wake-up is in the queue.
    is_woken: AtomicBool,
}

impl WorkerQueue {
    /// Wakes the worker because there is work to commit.
    fn wake(&self) {
        if self.is_woken.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Err(e) = self.requests.try_send(WorkerRequest::Wake) {
            self.is_woken.store(false, Ordering::Release);
            if matches!(e, TrySendError::Disconnected(_)) {
                tracing::debug!("ignoring a wake-up: the volume's worker has stopped");
            }
        }
    }

    /// Queues the request that `make` builds around a reply channel, and waits for the reply.
    fn call<T>(&self, make: impl FnOnce(SyncSender<T>) -> WorkerRequest) -> VolumeResult<T> {
        let (reply, answer) = sync_channel(1);
        self.requests
            .send(make(reply))
            .map_err(|_| VolumeError::Stopped)?;
        answer.recv().map_err(|_| VolumeError::Stopped)
    }

    /// Runs a job on the worker, and waits for its result.
    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut worker::VolumeWorker<'_>) -> T + Send + 'static,
    ) -> VolumeResult<T> {
        self.call(|reply| WorkerRequest::run(move |worker| worker::reply_to(&reply, job(worker))))
    }
}

/// What each part of a volume gets in place of the volume.
#[derive(Clone, Debug)]
struct PartHandles {
    store: Arc<VolumeStore>,
    table: Arc<SharedInodeTable>,
    worker: Arc<WorkerQueue>,
    mounts: Arc<MountRegistry>,
}

/// A replicated tree as stored and served by the local node. See the module documentation.
pub struct Volume {
    /// The stored history.
    pub store: Arc<VolumeStore>,
    /// The git repository.
    pub repo: Arc<BareRepo>,
    /// The journal.
    pub journal: Arc<Journal>,
    table: Arc<SharedInodeTable>,
    /// The form of the history that git clients see.
    pub export: Arc<HistoryExport>,
    /// Cuts and purges the history.
    pub remover: Arc<HistoryRemover>,
    /// The receiver of git pushes.
    pub pushes: Arc<PushReceiver>,
    /// The paths that stay on this node.
    pub local: Arc<local::LocalTree>,
    ref_files: Arc<RefFiles>,
    leases: Arc<ordered::board::LeaseBoard>,
    /// The ordered directories.
    pub ordered: ordered::OrderedDirectories,
    /// The quota and the protection.
    pub limits: limits::LimitEnforcer,
    /// The work that the volume does at rest.
    pub upkeep: upkeep::VolumeUpkeep,
    work: Arc<WorkerQueue>,
    /// Makes the worker ignore wake-ups.
    #[cfg(test)]
    paused: AtomicBool,
    #[cfg(test)]
    fails_corrections: AtomicBool,
    /// The mounts that show the volume.
    pub mounts: Arc<MountRegistry>,
    /// The sizes that mounts report for files that have just grown.
    pub size_holds: size_holds::SizeHolds,
    command_gate: CommandGate,
    /// What the folders showed when this process took them over.
    inherited_view: OnceLock<View>,
    saved_indexes: local_index::SavedIndexes,
    listener: Arc<dyn CommitListener>,
    /// Lets an `fsync` wait for other nodes.
    pub levels: committing::level_wait::LevelConnection,
    disk_reserve: OnceLock<Arc<DiskReserve>>,
    /// The caches of blobs.
    pub blobs: Arc<blobs::BlobCache>,
    /// The bytes of the files.
    pub contents: Arc<FileContents>,
    /// The large files.
    pub large: Arc<LargeFiles>,
    /// Deletes expired content.
    pub expiry: expire::ContentExpiry,
    /// What the folders keep showing while newer content has not arrived.
    pub holds: Arc<holds::FolderHolds>,
    /// Decides which entries stay on this node.
    pub local_rules: ignore::LocalRules,
    /// When a mount has last asked for the removal of a name, in milliseconds since 1970. An accepted write resets it to 0.
    last_deletion_ms: AtomicU64,
    worker: Mutex<Option<JoinHandle<()>>>,
    commit_error: Mutex<Option<String>>,
    /// Recovery work postponed until disk space is available; see [`recovery::disk_full`].
    deferred_recovery: Mutex<Option<disk_full::DeferredRecovery>>,
    recovery_deferred: AtomicBool,
    /// Set by [`committing::latest_rules::adopt_latest_rules`].
    adopts_latest_rules: AtomicBool,
    /// Why the volume or one of its mounts refuses writes.
    pub write_stops: rules::write_stops::WriteStops,
    /// Whether the node has lost the volume's files. A folder then gives errors, because it would look empty.
    pub is_lost: AtomicBool,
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
        let (requests, inbox) = sync_channel(WORK_QUEUE);
        let is_woken = AtomicBool::new(false);
        let work = Arc::new(WorkerQueue { requests, is_woken });
        let random = getrandom::u64().map_err(|e| std::io::Error::other(e.to_string()))?;
        let view = derive::derive_view(repo.clone(), &TrieCache::default(), Vec::new())?;
        let mut table = InodeTable::new(view, BranchCounters::begin(random));
        table.forgotten.spill_into(dir.to_owned());
        let leases = table.ordered.board.clone();
        let journal = Arc::new(journal);
        let table = Arc::new(SharedInodeTable::new(table, journal.clone()));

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
        let pushes = Arc::new(pushes);
        let large = Arc::new(LargeFiles::open(
            store.clone(),
            content_dir.clone(),
            large_above,
        )?);
        let mounts = Arc::<MountRegistry>::default();
        let handles = PartHandles {
            store: store.clone(),
            table: table.clone(),
            worker: work.clone(),
            mounts: mounts.clone(),
        };
        let purges = remover.clone();
        let is_purged = Box::new(move |kind, blob| purges.check_not_purged(kind, blob).is_err());
        let holds = holds::FolderHolds::new(handles.clone(), large.clone(), is_purged);
        let holds = Arc::new(holds);
        let local_dir = dir.join(local::LOCAL_DIR);
        let local = local::LocalTree::open(local_dir, start == VolumeStart::TakeOver)?;
        let local = Arc::new(local);
        let blobs = blobs::BlobCache::new(repo.clone(), &content_dir.join("cache"))?;
        let blobs = Arc::new(blobs);
        let contents = FileContents::new(
            handles.clone(),
            large.clone(),
            journal.clone(),
            blobs.clone(),
        );
        let contents = Arc::new(contents);
        let volume = Arc::new(Self {
            ordered: ordered::OrderedDirectories::new(handles.clone(), leases.clone()),
            limits: limits::LimitEnforcer::new(handles.clone()),
            expiry: expire::ContentExpiry::new(handles.clone(), large.clone(), holds.clone()),
            local_rules: ignore::LocalRules::new(handles.clone(), contents.clone(), local.clone()),
            upkeep: upkeep::VolumeUpkeep::new(handles, export.clone(), pushes.clone()),
            store,
            repo,
            journal,
            table,
            export,
            remover,
            pushes,
            local,
            ref_files,
            leases,
            blobs,
            contents,
            large,
            holds,
            work,
            #[cfg(test)]
            paused: AtomicBool::new(false),
            #[cfg(test)]
            fails_corrections: AtomicBool::new(false),
            mounts,
            size_holds: size_holds::SizeHolds::default(),
            command_gate: CommandGate::default(),
            inherited_view: OnceLock::new(),
            saved_indexes: local_index::SavedIndexes::default(),
            listener,
            levels: Default::default(),
            disk_reserve: OnceLock::new(),
            last_deletion_ms: AtomicU64::new(0),
            worker: Mutex::default(),
            commit_error: Mutex::default(),
            deferred_recovery: Mutex::default(),
            recovery_deferred: AtomicBool::new(false),
            adopts_latest_rules: AtomicBool::new(false),
            write_stops: Default::default(),
            is_lost: AtomicBool::new(false),
        });
        let last_admitted = committing::correction::find_last_admitted(&found.entries);
        match start {
            VolumeStart::TakeOver => volume.take_over(&found)?,
            VolumeStart::Recover => {
                volume.remove_restart_file();
                startup::recover(&volume, found)?;
            }
        }
        volume.remover.removals()?;
        committing::mapped_stores::load_lost_stores(&volume)?;
        // The view of a deferred recovery is provisional.
        if !volume.is_waiting_for_space() {
            volume.holds.load(start);
        }
        volume.holds.load_late_commits();
        if start == VolumeStart::TakeOver {
            volume
                .inherited_view
                .get_or_init(|| volume.lock().view.clone());
        }
        volume.pushes.load_positions();
        let me = volume.clone();
        let thread = std::thread::Builder::new().name(format!("vol-{}", volume.name()));
        let run = move || worker::run_supervised(&me, &inbox, last_admitted);
        *lock(&volume.worker) = Some(thread.spawn(run)?);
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

    /// Returns the chunk store.
    ///
    /// # Errors
    /// See [`LargeFiles::chunks`].
    pub fn chunks(&self) -> VolumeResult<Arc<ChunkStore>> {
        self.large.chunks()
    }

    /// Returns the cache of decoded records.
    #[must_use]
    pub fn cache(&self) -> &TrieCache {
        &self.store.cache
    }

    /// Returns the id of the local node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.store.author.node
    }

    /// Returns the reader of the stored history.
    #[must_use]
    pub fn history(&self) -> history::changes::HistoryReader<'_> {
        history::changes::HistoryReader(&self.store)
    }

    /// Returns the access to the indexes of git's working trees.
    #[must_use]
    pub fn local_indexes(&self) -> local_index::LocalIndexes<'_> {
        local_index::LocalIndexes { volume: self }
    }

    /// Returns the warnings for `cellfs status`.
    #[must_use]
    pub fn warnings(&self) -> &VolumeWarnings {
        &self.store.warnings
    }

    /// Locks the inode table. After a panic under the lock, the volume accepts no more writes.
    pub fn lock(&self) -> MutexGuard<'_, InodeTable> {
        self.table.lock()
    }

    pub(crate) fn cx(&self) -> LookupContext<'_> {
        LookupContext::of(&self.store)
    }

    /// Returns the store from which the records of a view are read.
    pub fn source<'a>(&'a self, view: &'a View) -> RecordStore<'a> {
        self.store.source(view)
    }

    /// Appends a journal entry and queues the entry's metadata changes for the next commit.
    pub(crate) fn log(
        &self,
        table: &mut InodeTable,
        mut patches: Vec<JournalPatch>,
    ) -> VolumeResult<u64> {
        self.write_stops.require_commits()?;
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
        let now = Instant::now();
        table.note_loose_objects(&self.command_gate, &changes, now);
        table.uncommitted.queue(n, lease, changes, now);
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

    /// Admits heads whose closure is durable locally. Returns once the view includes the heads.
    ///
    /// # Errors
    /// Fails on an object store error, leaving the view unchanged.
    pub fn admit(&self, heads: Vec<Oid>) -> VolumeResult<()> {
        self.remover.require_backup_before(&heads)?;
        self.work.call(|tx| WorkerRequest::AdmitHeads(heads, tx))?
    }

    /// Creates a cover commit (an empty local commit on top of the view) if any of `heads` is in
    /// the frontier.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn cover(&self, heads: Vec<Oid>) -> VolumeResult<()> {
        self.work.run(move |worker| {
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
        let done = self.work.call(WorkerRequest::Stop).and_then(|done| done);
        self.local_indexes().record_accepted_versions();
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

    /// Lists the files that are open for writing without passthrough.
    #[must_use]
    pub fn list_cached_writers(&self) -> Vec<InodeNumber> {
        let table = self.lock();
        let open = table
            .inodes
            .values()
            .filter(|inode| inode.writers > 0 && inode.passthrough.is_none());
        open.map(|inode| inode.ino).collect()
    }
}
