//! Relates the branch of a mirror's server to the volume's default branch.

use std::collections::HashSet;

use cellfs_base::id::Oid;
use cellfs_commits::VolumeResult;
use cellfs_storage::git::objects::ObjectStore;

use super::default_branch::is_undecided;
use super::{PushReceiver, ReceiverSession};

/// Where a commit of another repository stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamRelation {
    /// The repository lacks the commit.
    Unknown,
    /// The default branch contains the commit.
    Included,
    /// The default branch contained the commit until a forced push. A push that brings the commit
    /// back must also contain these pushes.
    Replaced(Vec<Oid>),
    /// The commit has news. A push of it must also contain these earlier pushes.
    Ahead(Vec<Oid>),
}

/// A forced push in another repository that dropped commits of the default branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamRewrite {
    /// The other repository's commit before the forced push.
    pub seen: Oid,
    /// Its commit now.
    pub tip: Oid,
    /// Whether the volume had one of the dropped commits before the other repository did.
    pub drops_own: bool,
    /// Whether the default branch contains `tip` already.
    pub is_rewind: bool,
    /// A commit of the default branch that contains `seen` and every push to the volume.
    pub ours: Oid,
    /// The latest commits below `ours` that `tip` lacks and that build on no dropped commit.
    pub kept: Vec<Oid>,
}

impl PushReceiver {
    /// Returns whether the repository has a commit. If so, reads and exports the history, which for
    /// a long history must not hold up the volume's thread.
    pub fn load_history_of(&self, commit: Oid) -> VolumeResult<bool> {
        self.store.repo.refresh();
        if !self.store.repo.has(&commit)? {
            return Ok(false);
        }
        self.export.catch_up()?;
        self.store.graph(&*self.store.repo).node(commit)?;
        Ok(true)
    }

    /// Returns the full name of the default branch, or `None` while the next push decides it.
    ///
    /// # Errors
    /// Fails if the refs cannot be read.
    pub fn decided_branch(&self) -> VolumeResult<Option<String>> {
        let view = self.store.view();
        let table = self.store.ref_table(&view)?;
        Ok((!is_undecided(&view, &table)).then(|| table.default.clone()))
    }
}

impl ReceiverSession<'_> {
    /// Finds out where a stored commit stands.
    pub fn relation_to(&mut self, commit: Oid) -> VolumeResult<UpstreamRelation> {
        self.drop_replaced_history()?;
        let view = self.store.view();
        if self.is_on_default_branch(&view, commit)? {
            return Ok(UpstreamRelation::Included);
        }

        let graph = self.store.graph(&*view.stage);
        let mut tips = self.pushed_tips(&view)?;
        let refs = &self.store.ref_table(&view)?.stored;
        let replaced = HashSet::<Oid>::from_iter(refs.replaced_commits(graph.objs)?);
        let content = [self.export.content_behind(commit)?];
        let heads = view.head_ids();
        // The record commits reach everything that the volume ever had.
        let is_replaced = !replaced.is_empty()
            && graph.range(&content, &heads)?.is_empty()
            && graph
                .range(&content, &tips)?
                .iter()
                .any(|id| replaced.contains(id));
        let missing = graph.range(&tips, &[commit])?;
        tips.retain(|tip| missing.contains(tip));
        Ok(if is_replaced {
            UpstreamRelation::Replaced(tips)
        } else {
            UpstreamRelation::Ahead(tips)
        })
    }

    /// Describes the move of another repository from `seen` to `tip`, if the move drops commits of
    /// the default branch. Commits up to `sent` count as the volume's own.
    pub fn find_rewrite(
        &mut self,
        seen: Oid,
        tip: Oid,
        sent: Option<Oid>,
    ) -> VolumeResult<Option<UpstreamRewrite>> {
        self.drop_replaced_history()?;
        let view = self.store.view();
        let graph = self.store.graph(&*view.stage);
        let dropped = graph.range(&[seen], &[tip])?;
        if dropped.is_empty() || !self.is_on_default_branch(&view, seen)? {
            return Ok(None);
        }

        let drops_own = match sent {
            Some(sent) if graph.is_commit(sent)? => {
                graph.range(&[seen], &[tip, sent])?.len() < dropped.len()
            }
            // A cut has removed `sent`, and only commits after the cut can be dropped.
            _ => false,
        };
        let mut known = self.pushed_tips(&view)?;
        known.push(seen);
        let ours = match graph.independent(&known)?[..] {
            [only] => only,
            _ => self.export_current_view()?.1.unwrap_or(seen),
        };
        let mut tainted = HashSet::<Oid>::from_iter(dropped);
        let mut clean = Vec::new();
        for id in graph.range(&[ours], &[tip])?.into_iter().rev() {
            let parents = graph.node(id)?.parents;
            if tainted.contains(&id) || parents.iter().any(|parent| tainted.contains(parent)) {
                tainted.insert(id);
            } else {
                clean.push(id);
            }
        }
        Ok(Some(UpstreamRewrite {
            seen,
            tip,
            drops_own,
            is_rewind: graph.contains(ours, &[tip])?,
            ours,
            kept: graph.independent(&clean)?,
        }))
    }
}
