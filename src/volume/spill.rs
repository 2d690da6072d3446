//! An overlay file: the bytes of one inode that are too many for memory.
//!
//! Invariant: its number names it in the journal and is used once while the node runs. While the
//! kernel hands programs the file itself, nobody is told of their writes: they are found by
//! [`super::write_detector`]. One that is sealed is written to by nobody: it is
//! becoming the container of a large file, or is one, by another name. Threads: any.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

pub use super::write_detector::Times;
use super::write_detector::WriteDetector;
use crate::base::descriptors::{PooledFile, open_with_eviction};
use crate::base::id::Oid;
use crate::base::sys;
use crate::chunk::{Sha256, Survey};

/// A file under `overlay/` with an inode's content. See the module documentation.
#[derive(Debug)]
pub struct Spill {
    /// The file name under `overlay/`.
    pub number: u64,
    /// Open for reading only: see [`Self::has_writers`].
    reader: PooledFile,
    writer: PooledFile,
    pub(super) detector: WriteDetector,
    /// The end of the furthest range that `fallocate` reserved; 0 if there is none.
    reserved_end: AtomicU64,
    /// Lock-free copy of `freeze_state`, for callers that must not block. Updated under the mutex.
    sealed: AtomicBool,
    seal: Mutex<Seal>,
    /// The file started as a copy of chunked content, so the store has most of the chunks.
    derived: AtomicBool,
    /// The file was thawed, and the journal must reference the file again.
    untold: AtomicBool,
    look: Mutex<Look>,
    /// Number of known writes. Incremented under the table lock.
    writes: AtomicU64,
}

/// Progress and result of hashing the file ahead of a commit.
#[derive(Debug, Default)]
struct Look {
    /// Incremented when a thaw or a commit invalidates the result.
    turn: u64,
    is_under_way: bool,
    /// The write count when hashing started. The result includes the counted writes.
    since: u64,
    /// `Some(None)` if hashing failed.
    found: Option<Option<Arc<Survey>>>,
}

/// Whether an overlay file may be written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Seal {
    /// Writes are allowed.
    #[default]
    Open,
    /// The content is being hashed or committed. A writer must thaw the file first.
    Sealed,
    /// The file is the container with the given SHA-256 and manifest head.
    Container(Sha256, Oid),
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Spill {
    /// Creates an empty overlay file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn create(dir: &Path, number: u64) -> io::Result<Self> {
        let path = dir.join(number.to_string());
        let writer = open_with_eviction(|| File::create(&path))?;
        let new = Self::new(path, number, Seal::Open);
        new.writer.adopt(writer);
        Ok(new)
    }

    /// Opens an existing overlay file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn open(dir: &Path, number: u64) -> io::Result<Self> {
        let path = dir.join(number.to_string());
        path.metadata()?;
        Ok(Self::new(path, number, Seal::Open))
    }

    /// Wraps a container for reading. The path under `overlay/` is created only when a writer thaws
    /// the file.
    #[must_use]
    pub fn container(dir: &Path, number: u64, file: File, of: (Sha256, Oid)) -> Self {
        let path = dir.join(number.to_string());
        let new = Self::new(path, number, Seal::Container(of.0, of.1));
        new.reader.pin(Arc::new(file));
        new
    }

    fn new(path: PathBuf, number: u64, seal: Seal) -> Self {
        Self {
            number,
            reader: PooledFile::new(path.clone(), false),
            writer: PooledFile::new(path, true),
            detector: WriteDetector::default(),
            reserved_end: AtomicU64::new(0),
            sealed: AtomicBool::new(seal != Seal::Open),
            seal: Mutex::new(seal),
            derived: AtomicBool::new(false),
            untold: AtomicBool::new(false),
            look: Mutex::default(),
            writes: AtomicU64::new(0),
        }
    }

    /// Forbids writes until the next thaw. Returns false if the freeze lock is taken. The caller
    /// must hold the table lock, which excludes writes.
    pub fn seal(&self) -> bool {
        let mut s = match self.seal.try_lock() {
            Ok(s) => s,
            Err(TryLockError::Poisoned(s)) => s.into_inner(),
            Err(TryLockError::WouldBlock) => return false,
        };
        if *s == Seal::Open {
            self.writer.close();
            *s = Seal::Sealed;
            self.sealed.store(true, Ordering::Release);
        }
        true
    }

    /// Returns whether a writer must thaw the file first.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::Acquire)
    }

    /// Locks the freeze state. May block, so the caller must not hold the table lock.
    pub fn sealed(&self) -> MutexGuard<'_, Seal> {
        lock(&self.seal)
    }

    /// Makes the file writable. If the file was a container, the caller must have removed the
    /// container from the store.
    pub fn open_seal(&self, mut seal: MutexGuard<'_, Seal>) {
        if matches!(*seal, Seal::Container(..)) {
            self.set_derived();
        }
        self.void_look();
        *seal = Seal::Open;
        self.untold.store(true, Ordering::Release);
        self.sealed.store(false, Ordering::Release);
    }

    /// Records a possible change of the content. The caller must hold the table lock.
    pub fn wrote(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of changes counted by [`Self::wrote`].
    pub(super) fn write_count(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Records that `fallocate` reserved disk space up to `end`.
    pub fn note_reservation(&self, end: u64) {
        self.reserved_end.fetch_max(end, Ordering::Relaxed);
    }

    /// Drops the reservation beyond `len`, as truncating the file does.
    pub fn limit_reservation(&self, len: u64) {
        self.reserved_end.fetch_min(len, Ordering::Relaxed);
    }

    /// Whether reserved space is still unwritten. Such a file stays in the overlay after its commit.
    pub(super) fn has_reservation(&self) -> bool {
        let end = self.reserved_end.load(Ordering::Relaxed);
        let first_hole = |file| rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(0)).unwrap_or(0);
        end > 0 && self.file().map_or(0, first_hole) < end
    }

    /// Returns the prehash generation, which changes whenever a result is invalidated.
    #[must_use]
    pub fn turn(&self) -> u64 {
        lock(&self.look).turn
    }

    /// Starts a prehash and returns the generation, or `None` if a prehash is running. The caller
    /// must hold the table lock.
    pub fn begin_look(&self) -> Option<u64> {
        let mut look = lock(&self.look);
        if look.is_under_way {
            return None;
        }
        *look = Look {
            turn: look.turn,
            is_under_way: true,
            since: self.writes.load(Ordering::Relaxed),
            found: None,
        };
        Some(look.turn)
    }

    /// Stores a prehash result (`None` on failure). Returns false if `generation` is outdated.
    pub fn end_look(&self, turn: u64, found: Option<Survey>) -> bool {
        let mut look = lock(&self.look);
        let counts = look.turn == turn;
        if counts {
            look.is_under_way = false;
            look.found = Some(found.map(Arc::new));
        }
        counts
    }

    /// Invalidates any finished or running prehash.
    pub fn void_look(&self) {
        let mut look = lock(&self.look);
        *look = Look {
            turn: look.turn + 1,
            ..Look::default()
        };
    }

    /// Returns whether a prehash has finished, successfully or not.
    #[must_use]
    pub fn was_looked_at(&self) -> bool {
        lock(&self.look).found.is_some()
    }

    /// Returns whether a prehash has finished with no known write since the start.
    #[must_use]
    pub fn is_known(&self) -> bool {
        let look = lock(&self.look);
        look.found.is_some() && look.since == self.writes.load(Ordering::Relaxed)
    }

    /// Returns the prehash result of a frozen file, if current.
    #[must_use]
    pub fn survey(&self) -> Option<Arc<Survey>> {
        let known = self.is_known();
        lock(&self.look).found.clone().flatten().filter(|_| known)
    }

    /// Takes the prehash result, and whether the file has changed since. The caller must hold the
    /// table lock.
    pub fn take_look(&self) -> Option<(Arc<Survey>, bool)> {
        let known = self.is_known();
        let found = lock(&self.look).found.take().flatten();
        self.void_look();
        found.map(|survey| (survey, !known))
    }

    /// Returns the SHA-256 and manifest head if the file is a container. Returns `None` rather than
    /// wait for the freeze lock.
    #[must_use]
    pub fn contained(&self) -> Option<(Sha256, Oid)> {
        let s = match self.seal.try_lock() {
            Ok(s) => s,
            Err(TryLockError::Poisoned(s)) => s.into_inner(),
            Err(TryLockError::WouldBlock) => return None,
        };
        match *s {
            Seal::Container(sha256, head) => Some((sha256, head)),
            _ => None,
        }
    }

    /// Marks the file as a copy of content that is already in the chunk store.
    pub fn set_derived(&self) {
        self.derived.store(true, Ordering::Release);
    }

    /// See [`Self::set_derived`].
    #[must_use]
    pub fn is_derived(&self) -> bool {
        self.derived.load(Ordering::Acquire)
    }

    /// Returns whether the journal must reference the file again before the next write.
    #[must_use]
    pub fn is_untold(&self) -> bool {
        self.untold.load(Ordering::Acquire)
    }

    /// Records that the journal references the file.
    pub fn told(&self) {
        self.untold.store(false, Ordering::Release);
    }

    /// To read from, and to make its bytes durable.
    ///
    /// # Errors
    /// If the file has to be reopened and that fails.
    pub fn file(&self) -> io::Result<Arc<File>> {
        self.reader.get()
    }

    /// Returns the file's metadata without using up a descriptor.
    ///
    /// # Errors
    /// If `stat` fails.
    pub fn metadata(&self) -> io::Result<Metadata> {
        self.reader.metadata()
    }

    /// Moves the file out of the overlay. Reads in progress keep working.
    pub(super) fn move_to(&self, path: &Path) -> io::Result<()> {
        self.reader.pin(self.file()?);
        std::fs::rename(self.path(), path)
    }

    /// Returns the path under `overlay/`.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.reader.path()
    }

    /// Returns the descriptor for writing, opened on demand.
    ///
    /// # Errors
    /// Fails if the file is frozen, or on an I/O error.
    pub fn writer(&self) -> io::Result<Arc<File>> {
        if self.is_sealed() {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        self.writer.get()
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.reader.metadata().map_or(0, |m| m.len())
    }

    /// Returns whether the file is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the current timestamps and size.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn times(&self) -> io::Result<Times> {
        let m = self.reader.metadata()?;
        let ns = |s: i64, n: i64| s.saturating_mul(1_000_000_000).saturating_add(n);
        Ok(Times {
            mtime: ns(m.mtime(), m.mtime_nsec()),
            ctime: ns(m.ctime(), m.ctime_nsec()),
            len: m.len(),
        })
    }

    /// Returns the baseline for detecting writes.
    #[must_use]
    pub fn noted(&self) -> Option<Times> {
        self.detector.noted()
    }

    /// Returns whether the file has ever been open for passthrough writes.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.detector.is_on()
    }

    /// Returns the current timestamps if different from the baseline.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn changed(&self) -> io::Result<Option<Times>> {
        let now = self.times()?;
        Ok(self.detector.shows_write(now).then_some(now))
    }

    /// Prepares a read for a commit, so that every write which the read may miss is detected.
    ///
    /// # Errors
    /// If the file's time cannot be set or its pages cannot be written back.
    pub fn begin_snapshot(&self) -> io::Result<()> {
        let file = self.file()?;
        // Arming erases the evidence of a write whose time the inode does not show yet.
        if self.changed()?.is_some() {
            self.detector.force_write();
        }
        self.detector.begin_read();
        self.detector.rearm(&file)?;
        // A store into a dirty page changes no time. Writeback makes the next store fault again.
        file.sync_data()
    }

    /// Returns whether a program can still write after the last close, through a remaining mapping.
    ///
    /// # Errors
    /// See [`sys::has_writers`].
    pub fn has_writers(&self) -> io::Result<bool> {
        self.writer.close();
        let found = sys::has_writers(&*self.file()?)?;
        if !found {
            self.detector.clear_writers();
        }
        Ok(found)
    }
}
