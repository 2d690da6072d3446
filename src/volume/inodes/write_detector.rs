//! Detects writes that programs make to an overlay file through FUSE passthrough.
//!
//! The node *arms* the file by setting its modification time to a constant in the past. Any write
//! replaces the constant with the current time, however coarse the file system's clock is. A store
//! into a mapping may leave the time alone, so the detector also says when the content has to be
//! compared with the last commit ([`crate::committing::compare`]).
//!
//! Invariant: the file is armed before a program can write, and before each read for a commit.
//! Threads: any. The state's lock is never held across a system call.

use std::fs::File;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant, UNIX_EPOCH};

use cellfs_base::sync::lock;
use serde::{Deserialize, Serialize};

const SECOND_NS: i64 = 1_000_000_000;
/// The modification time of an armed file: an even second in 2001, which any file system can store.
const ARMED_MTIME: i64 = 1_000_000_000 * SECOND_NS;
/// File systems that update the time at the first store into a mapped page after each `fsync`:
/// ext2 to ext4, XFS, Btrfs and F2FS. Others, such as tmpfs, are polled by content.
const TIMED_STORES: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010];
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The file metadata used to detect writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayTimes {
    /// Modification, nanoseconds since 1970.
    pub mtime: i64,
    /// Change, nanoseconds since 1970.
    pub ctime: i64,
    /// File size in bytes.
    pub len: u64,
}

impl OverlayTimes {
    const ARMED: Self = Self {
        mtime: ARMED_MTIME,
        ctime: 0,
        len: 0,
    };

    /// Whether the file system seems to store whole seconds only.
    pub(crate) fn is_coarse(self) -> bool {
        self.ctime % SECOND_NS == 0
    }

    /// Returns the best estimate of the last write's time for a file found after a crash.
    pub(crate) fn last_write(self) -> i64 {
        match self.mtime {
            ARMED_MTIME => self.ctime,
            mtime => mtime,
        }
    }

    /// Returns whether a file found after a crash was written after an earlier value of [`Self::last_write`].
    pub(crate) fn shows_write_after(self, last_write: i64) -> bool {
        self.mtime != ARMED_MTIME && self.mtime > last_write
    }

    /// Returns the modification time to show for a write that was detected at `now`.
    pub(crate) fn shown_mtime(self, now: i64) -> i64 {
        if self.mtime == ARMED_MTIME || self.is_coarse() {
            now
        } else {
            self.mtime
        }
    }
}

#[derive(Debug, Default)]
struct DetectorState {
    is_on: bool,
    /// The times that were reported last. `None` makes the next check report a write.
    noted: Option<OverlayTimes>,
    /// A program may hold a writable descriptor or mapping.
    has_writers: bool,
    /// A store may leave the file's times unchanged.
    misses_stores: bool,
    /// The content may differ from the last read although the times show no write.
    is_unverified: bool,
    next_poll: Option<Instant>,
    closed_at: Option<Instant>,
    /// Rises before each arming, which erases the evidence of earlier writes.
    armings: u64,
}

/// The write detection state of one overlay file.
#[derive(Debug, Default)]
pub(crate) struct WriteDetector(Mutex<DetectorState>);

impl WriteDetector {
    fn state(&self) -> MutexGuard<'_, DetectorState> {
        lock(&self.0)
    }

    /// Starts detection on a file whose content is known and that no program can write yet.
    pub(crate) fn start(&self, file: &File) -> io::Result<()> {
        self.arm(file)?;
        self.resume(file, Some(OverlayTimes::ARMED));
        let mut state = self.state();
        state.is_unverified = state.misses_stores;
        Ok(())
    }

    /// Continues the detection of the previous process, which reported `noted` last.
    pub(crate) fn resume(&self, file: &File, noted: Option<OverlayTimes>) {
        let kind = rustix::fs::fstatfs(file).map(|fs| i128::from(fs.f_type));
        let mut state = self.state();
        *state = DetectorState {
            is_on: true,
            noted,
            has_writers: true,
            misses_stores: !kind.is_ok_and(|kind| TIMED_STORES.map(i128::from).contains(&kind)),
            is_unverified: true,
            next_poll: Some(Instant::now() + POLL_INTERVAL_MIN),
            closed_at: None,
            armings: state.armings,
        };
    }

    pub(super) fn is_on(&self) -> bool {
        self.state().is_on
    }

    pub(crate) fn noted(&self) -> Option<OverlayTimes> {
        self.state().noted
    }

    pub(crate) fn has_writers(&self) -> bool {
        self.state().has_writers
    }

    /// Records that a program is about to get write access.
    pub(crate) fn add_writer(&self) {
        let mut state = self.state();
        state.has_writers = true;
        state.is_unverified |= state.misses_stores;
    }

    /// Records that a lease proved the absence of writers.
    pub(super) fn clear_writers(&self) {
        let mut state = self.state();
        if std::mem::take(&mut state.has_writers) {
            state.closed_at = Some(Instant::now());
        }
    }

    /// Whether `times` show a write that has not been reported. The change time is no evidence, because a new name of the
    /// overlay file sets it too.
    pub(super) fn shows_write(&self, times: OverlayTimes) -> bool {
        let differs = |noted: OverlayTimes| {
            times.mtime != ARMED_MTIME && (times.mtime != noted.mtime || times.len != noted.len)
        };
        self.state().noted.is_none_or(differs)
    }

    /// Records a reported write. The read for its commit covers later writes in the same tick.
    pub(crate) fn note_write(&self, times: OverlayTimes) {
        let mut state = self.state();
        state.noted = Some(times);
        state.is_unverified = true;
    }

    /// Makes the next check report a write.
    pub(crate) fn force_write(&self) {
        self.state().noted = None;
    }

    /// Arms the file again, so that the next write shows even within the same clock tick.
    pub(crate) fn rearm(&self, file: &File) -> io::Result<()> {
        self.arm(file)?;
        let mut state = self.state();
        state.noted = state.noted.and(Some(OverlayTimes::ARMED));
        Ok(())
    }

    /// The kernel takes the inode's lock for this call, so a `write` in progress completes first.
    fn arm(&self, file: &File) -> io::Result<()> {
        self.state().armings += 1;
        file.set_modified(UNIX_EPOCH + Duration::from_nanos(ARMED_MTIME.unsigned_abs()))
    }

    /// Returns how often the file has been armed.
    pub(crate) fn armings(&self) -> u64 {
        self.state().armings
    }

    /// Returns whether the file has had no write since the arming with this number. `times` must be read first.
    pub(crate) fn is_unwritten_since(&self, arming: u64, times: OverlayTimes) -> bool {
        times.mtime == ARMED_MTIME && self.armings() == arming
    }

    /// Returns whether a store into a mapping may leave the file's times unchanged.
    pub(crate) fn misses_stores(&self) -> bool {
        self.state().misses_stores
    }

    /// Records the start of a read of all content. The read is final only without writers.
    pub(crate) fn begin_read(&self) {
        let mut state = self.state();
        state.is_unverified = state.has_writers;
    }

    /// Ends a comparison, and schedules the next poll no sooner than `pause` from now.
    pub(crate) fn end_comparison(&self, is_complete: bool, pause: Duration) {
        let mut state = self.state();
        state.is_unverified |= !is_complete;
        state.next_poll = Some(Instant::now() + pause.max(POLL_INTERVAL_MIN));
    }

    pub(crate) fn is_unverified(&self) -> bool {
        self.state().is_unverified
    }

    /// Whether to compare now. Where times show stores, the only comparison comes `delay` after the
    /// last writer. Without a `delay`, no schedule applies.
    pub(crate) fn is_comparison_due(&self, delay: Option<Duration>) -> bool {
        let state = self.state();
        let is_past = |time: Option<Instant>| time.is_none_or(|time| time <= Instant::now());
        state.is_unverified
            && match (state.has_writers, state.misses_stores) {
                (true, true) => is_past(delay.and(state.next_poll)),
                (true, false) => false,
                (false, true) => true,
                (false, false) => is_past(state.closed_at.zip(delay).map(|(at, d)| at + d)),
            }
    }
}
