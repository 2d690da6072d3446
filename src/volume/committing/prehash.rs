//! Hashes large files in the background, ahead of the commit.
//!
//! Chunking reads the whole file, at 1 to 2 GiB per second. To avoid delaying small files, a
//! background commit takes only large files that are already hashed. A thread hashes one file at a
//! time:
//!
//! - A file that becomes a container in place is frozen and then hashed ([`crate::large::containers`]).
//! - A file that may still change has the chunks copied into the store while hashing, unless it only
//!   [grows](crate::large::in_place). Writes since the start of hashing belong to the next commit, and are journaled as such before the current
//!   commit ([`Volume::carry_over_writes`]).
//!
//! Between these tasks, the thread hashes new files while they are written ([`crate::inodes::write_record`]).
//! When idle, the thread converts unused overlay files to containers and removes duplicate chunks
//! from packs. An explicit commit of closed files hashes on the worker instead, and the caller
//! waits.
//!
//! Invariant: at most one prehash thread runs per volume, and the thread ends before the volume
//! stops.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cellfs_base::descriptors;
use cellfs_commits::journal::JournalPatch;
use cellfs_storage::chunk::ChunkedFile;

use super::compare::ComparisonUrgency;
use super::{capture, damaged_edits};
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{InodeTable, null_oid};
use crate::inodes::overlay_file::{CapturedState, OverlayFile};
use crate::inodes::uncommitted::DirtyState;
use crate::large::hashing::PassLimits;
use crate::large::in_place::grows_in_place;
use crate::{Volume, VolumeResult};

/// Minimum size of a file for prehashing.
pub(crate) const PREHASH_BYTES_MIN: u64 = if cfg!(test) { 30_000 } else { 32 << 20 };

/// How long the thread follows a writer before it looks for other tasks.
const FOLLOW_FOR: Duration = Duration::from_millis(200);
/// No writer is followed this long after a commit, so that further edits have the processors.
const QUIET_AFTER_COMMIT: Duration = Duration::from_millis(300);
/// The thread stops following after so many polls without new bytes.
const FOLLOW_POLLS: u32 = 8;
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(4);

/// Handle of the prehash thread, if started.
#[derive(Debug, Default)]
pub(crate) struct PrehashThread {
    thread: Option<JoinHandle<()>>,
    /// Tells the thread to stop early.
    cancelled: Arc<AtomicBool>,
    /// Set before the thread wakes the worker, which may run before the thread has ended.
    is_done: Arc<AtomicBool>,
    /// The time of the worker's last commit.
    pub(super) committed_at: Option<Instant>,
}

impl PrehashThread {
    fn is_running(&self) -> bool {
        !self.is_done.load(Ordering::Acquire)
            && self.thread.as_ref().is_some_and(|t| !t.is_finished())
    }

    /// Waits for the thread to finish.
    #[cfg(any(test, feature = "test-kit"))]
    pub(crate) fn wait(&mut self) {
        if let Some(Err(e)) = self.thread.take().map(JoinHandle::join) {
            std::panic::resume_unwind(e);
        }
    }

    /// Cancels the current task and joins the thread.
    pub(super) fn cancel(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
        if let Some(Err(_)) = self.thread.take().map(JoinHandle::join) {
            tracing::error!("the prehash thread panicked");
        }
        self.cancelled.store(false, Ordering::Relaxed);
    }
}

/// A task for the prehash thread.
#[derive(Debug)]
enum PrehashTask {
    /// Hash an inode's overlay file for a commit, at the given generation.
    Commit(Arc<OverlayFile>, u64),
    /// Passed-through files to compare with their commits.
    Compare(Vec<InodeNumber>),
    /// Hash what a program has written so far. The flag is set if the file may yet become local.
    Follow(FollowTask),
    /// Convert an idle overlay file to a container.
    Container(InodeNumber),
    /// Remove chunks from packs that containers also hold.
    Packs,
}

impl PrehashThread {
    /// Starts the next background task, unless a task is running. The thread wakes the worker when
    /// done.
    pub(super) fn prehash_large_files(&mut self, volume: &Arc<Volume>) {
        if self.is_running() {
            return;
        }
        let may_follow = self
            .committed_at
            .is_none_or(|committed_at| committed_at.elapsed() >= QUIET_AFTER_COMMIT);
        let Some(next) = volume.next_prehash_task(may_follow) else {
            return;
        };
        // Joins the previous thread, which has no work left.
        self.cancel();
        self.is_done = Arc::default();
        let volume = volume.clone();
        let cancelled = self.cancelled.clone();
        let is_done = self.is_done.clone();
        let of = match &next {
            PrehashTask::Commit(s, generation) => Some((s.clone(), *generation)),
            _ => None,
        };
        let spawned = std::thread::Builder::new()
            .name("vol-prehash".to_owned())
            .spawn(move || {
                let should_continue = || !cancelled.load(Ordering::Relaxed);
                match next {
                    PrehashTask::Commit(s, generation) => {
                        volume.prehash_file(&s, generation, &should_continue);
                    }
                    PrehashTask::Compare(inos) => {
                        volume.contents.compare(&inos, &should_continue);
                    }
                    PrehashTask::Follow(task) => follow_writer(&volume, task, &should_continue),
                    PrehashTask::Container(ino) => {
                        volume.contents.convert_or_warn(ino, &should_continue);
                    }
                    PrehashTask::Packs => volume.large.reclaim_or_warn(),
                }
                is_done.store(true, Ordering::Release);
                volume.work.wake();
            });
        match spawned {
            Ok(t) => self.thread = Some(t),
            // The commit hashes the file instead.
            Err(e) => {
                tracing::warn!(error = %e, "cannot start the prehash thread");
                if let Some((s, generation)) = of {
                    s.finish_prehash(generation, None);
                }
            }
        }
    }
}

/// A file to hash behind its writer.
#[derive(Debug)]
struct FollowTask {
    overlay: Arc<OverlayFile>,
    /// The file may never be committed, so peers must not get its chunks.
    may_stay_local: bool,
}

/// A file that must be hashed before its commit.
pub(super) struct PrehashNeed<'a> {
    overlay: &'a Arc<OverlayFile>,
    /// The file becomes a container in place.
    in_place: bool,
}

fn follow_writer(volume: &Volume, task: FollowTask, should_continue: &dyn Fn() -> bool) {
    let FollowTask {
        overlay: s,
        may_stay_local,
    } = task;
    let began = Instant::now();
    let mut idle_polls = 0;
    while idle_polls < FOLLOW_POLLS && began.elapsed() < FOLLOW_FOR && should_continue() {
        let Some(end) = s.record.next_step_end() else {
            idle_polls += 1;
            std::thread::sleep(FOLLOW_POLL_INTERVAL);
            continue;
        };
        idle_polls = 0;
        if !may_stay_local
            && let Ok(file) = s.file()
            && let Some(hashed) = s.record.subscribe()
        {
            volume
                .listener
                .began_large_file(volume.name(), file, hashed);
        }
        // Starts no writeback, because each sync of the journal would then wait behind these bytes.
        let limits = PassLimits::in_background(should_continue);
        if let Err(error) = volume.large.hash_beginning(&s, end, limits) {
            tracing::debug!(%error, "cannot hash a file while it is written");
            return s.record.stop_following();
        }
    }
}

impl Volume {
    /// If the inode needs prehashing, returns the overlay file and whether the file becomes a
    /// container in place.
    pub(super) fn needs_prehash<'a>(&self, i: &'a VolumeInode) -> Option<PrehashNeed<'a>> {
        let s = i.data.overlay()?;
        let is_large =
            || i.data.len() >= PREHASH_BYTES_MIN && self.large.is_large(i.kind, None, &i.data);
        let is_damaged = s.record.damaged_at().is_some();
        if !(is_large() || is_damaged) || s.container_id().is_some() {
            return None;
        }
        let in_place = i.writers == 0 && self.large.qualifies_as_container(i.kind, &i.data);
        let is_hashed = if in_place {
            s.is_prehash_current()
        } else {
            s.is_prehash_finished()
        };
        (!is_hashed || is_damaged).then_some(PrehashNeed {
            overlay: s,
            in_place,
        })
    }

    /// Picks the most urgent task.
    fn next_prehash_task(&self, may_follow: bool) -> Option<PrehashTask> {
        if let Some(task) = self.begin_next_prehash() {
            return Some(task);
        }
        let due = self.contents.due_comparisons(ComparisonUrgency::Background);
        if !due.is_empty() {
            return Some(PrehashTask::Compare(due));
        }
        if may_follow && let Some(written) = self.find_file_to_follow() {
            return Some(PrehashTask::Follow(written));
        }

        let container = self
            .large
            .next_container_candidate()
            .map(PrehashTask::Container);
        container.or_else(|| {
            self.large
                .take_duplicates_flag()
                .then_some(PrehashTask::Packs)
        })
    }

    /// Returns a file that is being written in order, and would become a container if it were closed.
    fn find_file_to_follow(&self) -> Option<FollowTask> {
        let table = self.lock();
        let mut written = table.dirty_inodes();
        written.find_map(|i| {
            let s = i
                .data
                .overlay()
                .filter(|s| i.writers > 0 && s.record.next_step_end().is_some())?;
            let is_followed = s.len() >= PREHASH_BYTES_MIN
                && (self.large.qualifies_as_container(i.kind, &i.data)
                    || s.loan().is_some() && grows_in_place(s));
            is_followed.then(|| FollowTask {
                overlay: s.clone(),
                may_stay_local: i.removed || table.waiting.contains(i.ino),
            })
        })
    }

    fn begin_next_prehash(&self) -> Option<PrehashTask> {
        let mut table = self.lock();
        let now = Instant::now();
        let due: Vec<InodeNumber> = {
            let waits = table.dirty_inodes();
            let due = waits
                .filter(|i| table.uncommitted.is_due(i, now) && self.needs_prehash(i).is_some());
            let due =
                due.filter(|i| !damaged_edits::awaits_retry(i) && !capture::is_resting(i, now));
            // The commit reads all of such a file, and only it can pause the transactions.
            let due = due.filter(|i| {
                !i.is_write_passthrough() || table.database_files_with(i.ino).is_empty()
            });
            // Hashing would put the chunks of a waiting file into the store.
            let due = due.filter(|i| !table.waiting.holds(i.ino, now));
            due.map(|i| i.ino).collect()
        };
        due.into_iter().find_map(|ino| {
            // Account for earlier passthrough writes now, since the hash will include the writes.
            table.detect_writes(ino);
            let PrehashNeed {
                overlay: s,
                in_place,
            } = self.needs_prehash(table.inodes.get(&ino)?)?;
            if in_place && !s.try_freeze() {
                return None;
            }
            Some(PrehashTask::Commit(s.clone(), s.begin_prehash()?))
        })
    }

    /// The commit skips a file whose chunks are all stored, so those are compared here.
    fn hash_and_mend(&self, s: &OverlayFile, limits: PassLimits<'_>) -> VolumeResult<ChunkedFile> {
        let chunked_file = self.large.hash_overlay(s, limits)?;
        // The stored chunks of a borrowed file are its own bytes.
        if s.loan().is_none() {
            self.chunks()?.mend_from(&*s.file()?, &chunked_file)?;
        }
        Ok(chunked_file)
    }

    fn prehash_file(
        &self,
        s: &Arc<OverlayFile>,
        generation: u64,
        should_continue: &dyn Fn() -> bool,
    ) {
        let began = Instant::now();
        match self.hash_for_commit(s, PassLimits::in_background(should_continue)) {
            Ok(Some(whole)) => _ = s.finish_capture(generation, Some(whole)),
            Ok(None) if s.prehash_generation() == generation => capture::note_failure(s, began),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot prehash a large file");
                s.finish_prehash(generation, None);
            }
        }
    }

    /// Hashes a large file ahead of its commit, and syncs it. Returns `None` if the file changes too fast.
    pub(super) fn hash_for_commit(
        &self,
        s: &OverlayFile,
        limits: PassLimits<'_>,
    ) -> VolumeResult<Option<CapturedState>> {
        let in_place = |hashed| Some(CapturedState::Chunks(Arc::new(hashed), Arc::default()));
        let sync = || {
            if let Err(e) = self.contents.sync_overlay(s) {
                tracing::error!(error = %e, "cannot sync a large file");
            }
        };
        let found = std::thread::scope(|scope| {
            // Overlap the fsync with hashing.
            scope.spawn(sync);
            if s.is_frozen() {
                return self.hash_and_mend(s, limits).map(in_place);
            }
            if grows_in_place(s) {
                s.record.note_partial_version();
                let hashed = self.large.hash_overlay(s, limits);
                // A program may have begun to overwrite the file during the pass.
                if grows_in_place(s) {
                    return hashed.map(in_place);
                }
            }
            let Some(found) = self.large.spool_chunks(s, limits)? else {
                return Ok(None);
            };
            // The commit must not hold other files up with a long copy, and each spool needs a descriptor.
            if found.spool.count_bytes() >= PREHASH_BYTES_MIN || !descriptors::may_pin() {
                found.spool.move_into(&*self.chunks()?)?;
            }
            Ok(Some(found.into()))
        });
        // Sync data written in the meantime, so the fsync during the commit is quick.
        if matches!(found, Ok(Some(_))) && (limits.should_continue)() {
            sync();
        }
        found
    }

    /// Keeps an inode dirty when a commit takes the prehashed content and newer writes exist.
    /// Returns false if journaling fails; the file must then be hashed again.
    pub(super) fn carry_over_writes(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        wrote: DirtyState,
    ) -> bool {
        let mut again = || -> VolumeResult<()> {
            let i = table.inode(ino)?;
            let id = i.id();
            // A passthrough file is already bound in the journal.
            if let (InodeContent::Overlay(s), false) = (&i.data, i.is_write_passthrough()) {
                let s = s.clone();
                let open = i.open_patch(null_oid());
                let file = s.number;
                self.log(table, vec![open, JournalPatch::Overlay { id, file }])?;
                s.mark_journaled();
            }
            table.uncommitted.carry_over(ino, id, wrote, Instant::now());
            Ok(())
        };
        let done = again();
        done.map_err(|e| tracing::warn!(error = %e, "cannot journal later writes; hashing the large file again"))
            .is_ok()
    }
}
