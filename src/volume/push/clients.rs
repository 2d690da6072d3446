//! Chooses the value of the default branch that pushing clients are shown.
//!
//! git refuses a push by itself unless the clone has the advertised commit, and
//! `--force-with-lease` needs the very commit that the clone last saw. Clients are anonymous, so
//! the node counts the clones that have the latest push and advertises the oldest position.
//!
//! The positions are local hints in the file `git-clients`, which is not synced. Without the
//! file, the node advertises the last pushed commit, which every acceptable push contains.

use crate::base::id::Oid;
use crate::base::ref_update::{FetchReport, PushAdvertisement};
use crate::record::commit_graph::CommitGraph;
use crate::record::ref_markers::PUSHED;
use crate::store::objects::ObjectStore;
use crate::volume::view::View;
use crate::volume::worker::VolumeWorker;
use crate::volume::{Volume, VolumeResult};

const FILE_NAME: &str = "git-clients";
/// Most clones that are tracked, and most served commits that are remembered.
const TRACKED_MAX: usize = 64;

/// Where the clones stand that could push to the default branch.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct ClientPositions {
    /// Identifies the pushes that the positions follow. Empty before the first push.
    epoch: String,
    /// One commit for each clone, oldest first.
    positions: Vec<Oid>,
    /// Commits that clients recently fetched or pushed, on any branch.
    served: Vec<Oid>,
    /// Some clones were not counted, so the advertised value must not advance.
    uncounted: bool,
    /// A shallow clone lacks the oldest position, so no value suits all clones.
    shallow: bool,
    /// The next advertisement ignores `shallow`, to let a refused forced push succeed.
    reveal: bool,
}

impl ClientPositions {
    pub(super) fn load(volume: &Volume) -> Self {
        let text = std::fs::read_to_string(volume.dir().join(FILE_NAME)).unwrap_or_default();
        Self::parse(&text, &**volume.repo()).unwrap_or_else(|| {
            let table = volume.ref_table(&volume.view());
            let was_served = table
                .ok()
                .and_then(|table| volume.repo().get_ref(&table.default));
            Self {
                served: was_served.into_iter().collect(),
                uncounted: was_served.is_some(),
                ..Self::default()
            }
        })
    }

    fn parse(text: &str, objs: &dyn ObjectStore) -> Option<Self> {
        let id = |hex: &str| {
            Oid::from_hex(hex.as_bytes())
                .ok()
                .filter(|id| objs.has(id).unwrap_or(false))
        };
        let ids = |line: &str| {
            line.split_whitespace()
                .map(id)
                .collect::<Option<Vec<Oid>>>()
        };
        let mut lines = text.lines();
        Some(Self {
            epoch: lines.next()?.to_owned(),
            positions: ids(lines.next()?)?,
            served: ids(lines.next()?)?,
            uncounted: lines.next()?.parse().ok()?,
            shallow: lines.next()?.parse().ok()?,
            reveal: false,
        })
    }

    fn save(&self, volume: &Volume) {
        let (positions, served) = (join_ids(&self.positions), join_ids(&self.served));
        let text = format!(
            "{}\n{positions}\n{served}\n{}\n{}\n",
            self.epoch, self.uncounted, self.shallow
        );
        if let Err(error) = std::fs::write(volume.dir().join(FILE_NAME), text) {
            tracing::debug!(%error, "cannot save the positions of git clients");
        }
    }

    /// Returns whether a clone stands at this commit.
    pub(super) fn holds(&self, commit: Oid) -> bool {
        self.positions.contains(&commit)
    }

    pub(super) fn reveal_once(&mut self) {
        self.reveal = self.shallow;
    }

    fn remember_served(&mut self, commits: &[Oid]) {
        self.served.retain(|id| !commits.contains(id));
        self.served.splice(..0, commits.iter().copied());
        self.served.truncate(TRACKED_MAX);
    }

    /// Starts over after a push. Only the pusher has the commit, unless the node served it before.
    fn start_epoch(
        &mut self,
        graph: CommitGraph<'_>,
        epoch: String,
        tips: &[Oid],
    ) -> VolumeResult<()> {
        self.epoch = epoch;
        self.uncounted = tips.len() == 1 && graph.range(tips, &self.served)?.is_empty();
        self.shallow = false;
        self.positions = if tips.len() == 1 {
            tips.to_vec()
        } else {
            Vec::new()
        };
        self.remember_served(tips);
        Ok(())
    }

    /// Moves the clone that reported one of the positions to `commit`, or counts a new clone.
    fn advance(
        &mut self,
        graph: CommitGraph<'_>,
        commit: Oid,
        fetch: &FetchReport,
    ) -> VolumeResult<()> {
        self.uncounted |= self.positions.len() >= TRACKED_MAX;
        if !self.uncounted {
            if let Some(at) = self
                .positions
                .iter()
                .rposition(|id| fetch.haves.contains(id))
            {
                self.positions.remove(at);
            }
            let generation = graph.node(commit)?.generation;
            let is_older = |id: &Oid| {
                graph
                    .node(*id)
                    .is_ok_and(|node| node.generation <= generation)
            };
            self.positions
                .insert(self.positions.partition_point(is_older), commit);
        }
        let is_ahead = self.positions.first() != Some(&commit);
        self.shallow = is_ahead && (self.shallow || fetch.deepens);
        Ok(())
    }
}

fn join_ids(ids: &[Oid]) -> String {
    ids.iter().map(Oid::to_string).collect::<Vec<_>>().join(" ")
}

impl Volume {
    /// Updates the ref files and returns what a pushing client is told about the default branch.
    ///
    /// # Errors
    /// If the store or the journal fails.
    pub fn advertise_for_push(&self) -> VolumeResult<PushAdvertisement> {
        self.run_on_worker(|worker| worker.advertise_for_push())?
    }

    /// Notes that a client with write access is receiving a pack.
    ///
    /// # Errors
    /// If the store fails.
    pub fn note_fetch(&self, fetch: FetchReport) -> VolumeResult<()> {
        self.run_on_worker(move |worker| worker.note_fetch(&fetch))?
    }
}

impl VolumeWorker<'_> {
    /// Prepares the view and the ref files for a client that fetches.
    pub(in crate::volume) fn prepare_fetch(&mut self) -> VolumeResult<()> {
        // A clone of an empty volume receives no pack, so the clone is never counted.
        if self.volume.view().commit.is_none() {
            self.pushes.clients.uncounted = true;
        }
        self.update_ref_files()
    }

    /// Cuts off replaced history and writes the ref files, retrying those that failed earlier.
    fn update_ref_files(&mut self) -> VolumeResult<()> {
        self.drop_replaced_history()?;
        self.flush_held()?;
        self.volume.project_refs(&self.volume.view());
        Ok(())
    }

    /// Returns the pushed tips, and resets the positions if a push arrived since the last call.
    pub(super) fn track_pushed_tips(&mut self, view: &View) -> VolumeResult<Vec<Oid>> {
        let tips = self.pushed_tips(view)?;
        let table = self.volume.ref_table(view)?;
        let mut epoch = join_ids(&tips);
        for push in table.stored.values(PUSHED) {
            epoch += &format!(" {}:{}", push.stamp.branch, push.stamp.seq);
        }
        if self.pushes.clients.epoch != epoch {
            self.pushes
                .clients
                .start_epoch(self.volume.graph(&*view.stage), epoch, &tips)?;
            self.pushes.clients.save(self.volume);
        }
        Ok(tips)
    }

    /// Stores the view's commit, and returns the view with the commit that clients see of it.
    pub(super) fn export_current_view(&mut self) -> VolumeResult<(View, Option<Oid>)> {
        self.drop_replaced_history()?;
        let view = self.volume.view();
        if let Some(commit) = view.commit
            && !self.volume.repo().has(&commit)?
        {
            self.checkpoint(&view)?;
        }
        let exported = view.commit.map(|id| self.volume.exported(id)).transpose()?;
        self.flush_held()?;
        Ok((self.volume.view(), exported))
    }

    fn advertise_for_push(&mut self) -> VolumeResult<PushAdvertisement> {
        self.update_ref_files()?;
        let view = self.volume.view();
        let tips = self.track_pushed_tips(&view)?;
        let clients = &mut self.pushes.clients;
        let haves = clients.served.clone();
        let value = match clients.positions.first() {
            _ if clients.shallow && !std::mem::take(&mut clients.reveal) => None,
            None if tips.len() > 1 => self.export_current_view()?.1,
            oldest => oldest.copied(),
        };
        let branch = self.volume.ref_table(&view)?.default.clone();
        // Commits that a forced push replaced are not advertised in any form.
        let shown = self.volume.repo().get_ref(&branch);
        let replaced = self
            .volume
            .graph(&*view.stage)
            .range(&haves, shown.as_slice())?;
        let haves = haves
            .into_iter()
            .filter(|id| !replaced.contains(id))
            .collect();
        Ok(PushAdvertisement {
            branch,
            value,
            haves,
        })
    }

    fn note_fetch(&mut self, fetch: &FetchReport) -> VolumeResult<()> {
        self.drop_replaced_history()?;
        let (volume, view) = (self.volume, self.volume.view());
        let graph = volume.graph(&*view.stage);
        let tips = self.track_pushed_tips(&view)?;
        let mut commits = Vec::new();
        for id in &fetch.wants {
            if graph.is_commit(*id)? {
                commits.push(*id);
            }
        }
        // The clone's new position is the latest commit of the default branch that it receives.
        let shown = volume.repo().get_ref(&volume.ref_table(&view)?.default);
        let mut shared = shown;
        if let Some(oldest_missing) = graph.range(shown.as_slice(), &commits)?.last() {
            let parents = graph.node(*oldest_missing)?.parents;
            let wanted = graph
                .range(shown.as_slice(), &tips)?
                .into_iter()
                .find(|id| fetch.wants.contains(id));
            shared = wanted.or_else(|| parents.first().copied());
        }
        let clients = &mut self.pushes.clients;
        clients.remember_served(&graph.independent(&commits)?);
        if let Some(commit) = shared
            && graph.contains(commit, &tips)?
        {
            clients.advance(graph, commit, fetch)?;
        }
        clients.save(volume);
        Ok(())
    }
}
