//! Reads file content and manages overlay files. Small blobs are cached in memory, and larger blobs
//! as files under `cache/`.
//!
//! Invariants: a cache file is compared with its blob before the first read, and each read verifies what it returns.
//! `cache/` can be emptied at any time while the node is stopped. An overlay file is
//! deleted only after the last reference is dropped and the journal is synced. An overlay file
//! still referenced at shutdown stays for the next start.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io::Write;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::clock;
use cellfs_base::descriptors::{cache_capacity, open_with_eviction};
use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_base::memory_budget::FILE_CONTENTS;
use cellfs_base::sync::lock;
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::PACKED_BYTES_MAX;
use cellfs_storage::chunk::block_sums::BlockSums;
use cellfs_storage::chunk::cut::KnownChunks;
use cellfs_storage::chunk::store::CHECK_LIFETIME;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use lru::LruCache;
use rustix::buffer::spare_capacity;

use super::inode::{InodeContent, InodeNumber, VolumeInode};
use super::inode_table::InodeTable;
use super::overlay_file::OverlayFile;
use crate::{Volume, VolumeResult};

/// Blobs above this size are read from a cache file.
const LARGE_BYTES: u64 = 1 << 20;
/// Limits on the number and total size of cache files. The newest file stays regardless of size.
const OPEN_MAX: usize = 64;
const CACHED_BYTES_MAX: u64 = 8 << 30;
/// Limits on how many closed, committed files keep an overlay file, and for how long. Keeping the
/// overlay file saves a copy when a file is rewritten repeatedly.
pub(crate) const OVERLAYS_KEPT_MAX: usize = 32;
pub(crate) const OVERLAY_KEPT: Duration = Duration::from_secs(5);
/// Number of blobs of up to `LARGE_BYTES` cached in memory.
const MEMORY_MAX: usize = 32;
/// The cache files are deleted once none has been used for so long.
const FILES_KEPT: Duration = Duration::from_secs(60);
/// Number of remembered checks of cache files.
const CHECKS_MAX: NonZeroUsize = NonZeroUsize::new(2 * OPEN_MAX).expect("not zero");

/// How much of a large file is read at a time.
const READ_BYTES: u32 = 1 << 20;

/// The last comparison of a cache file with its blob.
#[derive(Debug)]
struct CacheFileCheck {
    since_boot: Duration,
    sums: BlockSums,
}

/// The blob caches and the registry of overlay files. See the module documentation.
#[derive(Debug)]
pub struct BlobCache {
    dir: PathBuf,
    open: Mutex<LruCache<Oid, (Arc<File>, u64)>>,
    /// These outlast a reader's passthrough, during which a cache file is an overlay file.
    checks: Mutex<LruCache<Oid, Arc<CacheFileCheck>>>,
    files_used_at: Mutex<Instant>,
    memory: Mutex<BytesLru<Oid, Arc<Vec<u8>>>>,
    /// The overlay files of the current run that exist on disk.
    overlays: Mutex<BTreeMap<u64, Weak<OverlayFile>>>,
    /// Overlay files of an earlier run that surviving programs may still write to. No inode refers
    /// to an orphan.
    pub(crate) orphans: Mutex<Vec<(PathBuf, File)>>,
}

impl BlobCache {
    /// Creates an empty cache in `dir`, deleting any old cache files.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn new(dir: &Path) -> std::io::Result<Self> {
        fs::create_dir_all(dir)?;
        // Keep the directory itself: recreating a directory can fail on a full disk.
        for e in fs::read_dir(dir)? {
            fs::remove_file(e?.path())?;
        }

        Ok(Self {
            dir: dir.to_owned(),
            open: Mutex::new(descriptor_cache(OPEN_MAX)),
            checks: Mutex::new(LruCache::new(CHECKS_MAX)),
            files_used_at: Mutex::new(Instant::now()),
            memory: Mutex::new(BytesLru::for_few_values(&FILE_CONTENTS)),
            overlays: Mutex::default(),
            orphans: Mutex::default(),
        })
    }

    fn find_recent_check(&self, id: &Oid) -> Option<Arc<CacheFileCheck>> {
        let check = lock(&self.checks).get(id).cloned()?;
        (clock::since_boot().saturating_sub(check.since_boot) < CHECK_LIFETIME).then_some(check)
    }

    /// Returns whether a program may read the cache file of a blob past the node.
    pub(crate) fn is_verified(&self, id: &Oid) -> bool {
        self.find_recent_check(id).is_some()
    }
}

/// Returns a cache for up to `wanted` open files, or fewer if descriptors are scarce.
pub(crate) fn descriptor_cache<T>(wanted: usize) -> LruCache<Oid, T> {
    LruCache::new(NonZeroUsize::new(cache_capacity(wanted)).unwrap_or(NonZeroUsize::MIN))
}

pub(crate) fn copy_range(bytes: &[u8], at: u64, len: u32) -> Vec<u8> {
    let at = usize::try_from(at).unwrap_or(usize::MAX).min(bytes.len());
    let end = at.saturating_add(len as usize).min(bytes.len());
    bytes.get(at..end).unwrap_or_default().to_vec()
}

/// Reads `len` bytes at the offset `at`, or fewer if the file ends earlier.
///
/// # Errors
/// Fails on an I/O error.
pub fn read_at(file: &File, at: u64, len: u64) -> VolumeResult<Vec<u8>> {
    let len = usize::try_from(len).map_err(std::io::Error::other)?;
    let mut buf = Vec::with_capacity(len);
    while buf.len() < len {
        let offset = at + buf.len() as u64;
        let read = || rustix::io::pread(file, spare_capacity(&mut buf), offset);
        if rustix::io::retry_on_intr(read).map_err(std::io::Error::from)? == 0 {
            break;
        }
    }
    buf.truncate(len);
    Ok(buf)
}

impl Volume {
    /// Reads up to `len` bytes at offset `at`.
    ///
    /// # Errors
    /// Fails on an object store or I/O error.
    pub fn read(&self, data: &InodeContent, at: u64, len: u32) -> VolumeResult<Vec<u8>> {
        let size = data.len();
        let want = u64::from(len).min(size.saturating_sub(at));
        match data {
            InodeContent::None => Ok(Vec::new()),
            InodeContent::Memory(v) => Ok(copy_range(v, at, len)),
            InodeContent::Overlay(s) => read_at(&*s.file()?, at, want),
            InodeContent::Blob { id, chunked, .. } if *chunked => {
                self.large.read_large(id, at, len)
            }
            InodeContent::Blob { id, len: size, .. } if *size > LARGE_BYTES => {
                self.read_cache_file(id, at, len)
            }
            InodeContent::Blob { id, .. } => Ok(copy_range(&self.read_small_blob(id)?, at, len)),
        }
    }

    /// Returns a blob of at most [`LARGE_BYTES`], and keeps it in memory for the next read.
    pub(crate) fn read_small_blob(&self, id: &Oid) -> VolumeResult<Arc<Vec<u8>>> {
        let cached = lock(&self.blobs.memory).get(id).cloned();
        if let Some(bytes) = cached {
            return Ok(bytes);
        }
        let bytes = self.repo.get(id, ObjectKind::Blob)?;
        let mut memory = lock(&self.blobs.memory);
        memory.put(*id, bytes.clone(), bytes.len());
        memory.truncate(MEMORY_MAX);
        Ok(bytes)
    }

    /// Returns the git id that the content of a large file would have as a small file.
    ///
    /// # Errors
    /// Fails if this node does not have all of the content.
    pub fn hash_as_blob(&self, head: &Oid) -> VolumeResult<Oid> {
        let len = self.large.manifest_head(head)?.len;
        let mut hasher = gix_hash::hasher(gix_hash::Kind::Sha1);
        hasher.update(&gix_object::encode::loose_header(ObjectKind::Blob, len));
        for at in (0..len).step_by(READ_BYTES as usize) {
            hasher.update(&self.large.read_large(head, at, READ_BYTES)?);
        }
        // As in `id_of`, a detected collision attack gives the null id.
        Ok(hasher
            .try_finalize()
            .unwrap_or_else(|_| Oid::null(gix_hash::Kind::Sha1)))
    }

    fn lock_cache_files(&self) -> MutexGuard<'_, LruCache<Oid, (Arc<File>, u64)>> {
        lock(&self.blobs.open)
    }

    fn read_cache_file(&self, id: &Oid, at: u64, len: u32) -> VolumeResult<Vec<u8>> {
        *lock(&self.blobs.files_used_at) = Instant::now();
        let file = self
            .lock_cache_files()
            .get(id)
            .map(|(file, _)| file.clone());
        let mut bytes = Vec::new();
        if let Some((file, check)) = file.zip(self.blobs.find_recent_check(id))
            && check
                .sums
                .read(&file, 0, at..at.saturating_add(len.into()), &mut bytes)
        {
            return Ok(bytes);
        }
        Ok(copy_range(&self.renew_cache_file(id)?, at, len))
    }

    /// Writes the cache file of a blob, unless an intact one exists. Returns the blob.
    fn renew_cache_file(&self, id: &Oid) -> VolumeResult<Arc<Vec<u8>>> {
        let bytes = self.repo.get(id, ObjectKind::Blob)?;
        let len = bytes.len() as u64;
        let check = CacheFileCheck {
            since_boot: clock::since_boot(),
            sums: BlockSums::of(&bytes),
        };

        let old = self
            .lock_cache_files()
            .get(id)
            .map(|(file, _)| file.clone());
        if !old.is_some_and(|file| read_at(&file, 0, len).is_ok_and(|found| found == *bytes)) {
            lock(&self.blobs.checks).pop(id);
            let path = self.blobs.dir.join(id.to_string());
            let mut new = tempfile::NamedTempFile::new_in(&self.blobs.dir)?;
            new.write_all(&bytes)?;
            let mut all = self.lock_cache_files();
            new.persist(&path).map_err(|e| e.error)?;
            self.register_cache_file(&mut all, *id, &path, len)?;
        }
        lock(&self.blobs.checks).put(*id, Arc::new(check));
        Ok(bytes)
    }

    /// Registers a cache file and evicts the least recently used files over the limits.
    fn register_cache_file(
        &self,
        all: &mut LruCache<Oid, (Arc<File>, u64)>,
        id: Oid,
        path: &Path,
        len: u64,
    ) -> VolumeResult<()> {
        *lock(&self.blobs.files_used_at) = Instant::now();
        let file = Arc::new(File::open(path)?);
        let pushed_out = all.push(id, (file, len)).map(|(old, _)| old);
        let mut gone = Vec::from_iter(pushed_out.filter(|old| *old != id));
        let mut sum: u64 = all.iter().map(|(_, (_, len))| len).sum();
        while sum > CACHED_BYTES_MAX
            && all.len() > 1
            && let Some((old, (_, len))) = all.pop_lru()
        {
            sum -= len;
            gone.push(old);
        }
        for old in gone {
            // Current readers keep a valid descriptor.
            fs::remove_file(self.blobs.dir.join(old.to_string()))?;
        }
        Ok(())
    }

    /// Drops blobs from the caches in memory and on the disk.
    pub(crate) fn drop_cached_blobs(&self, ids: &HashSet<Oid>) -> VolumeResult<()> {
        for id in ids {
            lock(&self.blobs.memory).remove(id);
            if self.lock_cache_files().pop(id).is_some() {
                fs::remove_file(self.blobs.dir.join(id.to_string()))?;
            }
        }
        Ok(())
    }

    /// Deletes all cache files. The next read of a blob writes its file again.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn empty_blob_cache(&self) -> VolumeResult<()> {
        let mut all = self.lock_cache_files();
        while let Some((id, _)) = all.pop_lru() {
            // Current readers keep a valid descriptor.
            if_present(fs::remove_file(self.blobs.dir.join(id.to_string())))?;
        }
        Ok(())
    }

    /// Deletes the cache files if none has been used for a while.
    pub fn release_idle_cache_files(&self) {
        let is_idle = lock(&self.blobs.files_used_at).elapsed() >= FILES_KEPT;
        if is_idle && let Err(error) = self.empty_blob_cache() {
            tracing::warn!(%error, "cannot delete a cache file");
        }
    }

    /// Lists the blobs that have a cache file.
    pub(crate) fn list_cache_files(&self) -> Vec<Oid> {
        self.lock_cache_files().iter().map(|(id, _)| *id).collect()
    }

    /// Returns whether a blob has a cache file.
    pub(crate) fn has_cache_file(&self, id: &Oid) -> bool {
        self.lock_cache_files().contains(id)
    }

    /// Turns a blob's cache file into an overlay file, owned by a single inode.
    pub(crate) fn move_cache_to_overlay(&self, id: &Oid) -> VolumeResult<Arc<OverlayFile>> {
        if !(self.has_cache_file(id) && self.blobs.is_verified(id)) {
            self.renew_cache_file(id)?;
        }
        let from = self.blobs.dir.join(id.to_string());
        let number = self.next_overlay_number();
        let mut all = self.lock_cache_files();
        let moved = all.pop(id).is_some() && fs::rename(&from, self.overlay_path(number)).is_ok();
        drop(all);
        if !moved {
            // A concurrent caller took the cache file first.
            let bytes = self.repo.get(id, ObjectKind::Blob)?;
            let overlay = OverlayFile::create(&self.overlay_dir(), number)?;
            (&*overlay.writer()?).write_all(&bytes)?;
            return Ok(self.adopt_overlay(overlay));
        }
        Ok(self.adopt_overlay(OverlayFile::open(&self.overlay_dir(), number)?))
    }

    fn adopt_overlay(&self, overlay: OverlayFile) -> Arc<OverlayFile> {
        let overlay = Arc::new(overlay);
        self.register_overlay(&overlay);
        overlay
    }

    /// Registers an overlay file for deletion after the last reference is dropped.
    pub(crate) fn register_overlay(&self, overlay: &Arc<OverlayFile>) {
        let weak = Arc::downgrade(overlay);
        self.overlays().insert(overlay.number, weak);
    }

    /// Turns an overlay file without writers into the cache file of blob `id`.
    fn move_overlay_to_cache(&self, s: &OverlayFile, id: Oid) -> VolumeResult<()> {
        let path = self.blobs.dir.join(id.to_string());
        let len = s.len();
        let mut all = self.lock_cache_files();
        if len <= LARGE_BYTES || all.contains(&id) || s.loan().is_some() {
            return Ok(());
        }
        s.move_to(&path)?;
        self.overlays().remove(&s.number);
        self.register_cache_file(&mut all, id, &path, len)?;
        Ok(())
    }

    /// Returns whether an object is in the repository.
    pub(crate) fn is_stored(&self, id: &Oid) -> VolumeResult<bool> {
        Ok(self.repo.has(id)?)
    }

    /// Copies `data` into a new overlay file, without syncing.
    pub(crate) fn copy_to_overlay(&self, data: &InodeContent) -> VolumeResult<Arc<OverlayFile>> {
        let number = self.next_overlay_number();
        let overlay = self.adopt_overlay(OverlayFile::create(&self.overlay_dir(), number)?);
        let to = overlay.writer()?;
        if let Some(head) = data.manifest() {
            self.large.copy_for_writer(&head, &to)?;
            let known = KnownChunks::new(&self.large.list_chunks(&head)?);
            overlay.record.start_from(head, known);
            to.set_len(data.len())?;
            overlay.set_derived();
            return Ok(overlay);
        }

        let mut at = 0;
        loop {
            let bytes = self.read(data, at, 1 << 20)?;
            if bytes.is_empty() {
                break;
            }
            (&*to).write_all(&bytes)?;
            at += bytes.len() as u64;
        }
        Ok(overlay)
    }

    pub(crate) fn overlay_path(&self, number: u64) -> PathBuf {
        self.overlay_dir().join(number.to_string())
    }

    fn overlays(&self) -> MutexGuard<'_, BTreeMap<u64, Weak<OverlayFile>>> {
        lock(&self.blobs.overlays)
    }

    /// Syncs an overlay file and the overlay directory.
    pub(crate) fn sync_overlay(&self, s: &OverlayFile) -> VolumeResult<()> {
        // Open the directory first: a failed open can be retried, but a failed fsync poisons the
        // journal.
        let file = s.file()?;
        let dir = open_with_eviction(|| File::open(self.overlay_dir()))?;
        if let Err(e) = file.sync_data().and_then(|()| dir.sync_all()) {
            self.journal
                .poison(&format!("an fsync of an overlay file failed: {e}"));
            return Err(e.into());
        }
        Ok(())
    }

    /// Deletes unreferenced overlay files. Syncs the journal first, so the entries that supersede
    /// the files are durable.
    pub(crate) fn sweep_overlays(&self) {
        let left: Vec<u64> = {
            let all = self.overlays();
            let dead = all.iter().filter(|(_, s)| s.strong_count() == 0);
            dead.map(|(n, _)| *n).collect()
        };
        if left.is_empty() {
            return;
        }
        if let Err(e) = self.journal.sync(self.journal.last()) {
            tracing::warn!(error = %e, "cannot sync the journal; keeping unused overlay files");
            return;
        }
        for number in left {
            self.overlays().remove(&number);
            if let Err(e) = if_present(fs::remove_file(self.overlay_path(number))) {
                tracing::warn!(error = %e, number, "cannot delete an overlay file");
            }
        }
        self.large.restore_returned_containers();
    }

    /// Returns whether a file is closed and fully committed.
    pub(crate) fn is_clean(table: &InodeTable, ino: InodeNumber) -> bool {
        let is_clean = |i: &VolumeInode| {
            let idle = i.opens == 0 && i.passthrough.is_none();
            !table.is_dirty(i.ino) && !i.is_new && idle && !i.removed && !i.shown.blob.is_null()
        };
        table.inodes.get(&ino).is_some_and(is_clean) && !table.uncommitted.is_committing(ino)
    }

    /// Releases the overlay file of a closed, fully committed file.
    pub(crate) fn release_overlay_if_clean(&self, table: &mut InodeTable, ino: InodeNumber) {
        if !Self::is_clean(table, ino) {
            return;
        }
        let Some(i) = table.inodes.get_mut(&ino) else {
            return;
        };
        let Some(s) = i.data.overlay().filter(|s| !s.has_reservation()).cloned() else {
            return;
        };
        let id = i.shown.blob;
        let len = s.len();
        let chunked = i.shown.kind == FileKind::Large;
        if chunked && len <= PACKED_BYTES_MAX {
            self.large.forget_superseded(ino);
        } else if chunked && !s.is_frozen() {
            self.large.queue_container_candidate(ino, &s);
            return;
        }
        if chunked && self.large.manifest_head(&id).is_ok() {
            i.data = InodeContent::Blob { id, len, chunked };
            return;
        }
        if !self.repo.has(&id).unwrap_or(false) {
            // The blob is a merge result and exists only in the view's stage.
            if let Some(o) = table.view.stage.staged(&id) {
                i.data = InodeContent::Memory(o.data);
            }
            return;
        }
        i.data = InodeContent::Blob { id, len, chunked };
        if let Err(e) = self.move_overlay_to_cache(&s, id) {
            tracing::warn!(error = %e, "cannot move an overlay file to the cache");
        }
    }
}
