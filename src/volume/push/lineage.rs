//! Finds the pushed commits of the default branch, and keeps replaced commits out of its history.
//!
//! A node that has not yet received a forced push keeps committing on the old history, and the
//! merged view reaches that history again. All versions of cellfs must derive the same view, so
//! a further commit cuts the old history off before a client can fetch the view.

use std::collections::HashSet;
use std::sync::Arc;

use super::import::mint_content;
use super::state::LineageCache;
use crate::base::id::Oid;
use crate::model::record::commit_graph::CommitGraph;
use crate::model::record::ref_markers::{PUSHED, REPLACED, put_note};
use crate::model::record::refs::VolumeRefs;
use crate::storage::git::objects::MemoryStore;
use crate::volume::VolumeResult;
use crate::volume::chain::PreparedCommit;
use crate::volume::view::View;
use crate::volume::worker::VolumeWorker;

/// Commits of earlier forced pushes that the [`REPLACED`] note keeps.
const EARLIER_REPLACED_MAX: usize = 1024;

fn marked_tips(refs: &VolumeRefs) -> Vec<Oid> {
    refs.values(PUSHED).iter().map(|value| value.to).collect()
}

/// Writes the [`REPLACED`] note for a forced push of `new` over the content commit `old`.
pub(in crate::volume) fn note_replaced(
    graph: CommitGraph<'_>,
    refs: &VolumeRefs,
    old: Option<Oid>,
    new: Oid,
) -> VolumeResult<Oid> {
    let dropped = graph.range(old.as_slice(), &[new])?;
    let all: HashSet<&Oid> = dropped.iter().collect();
    let tips = marked_tips(refs);
    let mut ids = Vec::new();
    for id in &dropped {
        // Every dropped commit reaches one of the oldest dropped commits.
        if tips.contains(id) || !graph.node(*id)?.parents.iter().any(|p| all.contains(p)) {
            ids.push(*id);
        }
    }
    let mut listed: HashSet<Oid> = ids.iter().copied().collect();
    let earlier = refs.replaced_commits(graph.objs)?.into_iter();
    ids.extend(
        earlier
            .filter(|id| listed.insert(*id))
            .take(EARLIER_REPLACED_MAX),
    );
    let lines: Vec<String> = ids.iter().map(Oid::to_string).collect();
    Ok(put_note(graph.objs, &lines.join("\n"), Some(new))?)
}

impl LineageCache {
    /// Returns the listed commits and their ancestors, as far as no pushed tip contains them.
    ///
    /// The ancestors count because a later push can bring back the oldest listed commit.
    fn replaced_history(
        &mut self,
        graph: CommitGraph<'_>,
        view: &View,
        refs: &VolumeRefs,
    ) -> VolumeResult<Arc<HashSet<Oid>>> {
        if let Some((_, commits)) = self
            .replaced
            .as_ref()
            .filter(|(id, _)| *id == view.state.refs)
        {
            return Ok(commits.clone());
        }
        let mut listed = refs.replaced_commits(graph.objs)?;
        listed.retain(|id| graph.objs.has(id).unwrap_or(true));
        let commits = Arc::new(HashSet::from_iter(
            graph.range(&listed, &marked_tips(refs))?,
        ));
        self.replaced = Some((view.state.refs, commits.clone()));
        Ok(commits)
    }
}

impl VolumeWorker<'_> {
    /// Returns the latest pushed commits: several after concurrent pushes to different nodes.
    pub(super) fn pushed_tips(&mut self, view: &View) -> VolumeResult<Vec<Oid>> {
        let Some(commit) = view.commit else {
            return Ok(Vec::new());
        };
        let graph = self.volume.graph(&*view.stage);
        let mut tips = self.volume.pushes_since_cut(view)?;
        let mut hidden = marked_tips(&self.volume.ref_table(view)?.stored);
        // A cut disconnects earlier pushes from the marked one, so they would look unmarked.
        if !hidden.is_empty() && !self.volume.gaps()?.points.is_empty() {
            return Ok(graph.independent(&tips)?);
        }
        if let Some((refs, walked, found)) = self.pushes.lineage.tips.take()
            && refs == view.state.refs
        {
            hidden.push(walked);
            tips.extend(found);
        }
        // Nodes of the first release accept pushes without setting a marker.
        for id in graph.range(&[commit], &hidden)? {
            if !graph.node(id)?.by_cellfs {
                tips.push(id);
            }
        }
        let tips = graph.independent(&tips)?;
        self.pushes.lineage.tips = Some((view.state.refs, commit, tips.clone()));
        Ok(tips)
    }

    /// Returns whether a commit that a client names is in the history of the view.
    pub(super) fn is_on_default_branch(&self, view: &View, id: Oid) -> VolumeResult<bool> {
        let Some(commit) = view.commit else {
            return Ok(false);
        };
        let graph = self.volume.graph(&*view.stage);
        let mut shown = vec![commit];
        for content in view.heads.iter().filter_map(|head| head.content) {
            shown.push(self.volume.exported(content)?);
        }
        Ok(graph.range(&[id], &shown)?.is_empty())
    }

    /// If the view reaches a replaced commit, commits the same files on the remaining history.
    pub(super) fn drop_replaced_history(&mut self) -> VolumeResult<()> {
        let (volume, view) = (self.volume, self.volume.view());
        let table = volume.ref_table(&view)?;
        let Some(commit) = view
            .commit
            .filter(|_| !table.stored.values(REPLACED).is_empty())
        else {
            return Ok(());
        };
        let graph = volume.graph(&*view.stage);
        let mut kept = volume.pushes_since_cut(&view)?;
        let replaced = self
            .pushes
            .lineage
            .replaced_history(graph, &view, &table.stored)?;
        let clean = self
            .pushes
            .lineage
            .clean
            .filter(|(refs, _)| *refs == view.state.refs);
        kept.extend(clean.map(|(_, commit)| commit));
        let mut tainted = HashSet::new();
        for id in graph.range(&[commit], &kept)?.into_iter().rev() {
            if replaced.contains(&id) || graph.node(id)?.parents.iter().any(|p| tainted.contains(p))
            {
                tainted.insert(id);
            } else {
                kept.push(id);
            }
        }
        if tainted.is_empty() {
            // The merge commit of several heads may never be stored, so it cannot become a parent.
            if view.heads.len() == 1 {
                self.pushes.lineage.clean = Some((view.state.refs, commit));
            }
            return Ok(());
        }
        let (stamp, births) = self.next_stamp();
        let stage = MemoryStore::over(view.stage.clone());
        let mut next = PreparedCommit::checkpoint(&view, stamp, births);
        mint_content(volume, &stage, &mut next, graph.independent(&kept)?)?;
        self.install_commit(&view, &stage, next)
    }
}
