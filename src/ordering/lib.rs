//! Ordered directories: locks on all nodes, and changes that a majority of voters accepts.
//!
//! `config` is the setting that names the directories and the voters, and `setup` changes the setting. `group` reaches
//! the voters' leader, and `voter` is this node's part of the group. `keeper` holds one lease, `proposer` has a
//! volume's commits accepted, and `commits` moves the commits between nodes. `clients` serves the gateways.
//! `docs/dev/ordering.md` has the design.
//!
//! Invariant: without an ordered directory, the job only waits for the settings. Threads: the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::id::{LeaseId, VolumeName};
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::service;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::{MountedFolders, VolumeService};
use cellfs_cell::wiring::CellServices;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::request::RequestTable;
use cellfs_replication::wiring::ReplicaServices;
use cellfs_volume::Volume;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::commits::CommitCourier;
use self::config::OrderingConfig;
use self::group::VoterGroup;
use self::keeper::LeaseKeeper;
pub use self::log_file::{distrust_log, replace_lost_log};
pub use self::wire::ListedPathLock;

pub mod clients;
pub mod commands;
pub(crate) mod commits;
mod config;
mod deadlocks;
mod election;
pub(crate) mod group;
mod keeper;
mod log_file;
mod proposer;
pub mod reports;
mod setup;
mod snapshot_parts;
mod storage;
mod voter;
mod voters;
mod wire;

/// How often the job looks for new volumes and for failed tasks while directories are ordered.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that a stop waits for the voters.
const STEP_DOWN_MAX: Duration = Duration::from_secs(5);

/// Keeps this node's leases, and serves the other nodes as a voter and as a holder.
pub struct OrderingService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) folders: Arc<dyn MountedFolders>,
    /// This node's part in the group of voters.
    pub group: Arc<VoterGroup>,
    pub(crate) courier: Arc<CommitCourier>,
    pub(crate) state: OrderingTasks,
}

impl fmt::Debug for OrderingService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OrderingService").finish_non_exhaustive()
    }
}

/// What a node that steps down does with its idle leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdleLeases {
    /// The node remains the holder, because it restarts at once.
    Keep,
    /// The node gives the leases back, so that the next holder need not wait for them to expire.
    Release,
}

/// The tasks of the directories whose volumes are open here.
#[derive(Default)]
pub(crate) struct OrderingTasks {
    keepers: Mutex<BTreeMap<LeaseId, (Arc<LeaseKeeper>, tokio::task::AbortHandle)>>,
    proposers: Mutex<BTreeMap<VolumeName, (Arc<Volume>, tokio::task::AbortHandle)>>,
    /// Held while the setting is applied, so that an older state cannot follow a newer state.
    tasks: tokio::sync::Mutex<JoinSet<()>>,
    /// Held by a command that changes the setting.
    changing: tokio::sync::Mutex<()>,
}

impl OrderingService {
    /// Builds the service, without starting any job.
    pub fn new(cell: &CellServices, replicas: &ReplicaServices) -> Arc<Self> {
        let group =
            service!(VoterGroup cell[options, members, settings], state: Default::default());
        let courier = service!(CommitCourier cell[members, volumes] replicas[replication] [group]);
        service!(Self
            cell[members, settings, roles, volumes, folders] [group, courier],
            state: Default::default()
        )
    }

    /// Adds the handlers of the members' requests.
    pub fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        self.group.serve_requests(table);
        self.courier.serve_requests(table);
        table.serve(
            self,
            |this, peer, request: wire::RecallRequest| async move {
                let keeper = this
                    .keeper(request.lease.0)
                    .filter(|_| this.members.may_write(peer));
                Ok::<_, &str>(
                    keeper
                        .ok_or("the directory is not ordered here")?
                        .serve_recall(peer, request)
                        .await,
                )
            },
        );
        table.serve(self, |this, _, wire::LockWaitsRequest| async move {
            this.serve_lock_waits().await
        });
        table.serve(self, |this, peer, request: wire::BeginRequest| async move {
            if this.members.may_write(peer) {
                Ok(this.serve_begin(request).await.map_err(|error| error.what))
            } else {
                Err("the member may not ask this")
            }
        });
    }

    fn config(&self) -> Option<OrderingConfig> {
        self.group.config()
    }

    fn keeper(&self, lease: LeaseId) -> Option<Arc<LeaseKeeper>> {
        lock(&self.state.keepers)
            .get(&lease)
            .map(|(keeper, _)| keeper.clone())
    }

    /// Tells a volume which directories are ordered. The call precedes every other use of the volume. Blocking.
    pub fn attach(&self, volume: &Volume) -> cellfs_volume::VolumeResult<()> {
        let config = self.config();
        let ordered = &volume.ordered;
        let voted = ordered.voted_paths();
        let is_voter = config
            .as_ref()
            .is_some_and(|config| config.voters.contains(&self.members.id()));
        ordered
            .board()
            .is_voter
            .store(is_voter, std::sync::atomic::Ordering::SeqCst);
        ordered.set_directories(
            config
                .map(|config| config.directories_of(volume.name()))
                .unwrap_or_default(),
        )?;
        if ordered.voted_paths() != voted {
            self.courier.replication.scans.request(volume.name());
        }
        Ok(())
    }

    /// Makes the volumes and the tasks follow the setting.
    async fn apply_config(self: &Arc<Self>) -> CommandResult<()> {
        let mut tasks = self.state.tasks.lock().await;
        while let Some(ended) = tasks.try_join_next() {
            if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                jobs::note_error(
                    "a task for an ordered directory has panicked",
                    format!("{panic:?}"),
                );
            }
        }
        let attach_all = |this: &Arc<Self>| {
            let results =
                Vec::from_iter(this.volumes.all().iter().map(|volume| this.attach(volume)));
            Ok(results.into_iter().collect::<Result<(), _>>()?)
        };
        let attached = self.blocking(attach_all).await;
        let mut keepers = lock(&self.state.keepers);
        let mut proposers = lock(&self.state.proposers);
        let mut leases = BTreeSet::new();
        let mut names = BTreeSet::new();
        for volume in self.volumes.all() {
            let directories = volume.ordered.directories();
            for directory in &directories {
                leases.insert(directory.lease);
                let is_running = |(keeper, task): &(Arc<LeaseKeeper>, tokio::task::AbortHandle)| {
                    Arc::ptr_eq(&keeper.volume, &volume) && !task.is_finished()
                };
                if !keepers.get(&directory.lease).is_some_and(is_running) {
                    let keeper =
                        Arc::new(LeaseKeeper::new(self, volume.clone(), directory.clone()));
                    let task = tasks.spawn(keeper.clone().run());
                    if let Some((_, replaced)) = keepers.insert(directory.lease, (keeper, task)) {
                        replaced.abort();
                    }
                }
            }

            let known = proposers.get(volume.name());
            let is_running = known
                .is_some_and(|(served, task)| Arc::ptr_eq(served, &volume) && !task.is_finished());
            if !directories.is_empty() && names.insert(volume.name().clone()) && !is_running {
                let task = tasks.spawn(proposer::run(self.courier.clone(), volume.clone()));
                if let Some((_, replaced)) = proposers.insert(volume.name().clone(), (volume, task))
                {
                    replaced.abort();
                }
            }
        }

        keepers
            .extract_if(.., |lease, _| !leases.contains(lease))
            .for_each(|(_, (_, task))| task.abort());
        proposers
            .extract_if(.., |name, _| !names.contains(name))
            .for_each(|(_, (_, task))| task.abort());
        attached
    }

    /// The job.
    pub async fn run(self: Arc<Self>) {
        let follow = async {
            let mut settings = self.settings.watch();
            loop {
                settings.mark_unchanged();
                let applied =
                    jobs::try_round("cannot apply the ordered directories", self.apply_config())
                        .await;
                if self.config().is_some() || applied.is_none() {
                    drop(timeout(CHECK_INTERVAL, settings.changed()).await);
                } else {
                    drop(settings.changed().await);
                }
            }
        };
        let settle = async {
            let mut settings = self.settings.watch();
            let mut planned_voters = None;
            let mut unfinished_change = None;
            loop {
                settings.mark_unchanged();
                jobs::try_round("cannot list this node as a voter", self.settle_own_vote()).await;
                jobs::try_round(
                    "cannot end an interrupted change of the voters",
                    self.end_interrupted_change(&mut unfinished_change),
                )
                .await;
                jobs::try_round(
                    "cannot fill the seats of voters",
                    self.refill_seats(&mut planned_voters),
                )
                .await;
                jobs::try_round("cannot look for deadlocks", self.end_deadlocks()).await;
                match self.config() {
                    Some(_) => tokio::time::sleep(CHECK_INTERVAL).await,
                    None => drop(settings.changed().await),
                }
            }
        };
        tokio::join!(
            follow,
            settle,
            self.group.run(),
            self.courier.admit_accepted()
        );
    }

    /// Like `Self::step_down`, for a node that stops in any case.
    pub async fn step_down_or_warn(&self, leases: IdleLeases) {
        if let Err(error) = self.step_down(leases).await {
            tracing::warn!(
                "{}; the next start finds out what became of the last changes",
                error.what
            );
        }
    }

    /// Waits until the voters have this node's changes.
    pub async fn step_down(&self, leases: IdleLeases) -> CommandResult<()> {
        let keepers = Vec::from_iter(
            lock(&self.state.keepers)
                .values()
                .map(|(keeper, _)| keeper.clone()),
        );
        let all = keepers.iter().map(|keeper| keeper.step_down(leases));
        let done = timeout(STEP_DOWN_MAX, futures::future::try_join_all(all)).await;
        let silent = || CommandError::failed("the voters of the ordered directories do not answer");
        done.map_err(|_| silent())?.map(drop)
    }
}
