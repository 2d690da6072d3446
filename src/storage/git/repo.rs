//! A bare git repository. Reads use gix, writes add whole packs, and refs are plain files.
//!
//! Invariant: only [`super::prune`] removes objects. Threads: callable from any thread. gix handles
//! are pooled because a handle cannot be used concurrently.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use cellfs_base::durable;
use cellfs_base::id::Oid;
use cellfs_base::memory_budget::delta_base_bytes;
use cellfs_base::sync::{lock, read_lock, write_lock};
use gix_odb::store::init::Options;
use gix_pack::Find;
use gix_pack::cache::lru::MemoryCappedHashmap;

use super::batch::{ObjectBatch, ObjectForm};
use super::objects::{GitObject, ObjectError, ObjectKind, ObjectStore};
use super::pack::{PackWriter, SyncedPack, read_entry, read_entry_header, sweep};
use super::salvage::ObjectSalvager;
use super::tail::{HeldBacklog, HeldObjects};

mod cache;
mod derived;
mod leases;
mod prefix;
mod ref_files;
mod removal;
mod shallow_repair;
mod times;

pub use leases::{ObjectLease, PrunePermit};
pub use removal::StoredHistory;

type OdbHandle = gix_odb::Cache<gix_odb::store::Handle<Arc<gix_odb::Store>>>;

/// Limits on unscanned packs and objects. Reaching either limit triggers a rescan.
const UNSCANNED_PACKS_MAX: usize = 64;
const UNSCANNED_OBJECTS_MAX: usize = 100_000;

/// The bare git repository of a volume.
pub struct BareRepo {
    path: PathBuf,
    store: Arc<gix_odb::Store>,
    idle: Mutex<OdbHandlePool>,
    recent: Mutex<cache::ObjectCache>,
    unscanned: RwLock<UnscannedPacks>,
    tail: RwLock<HeldObjects>,
    /// Serializes [`Self::flush_held`].
    flushing: Mutex<()>,
    /// Serializes repack and gc.
    packing: Mutex<()>,
    /// Write-locked while packs are replaced. A lookup missing during a replacement is retried.
    replacing: RwLock<()>,
    removed: removal::RepoRemovals,
    times: times::RepoTimes,
    leases: Arc<leases::LeaseTable>,
    prune_count: AtomicU64,
    read_count: AtomicU64,
    pub(super) rewrites: Mutex<super::repack::RewriteCount>,
    pub(super) damage: super::repair::DamageAlarm,
    /// Reads the packs in place of gix; see [`Self::open_for_salvage`].
    salvager: Option<ObjectSalvager>,
}

/// Idle gix handles created since the last scan of the pack directory.
///
/// Older handles are discarded: gix detects staleness by comparing a memory address, so address
/// reuse could hide new packs.
#[derive(Default)]
struct OdbHandlePool {
    generation: u64,
    handles: Vec<OdbHandle>,
}

/// Packs installed since the last scan. Indexed here because a gix rescan visits every pack and
/// costs more than a commit.
#[derive(Default)]
struct UnscannedPacks {
    packs: Vec<Arc<File>>,
    at: HashMap<Oid, (usize, u64)>,
}

impl std::fmt::Debug for BareRepo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BareRepo")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl BareRepo {
    /// Creates a bare repository, or completes a creation interrupted by a crash.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn create(path: &Path) -> io::Result<Self> {
        for d in ["objects/pack", "objects/info", "info", "incoming"] {
            durable::create_dirs(&path.join(d))?;
        }
        for refs in ["refs/heads", "refs/tags"] {
            // The volume works without ref files, and reports each ref that it cannot write.
            if let Err(error) = durable::create_dirs(&path.join(refs)) {
                tracing::warn!(%error, refs, "cannot create a directory of refs");
            }
        }
        let config = "[core]\n\trepositoryformatversion = 0\n\tfilemode = true\n\tbare = true\n";
        write_once(&path.join("config"), config.as_bytes())?;
        // Write HEAD last: git recognizes the repository only once HEAD exists.
        write_once(&path.join("HEAD"), b"ref: refs/heads/main\n")?;
        Self::open(path)
    }

    /// Opens a repository and removes crash leftovers.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn open(path: &Path) -> io::Result<Self> {
        super::prune::finish(path)?;
        super::incoming::finish_admission(path)?;
        super::repair::index_lone_packs(path)?;
        sweep(&path.join("incoming"), &path.join("objects/pack"))?;
        super::repair::rebuild_small_indexes(path)?;
        let repo = Self::load(path, None)?;
        // Load every pack before the first lookup. With concurrent lazy loading, a thread can miss
        // a pack being loaded by a second thread.
        repo.refresh();
        Ok(repo)
    }

    /// Opens a repository for reading only, and changes nothing on disk. Every read is verified,
    /// and [`ObjectStore::has`] denies a damaged object.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn open_for_salvage(path: &Path) -> io::Result<Self> {
        Self::load(path, Some(ObjectSalvager::open(path)?))
    }

    /// Lists the stored objects of a repository from [`Self::open_for_salvage`].
    pub fn salvaged_ids(&self) -> impl Iterator<Item = Oid> {
        self.salvager.iter().flat_map(ObjectSalvager::ids)
    }

    fn load(path: &Path, salvager: Option<ObjectSalvager>) -> io::Result<Self> {
        let store = gix_odb::Store::at_opts(
            path.join("objects"),
            gix_hash::Kind::Sha1,
            &mut std::iter::empty(),
            Options::default(),
        )?;
        Ok(Self {
            path: path.to_owned(),
            store: Arc::new(store),
            idle: Mutex::default(),
            recent: Mutex::default(),
            unscanned: RwLock::default(),
            tail: RwLock::default(),
            flushing: Mutex::default(),
            packing: Mutex::default(),
            replacing: RwLock::default(),
            removed: removal::RepoRemovals::load(path)?,
            times: times::RepoTimes::load(path),
            leases: Arc::default(),
            prune_count: AtomicU64::new(0),
            read_count: AtomicU64::new(0),
            rewrites: Mutex::default(),
            damage: Default::default(),
            salvager,
        })
    }

    /// Returns the repository path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory for packs under construction.
    #[must_use]
    pub fn incoming_dir(&self) -> PathBuf {
        self.path.join("incoming")
    }

    /// Returns the directory for what interrupted fetches have received. Its users hold a lease.
    #[must_use]
    pub fn unfinished_dir(&self) -> PathBuf {
        self.path.join("unfinished")
    }

    /// Returns the directory of installed packs.
    #[must_use]
    pub fn pack_dir(&self) -> PathBuf {
        self.path.join("objects/pack")
    }

    /// Returns the current scan generation and a pooled or new handle.
    fn acquire_handle(&self) -> (u64, OdbHandle) {
        let (generation, idle) = {
            let mut idle = lock(&self.idle);
            (idle.generation, idle.handles.pop())
        };
        let made = || {
            let mut h = self.store.to_cache_arc();
            h.set_pack_cache(|| Box::new(MemoryCappedHashmap::new(delta_base_bytes())));
            // A miss must not trigger a directory scan. `refresh` rescans explicitly.
            h.refresh_never();
            h
        };
        (generation, idle.unwrap_or_else(made))
    }

    fn release_handle(&self, generation: u64, h: OdbHandle) {
        let mut idle = lock(&self.idle);
        if idle.generation == generation {
            idle.handles.push(h);
        }
    }

    /// Rescans the pack directory to pick up packs installed by cellfs or written by git.
    pub fn refresh(&self) {
        // gix rescans on a miss in this mode, so miss on purpose.
        let h = self.store.to_cache_arc();
        let miss = Oid::from([0x5a; 20]);
        let mut unscanned = write_lock(&self.unscanned);
        // Otherwise gix could take a scan that is already running for this one.
        self.store.mark_disk_state_stale();
        let _known = h.contains(&miss);
        let old = {
            let mut idle = lock(&self.idle);
            idle.generation += 1;
            std::mem::take(&mut idle.handles)
        };
        *unscanned = UnscannedPacks::default();
        drop(unscanned);
        drop(old);
    }

    /// Takes the lock serializing repack and gc.
    pub(super) fn lock_packing(&self) -> MutexGuard<'_, ()> {
        lock(&self.packing)
    }

    /// Calls `remove` to delete redundant packs without disturbing concurrent readers.
    ///
    /// # Errors
    /// Returns the error of `remove`.
    pub fn replace_packs(&self, remove: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.refresh();
        let _guard = write_lock(&self.replacing);
        let done = remove();
        self.refresh();
        done
    }

    /// Empties the cache of decoded objects at the start and the end of a prune.
    pub(super) fn forget_removed_objects(&self) {
        let mut recent = lock(&self.recent);
        *recent = cache::ObjectCache::default();
        self.prune_count.fetch_add(1, Ordering::SeqCst);
    }

    /// Empties the cache of decoded objects, so that lookups tell what the packs have.
    pub(super) fn forget_cached_objects(&self) {
        *lock(&self.recent) = cache::ObjectCache::default();
    }

    /// Frees the cached objects if they have hardly been used since the last call. Returns whether it did.
    pub fn release_idle_caches(&self) -> bool {
        let is_idle = lock(&self.recent).clear_if_idle();
        if is_idle {
            // Each handle has a cache of delta bases.
            lock(&self.idle).handles.clear();
        }
        is_idle
    }

    /// Returns a count that rises with each prune, and outdates caches of the history.
    #[must_use]
    pub fn prune_count(&self) -> u64 {
        self.prune_count.load(Ordering::SeqCst)
    }

    /// Returns how often an object was looked up in the packs, because no cache had it.
    #[must_use]
    pub fn read_count(&self) -> u64 {
        self.read_count.load(Ordering::Relaxed)
    }

    /// Runs a read that holds no lease, and starts it again if a prune made it fail: a walk can
    /// be below a new cut when the commits there go.
    ///
    /// # Errors
    /// Returns the error of a run that no prune overlapped.
    pub fn read_across_prunes<T, E>(&self, read: impl Fn() -> Result<T, E>) -> Result<T, E> {
        loop {
            let before = self.prune_count();
            let result = read();
            if result.is_ok() || self.prune_count() == before {
                return result;
            }
        }
    }

    /// Returns the scan generation. Blocks while packs are being replaced.
    fn scan_generation(&self) -> u64 {
        let _guard = self.replacing.read();
        lock(&self.idle).generation
    }

    /// Runs a lookup in the packs. Retries if the lookup failed during a concurrent rescan.
    fn search_packs<T>(
        &self,
        mut lookup: impl FnMut(&OdbHandle) -> Result<Option<T>, ObjectError>,
    ) -> Result<Option<T>, ObjectError> {
        loop {
            let (before, h) = self.acquire_handle();
            let found = lookup(&h);
            self.release_handle(before, h);
            if matches!(found, Ok(Some(_))) || self.scan_generation() == before {
                return found;
            }
        }
    }

    /// Returns the pack and offset of an object installed since the last scan.
    fn find_unscanned(&self, id: &Oid) -> Option<(Arc<File>, u64)> {
        let y = read_lock(&self.unscanned);
        let (pack, offset) = y.at.get(id)?;
        Some((y.packs.get(*pack)?.clone(), *offset))
    }

    /// Durably installs a synced pack.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn install(&self, pack: SyncedPack) -> io::Result<()> {
        let file = Arc::new(File::open(pack.path())?);
        let offsets: Vec<(Oid, u64)> = pack.offsets().collect();
        let is_whole = pack.is_whole;
        let bytes = pack.bytes;
        if let Err(e) = pack.install(&self.pack_dir()) {
            // A concurrent scan may have seen the pack before the rollback.
            self.refresh();
            return Err(e);
        }
        lock(&self.rewrites).count_pack(offsets.len(), bytes);
        // Only gix resolves deltas.
        let many = !is_whole || {
            let mut y = write_lock(&self.unscanned);
            let n = y.packs.len();
            y.packs.push(file);
            y.at.extend(offsets.into_iter().map(|(id, at)| (id, (n, at))));
            y.packs.len() >= UNSCANNED_PACKS_MAX || y.at.len() >= UNSCANNED_OBJECTS_MAX
        };
        if many {
            self.refresh();
        }
        Ok(())
    }

    /// Caches an object that was read when [`Self::prune_count`] returned `prune_count`.
    pub(super) fn cache_object(&self, id: &Oid, object: &GitObject, prune_count: u64) {
        let mut recent = lock(&self.recent);
        if prune_count == self.prune_count() {
            recent.put(*id, object.clone());
        }
    }

    /// Like [`Self::size`], for an object that the repository must have.
    ///
    /// # Errors
    /// Fails if the object is missing or unreadable.
    pub fn size_of_needed(&self, id: &Oid) -> Result<u64, ObjectError> {
        let size = self.size(id);
        if matches!(
            size,
            Err(ObjectError::Missing(_) | ObjectError::Store { .. })
        ) {
            self.report_missing();
        }
        size
    }

    /// Returns the size of an object in bytes, reading only the header.
    ///
    /// # Errors
    /// Fails if the object is missing or unreadable.
    pub fn size(&self, id: &Oid) -> Result<u64, ObjectError> {
        if let Some(o) = lock(&self.recent).peek(id) {
            return Ok(o.data.len() as u64);
        }
        if let Some(o) = self.find_held(id) {
            return Ok(o.data.len() as u64);
        }
        if let Some((file, at)) = self.find_unscanned(id) {
            let header = read_entry_header(&file, at)
                .map_err(|e| ObjectError::store("reading a header", e))?;
            return Ok(header.size);
        }

        match self.find_packed_header(id)? {
            Some(header) => Ok(header.size()),
            None => self.check_missing(id).and(Err(ObjectError::Missing(*id))),
        }
    }

    /// Holds objects in memory, readable only by this process until [`Self::flush_held`]. `log`
    /// must journal the objects and return the entry number.
    ///
    /// # Errors
    /// Returns the error of `log` without holding the objects.
    pub fn hold<E>(
        &self,
        objects: impl Into<ObjectBatch>,
        log: impl FnOnce() -> Result<u64, E>,
    ) -> Result<(), E> {
        // Journal under the lock, so a concurrent journal trim sees the entry as still needed.
        let mut tail = write_lock(&self.tail);
        tail.add(log()?, objects.into());
        Ok(())
    }

    /// Describes the objects passed to [`Self::hold`] and not yet written to a pack.
    #[must_use]
    pub fn held_backlog(&self) -> Option<HeldBacklog> {
        read_lock(&self.tail).backlog()
    }

    /// Durably writes the held objects as a single pack.
    ///
    /// # Errors
    /// Fails on I/O errors. The objects then remain held.
    pub fn flush_held(&self) -> io::Result<()> {
        let _guard = lock(&self.flushing);
        let (batches, objects) = read_lock(&self.tail).snapshot();
        if batches == 0 {
            return Ok(());
        }
        self.flush(objects)?;
        write_lock(&self.tail).mark_packed(batches);
        Ok(())
    }

    /// Like [`Self::flush_held`], for those of `ids` that are held.
    ///
    /// # Errors
    /// Fails on I/O errors. The objects then remain held.
    pub fn flush_some_held(&self, ids: &[Oid]) -> io::Result<()> {
        let _guard = lock(&self.flushing);
        let distinct = std::collections::BTreeSet::from_iter(ids);
        let find = |id: &Oid| Some((*id, self.find_held(id)?));
        self.flush(Vec::from_iter(distinct.into_iter().filter_map(find)))?;
        write_lock(&self.tail).forget(ids);
        Ok(())
    }

    fn find_held(&self, id: &Oid) -> Option<GitObject> {
        Some(read_lock(&self.tail).find(id)?.object.clone())
    }

    /// Returns a held object and its encoding.
    pub(super) fn find_held_form(&self, id: &Oid) -> Option<(GitObject, ObjectForm)> {
        let tail = read_lock(&self.tail);
        tail.find(id)
            .map(|each| (each.object.clone(), each.form.clone()))
    }

    /// Durably writes `objects` as a single pack.
    ///
    /// # Errors
    /// Fails on I/O errors, without making any object visible.
    pub fn flush(&self, objects: impl Into<ObjectBatch>) -> io::Result<()> {
        let objects = objects.into();
        if objects.0.is_empty() {
            return Ok(());
        }
        self.write_pack(&objects)?;
        let mut recent = lock(&self.recent);
        for (id, object) in objects.into_objects() {
            recent.put(id, object);
        }
        Ok(())
    }

    fn write_pack(&self, objects: &ObjectBatch) -> io::Result<()> {
        let count = u32::try_from(objects.0.len()).map_err(io::Error::other)?;
        let mut writer = PackWriter::create(&self.incoming_dir(), count)?;
        objects.write_to(&mut writer)?;
        self.install(writer.finish()?)
    }

    /// Returns whether an object is a blob, if possible without reading the object.
    pub fn is_blob(&self, id: &Oid) -> Result<bool, ObjectError> {
        Ok(match self.find_packed_header(id).ok().flatten() {
            Some(header) => header.kind() == ObjectKind::Blob,
            None => self.get(id, ObjectKind::Blob).is_ok(),
        })
    }

    /// Like [`ObjectStore::find`], but fails at once for a damaged object.
    ///
    /// # Errors
    /// Fails if the object is damaged or purged.
    pub fn find_without_repair(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        if let Some(o) = lock(&self.recent).get(id) {
            return Ok(Some(o.clone()));
        }
        if let Some(o) = self.find_held(id) {
            return Ok(Some(o));
        }
        if let Some(salvager) = &self.salvager {
            return match salvager.find(id)? {
                None => self.check_missing(id).map(|()| None),
                found => Ok(found),
            };
        }

        let prune_count = self.prune_count();
        let Some((kind, data)) = self.read_packed(id)? else {
            return self.check_missing(id).map(|()| None);
        };
        let object = GitObject::new(kind, data);
        self.cache_object(id, &object, prune_count);
        Ok(Some(object))
    }

    fn find_packed_header(&self, id: &Oid) -> Result<Option<gix_odb::find::Header>, ObjectError> {
        self.search_packs(|h| match gix_odb::Header::try_header(h, id) {
            Err(_) if !is_indexed(h, id) => Ok(None),
            header => header.map_err(|e| ObjectError::store("reading a header", e)),
        })
    }

    fn read_packed(&self, id: &Oid) -> Result<Option<(ObjectKind, Vec<u8>)>, ObjectError> {
        const AT: &str = "reading an object";
        self.read_count.fetch_add(1, Ordering::Relaxed);
        if let Some((file, at)) = self.find_unscanned(id) {
            let entry = read_entry(&file, at);
            return entry.map(Some).map_err(|e| ObjectError::store(AT, e));
        }
        let mut data = Vec::new();
        let kind = self.search_packs(|h| {
            data.clear();
            match Find::try_find(h, id, &mut data) {
                Ok(found) => Ok(found.map(|(object, _)| object.kind)),
                Err(_) if !is_indexed(h, id) => Ok(None),
                Err(error) => Err(ObjectError::store(AT, error)),
            }
        })?;
        // gix resolves deltas in this buffer, and the caches count only its length.
        data.shrink_to_fit();
        Ok(kind.map(|kind| (kind, data)))
    }
}

/// Returns whether a readable index lists an object, or the object is loose. gix fails every other lookup that finds
/// nothing while one index is damaged. Here the objects of that index count as missing, so that the node goes on storing.
fn is_indexed(handle: &OdbHandle, id: &Oid) -> bool {
    handle.contains_for_write(id)
}

fn write_once(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    durable::replace(path, bytes, 0o666)
}

impl ObjectStore for BareRepo {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        let read = || self.find_without_repair(id);
        match read() {
            purged @ Err(ObjectError::Purged(_)) => purged,
            found => found.or_else(|error| self.damage.repair_and_retry(id, read).ok_or(error)),
        }
    }

    fn report_missing(&self) {
        self.damage.report_missing();
    }

    fn hides_parent(&self, child: &Oid, parent: &Oid) -> bool {
        // A parent behind a cut can be stored as this node's local history.
        self.is_shallow(child)
            && (self.declared_removed().edges.contains(&(*child, *parent))
                || matches!(self.has(parent), Ok(false)))
    }

    fn put(&self, kind: ObjectKind, data: Vec<u8>) -> Result<Oid, ObjectError> {
        let id = super::objects::id_of(kind, &data);
        if !self.has(&id)? {
            let written = self.write_pack(&vec![(id, GitObject::new(kind, data))].into());
            written.map_err(|e| ObjectError::store("writing an object", e))?;
        }
        Ok(id)
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        if lock(&self.recent).peek(id).is_some() {
            return Ok(true);
        }
        if self.find_held(id).is_some() || self.find_unscanned(id).is_some() {
            return Ok(true);
        }
        if let Some(salvager) = &self.salvager {
            return Ok(matches!(salvager.find(id), Ok(Some(_))));
        }
        let known = self.search_packs(|h| Ok(is_indexed(h, id).then_some(())))?;
        Ok(known.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_first_lookups_find_every_object() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("r");
        let repo = BareRepo::create(&path).unwrap();
        let put = |n: u32| repo.put(ObjectKind::Blob, n.to_le_bytes().to_vec());
        let ids: Vec<_> = (0..40).map(|n| put(n).unwrap()).collect();
        for _ in 0..60 {
            let fresh = BareRepo::open(&path).unwrap();
            std::thread::scope(|s| {
                for n in 0..6 {
                    let ids = &ids;
                    let fresh = &fresh;
                    let look = move || {
                        let all = ids.iter().cycle().skip(n * 7).take(ids.len());
                        all.filter(|id| !fresh.has(id).unwrap()).count()
                    };
                    s.spawn(move || assert_eq!(look(), 0, "objects were missing"));
                }
            });
        }
    }
}
