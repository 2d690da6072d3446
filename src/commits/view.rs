//! The view: the merged state shown by every node with the same heads.

use std::sync::Arc;

use cellfs_base::format::MergeRules;
use cellfs_base::id::{BranchId, NodeId, Oid};
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::lease::OrderedHead;
use cellfs_model::record::commit::{UnrecordedCommit, has_seen, join_seen};
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::removal::{HistoryRemovals, PurgeOrder};
use cellfs_model::record::state::RecordState;
use cellfs_storage::git::objects::MemoryStore;

/// A head: the last record commit of a branch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeadInfo {
    /// The authoring node.
    pub node: NodeId,
    /// Branch, sequence number and time.
    pub stamp: Stamp,
    /// The record commit.
    pub id: Oid,
    /// The corresponding content commit, or `None` before the first file.
    pub content: Option<Oid>,
    /// Version vector: the last sequence number seen per branch.
    pub seen: Arc<Vec<(BranchId, u64)>>,
    /// Commits imported as content only, without records. Sorted.
    pub unrecorded: Arc<Vec<UnrecordedCommit>>,
    /// The head's records.
    pub state: RecordState,
    /// The merge rules under which the head was written.
    pub rules: MergeRules,
}

/// Returns the merge rules of a commit on `heads`, or `None` if there are no heads.
pub(crate) fn rules_of(heads: &[HeadInfo]) -> Option<MergeRules> {
    heads.iter().map(|head| head.rules).max()
}

impl HeadInfo {
    /// Returns whether the commit `dot` is the head or one of its ancestors.
    #[must_use]
    pub fn has_seen(&self, dot: Dot) -> bool {
        has_seen(&self.seen, dot)
    }

    /// Lists the purges of `removals` that the head has not seen.
    pub fn unseen_purges<'a>(
        &self,
        removals: &'a HistoryRemovals,
    ) -> impl Iterator<Item = &'a PurgeOrder> {
        let unseen = removals
            .purges
            .iter()
            .filter(|(note, _)| !self.has_seen(note.stamp.dot()));
        unseen.map(|(_, order)| order)
    }
}

impl From<&HeadInfo> for OrderedHead {
    fn from(head: &HeadInfo) -> Self {
        Self {
            node: head.node,
            dot: head.stamp.dot(),
            id: head.id,
        }
    }
}

/// The merged state of a frontier. A pure function of `heads`.
#[derive(Debug, Clone)]
pub struct View {
    /// The frontier, sorted by commit id.
    pub heads: Arc<Vec<HeadInfo>>,
    /// The merged records.
    pub state: RecordState,
    /// The merged content tree.
    pub tree: Oid,
    /// The content commit of a single head, or the derived merge commit. `None` for an empty
    /// volume.
    pub commit: Option<Oid>,
    /// Derived objects that are not on disk, layered over the repository.
    pub stage: Arc<MemoryStore>,
}

impl View {
    /// Returns an empty stage for the objects of a commit on the view.
    pub fn new_stage(&self) -> MemoryStore {
        MemoryStore::over(self.stage.clone())
    }

    /// Returns the merge rules of a commit on the view, or `None` for a volume without commits.
    #[must_use]
    pub fn rules(&self) -> Option<MergeRules> {
        rules_of(&self.heads)
    }

    /// Returns the record commits of the heads.
    #[must_use]
    pub fn head_ids(&self) -> Vec<Oid> {
        self.heads.iter().map(|head| head.id).collect()
    }

    /// Lists the content commits of the heads.
    pub fn contents(&self) -> impl Iterator<Item = Oid> {
        self.heads.iter().filter_map(|head| head.content)
    }

    /// Returns the dots of the heads. A view that contains these dots contains this view.
    #[must_use]
    pub fn head_dots(&self) -> Vec<Dot> {
        self.heads.iter().map(|head| head.stamp.dot()).collect()
    }

    /// Returns whether the view contains the commits with the given dots.
    #[must_use]
    pub fn contains(&self, dots: &[Dot]) -> bool {
        let seen: std::collections::HashMap<_, _> = self.seen().into_iter().collect();
        dots.iter()
            .all(|dot| seen.get(&dot.branch).is_some_and(|seq| *seq >= dot.seq))
    }

    /// Returns the view's version vector, sorted by branch.
    #[must_use]
    pub fn seen(&self) -> Vec<(BranchId, u64)> {
        join_seen(self.heads.iter().map(|h| h.seen.as_slice()))
    }
}

/// Returns the manifest heads of a record's large versions, starting with the visible version.
pub fn manifest_heads(record: Option<&Record>) -> Vec<Oid> {
    let all = record.into_iter().flat_map(Record::all_versions);
    let large = all.filter(|c| c.kind == FileKind::Large);
    large.map(|c| c.blob).collect()
}
