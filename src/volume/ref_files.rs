//! Writes the refs and `HEAD` of the local repository, where git reads them.
//!
//! Invariant: the files are a projection of the view and decide nothing. A file that cannot be
//! written becomes a warning, affects no other file, and is retried at the next git request.
//! Lock order: `written`, then `table`, then the commit graph.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::dots::HeadAncestry;
use super::view::{HeadInfo, View};
use super::{Volume, VolumeResult, derive};
use crate::base::id::{NodeId, Oid};
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::model::merge::ref_table::RefTable;
use crate::model::record::commit_graph::{CommitGraph, GraphCache};
use crate::model::record::draft::DotResolver;
use crate::model::record::ref_markers::{PUSHED, REPLACED};
use crate::storage::git::objects::ObjectStore;

/// What a volume remembers about its refs.
#[derive(Debug, Default)]
pub(super) struct RefCache {
    graph: GraphCache,
    /// The latest table, with the id of the blob that the table was derived from.
    table: Mutex<Option<(Oid, Arc<RefTable>)>>,
    /// The table that the files show. `None` after a start or a failure.
    written: Mutex<Option<Arc<RefTable>>>,
}

/// New values of ref files. `None` removes a file.
type RefEdits = BTreeMap<String, Option<Oid>>;

impl Volume {
    pub(super) fn graph<'a>(&'a self, objs: &'a dyn ObjectStore) -> CommitGraph<'a> {
        CommitGraph {
            objs,
            cache: &self.refs.graph,
        }
    }

    /// Returns the default branch and all other refs of a view.
    ///
    /// # Errors
    /// If the store fails.
    pub fn ref_table(&self, view: &View) -> VolumeResult<Arc<RefTable>> {
        let mut cached = lock(&self.refs.table);
        if let Some((_, table)) = cached.as_ref().filter(|(id, _)| *id == view.state.refs) {
            return Ok(table.clone());
        }
        let stored = view.state.refs(self.source(view))?;
        let table = Arc::new(RefTable::derive(self.graph(&*view.stage), stored)?);
        *cached = Some((view.state.refs, table.clone()));
        Ok(table)
    }

    /// Returns the node that made a commit in the history of a view.
    #[must_use]
    pub fn author_of(&self, view: &View, stamp: Stamp) -> Option<NodeId> {
        let id = HeadAncestry::new(self.repo.clone(), &view.heads)
            .record_commit(stamp.dot())
            .ok()??;
        let head = derive::read_head(self.source(view), id).ok()?;
        (head.stamp.dot() == stamp.dot()).then_some(head.node)
    }

    /// Writes the heads as git refs. The refs only mirror the journal, which is authoritative.
    pub(super) fn write_refs(&self, view: &View, before: &View) {
        let name = |view, head: &HeadInfo| self.head_ref_name(view, head.stamp.branch);
        let mut edits: RefEdits = before
            .heads
            .iter()
            .map(|it| (name(before, it), None))
            .collect();
        edits.extend(view.heads.iter().map(|it| (name(view, it), Some(it.id))));
        // The old refs go last, so that the files always reach every commit.
        let (removals, writes): (RefEdits, RefEdits) =
            edits.into_iter().partition(|it| it.1.is_none());
        for (name, to) in writes.iter().chain(&removals) {
            if let Err(error) = self.repo.set_ref(name, to.as_ref()) {
                tracing::warn!(%error, name, "cannot write or delete a ref");
            }
        }
    }

    /// Compares all ref files with the view, and corrects them.
    pub(super) fn rewrite_ref_files(&self, view: &View) -> VolumeResult<()> {
        let mut written = lock(&self.refs.written);
        *written = None;
        *written = Some(self.write_ref_files(view, None)?);
        Ok(())
    }

    /// Forgets the ancestry of commits, after a prune.
    pub(super) fn forget_commit_graph(&self) {
        self.refs.graph.clear();
    }

    /// Brings the ref files up to date, or reports in `cellfs status` why that failed.
    pub(super) fn project_refs(&self, view: &View) {
        let mut written = lock(&self.refs.written);
        let result = self.write_ref_files(view, written.take());
        self.warn_about_refs(result.as_ref().err());
        *written = result.ok();
    }

    /// Points the file of the default branch at a commit.
    pub(super) fn write_default_ref(&self, view: &View, commit: Oid) -> VolumeResult<()> {
        let result = self
            .repo
            .set_ref(&self.ref_table(view)?.default, Some(&commit));
        let warning = result.as_ref().err().map(|cause| {
            format!(
                "git clients cannot fetch the default branch until its ref is writable: {cause}"
            )
        });
        self.set_warning("default ref", warning);
        Ok(result?)
    }

    fn warn_about_refs(&self, cause: Option<&super::VolumeError>) {
        let warning = cause.map(|cause| {
            format!(
                "git clients may see outdated refs, because the refs cannot be written: {cause}. \
                 The node tries again at the next git request"
            )
        });
        self.set_warning("refs", warning);
    }

    fn write_ref_files(
        &self,
        view: &View,
        before: Option<Arc<RefTable>>,
    ) -> VolumeResult<Arc<RefTable>> {
        let table = self.ref_table(view)?;
        let edits = match before {
            Some(before) if Arc::ptr_eq(&before, &table) => return Ok(table),
            Some(before) => edits_between(&before, &table),
            None => self.edits_from_disk(view, &table)?,
        };
        // Removals come first, because `f` must go before `f/x` can be written.
        let (removals, writes): (RefEdits, RefEdits) =
            edits.into_iter().partition(|(_, to)| to.is_none());
        let mut result = Ok(());
        for (name, to) in removals.iter().chain(&writes) {
            let outcome = self.repo.set_ref(name, to.as_ref());
            result = result.and(outcome);
        }
        self.repo.set_head(&table.default)?;
        result?;
        Ok(table)
    }

    /// Ref files are not synced, so after a crash any file may be damaged, lost or outdated.
    fn edits_from_disk(&self, view: &View, table: &RefTable) -> VolumeResult<RefEdits> {
        let mut edits = RefEdits::new();
        for (name, id) in self.repo.refs()? {
            match id {
                Some(id) if name == table.default && self.repo.has(&id)? => {}
                _ => drop(edits.insert(name, None)),
            }
        }
        for head in view.heads.iter() {
            edits.insert(self.head_ref_name(view, head.stamp.branch), Some(head.id));
        }
        edits.extend(
            table
                .visible
                .iter()
                .map(|(name, entry)| (name.clone(), Some(entry.to))),
        );
        Ok(edits)
    }
}

fn edits_between(old: &RefTable, new: &RefTable) -> RefEdits {
    let value = |table: &RefTable, name: &str| table.visible.get(name).map(|entry| entry.to);
    let names = old.visible.keys().chain(new.visible.keys());
    let changed = names.filter(|name| value(old, name) != value(new, name));
    let mut edits: RefEdits = changed
        .map(|name| (name.clone(), value(new, name)))
        .collect();
    // The default branch otherwise moves when a client fetches. A replaced commit must go at once.
    if old.default != new.default || old.stored.values(REPLACED) != new.stored.values(REPLACED) {
        edits.entry(old.default.clone()).or_insert(None);
        edits.insert(
            new.default.clone(),
            new.stored.values(PUSHED).first().map(|v| v.to),
        );
    }
    edits
}
