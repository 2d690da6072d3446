//! Keeps each volume as plain read-only files in the directory of `--checkout`.
//!
//! After each change of a view, `tree` brings the changed paths up to date. It leaves large files to
//! `large`, whose copies run one at a time beside it, because their content may have to be fetched.
//! `switch` then changes the links, in the order that `links` gives. `directory` remembers which files
//! are known to be right, so a start reads only the others. `readiness` says what the first checkout needs.
//!
//! Invariants: a file gets its name by a rename, when it is complete and durable. Only the job's own loop changes
//! names. Threads: one job, with disk access on blocking threads.

mod directory;
mod entry;
mod large;
mod links;
mod readiness;
mod switch;
#[cfg(test)]
mod tests;
mod tree;
mod volume_names;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::id::VolumeName;
use cellfs_base::jobs::{self, Jobs};
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::events::EventService;
use cellfs_cell::members::MemberService;
use cellfs_cell::service;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::wiring::CellServices;
use cellfs_control::failure::CommandResult;
use cellfs_replication::ReplicationService;
use cellfs_replication::levels::LevelService;
use cellfs_replication::wiring::ReplicaServices;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::directory::{CheckoutDirectory, has_been_complete};
use self::large::LargeFileCopy;
use self::readiness::CheckoutGoal;
use self::tree::VolumeCheckout;

/// The pause before failed paths are tried again, and the time without changes before the index is saved.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The pause between attempts to find the goal of the first checkout.
const GOAL_PAUSE: Duration = Duration::from_millis(300);

/// Writes the volumes to the checkout.
pub struct CheckoutService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) events: Arc<EventService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) levels: Arc<LevelService>,
    /// A message for each volume whose checkout lacks something.
    pub(crate) failures: Mutex<Vec<String>>,
}

cellfs_base::opaque_debug!(CheckoutService);

/// What the job knows of the checkout.
struct CheckoutState {
    directory: CheckoutDirectory,
    volumes: BTreeMap<VolumeName, VolumeCheckout>,
    /// Known while the first checkout is under way.
    goal: Option<CheckoutGoal>,
}

type FinishedCopy = (LargeFileCopy, io::Result<()>);

impl CheckoutService {
    /// Builds the service, without starting any job.
    pub fn new(cell: &CellServices, replicas: &ReplicaServices) -> Arc<Self> {
        service!(Self
            cell[options, stop, members, volumes, events, settings] replicas[replication, levels],
            failures: Default::default()
        )
    }

    /// Takes over the directory and starts the job, if the node has a checkout.
    pub async fn start(self: &Arc<Self>, jobs: &Jobs) -> CommandResult<()> {
        let Some(dir) = self.options.checkout.clone() else {
            return Ok(());
        };
        let cell = self.members.require_peers()?.cell();
        let open = self.blocking(move |this| {
            let others = [Some(&this.options.state), this.options.dir.as_ref()];
            CheckoutDirectory::open(&dir, cell, others.into_iter().flatten())
        });
        let directory = open.await?;
        let volumes = BTreeMap::new();
        let state = Arc::new(Mutex::new(CheckoutState {
            directory,
            volumes,
            goal: None,
        }));
        jobs.spawn_for("checkout", self, move |this| this.run(state.clone()));
        Ok(())
    }

    /// Returns the warnings for `cellfs status`.
    pub fn list_failures(&self) -> Vec<String> {
        let mut failures = lock(&self.failures).clone();
        if self.options.checkout.is_some() {
            let fetches = self.replication.fetches();
            failures.extend(
                fetches
                    .keys()
                    .map(|id| format!("the checkout of {id} waits for commits that are arriving")),
            );
        }
        failures
    }

    /// Returns whether the node has a checkout that has never been complete. Blocking.
    pub fn is_incomplete(&self) -> bool {
        let dir = self.options.checkout.as_ref();
        dir.is_some_and(|dir| !has_been_complete(dir))
    }

    async fn run(self: Arc<Self>, state: Arc<Mutex<CheckoutState>>) {
        // After a panic, everything is compared afresh.
        lock(&state).volumes.clear();
        let mut changes = self.events.subscribe();
        let mut retried_at = Instant::now();
        let mut running: Option<BoxFuture<'static, Option<FinishedCopy>>> = None;
        let mut finished = None;
        loop {
            changes.mark_unchanged();
            let retries = retried_at.elapsed() >= RETRY_PAUSE;
            if retries {
                retried_at = Instant::now();
            }
            let mut lacks_goal = self.is_incomplete() && lock(&state).goal.is_none();
            if lacks_goal {
                let goal = self.find_goal().await;
                lacks_goal = goal.is_none();
                lock(&state).goal = goal;
            }

            let done = finished.take();
            let wants_copy = running.is_none();
            let pass = self.blocking_with(&state, move |this, state| {
                Ok(this.update(&mut lock(state), done, retries, wants_copy))
            });
            if let Some(Some(mut copy)) = jobs::try_round("cannot update the checkout", pass).await
            {
                let work = jobs::run_blocking(move || {
                    let result = copy.run();
                    (copy, result)
                });
                running = Some(work.map(Result::ok).boxed());
            }
            tokio::select! {
                Ok(()) = changes.changed() => {}
                Some(copy) = OptionFuture::from(running.as_mut()) => (running, finished) = (None, copy),
                () = sleep(if lacks_goal { GOAL_PAUSE } else { RETRY_PAUSE }) => {
                    let save = self.blocking_with(&state, |_, state| Ok(lock(state).directory.save_index()?));
                    jobs::try_round("cannot save the index of the checkout", save).await;
                }
            }
        }
    }

    /// Applies a finished copy and the changes of all volumes. Returns the next copy. Blocking.
    fn update(
        &self,
        state: &mut CheckoutState,
        mut finished: Option<FinishedCopy>,
        retries: bool,
        wants_copy: bool,
    ) -> Option<LargeFileCopy> {
        let mut failures = Vec::new();
        let mut next = None;
        match state.directory.renew_claim() {
            Ok(false) => {}
            Ok(true) => state.volumes.clear(),
            Err(error) => {
                state.volumes.clear();
                *lock(&self.failures) = vec![format!(
                    "the directory of the checkout has vanished: {error}"
                )];
                return None;
            }
        }

        let open = self.volumes.all();
        let is_open = |tree: &VolumeCheckout| open.iter().any(|volume| tree.is_of(volume));
        state.volumes.retain(|_, tree| is_open(tree));
        for volume in open {
            let name = volume.name().clone();
            // A node that has lost its state must not replace the files with the few that it has.
            if self.volumes.is_awaited(&name) {
                state.volumes.remove(&name);
                continue;
            }
            let create = || VolumeCheckout::new(volume.clone(), self.volumes.history(&volume));
            let checkout = state.volumes.entry(name.clone()).or_insert_with(create);
            if let Some((copy, result)) = finished.take_if(|(copy, _)| *copy.volume() == name) {
                checkout.install(&mut state.directory, copy, result);
            }
            checkout.update(&mut state.directory, retries, &self.stop);
            if wants_copy && next.is_none() {
                next = checkout.begin_copy(&state.directory, &self.stop);
            }
            failures.extend(checkout.describe_lag());
        }

        let finished = volume_names::update_names(&mut state.directory, &self.volumes)
            .and_then(|()| state.note_completion());
        failures.extend(
            finished
                .err()
                .map(|error| format!("the checkout is outdated: {error}")),
        );
        *lock(&self.failures) = failures;
        next
    }
}

impl CheckoutState {
    /// Records the first complete checkout, once every volume has reached the goal.
    fn note_completion(&mut self) -> io::Result<()> {
        let Some(goal) = &self.goal else {
            return Ok(());
        };
        let mut volumes = self.volumes.iter();
        if volumes
            .all(|(id, checkout)| checkout.has_completed(goal.get(id).map_or(&[], Vec::as_slice)))
        {
            self.directory.mark_complete()?;
            self.goal = None;
        }
        Ok(())
    }
}
