//! Relates the branch of a mirror's server to the volume's default branch.

use std::collections::HashSet;

use super::default_branch::is_undecided;
use crate::base::id::Oid;
use crate::storage::git::objects::ObjectStore;
use crate::volume::worker::VolumeWorker;
use crate::volume::{Volume, VolumeResult};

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

impl Volume {
    /// Finds out where a commit stands.
    ///
    /// # Errors
    /// Fails if the store does.
    pub fn relation_to(&self, commit: Oid) -> VolumeResult<UpstreamRelation> {
        self.repo.refresh();
        if !self.repo.has(&commit)? {
            return Ok(UpstreamRelation::Unknown);
        }
        self.export_heads()?;
        // Reading a long history for the first time must not hold up the volume's thread.
        self.graph(&*self.repo).node(commit)?;
        self.run_on_worker(move |worker| worker.relation_to(commit))?
    }

    /// Returns whether the default branch has the commit `seen`, which a server's branch had before
    /// it moved to `tip`, although `tip` lacks that commit.
    ///
    /// # Errors
    /// Fails if the store does.
    pub fn would_push_back(&self, seen: Oid, tip: Oid) -> VolumeResult<bool> {
        Ok(seen != tip
            && self.relation_to(seen)? == UpstreamRelation::Included
            && self.repo.has(&tip)?
            && !self.graph(&*self.repo).contains(tip, &[seen])?)
    }

    /// Returns the full name of the default branch, or `None` while the next push decides it.
    ///
    /// # Errors
    /// Fails if the refs cannot be read.
    pub fn decided_branch(&self) -> VolumeResult<Option<String>> {
        let view = self.view();
        let table = self.ref_table(&view)?;
        Ok((!is_undecided(&view, &table)).then(|| table.default.clone()))
    }
}

impl VolumeWorker<'_> {
    fn relation_to(&mut self, commit: Oid) -> VolumeResult<UpstreamRelation> {
        self.drop_replaced_history()?;
        let (volume, view) = (self.volume, self.volume.view());
        if self.is_on_default_branch(&view, commit)? {
            return Ok(UpstreamRelation::Included);
        }
        let (graph, mut tips) = (volume.graph(&*view.stage), self.pushed_tips(&view)?);
        let replaced = volume
            .ref_table(&view)?
            .stored
            .replaced_commits(graph.objs)?;
        let replaced: HashSet<Oid> = replaced.into_iter().collect();
        let content = [volume.content_behind(commit)?];
        let heads: Vec<Oid> = view.heads.iter().map(|head| head.id).collect();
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
