//! Recovers the changes of ordered directories as a proposal. The voters decide on the proposal later.

use cellfs_commits::chain::CommitContext;
use cellfs_commits::journal::{ProposalRecord, ProposalTerms};
use cellfs_commits::view::View;

use super::JournalTail;
use crate::VolumeResult;
use crate::committing::commit::{self, StoreContentFn};
use crate::history::counters::BranchCounters;
use crate::inodes::ordering::proposal::{PendingProposal, ProposingStorage};

impl JournalTail {
    /// Takes out the changes in ordered directories.
    pub(super) fn split_off_ordered(&mut self) -> Self {
        let leases = std::mem::take(&mut self.leases);
        let is_ordered = |id: Option<_>| id.is_some_and(|id| leases.contains_key(&id));
        Self {
            changes: self
                .changes
                .extract_if(.., |change| is_ordered(change.id()))
                .collect(),
            files: self
                .files
                .extract_if(.., |id, _| leases.contains_key(id))
                .collect(),
            last: self.last,
            leases,
            ..Self::default()
        }
    }
}

pub(super) struct ProposalReplay<'a> {
    pub(super) context: &'a CommitContext<'a>,
    /// The view after all other changes are committed.
    pub(super) shared: &'a View,
    pub(super) keep: &'a StoreContentFn<'a>,
    pub(super) wall_ms: u64,
}

impl ProposalReplay<'_> {
    /// Commits `tail` on top of an earlier proposal. Returns the new proposal, and the view that the folders show.
    pub(super) fn run(
        &self,
        mut proposal: Option<PendingProposal>,
        tail: &mut JournalTail,
        counters: &mut BranchCounters,
    ) -> VolumeResult<Option<(PendingProposal, View)>> {
        let context = self.context;
        let shared = self.shared;
        if let Some(mut batch) = tail.next_batch(counters, self.wall_ms) {
            let base = proposal.as_ref().map_or_else(
                || Ok(shared.clone()),
                |proposal| proposal.join(context, shared),
            )?;
            let mut terms: ProposalTerms = proposal
                .map(|proposal| proposal.record.terms)
                .unwrap_or_default();
            terms.leases.extend(tail.leases.values());
            terms.leases.sort_unstable();
            terms.leases.dedup();
            counters.observe_heads(&base.heads);
            batch.stamp = counters.peek_ordered_stamp(self.wall_ms);
            let disk = &ProposingStorage {
                disk: context.disk,
                terms: &terms,
            };
            let proposing = CommitContext {
                disk,
                ..context.clone()
            };
            let head = commit::write_batch(&proposing, &base, &batch, self.keep, &|_| Ok(()))?
                .durable
                .record;
            counters.consume_stamp(batch.stamp);
            proposal = Some(PendingProposal::inherit(
                context,
                ProposalRecord { head, terms },
                shared,
            )?);
        }

        let Some(mut proposal) = proposal else {
            return Ok(None);
        };
        proposal.shared = shared.clone();
        let shown = proposal.shown_view(context, shared)?;
        Ok(Some((proposal, shown)))
    }
}
