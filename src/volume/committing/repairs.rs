//! Supplies the states for the plans of the [`RepairPlanner`], and admits heads in the
//! order that those plans need.
//!
//! Invariant: a merge that changes a git directory adds one head, and happens between two git
//! commands. Threads: the volume's, without the lock.

use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_commits::ancestry::HeadAncestry;
use cellfs_commits::derive;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_commits::writer::CommitWriter;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::join::MergeHead;
use cellfs_model::record::change::{self, PENDING_STAMP, RecordChange};
use cellfs_model::record::model::TypedBlob;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, commit};
use cellfs_programs::{JoinedStates, RepairPlanner, differ_in_control_directory};
use cellfs_storage::git::objects::{LayeredStore, MemoryStore, ObjectKind, ObjectStore};

use super::worker::VolumeWorker;
use crate::history::lease_scope::LeaseResolver;
use crate::{ChangeRequest, Volume, VolumeResult};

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

    /// Plans the repairs of `merged`, the state in which the sides have met.
    fn plan(
        &self,
        planner: RepairPlanner<'_>,
        merged: RecordState,
    ) -> RecordResult<Vec<RecordChange>> {
        match self {
            Self::Merge { ours, theirs } => {
                let read = |id: &Oid| {
                    commit::decode(planner.src.objs, id).map(|found| MergeHead::from(&found))
                };
                let our_heads: Result<Vec<_>, _> = ours.head_ids().iter().map(read).collect();
                let sides = [ours.state, theirs.state];
                let states = JoinedStates { sides, merged };
                planner.plan_for_heads(&our_heads?, &read(&theirs.id)?, &states)
            }
            Self::LateWrites { base, sides } => {
                let sides = sides.each_ref().map(|side| side.state);
                planner.plan_for_states(base.state, &JoinedStates { sides, merged })
            }
        }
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
        if heads.len() <= 1 && !volume.command_gate.is_used() {
            let _closed = volume.command_gate.close();
            return self.merge_heads(ids);
        }
        let src = volume.source(&view);
        let mut needs_plan = false;
        for head in &heads {
            let states = [&view.state, &head.state];
            needs_plan = needs_plan || differ_in_control_directory(src, &*volume.large, states)?;
        }
        if !needs_plan {
            return self.merge_heads(ids);
        }

        let _closed = volume.command_gate.close();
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
    pub(super) fn plan_repairs(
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
        let is_purged = |(kind, blob)| self.remover.check_not_purged(kind, blob).is_err();
        let changes = self.run_planner(view, all, stage, &is_purged, |planner| {
            let RepairPlanner { src, dots, .. } = planner;
            let merged = if earlier_changes.is_empty() {
                view.state
            } else {
                change::apply(src, dots, &view.state, PENDING_STAMP, earlier_changes)?
            };
            let changes = meeting.plan(planner, merged)?;
            let state = &merged;
            let is_ordered =
                self.changes_ordered_directory(IntentContext { src, state }, &changes)?;
            Ok((!is_ordered).then_some(changes))
        })?;
        Ok(changes.unwrap_or_default())
    }

    /// Commits the changes that `plan` makes of the current state. Returns whether there were any, or `None` if `plan` does.
    ///
    /// # Errors
    /// See [`Self::apply_changes_at`].
    pub fn repair_at(
        self: &Arc<Self>,
        path: &VolumePath,
        message: &'static str,
        plan: impl Fn(RepairPlanner<'_>, &RecordState) -> RecordResult<Option<Vec<RecordChange>>>
        + Send
        + 'static,
    ) -> VolumeResult<Option<bool>> {
        let volume = self.clone();
        let made = self.apply_changes_at(path, move |view, stage, _| {
            let objects = view.stage.clone();
            let changes = volume.run_planner(view, objects, stage, &|_| false, |planner| {
                Ok(plan(planner, &view.state)?)
            })?;
            VolumeResult::Ok(ChangeRequest {
                output: changes.as_ref().map(|changes| !changes.is_empty()),
                changes: changes.unwrap_or_default(),
                message: message.to_owned(),
            })
        });
        Ok(made??.0)
    }

    /// Runs `plan` on a scratch store over `objects`, and copies the blobs that its changes need to `stage`.
    fn run_planner(
        &self,
        view: &View,
        objects: Arc<dyn ObjectStore>,
        stage: &MemoryStore,
        is_purged: &dyn Fn(TypedBlob) -> bool,
        plan: impl FnOnce(RepairPlanner<'_>) -> VolumeResult<Option<Vec<RecordChange>>>,
    ) -> VolumeResult<Option<Vec<RecordChange>>> {
        let scratch = MemoryStore::over(objects);
        let changes = plan(RepairPlanner {
            src: self.store.source_of(&scratch),
            dots: &HeadAncestry::new(self.store.commit_context().objects, &view.heads),
            large: &*self.large,
            mint_id: &|| self.lock().allocate_file_id(),
            is_purged,
        })?;
        for blob in changes.iter().flatten().filter_map(RecordChange::blob) {
            if !blob.is_null() && !stage.has(&blob)? {
                let bytes = scratch.get(&blob, ObjectKind::Blob)?;
                stage.put(ObjectKind::Blob, Arc::unwrap_or_clone(bytes))?;
            }
        }
        Ok(changes)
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
        let mut leases = LeaseResolver::new(at, &self.ordered.directories())?;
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
