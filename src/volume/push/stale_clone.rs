//! Refuses pushes to the default branch from clones that are older than the cut of the history.
//!
//! The node has lost the state on which such a clone builds. It would take the old files in the
//! clone for the pusher's changes, and bring back what was deleted since.

use super::RefVerdict;
use crate::base::calendar::format_utc;
use crate::base::id::Oid;
use crate::model::merge::view::dot_of;
use crate::model::record::commit::has_seen;
use crate::model::record::git_commit;
use crate::model::record::ref_markers::PUSHED;
use crate::volume::view::View;
use crate::volume::worker::VolumeWorker;
use crate::volume::{Volume, VolumeResult};

impl Volume {
    /// Returns the marked pushes after the cut. Clones need not have the earlier ones.
    pub(super) fn pushes_since_cut(&self, view: &View) -> VolumeResult<Vec<Oid>> {
        let (gaps, table) = (self.gaps()?, self.ref_table(view)?);
        let is_old = |dot| gaps.points.iter().any(|point| has_seen(&point.seen, dot));
        let recent = table
            .stored
            .values(PUSHED)
            .iter()
            .filter(|it| !is_old(it.stamp.dot()));
        Ok(recent.map(|value| value.to).collect())
    }
}

impl VolumeWorker<'_> {
    /// Checks that an update from `old` to `new` builds on the history that the node has.
    pub(super) fn check_clone_age(
        &mut self,
        view: &View,
        old: Option<Oid>,
        new: Oid,
    ) -> VolumeResult<RefVerdict> {
        let (volume, gaps) = (self.volume, self.volume.gaps()?);
        let Some(from_ms) = volume.complete_from_ms(&gaps) else {
            return Ok(Ok(()));
        };
        self.pushes.records.extend(view)?;
        let (graph, pushes) = (volume.graph(&*view.stage), volume.pushes_since_cut(view)?);
        let recorded = &self.pushes.records.by_content;
        let (mut known, mut expired) = (Vec::new(), Vec::new());
        for id in graph.range(&[old.as_slice(), &[new]].concat(), &pushes)? {
            if recorded.contains_key(&id) || recorded.contains_key(&volume.content_behind(id)?) {
                known.push(id);
            } else if dot_of(&git_commit::read(graph.objs, &id)?)
                .is_some_and(|dot| gaps.stand_in(dot).is_some())
            {
                expired.push(id);
            }
        }
        let mut branch = Vec::new();
        for content in view.heads.iter().filter_map(|head| head.content) {
            branch.extend([content, volume.exported(content)?]);
        }
        let lost_its_push =
            pushes.is_empty() && !volume.ref_table(view)?.stored.values(PUSHED).is_empty();
        if known.is_empty() && lost_its_push
            || !graph.range(&expired, &known)?.is_empty()
            || graph
                .range(&[new], &branch)?
                .iter()
                .any(|id| volume.repo().is_shallow(id))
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
