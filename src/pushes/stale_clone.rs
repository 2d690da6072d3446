//! Refuses pushes to the default branch from clones that are older than the cut of the history.
//!
//! The node has lost the state on which such a clone builds. It would take the old files in the
//! clone for the pusher's changes, and bring back what was deleted since.

use cellfs_base::calendar::format_utc;
use cellfs_base::id::Oid;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::merge::view::dot_of;
use cellfs_model::record::commit::has_seen;
use cellfs_model::record::git_commit;
use cellfs_model::record::ref_markers::PUSHED;

use super::{ReceiverSession, RefVerdict};

impl ReceiverSession<'_> {
    /// Returns the marked pushes after the cut. Clones need not have the earlier ones.
    pub(super) fn pushes_since_cut(&self, view: &View) -> VolumeResult<Vec<Oid>> {
        let removals = self.remover.removals()?;
        let table = self.store.ref_table(view)?;
        let is_old = |dot| {
            removals
                .points
                .iter()
                .any(|point| has_seen(&point.seen, dot))
        };
        let pushes = table.stored.values(PUSHED).iter();
        let recent = pushes.filter(|push| !is_old(push.stamp.dot()));
        Ok(recent.map(|value| value.to).collect())
    }

    /// Checks that an update from `old` to `new` builds on the history that the node has.
    pub(super) fn check_clone_age(
        &mut self,
        view: &View,
        old: Option<Oid>,
        new: Oid,
    ) -> VolumeResult<RefVerdict> {
        let removals = self.remover.removals()?;
        let Some(from_ms) = self.remover.complete_from_ms(&removals) else {
            return Ok(Ok(()));
        };
        self.state.records.extend(view)?;
        let graph = self.store.graph(&*view.stage);
        let pushes = self.pushes_since_cut(view)?;
        let recorded = &self.state.records.by_content;
        let mut known = Vec::new();
        let mut expired = Vec::new();
        for id in graph.range(&[old.as_slice(), &[new]].concat(), &pushes)? {
            if recorded.contains_key(&id) || recorded.contains_key(&self.export.content_behind(id)?)
            {
                known.push(id);
            } else if dot_of(&git_commit::read(graph.objs, &id)?)
                .is_some_and(|dot| removals.stand_in(dot).is_some())
            {
                expired.push(id);
            }
        }

        let mut branch = self.export.head_commits(view)?;
        branch.extend(view.contents());
        let lost_its_push =
            pushes.is_empty() && !self.store.ref_table(view)?.stored.values(PUSHED).is_empty();
        let is_shallow = |id: &Oid| self.store.repo.is_shallow(id);
        if known.is_empty() && lost_its_push
            || !graph.range(&expired, &known)?.is_empty()
            || graph.range(&[new], &branch)?.iter().any(is_shallow)
        {
            let from = format_utc(i64::try_from(from_ms / 1000).unwrap_or(i64::MAX));
            return Ok(Err(format!(
                "this clone is older than the retention policy: the history before {from} was removed. \
                 Push to a new branch (git push origin HEAD:refs/heads/NAME), and clone again"
            )));
        }
        Ok(Ok(()))
    }
}
