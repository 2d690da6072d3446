//! One round of commits for a demand: plans, takes the batch, writes it and shows it.
//!
//! Invariant: a batch that has failed is written again before any other. Threads: the volume's.

use std::collections::HashSet;
use std::time::Instant;

use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_commits::journal::ProposalTerms;
use cellfs_commits::view::View;
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::objects::ObjectStore;

use super::capture::{self, BatchCaptures};
use super::commit::{self, BatchResult, CommitBatch, WriteBase};
use super::compare::ComparisonUrgency;
use super::correction::{MergeCause, UncorrectedMerge};
use super::damaged_edits;
use super::demand::{CommitDemand, DemandScope};
use super::holds::{self, HoldCause};
use super::plan::{CommitBranch, CommitPlan, CommitPurpose, DemandProgress, StayReason};
use super::repairs::MeetingSides;
use super::room;
use super::show::{CommitAnnouncement, NextView, ViewChange};
use super::worker::VolumeWorker;
use crate::VolumeResult;
use crate::inodes::hold_table::ShownView;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::ordering::proposal::ProposingStorage;
use crate::large::hashing::PassLimits;
use crate::receiving::reconcile::ChangeOrigin;

const TOPIC: &str = "uncommitted change";
/// A reason can end between the plans for the two branches, so one pass without a commit does not
/// show that the branches wait for each other.
const IDLE_PASSES_MAX: usize = 16;

/// What the commit on one branch has achieved.
#[derive(Debug, Default)]
struct BranchOutcome {
    progress: DemandProgress,
    has_committed: bool,
}

impl VolumeWorker<'_> {
    /// Makes the commits that a demand can have now, and returns where the demand stands.
    pub(super) fn commit_round(
        &mut self,
        demand: &mut CommitDemand,
    ) -> VolumeResult<DemandProgress> {
        self.retry_deferred_recovery()?;
        if self.has_failed_batch() {
            self.make_room_for_part();
            self.retry_failed_batch()?;
        }
        self.commit_latest_rules()?;
        if matches!(demand.scope, DemandScope::OrderedDirectories) {
            let is_command_running = false;
            return self.commit_branches(demand, &[CommitBranch::Ordered], is_command_running);
        }

        let is_command_running = self.volume.command_gate.delays_commit();
        // Everything would stay, and a plan at each step of a long command would slow git down.
        if is_command_running && demand.purpose == CommitPurpose::Background {
            return Ok(DemandProgress::Met);
        }
        let needs_unseen_writes = matches!(
            demand.purpose,
            CommitPurpose::Sync
                | CommitPurpose::Purge
                | CommitPurpose::Barrier
                | CommitPurpose::Exit
        );
        if demand.is_new() && needs_unseen_writes {
            let unverified = self.volume.contents.due_comparisons(ComparisonUrgency::Now);
            self.volume.contents.compare(&unverified, &|| true);
            self.passthrough_polled_at = Instant::now();
            self.volume.poll_passthrough_files();
        }
        self.release_old_overlays();

        // A plan would cost time for each of these objects, and take none.
        let gate = &self.volume.command_gate;
        self.awaits_loose_objects = self
            .volume
            .lock()
            .has_only_waiting_objects(gate, Instant::now());
        if self.awaits_loose_objects && demand.purpose == CommitPurpose::Background {
            return Ok(DemandProgress::Met);
        }

        let branches = [CommitBranch::Ordinary, CommitBranch::Ordered];
        let progress = self.commit_branches(demand, &branches, is_command_running)?;
        self.prehash.prehash_large_files(self.volume);
        Ok(progress)
    }

    fn retry_failed_batch(&mut self) -> VolumeResult<()> {
        let Some(mut batch) = self.failed.take() else {
            return Ok(());
        };
        batch.leave_out_deleted_files(&self.volume.lock());
        self.commit_batch(batch)
    }

    /// Commits on each branch in turn, and again while only a further commit can meet the demand.
    fn commit_branches(
        &mut self,
        demand: &mut CommitDemand,
        branches: &[CommitBranch],
        is_command_running: bool,
    ) -> VolumeResult<DemandProgress> {
        let mut idle_passes = 0;
        loop {
            let mut all = BranchOutcome::default();
            for branch in branches {
                if *branch == CommitBranch::Ordered
                    && self.volume.lock().uncommitted_leases().is_empty()
                {
                    continue;
                }
                let outcome = self.commit_branch(demand, *branch, is_command_running);
                self.release_databases()?;
                let outcome = outcome?;
                all.progress = outcome.progress;
                all.has_committed |= outcome.has_committed;
            }

            match all.progress {
                DemandProgress::Waiting(change) if change.reason.ends_by_commit() => {
                    idle_passes = if all.has_committed {
                        0
                    } else {
                        idle_passes + 1
                    };
                    if idle_passes >= IDLE_PASSES_MAX {
                        return Ok(DemandProgress::Failed(change));
                    }
                }
                progress => return Ok(progress),
            }
        }
    }

    fn commit_branch(
        &mut self,
        demand: &mut CommitDemand,
        branch: CommitBranch,
        is_command_running: bool,
    ) -> VolumeResult<BranchOutcome> {
        let volume = self.volume;
        if demand.is_new() {
            capture::end_rests(&volume.lock(), demand.purpose, &demand.scope);
        }
        let mut captures = BatchCaptures::new(volume, demand.purpose);
        let mut plan_on = |table: &mut InodeTable, unread: &HashSet<InodeNumber>| {
            table.detect_database_writes();
            let InodeTable {
                waiting,
                uncommitted,
                ..
            } = table;
            waiting.expire(Instant::now(), |ino| uncommitted.is_dirty(*ino));
            demand.plan_without(volume, table, branch, is_command_running, unread)
        };
        let mut table = volume.lock();
        let mut plan = plan_on(&mut table, &HashSet::new());
        if plan.lacks_room() {
            let may_use_reserve = room::may_use_reserve(&table, &plan);
            drop(table);
            if may_use_reserve {
                self.make_room_for_part();
            } else {
                self.free_committed_parts();
            }
            table = volume.lock();
            plan = plan_on(&mut table, &HashSet::new());
        }
        let edited = damaged_edits::list_unchecked(&table, &plan);
        if !edited.is_empty() {
            drop(table);
            damaged_edits::hash_edits(volume, &edited, PassLimits::ON_WORKER);
            table = volume.lock();
            plan = plan_on(&mut table, &HashSet::new());
        }
        let mut table = captures.complete_plan(table, &mut plan, plan_on)?;
        let warning = describe_lasting_reason(&table, &plan);
        let batch = commit::take_batch(volume, &mut table, &plan, branch);
        captures.finish(&mut table, &plan);
        if !plan.leaves_loose_objects() {
            table.loose_objects.restart(&plan.held, Instant::now());
        }
        drop(table);

        volume.warnings().set(TOPIC, warning);
        let has_committed = !batch.is_empty();
        if has_committed {
            if let Err(error) = self.commit_batch(batch) {
                if !(error.is_full() && self.has_failed_batch() && self.make_room_for_part()) {
                    return Err(error);
                }
                self.retry_failed_batch()?;
            }
            if plan.lacks_room() {
                volume.work.wake();
            }
        }
        Ok(BranchOutcome {
            progress: plan.progress,
            has_committed,
        })
    }

    /// Takes a batch for a demand, and leaves it for [`Self::end_commit`] or the next round.
    #[cfg(test)]
    pub(crate) fn begin_commit(&mut self, mut demand: CommitDemand) -> VolumeResult<()> {
        self.end_commit()?;
        let mut table = self.volume.lock();
        let branch = CommitBranch::Ordinary;
        let plan = demand.plan(self.volume, &table, branch, false);
        let batch = commit::take_batch(self.volume, &mut table, &plan, branch);
        self.failed = Some(batch).filter(|batch| !batch.is_empty());
        Ok(())
    }

    /// Writes and shows the batch of [`Self::begin_commit`].
    #[cfg(test)]
    pub(crate) fn end_commit(&mut self) -> VolumeResult<()> {
        self.failed
            .take()
            .map_or(Ok(()), |batch| self.commit_batch(batch))
    }

    /// Lets transactions go on, and shows the remote versions of databases and lock files that are no longer in use.
    fn release_databases(&self) -> VolumeResult<()> {
        let mut table = self.volume.lock();
        let has_closed_lock = table.release_kept_locks();
        if !table.release_databases() && !has_closed_lock {
            return Ok(());
        }
        let next = NextView::Shown(table.shown_view());
        self.change_view(table, ViewChange::from_elsewhere(next))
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
        holds::restore_parents(&volume.holds, &held, &mut batch.changes);
        let keep = |stage: &dyn ObjectStore, kind, threshold, data: &_, prehashed: Option<&_>| {
            volume
                .contents
                .store(stage, kind, threshold, data, prehashed)
        };
        let pin = |blobs: &_| {
            volume
                .large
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

        let write = || {
            for spool in &batch.spools {
                spool.move_into(&*volume.chunks()?)?;
            }
            commit::write_batch(&context, &base, &batch, &keep, &pin)
        };
        let done = match volume.large.with_packed(write) {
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
        let from_overlay = batch
            .written
            .iter()
            .filter(|w| w.data.is_in_overlay() || w.is_captured_in_memory());
        self.committed_overlays
            .extend(from_overlay.map(|w| (now, w.ino)));
        for w in &batch.written {
            if let WriteBase::Shown(s) = &w.base
                && s.kind == FileKind::Large
            {
                volume.large.note_superseded(w.ino, s.blob);
                volume.large.write_counts.note_commit(w.id, &w.data);
            }
        }

        self.show_batch(batch, done, terms, base, held)
    }

    /// Moves the folders to the durable commit of a batch, and corrects the commit if it has met other work.
    /// `base` is the parent of the commit, and `held` is what the folders showed before.
    fn show_batch(
        &mut self,
        batch: CommitBatch,
        mut done: BatchResult,
        terms: Option<ProposalTerms>,
        base: View,
        held: ShownView,
    ) -> VolumeResult<()> {
        let volume = self.volume;
        let cause = HoldCause::Writes(batch.stamp, &done.changes);
        let is_proposed = terms.is_some();
        let mut announcement = None;
        let next = if let Some(terms) = terms {
            NextView::Proposed {
                commit: Box::new(done.durable.clone()),
                shown: self.hold_back(&done.durable.view, cause),
                terms,
                leases: batch.leases.clone(),
            }
        } else {
            announcement = Some(CommitAnnouncement {
                head: done.durable.head.clone(),
                pack: done.durable.pack.take(),
            });
            NextView::Shared(self.pair_views_for(&done.durable.view, cause))
        };

        let mut table = volume.lock();
        if !is_proposed {
            table.last_committed = Some(done.durable.record.clone());
        }
        commit::mark_committed(&mut table, &batch, &done);
        // Without a conflict or a hold, the table shows the new view already.
        let was_held = held.holds.unheld.is_some();
        let has_met_other_work =
            batch.detached || done.contested || was_held || !table.stale.is_empty();
        // A peer that got the commit alone would show what the correction undoes.
        let delayed = announcement.take_if(|_| has_met_other_work);
        let change = ViewChange {
            next,
            origin: has_met_other_work.then_some(ChangeOrigin::Mounts),
            announcement,
            stale: Vec::new(),
        };
        let mut shown = self.change_view(table, change);

        if let Some(announcement) = delayed {
            let has_held_group = !held.holds.groups.is_empty();
            let meeting = has_held_group.then(|| MeetingSides::LateWrites {
                base: held.view,
                sides: Box::new([volume.lock().view.clone(), base]),
            });
            let merge = UncorrectedMerge {
                cause: MergeCause::Writes(Box::new(batch)),
                view: done.durable.view,
                meeting,
            };
            if let Some(mut correction) = self.correct_merge(merge) {
                // The pack lacks the objects of the commit that was not announced.
                correction.pack = None;
                shown = self.show_commit(correction);
            } else {
                self.announce(announcement);
            }
        }
        self.trim_journal(&volume.view());
        self.repack_if_needed();
        shown
    }
}

/// Describes the first file that a plan leaves out for a reason that needs the user.
fn describe_lasting_reason(table: &InodeTable, plan: &CommitPlan) -> Option<String> {
    // A busy file has this reason only between two attempts, so `capture` reports it.
    let mut staying = plan
        .staying
        .values()
        .filter(|change| change.reason != StayReason::ChangingTooFast);
    let change =
        staying.find(|change| change.reason.is_lasting() && change.cause == change.file)?;
    Some(table.describe_staying(change))
}
