//! Writes, shows and finally admits the commits that wait for the voters.
//!
//! Invariant: each commit of a proposal descends from the previous commit. Threads: the volume's.

use std::collections::BTreeSet;

use cellfs_base::id::{LeaseId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_commits::chain::{CommitContext, CommitStorage, DurableCommit};
use cellfs_commits::derive;
use cellfs_commits::journal::{JournalEntry, ProposalRecord, ProposalTerms};
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::objects::GitObject;

use crate::VolumeResult;
use crate::inodes::hold_table::{HoldTable, ShownView};
use crate::inodes::inode_table::InodeTable;

/// One commit of a proposal.
#[derive(Clone, Debug)]
pub(crate) struct ProposedCommit {
    pub(crate) head: HeadInfo,
    /// The commit's new objects, if there are only a few.
    pub(crate) pack: Option<Vec<u8>>,
    pub(crate) leases: BTreeSet<LeaseId>,
}

/// The commits of a volume that wait for the voters.
#[derive(Clone, Debug)]
pub struct PendingProposal {
    /// The view without the commits.
    pub(crate) shared: View,
    /// The view of the last commit alone.
    pub(crate) tip: View,
    /// Oldest first, and never empty.
    pub(crate) commits: Vec<ProposedCommit>,
    /// The journal's record of the last commit.
    pub(crate) record: ProposalRecord,
    /// An earlier run has made the proposal.
    pub(crate) is_inherited: bool,
}

impl PendingProposal {
    pub(crate) fn leases(&self) -> BTreeSet<LeaseId> {
        self.commits
            .iter()
            .flat_map(|commit| &commit.leases)
            .copied()
            .collect()
    }

    /// Lists the manifest heads of the large versions that the commits add.
    pub(crate) fn list_large_contents(&self, store: &VolumeStore) -> VolumeResult<Vec<Oid>> {
        let shared = &self.shared;
        let mut heads = Vec::new();
        store.visit_changed_records(Some(shared), &self.tip, |_, _, record| {
            let versions = record.iter().flat_map(|record| &record.content);
            let new = versions.filter(|version| {
                version.kind == FileKind::Large && !shared.contains(&[version.stamp.dot()])
            });
            heads.extend(new.map(|version| version.blob));
        })?;
        Ok(heads)
    }

    /// Returns the last proposal in the journal, unless `shared` contains the proposal.
    pub(crate) fn recover(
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

    pub(crate) fn inherit(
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
    pub(crate) fn join(&self, context: &CommitContext<'_>, shared: &View) -> VolumeResult<View> {
        if self.tip.contains(&shared.head_dots()) {
            return Ok(self.tip.clone());
        }
        let objects = context.objects.clone();
        let tip = [self.record.head.head];
        let joined = derive::extend_view(objects, context.cache, shared, &tip)?;
        Ok(joined.unwrap_or_else(|| shared.clone()))
    }

    /// Returns the view that the folders show while `shared` is the shared view.
    pub(crate) fn shown_view(
        &self,
        context: &CommitContext<'_>,
        shared: &View,
    ) -> VolumeResult<View> {
        if self.record.terms.is_hidden {
            Ok(shared.clone())
        } else {
            self.join(context, shared)
        }
    }
}

/// A shared view, and the matching view that the folders show.
#[derive(Debug)]
pub(crate) struct ViewPair {
    pub(crate) shared: View,
    pub(crate) shown: View,
    pub(crate) holds: HoldTable,
}

impl InodeTable {
    /// Moves to new views, and forgets the proposed commits that have become shared. Returns the view that
    /// the folders showed so far.
    pub(crate) fn swap_views(&mut self, views: ViewPair) -> View {
        let ViewPair {
            shared,
            shown,
            holds,
        } = views;
        debug_assert!(
            shared.contains(&self.shared_view().head_dots()),
            "the shared view never loses a commit"
        );
        self.holds = holds;
        if let Some(proposal) = &mut self.ordered.proposal {
            proposal
                .commits
                .retain(|commit| !shared.contains(&[commit.head.stamp.dot()]));
            proposal.shared = shared;
        }
        self.ordered
            .proposal
            .take_if(|proposal| proposal.commits.is_empty());
        std::mem::replace(&mut self.view, shown)
    }

    /// Adds a durable commit to the proposal, and shows `shown` unless the commit is hidden. Returns the view that
    /// the folders showed so far.
    pub(crate) fn extend_proposal(
        &mut self,
        new: DurableCommit,
        shown: ShownView,
        terms: ProposalTerms,
        leases: BTreeSet<LeaseId>,
    ) -> View {
        let shared = self.shared_view().clone();
        let before = self.view.clone();
        let earlier = self.ordered.proposal.take();
        let mut commits = earlier.map(|proposal| proposal.commits).unwrap_or_default();
        self.ordered
            .board
            .add_proposed(new.head.stamp.dot(), terms.is_hidden);
        commits.push(ProposedCommit {
            head: new.head,
            pack: new.pack,
            leases,
        });
        if !terms.is_hidden {
            self.show(shown);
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
    pub(crate) fn proposal_entry(&self) -> Option<JournalEntry> {
        self.ordered
            .proposal
            .as_ref()
            .map(|proposal| JournalEntry::Proposed(proposal.record.clone()))
    }

    /// Continues the proposal of an earlier run.
    pub(crate) fn inherit_proposal(&mut self, proposal: Option<PendingProposal>) {
        if let Some(PendingProposal { record, tip, .. }) = &proposal {
            self.counters.observe_heads(&tip.heads);
            self.ordered
                .board
                .add_proposed(record.head.stamp.dot(), record.terms.is_hidden);
        }
        self.ordered.proposal = proposal;
    }

    /// Returns the terms of the next proposed commit, which changes the directories of `leases`.
    pub(crate) fn next_terms(&self, leases: &BTreeSet<LeaseId>) -> ProposalTerms {
        let earlier = self.ordered.proposal.as_ref().map(PendingProposal::leases);
        ProposalTerms {
            leases: earlier.unwrap_or_default().union(leases).copied().collect(),
            is_hidden: false,
            needs_answers: self.ordered.board.has_open_requests(),
        }
    }
}

/// Commit storage whose head records mark the commits as proposed.
pub(crate) struct ProposingStorage<'a> {
    pub(crate) disk: &'a dyn CommitStorage,
    pub(crate) terms: &'a ProposalTerms,
}

impl CommitStorage for ProposingStorage<'_> {
    fn hold(&self, pack: Vec<u8>, objects: ObjectBatch) -> VolumeResult<()> {
        self.disk.hold(pack, objects)
    }

    fn flush(&self, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        self.disk.flush(objects)
    }

    fn append(&self, entry: &JournalEntry) -> VolumeResult<u64> {
        let JournalEntry::Committed(head) = entry else {
            return self.disk.append(entry);
        };
        let head = head.clone();
        let terms = self.terms.clone();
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
