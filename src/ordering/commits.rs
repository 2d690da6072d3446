//! Moves the commits of ordered directories between nodes. The voters get a commit before they accept. Any node can
//! fetch an accepted commit that ordinary replication has not brought yet.
//!
//! Invariant: a proposed commit is stored, but never admitted. Threads: the runtime, and blocking threads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::stamp::Dot;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::lease::OrderedHead;
use cellfs_network::request::RequestTable;
use cellfs_replication::ReplicationService;
use cellfs_storage::git::objects::ObjectStore;
use cellfs_volume::Volume;
use tokio::time::sleep;

use super::config::VoterSets;
use super::group::{GroupResult, VoterGroup};
use super::wire::StoreRequest;

/// How long a node waits for ordinary replication before fetching an accepted commit itself.
const ANNOUNCEMENT_PATIENCE: Duration = Duration::from_millis(200);
/// How often a voter looks for accepted commits that the author has not announced.
const ADMIT_INTERVAL: Duration = Duration::from_secs(1);

/// See the module documentation.
pub(crate) struct CommitCourier {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) group: Arc<VoterGroup>,
}

fn dots_of(heads: &[OrderedHead]) -> Vec<Dot> {
    heads.iter().map(|head| head.dot).collect()
}

/// What a voter does if the packs of a proposal lack objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IncompletePacks {
    /// The attempt ends without an error.
    GiveUp,
    /// The voter fetches the missing objects.
    FetchRest,
}

impl CommitCourier {
    pub(super) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, |this, peer, request: StoreRequest| async move {
            if this.members.may_write(peer) {
                Ok(this
                    .store(peer, request)
                    .await
                    .map_err(|error| error.what.chars().take(500).collect()))
            } else {
                Err("the member may not ask this")
            }
        });
    }

    /// Waits until a majority of `voters` has stored a commit. Returns the nodes that have the commit.
    pub(super) async fn store_on(
        &self,
        voters: &VoterSets,
        request: StoreRequest,
    ) -> GroupResult<Vec<NodeId>> {
        let me = self.members.id();
        let request = &request;
        let others = voters.all().into_iter().filter(|voter| *voter != me);
        let mut asked = FanOut::new(others, |voter| self.members.call(voter, request));
        let mut stored = vec![me];
        let mut failures = Vec::new();
        while !voters.is_majority(&stored) {
            match asked.next().await {
                Some((voter, Ok(Ok(())))) => stored.push(voter),
                Some((voter, Ok(Err(why)))) => {
                    failures.push(format!("{}: {why}", self.members.name_of(voter)));
                }
                Some((voter, Err(why))) => {
                    failures.push(format!("{}: {why}", self.members.name_of(voter)));
                }
                None => {
                    return Err(format!(
                        "no majority of the voters has stored the commit ({})",
                        failures.join("; ")
                    ));
                }
            }
        }
        Ok(stored)
    }

    async fn store(self: &Arc<Self>, from: NodeId, request: StoreRequest) -> CommandResult<()> {
        let volume = self.volumes.require(Some(request.volume.clone()))?;
        let request = Arc::new(request);
        // The parents of a proposal are usually stored here before their announcement arrives.
        if !request.packs.is_empty()
            && self
                .try_store(&volume, from, request.clone(), IncompletePacks::GiveUp)
                .await?
        {
            return Ok(());
        }
        self.await_commits(&volume, &request.base, timeouts::INQUIRY)
            .await?;
        self.try_store(&volume, from, request, IncompletePacks::FetchRest)
            .await
            .map(drop)
    }

    /// Returns `false` if the packs are not enough, and the missing objects may not be fetched.
    async fn try_store(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        from: NodeId,
        request: Arc<StoreRequest>,
        if_incomplete: IncompletePacks,
    ) -> CommandResult<bool> {
        self.blocking_with(volume, move |this, volume| {
            let _no_prune = volume.repo.lease();
            ReplicationService::store_unannounced_packs(volume, &request.packs);
            let is_here = |head: &OrderedHead| volume.repo.has(&head.id).unwrap_or(false);
            if if_incomplete == IncompletePacks::GiveUp && !request.heads.iter().all(is_here) {
                return Ok(false);
            }
            this.replication
                .fetch_unannounced(volume, from, &request.heads)?;
            request
                .heads
                .iter()
                .for_each(|head| volume.ordered.keep_proposal(from, head.id));
            let manifests = Vec::from_iter(request.large.iter().copied().map(Oid::from));
            if let Some(proposal) = request.heads.last() {
                volume.ordered.keep_proposed_content(*proposal, &manifests);
            }
            for manifest in &manifests {
                // A retained file outside the view would be dropped before the commit is admitted.
                volume.large.mark_cached_unless_retained(&[*manifest])?;
                volume.large.fetch_all(manifest)?;
            }
            if !request.large.is_empty() {
                volume.chunks()?.flush().map_err(CommandError::failed)?;
            }
            volume
                .journal
                .sync(volume.journal.last())
                .map_err(CommandError::failed)?;
            Ok(true)
        })
        .await
    }

    /// Waits for commits that replication brings. `patience` counts only while no fetch is running.
    pub(super) async fn await_commits(
        &self,
        volume: &Volume,
        dots: &[Dot],
        patience: Duration,
    ) -> CommandResult<()> {
        let mut active_at = Instant::now();
        let has_all = || async { volume.view().contains(dots).then_some(()) };
        while self.volumes.check_or_wait(has_all()).await.is_none() {
            if self.replication.fetches().contains_key(volume.name())
                && self.members.has_connected_peers()
            {
                active_at = Instant::now();
            }
            if active_at.elapsed() > patience {
                return Err(CommandError::failed("the latest commits have not arrived"));
            }
        }
        Ok(())
    }

    /// Admits the accepted commits in `heads` that are stored here. Returns whether the view contains all of `heads`.
    pub(super) async fn admit(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        heads: &[OrderedHead],
    ) -> CommandResult<bool> {
        let view = volume.view();
        let mut missing = heads.to_vec();
        missing.retain(|head| !view.contains(&[head.dot]));
        if missing.is_empty() {
            return Ok(true);
        }
        self.blocking_with(volume, move |this, volume| {
            let _no_prune = volume.repo.lease();
            let stored = missing
                .iter()
                .map(|head| head.id)
                .filter(|id| volume.repo.has(id).unwrap_or(false));
            let stored = Vec::from_iter(stored);
            if !stored.is_empty() {
                volume.admit(stored)?;
                this.replication.scans.request(volume.name());
                this.volumes.note_arrival();
            }
            Ok(volume.view().contains(&dots_of(&missing)))
        })
        .await
    }

    /// Makes the view contain accepted commits. Fetches missing commits from a voter or from the author.
    pub(super) async fn obtain(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        heads: &[OrderedHead],
    ) -> CommandResult<()> {
        let dots = dots_of(heads);
        let began = Instant::now();
        while !self.admit(volume, heads).await? {
            let Err(missing) = self
                .await_commits(volume, &dots, ANNOUNCEMENT_PATIENCE)
                .await
            else {
                break;
            };
            let connected = self.members.connected();
            let voters = self.group.config().map(|config| config.voters);
            // The author would have announced the commits, so the voters come first.
            let sources = voters
                .into_iter()
                .flatten()
                .chain(heads.iter().map(|head| head.node));
            let mut sources = Vec::from_iter(sources.filter(|source| connected.contains(source)));
            sources.sort_by_key(|source| heads.iter().any(|head| head.node == *source));
            for source in sources {
                let wanted = heads.to_vec();
                let fetch = self.blocking_with(volume, move |this, volume| {
                    this.replication.fetch_unannounced(volume, source, &wanted)
                });
                if fetch.await.is_ok() && self.admit(volume, heads).await? {
                    return Ok(());
                }
            }
            if began.elapsed() > timeouts::INQUIRY {
                return Err(missing);
            }
        }
        Ok(())
    }

    /// On a voter, admits the accepted commits whose author went away before the announcement.
    pub(super) async fn admit_accepted(self: &Arc<Self>) {
        let mut settings = self.group.settings.watch();
        loop {
            settings.mark_unchanged();
            let Some(config) = self.group.config() else {
                let _the_sender_outlives_the_job = settings.changed().await;
                continue;
            };
            let mut accepted = Vec::new();
            if let Some(voter) = self.group.running_voter().await {
                let applied = lock(&voter.registers.applied);
                let find = |(volume, directory): &(_, cellfs_model::lease::OrderedDirectory)| {
                    Some((
                        self.volumes.get(volume)?,
                        applied.registers.state(directory.lease)?.accepted.clone(),
                    ))
                };
                accepted.extend(config.directories.iter().filter_map(find));
            }
            // Usually the announcement comes meanwhile, and brings the signature that other nodes need.
            sleep(ADMIT_INTERVAL).await;
            for (volume, heads) in accepted {
                if let Err(error) = self.admit(&volume, &heads).await {
                    tracing::debug!(%error, "cannot admit an accepted commit yet");
                }
            }
        }
    }
}
