//! A volume on a single node: the git repository, the journal, the inode table behind the mounts,
//! and the worker thread that commits, merges and advances the view.
//!
//! Invariants: only the worker changes the view, with a single swap under the table lock. Objects
//! are durable before the head record, and the head record is durable before the announcement. The
//! table lock is never held during an fsync, a network wait or a kernel notification.
//!
//! Threads: a worker per volume, plus the callers' threads.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};
use std::thread::JoinHandle;

use crate::base::durable;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::name::EntryName;
use crate::base::stamp::Stamp;
use crate::base::sync::{lock, read_lock, write_lock};
use crate::model::record::RecordStore;
use crate::model::record::cache::TrieCache;
use crate::model::record::change::RecordChange;
use crate::storage::git::objects::{GitObject, ObjectStore};
use crate::storage::git::pack;
use crate::storage::git::repo::BareRepo;
use crate::storage::journal::{Journal, JournalEntry, JournalPatch};

mod apply_changes;
mod attribute_lint;
pub mod attribute_scan;
pub mod blobs;
pub mod chain;
pub mod changes;
mod clients;
mod commit;
mod compare;
mod containers;
mod copy_state;
pub mod derive;
mod disk_full;
mod dots;
pub mod error;
pub mod evict;
pub mod expire;
mod export;
mod fetch_content;
pub mod gaps;
mod git;
mod growth;
mod growth_checks;
pub mod handover;
mod ignore;
pub mod inode;
pub mod inode_table;
mod journal_trim;
pub mod large;
pub mod large_file_list;
pub mod local;
pub mod name_change;
mod names;
pub mod numbers;
pub mod offline;
pub mod overlay_file;
mod passthrough;
pub mod paths;
mod prehash;
mod preview;
mod preview_source;
pub mod preview_table;
mod publish;
mod push;
mod read_only;
mod reconcile;
pub mod recover;
mod ref_files;
mod replica_wait;
mod root;
mod separation;
pub mod size_holds;
mod snapshot_contents;
mod startup;
mod submodule;
mod threshold;
mod times;
pub mod versions;
pub mod view;
mod warnings;
mod worker;
mod write_detector;

use chain::{CommitContext, CommitStorage};
use error::VolumeError;
use inode_table::{CacheInvalidation, InodeTable, LookupContext};
use numbers::BranchCounters;
use preview_table::FilePreview;
use view::{HeadInfo, View};

pub use crate::base::ref_update::RequestedRefUpdate;
pub use apply_changes::ChangeRequest;
pub use export::CloneFilter;
pub use push::RefVerdict;
pub use push::upstream::UpstreamRelation;
pub use replica_wait::ReplicaWaiter;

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

    /// Waits until the kernel has processed earlier invalidations, with a short timeout. Must not
    /// be called while serving a kernel request or holding a lock.
    fn wait_until_applied(&self) {}
}

/// Callback through which a volume reports new local commits to the node.
pub trait CommitListener: Send + Sync {
    /// Called when a local commit is durable and can be announced. For a small commit, `pack` holds
    /// the new objects.
    fn committed(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>);

    /// Called when heads of other nodes have changed the view.
    fn admitted(&self, _volume: &VolumeName) {}

    /// Called when the view has got a cut or a purge.
    fn gaps_changed(&self) {}

    /// Returns whether any peer would receive a preview.
    fn wants_previews(&self) -> bool {
        false
    }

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

enum WorkerRequest {
    Wake,
    AdmitHeads(Vec<Oid>, SyncSender<VolumeResult<()>>),
    Cover(Vec<Oid>, SyncSender<VolumeResult<()>>),
    PublishMain(SyncSender<VolumeResult<Option<Oid>>>),
    Push(
        Vec<RequestedRefUpdate>,
        bool,
        SyncSender<VolumeResult<Vec<RefVerdict>>>,
    ),
    Run(apply_changes::WorkerJob),
    Flush(SyncSender<VolumeResult<()>>),
    Stop(SyncSender<VolumeResult<()>>),
}

/// A replicated tree as stored and served by the local node. See the module documentation.
pub struct Volume {
    name: VolumeName,
    dir: PathBuf,
    author: AuthorIdentity,
    repo: Arc<BareRepo>,
    cache: TrieCache,
    journal: Journal,
    table: Mutex<InodeTable>,
    work: SyncSender<WorkerRequest>,
    /// Set while a wake-up is in the worker's queue.
    woken: AtomicBool,
    /// Makes the worker ignore wake-ups.
    #[cfg(test)]
    paused: AtomicBool,
    invalidators: RwLock<BTreeMap<MountId, Arc<dyn CacheInvalidator>>>,
    size_holds: size_holds::SizeHolds,
    listener: Arc<dyn CommitListener>,
    replica_waiter: OnceLock<Arc<dyn ReplicaWaiter>>,
    blobs: blobs::BlobCache,
    large: large::LargeFileState,
    copy_states: copy_state::CopyStateLog,
    /// Write-locked during eviction of large-file content. Read-locked while storing content that
    /// no commit references yet.
    eviction_lock: RwLock<()>,
    expiry: expire::ExpiryState,
    gap_state: gaps::GapState,
    arrivals: times::ArrivalWatch,
    local: local::LocalTree,
    ignore_cache: ignore::IgnoreCache,
    refs: ref_files::RefCache,
    published: publish::PublishState,
    warnings: warnings::WarningTable,
    overlay_counter: AtomicU64,
    export: export::ExportState,
    worker: Mutex<Option<JoinHandle<()>>>,
    commit_error: Mutex<Option<String>>,
    journal_damage: OnceLock<String>,
    /// Recovery work postponed until disk space is available; see [`disk_full`].
    deferred_recovery: Mutex<Option<disk_full::DeferredRecovery>>,
    recovery_deferred: AtomicBool,
    /// Set on a read-only member; see [`read_only`].
    refuses_commits: AtomicBool,
    /// Set while the node hands its last writes over; see [`Volume::set_sealed`].
    is_sealed: AtomicBool,
}

impl std::fmt::Debug for Volume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Volume")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Volume {
    /// Opens or creates the volume stored in `dir`, runs crash recovery, and starts the worker.
    ///
    /// # Errors
    /// Fails on a file system, object store or journal error.
    pub fn open(
        dir: &Path,
        name: VolumeName,
        author: AuthorIdentity,
        listener: Arc<dyn CommitListener>,
    ) -> VolumeResult<Arc<Self>> {
        Self::open_with_threshold(dir, name, author, listener, large::NEVER)
    }

    /// Like [`Volume::open`], but splits files of more than `large_above` bytes into chunks.
    ///
    /// # Errors
    /// See [`Volume::open`].
    pub fn open_with_threshold(
        dir: &Path,
        name: VolumeName,
        author: AuthorIdentity,
        listener: Arc<dyn CommitListener>,
        large_above: u64,
    ) -> VolumeResult<Arc<Self>> {
        Self::open_inner(dir, name, author, listener, large_above, false)
    }

    /// Opens a volume handed over by the previous process; see [`handover`].
    ///
    /// # Errors
    /// See [`Volume::open`].
    pub fn open_after_handover(
        dir: &Path,
        name: VolumeName,
        author: AuthorIdentity,
        listener: Arc<dyn CommitListener>,
        large_above: u64,
    ) -> VolumeResult<Arc<Self>> {
        Self::open_inner(dir, name, author, listener, large_above, true)
    }

    fn open_inner(
        dir: &Path,
        name: VolumeName,
        author: AuthorIdentity,
        listener: Arc<dyn CommitListener>,
        large_above: u64,
        is_handover: bool,
    ) -> VolumeResult<Arc<Self>> {
        durable::create_dirs(dir)?;
        durable::create_dirs(&dir.join("overlay"))?;
        let repo = Arc::new(BareRepo::create(&dir.join("git"))?);
        let (journal, found) = Journal::open(&dir.join("journal"))?;
        let (work, inbox) = sync_channel(WORK_QUEUE);
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(|e| std::io::Error::other(e.to_string()))?;
        let numbers = BranchCounters::begin(u64::from_le_bytes(random));
        let below: Arc<dyn ObjectStore> = repo.clone();
        let cache = TrieCache::default();
        let view = derive::derive_view(below, &cache, Vec::new())?;
        let volume = Arc::new(Self {
            name,
            blobs: blobs::BlobCache::new(&dir.join("cache"))?,
            large: large::LargeFileState::new(large_above),
            copy_states: copy_state::CopyStateLog::open(dir.join("away"))?,
            eviction_lock: RwLock::default(),
            expiry: expire::ExpiryState::default(),
            gap_state: gaps::GapState::load(dir),
            arrivals: times::ArrivalWatch::default(),
            local: local::LocalTree::open(dir.join("local"), is_handover)?,
            ignore_cache: ignore::IgnoreCache::default(),
            dir: dir.to_owned(),
            author,
            repo,
            cache,
            journal,
            table: Mutex::new(InodeTable::new(view, numbers, inode_table::FIRST_FRESH)),
            work,
            woken: AtomicBool::new(false),
            #[cfg(test)]
            paused: AtomicBool::new(false),
            invalidators: RwLock::default(),
            size_holds: size_holds::SizeHolds::default(),
            listener,
            replica_waiter: OnceLock::new(),
            refs: ref_files::RefCache::default(),
            published: publish::PublishState::default(),
            warnings: Mutex::default(),
            overlay_counter: AtomicU64::new(1),
            export: export::ExportState::default(),
            worker: Mutex::default(),
            commit_error: Mutex::default(),
            journal_damage: OnceLock::new(),
            deferred_recovery: Mutex::default(),
            recovery_deferred: AtomicBool::new(false),
            refuses_commits: AtomicBool::new(false),
            is_sealed: AtomicBool::new(false),
        });
        match is_handover {
            true => volume.take_over(&found)?,
            false => {
                volume.remove_handover_file();
                startup::recover(&volume, found)?;
            }
        }
        volume.gaps()?;
        volume.start(inbox)?;
        Ok(volume)
    }

    fn start(self: &Arc<Self>, inbox: Receiver<WorkerRequest>) -> VolumeResult<()> {
        let me = Arc::clone(self);
        let handle = std::thread::Builder::new()
            .name(format!("vol-{}", self.name))
            .spawn(move || worker::run(&me, &inbox))?;
        *lock(&self.worker) = Some(handle);
        Ok(())
    }

    /// Returns the volume's name.
    #[must_use]
    pub fn name(&self) -> &VolumeName {
        &self.name
    }

    /// Returns the directory where the volume is stored.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the git repository.
    #[must_use]
    pub fn repo(&self) -> &Arc<BareRepo> {
        &self.repo
    }

    /// Returns the cache of decoded records.
    #[must_use]
    pub fn cache(&self) -> &TrieCache {
        &self.cache
    }

    /// Returns the journal.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the id of the local node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.author.node
    }

    pub(crate) fn author(&self) -> &AuthorIdentity {
        &self.author
    }

    /// Returns the context for creating commits in the volume.
    pub(crate) fn commit_context(&self) -> CommitContext<'_> {
        CommitContext {
            objects: self.repo.clone(),
            cache: &self.cache,
            author: &self.author,
            disk: self,
        }
    }

    /// Locks the inode table. Poisoning is ignored: a panic under the lock leaves at worst a stale
    /// name.
    pub(crate) fn lock(&self) -> MutexGuard<'_, InodeTable> {
        lock(&self.table)
    }

    pub(crate) fn cx(&self) -> LookupContext<'_> {
        LookupContext {
            repo: &self.repo,
            cache: &self.cache,
        }
    }

    pub(crate) fn source<'a>(&'a self, view: &'a View) -> RecordStore<'a> {
        RecordStore::new(&*view.stage, &self.cache)
    }

    pub(crate) fn source_of<'a>(&'a self, objs: &'a dyn ObjectStore) -> RecordStore<'a> {
        RecordStore::new(objs, &self.cache)
    }

    /// Appends a journal entry and queues the entry's metadata changes for the next commit.
    pub(crate) fn log(
        &self,
        table: &mut InodeTable,
        mut patches: Vec<JournalPatch>,
    ) -> VolumeResult<u64> {
        self.require_commits()?;
        let submodules = table.add_submodule_changes(self.source(&table.view), &mut patches)?;
        let changes: Vec<_> = patches
            .iter()
            .filter_map(|p| match p {
                JournalPatch::Meta(c) => Some(c.clone()),
                _ => None,
            })
            .collect();
        self.journal_derived_blobs(table, &changes)?;
        patches.extend(Self::unbind_deleted(table, &changes));
        let n = self.journal.append(&JournalEntry::Op(patches))?;
        table.mark_recorded(&submodules);
        table.queue_changes(n, changes);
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
        let pack = pack::encode(&objects)?;
        CommitStorage::hold(self, pack, objects)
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

    fn call_worker<T>(
        &self,
        make: impl FnOnce(SyncSender<VolumeResult<T>>) -> WorkerRequest,
    ) -> VolumeResult<T> {
        let (tx, rx) = sync_channel(1);
        self.work.send(make(tx)).map_err(|_| VolumeError::Stopped)?;
        rx.recv().map_err(|_| VolumeError::Stopped)?
    }

    /// Admits heads whose closure is durable locally. Returns once the view includes the heads.
    ///
    /// # Errors
    /// Fails on an object store error, leaving the view unchanged.
    pub fn admit(&self, heads: Vec<Oid>) -> VolumeResult<()> {
        self.call_worker(|tx| WorkerRequest::AdmitHeads(heads, tx))
    }

    /// Creates a cover commit (an empty local commit on top of the view) if any of `heads` is in
    /// the frontier.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn cover(&self, heads: Vec<Oid>) -> VolumeResult<()> {
        self.call_worker(|tx| WorkerRequest::Cover(heads, tx))
    }

    /// Fixes the view as a commit for git clients and points the default branch at it.
    ///
    /// # Errors
    /// If the store fails.
    pub fn publish_main(&self) -> VolumeResult<Option<Oid>> {
        self.export_heads()?;
        self.call_worker(WorkerRequest::PublishMain)
    }

    /// Applies the ref updates of a git push. The pushed objects must be durable in the repository.
    /// With `atomic`, a single rejected update rejects the whole push.
    ///
    /// # Errors
    /// Fails on an object store error. A rejected ref is reported as a verdict, not as an error.
    pub fn push(
        &self,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> VolumeResult<Vec<RefVerdict>> {
        self.repo.refresh();
        self.export_heads()?;
        self.check_replicable(&updates)?;
        let verdicts = self.call_worker(|tx| WorkerRequest::Push(updates, atomic, tx))?;
        // The pusher may look at the folder as soon as git returns.
        self.wait_for_invalidations();
        Ok(verdicts)
    }

    /// Waits until every earlier write is committed.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn flush_all(&self) -> VolumeResult<()> {
        self.call_worker(WorkerRequest::Flush)
    }

    /// Commits the remaining changes and stops the worker.
    ///
    /// # Errors
    /// See [`Volume::flush_all`]. Uncommitted changes remain in the journal.
    pub fn stop(&self) -> VolumeResult<()> {
        let done = self.call_worker(WorkerRequest::Stop);
        let handle = lock(&self.worker).take();
        if let Some(h) = handle
            && h.join().is_err()
        {
            tracing::error!(volume = %self.name, "the volume's worker thread panicked");
        }
        done
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> View {
        self.lock().view.clone()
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

    /// Describes the journal corruption found at startup, if any.
    #[must_use]
    pub fn journal_damage(&self) -> Option<&str> {
        self.journal_damage.get().map(String::as_str)
    }

    fn set_journal_damage(&self, what: String) {
        self.journal_damage.get_or_init(|| what);
    }

    fn set_commit_error(&self, why: Option<String>) {
        *lock(&self.commit_error) = why;
    }

    /// Registers a mount for cache invalidations.
    pub fn watch(&self, mount: MountId, to: Arc<dyn CacheInvalidator>) {
        let mut n = write_lock(&self.invalidators);
        n.insert(mount, to);
    }

    /// Unregisters a mount.
    pub fn unwatch(&self, mount: MountId) {
        let mut n = write_lock(&self.invalidators);
        n.remove(&mount);
    }

    /// Returns the sizes that mounts report for files that have just grown.
    #[must_use]
    pub fn size_holds(&self) -> &size_holds::SizeHolds {
        &self.size_holds
    }

    /// Whether this node shows the volume in more than one folder.
    pub(crate) fn has_several_mounts(&self) -> bool {
        self.invalidators
            .read()
            .is_ok_and(|mounts| mounts.len() > 1)
    }

    /// Sends invalidations to every mount apart from `except`.
    pub(crate) fn invalidate_mounts(&self, except: Option<MountId>, stale: Vec<CacheInvalidation>) {
        let to: Vec<Arc<dyn CacheInvalidator>> = {
            let n = read_lock(&self.invalidators);
            n.iter()
                .filter(|(id, _)| Some(**id) != except)
                .map(|(_, t)| t.clone())
                .collect()
        };
        for t in to {
            t.invalidate(&stale);
        }
    }

    /// Waits until every mount shows the current view; see
    /// [`CacheInvalidator::wait_until_applied`].
    fn wait_for_invalidations(&self) {
        let to: Vec<Arc<dyn CacheInvalidator>> = {
            let n = read_lock(&self.invalidators);
            n.values().cloned().collect()
        };
        for t in to {
            t.wait_until_applied();
        }
    }

    fn overlay_dir(&self) -> PathBuf {
        self.dir.join("overlay")
    }

    fn next_overlay_number(&self) -> u64 {
        self.overlay_counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns an inode's path from the root, for messages. The path of an unlinked inode is empty.
    #[must_use]
    pub fn path_of(table: &InodeTable, ino: inode::InodeNumber) -> Vec<EntryName> {
        let mut out = Vec::new();
        let mut at = ino;
        while let Some((dir, name)) = table.inodes.get(&at).and_then(|i| i.place.clone()) {
            out.push(name);
            at = dir;
            if out.len() > 4096 {
                break;
            }
        }
        out.reverse();
        out
    }
}

impl CommitStorage for Volume {
    fn hold(&self, pack: Vec<u8>, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        let log = || self.journal.append(&JournalEntry::Objects(pack));
        self.repo.hold(objects, log)?;
        Ok(())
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
}
