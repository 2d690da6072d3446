//! Writes, shows and finally admits the commits that wait for the voters.
//!
//! Invariant: each commit of a proposal descends from the previous commit. Threads: the volume's.

use std::collections::BTreeSet;

use crate::base::id::{LeaseId, Oid};
use crate::base::stamp::Stamp;
use crate::storage::git::objects::GitObject;
use crate::storage::journal::{JournalEntry, ProposalRecord, ProposalTerms};
use crate::volume::chain::{CommitContext, CommitStorage, DurableCommit};
use crate::volume::inode_table::InodeTable;
use crate::volume::view::{HeadInfo, View};
use crate::volume::{VolumeResult, derive};

/// One commit of a proposal.
#[derive(Clone, Debug)]
pub(in crate::volume) struct ProposedCommit {
    pub(in crate::volume) head: HeadInfo,
    /// The commit's new objects, if there are only a few.
    pub(in crate::volume) pack: Option<Vec<u8>>,
    pub(in crate::volume) leases: BTreeSet<LeaseId>,
}

/// The commits of a volume that wait for the voters.
#[derive(Clone, Debug)]
pub struct PendingProposal {
    /// The view without the commits.
    pub(in crate::volume) shared: View,
    /// The view of the last commit alone.
    pub(in crate::volume) tip: View,
    /// Oldest first, and never empty.
    pub(in crate::volume) commits: Vec<ProposedCommit>,
    /// The journal's record of the last commit.
    pub(in crate::volume) record: ProposalRecord,
    /// An earlier run has made the proposal.
    pub(in crate::volume) is_inherited: bool,
}

impl PendingProposal {
    pub(in crate::volume) fn leases(&self) -> BTreeSet<LeaseId> {
        self.commits
            .iter()
            .flat_map(|it| &it.leases)
            .copied()
            .collect()
    }

    /// Returns the last proposal in the journal, unless `shared` contains the proposal.
    pub(in crate::volume) fn recover(
        context: &CommitContext<'_>,
        entries: &[(u64, JournalEntry)],
        shared: &View,
    ) -> VolumeResult<Option<Self>> {
        for (_, entry) in entries.iter().rev() {
            match entry {
                JournalEntry::Withdrawn => break,
                JournalEntry::Proposed(record) if shared.contains(&[record.head.stamp.dot()]) => {
                    break;
                }
                JournalEntry::Proposed(record) if context.objects.has(&record.head.head)? => {
                    return Self::inherit(context, record.clone(), shared).map(Some);
                }
                _ => {}
            }
        }
        Ok(None)
    }

    pub(in crate::volume) fn inherit(
        context: &CommitContext<'_>,
        record: ProposalRecord,
        shared: &View,
    ) -> VolumeResult<Self> {
        let head = derive::read_head(context.source(&*context.objects), record.head.head)?;
        let leases = record.terms.leases.iter().copied().collect();
        Ok(Self {
            shared: shared.clone(),
            tip: derive::derive_view(context.objects.clone(), context.cache, vec![head.clone()])?,
            commits: vec![ProposedCommit {
                head,
                pack: None,
                leases,
            }],
            record,
            is_inherited: true,
        })
    }

    /// Returns the join of a shared view and the proposal.
    pub(in crate::volume) fn join(
        &self,
        context: &CommitContext<'_>,
        shared: &View,
    ) -> VolumeResult<View> {
        if self.tip.contains(&shared.head_dots()) {
            return Ok(self.tip.clone());
        }
        let (objects, tip) = (context.objects.clone(), [self.record.head.head]);
        let joined = derive::extend_view(objects, context.cache, shared, &tip)?;
        Ok(joined.unwrap_or_else(|| shared.clone()))
    }

    /// Returns the view that the folders show while `shared` is the shared view.
    pub(in crate::volume) fn shown_view(
        &self,
        context: &CommitContext<'_>,
        shared: &View,
    ) -> VolumeResult<View> {
        match self.record.terms.is_hidden {
            true => Ok(shared.clone()),
            false => self.join(context, shared),
        }
    }
}

/// A shared view, and the matching view that the folders show.
#[derive(Debug)]
pub(in crate::volume) struct ViewPair {
    pub(in crate::volume) shared: View,
    pub(in crate::volume) shown: View,
}

impl InodeTable {
    /// Moves to new views, and forgets the proposed commits that have become shared. Returns the view that
    /// the folders showed so far.
    pub(in crate::volume) fn swap_views(&mut self, ViewPair { shared, shown }: ViewPair) -> View {
        if let Some(proposal) = &mut self.ordered.proposal {
            proposal
                .commits
                .retain(|it| !shared.contains(&[it.head.stamp.dot()]));
            proposal.shared = shared;
        }
        self.ordered.proposal.take_if(|it| it.commits.is_empty());
        std::mem::replace(&mut self.view, shown)
    }

    /// Adds a durable commit to the proposal. Returns the view that the folders showed so far.
    pub(in crate::volume) fn extend_proposal(
        &mut self,
        new: DurableCommit,
        (terms, leases): (ProposalTerms, BTreeSet<LeaseId>),
    ) -> View {
        let (shared, before) = (self.shared_view().clone(), self.view.clone());
        let earlier = self.ordered.proposal.take();
        let mut commits = earlier.map(|it| it.commits).unwrap_or_default();
        (self.ordered.board).add_proposed(new.head.stamp.dot(), terms.is_hidden);
        commits.push(ProposedCommit {
            head: new.head,
            pack: new.pack,
            leases,
        });
        if !terms.is_hidden {
            self.view = new.view.clone();
        }
        self.ordered.proposal = Some(PendingProposal {
            shared,
            tip: new.view,
            commits,
            record: ProposalRecord {
                head: new.record,
                terms,
            },
            is_inherited: false,
        });
        before
    }

    /// Returns the entry that carries the proposal into a new journal segment.
    pub(in crate::volume) fn proposal_entry(&self) -> Option<JournalEntry> {
        (self.ordered.proposal.as_ref()).map(|it| JournalEntry::Proposed(it.record.clone()))
    }

    /// Continues the proposal of an earlier run.
    pub(in crate::volume) fn inherit_proposal(&mut self, proposal: Option<PendingProposal>) {
        if let Some(PendingProposal { record, tip, .. }) = &proposal {
            self.counters.observe_heads(&tip.heads);
            (self.ordered.board).add_proposed(record.head.stamp.dot(), record.terms.is_hidden);
        }
        self.ordered.proposal = proposal;
    }

    /// Returns the terms of the next proposed commit, which changes the directories of `leases`.
    pub(in crate::volume) fn next_terms(
        &self,
        leases: &BTreeSet<LeaseId>,
        is_hidden: bool,
    ) -> ProposalTerms {
        let earlier = self.ordered.proposal.as_ref().map(PendingProposal::leases);
        ProposalTerms {
            leases: earlier.unwrap_or_default().union(leases).copied().collect(),
            is_hidden,
            needs_answers: self.ordered.board.has_open_requests(),
        }
    }
}

/// Commit storage whose head records mark the commits as proposed.
pub(in crate::volume) struct ProposingStorage<'a> {
    pub(in crate::volume) disk: &'a dyn CommitStorage,
    pub(in crate::volume) terms: &'a ProposalTerms,
}

impl CommitStorage for ProposingStorage<'_> {
    fn hold(&self, pack: Vec<u8>, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        self.disk.hold(pack, objects)
    }

    fn flush(&self, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        self.disk.flush(objects)
    }

    fn append(&self, entry: &JournalEntry) -> VolumeResult<u64> {
        let JournalEntry::Committed(head) = entry else {
            return self.disk.append(entry);
        };
        let (head, terms) = (head.clone(), self.terms.clone());
        self.disk
            .append(&JournalEntry::Proposed(ProposalRecord { head, terms }))
    }

    fn last(&self) -> u64 {
        self.disk.last()
    }

    fn sync(&self, number: u64) -> VolumeResult<()> {
        self.disk.sync(number)
    }

    fn author_time_ms(&self, stamp: Stamp) -> Option<u64> {
        self.disk.author_time_ms(stamp)
    }
}
