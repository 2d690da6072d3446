//! Supplies the states for the plans of [`cellfs_programs::git`], and admits heads in the
//! order that those plans need.
//!
//! Invariant: a merge that changes a git directory adds one head, and happens between two git
//! commands. Threads: the volume's, without the lock.

use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::{Hlc, Stamp};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::join::MergeHead;
use cellfs_model::record::change::{self, PENDING_DOT, RecordChange};
use cellfs_model::record::commit;
use cellfs_model::record::state::RecordState;
use cellfs_programs::git::adopted::AdoptedRepository;
use cellfs_programs::git::{self, JoinedStates, RepositoryPlanner};
use cellfs_storage::git::objects::{LayeredStore, MemoryStore, ObjectKind, ObjectStore};

use super::worker::VolumeWorker;
use crate::history::ancestry::HeadAncestry;
use crate::history::derive;
use crate::history::lease_scope::LeaseResolver;
use crate::history::view::{HeadInfo, View};
use crate::history::writer::CommitWriter;
use crate::{ChangeRequest, Volume, VolumeResult};

/// Stands for the commit that is being planned.
const PENDING_STAMP: Stamp = Stamp {
    hlc: Hlc(u64::MAX),
    branch: PENDING_DOT.branch,
    seq: PENDING_DOT.seq,
};

/// The two sides whose repositories meet in a view.
#[derive(Clone, Debug)]
pub(super) enum MeetingSides {
    /// A merge has added a concurrent head to a view.
    Merge { ours: View, theirs: Box<HeadInfo> },
    /// A commit has put writes to an older state of the folder on top of newer remote changes.
    LateWrites {
        /// What the folder showed before the writes.
        base: View,
        /// What the folder shows with the writes, and the remote state without them.
        sides: Box<[View; 2]>,
    },
}

impl MeetingSides {
    /// Returns the sides of the merge that has turned `ours` into `heads`, if it needs a plan.
    pub(super) fn of_merge(ours: &View, heads: &[HeadInfo]) -> Option<Self> {
        let added = heads.iter().filter(|head| !ours.heads.contains(head));
        // Several heads arrive together only if none of them changes a git directory.
        let [theirs] = Vec::from_iter(added)[..] else {
            return None;
        };
        (heads.len() > 1).then(|| Self::Merge {
            ours: ours.clone(),
            theirs: Box::new(theirs.clone()),
        })
    }
}

impl VolumeWorker<'_> {
    /// Admits remote heads and advances the view.
    pub(crate) fn admit_heads(&mut self, ids: &[Oid]) -> VolumeResult<()> {
        let volume = self.volume;
        let view = volume.view();
        let mut heads = derive::read_heads(volume.source(&view), ids)?;
        heads.retain(|head| !view.contains(&[head.stamp.dot()]));
        let heads = derive::frontier_of(heads);

        // Without git on this node, closing the gate is cheaper than to compare the states.
        if heads.len() <= 1 && !volume.git_gate.is_used() {
            let _closed = volume.git_gate.close();
            return self.merge_heads(ids);
        }
        let mut changes_git = false;
        for head in &heads {
            let states = [&view.state, &head.state];
            changes_git = changes_git
                || git::differ_in_git_directory(volume.source(&view), &*volume.large, states)?;
        }
        if !changes_git {
            return self.merge_heads(ids);
        }

        let _closed = volume.git_gate.close();
        self.commit_closed()?;
        for head in heads.iter().skip(1) {
            self.merge_heads(&[head.id])?;
        }
        self.merge_heads(ids)
    }
}

impl Volume {
    /// Plans the changes that keep the repositories of `view` whole, to follow `earlier_changes` in
    /// one commit. `stage` is that of the commit, and gets the new blobs.
    pub(super) fn plan_repositories(
        &self,
        meeting: &MeetingSides,
        view: &View,
        earlier_changes: &[RecordChange],
        stage: &MemoryStore,
    ) -> VolumeResult<Vec<RecordChange>> {
        let earlier: Vec<&View> = match meeting {
            MeetingSides::Merge { ours, .. } => vec![ours],
            MeetingSides::LateWrites { base, sides } => sides.iter().chain([base]).collect(),
        };
        let mut all: Arc<dyn ObjectStore> = view.stage.clone();
        for other in earlier {
            all = Arc::new(LayeredStore::new(other.stage.clone(), all));
        }
        let scratch = MemoryStore::over(all);
        let dots = HeadAncestry::new(self.store.commit_context().objects, &view.heads);
        let planner = RepositoryPlanner {
            src: self.store.source_of(&scratch),
            dots: &dots,
            large: &*self.large,
            mint_id: &|| self.lock().allocate_file_id(),
            is_purged: &|(kind, blob)| self.remover.check_not_purged(kind, blob).is_err(),
        };

        let merged = if earlier_changes.is_empty() {
            view.state
        } else {
            change::apply(
                planner.src,
                &dots,
                &view.state,
                PENDING_STAMP,
                earlier_changes,
            )?
        };
        let changes = match meeting {
            MeetingSides::Merge { ours, theirs } => plan_merge(planner, ours, theirs, merged)?,
            MeetingSides::LateWrites { base, sides } => {
                let states = JoinedStates {
                    sides: sides.each_ref().map(|side| side.state),
                    merged,
                };
                planner.plan_for_states(base.state, &states)?
            }
        };
        let at = IntentContext {
            src: planner.src,
            state: &merged,
        };
        if self.changes_ordered_directory(at, &changes)? {
            return Ok(Vec::new());
        }

        copy_new_blobs(&changes, &scratch, stage)?;
        Ok(changes)
    }

    /// Adds the work in an adopted copy of a repository to the git directory at `path`. Returns whether
    /// that has changed anything, or `None` if a part of either repository cannot be read.
    ///
    /// # Errors
    /// See [`Self::apply_changes_at`].
    pub fn adopt_repository(
        self: &Arc<Self>,
        path: &VolumePath,
        adopted: AdoptedRepository,
    ) -> VolumeResult<Option<bool>> {
        let volume = self.clone();
        let made = self.apply_changes_at(path, move |view, stage, _| {
            let scratch = view.new_stage();
            let dots = HeadAncestry::new(volume.store.commit_context().objects, &view.heads);
            let planner = RepositoryPlanner {
                src: volume.store.source_of(&scratch),
                dots: &dots,
                large: &*volume.large,
                mint_id: &|| volume.lock().allocate_file_id(),
                is_purged: &|_| false,
            };
            let plan = planner.plan_adoption(&view.state, &adopted, PENDING_STAMP)?;
            let output = plan.as_ref().map(|changes| !changes.is_empty());
            let changes = plan.unwrap_or_default();
            copy_new_blobs(&changes, &scratch, stage)?;
            VolumeResult::Ok(ChangeRequest {
                changes,
                message: "adopt the work in a git repository".to_owned(),
                output,
            })
        });
        Ok(made??.0)
    }

    /// Only the holder of its lease may change an ordered directory, where git's locks work anyway.
    fn changes_ordered_directory(
        &self,
        at: IntentContext<'_>,
        changes: &[RecordChange],
    ) -> VolumeResult<bool> {
        if changes.is_empty() {
            return Ok(false);
        }
        let mut leases = LeaseResolver::new(at, &self.ordered().directories())?;
        for change in changes {
            let parent = match (change, change.id()) {
                (RecordChange::Create { parent, .. }, _) => Some(*parent),
                (_, Some(id)) => at.state.name_entry(at.src, id)?.map(|entry| entry.parent),
                (_, None) => None,
            };
            if let Some(parent) = parent
                && leases.lease_of_directory(parent)?.is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Copies the blobs that a plan has made from its scratch store to the stage of the commit.
fn copy_new_blobs(
    changes: &[RecordChange],
    scratch: &MemoryStore,
    stage: &MemoryStore,
) -> VolumeResult<()> {
    for blob in changes.iter().filter_map(RecordChange::blob) {
        if !blob.is_null() && !stage.has(&blob)? {
            let bytes = scratch.get(&blob, ObjectKind::Blob)?;
            stage.put(ObjectKind::Blob, Arc::unwrap_or_clone(bytes))?;
        }
    }
    Ok(())
}

fn plan_merge(
    planner: RepositoryPlanner<'_>,
    ours: &View,
    theirs: &HeadInfo,
    merged: RecordState,
) -> VolumeResult<Vec<RecordChange>> {
    let read = |id: &Oid| commit::decode(planner.src.objs, id).map(|found| MergeHead::from(&found));
    let our_heads: Result<Vec<_>, _> = ours.head_ids().iter().map(read).collect();
    let states = JoinedStates {
        sides: [ours.state, theirs.state],
        merged,
    };
    Ok(planner.plan_for_heads(&our_heads?, &read(&theirs.id)?, &states)?)
}
