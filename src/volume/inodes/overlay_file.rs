//! Overlay files: on-disk storage for inode content that is too large for memory.
//!
//! Invariants: the journal refers to an overlay file by number, and numbers are unique within a
//! run. Passthrough writes bypass the node, so `write_detector.rs` has to find them. A frozen
//! file is never written, because the file is, or is becoming, a hard link to a container. Threads:
//! any.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::Instant;

use super::chunk_spool::ChunkSpool;
use super::container_loan::ContainerLoan;
pub use super::write_detector::OverlayTimes;
use cellfs_base::descriptors::{PooledFile, open_with_eviction};
use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_base::sys;
use cellfs_storage::chunk::manifest::PositionedChunk;
use cellfs_storage::chunk::{ChunkedFile, Sha256};

use super::write_detector::WriteDetector;
use super::write_pause::WritePauses;
use super::write_record::WriteRecord;

/// A state that a file had, read ahead of its commit.
#[derive(Debug, Clone)]
pub(crate) enum CapturedState {
    /// The spool has those of the chunks that the commit has yet to store.
    Chunks(Arc<ChunkedFile>, Arc<ChunkSpool>),
    Bytes(Arc<Vec<u8>>),
}

/// Says that the attempts to read a whole state of a file have failed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedCapture {
    /// The time of the first of these attempts.
    pub(crate) since: Instant,
    pub(crate) retry_at: Instant,
}

/// The result of reading a file ahead of its commit.
pub(crate) struct PrehashedContent {
    pub(crate) state: CapturedState,
    /// The file has changed since.
    pub(crate) is_outdated: bool,
}

/// A file under `overlay/` with an inode's content. See the module documentation.
#[derive(Debug)]
pub struct OverlayFile {
    /// The file name under `overlay/`.
    pub number: u64,
    /// Open for reading only: see [`Self::has_writers`].
    reader: PooledFile,
    writer: PooledFile,
    pub(crate) detector: WriteDetector,
    pub(crate) record: WriteRecord,
    pub(crate) pauses: WritePauses,
    /// The end of the furthest range that `fallocate` reserved; 0 if there is none.
    reserved_end: AtomicU64,
    /// Lock-free copy of `freeze_state`, for callers that must not block. Updated under the mutex.
    frozen: AtomicBool,
    freeze_state: Mutex<FreezeState>,
    /// Set while the file is also a container; see [`super::container_loan`].
    loan: Mutex<Option<Arc<ContainerLoan>>>,
    /// The file started as a copy of chunked content, so the store has most of the chunks.
    derived: AtomicBool,
    /// The file was thawed, and the journal must reference the file again.
    needs_journal_entry: AtomicBool,
    prehash: Mutex<PrehashState>,
    failed_capture: Mutex<Option<FailedCapture>>,
    /// See [`Self::refused_room`]; 0 stands for `None`.
    refused_room: AtomicU64,
    /// Number of known writes. Incremented under the table lock.
    writes: AtomicU64,
    /// The chunks that commits have stored from an edited copy, and that nobody has asked for.
    new_chunks: AtomicU64,
}

/// Progress and result of hashing the file ahead of a commit.
#[derive(Debug, Default)]
struct PrehashState {
    /// Incremented when a thaw or a commit invalidates the result.
    generation: u64,
    is_running: bool,
    /// The write count when hashing started. The result includes the counted writes.
    writes_at_start: u64,
    /// `Some(None)` if hashing failed.
    result: Option<Option<CapturedState>>,
}

/// Whether an overlay file may be written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FreezeState {
    /// Writes are allowed.
    #[default]
    Writable,
    /// The content is being hashed or committed. A writer must thaw the file first.
    Frozen,
    /// The file is the container with the given SHA-256 and manifest head.
    Container(Sha256, Oid),
}

impl OverlayFile {
    /// Creates an empty overlay file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn create(dir: &Path, number: u64) -> io::Result<Self> {
        let path = dir.join(number.to_string());
        let writer = open_with_eviction(|| File::create(&path))?;
        let new = Self::new(path, number, FreezeState::Writable);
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
        Ok(Self::new(path, number, FreezeState::Writable))
    }

    /// Wraps a container for reading. The path under `overlay/` is created only when a writer thaws
    /// the file.
    #[must_use]
    pub fn container(dir: &Path, number: u64, file: File, sha256: Sha256, head: Oid) -> Self {
        let path = dir.join(number.to_string());
        let new = Self::new(path, number, FreezeState::Container(sha256, head));
        new.reader.pin(Arc::new(file));
        new
    }

    fn new(path: PathBuf, number: u64, state: FreezeState) -> Self {
        Self {
            number,
            reader: PooledFile::for_reading(path.clone()),
            writer: PooledFile::for_writing(path),
            detector: WriteDetector::default(),
            record: WriteRecord::default(),
            pauses: WritePauses::default(),
            reserved_end: AtomicU64::new(0),
            frozen: AtomicBool::new(state != FreezeState::Writable),
            freeze_state: Mutex::new(state),
            loan: Mutex::default(),
            derived: AtomicBool::new(false),
            needs_journal_entry: AtomicBool::new(false),
            prehash: Mutex::default(),
            failed_capture: Mutex::default(),
            refused_room: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            new_chunks: AtomicU64::new(0),
        }
    }

    /// Forbids writes until the next thaw. Returns false if the freeze lock is taken. The caller
    /// must hold the table lock, which excludes writes.
    pub fn try_freeze(&self) -> bool {
        let Some(mut s) = self.try_lock_freeze_state() else {
            return false;
        };
        if *s == FreezeState::Writable {
            if self.is_watched() {
                // An earlier read may lack a store, and the next read is final.
                self.invalidate_prehash();
                self.detector.begin_read();
                // The container's link changes the file's times.
                let _a_false_write_only_repeats_the_version =
                    self.file().and_then(|file| self.detector.rearm(&file));
            }
            self.writer.close();
            *s = FreezeState::Frozen;
            self.frozen.store(true, Ordering::Release);
        }
        true
    }

    /// Returns whether a writer must thaw the file first.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::Acquire)
    }

    /// Returns whether the file is frozen or has a loan. Only a thaw lets all of it change then.
    #[must_use]
    pub fn needs_thaw(&self) -> bool {
        self.is_frozen() || self.loan().is_some()
    }

    /// Returns whether the file is a container, or shares its bytes with a lent one.
    #[must_use]
    pub fn is_container(&self) -> bool {
        self.container_id().is_some() || self.loan().is_some()
    }

    /// Returns whether a range may be written.
    #[must_use]
    pub fn allows_write(&self, range: &Range<u64>) -> bool {
        !self.is_frozen() && self.loan().is_none_or(|loan| loan.allows(range))
    }

    pub(crate) fn loan(&self) -> Option<Arc<ContainerLoan>> {
        lock(&self.loan).clone()
    }

    pub(crate) fn set_loan(&self, loan: Option<Arc<ContainerLoan>>) {
        *lock(&self.loan) = loan;
    }

    /// Durably writes a chunk that the file had before its disk damaged it, unless a program has written there.
    pub(crate) fn repair(&self, place: &PositionedChunk, bytes: &[u8]) -> io::Result<()> {
        let file = open_with_eviction(|| File::options().write(true).open(self.path()))?;
        self.record
            .repair(place, || file.write_all_at(bytes, place.at))?;
        file.sync_data()
    }

    /// Locks the freeze state. May block, so the caller must not hold the table lock.
    pub fn lock_freeze_state(&self) -> MutexGuard<'_, FreezeState> {
        lock(&self.freeze_state)
    }

    fn try_lock_freeze_state(&self) -> Option<MutexGuard<'_, FreezeState>> {
        match self.freeze_state.try_lock() {
            Ok(s) => Some(s),
            Err(TryLockError::Poisoned(s)) => Some(s.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Makes the file writable. If the file was a container, the caller must have removed the
    /// container from the store.
    pub fn thaw(&self, mut state: MutexGuard<'_, FreezeState>) {
        if matches!(*state, FreezeState::Container(..)) {
            self.set_derived();
            self.set_refused_room(None);
        }
        self.invalidate_prehash();
        *state = FreezeState::Writable;
        self.needs_journal_entry.store(true, Ordering::Release);
        self.frozen.store(false, Ordering::Release);
    }

    /// Records a possible change of the content. The caller must hold the table lock.
    pub fn count_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of changes counted by [`Self::count_write`].
    pub(crate) fn write_count(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    pub(crate) fn count_new_chunk(&self) {
        self.new_chunks.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the calls of [`Self::count_new_chunk`] since the last call of this method.
    pub(crate) fn take_new_chunks(&self) -> u64 {
        self.new_chunks.swap(0, Ordering::Relaxed)
    }

    /// Records that `fallocate` reserved disk space up to `end`.
    pub fn note_reservation(&self, end: u64) {
        self.reserved_end.fetch_max(end, Ordering::Relaxed);
    }

    /// Returns the offset up to which `fallocate` has reserved disk space.
    pub(crate) fn reserved_end(&self) -> u64 {
        self.reserved_end.load(Ordering::Relaxed)
    }

    /// Returns whether `fallocate` has reserved disk space up to `end`.
    pub(crate) fn is_reserved_to(&self, end: u64) -> bool {
        end <= self.reserved_end()
    }

    /// Drops the reservation beyond `len`, as truncating the file does.
    pub fn limit_reservation(&self, len: u64) {
        self.reserved_end.fetch_min(len, Ordering::Relaxed);
    }

    /// Whether reserved space is still unwritten. Such a file stays in the overlay after its
    /// commit.
    pub(crate) fn has_reservation(&self) -> bool {
        let end = self.reserved_end.load(Ordering::Relaxed);
        let first_hole = |file| rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(0)).unwrap_or(0);
        end > 0 && self.file().map_or(0, first_hole) < end
    }

    /// Returns the prehash generation, which changes whenever a result is invalidated.
    #[must_use]
    pub fn prehash_generation(&self) -> u64 {
        lock(&self.prehash).generation
    }

    /// Starts a prehash and returns the generation, or `None` if a prehash is running. The caller
    /// must hold the table lock.
    pub fn begin_prehash(&self) -> Option<u64> {
        let mut prehash = lock(&self.prehash);
        if prehash.is_running {
            return None;
        }
        *prehash = PrehashState {
            generation: prehash.generation,
            is_running: true,
            writes_at_start: self.writes.load(Ordering::Relaxed),
            result: None,
        };
        Some(prehash.generation)
    }

    /// Like [`Self::begin_prehash`], but a running prehash loses its result.
    pub(crate) fn restart_prehash(&self) -> u64 {
        let mut prehash = lock(&self.prehash);
        *prehash = PrehashState {
            generation: prehash.generation + 1,
            is_running: true,
            writes_at_start: self.writes.load(Ordering::Relaxed),
            result: None,
        };
        prehash.generation
    }

    /// Stores a prehash result (`None` on failure). Returns false if `generation` is outdated.
    pub fn finish_prehash(&self, generation: u64, found: Option<ChunkedFile>) -> bool {
        let state =
            found.map(|chunked_file| CapturedState::Chunks(Arc::new(chunked_file), Arc::default()));
        self.finish_capture(generation, state)
    }

    /// Like [`Self::finish_prehash`], for any form of the content.
    pub(crate) fn finish_capture(&self, generation: u64, found: Option<CapturedState>) -> bool {
        let mut prehash = lock(&self.prehash);
        let is_current = prehash.generation == generation;
        if is_current {
            prehash.is_running = false;
            prehash.result = Some(found);
        }
        is_current
    }

    /// Invalidates any finished or running prehash.
    pub fn invalidate_prehash(&self) {
        let mut prehash = lock(&self.prehash);
        *prehash = PrehashState {
            generation: prehash.generation + 1,
            ..PrehashState::default()
        };
    }

    /// Returns whether a prehash has finished, successfully or not.
    #[must_use]
    pub fn is_prehash_finished(&self) -> bool {
        lock(&self.prehash).result.is_some()
    }

    /// Returns whether a prehash has finished with no known write since the start.
    #[must_use]
    pub fn is_prehash_current(&self) -> bool {
        let prehash = lock(&self.prehash);
        prehash.result.is_some() && prehash.writes_at_start == self.writes.load(Ordering::Relaxed)
    }

    /// Returns the prehash result of a frozen file, if current.
    #[must_use]
    pub fn prehash_result(&self) -> Option<Arc<ChunkedFile>> {
        let known = self.is_prehash_current();
        match lock(&self.prehash).result.clone()?? {
            CapturedState::Chunks(chunked_file, _) if known => Some(chunked_file),
            _ => None,
        }
    }

    /// Returns whether a prehash has finished with a result.
    pub(crate) fn has_captured_state(&self) -> bool {
        matches!(lock(&self.prehash).result, Some(Some(_)))
    }

    /// Says why the file waits, if it has changed too fast since its last commit.
    pub(crate) fn failed_capture(&self) -> Option<FailedCapture> {
        *lock(&self.failed_capture)
    }

    pub(crate) fn set_failed_capture(&self, failure: Option<FailedCapture>) {
        *lock(&self.failed_capture) = failure;
    }

    /// Returns the free bytes that the last pass needed for the file's new chunks, if the disk did not have them.
    pub(crate) fn refused_room(&self) -> Option<u64> {
        Some(self.refused_room.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    pub(crate) fn set_refused_room(&self, bytes: Option<u64>) {
        self.refused_room
            .store(bytes.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns whether a program may write the file by passthrough.
    pub(crate) fn has_unseen_writers(&self) -> bool {
        self.is_watched() && self.detector.has_writers()
    }

    /// Takes the prehash result, and whether the file has changed since. The caller must hold the
    /// table lock.
    pub(crate) fn take_prehash(&self) -> Option<PrehashedContent> {
        let known = self.is_prehash_current();
        let found = lock(&self.prehash).result.take().flatten();
        self.invalidate_prehash();
        found.map(|state| PrehashedContent {
            state,
            is_outdated: !known,
        })
    }

    /// Returns the SHA-256 and manifest head if the file is a container. Returns `None` rather than
    /// wait for the freeze lock.
    #[must_use]
    pub fn container_id(&self) -> Option<(Sha256, Oid)> {
        match *self.try_lock_freeze_state()? {
            FreezeState::Container(sha256, head) => Some((sha256, head)),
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
    pub fn needs_journal_entry(&self) -> bool {
        self.needs_journal_entry.load(Ordering::Acquire)
    }

    /// Records that the journal references the file.
    pub fn mark_journaled(&self) {
        self.needs_journal_entry.store(false, Ordering::Release);
    }

    /// Returns a descriptor for reading and syncing.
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

    /// Returns the descriptor for writing, opened on demand. No pass over the file may run while it is used.
    ///
    /// # Errors
    /// Fails if the file needs a thaw, or on an I/O error.
    pub fn writer(&self) -> io::Result<Arc<File>> {
        let all = 0..u64::MAX;
        let file = self.open_writer(&all)?;
        Ok(self.record.change(all, || file))
    }

    /// Runs `change`, which may change the bytes of a range. The caller must hold the table lock.
    pub(crate) fn change<T>(
        &self,
        range: Range<u64>,
        change: impl FnOnce(&File) -> io::Result<T>,
    ) -> io::Result<T> {
        let file = self.open_writer(&range)?;
        self.record.change(range, || change(&file))
    }

    /// Writes as much as possible, and returns how much. The caller must hold the table lock.
    ///
    /// # Errors
    /// Fails if nothing was written.
    pub fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<u32> {
        let range = at..at + bytes.len() as u64;
        let file = self.open_writer(&range)?;
        self.record.write(&range, || {
            let mut done = 0;
            while let Some(rest) = bytes.get(done..)
                && !rest.is_empty()
            {
                let to = at + done as u64;
                match rustix::io::retry_on_intr(|| rustix::io::pwrite(&file, rest, to)) {
                    Ok(n) => done += n,
                    Err(e) if done == 0 => return Err(e.into()),
                    Err(_) => break,
                }
            }
            u32::try_from(done).map_err(io::Error::other)
        })
    }

    fn open_writer(&self, range: &Range<u64>) -> io::Result<Arc<File>> {
        if !self.allows_write(range) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        self.writer.get()
    }

    /// Returns the size in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.reader.metadata().map_or(0, |m| m.len())
    }

    /// Returns the current timestamps and size.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn times(&self) -> io::Result<OverlayTimes> {
        let m = self.reader.metadata()?;
        let ns = |s: i64, n: i64| s.saturating_mul(1_000_000_000).saturating_add(n);
        Ok(OverlayTimes {
            mtime: ns(m.mtime(), m.mtime_nsec()),
            ctime: ns(m.ctime(), m.ctime_nsec()),
            len: m.len(),
        })
    }

    /// Returns the baseline for detecting writes.
    #[must_use]
    pub fn baseline(&self) -> Option<OverlayTimes> {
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
    pub fn changed(&self) -> io::Result<Option<OverlayTimes>> {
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
