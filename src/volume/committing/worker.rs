//! The volume's worker thread: commits local writes, admits remote heads and serves git requests.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_base::sys;
use cellfs_base::thresholds::Thresholds;
use cellfs_commits::chain;
use cellfs_commits::chain::{JournalCoverage, PreparedCommit};
use cellfs_commits::derive;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_programs::COMMAND_POLL_INTERVAL;
use cellfs_storage::git::objects::MemoryStore;
use cellfs_storage::git::repack::{count_packs, has_many_rewrites, repack};

use super::commit::CommitBatch;
use super::correction::{FailedCorrections, UncorrectedMerge};
use super::demand::DemandScope;
use super::flush_schedule::{self, FLUSH_AFTER};
use super::mode::CommitMode;
use super::overtaken::{find_groups_in_use, find_merged_in_use, note_overtaken};
use super::plan::CommitPurpose;
use super::prehash::PrehashThread;
use super::show::{NextView, ViewChange};
use crate::error::VolumeError;
use crate::inodes::blobs::{OVERLAY_KEPT, OVERLAYS_KEPT_MAX};
use crate::inodes::inode::InodeNumber;
use crate::{Volume, VolumeResult, WorkerRequest};

/// Polling interval for files that stay open.
const OPEN_FILES_EVERY: Duration = Duration::from_millis(250);
/// Replaces [`OPEN_FILES_EVERY`] while no file has changes. A write to an open file does not wake
/// the worker, and its commit is due after one second.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(1);
/// Idle time after which the worker packs journal-only objects, syncs admitted heads and writes
/// refs.
const FLUSH_WHEN_IDLE: Duration = Duration::from_millis(50);
/// Waiting files whose deadlines are closer than this share a commit.
const WAITING_FILES_EVERY: Duration = Duration::from_millis(25);
/// While objects of git wait, their writes do not wake the worker. It looks for other changes so often.
const LOOSE_OBJECTS_EVERY: Duration = Duration::from_millis(50);
/// Packs are counted this often during the commits and merges that can make a repack due.
const PACK_COUNTS_PER_REPACK: usize = 3;
/// After committing continuously for this long, the worker switches to fewer and larger commits.
const BUSY_AFTER: Duration = Duration::from_millis(50);
/// Maximum delay of a request while the worker pauses between commits.
const PAUSE_STEP: Duration = Duration::from_millis(2);
/// Time budget at shutdown for converting modified files to containers. 1 GiB takes half a second.
const CONTAIN_WITHIN: Duration = Duration::from_secs(5);
/// Pause after a failed commit.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of queued admit requests handled in a single merge.
const ADMIT_BATCH_MAX: usize = 64;

/// After so much work, the worker releases the freed memory once it has been idle for a second.
const RELEASE_MEMORY_AFTER: Duration = Duration::from_millis(200);

/// State owned by the worker thread.
pub(crate) struct VolumeWorker<'a> {
    pub(crate) volume: &'a Arc<Volume>,
    /// A batch whose write failed.
    pub(super) failed: Option<CommitBatch>,
    pub(super) failed_corrections: FailedCorrections,
    /// Time of the oldest admitted head that is not synced yet.
    admitted: Option<Instant>,
    /// Time of the last failure to pack the journal-only objects.
    flush_failed_at: Option<Instant>,
    /// The view that the git refs reflect.
    projected: View,
    /// The background repack thread, if started.
    repacking: Option<std::thread::JoinHandle<()>>,
    /// Commits and merges since packs were counted.
    uncounted: usize,
    /// Inodes committed from overlay files, with the commit time, oldest first.
    pub(super) committed_overlays: VecDeque<(Instant, InodeNumber)>,
    /// Time spent committing without a break.
    busy: Duration,
    /// Time of the last poll of passthrough files.
    pub(super) passthrough_polled_at: Instant,
    pub(crate) prehash: PrehashThread,
    /// When a fetch last caused a checkpoint commit, unless this node has committed since.
    pub(crate) last_checkpoint: Option<Instant>,
    /// Whether the last round has found only objects of git that wait for further ones.
    pub(super) awaits_loose_objects: bool,
    /// The branch for the commits of the running job.
    pub(crate) mode: CommitMode,
}

/// Like [`run`]. After a panic, the volume refuses the writes that nothing would commit.
pub(crate) fn run_supervised(
    volume: &Arc<Volume>,
    inbox: &Receiver<WorkerRequest>,
    last_admitted: Option<Oid>,
) {
    if catch_unwind(AssertUnwindSafe(|| run(volume, inbox, last_admitted))).is_err() {
        volume.journal.poison("a bug has stopped the commits");
    }
}

/// Runs the worker until a stop request arrives or the channel closes. `last_admitted` is the head
/// that the previous process has merged last.
fn run(volume: &Arc<Volume>, inbox: &Receiver<WorkerRequest>, last_admitted: Option<Oid>) {
    let mut w = VolumeWorker {
        volume,
        failed: None,
        failed_corrections: FailedCorrections::after_start(volume, last_admitted),
        admitted: None,
        flush_failed_at: None,
        projected: volume.view(),
        repacking: None,
        uncounted: 0,
        committed_overlays: VecDeque::new(),
        busy: Duration::ZERO,
        passthrough_polled_at: Instant::now(),
        prehash: PrehashThread::default(),
        last_checkpoint: None,
        awaits_loose_objects: false,
        mode: CommitMode::default(),
    };
    let mut next: Option<WorkerRequest> = None;
    let mut checked_at = Instant::now();
    let mut worked = Duration::ZERO;
    let mut trimmed_at_entry = 0;
    loop {
        volume.store.observe_arrivals();
        let waiting_since = Instant::now();
        let work = match next.take() {
            Some(work) => Ok(work),
            // A steady stream of requests never lets the timeout fire, but open files still need
            // commits, and old overlay files need releasing.
            None if checked_at.elapsed() >= IDLE_CHECK_EVERY => Ok(WorkerRequest::Wake),
            None => inbox.recv_timeout(w.idle_timeout().min(w.time_to_waiting_file())),
        };
        if work.is_err()
            && worked > RELEASE_MEMORY_AFTER
            && waiting_since.elapsed() >= IDLE_CHECK_EVERY
        {
            worked = Duration::ZERO;
            sys::release_free_memory();
        }
        let began = Instant::now();
        let is_idle = matches!(work, Err(RecvTimeoutError::Timeout));
        if is_idle && !volume.command_gate.is_commit_waiting() || w.is_flush_due() {
            // An idle worker wakes every second, and has new entries only the first time.
            if w.is_flush_waiting() {
                w.sync_admitted();
            } else if w.flush_held_or_warn() && volume.journal.last() != trimmed_at_entry {
                w.trim_journal_after_flush(is_idle);
                trimmed_at_entry = if is_idle { volume.journal.last() } else { 0 };
            }
        }
        match work {
            Ok(WorkerRequest::Wake) | Err(RecvTimeoutError::Timeout) => {
                // Clear the flag before reading the table, so any later change sends a new wake-up.
                volume.work.is_woken.store(false, Ordering::Release);
                #[cfg(test)]
                if volume.paused.load(Ordering::Acquire) {
                    checked_at = Instant::now();
                    continue;
                }
                let done = w.commit_due().and_then(|()| w.retry_reconciliation());
                if let Err(e) = done.and_then(|()| w.retry_corrections()) {
                    tracing::warn!(volume = %volume.name(), error = %e, "commit failed, will be tried again");
                    std::thread::sleep(RETRY_AFTER);
                }
                let excess = volume.lock().take_inodes_beyond_budget();
                volume.mounts.release_inodes(&excess);
                if volume.command_gate.is_commit_waiting() || w.awaits_loose_objects {
                    // The flag keeps the command's writes from waking the worker each time.
                    volume.work.is_woken.store(true, Ordering::Release);
                } else {
                    next = w.pause_after_commit(inbox, began.elapsed());
                }
                checked_at = Instant::now();
            }
            Ok(WorkerRequest::AdmitHeads(heads, reply)) => {
                // Drain consecutive admit requests, to derive the view only once.
                let mut all = heads;
                let mut replies = vec![reply];
                while replies.len() < ADMIT_BATCH_MAX {
                    match inbox.try_recv() {
                        Ok(WorkerRequest::AdmitHeads(more, r)) => {
                            all.extend(more);
                            replies.push(r);
                        }
                        Ok(other) => {
                            next = Some(other);
                            break;
                        }
                        Err(_) => break,
                    }
                }
                let done = w
                    .admit_and_announce(&all)
                    .and_then(|()| volume.remover.removals());
                volume.limits.note_foreign_change();
                volume.listener.admitted(volume.name());
                if let Err(e) = &done {
                    tracing::warn!(volume = %volume.name(), error = %e, "cannot admit heads");
                }
                for r in replies {
                    let answer = done.as_ref().map(drop);
                    reply_to(&r, answer.map_err(|e| VolumeError::Record(e.to_string())));
                }
            }
            Ok(WorkerRequest::Run(job)) => job(&mut w),
            Ok(WorkerRequest::Stop(reply)) => {
                let done = w.commit_for_exit();
                if done.is_ok() {
                    w.convert_overlays_to_containers();
                }
                reply_to(&reply, done);
                return;
            }
            Err(RecvTimeoutError::Disconnected) => return w.prehash.cancel(),
        }
        worked += began.elapsed();
    }
}

pub(crate) fn reply_to<T>(to: &SyncSender<T>, answer: T) {
    if to.try_send(answer).is_err() {
        tracing::debug!("dropping a reply: the caller stopped waiting");
    }
}

impl VolumeWorker<'_> {
    pub(super) fn has_failed_batch(&self) -> bool {
        self.failed.is_some()
    }

    /// Commits and packs everything, and leaves no prehash thread behind.
    pub(crate) fn commit_for_exit(&mut self) -> VolumeResult<()> {
        self.prehash.cancel();
        let done = self.commit(CommitPurpose::Exit, DemandScope::Everything);
        let done = done.and_then(|()| self.flush_held());
        // The commit may have started the thread again.
        self.prehash.cancel();
        self.save_holds();
        done
    }

    /// Releases the overlay files of files committed a while ago, and deletes unreferenced overlay
    /// files.
    pub(super) fn release_old_overlays(&mut self) {
        let volume = self.volume;
        let queue = &mut self.committed_overlays;
        while let Some((since, ino)) = queue.front().copied()
            && (queue.len() > OVERLAYS_KEPT_MAX || since.elapsed() > OVERLAY_KEPT)
        {
            queue.pop_front();
            if !queue.iter().any(|(_, later)| *later == ino) {
                volume.contents.release_if_clean(&mut volume.lock(), ino);
            }
        }
        if self.passthrough_polled_at.elapsed() >= OPEN_FILES_EVERY {
            self.passthrough_polled_at = Instant::now();
            self.volume.poll_passthrough_files();
        }
        self.volume.contents.sweep_overlays();
    }

    /// Converts committed overlay files to containers at shutdown, for fast reads in the next
    /// process.
    fn convert_overlays_to_containers(&mut self) {
        self.volume.poll_passthrough_files();
        for (_, ino) in self.committed_overlays.drain(..) {
            self.volume
                .contents
                .release_if_clean(&mut self.volume.lock(), ino);
        }
        self.volume.contents.convert_all_candidates(CONTAIN_WITHIN);
    }

    /// Pauses in proportion to the last commit's duration, to leave CPU time to writers. The pause
    /// is longer under sustained writes. Any request ends the pause and is returned.
    fn pause_after_commit(
        &mut self,
        inbox: &Receiver<WorkerRequest>,
        took: Duration,
    ) -> Option<WorkerRequest> {
        let took = took.min(Duration::from_millis(100));
        let has_more_work = self.volume.work.is_woken.load(Ordering::Acquire);
        self.busy = if has_more_work {
            self.busy + took
        } else {
            Duration::ZERO
        };
        let pause = if self.busy > BUSY_AFTER {
            took * 2
        } else {
            took / 2
        };
        // A shorter pause frees nothing and costs a wake-up.
        if !has_more_work && pause < Duration::from_micros(200) {
            return None;
        }

        let mut left = pause;
        let mut woken = false;
        while !left.is_zero() {
            let nap = left.min(PAUSE_STEP);
            std::thread::sleep(nap);
            left -= nap;
            while let Ok(work) = inbox.try_recv() {
                if !matches!(work, WorkerRequest::Wake) {
                    if woken {
                        self.volume.work.is_woken.store(false, Ordering::Release);
                        self.volume.work.wake();
                    }
                    return Some(work);
                }
                woken = true;
            }
        }
        woken.then_some(WorkerRequest::Wake)
    }

    /// Adds remote heads to the view in one merge.
    pub(super) fn merge_heads(&mut self, ids: &[Oid]) -> VolumeResult<()> {
        // Commit local changes on the old base before merging. Files still open or waiting for a
        // prehash remember the base versions.
        self.commit_due()?;
        let _timer = OperationTimer::start(OperationLabel::Volume("merge"));
        self.merge_committed(ids, true)
    }

    /// `may_commit_groups` allows one further commit first, for the writes to stores that the heads change too.
    fn merge_committed(&mut self, ids: &[Oid], may_commit_groups: bool) -> VolumeResult<()> {
        let volume = self.volume;
        let base = volume.view();
        if let Some(adopted) = volume.remover.admit_heads(self, ids)? {
            let view = volume.view();
            note_overtaken(volume, find_merged_in_use(volume, &adopted.base, &view)?);
            let merge = UncorrectedMerge::of_heads(adopted.base, adopted.heads, view);
            let correction = self.correct_merge(merge);
            return correction.map_or(Ok(()), |correction| self.show_commit(correction));
        }

        let context = volume.store.commit_context();
        let Some(view) = derive::extend_view(context.objects.clone(), context.cache, &base, ids)?
        else {
            return Ok(());
        };
        let stores = find_merged_in_use(volume, &base, &view)?;
        if may_commit_groups && self.commit_groups(&stores) {
            return self.merge_committed(ids, false);
        }
        chain::log_admission(&context, ids)?;
        note_overtaken(volume, stores);
        self.admitted.get_or_insert_with(Instant::now);
        self.set_aside_if_replaced(&view);
        let merge = UncorrectedMerge::of_heads(base, view.heads.clone(), view.clone());
        if let Some(correction) = self.correct_merge(merge) {
            return self.show_commit(correction);
        }

        let next = NextView::Shared(self.pair_views(&view));
        let mut table = self.volume.lock();
        table.counters.observe_heads(&view.heads);
        self.change_view(table, ViewChange::from_elsewhere(next))?;
        self.repack_if_needed();
        Ok(())
    }

    /// Syncs the journal entries of admitted heads, outside the replication latency path.
    ///
    /// Local commits do not depend on the sync: a commit follows the parent heads in the journal
    /// and syncs the earlier entries too. A head lost in a power failure is normally received
    /// again. The sync matters only if no peer has the head any more, so data shown locally is not
    /// lost along with the author.
    fn sync_admitted(&mut self) {
        if self.admitted.take().is_none() {
            return;
        }
        let journal = &self.volume.journal;
        if let Err(e) = journal.sync(journal.last()) {
            tracing::warn!(volume = %self.volume.name(), error = %e, "cannot sync the journal; a power loss may drop admitted heads");
        }
    }

    /// How long to wait for work.
    fn idle_timeout(&self) -> Duration {
        if self.volume.command_gate.is_commit_waiting() {
            return COMMAND_POLL_INTERVAL;
        }
        if self.awaits_loose_objects {
            return LOOSE_OBJECTS_EVERY;
        }
        let shown = self.projected.heads == self.volume.lock().shared_view().heads;
        if self.flush_failed_at.is_some() {
            return RETRY_AFTER;
        }
        let is_flushed = shown && self.volume.repo.held_backlog().is_none();
        if is_flushed || self.admitted.is_none() && self.is_flush_waiting() {
            let table = self.volume.lock();
            let writes = &table.uncommitted;
            let is_idle = !writes.may_have_content() && !writes.has_running_commit();
            return if is_idle {
                IDLE_CHECK_EVERY
            } else {
                OPEN_FILES_EVERY
            };
        }
        FLUSH_WHEN_IDLE
    }

    fn time_to_waiting_file(&self) -> Duration {
        let deadline = self.volume.lock().waiting.next_deadline();
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        left.map_or(Duration::MAX, |left| left.max(WAITING_FILES_EVERY))
    }

    /// Returns whether the journal keeps its objects until further edits of a wide directory have come.
    fn is_flush_waiting(&self) -> bool {
        let last = self.volume.journal.last();
        let waits = |backlog| flush_schedule::waits_for_edits(&backlog, last, Instant::now());
        self.volume.repo.held_backlog().is_some_and(waits)
    }

    /// Makes all commits and admitted heads durable, and flushes unless that would only cost writes.
    pub(super) fn flush_unless_waiting(&mut self) -> VolumeResult<()> {
        if self.is_flush_waiting() {
            self.sync_admitted();
            return Ok(());
        }
        self.flush_held()
    }

    fn is_flush_due(&self) -> bool {
        let waiting = self.volume.repo.held_backlog();
        let is_overdue = |backlog| flush_schedule::is_overdue(&backlog, Instant::now());
        waiting.is_some_and(is_overdue) && !self.is_flush_waiting()
            || self.admitted.is_some_and(|t| t.elapsed() > FLUSH_AFTER)
    }

    /// Starts a background repack if there are too many packs, or too many versions without deltas.
    pub(super) fn repack_if_needed(&mut self) {
        self.uncounted += 1;
        let has_rewrites = has_many_rewrites(&self.volume.repo);
        let packs_max = Thresholds::current().git_packs;
        if self.uncounted < packs_max / PACK_COUNTS_PER_REPACK && !has_rewrites
            || self.repacking.as_ref().is_some_and(|t| !t.is_finished())
        {
            return;
        }
        self.uncounted = 0;
        let is_many = |count| count > packs_max;
        if !has_rewrites && !count_packs(self.volume.repo.path()).is_ok_and(is_many) {
            return;
        }
        self.start_repack();
    }

    /// Starts a background repack, unless one is running.
    pub(crate) fn start_repack(&mut self) {
        if self
            .repacking
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
        {
            return;
        }
        let repo = self.volume.repo.clone();
        let work = move || {
            if let Err(e) = repack(&repo) {
                tracing::warn!(error = %e, "repack failed");
            }
        };
        let thread = std::thread::Builder::new().name("repack".to_owned());
        match thread.spawn(work) {
            Ok(t) => self.repacking = Some(t),
            Err(e) => tracing::warn!(error = %e, "cannot start the repack thread"),
        }
    }

    #[cfg(any(test, feature = "test-kit"))]
    pub(super) fn await_repack(&mut self) {
        if let Some(Err(e)) = self.repacking.take().map(std::thread::JoinHandle::join) {
            std::panic::resume_unwind(e);
        }
    }
}

impl CommitWriter for VolumeWorker<'_> {
    fn commit_closed(&mut self) -> VolumeResult<()> {
        self.commit(CommitPurpose::ClosedFiles, DemandScope::Everything)
    }

    fn commit_all(&mut self) -> VolumeResult<()> {
        self.commit(CommitPurpose::Barrier, DemandScope::Everything)
    }

    fn commit_removals(&mut self) -> VolumeResult<()> {
        self.commit(CommitPurpose::Call, DemandScope::Removals)
    }

    fn may_commit(&self) -> bool {
        self.volume.write_stops.require_commits().is_ok()
    }

    fn has_uncommitted_writes(&self) -> bool {
        self.volume.dirty() > 0
    }

    fn resolve_lfs_pointer(&self, stage: &MemoryStore, blob: &Oid) -> VolumeResult<Option<Oid>> {
        if self.volume.large.has_chunks() {
            self.volume.large.resolve_lfs_pointer(stage, blob)
        } else {
            Ok(None)
        }
    }

    fn next_commit(&self, base: &View) -> PreparedCommit {
        let (stamp, births) = self.take_stamp(base);
        PreparedCommit::checkpoint(base, stamp, births)
    }

    fn install(
        &mut self,
        base: &View,
        stage: &MemoryStore,
        new: PreparedCommit,
    ) -> VolumeResult<()> {
        debug_assert!(
            base.heads.iter().all(|head| head.stamp < new.stamp),
            "a commit is later than its parents"
        );
        self.volume.write_stops.require_commits()?;
        self.check_order(base, stage, &new)?;
        let limits = &self.volume.limits;
        let is_checked = self.mode != CommitMode::Unchecked;
        let _room = is_checked
            .then(|| limits.check_commit(base, stage, &new))
            .transpose()?;
        if self.is_proposing() {
            return self.propose(base, stage, new);
        }
        self.last_checkpoint = None;
        let coverage = JournalCoverage::of(self.volume.lock().last_committed.as_ref());
        let context = self.volume.store.commit_context();
        // A command or a client changes a store under its program just as another node does.
        let stores = find_groups_in_use(self.volume, base, stage, &new.state)?;
        let durable = chain::make_durable(&context, base, stage, new, coverage)?;
        self.show_commit(durable)?;
        note_overtaken(self.volume, stores);
        Ok(())
    }

    fn flush_held(&mut self) -> VolumeResult<()> {
        self.sync_admitted();
        match self.volume.repo.flush_held().map_err(VolumeError::from) {
            // A commit can fit into the journal's last block while its pack needs the reserve.
            Err(error) if error.is_full() && self.make_room_for_part() => {
                self.volume.repo.flush_held()?;
            }
            flushed => flushed?,
        }
        if self.volume.is_waiting_for_space() {
            return Ok(());
        }
        let view = self.volume.view();
        if view.heads != self.projected.heads {
            self.volume.ref_files.write_heads(&view, &self.projected);
            self.volume.ref_files.update(&view);
            self.projected = view;
        }
        Ok(())
    }

    fn flush_held_or_warn(&mut self) -> bool {
        if matches!(self.flush_failed_at, Some(time) if time.elapsed() < RETRY_AFTER) {
            return false;
        }
        let done = self.flush_held();
        if let Err(e) = &done {
            tracing::warn!(volume = %self.volume.name(), error = %e, "cannot write the journal's objects to a pack; will retry");
            self.volume.set_commit_error(Some(e.to_string()));
        } else if self.flush_failed_at.is_some() {
            self.volume.set_commit_error(None);
        }
        self.flush_failed_at = done.is_err().then(Instant::now);
        done.is_ok()
    }
}
