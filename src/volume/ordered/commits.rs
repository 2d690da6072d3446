//! The worker's side of ordered directories: commits for clients, and the end of a proposal.
//!
//! Invariant: a client's commit changes an ordered directory only as a proposal under its lease.
//! Threads: the volume's.

use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::stamp::Stamp;
use cellfs_commits::chain;
use cellfs_commits::chain::{CommitContext, JournalCoverage, PreparedCommit};
use cellfs_commits::view::View;
use cellfs_model::lease::LeaseRefusal;
use cellfs_storage::git::objects::{LayeredStore, MemoryStore};

use super::CommitMode;
use crate::VolumeResult;
use crate::committing::holds::HoldCause;
use crate::committing::show::{NextView, ViewChange};
use crate::committing::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::history::lease_scope;
use crate::inodes::ordering::proposal::{ProposingStorage, ViewPair};

impl VolumeWorker<'_> {
    /// Runs a job whose commits go where `mode` says.
    pub(crate) fn in_mode<T>(&mut self, mode: CommitMode, job: impl FnOnce(&mut Self) -> T) -> T {
        self.mode = mode;
        let output = job(self);
        self.mode = CommitMode::default();
        output
    }

    pub(crate) fn is_proposing(&self) -> bool {
        matches!(self.mode, CommitMode::Within(_) | CommitMode::Across(_))
    }

    /// Returns the view on which the running job's next commit builds.
    pub(crate) fn base_view(&self) -> View {
        let table = self.volume.lock();
        match (&self.mode, &table.ordered.proposal) {
            (CommitMode::Across(_), Some(proposal)) => proposal.tip.clone(),
            (CommitMode::Within(_), _) => table.unheld_view().clone(),
            _ => table.shared_view().clone(),
        }
    }

    /// Consumes the stamp for the running job's next commit. Also returns the number of allocated file ids.
    pub(crate) fn take_stamp(&self, base: &View) -> (Stamp, u64) {
        let counters = &mut self.volume.lock().counters;
        let now = clock::now_ms();
        if !self.is_proposing() {
            return counters.take_stamp(&base.heads, now);
        }
        counters.observe_heads(&base.heads);
        let stamp = counters.peek_ordered_stamp(now);
        counters.consume_stamp(stamp);
        (stamp, counters.births)
    }

    /// Refuses a client's commit that breaks the rules of ordered directories.
    pub(crate) fn check_order(
        &self,
        base: &View,
        stage: &MemoryStore,
        new: &PreparedCommit,
    ) -> VolumeResult<()> {
        if self.mode == CommitMode::Unchecked {
            return Ok(());
        }
        let src = self.volume.store.source_of(stage);
        let directories = self.volume.ordered.directories();
        let effects = lease_scope::compare(src, [&base.state, &new.state], &directories)?;
        if let Some(path) = effects.displaced {
            return Err(VolumeError::BreaksOrder(format!(
                "/{path} is an ordered directory, which cannot be moved or deleted; first run: cellfs order --off DIR"
            )));
        }
        if !effects.leases.is_subset(&self.mode.leases()) {
            return Err(VolumeError::NeedsLeases(effects.leases));
        }
        if let Some(name) = effects.conflicting {
            return Err(VolumeError::BreaksOrder(format!(
                "{name} was also changed in the cell, and files in an ordered directory are never merged; \
                 pull from the cell, merge, and push the result to the cell"
            )));
        }

        // An open file takes a new version in place, which would tear a transaction.
        let locked = self.volume.lock().locked_ordered_files();
        for id in locked {
            if base.state.record(src, id)? != new.state.record(src, id)? {
                return Err(LeaseRefusal::FileLocked.into());
            }
        }
        Ok(())
    }

    /// Adds a client's commit to the proposal.
    pub(crate) fn propose(
        &mut self,
        base: &View,
        stage: &MemoryStore,
        new: PreparedCommit,
    ) -> VolumeResult<()> {
        let volume = self.volume;
        let leases = self.mode.leases();
        let table = volume.lock();
        if table
            .ordered
            .proposal
            .as_ref()
            .is_some_and(|proposal| !base.contains(&proposal.tip.head_dots()))
        {
            return Err(VolumeError::Busy(
                "an earlier change of an ordered directory waits for the voters",
            ));
        }

        let mut terms = table.next_terms(&leases);
        terms.is_hidden = matches!(self.mode, CommitMode::Across(_));
        drop(table);
        let context = volume.store.commit_context();
        let disk = &ProposingStorage {
            disk: context.disk,
            terms: &terms,
        };
        let context = CommitContext { disk, ..context };
        let new = chain::make_durable(&context, base, stage, new, JournalCoverage::default())?;
        let shown = self.hold_back(&new.view, HoldCause::Merge);
        let next = NextView::Proposed {
            commit: Box::new(new),
            shown,
            terms,
            leases,
        };
        self.change_view(volume.lock(), ViewChange::from_elsewhere(next))
    }

    /// Returns a new shared view together with the view that the folders are to show.
    pub(crate) fn pair_views(&self, shared: &View) -> ViewPair {
        self.pair_views_for(shared, HoldCause::Merge)
    }

    pub(crate) fn pair_views_for(&self, shared: &View, cause: HoldCause<'_>) -> ViewPair {
        let proposal = self.volume.lock().ordered.proposal.clone();
        let shown = proposal
            .map(|proposal| proposal.shown_view(&self.volume.store.commit_context(), shared));
        // The shared view must move in any case, because the commit is durable.
        let shown = shown.unwrap_or_else(|| Ok(shared.clone())).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot merge the changes of an ordered directory with the others");
            self.volume.lock().unheld_view().clone()
        });
        let shown = self.hold_back(&shown, cause);
        ViewPair {
            shared: shared.clone(),
            shown: shown.view,
            holds: shown.holds,
        }
    }

    /// Sets the proposal aside if the next shared view has another node's change of the same directory. The keeper
    /// would find out a moment later, but the folders must not show a merge of the two changes.
    pub(crate) fn set_aside_if_replaced(&mut self, shared: &View) {
        let volume = self.volume;
        let Some(proposal) = volume.lock().ordered.proposal.clone() else {
            return;
        };
        if shared.contains(&proposal.tip.head_dots()) || proposal.tip.contains(&shared.head_dots())
        {
            return;
        }

        let mut check = || {
            let context = volume.store.commit_context();
            let old = proposal.join(&context, &proposal.shared)?;
            let new = proposal.join(&context, shared)?;
            let both = LayeredStore::new(Arc::clone(&old.stage) as _, Arc::clone(&new.stage) as _);
            let src = volume.store.source_of(&both);
            let directories = volume.ordered.directories();
            let changed = lease_scope::compare(src, [&old.state, &new.state], &directories)?.leases;
            let lost = changed.intersection(&proposal.leases()).next().copied();
            lost.map_or(Ok(()), |lease| self.set_aside(lease))
        };
        if let Err(error) = check() {
            tracing::warn!(%error, "cannot set the changes of an ordered directory aside yet");
        }
    }

    /// Admits heads. If the heads include proposed commits, tells the peers and the operations that wait for the
    /// voters.
    pub(crate) fn admit_and_announce(&mut self, ids: &[Oid]) -> VolumeResult<()> {
        let volume = self.volume;
        let proposal = volume
            .lock()
            .ordered
            .proposal
            .as_ref()
            .map(|proposal| proposal.commits.clone());
        let admitted = self.admit_heads(ids);
        let Some(mut commits) = proposal else {
            return admitted;
        };
        let shared = volume.view();
        commits.retain(|commit| shared.contains(&[commit.head.stamp.dot()]));
        let is_single = commits.len() == 1;
        if let Some(last) = commits.pop() {
            if shared.heads.iter().any(|head| head.id == last.head.id) {
                volume.listener.accepted(
                    volume.name(),
                    &last.head,
                    last.pack.filter(|_| is_single),
                );
            }
            volume
                .leases
                .retain_proposed(|dot| !shared.contains(&[*dot]));
        }
        admitted
    }
}
