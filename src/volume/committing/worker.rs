//! The volume's worker thread: commits local writes, admits remote heads and serves git requests.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_base::thresholds::Thresholds;
use cellfs_base::{clock, sys};
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::objects::{MemoryStore, ObjectStore};
use cellfs_storage::git::repack::{count_packs, has_many_rewrites, repack};

use super::commit::{self, CommitBatch, CommitBranch, CommitScope, WriteBase};
use super::compare::ComparisonUrgency;
use super::damaged_edits;
use super::flush_schedule::{self, FLUSH_AFTER};
use super::git_objects::force_finished_objects;
use super::holds::{self, HoldCause};
use super::mode::CommitMode;
use super::prehash::PrehashThread;
use super::repositories::MeetingSides;
use crate::error::VolumeError;
use crate::history::chain::{self, JournalCoverage, PreparedCommit};
use crate::history::view::View;
use crate::history::writer::CommitWriter;
use crate::inodes::blobs::{OVERLAY_KEPT, OVERLAYS_KEPT_MAX};
use crate::inodes::git_gate::COMMAND_POLL_INTERVAL;
use crate::inodes::inode::InodeNumber;
use crate::inodes::ordering::proposal::ProposingStorage;
use crate::large::hashing::PassLimits;
use crate::receiving::reconcile::ChangeOrigin;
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

/// Maximum number of commits per flush. Every dirty version of the same file needs a separate
/// commit.
const FLUSH_COMMITS_MAX: usize = 16;

/// State owned by the worker thread.
pub(crate) struct VolumeWorker<'a> {
    pub(crate) volume: &'a Arc<Volume>,
    /// A batch whose write failed.
    failed: Option<CommitBatch>,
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
    committed_overlays: VecDeque<(Instant, InodeNumber)>,
    /// Time spent committing without a break.
    busy: Duration,
    /// Time of the last poll of passthrough files.
    passthrough_polled_at: Instant,
    pub(crate) prehash: PrehashThread,
    /// When a fetch last caused a checkpoint commit, unless this node has committed since.
    pub(crate) last_checkpoint: Option<Instant>,
    /// The branch for the commits of the running job.
    pub(crate) mode: CommitMode,
}

/// Like [`run`]. After a panic, the volume refuses the writes that nothing would commit.
pub(crate) fn run_supervised(volume: &Arc<Volume>, inbox: &Receiver<WorkerRequest>) {
    if catch_unwind(AssertUnwindSafe(|| run(volume, inbox))).is_err() {
        volume.journal().poison("a bug has stopped the commits");
    }
}

/// Runs the worker until a stop request arrives or the channel closes.
fn run(volume: &Arc<Volume>, inbox: &Receiver<WorkerRequest>) {
    let mut w = VolumeWorker {
        volume,
        failed: None,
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
        if is_idle && !volume.git_gate.is_commit_waiting() || w.is_flush_due() {
            // An idle worker wakes every second, and has new entries only the first time.
            if w.is_flush_waiting() {
                w.sync_admitted();
            } else if w.flush_held_or_warn() && volume.journal().last() != trimmed_at_entry {
                w.trim_journal_after_flush(is_idle);
                trimmed_at_entry = if is_idle { volume.journal().last() } else { 0 };
            }
        }
        match work {
            Ok(WorkerRequest::Wake) | Err(RecvTimeoutError::Timeout) => {
                // Clear the flag before reading the table, so any later change sends a new wake-up.
                volume.woken.store(false, Ordering::Release);
                #[cfg(test)]
                if volume.paused.load(Ordering::Acquire) {
                    checked_at = Instant::now();
                    continue;
                }
                if volume.git_gate.delays_commit() {
                    // The flag keeps the command's writes from waking the worker each time.
                    volume.woken.store(true, Ordering::Release);
                    checked_at = Instant::now();
                    continue;
                }
                if let Err(e) = w.commit_prehashed() {
                    tracing::warn!(volume = %volume.name(), error = %e, "commit failed, will be tried again");
                    std::thread::sleep(RETRY_AFTER);
                }
                next = w.pause_after_commit(inbox, began.elapsed());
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
                let done = w.admit_and_announce(&all).and_then(|()| volume.removals());
                volume.limits().note_foreign_change();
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

pub(super) fn reply_to<T>(to: &SyncSender<T>, answer: T) {
    if to.try_send(answer).is_err() {
        tracing::debug!("dropping a reply: the caller stopped waiting");
    }
}

impl VolumeWorker<'_> {
    pub(super) fn has_failed_batch(&self) -> bool {
        self.failed.is_some()
    }

    /// Commits all changes, except for files that wait for a rename to a local name.
    pub(super) fn commit_open_files(&mut self) -> VolumeResult<()> {
        self.commit_scope(CommitScope::All)
    }

    /// Commits the changes that are due, except for large files that still need prehashing.
    pub(super) fn commit_prehashed(&mut self) -> VolumeResult<()> {
        self.commit_scope(CommitScope::Prehashed)
    }

    /// Commits and packs everything, and leaves no prehash thread behind.
    pub(crate) fn commit_for_exit(&mut self) -> VolumeResult<()> {
        self.prehash.cancel();
        let done = self.commit_all().and_then(|()| self.flush_held());
        // The commit may have started the thread again.
        self.prehash.cancel();
        self.save_holds();
        done
    }

    fn commit_scope(&mut self, what: CommitScope) -> VolumeResult<()> {
        let all = what == CommitScope::All;
        self.retry_deferred_recovery()?;
        if all {
            let unverified = self.volume.due_comparisons(ComparisonUrgency::Now);
            self.volume.compare_with_commits(&unverified, &|| true);
            self.passthrough_polled_at = Instant::now();
            self.volume.poll_passthrough_files();
        }
        self.release_old_overlays();
        self.volume.expire_previews(Instant::now());
        damaged_edits::hash_edits(self.volume, what, PassLimits::ON_WORKER);
        damaged_edits::update_warning(self.volume);
        let done = self.commit_branch(what, CommitBranch::Ordinary);
        self.release_databases()?;
        done?;
        self.commit_ordered(what)?;
        self.prehash.prehash_large_files(self.volume);
        Ok(())
    }

    /// Adds the changes in ordered directories to the proposal.
    pub(crate) fn commit_ordered(&mut self, what: CommitScope) -> VolumeResult<()> {
        if self.failed.is_none() && self.volume.lock().uncommitted_leases().is_empty() {
            return Ok(());
        }
        self.commit_branch(what, CommitBranch::Ordered)
    }

    fn commit_branch(&mut self, what: CommitScope, branch: CommitBranch) -> VolumeResult<()> {
        if let Some(mut b) = self.failed.take() {
            b.leave_out_deleted_files(&self.volume.lock());
            self.commit_batch(b)?;
        }
        for _ in 0..FLUSH_COMMITS_MAX {
            let mut table = self.volume.lock();
            force_finished_objects(self.volume, &mut table);
            let batch = commit::take_batch(self.volume, &mut table, what, branch);
            drop(table);
            if batch.is_empty() {
                break;
            }
            self.commit_batch(batch)?;
            // Several dirty versions of a file need several commits. An ordered file has only one.
            if what != CommitScope::All
                || branch == CommitBranch::Ordered
                || self.volume.lock().dirty.is_empty()
            {
                break;
            }
        }
        Ok(())
    }

    /// Lets transactions go on, and shows the remote versions of databases that are no longer in use.
    fn release_databases(&self) -> VolumeResult<()> {
        let mut table = self.volume.lock();
        let mut stale = Vec::new();
        if table.release_databases() {
            self.volume.reconcile_waiting(&mut table, &mut stale)?;
        }
        drop(table);
        self.volume.invalidate_mounts(None, stale);
        Ok(())
    }

    /// Releases the overlay files of files committed a while ago, and deletes unreferenced overlay
    /// files.
    fn release_old_overlays(&mut self) {
        let volume = self.volume;
        let queue = &mut self.committed_overlays;
        while let Some((since, ino)) = queue.front().copied()
            && (queue.len() > OVERLAYS_KEPT_MAX || since.elapsed() > OVERLAY_KEPT)
        {
            queue.pop_front();
            if !queue.iter().any(|(_, later)| *later == ino) {
                volume.release_overlay_if_clean(&mut volume.lock(), ino);
            }
        }
        if self.passthrough_polled_at.elapsed() >= OPEN_FILES_EVERY {
            self.passthrough_polled_at = Instant::now();
            self.volume.poll_passthrough_files();
        }
        self.volume.sweep_overlays();
    }

    /// Converts committed overlay files to containers at shutdown, for fast reads in the next
    /// process.
    fn convert_overlays_to_containers(&mut self) {
        self.volume.poll_passthrough_files();
        for (_, ino) in self.committed_overlays.drain(..) {
            self.volume
                .release_overlay_if_clean(&mut self.volume.lock(), ino);
        }
        self.volume.convert_all_candidates(CONTAIN_WITHIN);
    }

    fn commit_batch(&mut self, mut batch: CommitBatch) -> VolumeResult<()> {
        let _timer = OperationTimer::start(OperationLabel::Volume("commit"));
        let volume = self.volume;
        let table = self.volume.lock();
        let terms = (!batch.leases.is_empty()).then(|| table.next_terms(&batch.leases));
        let base = match (&terms, &table.ordered.proposal) {
            (Some(_), Some(hidden)) if hidden.record.terms.is_hidden => hidden.tip.clone(),
            (Some(_), _) => table.unheld_view().clone(),
            (None, _) => table.shared_view().clone(),
        };
        let held = table.shown_view();
        drop(table);
        holds::restore_parents(volume, &held, &mut batch.changes);
        let keep = |stage: &dyn ObjectStore, kind, threshold, data: &_, prehashed: Option<&_>| {
            volume.store_content(stage, kind, threshold, data, prehashed)
        };
        let pin = |blobs: &_| {
            volume
                .large_files()
                .flush_packed()
                .and_then(|()| volume.rebind_to_committed(blobs))
        };
        let mut context = volume.store.commit_context();
        let proposing = terms.as_ref().map(|terms| ProposingStorage {
            disk: context.disk,
            terms,
        });
        if let Some(proposing) = &proposing {
            context.disk = proposing;
        }

        let mut done = match volume
            .large_files()
            .with_packed(|| commit::write_batch(&context, &base, &batch, &keep, &pin))
        {
            Ok(done) => done,
            Err(e) => {
                self.failed = Some(batch);
                volume.set_commit_error(Some(e.to_string()));
                return Err(e);
            }
        };
        volume.set_commit_error(None);
        self.last_checkpoint = None;
        let now = Instant::now();
        self.prehash.committed_at = Some(now);
        let from_overlay = batch.written.iter().filter(|w| w.data.is_in_overlay());
        self.committed_overlays
            .extend(from_overlay.map(|w| (now, w.ino)));
        for w in &batch.written {
            if let WriteBase::Shown(s) = &w.base
                && s.kind == FileKind::Large
            {
                volume.large_files().note_superseded(w.ino, s.blob);
                volume.large.write_counts.note_commit(w.id, &w.data);
            }
        }

        let cause = HoldCause::Writes(batch.stamp, &done.changes);
        let pack = done.durable.pack.take();
        let (mut table, before) = if let Some(terms) = terms.clone() {
            let shown = self.hold_back(&done.durable.view, cause);
            let new = chain::DurableCommit {
                pack: pack.clone(),
                ..done.durable.clone()
            };
            let mut table = volume.lock();
            let before = table.extend_proposal(new, shown, terms, batch.leases.clone());
            (table, before)
        } else {
            let views = self.pair_views_for(&done.durable.view, cause);
            let mut table = volume.lock();
            table.last_committed = Some(done.durable.record.clone());
            let before = table.swap_views(views);
            (table, before)
        };
        let mut stale = Vec::new();
        commit::mark_committed(&mut table, &batch, &done);
        let new = &done.durable;
        let shown = table.view.clone();
        // Without a conflict or a hold, the table shows the new view already.
        let was_held = held.holds.unheld.is_some();
        let compare = batch.detached || done.contested || was_held || !table.stale.is_empty();
        if compare {
            volume.reconcile_views(
                &mut table,
                &before,
                &shown,
                ChangeOrigin::Mounts,
                &mut stale,
            )?;
        }
        drop(table);
        let has_held_group = !held.holds.groups.is_empty();
        let meeting = has_held_group.then(|| MeetingSides::LateWrites {
            base: held.view,
            sides: Box::new([shown, base]),
        });
        let correction = if compare && terms.is_none() {
            or_warn(volume.separate_after_commit(&batch, &new.view, meeting))
        } else {
            None
        };
        // A peer that got the commit alone would show what the correction undoes.
        if terms.is_none() && correction.is_none() {
            volume.listener.committed(volume.name(), &new.head, pack);
        }
        volume.invalidate_mounts(None, stale);
        self.note_holds();
        self.trim_journal(&volume.view());
        if let Some(mut correction) = correction {
            // The pack lacks the objects of the commit that was not announced.
            correction.pack = None;
            self.show_commit(correction)?;
        }
        self.repack_if_needed();
        Ok(())
    }

    /// Pauses in proportion to the last commit's duration, to leave CPU time to writers. The pause
    /// is longer under sustained writes. Any request ends the pause and is returned.
    fn pause_after_commit(
        &mut self,
        inbox: &Receiver<WorkerRequest>,
        took: Duration,
    ) -> Option<WorkerRequest> {
        let took = took.min(Duration::from_millis(100));
        let has_more_work = self.volume.woken.load(Ordering::Acquire);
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
                        self.volume.woken.store(false, Ordering::Release);
                        self.volume.wake();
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
        self.commit_prehashed()?;
        let _timer = OperationTimer::start(OperationLabel::Volume("merge"));
        let base = self.volume.view();
        if let Some(adopted) = self.volume.remover.admit_heads(self, ids)? {
            let view = self.volume.view();
            let fixed = self
                .volume
                .separate_after_merge(&adopted.base, &adopted.heads, &view);
            return or_warn(fixed).map_or(Ok(()), |fixed| self.show_commit(fixed));
        }

        let Some(view) = chain::admit_heads(&self.volume.store.commit_context(), &base, ids)?
        else {
            return Ok(());
        };
        self.admitted.get_or_insert_with(Instant::now);
        self.set_aside_if_replaced(&view);
        if let Some(fixed) = or_warn(self.volume.separate_after_merge(&base, &view.heads, &view)) {
            return self.show_commit(fixed);
        }

        let views = self.pair_views(&view);
        let mut table = self.volume.lock();
        let mut stale = Vec::new();
        let shown = views.shown.clone();
        table.counters.observe_heads(&view.heads);
        let before = table.swap_views(views);
        self.volume.reconcile_views(
            &mut table,
            &before,
            &shown,
            ChangeOrigin::Elsewhere,
            &mut stale,
        )?;
        drop(table);
        self.volume.invalidate_mounts(None, stale);
        self.note_holds();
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
        let journal = self.volume.journal();
        if let Err(e) = journal.sync(journal.last()) {
            tracing::warn!(volume = %self.volume.name(), error = %e, "cannot sync the journal; a power loss may drop admitted heads");
        }
    }

    /// How long to wait for work.
    fn idle_timeout(&self) -> Duration {
        if self.volume.git_gate.is_commit_waiting() {
            return COMMAND_POLL_INTERVAL;
        }
        let shown = self.projected.heads == self.volume.lock().shared_view().heads;
        if self.flush_failed_at.is_some() {
            return RETRY_AFTER;
        }
        let is_flushed = shown && self.volume.repo().held_backlog().is_none();
        if is_flushed || self.admitted.is_none() && self.is_flush_waiting() {
            let table = self.volume.lock();
            let is_idle = table.dirty.is_empty()
                && table.write_passthrough.is_empty()
                && self.failed.is_none();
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
        let last = self.volume.journal().last();
        let waits = |backlog| flush_schedule::waits_for_edits(&backlog, last, Instant::now());
        self.volume.repo().held_backlog().is_some_and(waits)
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
        let waiting = self.volume.repo().held_backlog();
        let is_overdue = |backlog| flush_schedule::is_overdue(&backlog, Instant::now());
        waiting.is_some_and(is_overdue) && !self.is_flush_waiting()
            || self.admitted.is_some_and(|t| t.elapsed() > FLUSH_AFTER)
    }

    /// Starts a background repack if there are too many packs, or too many versions without deltas.
    pub(super) fn repack_if_needed(&mut self) {
        self.uncounted += 1;
        let has_rewrites = has_many_rewrites(self.volume.repo());
        let packs_max = Thresholds::current().git_packs;
        if self.uncounted < packs_max / PACK_COUNTS_PER_REPACK && !has_rewrites
            || self.repacking.as_ref().is_some_and(|t| !t.is_finished())
        {
            return;
        }
        self.uncounted = 0;
        let is_many = |count| count > packs_max;
        if !has_rewrites && !count_packs(self.volume.repo().path()).is_ok_and(is_many) {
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
        let repo = self.volume.repo().clone();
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

    /// Makes a durable commit the view, and announces the commit.
    fn show_commit(&self, new: chain::DurableCommit) -> VolumeResult<()> {
        let volume = self.volume;
        let mut stale = Vec::new();
        let views = self.pair_views(&new.view);
        let mut table = volume.lock();
        let after = views.shown.clone();
        table.last_committed = Some(new.record);
        let before = table.swap_views(views);
        let shown = if before.state == after.state {
            Ok(())
        } else {
            volume.reconcile_views(
                &mut table,
                &before,
                &after,
                ChangeOrigin::Elsewhere,
                &mut stale,
            )
        };
        drop(table);
        volume
            .listener
            .committed(volume.name(), &new.head, new.pack);
        volume.invalidate_mounts(None, stale);
        self.note_holds();
        shown
    }
}

impl CommitWriter for VolumeWorker<'_> {
    fn commit_closed(&mut self) -> VolumeResult<()> {
        self.commit_scope(CommitScope::Closed)
    }

    fn commit_all(&mut self) -> VolumeResult<()> {
        self.volume.lock().waiting.end_all(clock::now_ms());
        self.commit_open_files()
    }

    fn may_commit(&self) -> bool {
        self.volume.require_commits().is_ok()
    }

    fn has_uncommitted_writes(&self) -> bool {
        self.volume.dirty() > 0
    }

    fn resolve_lfs_pointer(&self, stage: &MemoryStore, blob: &Oid) -> VolumeResult<Option<Oid>> {
        if self.volume.large_files().has_chunks() {
            self.volume.large_files().resolve_lfs_pointer(stage, blob)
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
        self.volume.require_commits()?;
        self.check_order(base, stage, &new)?;
        let limits = self.volume.limits();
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
        self.show_commit(chain::make_durable(&context, base, stage, new, coverage)?)
    }

    fn flush_held(&mut self) -> VolumeResult<()> {
        self.sync_admitted();
        self.volume.repo().flush_held()?;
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

/// A failed separation must not keep the node from showing the merge; the other node tries, too.
fn or_warn(separation: VolumeResult<Option<chain::DurableCommit>>) -> Option<chain::DurableCommit> {
    separation.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot correct a merge; the folder shows it as joined until another node does");
        None
    })
}
