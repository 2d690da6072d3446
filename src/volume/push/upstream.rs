//! Relates the branch of a mirror's server to the volume's default branch.

use std::collections::HashSet;

use super::default_branch::is_undecided;
use super::{PushReceiver, ReceiverSession};
use crate::base::id::Oid;
use crate::storage::git::objects::ObjectStore;
use crate::volume::VolumeResult;

/// Where a commit of another repository stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamRelation {
    /// The repository lacks the commit.
    Unknown,
    /// The default branch contains the commit.
    Included,
    /// The default branch contained the commit until a forced push.
    Replaced,
    /// The commit has news. A push of it must also contain these earlier pushes.
    Ahead(Vec<Oid>),
}

impl PushReceiver {
    /// Returns whether the repository has a commit. If so, reads and exports the history, which for
    /// a long history must not hold up the volume's thread.
    pub(in crate::volume) fn load_history_of(&self, commit: Oid) -> VolumeResult<bool> {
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
    pub(in crate::volume) fn relation_to(&mut self, commit: Oid) -> VolumeResult<UpstreamRelation> {
        self.drop_replaced_history()?;
        let view = self.store.view();
        if self.is_on_default_branch(&view, commit)? {
            return Ok(UpstreamRelation::Included);
        }
        let (graph, mut tips) = (self.store.graph(&*view.stage), self.pushed_tips(&view)?);
        let refs = &self.store.ref_table(&view)?.stored;
        let replaced = HashSet::<Oid>::from_iter(refs.replaced_commits(graph.objs)?);
        let content = [self.export.content_behind(commit)?];
        let heads = view.head_ids();
        // The record commits reach everything that the volume ever had.
        if !replaced.is_empty()
            && graph.range(&content, &heads)?.is_empty()
            && (graph.range(&content, &tips)?.iter()).any(|id| replaced.contains(id))
        {
            return Ok(UpstreamRelation::Replaced);
        }
        let missing = graph.range(&tips, &[commit])?;
        tips.retain(|tip| missing.contains(tip));
        Ok(UpstreamRelation::Ahead(tips))
    }
}
