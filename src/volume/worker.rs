//! The volume's worker thread: commits local writes, admits remote heads and serves git requests.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::blobs::{OVERLAY_KEPT, OVERLAYS_KEPT_MAX};
use super::chain;
use super::commit::{self, Batch, Over, Reach};
use super::inode::Ino;
use super::live::Stale;
use super::look::Looking;
use super::reconcile::ChangeOrigin;
use super::recover;
use super::view::View;
use super::{Volume, VolumeResult, Work};
use crate::base::id::{FileId, Oid};
use crate::base::stamp::Dot;
use crate::journal::Entry;
use crate::record::model::Kind;
use crate::store::objects::Objects;
use crate::store::repack::{PACKS_WANTED_MAX, packs, repack};

/// Polling interval for files that stay open.
const OPEN_FILES_EVERY: Duration = Duration::from_millis(250);
/// Replaces [`OPEN_FILES_EVERY`] while no file has changes. A write to an open file does not wake
/// the worker, and its commit is due after one second.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(1);
/// Idle time after which the worker packs journal-only objects, syncs admitted heads and writes
/// refs.
const SETTLE_WHEN_QUIET: Duration = Duration::from_millis(50);
/// Under load, the flush happens at the latest at this age or size of unflushed data.
const SETTLE_AFTER: Duration = Duration::from_secs(1);
const SETTLE_BYTES: usize = 4 << 20;
/// Packs are counted after this many commits and merges.
const COUNT_PACKS_EVERY: u32 = 64;
/// After committing continuously for this long, the worker switches to fewer and larger commits.
const BUSY_AFTER: Duration = Duration::from_millis(50);
/// Maximum delay of a request while the worker pauses between commits.
const NAP: Duration = Duration::from_millis(2);
/// Time budget at shutdown for converting modified files to containers. 1 GiB takes half a second.
const CONTAIN_WITHIN: Duration = Duration::from_secs(5);
/// Pause after a failed commit.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of queued admit requests handled in a single merge.
const HEADS_TOGETHER: usize = 64;

/// Maximum number of commits per flush. Every dirty version of the same file needs a separate
/// commit.
const TURNS_MAX: usize = 16;

/// State owned by the worker thread.
pub(super) struct Worker<'a> {
    pub(super) volume: &'a Arc<Volume>,
    /// A batch whose write failed.
    failed: Option<Batch>,
    /// Time of the oldest admitted head that is not synced yet.
    admitted: Option<Instant>,
    /// Time of the last failure to pack the journal-only objects.
    unsettled: Option<Instant>,
    /// The view that the git refs reflect.
    projected: View,
    /// The background repack thread, if started.
    repacking: Option<std::thread::JoinHandle<()>>,
    /// Commits and merges since packs were counted.
    uncounted: u32,
    /// Inodes committed from overlay files, with the commit time, oldest first.
    spilled: VecDeque<(Instant, Ino)>,
    /// Time spent committing without a break.
    busy: Duration,
    /// Time of the last poll of passthrough files.
    watched: Instant,
    pub(super) looking: Looking,
    /// Files from the last push, to check for git-lfs pointers.
    pub(super) pushed: Vec<(FileId, Dot, Oid)>,
    pub(super) pushes: super::push::PushState,
}

/// Runs the worker until a stop request arrives or the channel closes.
pub(super) fn run(volume: &Arc<Volume>, inbox: &Receiver<Work>) {
    let mut w = Worker {
        volume,
        failed: None,
        admitted: None,
        unsettled: None,
        projected: volume.view(),
        repacking: None,
        uncounted: 0,
        spilled: VecDeque::new(),
        busy: Duration::ZERO,
        watched: Instant::now(),
        looking: Looking::default(),
        pushed: Vec::new(),
        pushes: super::push::PushState::load(volume),
    };
    let mut next: Option<Work> = None;
    loop {
        let work = match next.take() {
            Some(work) => Ok(work),
            None => inbox.recv_timeout(w.patience()),
        };
        let began = Instant::now();
        if matches!(work, Err(RecvTimeoutError::Timeout)) || w.must_settle() {
            w.settle_or_warn();
        }
        match work {
            Ok(Work::Wake) | Err(RecvTimeoutError::Timeout) => {
                // Clear the flag before reading the table, so any later change sends a new wake-up.
                volume.woken.store(false, Ordering::Release);
                #[cfg(test)]
                if volume.still.load(Ordering::Acquire) {
                    continue;
                }
                if let Err(e) = w.commit_beside() {
                    tracing::warn!(volume = %volume.name(), error = %e, "commit failed, will be tried again");
                    std::thread::sleep(RETRY_AFTER);
                }
                next = w.rest(inbox, began.elapsed());
            }
            Ok(Work::Heads(heads, reply)) => {
                // Drain consecutive admit requests, to derive the view only once.
                let mut all = heads;
                let mut replies = vec![reply];
                while replies.len() < HEADS_TOGETHER {
                    match inbox.try_recv() {
                        Ok(Work::Heads(more, r)) => {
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
                let done = w.take_in(&all);
                if let Err(e) = &done {
                    tracing::warn!(volume = %volume.name(), error = %e, "cannot admit heads");
                }
                for r in replies {
                    let answer = match &done {
                        Ok(()) => Ok(()),
                        Err(e) => Err(super::error::VolumeError::Record(e.to_string())),
                    };
                    reply_to(&r, answer);
                }
            }
            Ok(Work::Cover(heads, reply)) => reply_to(&reply, w.cover(&heads)),
            Ok(Work::HandOut(reply)) => reply_to(&reply, w.hand_out()),
            Ok(Work::Push(updates, atomic, reply)) => {
                reply_to(&reply, w.push(&updates, atomic));
                if let Err(e) = w.promote() {
                    tracing::warn!(volume = %volume.name(), error = %e, "cannot convert pushed git-lfs pointers to large files");
                }
            }
            Ok(Work::Run(job)) => job(&mut w),
            Ok(Work::Flush(reply)) => {
                let done = w.commit(true).and_then(|()| w.settle());
                reply_to(&reply, done);
            }
            Ok(Work::Stop(reply)) => {
                w.looking.end();
                let done = w.commit(true).and_then(|()| w.settle());
                w.looking.end();
                if done.is_ok() {
                    w.contain_all();
                }
                reply_to(&reply, done);
                return;
            }
            Err(RecvTimeoutError::Disconnected) => return w.looking.end(),
        }
    }
}

fn reply_to<T>(to: &std::sync::mpsc::SyncSender<VolumeResult<T>>, answer: VolumeResult<T>) {
    if to.try_send(answer).is_err() {
        tracing::debug!("dropping a reply: the caller stopped waiting");
    }
}

impl Worker<'_> {
    /// Commits the changes that are due. With `all`, also commits open files.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub(super) fn commit(&mut self, all: bool) -> VolumeResult<()> {
        self.commit_what(if all { Reach::All } else { Reach::Closed })
    }

    /// Commits the changes that are due, except for large files that still need prehashing.
    fn commit_beside(&mut self) -> VolumeResult<()> {
        self.commit_what(Reach::Read)
    }

    fn commit_what(&mut self, what: Reach) -> VolumeResult<()> {
        let all = what == Reach::All;
        self.recover_what_waits()?;
        if all {
            let unverified = self.volume.due_comparisons(true);
            self.volume.compare_with_commits(&unverified, &|| true);
            self.watched = Instant::now();
            self.volume.watch_directs();
        }
        self.give_overlays_up();
        if let Some(b) = self.failed.take() {
            self.finish(b)?;
        }
        for _ in 0..TURNS_MAX {
            let batch = {
                let mut live = self.volume.lock();
                commit::take(self.volume, &mut live, what)
            };
            if batch.is_empty() {
                break;
            }
            self.finish(batch)?;
            // Several dirty versions of a file need several commits.
            if !all || self.volume.lock().dirty.is_empty() {
                break;
            }
        }
        self.looking.look_beside(self.volume);
        Ok(())
    }

    /// Releases the overlay files of files committed a while ago, and deletes unreferenced overlay
    /// files.
    fn give_overlays_up(&mut self) {
        while let Some((since, ino)) = self.spilled.front().copied()
            && (self.spilled.len() > OVERLAYS_KEPT_MAX || since.elapsed() > OVERLAY_KEPT)
        {
            self.spilled.pop_front();
            if !self.spilled.iter().any(|(_, later)| *later == ino) {
                self.volume.unspill_if_clean(&mut self.volume.lock(), ino);
            }
        }
        if self.watched.elapsed() >= OPEN_FILES_EVERY {
            self.watched = Instant::now();
            self.volume.watch_directs();
        }
        self.volume.sweep_overlays();
    }

    /// Converts committed overlay files to containers at shutdown, for fast reads in the next
    /// process.
    fn contain_all(&mut self) {
        self.volume.watch_directs();
        for (_, ino) in self.spilled.drain(..) {
            self.volume.unspill_if_clean(&mut self.volume.lock(), ino);
        }
        self.volume.contain_all(CONTAIN_WITHIN);
    }

    fn finish(&mut self, batch: Batch) -> VolumeResult<()> {
        let base = self.volume.view();
        let keep = |stage: &dyn Objects, what, data: &_, made_of: Option<&_>| {
            self.volume.keep(stage, what, data, made_of)
        };
        let pin = |blobs: &_| self.volume.pin(blobs);
        let mut done = match commit::write(&self.volume.desk(), &base, &batch, &keep, &pin) {
            Ok(done) => done,
            Err(e) => {
                self.failed = Some(batch);
                self.volume.set_trouble(Some(e.to_string()));
                return Err(e);
            }
        };
        self.volume.set_trouble(None);
        let now = Instant::now();
        let spilled = batch.written.iter().filter(|w| w.data.is_spilled());
        self.spilled.extend(spilled.map(|w| (now, w.ino)));
        for w in &batch.written {
            if let Over::Shown(s) = &w.over
                && s.kind == Kind::Large
            {
                self.volume.replaces(w.ino, s.blob);
            }
        }
        let mut stale = Vec::new();
        let compare;
        {
            let mut live = self.volume.lock();
            commit::settle(&mut live, &batch, &done);
            compare = batch.detached() || done.contested || !live.stale.is_empty();
            if compare {
                let views = (&base, &done.view);
                self.volume
                    .reconcile_views(&mut live, views, ChangeOrigin::Mounts, &mut stale)?;
            }
        }
        let pack = done.pack.take();
        self.volume
            .outlet
            .committed(self.volume.name(), &done.head, pack);
        if !stale.is_empty() {
            self.volume.tell(None, stale);
        }
        self.volume.trim_journal(&done.view);
        if compare
            && let Some(fixed) = or_warn(self.volume.separate_after_commit(&batch, &done.view))
        {
            self.show_separation(&done.view, fixed)?;
        }
        self.keep_packs_few();
        Ok(())
    }

    /// Pauses in proportion to the last commit's duration, to leave CPU time to writers. The pause
    /// is longer under sustained writes. Any request ends the pause and is returned.
    fn rest(&mut self, inbox: &Receiver<Work>, took: Duration) -> Option<Work> {
        let took = took.min(Duration::from_millis(100));
        let goes_on = self.volume.woken.load(Ordering::Acquire);
        self.busy = if goes_on {
            self.busy + took
        } else {
            Duration::ZERO
        };
        let pause = match self.busy > BUSY_AFTER {
            true => took * 2,
            false => took / 2,
        };
        // A shorter pause frees nothing and costs a wake-up.
        if !goes_on && pause < Duration::from_micros(200) {
            return None;
        }
        let mut left = pause;
        let mut woken = false;
        while !left.is_zero() {
            let nap = left.min(NAP);
            std::thread::sleep(nap);
            left -= nap;
            while let Ok(work) = inbox.try_recv() {
                if !matches!(work, Work::Wake) {
                    if woken {
                        self.volume.woken.store(false, Ordering::Release);
                        self.volume.wake();
                    }
                    return Some(work);
                }
                woken = true;
            }
        }
        woken.then_some(Work::Wake)
    }

    /// Admits remote heads and advances the view.
    fn take_in(&mut self, ids: &[Oid]) -> VolumeResult<()> {
        // Commit local changes on the old base before merging. Files still open or waiting for a
        // prehash remember the base versions.
        self.commit_beside()?;
        let base = self.volume.view();
        let Some(view) = chain::take_in(&self.volume.desk(), &base, ids)? else {
            return Ok(());
        };
        self.admitted.get_or_insert_with(Instant::now);
        if let Some(fixed) = or_warn(self.volume.separate_after_merge(&base, &view)) {
            return self.show_separation(&base, fixed);
        }
        let mut stale = Vec::new();
        {
            let mut live = self.volume.lock();
            live.numbers.saw(&view.heads);
            live.view = view.clone();
            self.reconcile_all(&mut live, &base, &view, &mut stale)?;
        }
        if !stale.is_empty() {
            self.volume.tell(None, stale);
        }
        self.keep_packs_few();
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
    fn patience(&self) -> Duration {
        let shown = self.projected.heads == self.volume.lock().view.heads;
        if self.unsettled.is_some() {
            return RETRY_AFTER;
        }
        if shown && self.volume.repo().waiting().is_none() {
            let live = self.volume.lock();
            let is_idle = live.dirty.is_empty() && live.directs.is_empty() && self.failed.is_none();
            return if is_idle {
                IDLE_CHECK_EVERY
            } else {
                OPEN_FILES_EVERY
            };
        }
        SETTLE_WHEN_QUIET
    }

    fn must_settle(&self) -> bool {
        let waiting = self.volume.repo().waiting();
        waiting.is_some_and(|w| w.since.elapsed() > SETTLE_AFTER || w.bytes > SETTLE_BYTES)
            || self.admitted.is_some_and(|t| t.elapsed() > SETTLE_AFTER)
    }

    /// Runs [`Self::flush_held`] and returns whether the flush succeeded. A failed flush is retried
    /// later.
    pub(super) fn settle_or_warn(&mut self) -> bool {
        if self.unsettled.is_some_and(|t| t.elapsed() < RETRY_AFTER) {
            return false;
        }
        let done = self.settle();
        if let Err(e) = &done {
            tracing::warn!(volume = %self.volume.name(), error = %e, "cannot write the journal's objects to a pack; will retry");
            self.volume.set_trouble(Some(e.to_string()));
        } else if self.unsettled.is_some() {
            self.volume.set_trouble(None);
        }
        self.unsettled = done.is_err().then(Instant::now);
        done.is_ok()
    }

    /// Syncs admitted heads, writes journal-only objects to a pack, and updates the git refs.
    pub(super) fn settle(&mut self) -> VolumeResult<()> {
        self.sync_admitted();
        self.volume.repo().settle()?;
        if self.volume.waits_for_room() {
            return Ok(());
        }
        let view = self.volume.view();
        if view.heads != self.projected.heads {
            self.volume.project(&view, &self.projected);
            self.volume.project_refs(&view);
            self.projected = view;
        }
        Ok(())
    }

    /// See [`Volume::cover`].
    fn cover(&mut self, heads: &[Oid]) -> VolumeResult<()> {
        self.commit(false)?;
        let view = self.volume.view();
        if view.heads.iter().any(|h| heads.contains(&h.id)) {
            self.seal(&view)?;
        }
        Ok(())
    }

    /// Starts a background repack if there are too many packs.
    fn keep_packs_few(&mut self) {
        self.uncounted += 1;
        if self.uncounted < COUNT_PACKS_EVERY
            || self.repacking.as_ref().is_some_and(|t| !t.is_finished())
        {
            return;
        }
        self.uncounted = 0;
        if !packs(self.volume.repo().path()).is_ok_and(|n| n > PACKS_WANTED_MAX) {
            return;
        }
        let repo = self.volume.repo().clone();
        let work = move || {
            if let Err(e) = repack(&repo) {
                tracing::warn!(error = %e, "repack failed");
            }
        };
        match std::thread::Builder::new()
            .name("repack".to_owned())
            .spawn(work)
        {
            Ok(t) => self.repacking = Some(t),
            Err(e) => tracing::warn!(error = %e, "cannot start the repack thread"),
        }
    }

    #[cfg(test)]
    pub(super) fn await_repack(&mut self) {
        if let Some(Err(e)) = self.repacking.take().map(std::thread::JoinHandle::join) {
            std::panic::resume_unwind(e);
        }
    }

    /// Updates the inode table from view `from` to view `to`, including names deferred earlier.
    pub(super) fn reconcile_all(
        &self,
        live: &mut super::live::Live,
        from: &View,
        to: &View,
        stale: &mut Vec<Stale>,
    ) -> VolumeResult<()> {
        self.volume
            .reconcile_views(live, (from, to), ChangeOrigin::Elsewhere, stale)
    }

    /// Moves the table from `base` to a commit that separates two documents, and announces it.
    fn show_separation(&self, base: &View, fixed: chain::Fixed) -> VolumeResult<()> {
        let mut stale = Vec::new();
        let mut live = self.volume.lock();
        live.last_committed = Some(fixed.record);
        live.view = fixed.view.clone();
        let shown = self.reconcile_all(&mut live, base, &fixed.view, &mut stale);
        drop(live);
        self.volume
            .outlet
            .committed(self.volume.name(), &fixed.head, fixed.pack);
        self.volume.tell(None, stale);
        shown
    }
}

/// A failed separation must not keep the node from showing the merge; the other node tries, too.
fn or_warn(separation: VolumeResult<Option<chain::Fixed>>) -> Option<chain::Fixed> {
    separation.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot separate a moved file from the file written at its old name");
        None
    })
}

impl Volume {
    /// Writes the heads as git refs. The refs only mirror the journal, which is authoritative.
    pub(super) fn project(&self, view: &View, before: &View) {
        for h in view.heads.iter() {
            let name = format!("refs/cellfs/heads/{}", h.stamp.branch);
            if let Err(e) = self.repo.set_ref(&name, Some(&h.id)) {
                tracing::warn!(error = %e, name, "cannot write a ref");
            }
        }
        for old in before.heads.iter() {
            if !view
                .heads
                .iter()
                .any(|h| h.stamp.branch == old.stamp.branch)
            {
                let name = format!("refs/cellfs/heads/{}", old.stamp.branch);
                if let Err(e) = self.repo.set_ref(&name, None) {
                    tracing::warn!(error = %e, name, "cannot delete a ref");
                }
            }
        }
    }

    pub(super) fn trim_journal(&self, view: &View) {
        // Read `last` first, so an entry appended between the two reads has a larger number.
        let last = self.journal.last();
        let waiting = self.repo.waiting().map_or(u64::MAX, |w| w.entry);
        let (needed, opening) = {
            let live = self.lock();
            // Keep the entries of uncommitted changes and unpacked objects. Also keep entries after
            // `last`, which may still land in the segment being closed.
            let needed = live.first_waiting().min(waiting).min(last + 1);
            let branch = live.numbers.branch;
            let mut opening = recover::opening(branch, view, live.last_committed.as_ref());
            let bound = Self::bound_now(&live);
            opening.extend((!bound.is_empty()).then_some(Entry::Op(bound)));
            (needed, opening)
        };
        if let Err(e) = self.journal.trim(needed, || opening) {
            tracing::warn!(error = %e, "cannot trim the journal");
        }
    }
}
