//! Makes it safe for this node to answer at the level `leader`, also while the leader changes.
//!
//! The order of the owners only tells where a request goes. Before answering, the node asks every reachable host of the
//! volume for the host's state of the path, and waits for the missing commits. For a write, the same question asks for
//! the turn, so no other node judges the path.
//!
//! Invariant: nothing is remembered between requests that could make an answer wrong. Threads: the
//! runtime, with disk access on blocking threads.

mod turns;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::local_wait;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::request::{RequestError, RequestRefusal, RequestTable};
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::{PathChange, PathReader, PathResult, PathVisibility};
use futures::future::join_all;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use self::turns::{TurnTable, common_ancestor};
use self::wire::{KeyState, TurnRequest};
use crate::levels::counting::ReplicaState;
use crate::levels::wire::{ReplicaClaim, ReplicaItem};

/// The pause before the hosts are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// A node that waits longer for commits gives up its turn, and lets the next owner lead meanwhile.
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(1);
/// The shortest wait for the other hosts, whatever timeout the client gives.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// The longest that a stop waits until the other hosts have the writes that this node has judged.
const STEP_DOWN_MAX: Duration = Duration::from_secs(8);

/// Takes turns for this node, and grants turns to other nodes.
pub struct LeaderService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) state: Mutex<LeaderState>,
    pub(crate) turn_closed: Notify,
}

cellfs_base::opaque_debug!(LeaderService);

#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    turns: TurnTable,
    is_stepping_down: bool,
    /// The volumes in which any node has asked for a turn since this node started.
    judged: BTreeSet<VolumeName>,
    /// The commits that took too long to arrive, and the host that has the commits.
    lacking: BTreeMap<VolumeName, (NodeId, Vec<Dot>)>,
}

/// The right to judge writes to a path. The commit must be in the view before the turn is dropped.
pub struct JudgingTurn {
    service: Arc<LeaderService>,
    ticket: u64,
}

cellfs_base::opaque_debug!(JudgingTurn);

impl Drop for JudgingTurn {
    fn drop(&mut self) {
        lock(&self.service.state).turns.close(self.ticket);
        self.service.turn_closed.notify_waiters();
    }
}

/// Why this node has not answered as the leader. The node has changed nothing.
#[derive(Debug)]
pub enum LeadError {
    /// This node is giving the lead up.
    SteppingDown,
    /// The time of the request has run out.
    TimedOut,
    /// Another error has ended the attempt.
    Failed(CommandError),
}

/// The answers of the reachable hosts.
type HostStates = Vec<(NodeId, KeyState)>;

impl LeaderService {
    /// Returns whether this node should accept requests as the leader. A wrong yes only costs time.
    pub fn is_fit(&self, volume: &VolumeName) -> bool {
        if self.volumes.is_awaited(volume) {
            return false;
        }
        let lacking = {
            let state = lock(&self.state);
            if state.is_stepping_down {
                return false;
            }
            state.lacking.get(volume).cloned()
        };
        let is_behind = lacking.is_some_and(|(host, dots)| self.awaits(volume, host, &dots));
        if !is_behind {
            lock(&self.state).lacking.remove(volume);
        }
        !is_behind
    }

    /// Fails once this node has begun to stop. Must follow the questions on which an answer rests: a node that
    /// stops loses its links, and would take the lack of answers for a lack of news.
    pub fn check_in_office(&self) -> Result<(), LeadError> {
        if lock(&self.state).is_stepping_down {
            return Err(LeadError::SteppingDown);
        }
        Ok(())
    }

    /// Waits until the view has the newest version of a path that any reachable host has.
    pub async fn catch_up(
        self: &Arc<Self>,
        volume: &VolumeName,
        path: &VolumePath,
        limit: Duration,
    ) -> Result<(), LeadError> {
        let attempts = async {
            loop {
                if let Some(states) = self.ask_hosts(volume, path, None).await?
                    && self
                        .await_news(volume, path, &states)
                        .await
                        .map_err(LeadError::Failed)?
                {
                    return self.check_in_office();
                }
                self.pause(volume).await;
            }
        };
        timeout(limit.max(WAIT_MIN), attempts)
            .await
            .unwrap_or(Err(LeadError::TimedOut))
    }

    /// At the level `leader`, catches up with the paths of a write. No other reachable node judges the paths until the
    /// turn is dropped.
    pub async fn turn_for(
        self: &Arc<Self>,
        volume: &VolumeName,
        changes: &[PathChange],
        demand: ConsistencyDemand,
    ) -> Result<Option<JudgingTurn>, LeadError> {
        if demand.level != ConsistencyLevel::Leader {
            return Ok(None);
        }
        let paths = changes
            .iter()
            .flat_map(|change| [&change.path].into_iter().chain(change.destination()));
        let path = &common_ancestor(paths);
        let limit = demand.timeout;
        let attempts = async {
            loop {
                if let turn @ Some(_) = self.try_turn(volume, path).await? {
                    return Ok(turn);
                }
                self.pause(volume).await;
            }
        };
        timeout(limit.max(WAIT_MIN), attempts)
            .await
            .unwrap_or(Err(LeadError::TimedOut))
    }

    /// Returns `None` if this node is behind. An open turn would then hold up the other nodes.
    async fn try_turn(
        self: &Arc<Self>,
        volume: &VolumeName,
        path: &VolumePath,
    ) -> Result<Option<JudgingTurn>, LeadError> {
        let ticket = {
            let mut state = lock(&self.state);
            state.judged.insert(volume.clone());
            state.turns.open(volume.clone(), path.clone())
        };
        let service = self.clone();
        let turn = JudgingTurn { service, ticket };
        loop {
            lock(&self.state).turns.begin_asking(ticket);
            if let Some(states) = self.ask_hosts(volume, path, Some(ticket)).await? {
                if !self
                    .await_news(volume, path, &states)
                    .await
                    .map_err(LeadError::Failed)?
                {
                    return Ok(None);
                }
                let mut state = lock(&self.state);
                if state.is_stepping_down {
                    return Err(LeadError::SteppingDown);
                }
                if state.turns.begin_judging(ticket) {
                    break;
                }
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(Some(turn))
    }

    /// Waits a moment, and then as long as this node is behind.
    async fn pause(&self, volume: &VolumeName) {
        sleep(RETRY_PAUSE).await;
        let lacking = lock(&self.state).lacking.get(volume).cloned();
        if let Some((host, dots)) = lacking {
            let _asked_again =
                timeout(CATCH_UP_PATIENCE, self.await_commits(volume, host, &dots)).await;
        }
    }

    /// Returns whether commits are missing that a connected host can still send.
    fn awaits(&self, volume: &VolumeName, host: NodeId, dots: &[Dot]) -> bool {
        let has = self
            .volumes
            .get(volume)
            .map_or(dots.is_empty(), |volume| volume.view().contains(dots));
        !has && self.members.connected().contains(&host)
    }

    async fn await_commits(&self, volume: &VolumeName, host: NodeId, dots: &[Dot]) {
        let has_ended = || async { (!self.awaits(volume, host, dots)).then_some(()) };
        while self.volumes.check_or_wait(has_ended()).await.is_none() {}
    }

    /// Returns whether the hosts' changes of the path have arrived soon.
    async fn await_news(
        self: &Arc<Self>,
        volume: &VolumeName,
        path: &VolumePath,
        states: &HostStates,
    ) -> CommandResult<bool> {
        if states.is_empty() {
            return Ok(true);
        }
        let deadline = Instant::now() + CATCH_UP_PATIENCE;
        // Each arrival can change this node's entry, and so can change which commits count as news.
        loop {
            let own = self.key_state(volume.clone(), path.clone()).await?;
            let mut news = states
                .iter()
                .map(|(host, state)| (*host, state.news_for(&own)));
            let Some((host, dots)) = news.find(|(_, dots)| !own.has_seen(dots)) else {
                return Ok(true);
            };
            let arrival = tokio::time::timeout_at(deadline, self.await_commits(volume, host, dots));
            if arrival.await.is_err() {
                lock(&self.state)
                    .lacking
                    .insert(volume.clone(), (host, dots.to_vec()));
                return Ok(false);
            }
            // The host may have passed the commits to a third node before going away.
            if !self.members.connected().contains(&host) {
                return Ok(false);
            }
        }
    }

    /// Returns the other hosts that are connected, once every host has had a chance to connect.
    async fn reachable_hosts(&self, volume: &VolumeName) -> Vec<NodeId> {
        let Some(peers) = self.members.peers() else {
            return Vec::new();
        };
        let mut hosts: Vec<_> = self
            .roles
            .hosts_of(volume)
            .iter()
            .map(|host| host.node)
            .collect();
        hosts.retain(|host| *host != self.members.id());
        while hosts.iter().any(|host| peers.awaits_first_dial(*host)) {
            sleep(RETRY_PAUSE).await;
        }
        let connected = self.members.connected();
        hosts.retain(|host| connected.contains(host));
        hosts
    }

    /// Returns the reachable hosts, and the other members that have a copy of the volume. The folders of such a member
    /// change the copy.
    async fn reachable_holders(&self, volume: &VolumeName) -> Vec<NodeId> {
        let mut holders = BTreeSet::from_iter(self.reachable_hosts(volume).await);
        if let Some(peers) = self.members.peers() {
            let heads_key = format!("{}{volume}", crate::GOSSIP_KEY);
            let announcers = peers.values_of_connected_writers(&heads_key);
            holders.extend(announcers.into_iter().map(|(node, _)| node));
        }
        holders.into_iter().collect()
    }

    /// Returns `None` if the hosts must be asked again. Fails if a host cannot read the path, because it may have a newer version.
    async fn ask_hosts(
        &self,
        volume: &VolumeName,
        path: &VolumePath,
        ticket: Option<u64>,
    ) -> Result<Option<HostStates>, LeadError> {
        let request = &TurnRequest {
            volume: volume.clone(),
            path: path.as_bytes().to_vec(),
            ticket,
        };
        let ask = |host| self.while_heard(host, self.members.call(host, request));
        let holders = self.reachable_holders(volume).await;
        let mut states = Vec::new();
        for (host, answer) in FanOut::new(holders, ask).all().await {
            match answer {
                Some(Ok(Some(state))) => states.push((host, state)),
                None => {}
                Some(Err(RequestError::Refused(RequestRefusal::Failed(why)))) => {
                    let name = self.members.name_of(host);
                    let what = format!(
                        "{name} may have a newer version of {path}, but cannot read it: {why}"
                    );
                    let hint = format!("run `cellfs status` on {name}, or choose another level");
                    return Err(LeadError::Failed(CommandError::failed(what).hint(hint)));
                }
                // The host refuses the turn, or has just gone and may have sent its last commits after the other hosts answered.
                Some(Ok(None) | Err(_)) => return Ok(None),
            }
        }
        Ok(Some(states))
    }

    /// Runs `work` while packets come from the host. A host whose disk is slow is still reachable.
    async fn while_heard<T>(&self, host: NodeId, work: impl Future<Output = T>) -> Option<T> {
        let peers = self.members.peers()?;
        let mut work = pin!(work);
        let received = || peers.traffic_bytes(host).map(|traffic| traffic.received);
        loop {
            let link = peers
                .connected()
                .into_iter()
                .find(|(peer, _)| *peer == host);
            let round_trip = link.map(|(_, round_trip)| round_trip).unwrap_or_default();
            let limit = timeouts::with_round_trips(timeouts::PROMPT_ANSWER, round_trip);
            let before = received();
            match timeout(limit, &mut work).await {
                Ok(output) => return Some(output),
                Err(_) if received() == before => return None,
                Err(_) => {}
            }
        }
    }

    async fn key_state(
        self: &Arc<Self>,
        volume: VolumeName,
        path: VolumePath,
    ) -> CommandResult<KeyState> {
        self.blocking(move |this| {
            let state = this
                .volumes
                .get(&volume)
                .map(|open| this.read_state(&open, &path));
            Ok(state
                .transpose()
                .map_err(CommandError::failed)?
                .unwrap_or_default())
        })
        .await
    }

    fn read_state(&self, volume: &Volume, path: &VolumePath) -> PathResult<KeyState> {
        let history = self.volumes.history(volume);
        let reader = PathReader::open(volume, history, path, None, PathVisibility::Folder)?;
        let seen = reader.view.seen().into_iter();
        let entry = reader.find(path)?.map(|entry| match entry.dir {
            Some(_) => reader.view.head_dots(),
            None => entry.dots,
        });
        Ok(KeyState {
            entry,
            seen: seen.map(|(branch, seq)| Dot { branch, seq }).collect(),
        })
    }

    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, |this, peer, request: TurnRequest| async move {
            let path = VolumePath::new(&request.path).map_err(CommandError::failed)?;
            if let Some(ticket) = request.ticket.filter(|_| this.members.may_write(peer)) {
                let mut state = lock(&this.state);
                let volume = &request.volume;
                state
                    .judged
                    .extend(this.volumes.get(volume).map(|_| volume.clone()));
                if !state
                    .turns
                    .grant(this.members.id(), ticket, peer, volume, &path)
                {
                    return Ok(None);
                }
            }
            this.key_state(request.volume, path).await.map(Some)
        });
    }

    /// Stops judging, and waits until the reachable hosts have this node's commits. The next leader can get the commits
    /// only while the replicator runs, so this call precedes a stop.
    pub async fn step_down(&self) {
        lock(&self.state).is_stepping_down = true;
        let handover = async {
            local_wait::until(&self.turn_closed, || !lock(&self.state).turns.is_judging()).await;
            let judged = lock(&self.state).judged.clone();
            let volumes = judged.iter().filter_map(|name| self.volumes.get(name));
            join_all(volumes.map(|volume| self.hand_over_commits(volume))).await;
        };
        if timeout(STEP_DOWN_MAX, handover).await.is_err() {
            tracing::warn!(
                "not every member has the last writes; it gets them from another one, or at the next start"
            );
        }
    }

    /// Undoes [`Self::step_down`] if the node keeps running after all.
    pub fn resume(&self) {
        lock(&self.state).is_stepping_down = false;
    }

    async fn hand_over_commits(&self, volume: Arc<Volume>) {
        let claim = &ReplicaClaim {
            volume: volume.name().clone(),
            heads: volume.view().head_dots(),
            items: vec![ReplicaItem::Commits],
        };
        let confirm = |host| {
            self.while_heard(host, async move {
                let pending = Ok(vec![ReplicaState::Pending]);
                while self.members.call(host, claim).await == pending {}
            })
        };
        let hosts = self.reachable_hosts(volume.name()).await;
        FanOut::new(hosts, confirm).all().await;
    }
}

#[cfg(test)]
mod tests {
    use cellfs_network::test_kit::TestMember;

    use super::*;
    use crate::test_kit::TestReplicaServices;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_neither_reads_nor_judges_while_a_host_cannot_read_the_path() {
        let services = TestReplicaServices::new().await;
        let unit = Arc::new(());
        let mut failing = RequestTable::default();
        failing.serve(&unit, |_, _, _: TurnRequest| async {
            Err("the disk fails")
        });
        let _host = TestMember::join(services.cell.members.peers().unwrap(), failing).await;

        let leaders = &services.replicas.leaders;
        let volume = &services.cell.options.volume;
        let read = leaders
            .catch_up(volume, VolumePath::ROOT, Duration::from_secs(60))
            .await;
        let turn = leaders.try_turn(volume, VolumePath::ROOT).await.map(drop);
        for outcome in [read, turn] {
            let Err(LeadError::Failed(error)) = outcome else {
                panic!("{outcome:?}");
            };
            assert!(
                error.what.contains("joiner") && error.what.contains("the disk fails"),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn a_node_that_stops_answers_no_read_as_the_leader() {
        let services = TestReplicaServices::new().await;
        let leaders = &services.replicas.leaders;
        let volume = &services.cell.options.volume;
        let read = || leaders.catch_up(volume, VolumePath::ROOT, WAIT_MIN);
        assert!(read().await.is_ok());
        leaders.step_down().await;
        assert!(matches!(read().await, Err(LeadError::SteppingDown)));
        leaders.resume();
        assert!(read().await.is_ok());
    }
}
