//! Turns a commit pushed to the default branch into records and into the next content commit.

use std::collections::HashMap;

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::stamp::Stamp;
use cellfs_commits::VolumeResult;
use cellfs_commits::chain::PreparedCommit;
use cellfs_commits::error::VolumeError;
use cellfs_commits::view::View;
use cellfs_commits::view::manifest_heads;
use cellfs_export::read_pointer;
use cellfs_model::merge::directory_renames::{DirectoryRename, move_subtrees};
use cellfs_model::merge::git_import::{self, ImportedChanges};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::left_behind::note_left_behind;
use cellfs_model::merge::retarget::retarget;
use cellfs_model::merge::unrecorded::UnrecordedCommits;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::commit::UnrecordedCommit;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::ref_markers::{PUSHED, PUSHED_STATE, REPLACED, note_replaced};
use cellfs_model::record::{commit as record_commit, git_commit};
use cellfs_removal::git_blob;
use cellfs_storage::chunk::pointer::parse_pointer;
use cellfs_storage::git::objects::{MemoryStore, ObjectStore};

use super::ReceiverSession;
use super::split_directories::{CarriedEntries, SplitDirectories};

/// The message of a content commit that joins a push with the folder's commits.
pub(super) const MERGE_MESSAGE: &str = "merge a push";

/// An accepted update of the default branch.
pub(super) struct BranchUpdate {
    /// The pushed commit.
    pub(super) commit: Oid,
    /// The state that the pusher knew. The push means the difference to this state.
    pub(super) base: View,
    /// Commits of other nodes that the pusher brought before their records arrived.
    pub(super) ahead: UnrecordedCommits,
    /// Whether the commit replaces the branch's history.
    pub(super) forced: bool,
}

impl ReceiverSession<'_> {
    /// Applies the update to `next`, which starts as a commit without changes on `view`.
    /// Adds the changes of the marker refs to `markers`.
    pub(super) fn import(
        &self,
        update: &BranchUpdate,
        view: &View,
        stage: &MemoryStore,
        next: &mut PreparedCommit,
        markers: &mut Vec<RecordChange>,
    ) -> VolumeResult<()> {
        let directories = self.plan_directories(update, view, next.stamp)?;
        let ImportedChanges {
            mut changes,
            refused,
        } = self.file_changes(update, view, stage, &directories.moves)?;
        if let Some(path) = refused.first() {
            return Err(VolumeError::PushedName(
                String::from_utf8_lossy(path).into(),
            ));
        }
        let large_files = self.resolve_lfs_pointers(view, stage, &mut changes)?;
        directories.splits.spare_empty_directories(&mut changes);
        let carried =
            self.carry_entries(&directories.splits, update, view, stage, next, &changes)?;
        // The pusher knows nothing of the carried entries, so the pusher's state leaves them out.
        let pushed_count = changes.len();
        changes.extend(carried.changes);
        changes.extend(self.end_interrupted_links(update.commit, view, stage)?);
        next.apply(&self.store.commit_context(), view, stage, &changes)?;
        next.unrecorded.clone_from(&update.ahead.commits);
        let mut parents = vec![update.commit];
        if !update.forced {
            parents.extend(view.contents());
        }
        self.store
            .merge_content(stage, next, parents, MERGE_MESSAGE)?;

        let mut pusher_state = None;
        if next.content != Some(update.commit) {
            next.keep_blobs(view, stage, &changes)?;
            if update.base.state != view.state {
                pusher_state = Some(self.store_pusher_state(
                    update,
                    view,
                    stage,
                    &changes[..pushed_count],
                    next.stamp,
                    next.content,
                )?);
            }
        } else {
            next.keep_blobs(view, stage, &large_files)?;
        }
        next.evidence.pusher_state = pusher_state;
        let refs = &self.store.ref_table(view)?.stored;
        markers.push(refs.replace_all(PUSHED, Some(update.commit)));
        markers.push(refs.replace_all(PUSHED_STATE, pusher_state));
        if update.forced {
            let note = note_replaced(self.store.graph(stage), refs, view.commit, update.commit)?;
            markers.push(refs.replace_all(REPLACED, Some(note)));
        }
        if !carried.left_behind.is_empty() {
            let at = IntentContext {
                src: self.store.source_of(stage),
                state: &next.state,
            };
            markers.push(note_left_behind(at, refs, &carried.left_behind)?);
        }
        Ok(())
    }

    /// Plans what follows the push's `changes` out of the split directories. `next` has no changes yet.
    fn carry_entries(
        &self,
        splits: &SplitDirectories,
        update: &BranchUpdate,
        view: &View,
        stage: &MemoryStore,
        next: &PreparedCommit,
        changes: &[RecordChange],
    ) -> VolumeResult<CarriedEntries> {
        if splits.splits.is_empty() {
            return Ok(CarriedEntries::default());
        }
        let mut pushed = next.clone();
        pushed.apply_to_state(&self.store.commit_context(), view, stage, changes)?;
        let src = self.store.source_of(stage);
        let states = [&view.state, &pushed.state].map(|state| IntentContext { src, state });
        Ok(splits.carry(states, update.commit)?)
    }

    /// Turns the git-lfs pointers whose content this node or a file of the view has into large files, so that no
    /// folder ever shows such a pointer. Returns the affected changes. Their blob in the tree stays the same.
    fn resolve_lfs_pointers(
        &self,
        view: &View,
        stage: &MemoryStore,
        changes: &mut [RecordChange],
    ) -> VolumeResult<Vec<RecordChange>> {
        let mut resolved = Vec::new();
        let mut in_view = None;
        for change in changes {
            if let RecordChange::Create { kind, blob, .. } | RecordChange::Write { kind, blob, .. } =
                change
                && *kind == FileKind::File
                && self.is_pointer(stage, blob)?
            {
                let mut head = self.writer.resolve_lfs_pointer(stage, blob)?;
                if head.is_none() && in_view.is_none() {
                    in_view = Some(self.list_pointers(view)?);
                }
                head = head.or_else(|| in_view.as_ref()?.get(blob).copied());
                if let Some(head) = head {
                    *kind = FileKind::Large;
                    *blob = head;
                    resolved.push(change.clone());
                }
            }
        }
        Ok(resolved)
    }

    /// Reads no long blob, which a small push can name at thousands of paths.
    fn is_pointer(&self, stage: &MemoryStore, blob: &Oid) -> VolumeResult<bool> {
        if self.store.repo.has(blob)? {
            return Ok(read_pointer(&self.store.repo, blob)?.is_some());
        }
        Ok(stage
            .find(blob)?
            .is_some_and(|object| parse_pointer(&object.data).is_some()))
    }

    /// Returns the manifest heads of the view's large files, by their pointers.
    fn list_pointers(&self, view: &View) -> VolumeResult<HashMap<Oid, Oid>> {
        let mut heads = Vec::new();
        self.store
            .visit_changed_records(None, view, |_, _, record| {
                heads.extend(manifest_heads(record));
            })?;
        let with_pointer = |head| Ok((git_blob(&*view.stage, FileKind::Large, head)?, head));
        heads.into_iter().map(with_pointer).collect()
    }

    /// Returns what the pusher changed, as changes that apply to both the base and `view`.
    pub(super) fn file_changes(
        &self,
        update: &BranchUpdate,
        view: &View,
        stage: &MemoryStore,
        directory_moves: &[DirectoryRename],
    ) -> VolumeResult<ImportedChanges> {
        stage.absorb(&update.base.stage);
        let src = self.store.source_of(stage);
        let tree = git_commit::read(stage, &update.commit)?.tree;
        let tree = self
            .export
            .import_tree(stage, &update.base, tree, directory_moves)?;
        let pushed = git_import::PushedCommit {
            base: &update.base.state,
            base_tree: move_subtrees(stage, update.base.tree, directory_moves)?,
            directory_moves,
            commit: update.commit,
            tree,
            current: &view.state,
            unrecorded: &update.ahead,
            now_ns: clock::now_ns(),
        };
        let intended = git_import::import_commit(src, pushed)?;
        let changes = retarget(src, &update.base.state, &view.state, intended.changes)?;
        Ok(ImportedChanges {
            changes,
            ..intended
        })
    }

    /// Stores the base with the pushed changes alone, as the base of the pusher's next push.
    ///
    /// The result has the form of a record commit but is never a head. Its versions have the same
    /// dots as the versions in the real commit `stamp`.
    pub(super) fn store_pusher_state(
        &self,
        update: &BranchUpdate,
        view: &View,
        stage: &MemoryStore,
        changes: &[RecordChange],
        stamp: Stamp,
        content: Option<Oid>,
    ) -> VolumeResult<Oid> {
        let mut alone = PreparedCommit::checkpoint(&update.base, stamp, 0);
        alone.apply(&self.store.commit_context(), view, stage, changes)?;
        self.store
            .merge_content(stage, &mut alone, vec![update.commit], MERGE_MESSAGE)?;
        // Under the real dot, the state would claim to have seen the folder writes before the
        // push.
        let branch = stamp.branch.of_pushers();
        let seen = record_commit::join_seen([&update.base.seen()[..], &[(branch, stamp.seq)]]);
        // Listing the pushes as carried makes a join drop the versions that later pushes replaced.
        let push = content.map(|content| UnrecordedCommit {
            dot: stamp.dot(),
            content,
        });
        let earlier = update.base.heads.iter().map(|head| &head.unrecorded[..]);
        let carried = record_commit::join_unrecorded(
            earlier.chain([push.as_slice(), &update.ahead.commits]),
            &seen,
        );
        let head = record_commit::RecordHeader {
            stamp: Stamp { branch, ..stamp },
            node: self.store.author.node,
            content: alone.content,
            files_created: 0,
            seen,
            unrecorded: carried,
            frontier: 0,
            rules: view.rules().unwrap_or_default(),
        };
        let new = record_commit::NewRecordCommit {
            head,
            state: alone.state,
            frontier: update.base.head_ids(),
            tips: Vec::new(),
        };
        Ok(record_commit::encode(stage, new)?)
    }
}
