//! Reads the note of the unsettled groups of files, and keeps it up to date as a part of other commits.
//!
//! Threads: any.

use cellfs_model::merge::intent::IntentContext;
use cellfs_programs::{GroupMeeting, NotingCommit, UnsettledGroup};
use cellfs_storage::git::objects::MemoryStore;

use super::ancestry::HeadAncestry;
use super::chain::{CommitContext, PreparedCommit};
use super::store::VolumeStore;
use super::view::View;
use crate::VolumeResult;

impl VolumeStore {
    /// Lists the unsettled stores of a view.
    pub fn list_unsettled(&self, view: &View) -> VolumeResult<Vec<UnsettledGroup>> {
        let joined = IntentContext {
            src: self.source(view),
            state: &view.state,
        };
        let dots = HeadAncestry::new(self.repo.clone(), &view.heads);
        Ok(GroupMeeting::new(joined, &dots, &view.head_ids())?.list_unsettled()?)
    }
}

/// Gives a commit on `base` the note of the stores that are unsettled after it.
pub(super) fn update_note(
    context: &CommitContext<'_>,
    base: &View,
    stage: &MemoryStore,
    next: &mut PreparedCommit,
) -> VolumeResult<()> {
    let src = context.source(stage);
    let commit = NotingCommit {
        state: next.state,
        stamp: next.stamp,
        node: context.author.node,
        node_name: &context.author.name,
    };
    let dots = HeadAncestry::new(context.objects.clone(), &base.heads);
    let joined = IntentContext {
        src,
        state: &base.state,
    };
    let heads = base.head_ids();
    match next.evidence.plan_note(joined, heads, &dots, &commit)? {
        Some(note) => next.apply_to_state(context, base, stage, &[note]),
        None => Ok(()),
    }
}
