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

/// See the module.
#[derive(Debug)]
pub struct Spill {
    /// Its name under `overlay/`.
    pub number: u64,
    /// Open for reading only: see [`Self::has_writers`].
    reader: PooledFile,
    writer: PooledFile,
    pub(super) detector: WriteDetector,
    /// The end of the furthest range that `fallocate` reserved; 0 if there is none.
    reserved_end: AtomicU64,
    /// Asked where nobody may wait; set while [`Self::seal`] is held.
    sealed: AtomicBool,
    seal: Mutex<Seal>,
    /// It began as a copy of what is in chunks: most of it is.
    derived: AtomicBool,
    /// The journal has yet to hear that it holds the bytes again.
    untold: AtomicBool,
    look: Mutex<Look>,
    /// Changes of its bytes that are known. Counted under the table's lock.
    writes: AtomicU64,
}

/// What it is made of, as somebody read it before a commit takes it.
#[derive(Debug, Default)]
struct Look {
    /// How often what was read ceased to count: a seal was opened, or a commit took the file.
    turn: u64,
    is_under_way: bool,
    /// Changes that were known when it was begun: all of them were read.
    since: u64,
    /// None in it: it could not be read.
    found: Option<Option<Arc<Survey>>>,
}

/// Whether an overlay file may be written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Seal {
    /// It may.
    #[default]
    Open,
    /// Not without saying so: somebody names its bytes.
    Sealed,
    /// Not at all: it is the container of this file, whose manifest has this head.
    Container(Sha256, Oid),
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Spill {
    /// A new one, empty.
    ///
    /// # Errors
    /// As the file system.
    pub fn create(dir: &Path, number: u64) -> io::Result<Self> {
        let path = dir.join(number.to_string());
        let writer = open_with_eviction(|| File::create(&path))?;
        let new = Self::new(path, number, Seal::Open);
        new.writer.adopt(writer);
        Ok(new)
    }

    /// One that is there.
    ///
    /// # Errors
    /// As the file system.
    pub fn open(dir: &Path, number: u64) -> io::Result<Self> {
        let path = dir.join(number.to_string());
        path.metadata()?;
        Ok(Self::new(path, number, Seal::Open))
    }

    /// The file of a container, to be read. It has no name in the overlay, but will have this one
    /// when somebody writes to it.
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

    /// From now on nobody writes to it unless he opens the seal. False if somebody has it in hand.
    /// Under the table's lock, as writes are.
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

    /// Whether a writer has to open the seal first.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::Acquire)
    }

    /// How it is sealed, which stays so as long as this is kept. Waits for who changes it; not under
    /// the table's lock.
    pub fn sealed(&self) -> MutexGuard<'_, Seal> {
        lock(&self.seal)
    }

    /// Opens the seal: it may be written to. What it was is out of the way.
    pub fn open_seal(&self, mut seal: MutexGuard<'_, Seal>) {
        if matches!(*seal, Seal::Container(..)) {
            self.set_derived();
        }
        self.void_look();
        *seal = Seal::Open;
        self.untold.store(true, Ordering::Release);
        self.sealed.store(false, Ordering::Release);
    }

    /// Its bytes changed, or may have. Under the table's lock.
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

    /// Which turn it is: another one when what was read of it before counts no more.
    #[must_use]
    pub fn turn(&self) -> u64 {
        lock(&self.look).turn
    }

    /// Somebody begins to read what it is made of, who says so with this number; none if another one
    /// does. Under the table's lock.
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

    /// What it is made of; none if it could not be read. Says whether that counts still.
    pub fn end_look(&self, turn: u64, found: Option<Survey>) -> bool {
        let mut look = lock(&self.look);
        let counts = look.turn == turn;
        if counts {
            look.is_under_way = false;
            look.found = Some(found.map(Arc::new));
        }
        counts
    }

    /// What was read of it counts no more.
    pub fn void_look(&self) {
        let mut look = lock(&self.look);
        *look = Look {
            turn: look.turn + 1,
            ..Look::default()
        };
    }

    /// Whether it was read, or could not be.
    #[must_use]
    pub fn was_looked_at(&self) -> bool {
        lock(&self.look).found.is_some()
    }

    /// The same, and no change is known since.
    #[must_use]
    pub fn is_known(&self) -> bool {
        let look = lock(&self.look);
        look.found.is_some() && look.since == self.writes.load(Ordering::Relaxed)
    }

    /// What it is made of, if that is known. For one that is sealed.
    #[must_use]
    pub fn survey(&self) -> Option<Arc<Survey>> {
        let known = self.is_known();
        lock(&self.look).found.clone().flatten().filter(|_| known)
    }

    /// What it was made of when it was read, and whether it changed since. That counts once. Under
    /// the table's lock.
    pub fn take_look(&self) -> Option<(Arc<Survey>, bool)> {
        let known = self.is_known();
        let found = lock(&self.look).found.take().flatten();
        self.void_look();
        found.map(|survey| (survey, !known))
    }

    /// The container that it is, and the head of its manifest, as far as that is known without
    /// waiting.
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

    /// It holds what is in chunks, or most of that.
    pub fn set_derived(&self) {
        self.derived.store(true, Ordering::Release);
    }

    /// See [`Self::set_derived`].
    #[must_use]
    pub fn is_derived(&self) -> bool {
        self.derived.load(Ordering::Acquire)
    }

    /// Whether the journal has to be told that this holds the bytes, even if it was before.
    #[must_use]
    pub fn is_untold(&self) -> bool {
        self.untold.load(Ordering::Acquire)
    }

    /// The journal was told.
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

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.reader.path()
    }

    /// To write to.
    ///
    /// # Errors
    /// As the file system.
    pub fn writer(&self) -> io::Result<Arc<File>> {
        if self.is_sealed() {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        self.writer.get()
    }

    /// Bytes in it.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.reader.metadata().map_or(0, |m| m.len())
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Its times now.
    ///
    /// # Errors
    /// As the file system.
    pub fn times(&self) -> io::Result<Times> {
        let m = self.reader.metadata()?;
        let ns = |s: i64, n: i64| s.saturating_mul(1_000_000_000).saturating_add(n);
        Ok(Times {
            mtime: ns(m.mtime(), m.mtime_nsec()),
            ctime: ns(m.ctime(), m.ctime_nsec()),
            len: m.len(),
        })
    }

    /// The times that were noted last.
    #[must_use]
    pub fn noted(&self) -> Option<Times> {
        self.detector.noted()
    }

    /// Whether programs may write to it by themselves, or might once.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.detector.is_on()
    }

    /// The times, if somebody wrote since they were noted.
    ///
    /// # Errors
    /// As the file system.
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

    /// Whether a program can write to it still, by a mapping that outlived its descriptor. For
    /// one whose descriptors are closed.
    ///
    /// # Errors
    /// As [`sys::has_writers`].
    pub fn has_writers(&self) -> io::Result<bool> {
        self.writer.close();
        let found = sys::has_writers(&*self.file()?)?;
        if !found {
            self.detector.clear_writers();
        }
        Ok(found)
    }
}
