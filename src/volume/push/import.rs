//! Turns a commit pushed to the default branch into records and into the next content commit.

use super::lineage::note_replaced;
use crate::base::id::{BranchId, FileId, Oid};
use crate::base::stamp::{Dot, Stamp};
use crate::model::merge::pushed_tree::have_same_files;
use crate::model::merge::retarget::retarget;
use crate::model::merge::unrecorded::UnrecordedCommits;
use crate::model::merge::{git_import, project, view as merge_view};
use crate::model::record::change;
use crate::model::record::change::RecordChange;
use crate::model::record::commit as record_commit;
use crate::model::record::commit::UnrecordedCommit;
use crate::model::record::git_commit;
use crate::model::record::model::FileKind;
use crate::model::record::ref_markers::{PUSHED, PUSHED_STATE, REPLACED};
use crate::storage::git::objects::MemoryStore;
use crate::volume::chain::{self, CommitRequest, PreparedCommit};
use crate::volume::dots::HeadAncestry;
use crate::volume::view::View;
use crate::volume::{Volume, VolumeResult};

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

/// The results of an import besides the new state.
pub(super) struct ImportOutcome {
    /// Changes of the marker refs.
    pub(super) markers: Vec<RecordChange>,
    /// The written files, which may be git-lfs pointers.
    pub(super) files: Vec<(FileId, Dot, Oid)>,
}

impl BranchUpdate {
    /// Applies the update to `next`, which starts as a commit without changes on `view`.
    pub(super) fn import(
        &self,
        volume: &Volume,
        view: &View,
        stage: &MemoryStore,
        next: &mut PreparedCommit,
    ) -> VolumeResult<ImportOutcome> {
        let changes = self.file_changes(volume, view, stage)?;
        apply_changes(volume, view, stage, &changes, next)?;
        next.unrecorded.clone_from(&self.ahead.commits);
        let mut parents = vec![self.commit];
        if !self.forced {
            parents.extend(view.heads.iter().filter_map(|head| head.content));
        }
        mint_content(volume, stage, next, parents)?;

        let mut pusher_state = None;
        if next.content != Some(self.commit) {
            let request = CommitRequest {
                stamp: next.stamp,
                births: next.births,
                changes: &changes,
                message: "",
            };
            next.keep_commit = chain::create_keep_commit(view, stage, next.content, &request)?;
            if self.base.state != view.state {
                pusher_state = Some(self.store_pusher_state(
                    volume,
                    view,
                    stage,
                    &changes,
                    (next.stamp, next.content),
                )?);
            }
        }
        let refs = &volume.ref_table(view)?.stored;
        let mut markers = vec![
            refs.replace_all(PUSHED, Some(self.commit)),
            refs.replace_all(PUSHED_STATE, pusher_state),
        ];
        if self.forced {
            let note = note_replaced(volume.graph(stage), refs, view.commit, self.commit)?;
            markers.push(refs.replace_all(REPLACED, Some(note)));
        }
        let written = changes.iter().filter(|c| c.kind() == Some(FileKind::File));
        let files = written.filter_map(|c| Some((c.id()?, next.stamp.dot(), c.blob()?)));
        Ok(ImportOutcome {
            markers,
            files: files.collect(),
        })
    }

    /// Returns what the pusher changed, as changes that apply to both the base and `view`.
    pub(super) fn file_changes(
        &self,
        volume: &Volume,
        view: &View,
        stage: &MemoryStore,
    ) -> VolumeResult<Vec<RecordChange>> {
        stage.absorb(&self.base.stage);
        let src = volume.source_of(stage);
        let tree = git_commit::read(stage, &self.commit)?.tree;
        let tree = volume.import_tree(stage, &self.base, tree)?;
        let pushed = git_import::PushedCommit {
            base: &self.base.state,
            base_tree: self.base.tree,
            commit: self.commit,
            tree,
            current: &view.state,
            unrecorded: &self.ahead,
        };
        let intended = git_import::import_commit(src, pushed)?;
        for path in intended.refused {
            let path = String::from_utf8_lossy(&path).into_owned();
            tracing::warn!(
                path,
                "a pushed path cannot be shown in mounts and exists only in git"
            );
        }
        Ok(retarget(
            src,
            &self.base.state,
            &view.state,
            intended.changes,
        )?)
    }

    /// Stores the base with the pushed changes alone, as the base of the pusher's next push.
    ///
    /// The result has the form of a record commit but is never a head. Its versions have the same
    /// dots as the versions in the real commit `stamp`.
    pub(super) fn store_pusher_state(
        &self,
        volume: &Volume,
        view: &View,
        stage: &MemoryStore,
        changes: &[RecordChange],
        (stamp, content): (Stamp, Option<Oid>),
    ) -> VolumeResult<Oid> {
        let mut alone = PreparedCommit::checkpoint(&self.base, stamp, 0);
        apply_changes(volume, view, stage, changes, &mut alone)?;
        mint_content(volume, stage, &mut alone, vec![self.commit])?;
        // Under the real dot, the state would claim to have seen the folder writes before the
        // push. Real branch ids are odd, so the even neighbor is free.
        let branch = BranchId(stamp.branch.0 & !1);
        let seen = record_commit::join_seen([&self.base.seen()[..], &[(branch, stamp.seq)]]);
        // Listing the pushes as carried makes a join drop the versions that later pushes replaced.
        let push = content.map(|content| UnrecordedCommit {
            dot: stamp.dot(),
            content,
        });
        let earlier = self
            .base
            .heads
            .iter()
            .map(|head| head.unrecorded.as_slice());
        let carried = record_commit::join_unrecorded(
            earlier.chain([push.as_slice(), &self.ahead.commits]),
            &seen,
        );
        let head = record_commit::RecordHeader {
            stamp: Stamp { branch, ..stamp },
            node: volume.node(),
            content: alone.content,
            files_created: 0,
            seen,
            unrecorded: carried,
            frontier: 0,
        };
        let frontier = self.base.heads.iter().map(|head| head.id).collect();
        let new = record_commit::NewRecordCommit {
            head,
            state: alone.state,
            frontier,
            tips: Vec::new(),
        };
        Ok(record_commit::encode(stage, new)?)
    }
}

/// Applies changes to the state and the tree of `next`.
pub(in crate::volume) fn apply_changes(
    volume: &Volume,
    view: &View,
    stage: &MemoryStore,
    changes: &[RecordChange],
    next: &mut PreparedCommit,
) -> VolumeResult<()> {
    let src = volume.source_of(stage);
    let dots = HeadAncestry::new(volume.repo().clone(), &view.heads);
    let state = change::apply(src, &dots, &next.state, next.stamp, changes)?;
    next.tree = project::project(src, Some((&next.state, next.tree)), &state)?;
    next.state = state;
    Ok(())
}

/// Gives `next` a content commit on `parents`. A parent that contains the other parents and has
/// the same files is used as it is.
pub(super) fn mint_content(
    volume: &Volume,
    stage: &MemoryStore,
    next: &mut PreparedCommit,
    parents: Vec<Oid>,
) -> VolumeResult<()> {
    mint_content_with(volume, stage, next, parents, "merge a push")
}

/// Like [`mint_content`], with the message of the commit.
pub(in crate::volume) fn mint_content_with(
    volume: &Volume,
    stage: &MemoryStore,
    next: &mut PreparedCommit,
    parents: Vec<Oid>,
    message: &str,
) -> VolumeResult<()> {
    if let [only] = volume.graph(stage).independent(&parents)?[..] {
        let tree = git_commit::read(stage, &only)?.tree;
        if have_same_files(stage, tree, next.tree)? {
            (next.content, next.tree) = (Some(only), tree);
            return Ok(());
        }
    }
    let author = volume.author();
    let new = merge_view::NewContentCommit {
        tree: next.tree,
        parents,
        dot: next.stamp.dot(),
        name: &author.name,
        email: &author.email(),
        seconds: volume.commit_context().author_seconds(next.stamp),
        message,
        placed: Vec::new(),
    };
    next.content = Some(merge_view::write_content_commit(stage, new)?);
    Ok(())
}
