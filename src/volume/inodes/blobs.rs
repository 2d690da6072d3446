//! Caches small blobs in memory, and larger blobs as files under `cache/`.
//!
//! Invariants: a cache file is compared with its blob before the first read, and each read verifies what it returns.
//! `cache/` can be emptied at any time while the node is stopped. Threads: any.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::clock;
use cellfs_base::descriptors::cache_capacity;
use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_base::memory_budget::FILE_CONTENTS;
use cellfs_base::sync::lock;
use cellfs_storage::chunk::block_sums::BlockSums;
use cellfs_storage::chunk::store::CHECK_LIFETIME;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_storage::git::repo::BareRepo;
use lru::LruCache;
use rustix::buffer::spare_capacity;

use super::overlay_file::OverlayFile;
use crate::VolumeResult;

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

/// The last comparison of a cache file with its blob.
#[derive(Debug)]
struct CacheFileCheck {
    since_boot: Duration,
    sums: BlockSums,
}

/// The blob caches. See the module documentation.
#[derive(Debug)]
pub struct BlobCache {
    repo: Arc<BareRepo>,
    dir: PathBuf,
    open: Mutex<LruCache<Oid, (Arc<File>, u64)>>,
    /// These outlast a reader's passthrough, during which a cache file is an overlay file.
    checks: Mutex<LruCache<Oid, Arc<CacheFileCheck>>>,
    files_used_at: Mutex<Instant>,
    memory: Mutex<BytesLru<Oid, Arc<Vec<u8>>>>,
}

impl BlobCache {
    /// Creates an empty cache in `dir`, deleting any old cache files.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn new(repo: Arc<BareRepo>, dir: &Path) -> std::io::Result<Self> {
        fs::create_dir_all(dir)?;
        // Keep the directory itself: recreating a directory can fail on a full disk.
        for e in fs::read_dir(dir)? {
            fs::remove_file(e?.path())?;
        }

        Ok(Self {
            repo,
            dir: dir.to_owned(),
            open: Mutex::new(descriptor_cache(OPEN_MAX)),
            checks: Mutex::new(LruCache::new(CHECKS_MAX)),
            files_used_at: Mutex::new(Instant::now()),
            memory: Mutex::new(BytesLru::for_few_values(&FILE_CONTENTS)),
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

    /// Reads up to `len` bytes at offset `at` of a blob with `size` bytes.
    pub(crate) fn read(&self, id: &Oid, size: u64, at: u64, len: u32) -> VolumeResult<Vec<u8>> {
        if size > LARGE_BYTES {
            return self.read_cache_file(id, at, len);
        }
        Ok(copy_range(&self.read_small_blob(id)?, at, len))
    }

    /// Returns a blob of at most [`LARGE_BYTES`], and keeps it in memory for the next read.
    pub(crate) fn read_small_blob(&self, id: &Oid) -> VolumeResult<Arc<Vec<u8>>> {
        let cached = lock(&self.memory).get(id).cloned();
        if let Some(bytes) = cached {
            return Ok(bytes);
        }
        let bytes = self.repo.get(id, ObjectKind::Blob)?;
        let mut memory = lock(&self.memory);
        memory.put(*id, bytes.clone(), bytes.len());
        memory.truncate(MEMORY_MAX);
        Ok(bytes)
    }

    fn find_cache_file(&self, id: &Oid) -> Option<Arc<File>> {
        lock(&self.open).get(id).map(|(file, _)| file.clone())
    }

    fn read_cache_file(&self, id: &Oid, at: u64, len: u32) -> VolumeResult<Vec<u8>> {
        *lock(&self.files_used_at) = Instant::now();
        let file = self.find_cache_file(id);
        let mut bytes = Vec::new();
        if let Some((file, check)) = file.zip(self.find_recent_check(id))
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

        let old = self.find_cache_file(id);
        if !old.is_some_and(|file| read_at(&file, 0, len).is_ok_and(|found| found == *bytes)) {
            lock(&self.checks).pop(id);
            let path = self.dir.join(id.to_string());
            let mut new = tempfile::NamedTempFile::new_in(&self.dir)?;
            new.write_all(&bytes)?;
            let mut all = lock(&self.open);
            new.persist(&path).map_err(|e| e.error)?;
            self.register_cache_file(&mut all, *id, &path, len)?;
        }
        lock(&self.checks).put(*id, Arc::new(check));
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
        *lock(&self.files_used_at) = Instant::now();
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
            fs::remove_file(self.dir.join(old.to_string()))?;
        }
        Ok(())
    }

    /// Drops blobs from the caches in memory and on the disk.
    pub(crate) fn drop_cached_blobs(&self, ids: &HashSet<Oid>) -> VolumeResult<()> {
        for id in ids {
            lock(&self.memory).remove(id);
            if lock(&self.open).pop(id).is_some() {
                fs::remove_file(self.dir.join(id.to_string()))?;
            }
        }
        Ok(())
    }

    /// Deletes all cache files. The next read of a blob writes its file again.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn empty_blob_cache(&self) -> VolumeResult<()> {
        let mut all = lock(&self.open);
        while let Some((id, _)) = all.pop_lru() {
            // Current readers keep a valid descriptor.
            if_present(fs::remove_file(self.dir.join(id.to_string())))?;
        }
        Ok(())
    }

    /// Deletes the cache files if none has been used for a while.
    pub fn release_idle_cache_files(&self) {
        let is_idle = lock(&self.files_used_at).elapsed() >= FILES_KEPT;
        if is_idle && let Err(error) = self.empty_blob_cache() {
            tracing::warn!(%error, "cannot delete a cache file");
        }
    }

    /// Lists the blobs that have a cache file.
    pub(crate) fn list_cache_files(&self) -> Vec<Oid> {
        lock(&self.open).iter().map(|(id, _)| *id).collect()
    }

    /// Returns whether a blob has a cache file.
    pub(crate) fn has_cache_file(&self, id: &Oid) -> bool {
        lock(&self.open).contains(id)
    }

    /// Turns an overlay file without writers into the cache file of blob `id`.
    pub(crate) fn take_overlay(
        &self,
        s: &OverlayFile,
        id: Oid,
        unregister: impl FnOnce(),
    ) -> VolumeResult<()> {
        let path = self.dir.join(id.to_string());
        let len = s.len();
        let mut all = lock(&self.open);
        if len <= LARGE_BYTES || all.contains(&id) || s.loan().is_some() {
            return Ok(());
        }
        s.move_to(&path)?;
        unregister();
        self.register_cache_file(&mut all, id, &path, len)?;
        Ok(())
    }

    /// Moves the verified cache file of a blob to `to`. Returns false if a concurrent caller took the file first.
    pub(crate) fn move_out(&self, id: &Oid, to: &Path) -> VolumeResult<bool> {
        if !(self.has_cache_file(id) && self.is_verified(id)) {
            self.renew_cache_file(id)?;
        }
        let from = self.dir.join(id.to_string());
        let mut all = lock(&self.open);
        Ok(all.pop(id).is_some() && fs::rename(&from, to).is_ok())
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
