//! Finds the pushed commits of the default branch, and keeps replaced commits out of its history.
//!
//! A node that has not yet received a forced push keeps committing on the old history, and the
//! merged view reaches that history again. All versions of cellfs must derive the same view, so
//! a further commit drops the old history before a client can fetch the view.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_model::record::commit_graph::CommitGraph;
use cellfs_model::record::ref_markers::REPLACED;
use cellfs_model::record::refs::VolumeRefs;

use super::ReceiverSession;
use super::import::MERGE_MESSAGE;
use super::state::LineageCache;
use crate::VolumeResult;
use crate::history::view::View;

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
        if let Some((id, commits)) = &self.replaced
            && *id == view.state.refs
        {
            return Ok(commits.clone());
        }
        let mut listed = refs.replaced_commits(graph.objs)?;
        listed.retain(|id| graph.objs.has(id).unwrap_or(true));
        let commits = graph.range(&listed, &refs.pushed_commits())?;
        let commits = Arc::new(HashSet::from_iter(commits));
        self.replaced = Some((view.state.refs, commits.clone()));
        Ok(commits)
    }
}

impl ReceiverSession<'_> {
    /// Returns the latest pushed commits: several after concurrent pushes to different nodes.
    pub(super) fn pushed_tips(&mut self, view: &View) -> VolumeResult<Vec<Oid>> {
        let Some(commit) = view.commit else {
            return Ok(Vec::new());
        };
        let graph = self.store.graph(&*view.stage);
        let mut tips = self.pushes_since_cut(view)?;
        let mut hidden = self.store.ref_table(view)?.stored.pushed_commits();
        // A cut disconnects earlier pushes from the marked one, so they would look unmarked.
        if !hidden.is_empty() && !self.remover.removals()?.points.is_empty() {
            return Ok(graph.independent(&tips)?);
        }
        if let Some((refs, walked, found)) = self.state.lineage.tips.take()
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
        self.state.lineage.tips = Some((view.state.refs, commit, tips.clone()));
        Ok(tips)
    }

    /// Returns whether a commit that a client names is in the history of the view.
    pub(super) fn is_on_default_branch(&self, view: &View, id: Oid) -> VolumeResult<bool> {
        let Some(commit) = view.commit else {
            return Ok(false);
        };
        let graph = self.store.graph(&*view.stage);
        let mut shown = self.export.head_commits(view)?;
        shown.push(commit);
        Ok(graph.range(&[id], &shown)?.is_empty())
    }

    /// If the view reaches a replaced commit, commits the same files on the remaining history.
    pub(super) fn drop_replaced_history(&mut self) -> VolumeResult<()> {
        let view = self.store.view();
        let table = self.store.ref_table(&view)?;
        let was_forced = !table.stored.values(REPLACED).is_empty();
        let Some(commit) = view.commit.filter(|_| was_forced) else {
            return Ok(());
        };
        let graph = self.store.graph(&*view.stage);
        let mut kept = self.pushes_since_cut(&view)?;
        let lineage = &mut self.state.lineage;
        let replaced = lineage.replaced_history(graph, &view, &table.stored)?;
        let clean = lineage.clean.filter(|(refs, _)| *refs == view.state.refs);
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
                self.state.lineage.clean = Some((view.state.refs, commit));
            }
            return Ok(());
        }

        let stage = view.new_stage();
        let mut next = self.writer.next_commit(&view);
        let parents = graph.independent(&kept)?;
        self.store
            .merge_content(&stage, &mut next, parents, MERGE_MESSAGE)?;
        self.writer.install(&view, &stage, next)
    }
}
