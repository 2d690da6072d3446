//! Keeps a program from replacing a file of which the program could read only a part.
//!
//! Some programs, such as exiftool, take a read error for the end of the file, and then save what they have. On a local
//! disk that needs a defect. Here a partly cached file and a missing connection suffice. Threads: any.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;
use cellfs_volume::error::{ContentUnavailable, VolumeError};
use cellfs_volume::fs::FsResult;

use super::FuseAdapter;
use super::requester::RequestingThread;

/// A save follows its read at once. A person who replaces the file on purpose takes longer.
const GUARD_TIME: Duration = Duration::from_secs(10);
const FAILURES_MAX: usize = 256;

#[derive(Debug)]
struct FailedRead {
    process: u32,
    /// The process's session, if the read lay behind the file's start. A pipeline then has a part that looks whole.
    session: Option<u32>,
    ino: u64,
    offset: u64,
    at: Instant,
    /// The program has tried to replace the file.
    was_refused: bool,
}

/// The reads that have failed lately.
#[derive(Debug, Default)]
pub(super) struct FailedReads {
    /// Spares all other requests the lock.
    has_any: AtomicBool,
    recent: Mutex<Vec<FailedRead>>,
}

/// What a program is about to do to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileEnding {
    /// The file is to be emptied, or to make way for a new version.
    Replacement,
    /// Counts only for a program that has a part of the file, and may have saved that under another name. It also counts
    /// after a refused replacement, when a program deletes the file in order to try again.
    Deletion,
}

impl FailedReads {
    fn with_recent<T>(&self, work: impl FnOnce(&mut Vec<FailedRead>) -> T) -> T {
        let mut recent = lock(&self.recent);
        recent.retain(|read| read.at.elapsed() < GUARD_TIME);
        let outcome = work(&mut recent);
        self.has_any.store(!recent.is_empty(), Ordering::Release);
        outcome
    }

    fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    pub(super) fn note_failure(&self, thread: RequestingThread, ino: u64, offset: u64) {
        let process = thread.process();
        let session = thread.session().filter(|_| offset > 0);
        self.with_recent(|recent| {
            recent.retain(|read| (read.process, read.ino, read.offset) != (process, ino, offset));
            recent.truncate(FAILURES_MAX - 1);
            let failure = FailedRead {
                process,
                session,
                ino,
                offset,
                at: Instant::now(),
                was_refused: false,
            };
            recent.insert(0, failure);
        });
    }

    /// Forgets the failures of a program that has got the bytes after all.
    pub(super) fn note_success(&self, thread: RequestingThread, ino: u64, offset: u64, len: u32) {
        if !self.has_any() {
            return;
        }
        let range = offset..offset.saturating_add(len.into());
        let is_covered = |read: &FailedRead| read.ino == ino && range.contains(&read.offset);
        if self.with_recent(|recent| recent.iter().any(is_covered)) {
            let process = thread.process();
            self.with_recent(|recent| {
                recent.retain(|read| read.process != process || !is_covered(read));
            });
        }
    }

    /// Fails if the thread's program must not end the file.
    pub(super) fn check(&self, thread: u32, ino: u64, ending: FileEnding) -> FsResult<()> {
        if !self.has_any() || !self.with_recent(|recent| recent.iter().any(|read| read.ino == ino))
        {
            return Ok(());
        }
        let thread = RequestingThread::killable(thread);
        let process = thread.process();
        let session = thread.session();
        self.with_recent(|recent| {
            let is_guarded = |read: &&mut FailedRead| {
                let is_own = read.process == process;
                let is_of_script = session.is_some() && read.session == session;
                read.ino == ino
                    && match ending {
                        FileEnding::Replacement => is_own || is_of_script,
                        FileEnding::Deletion => is_own && (read.offset > 0 || read.was_refused),
                    }
            };
            let Some(read) = recent.iter_mut().find(is_guarded) else {
                return Ok(());
            };
            read.was_refused = true;
            let why = "the program or its script has just failed to read the file, and so must not replace it; \
                       try again in 10 s";
            Err(VolumeError::from(ContentUnavailable(why.to_owned())))
        })
    }
}

impl FuseAdapter {
    /// Checks a rename, which can replace its target, or make its source the backup of a save.
    pub(super) fn check_rename(
        &self,
        thread: u32,
        dirs: [u64; 2],
        names: [&[u8]; 2],
    ) -> FsResult<()> {
        self.check_ending(thread, dirs[1], names[1], FileEnding::Replacement)?;
        if dirs[0] == dirs[1] && names[1].starts_with(names[0]) {
            self.check_ending(thread, dirs[0], names[0], FileEnding::Replacement)?;
        }
        Ok(())
    }

    /// Like [`FailedReads::check`], for the file with a name.
    pub(super) fn check_ending(
        &self,
        thread: u32,
        dir: u64,
        name: &[u8],
        ending: FileEnding,
    ) -> FsResult<()> {
        let reads = &self.shared.failed_reads;
        if !reads.has_any() {
            return Ok(());
        }
        // The request itself reports a name that cannot be looked up.
        let Ok(Some(file)) = self.fs.lookup(dir, name) else {
            return Ok(());
        };
        self.fs.forget(file.ino, 1);
        reads.check(thread, file.ino, ending)
    }
}
