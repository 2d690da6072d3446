//! The process's budget of file descriptors, and a pool that keeps overlay files within it.
//!
//! Invariant: the pool holds at most a quarter of `RLIMIT_NOFILE`, however many [`PooledFile`]s
//! exist. Threads: any. No other lock is taken under the pool's lock.

use std::fs::{File, Metadata};
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock};

use lru::LruCache;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::sync::lock;

/// The kernel's default for `fs.nr_open`. Some child processes loop over all descriptors.
const LIMIT_MAX: u64 = 1 << 20;

type DescriptorPool = LruCache<u64, Arc<File>>;

static PINNED: AtomicUsize = AtomicUsize::new(0);

/// Raises the soft limit on open files to the hard limit. Call it before opening a volume.
pub fn raise_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(LIMIT_MAX).min(LIMIT_MAX);
    if limit.current.is_some_and(|current| current < wanted) {
        limit.current = Some(wanted);
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "cannot raise the limit on open files");
        }
    }
}

fn limit() -> usize {
    static LIMIT: LazyLock<u64> =
        LazyLock::new(|| getrlimit(Resource::Nofile).current.unwrap_or(LIMIT_MAX));
    usize::try_from(*LIMIT).unwrap_or(usize::MAX)
}

/// Returns the capacity for a cache of open files: `wanted`, or less under a low limit.
#[must_use]
pub fn cache_capacity(wanted: usize) -> usize {
    wanted.min(limit() / 16).max(1)
}

/// Whether the budget has room for another file that the pool cannot close.
#[must_use]
pub fn may_pin() -> bool {
    PINNED.load(Ordering::Relaxed) < limit() / 8
}

fn pool() -> MutexGuard<'static, DescriptorPool> {
    static POOL: LazyLock<Mutex<DescriptorPool>> = LazyLock::new(|| {
        // Resizing an unbounded cache avoids allocating the full capacity up front.
        let mut pool = LruCache::unbounded();
        pool.resize(NonZeroUsize::new(limit() / 4).unwrap_or(NonZeroUsize::MIN));
        Mutex::new(pool)
    });
    lock(&POOL)
}

/// Runs `open`, and closes pooled descriptors for as long as `open` lacks a descriptor.
///
/// # Errors
/// The last error of `open`.
pub fn open_with_eviction(open: impl Fn() -> io::Result<File>) -> io::Result<File> {
    loop {
        match open() {
            Err(e) if matches!(e.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) => {
                let evicted = pool().pop_lru();
                evicted.ok_or(e)?;
            }
            result => return result,
        }
    }
}

/// A file that is reopened by its path when the pool has closed its descriptor.
#[derive(Debug)]
pub struct PooledFile {
    key: u64,
    path: PathBuf,
    write: bool,
    pinned: OnceLock<Arc<File>>,
}

impl PooledFile {
    /// Refers to a file that is opened read-only on first use.
    #[must_use]
    pub fn for_reading(path: PathBuf) -> Self {
        static NEXT_KEY: AtomicU64 = AtomicU64::new(0);
        Self {
            key: NEXT_KEY.fetch_add(1, Ordering::Relaxed),
            path,
            write: false,
            pinned: OnceLock::new(),
        }
    }

    /// Refers to a file that is opened write-only on first use.
    #[must_use]
    pub fn for_writing(path: PathBuf) -> Self {
        let mut file = Self::for_reading(path);
        file.write = true;
        file
    }

    /// Returns the path by which the file is reopened.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Uses `file` from now on, outside the pool. For a file that its path does not lead to.
    pub fn pin(&self, file: Arc<File>) {
        if self.pinned.set(file).is_ok() {
            PINNED.fetch_add(1, Ordering::Relaxed);
        }
        self.close();
    }

    /// Puts an open descriptor of the file into the pool.
    pub fn adopt(&self, file: File) -> Arc<File> {
        let file = Arc::new(file);
        let _closed_after_unlock = pool().push(self.key, file.clone());
        file
    }

    fn if_open(&self) -> Option<Arc<File>> {
        let pinned = self.pinned.get().cloned();
        pinned.or_else(|| pool().get(&self.key).cloned())
    }

    /// Returns a descriptor, which stays open while the caller holds it.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn get(&self) -> io::Result<Arc<File>> {
        if let Some(file) = self.if_open() {
            return Ok(file);
        }
        let mut options = File::options();
        options.read(!self.write).write(self.write);
        match open_with_eviction(|| options.open(&self.path)) {
            Ok(file) => Ok(self.adopt(file)),
            // Another thread may have pinned and renamed the file.
            Err(e) => self.if_open().ok_or(e),
        }
    }

    /// Returns the file's metadata without using up a descriptor.
    ///
    /// # Errors
    /// If `stat` fails.
    pub fn metadata(&self) -> io::Result<Metadata> {
        match self.if_open() {
            Some(file) => file.metadata(),
            None => self
                .path
                .metadata()
                .or_else(|e| self.if_open().ok_or(e)?.metadata()),
        }
    }

    /// Closes the pooled descriptor, if there is one.
    pub fn close(&self) {
        let _closed_after_unlock = pool().pop(&self.key);
    }
}

impl Drop for PooledFile {
    fn drop(&mut self) {
        self.close();
        if self.pinned.get().is_some() {
            PINNED.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
