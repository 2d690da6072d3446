//! Interprets the pushes that the first release accepted without a marker. See [`cellfs_model::frozen`].

use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_commits::VolumeResult;
use cellfs_commits::derive;
use cellfs_commits::view::View;
use cellfs_model::merge::unrecorded::UnrecordedCommits;
use cellfs_model::merge::view::dot_of;
use cellfs_model::record::git_commit;
use cellfs_storage::git::objects::MemoryStore;

use super::ReceiverSession;
use super::base::BasePart;
use super::import::BranchUpdate;

impl ReceiverSession<'_> {
    /// Rebuilds the pusher's state of a push that the first release merged with folder writes.
    pub(super) fn replay_unmarked_push(
        &self,
        view: &View,
        scratch: &Arc<MemoryStore>,
        tip: Oid,
        marked: &[Oid],
    ) -> VolumeResult<Option<BasePart>> {
        let index = &self.state.records;
        if index.by_content.contains_key(&tip) {
            return Ok(None);
        }
        let src = self.store.source_of(&**scratch);
        let graph = self.store.graph(src.objs);
        for merge in graph.range(view.commit.as_slice(), &[tip])?.iter().rev() {
            if graph.node(*merge)?.parents.contains(&tip)
                && let Some(dot) = dot_of(&git_commit::read(src.objs, merge)?)
                && let Some(record) = index.by_dot.get(&dot)
            {
                let parts = self.recorded_parts(view, &graph.range(&[tip], marked)?)?;
                let base = self.join_parts(view, scratch, &parts)?;
                let update = BranchUpdate {
                    commit: tip,
                    base,
                    ahead: UnrecordedCommits::default(),
                    forced: false,
                };
                // That release moved no directories.
                let changes = self
                    .file_changes(&update, &update.base, scratch, &[])?
                    .changes;
                let stamp = derive::read_head(src, *record)?.stamp;
                let state =
                    self.store_pusher_state(&update, view, scratch, &changes, stamp, Some(*merge))?;
                return Ok(Some((dot, derive::read_head(src, state)?)));
            }
        }
        Ok(None)
    }
}
