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
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::thread::JoinHandle;

use crate::base::durable;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::name::EntryName;
use crate::journal::{Entry, Journal, Patch};
use crate::record::Source;
use crate::record::cache::Cache;
use crate::record::change::Change;
use crate::store::objects::{Object, Objects};
use crate::store::pack;
use crate::store::repo::Repo;

mod amend;
mod attribute_lint;
pub mod attribute_scan;
mod away;
pub mod blobs;
pub mod chain;
mod commit;
mod compare;
mod contain;
pub mod derive;
mod direct;
mod dots;
pub mod error;
pub mod evict;
mod export;
mod fetch_content;
mod git;
mod growth;
mod growth_checks;
mod hand_out;
pub mod handed;
pub mod inode;
pub mod large;
pub mod live;
mod look;
pub mod name_change;
mod names;
pub mod numbers;
pub mod place;
mod push;
mod reconcile;
pub mod recover;
mod ref_files;
mod room;
mod root;
mod separation;
pub mod size_holds;
pub mod spill;
mod startup;
mod submodule;
mod threshold;
pub mod view;
mod warnings;
mod worker;
mod write_detector;

use chain::{Desk, Disk};
use error::VolumeError;
use live::{Context, Live, Stale};
use numbers::Numbers;
use view::{HeadInfo, View};

pub use crate::base::ref_update::RefUpdate;
pub use amend::Amendment;
pub use push::RefVerdict;

/// Result of an operation on a volume.
pub type VolumeResult<T> = Result<T, VolumeError>;

/// Identifies a mount of a volume.
pub type MountId = u64;

/// Capacity of the worker's queue. Wake-ups are coalesced and never block the sender. Requests
/// block while the queue is full.
const WORK_QUEUE: usize = 256;

/// Invalidates names and attributes that the kernel caches for a mount. The calling thread holds no
/// lock.
pub trait Invalidate: Send + Sync {
    /// Asks the kernel to drop the given cache entries.
    fn invalidate(&self, stale: &[Stale]);

    /// Waits until the kernel has processed earlier invalidations, with a short timeout. Must not
    /// be called while serving a kernel request or holding a lock.
    fn settled(&self) {}
}

/// Callback through which a volume reports new local commits to the node.
pub trait Outlet: Send + Sync {
    /// Called when a local commit is durable and can be announced. For a small commit, `pack` holds
    /// the new objects.
    fn committed(&self, volume: &VolumeName, head: &HeadInfo, pack: Option<Vec<u8>>);
}

/// The local node as an author of commits.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The node's key.
    pub node: NodeId,
    /// The node's name, used as the git author name.
    pub name: String,
}

impl Identity {
    /// Returns the git author's email address.
    #[must_use]
    pub fn email(&self) -> String {
        format!("{}@cellfs", self.node.short())
    }
}

enum Work {
    Wake,
    Heads(Vec<Oid>, SyncSender<VolumeResult<()>>),
    Cover(Vec<Oid>, SyncSender<VolumeResult<()>>),
    HandOut(SyncSender<VolumeResult<Option<Oid>>>),
    Push(
        Vec<RefUpdate>,
        bool,
        SyncSender<VolumeResult<Vec<RefVerdict>>>,
    ),
    Run(amend::Job),
    Flush(SyncSender<VolumeResult<()>>),
    Stop(SyncSender<VolumeResult<()>>),
}

/// A replicated tree as stored and served by the local node. See the module documentation.
pub struct Volume {
    name: VolumeName,
    dir: PathBuf,
    who: Identity,
    repo: Arc<Repo>,
    cache: Cache,
    journal: Journal,
    live: Mutex<Live>,
    work: SyncSender<Work>,
    /// Set while a wake-up is in the worker's queue.
    woken: AtomicBool,
    /// Makes the worker ignore wake-ups.
    #[cfg(test)]
    still: AtomicBool,
    notices: RwLock<BTreeMap<MountId, Arc<dyn Invalidate>>>,
    size_holds: size_holds::SizeHolds,
    outlet: Arc<dyn Outlet>,
    blobs: blobs::Blobs,
    large: large::Large,
    away: away::Away,
    /// Write-locked during eviction of large-file content. Read-locked while storing content that
    /// no commit references yet.
    letting: RwLock<()>,
    refs: ref_files::RefCache,
    published: hand_out::PublishState,
    warnings: warnings::WarningTable,
    spills: AtomicU64,
    export: export::ExportState,
    worker: Mutex<Option<JoinHandle<()>>>,
    trouble: Mutex<Option<String>>,
    damage: OnceLock<String>,
    /// Recovery work postponed until disk space is available; see [`disk_full`].
    left: Mutex<Option<room::Waits>>,
    waits: AtomicBool,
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
        who: Identity,
        outlet: Arc<dyn Outlet>,
    ) -> VolumeResult<Arc<Self>> {
        Self::open_with(dir, name, who, outlet, large::NEVER)
    }

    /// Like [`Volume::open`], but splits files of more than `large_above` bytes into chunks.
    ///
    /// # Errors
    /// See [`Volume::open`].
    pub fn open_with(
        dir: &Path,
        name: VolumeName,
        who: Identity,
        outlet: Arc<dyn Outlet>,
        large_above: u64,
    ) -> VolumeResult<Arc<Self>> {
        Self::open_as(dir, name, who, outlet, large_above, false)
    }

    /// Opens a volume handed over by the previous process; see [`handover`].
    ///
    /// # Errors
    /// See [`Volume::open`].
    pub fn open_handed(
        dir: &Path,
        name: VolumeName,
        who: Identity,
        outlet: Arc<dyn Outlet>,
        large_above: u64,
    ) -> VolumeResult<Arc<Self>> {
        Self::open_as(dir, name, who, outlet, large_above, true)
    }

    fn open_as(
        dir: &Path,
        name: VolumeName,
        who: Identity,
        outlet: Arc<dyn Outlet>,
        large_above: u64,
        is_handed: bool,
    ) -> VolumeResult<Arc<Self>> {
        durable::dirs(dir)?;
        durable::dirs(&dir.join("overlay"))?;
        let repo = Arc::new(Repo::create(&dir.join("git"))?);
        let (journal, found) = Journal::open(&dir.join("journal"))?;
        let (work, inbox) = sync_channel(WORK_QUEUE);
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(|e| std::io::Error::other(e.to_string()))?;
        let numbers = Numbers::begin(u64::from_le_bytes(random));
        let below: Arc<dyn Objects> = repo.clone();
        let cache = Cache::default();
        let view = derive::derive(below, &cache, Vec::new())?;
        let volume = Arc::new(Self {
            name,
            blobs: blobs::Blobs::new(&dir.join("cache"))?,
            large: large::Large::new(large_above),
            away: away::Away::open(dir.join("away"))?,
            letting: RwLock::default(),
            dir: dir.to_owned(),
            who,
            repo,
            cache,
            journal,
            live: Mutex::new(Live::new(view, numbers, live::FIRST_FRESH)),
            work,
            woken: AtomicBool::new(false),
            #[cfg(test)]
            still: AtomicBool::new(false),
            notices: RwLock::default(),
            size_holds: size_holds::SizeHolds::default(),
            outlet,
            refs: ref_files::RefCache::default(),
            published: hand_out::PublishState::default(),
            warnings: Mutex::default(),
            spills: AtomicU64::new(1),
            export: export::ExportState::default(),
            worker: Mutex::default(),
            trouble: Mutex::default(),
            damage: OnceLock::new(),
            left: Mutex::default(),
            waits: AtomicBool::new(false),
        });
        match is_handed {
            true => volume.take_over(&found)?,
            false => {
                volume.forget_handed();
                startup::recover(&volume, found)?;
            }
        }
        volume.start(inbox)?;
        Ok(volume)
    }

    fn start(self: &Arc<Self>, inbox: Receiver<Work>) -> VolumeResult<()> {
        let me = Arc::clone(self);
        let handle = std::thread::Builder::new()
            .name(format!("vol-{}", self.name))
            .spawn(move || worker::run(&me, &inbox))?;
        *self.worker.lock().unwrap_or_else(PoisonError::into_inner) = Some(handle);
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
    pub fn repo(&self) -> &Arc<Repo> {
        &self.repo
    }

    /// Returns the cache of decoded records.
    #[must_use]
    pub fn cache(&self) -> &Cache {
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
        self.who.node
    }

    pub(crate) fn who(&self) -> &Identity {
        &self.who
    }

    /// Returns the context for creating commits in the volume.
    pub(crate) fn desk(&self) -> Desk<'_> {
        Desk {
            objects: self.repo.clone(),
            cache: &self.cache,
            who: &self.who,
            disk: self,
        }
    }

    /// Locks the inode table. Poisoning is ignored: a panic under the lock leaves at worst a stale
    /// name.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Live> {
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn cx(&self) -> Context<'_> {
        Context {
            repo: &self.repo,
            cache: &self.cache,
        }
    }

    pub(crate) fn source<'a>(&'a self, view: &'a View) -> Source<'a> {
        Source::new(&*view.stage, &self.cache)
    }

    pub(crate) fn source_of<'a>(&'a self, objs: &'a dyn Objects) -> Source<'a> {
        Source::new(objs, &self.cache)
    }

    /// Appends a journal entry and queues the entry's metadata changes for the next commit.
    pub(crate) fn log(&self, live: &mut Live, mut patches: Vec<Patch>) -> VolumeResult<u64> {
        let submodules = live.add_submodule_changes(self.source(&live.view), &mut patches)?;
        let changes: Vec<_> = patches
            .iter()
            .filter_map(|p| match p {
                Patch::Meta(c) => Some(c.clone()),
                _ => None,
            })
            .collect();
        self.hold_named(live, &changes)?;
        patches.extend(Self::unbind_ended(live, &changes));
        let n = self.journal.append(&Entry::Op(patches))?;
        live.mark_recorded(&submodules);
        live.note(n, changes);
        Ok(n)
    }

    /// Journals the blobs that `changes` reference and that exist only in the view's stage (merge
    /// results). The changes may be committed on a later view, which need not derive the same
    /// blobs.
    fn hold_named(&self, live: &Live, changes: &[Change]) -> VolumeResult<()> {
        let mut objects = Vec::new();
        for blob in changes.iter().filter_map(Change::blob) {
            if let Some(o) = live.view.stage.staged(&blob)
                && !self.repo.has(&blob)?
            {
                objects.push((blob, o));
            }
        }
        if objects.is_empty() {
            return Ok(());
        }
        let pack = pack::encode(&objects)?;
        Disk::hold(self, pack, objects)
    }

    /// Wakes the worker because there is work to commit.
    pub(crate) fn wake(&self) {
        if self.woken.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Err(e) = self.work.try_send(Work::Wake) {
            self.woken.store(false, Ordering::Release);
            if matches!(e, TrySendError::Disconnected(_)) {
                tracing::debug!("ignoring a wake-up: the volume's worker has stopped");
            }
        }
    }

    fn ask<T>(&self, make: impl FnOnce(SyncSender<VolumeResult<T>>) -> Work) -> VolumeResult<T> {
        let (tx, rx) = sync_channel(1);
        self.work.send(make(tx)).map_err(|_| VolumeError::Stopped)?;
        rx.recv().map_err(|_| VolumeError::Stopped)?
    }

    /// Admits heads whose closure is durable locally. Returns once the view includes the heads.
    ///
    /// # Errors
    /// Fails on an object store error, leaving the view unchanged.
    pub fn admit(&self, heads: Vec<Oid>) -> VolumeResult<()> {
        self.ask(|tx| Work::Heads(heads, tx))
    }

    /// Creates a cover commit (an empty local commit on top of the view) if any of `heads` is in
    /// the frontier.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn cover(&self, heads: Vec<Oid>) -> VolumeResult<()> {
        self.ask(|tx| Work::Cover(heads, tx))
    }

    /// Fixes the view as a commit for git clients and points the default branch at it.
    ///
    /// # Errors
    /// As the store.
    pub fn hand_out(&self) -> VolumeResult<Option<Oid>> {
        self.export_heads()?;
        self.ask(Work::HandOut)
    }

    /// Applies the ref updates of a git push. The pushed objects must be durable in the repository.
    /// With `atomic`, a single rejected update rejects the whole push.
    ///
    /// # Errors
    /// Fails on an object store error. A rejected ref is reported as a verdict, not as an error.
    pub fn push(&self, updates: Vec<RefUpdate>, atomic: bool) -> VolumeResult<Vec<RefVerdict>> {
        self.repo.refresh();
        self.export_heads()?;
        self.check_replicable(&updates)?;
        let verdicts = self.ask(|tx| Work::Push(updates, atomic, tx))?;
        // The pusher may look at the folder as soon as git returns.
        self.shown();
        Ok(verdicts)
    }

    /// Waits until every earlier write is committed.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn flush_all(&self) -> VolumeResult<()> {
        self.ask(Work::Flush)
    }

    /// Commits the remaining changes and stops the worker.
    ///
    /// # Errors
    /// See [`Volume::flush_all`]. Uncommitted changes remain in the journal.
    pub fn stop(&self) -> VolumeResult<()> {
        let done = self.ask(Work::Stop);
        let handle = self
            .worker
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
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
    pub fn trouble(&self) -> Option<String> {
        let t = self.trouble.lock();
        t.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Describes the journal corruption found at startup, if any.
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        self.damage.get().map(String::as_str)
    }

    fn set_damage(&self, what: String) {
        self.damage.get_or_init(|| what);
    }

    fn set_trouble(&self, why: Option<String>) {
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }

    /// Registers a mount for cache invalidations.
    pub fn watch(&self, mount: MountId, to: Arc<dyn Invalidate>) {
        let mut n = self.notices.write().unwrap_or_else(PoisonError::into_inner);
        n.insert(mount, to);
    }

    /// Unregisters a mount.
    pub fn unwatch(&self, mount: MountId) {
        let mut n = self.notices.write().unwrap_or_else(PoisonError::into_inner);
        n.remove(&mount);
    }

    /// Returns the sizes that mounts report for files that have just grown.
    #[must_use]
    pub fn size_holds(&self) -> &size_holds::SizeHolds {
        &self.size_holds
    }

    /// Whether this node shows the volume in more than one folder.
    pub(crate) fn has_several_mounts(&self) -> bool {
        self.notices.read().is_ok_and(|mounts| mounts.len() > 1)
    }

    /// Sends invalidations to every mount apart from `except`.
    pub(crate) fn tell(&self, but: Option<MountId>, stale: Vec<Stale>) {
        let to: Vec<Arc<dyn Invalidate>> = {
            let n = self.notices.read().unwrap_or_else(PoisonError::into_inner);
            n.iter()
                .filter(|(id, _)| Some(**id) != but)
                .map(|(_, t)| t.clone())
                .collect()
        };
        for t in to {
            t.invalidate(&stale);
        }
    }

    /// Waits until every mount shows the current view; see
    /// [`CacheInvalidator::wait_until_applied`].
    fn shown(&self) {
        let to: Vec<Arc<dyn Invalidate>> = {
            let n = self.notices.read().unwrap_or_else(PoisonError::into_inner);
            n.values().cloned().collect()
        };
        for t in to {
            t.settled();
        }
    }

    fn overlay_dir(&self) -> PathBuf {
        self.dir.join("overlay")
    }

    fn next_spill(&self) -> u64 {
        self.spills.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns an inode's path from the root, for messages. The path of an unlinked inode is empty.
    #[must_use]
    pub fn path_of(live: &Live, ino: inode::Ino) -> Vec<EntryName> {
        let mut out = Vec::new();
        let mut at = ino;
        while let Some((dir, name)) = live.inodes.get(&at).and_then(|i| i.place.clone()) {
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

impl Disk for Volume {
    fn hold(&self, pack: Vec<u8>, objects: Vec<(Oid, Object)>) -> VolumeResult<()> {
        let log = || self.journal.append(&Entry::Objects(pack));
        self.repo.hold(objects, log)?;
        Ok(())
    }

    fn flush(&self, objects: Vec<(Oid, Object)>) -> VolumeResult<()> {
        Ok(self.repo.flush(objects)?)
    }

    fn append(&self, entry: &Entry) -> VolumeResult<u64> {
        Ok(self.journal.append(entry)?)
    }

    fn last(&self) -> u64 {
        self.journal.last()
    }

    fn sync(&self, number: u64) -> VolumeResult<()> {
        Ok(self.journal.sync(number)?)
    }
}
