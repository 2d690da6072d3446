//! Keeps the later purges and cuts of a former cell out of a cell that was brought back from its backup.
//!
//! The new cell begins each volume with a commit that sets the marker [`RESCUED`]. Every commit of that cell has seen the
//! marker's commit, and no commit of the former cell has, whoever wrote it and whatever the clocks said.
//!
//! Invariant: a node admits no head that brings a cut or a purge from a commit beside the marker. Threads: any.

use cellfs_base::id::{BranchId, Oid};
use cellfs_commits::VolumeResult;
use cellfs_commits::error::VolumeError;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::commit::{self, has_seen};
use cellfs_model::record::ref_markers::put_note;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::{RecordResult, refs};
use cellfs_storage::git::objects::ObjectStore;

use super::HistoryRemover;
use super::adopt::RemovalCommit;
use super::kept::walk_records;
use super::unfinished::RemovalWriter;

/// A note that names the node which has last brought the volume back from a backup.
pub(super) const RESCUED: &str = "refs/cellfs/rescued";

/// The topic of the warning on a node whose copy of a volume has later removals of the former cell.
pub const FORMER_COPY_WARNING: &str = "former-copy";

/// Returns whether a version vector has a branch in common with a view. The history of an unrelated cell has none.
fn is_related(view: &View, seen: &[(BranchId, u64)]) -> bool {
    let own = view.seen();
    let is_own = |branch: &BranchId| own.iter().any(|(known, _)| known == branch);
    seen.iter().any(|(branch, _)| is_own(branch))
}

impl HistoryRemover {
    /// Stores the note of [`RESCUED`] for this node.
    pub(super) fn put_rescue_note(&self, objs: &dyn ObjectStore) -> RecordResult<Oid> {
        put_note(objs, &format!("{}\n", self.store.author.node), None)
    }

    /// Commits that this node founds a new cell with the volume, unless it has done so already.
    pub fn commit_rescue(&self, writer: &mut dyn RemovalWriter) -> VolumeResult<()> {
        writer.commit_all()?;
        let view = self.store.view();
        let note = self.put_rescue_note(&view.new_stage())?;
        let markers = refs::get(&*view.stage, &view.state.refs)?;
        if view.heads.is_empty() || markers.values(RESCUED).iter().any(|value| value.to == note) {
            return Ok(());
        }

        let work = RemovalCommit {
            marks_rescue: true,
            ..RemovalCommit::default()
        };
        self.commit_removal(writer, &view, &*self.removals()?, work)
    }

    /// Fails if one of `view` and `head` is rescued, and the other has a later removal of the former cell. `theirs` are
    /// the removals of the head.
    pub(super) fn screen_rescue(
        &self,
        objs: &dyn ObjectStore,
        view: &View,
        head: &HeadInfo,
        theirs: &HistoryRemovals,
    ) -> VolumeResult<()> {
        if view.heads.is_empty() || head.state.refs == view.state.refs {
            return Ok(());
        }
        if self.is_former_copy(objs, view, head)? {
            let warning = "the members have brought it back from a backup, and this node's copy has a later purge or pruning, so \
                 no changes are exchanged. Run `cellfs node leave --force`, and join again: the node then sets its copy aside";
            self.store
                .warnings
                .set(FORMER_COPY_WARNING, Some(warning.to_owned()));
            return Err(VolumeError::UndoesRescue);
        }
        if brings_former_removal(objs, view, head, theirs)? {
            tracing::warn!(volume = %self.store.name, node = %head.node.short(), "refusing a later purge or pruning of the former cell");
            return Err(VolumeError::UndoesRescue);
        }
        Ok(())
    }

    /// Returns whether a head brings a rescue of this volume that lacks one of this node's removals.
    fn is_former_copy(
        &self,
        objs: &dyn ObjectStore,
        view: &View,
        head: &HeadInfo,
    ) -> VolumeResult<bool> {
        let markers = refs::get(objs, &head.state.refs)?;
        let mut rescues = markers.values(RESCUED).iter();
        let own = self.removals()?;
        Ok(rescues.any(|rescue| !view.contains(&[rescue.stamp.dot()]))
            && own.notes().any(|note| !head.has_seen(note.stamp.dot()))
            && is_related(view, &head.seen))
    }
}

/// Returns whether a head brings a removal that was made beside the rescue of the view.
fn brings_former_removal(
    objs: &dyn ObjectStore,
    view: &View,
    head: &HeadInfo,
    theirs: &HistoryRemovals,
) -> VolumeResult<bool> {
    let has_new_note = |removals: &HistoryRemovals| {
        let mut notes = removals.notes();
        notes.any(|note| !view.contains(&[note.stamp.dot()]))
    };
    let markers = refs::get(&*view.stage, &view.state.refs)?;
    let rescues = markers.values(RESCUED);
    if rescues.is_empty() || !has_new_note(theirs) {
        return Ok(false);
    }

    // The sender may have merged the rescue since, so its head alone does not tell.
    let history = theirs.cut_store(objs);
    let walk = walk_records(&history, vec![head.id], |record| {
        let follows_rescue = rescues
            .iter()
            .any(|rescue| has_seen(&record.seen, rescue.stamp.dot()));
        !follows_rescue || view.contains(&[record.stamp.dot()])
    })?;
    for end in walk.ends {
        if !view.contains(&[end.stamp.dot()])
            && has_new_note(&HistoryRemovals::read(objs, [end.state.refs])?)
            && is_related(view, &commit::decode(&history, &end.id)?.head.seen)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
