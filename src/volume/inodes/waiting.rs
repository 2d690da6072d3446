//! Keeps a new file out of commits for a moment, because a rename may still make the file local.
//!
//! A waiting file is in the journal like any other, so `fsync` and recovery work as usual. The file
//! is neither committed nor hashed. Whoever asks for the file by a command or over HTTP ends the wait.
//!
//! A waiting file delays only the changes that [depend on it](crate::committing::plan::dependencies).
//! Threads: any, under the lock of the inode table.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_programs::saves::names::is_temporary_name;

use crate::inodes::inode::{InodeNumber, ROOT_INO};
use crate::inodes::inode_table::InodeTable;

/// Leaves the worker time to start the commit within one second.
const WAIT: Duration = Duration::from_millis(950);
/// A script can take a while between `mktemp`, its write and its `mv`.
const LONG_WAIT: Duration = Duration::from_secs(10);
/// A long wait ends at this age of the file, even if a program goes on writing.
pub(crate) const LONG_WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitPhase {
    /// The creator is still writing. An open file is not due before this deadline anyway.
    Writing(Instant),
    /// The file's first `fsync`, or its rename to a local name, is running.
    Paused,
    /// The file was closed or synced, and is committed at this deadline.
    Finished(Instant),
}

/// Why the commit of a new file waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitReason {
    /// The directory has a local file.
    BesideLocalFile,
    /// The name is a temporary form of a local name, like `.env.tmp`.
    ForLocalName,
    /// The file looks temporary, and a `.cellfsignore` may match its next name.
    LooksTemporary,
}

#[derive(Clone, Copy, Debug)]
struct FileWait {
    phase: WaitPhase,
    reason: WaitReason,
    /// The latest end of a long wait, which starts again at each close.
    long_until: Option<Instant>,
}

/// The new files whose commit waits. Pure: callers pass in the time.
#[derive(Debug, Default)]
pub(crate) struct WaitingFiles {
    files: HashMap<InodeNumber, FileWait>,
    /// When a user last asked for all writes to be committed, in milliseconds since 1970.
    pub(crate) last_flush_ms: u64,
}

impl WaitingFiles {
    /// Starts the wait of a file that was just created.
    pub(crate) fn begin(&mut self, ino: InodeNumber, reason: WaitReason, now: Instant) {
        let wait = FileWait {
            phase: WaitPhase::Writing(now + WAIT),
            reason,
            long_until: None,
        };
        self.files.insert(ino, wait);
    }

    /// Prolongs the wait that has just begun, for a file that almost certainly gets another name.
    pub(crate) fn prolong(&mut self, ino: InodeNumber, now: Instant) {
        if let Some(wait) = self.files.get_mut(&ino) {
            wait.long_until = Some(now + LONG_WAIT_MAX);
        }
        self.note_writer(ino);
    }

    /// Returns whether a file has a long wait, which no reader should sit out.
    pub(crate) fn is_long(&self, ino: InodeNumber) -> bool {
        let wait = self.files.get(&ino);
        wait.is_some_and(|wait| wait.long_until.is_some())
    }

    /// Holds a file with a long wait while a program writes to it.
    pub(crate) fn note_writer(&mut self, ino: InodeNumber) {
        if let Some(wait) = self.files.get_mut(&ino)
            && let Some(limit) = wait.long_until
            && wait.phase != WaitPhase::Paused
        {
            wait.phase = WaitPhase::Writing(limit);
        }
    }

    /// Ends the part of a wait that was owed to a temporary name.
    pub(crate) fn note_final_name(&mut self, ino: InodeNumber, now: Instant) {
        let Some(wait) = self.files.get_mut(&ino) else {
            return;
        };
        if wait.reason == WaitReason::LooksTemporary {
            self.end(ino);
        } else if wait.long_until.take().is_some() {
            self.resume(ino, now);
        }
    }

    /// Ends the wait of a file no later than that of the file which it replaces. The two share a commit,
    /// so a program that saves again and again would otherwise never get one.
    pub(crate) fn inherit_deadline(&mut self, ino: InodeNumber, replaced: InodeNumber) {
        let limit = self.files.get(&replaced).and_then(|wait| match wait.phase {
            WaitPhase::Writing(deadline) | WaitPhase::Finished(deadline) => {
                wait.long_until.or(Some(deadline))
            }
            WaitPhase::Paused => None,
        });
        if let (Some(limit), Some(wait)) = (limit, self.files.get_mut(&ino))
            && let WaitPhase::Writing(deadline) | WaitPhase::Finished(deadline) = wait.phase
        {
            wait.phase = WaitPhase::Finished(deadline.min(limit));
            wait.long_until = wait.long_until.map(|own| own.min(limit));
        }
    }

    /// Returns whether a file must stay out of a commit at `now`.
    pub(crate) fn holds(&self, ino: InodeNumber, now: Instant) -> bool {
        self.files.get(&ino).is_some_and(|wait| match wait.phase {
            WaitPhase::Writing(deadline) | WaitPhase::Finished(deadline) => now < deadline,
            WaitPhase::Paused => true,
        })
    }

    /// Returns whether a file has waited and is still in no commit.
    pub(crate) fn contains(&self, ino: InodeNumber) -> bool {
        self.files.contains_key(&ino)
    }

    /// Returns whether a waiting file is evidently the next version of a local file.
    pub(crate) fn is_for_local_name(&self, ino: InodeNumber) -> bool {
        self.files
            .get(&ino)
            .is_some_and(|file| file.reason == WaitReason::ForLocalName)
    }

    /// Counts the wait from the first close, so that a long write does not use the wait up.
    pub(crate) fn note_close(&mut self, ino: InodeNumber, now: Instant) {
        if self.pause_if_writing(ino) {
            self.resume(ino, now);
        }
    }

    /// Like [`Self::pause`], but only before the first close or `fsync`. Returns whether it paused.
    pub(crate) fn pause_if_writing(&mut self, ino: InodeNumber) -> bool {
        let phase = self.files.get(&ino).map(|wait| wait.phase);
        let is_writing = matches!(phase, Some(WaitPhase::Writing(_)));
        if is_writing {
            self.pause(ino);
        }
        is_writing
    }

    /// Holds a waiting file until [`Self::resume`].
    pub(crate) fn pause(&mut self, ino: InodeNumber) {
        if let Some(wait) = self.files.get_mut(&ino) {
            wait.phase = WaitPhase::Paused;
        }
    }

    /// Starts the final period of a paused wait.
    pub(crate) fn resume(&mut self, ino: InodeNumber, now: Instant) {
        if let Some(wait) = self.files.get_mut(&ino) {
            let long = wait.long_until.map(|limit| limit.min(now + LONG_WAIT));
            wait.phase = WaitPhase::Finished(long.unwrap_or(now).max(now + WAIT));
        }
    }

    /// Lets the next commit take a file.
    pub(crate) fn end(&mut self, ino: InodeNumber) {
        self.files.remove(&ino);
    }

    /// Lets the next commit take every file.
    pub(crate) fn end_all(&mut self, now_ms: u64) {
        self.files.clear();
        self.last_flush_ms = now_ms;
    }

    /// Ends the waits that are over at `now`, and those of files without uncommitted content.
    pub(crate) fn expire(&mut self, now: Instant, is_dirty: impl Fn(&InodeNumber) -> bool) {
        self.files.retain(|ino, wait| {
            is_dirty(ino) && !matches!(wait.phase, WaitPhase::Finished(deadline) if deadline <= now)
        });
    }

    /// Returns when the next finished file is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let deadlines = self.files.values().filter_map(|wait| match wait.phase {
            WaitPhase::Finished(deadline) => Some(deadline),
            WaitPhase::Writing(_) | WaitPhase::Paused => None,
        });
        deadlines.min()
    }
}

impl InodeTable {
    fn end_waits(&mut self, is_wanted: impl Fn(&[EntryName], &FileWait) -> bool) {
        let mut files = std::mem::take(&mut self.waiting.files);
        files.retain(|ino, wait| !is_wanted(&self.inodes.path_of(*ino), wait));
        self.waiting.files = files;
    }

    /// Returns whether a program is probably about to rename a waiting file.
    pub(crate) fn is_running_save(&self, ino: InodeNumber, now: Instant) -> bool {
        let inode = self
            .inodes
            .get(&ino)
            .filter(|_| self.waiting.holds(ino, now));
        inode.is_some_and(|inode| !inode.removed && is_temporary_name(inode.shown.name.as_bytes()))
    }

    /// Returns the waiting files at or below `path`.
    pub(crate) fn waiting_below(&self, path: &VolumePath) -> Vec<InodeNumber> {
        let top = path.names();
        let files = self.waiting.files.keys().copied();
        files
            .filter(|ino| self.inodes.path_of(*ino).starts_with(&top))
            .collect()
    }

    /// Ends the waits of the files that a client of `path` expects to find. A client of a directory
    /// sits out the waits of its temporary files.
    pub(crate) fn end_waits_for_client(&mut self, path: &VolumePath) {
        let top = path.names();
        self.end_waits(|names, _| match names.strip_prefix(top.as_slice()) {
            Some([.., name]) => !is_temporary_name(name.as_bytes()),
            Some([]) => true,
            None => false,
        });
    }

    /// Ends the waits that an `fsync` of a file or directory promises to other nodes.
    pub(crate) fn end_waits_for_fsync(&mut self, ino: InodeNumber) {
        let synced = self.inodes.path_of(ino);
        // An inode that has lost its name is not the root.
        if synced.is_empty() && ino != ROOT_INO {
            return;
        }
        self.end_waits(|names, wait| {
            let below = names.strip_prefix(synced.as_slice());
            wait.reason != WaitReason::ForLocalName && below.is_some_and(|below| below.len() <= 1)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_counts_from_the_first_close_and_never_restarts() {
        let mut waiting = WaitingFiles::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        waiting.begin(7, WaitReason::BesideLocalFile, at(0));
        assert!(waiting.holds(7, at(900)) && !waiting.holds(8, at(0)));
        assert!(!waiting.holds(7, at(1000)), "an open file is not delayed");
        waiting.expire(at(5000), |_| true);
        waiting.note_close(7, at(5000));
        waiting.note_close(7, at(5800));
        assert!(!waiting.pause_if_writing(7));
        assert!(waiting.holds(7, at(5900)) && !waiting.holds(7, at(6000)));
        assert_eq!(waiting.next_deadline(), Some(at(5950)));
        waiting.expire(at(6000), |_| true);
        assert_eq!(waiting.next_deadline(), None);
    }

    #[test]
    fn a_long_wait_follows_the_writers_and_ends_with_the_rename() {
        let mut waiting = WaitingFiles::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for ino in [7, 8] {
            waiting.begin(ino, WaitReason::LooksTemporary, at(0));
            waiting.prolong(ino, at(0));
            waiting.note_close(ino, at(0));
        }
        assert!(waiting.holds(7, at(9)) && !waiting.holds(7, at(10)));
        waiting.note_writer(7);
        assert!(waiting.holds(7, at(59)) && !waiting.holds(7, at(60)));
        waiting.note_close(7, at(55));
        assert!(waiting.holds(7, at(59)) && !waiting.holds(7, at(60)));
        waiting.note_final_name(8, at(1));
        assert!(!waiting.holds(8, at(1)));
    }

    #[test]
    fn saves_that_replace_each_other_do_not_prolong_the_wait() {
        let mut waiting = WaitingFiles::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        for ino in 1..4 {
            waiting.begin(ino, WaitReason::BesideLocalFile, at(300 * (ino - 1)));
            waiting.inherit_deadline(ino, ino - 1);
            waiting.note_close(ino, at(300 * (ino - 1)));
        }
        assert!(waiting.holds(3, at(900)) && !waiting.holds(3, at(1000)));
    }

    #[test]
    fn a_slow_fsync_does_not_use_up_the_wait() {
        let mut waiting = WaitingFiles::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        waiting.begin(7, WaitReason::BesideLocalFile, at(0));
        assert!(waiting.pause_if_writing(7));
        waiting.note_close(7, at(10));
        waiting.expire(at(3000), |_| true);
        assert!(waiting.holds(7, at(3000)));
        waiting.resume(7, at(3000));
        assert!(waiting.holds(7, at(3900)) && !waiting.holds(7, at(4000)));
    }
}
