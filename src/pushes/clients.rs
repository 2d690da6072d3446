//! Chooses the value of the default branch that pushing clients are shown.
//!
//! git refuses a push by itself unless the clone has the advertised commit, and
//! `--force-with-lease` needs the very commit that the clone last saw. Clients are anonymous, so
//! the node counts the clones that have the latest push and advertises the oldest position.

use cellfs_base::id::Oid;
use cellfs_base::ref_update::{FetchReport, PushAdvertisement};
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::record::ref_markers::PUSHED;
use cellfs_storage::git::objects::ObjectStore;

use super::ReceiverSession;
use super::positions::join_ids;

impl ReceiverSession<'_> {
    /// Prepares the view and the ref files for a client that fetches.
    pub fn prepare_fetch(&mut self) -> VolumeResult<()> {
        // A clone of an empty volume receives no pack, so the clone is never counted.
        if self.store.view().commit.is_none() {
            self.state.clients.uncounted = true;
        }
        self.update_ref_files()
    }

    /// Cuts off replaced history and writes the ref files, retrying those that failed earlier.
    fn update_ref_files(&mut self) -> VolumeResult<()> {
        self.drop_replaced_history()?;
        self.writer.flush_held()?;
        self.ref_files.update(&self.store.view());
        Ok(())
    }

    /// Returns the pushed tips, and resets the positions if a push arrived since the last call.
    pub(super) fn track_pushed_tips(&mut self, view: &View) -> VolumeResult<Vec<Oid>> {
        let tips = self.pushed_tips(view)?;
        let table = self.store.ref_table(view)?;
        let mut epoch = join_ids(&tips);
        for push in table.stored.values(PUSHED) {
            epoch += &format!(" {}:{}", push.stamp.branch, push.stamp.seq);
        }
        if self.state.clients.epoch != epoch {
            let graph = self.store.graph(&*view.stage);
            self.state.clients.start_epoch(graph, epoch, &tips)?;
            self.state.clients.save(self.store);
        }
        Ok(tips)
    }

    /// Stores the view's commit, and returns the view with the commit that clients see of it.
    pub(super) fn export_current_view(&mut self) -> VolumeResult<(View, Option<Oid>)> {
        self.drop_replaced_history()?;
        let view = self.store.view();
        if let Some(commit) = view.commit
            && !self.store.repo.has(&commit)?
        {
            self.writer.checkpoint(&view)?;
        }
        let exported = view.commit.map(|id| self.export.commit(id)).transpose()?;
        self.writer.flush_held()?;
        Ok((self.store.view(), exported))
    }

    /// Updates the ref files and returns what a pushing client is told about the default branch.
    pub fn advertise(&mut self) -> VolumeResult<PushAdvertisement> {
        self.update_ref_files()?;
        let view = self.store.view();
        let tips = self.track_pushed_tips(&view)?;
        let clients = &mut self.state.clients;
        let mut haves = clients.served.clone();
        let value = match clients.positions.first() {
            _ if clients.shallow && !std::mem::take(&mut clients.reveal) => None,
            None if tips.len() > 1 => self.export_current_view()?.1,
            oldest => oldest.copied(),
        };
        let branch = self.store.ref_table(&view)?.default.clone();
        // Commits that a forced push replaced are not advertised in any form.
        let shown = self.store.repo.get_ref(&branch);
        let graph = self.store.graph(&*view.stage);
        let replaced = graph.range(&haves, shown.as_slice())?;
        haves.retain(|id| !replaced.contains(id));
        Ok(PushAdvertisement {
            branch,
            value,
            haves,
        })
    }

    /// Moves the position of the clone that is receiving a pack.
    pub fn note_fetch(&mut self, fetch: &FetchReport) -> VolumeResult<()> {
        self.drop_replaced_history()?;
        let view = self.store.view();
        let graph = self.store.graph(&*view.stage);
        let tips = self.track_pushed_tips(&view)?;
        let mut commits = Vec::new();
        for id in &fetch.wants {
            if graph.is_commit(*id)? {
                commits.push(*id);
            }
        }

        // The clone's new position is the latest commit of the default branch that it receives.
        let shown = self.store.shown_commit(&view)?;
        let mut shared = shown;
        if let Some(oldest_missing) = graph.range(shown.as_slice(), &commits)?.last() {
            let parents = graph.node(*oldest_missing)?.parents;
            let since_push = graph.range(shown.as_slice(), &tips)?;
            let wanted = since_push.into_iter().find(|id| fetch.wants.contains(id));
            shared = wanted.or_else(|| parents.first().copied());
        }

        let clients = &mut self.state.clients;
        clients.remember_served(&graph.independent(&commits)?);
        if let Some(commit) = shared
            && graph.contains(commit, &tips)?
        {
            clients.advance(graph, commit, fetch)?;
        }
        clients.save(self.store);
        Ok(())
    }
}
