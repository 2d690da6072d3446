//! Finds the pushed commits of the default branch, and keeps replaced commits out of its history.
//!
//! A node that has not yet received a forced push keeps committing on the old history, and the
//! merged view reaches that history again. All versions of cellfs must derive the same view, so
//! a further commit drops the old history before a client can fetch the view.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::stamp::Dot;
use cellfs_commits::VolumeResult;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_model::record::commit_graph::CommitGraph;
use cellfs_model::record::ref_markers::REPLACED;
use cellfs_model::record::refs::VolumeRefs;
use cellfs_model::record::removal::oid_list;
use cellfs_storage::git::objects::ObjectStore;
use serde::{Deserialize, Serialize};

use super::import::MERGE_MESSAGE;
use super::state::LineageCache;
use super::{PushReceiver, ReceiverSession};

const PUSHES_FILE: &str = "unmarked-pushes";

/// The result of a search for pushed commits that no marker names.
#[derive(Debug, Default, Serialize, Deserialize)]
struct UnmarkedPushes {
    /// The content commits whose history has been searched.
    #[serde(with = "oid_list")]
    searched: Vec<Oid>,
    #[serde(with = "oid_list")]
    found: Vec<Oid>,
}

impl UnmarkedPushes {
    /// Returns the saved result, as long as the view's history must contain what was searched.
    fn load(store: &VolumeStore, view: &View) -> VolumeResult<Self> {
        let was_forced = !store.ref_table(view)?.stored.values(REPLACED).is_empty();
        let saved: Option<(Vec<Dot>, Self)> = store.repo.load_derived(PUSHES_FILE);
        let is_stored = |id: &Oid| store.repo.has(id).unwrap_or(false);
        let is_valid = |(heads, pushes): &(Vec<Dot>, Self)| {
            !was_forced && view.contains(heads) && pushes.searched.iter().all(is_stored)
        };
        Ok(saved.filter(is_valid).unwrap_or_default().1)
    }
}

/// Lists the commits of git clients that `tips` reach, and `hidden` does not. The history can have pushes
/// without a marker.
fn find_pushes(graph: CommitGraph<'_>, tips: &[Oid], hidden: &[Oid]) -> VolumeResult<Vec<Oid>> {
    let mut pushes = Vec::new();
    for id in graph.range(tips, hidden)? {
        if !graph.node(id)?.by_cellfs {
            pushes.push(id);
        }
    }
    Ok(pushes)
}

impl PushReceiver {
    /// Searches the new commits for pushes, so that the volume's thread need not. `view` was taken at this count of
    /// prunes.
    pub fn prepare_fetch(&self, view: &View, prune_count: u64) -> VolumeResult<()> {
        let store = &self.store;
        let refs = &store.ref_table(view)?.stored;
        let mut hidden = refs.pushed_commits();
        let is_cut = !self.remover.removals()?.points.is_empty();
        if !refs.values(REPLACED).is_empty() || is_cut && !hidden.is_empty() {
            return Ok(());
        }

        let graph = store.graph(&*store.repo);
        let before = UnmarkedPushes::load(store, view)?;
        hidden.extend(before.searched);
        let searched = Vec::from_iter(view.contents());
        let found = [before.found, find_pushes(graph, &searched, &hidden)?].concat();
        let found = graph.independent(&found)?;
        let saved = (view.head_dots(), UnmarkedPushes { searched, found });
        Ok(store.repo.save_derived(PUSHES_FILE, prune_count, &saved)?)
    }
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

        let saved = UnmarkedPushes::load(self.store, view)?;
        hidden.extend(saved.searched);
        tips.extend(saved.found);
        tips.extend(find_pushes(graph, &[commit], &hidden)?);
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
