//! Applies a git push: decides each ref update, then records all accepted updates in one commit.
//!
//! Invariants: the decision uses the replicated state, never the ref files. The client gets "ok"
//! only after the record commit is durable. Pushes run on the volume's thread.

mod base;
mod clients;
mod default_branch;
pub(super) mod import;
pub(super) mod lineage;
mod positions;
mod stale_clone;
pub(super) mod state;
pub(super) mod upstream;
mod verdict;

use std::collections::BTreeMap;
use std::fs::File;

use super::chain::PreparedCommit;
use super::dots::HeadAncestry;
use super::view::View;
use super::worker::VolumeWorker;
use super::{RequestedRefUpdate, Volume, VolumeResult};
use crate::base::id::Oid;
use crate::model::record::change;
use crate::model::record::change::RecordChange;
use crate::model::record::ref_markers::{DEFAULT, put_note};
use crate::storage::git::incoming;
use crate::storage::git::objects::MemoryStore;
use import::BranchUpdate;

/// The outcome of one ref update. The client shows the text of a refusal.
pub type RefVerdict = Result<(), String>;

impl Volume {
    /// Whether a push drops commits from the default branch. The objects must be in the repository.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn rewrites_default_branch(&self, updates: &[RequestedRefUpdate]) -> VolumeResult<bool> {
        self.repo().refresh();
        let view = self.view();
        let (table, graph) = (self.ref_table(&view)?, self.graph(&*view.stage));
        // The verdict refuses an `old` that lacks a pushed commit, so a client cannot understate it.
        for update in updates.iter().filter(|update| update.name == table.default) {
            if let (Some(old), Some(new)) = (update.old, update.new)
                && graph.is_commit(old)?
                && graph.is_commit(new)?
                && !graph.contains(new, &[old])?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails if a peer would refuse the pushed objects, which would stop replication for good.
    pub(super) fn check_replicable(&self, updates: &[RequestedRefUpdate]) -> VolumeResult<()> {
        let new: Vec<Oid> = updates.iter().filter_map(|update| update.new).collect();
        let view = self.view();
        let mut have: Vec<Oid> = view.heads.iter().filter_map(|head| head.content).collect();
        let table = self.ref_table(&view)?;
        have.extend(
            updates
                .iter()
                .filter_map(|update| Some(table.visible.get(&update.name)?.to)),
        );
        Ok(incoming::check_sendable(self.repo(), &new, &have)?)
    }
}

impl VolumeWorker<'_> {
    /// See [`Volume::push`].
    pub(super) fn push(
        &mut self,
        updates: &[RequestedRefUpdate],
        atomic: bool,
    ) -> VolumeResult<Vec<RefVerdict>> {
        self.commit(false)?;
        self.drop_replaced_history()?;
        let volume = self.volume;
        volume.export_heads()?;
        // The packs written by git must be durable before a commit references the objects.
        File::open(volume.repo().pack_dir())?.sync_all()?;
        let view = volume.view();
        let table = volume.ref_table(&view)?;
        let decision = self.decide_push(&view, &table, updates, atomic)?;

        let stage = MemoryStore::over(view.stage.clone());
        let mut others = BTreeMap::new();
        let mut markers = Vec::new();
        let mut branch = None;
        for (update, _) in updates
            .iter()
            .zip(&decision.verdicts)
            .filter(|(_, v)| v.is_ok())
        {
            let Some(new) = update
                .new
                .filter(|_| decision.default.as_ref() == Some(&update.name))
            else {
                others.insert(update.name.clone(), update.new);
                continue;
            };
            if default_branch::is_undecided(&view, &table) {
                let note = put_note(&stage, &update.name, Some(new))?;
                markers.push(table.stored.replace_all(DEFAULT, Some(note)));
                others.insert(update.name.clone(), None);
            }
            branch = Some(self.find_push_base(&view, update.old, new)?);
        }
        let mut changes = table.plan_updates(volume.graph(&stage), others)?;
        changes.extend(markers);
        let accepted = updates
            .iter()
            .zip(&decision.verdicts)
            .filter(|it| it.1.is_ok());
        changes.extend(volume.excuse_missing_parents(
            &view,
            &stage,
            accepted.filter_map(|it| it.0.new),
        )?);
        self.record_push(&view, &stage, changes, branch.as_ref())?;
        Ok(decision.verdicts)
    }

    /// Makes one durable commit of ref changes and of an update of the default branch.
    fn record_push(
        &mut self,
        view: &View,
        stage: &MemoryStore,
        mut ref_changes: Vec<RecordChange>,
        branch: Option<&BranchUpdate>,
    ) -> VolumeResult<()> {
        if ref_changes.is_empty() && branch.is_none() {
            return Ok(());
        }
        let volume = self.volume;
        let (stamp, births) = self.next_stamp();
        let mut commit = PreparedCommit::checkpoint(view, stamp, births);
        let mut files = Vec::new();
        if let Some(branch) = branch {
            let imported = branch.import(volume, view, stage, &mut commit)?;
            ref_changes.extend(imported.markers);
            files = imported.files;
        }
        let dots = HeadAncestry::new(volume.repo().clone(), &view.heads);
        commit.state = change::apply(
            volume.source_of(stage),
            &dots,
            &commit.state,
            stamp,
            &ref_changes,
        )?;
        self.install_commit(view, stage, commit)?;
        self.pushed = files;
        // The push is durable. If the ref files fail now, the next git request writes them.
        if self.flush_held_or_warn()
            && let Some(branch) = branch
        {
            self.show_pushed_commit(branch.commit);
        }
        Ok(())
    }

    /// Advances the file of the default branch, unless a running fetch may rely on a later value.
    fn show_pushed_commit(&mut self, pushed: Oid) {
        let (volume, view) = (self.volume, self.volume.view());
        let mut advance = || -> VolumeResult<()> {
            self.track_pushed_tips(&view)?;
            let shown = volume.repo().get_ref(&volume.ref_table(&view)?.default);
            if volume
                .graph(&*view.stage)
                .contains(pushed, shown.as_slice())?
            {
                volume.write_default_ref(&view, pushed)?;
            }
            Ok(())
        };
        if let Err(error) = advance() {
            tracing::debug!(%error, "the next fetch updates the default branch");
        }
    }
}
