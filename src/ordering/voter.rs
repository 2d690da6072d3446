//! This node as a voter: an instance of openraft, with timers and links to the other voters.
//!
//! openraft derives all its times from the pause between two heartbeats. This file therefore starts the heartbeats and
//! the elections itself. Heartbeats are then frequent, and messages still get time for slow links. A voter that is cut
//! off does not raise its term, and so does not unseat the leader on returning.
//!
//! Invariant: a voter with a copied log follows only a leader that has shown a majority without this voter.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::thresholds::Thresholds;
use cellfs_cell::members::MemberService;
use cellfs_model::lease::LEASE_TIME;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::VoteOf;
use openraft::{
    EmptyNode, Raft, RaftMetrics, RaftNetworkFactory, RaftNetworkV2, ReadPolicy, ServerState,
    SnapshotPolicy,
};
use tokio::time::timeout;

use super::config::{OrderingConfig, VoterSets};
use super::election::{ElectionTimer, JITTER_MS, MESSAGE_MS};
use super::snapshot_parts::{SnapshotAssembly, VoterSnapshot, split_snapshot};
use super::storage::VoterLog;
use super::storage::{self, VoterRegisters, voter_sets};
use super::wire::{
    GroupAnswer, GroupCall, GroupReply, GroupRequest, ListedPathLock, LogTypes, VoterAnswer,
    VoterId, VoterMessage, VoterRequest,
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// After an election, holders have this long to renew their leases.
const RENEWAL_GRACE: Duration = Duration::from_secs(4);
/// The longest that a new voter may take to get the log.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a voter with a copied log takes no part in elections.
pub(super) const COPIED_LOG: &str = "its state was restored or moved, so it may have forgotten changes and locks; \
    start all other voters, or if that does not help, run: cellfs order --recover";

/// A running instance.
pub(super) struct LocalVoter {
    pub(super) group: u64,
    pub(super) registers: VoterRegisters,
    pub(super) log: VoterLog,
    raft: Raft<LogTypes, VoterRegisters>,
    members: Arc<MemberService>,
    timer: Arc<Mutex<ElectionTimer>>,
    /// The term in which this voter has last led, and since when.
    leads_since: Mutex<Option<(u64, Instant)>>,
    /// Locked during a change of the voters. Holds the reason if the last change has failed.
    change: Arc<tokio::sync::Mutex<Option<String>>>,
    arriving: Mutex<SnapshotAssembly>,
    /// While the log is a copy: the leader to follow, with its earliest term that counts. Locked during a check.
    proven_leader: Arc<tokio::sync::Mutex<Option<(NodeId, u64)>>>,
}

impl LocalVoter {
    pub(super) async fn start(
        members: Arc<MemberService>,
        config: &OrderingConfig,
        dir: PathBuf,
    ) -> Result<Self, String> {
        let opened = tasks::spawn_blocking(move || storage::open(&dir)).await;
        let (log, registers) = opened
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())?;
        let snapshot_entries = Thresholds::current().snapshot_entries;
        let settings = openraft::Config {
            heartbeat_interval: MESSAGE_MS,
            election_timeout_min: MESSAGE_MS + 1,
            election_timeout_max: MESSAGE_MS + 2,
            enable_tick: false,
            enable_heartbeat: false,
            enable_elect: false,
            install_snapshot_timeout: 30_000,
            backoff: Some("200ms 200ms 200ms".to_owned()),
            // A voter from a backup has a shorter log than it has confirmed, and needs those entries again. That is safe
            // only because such a voter does not vote until it has caught up.
            allow_log_reversion: Some(true),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_entries),
            max_in_snapshot_log_to_keep: snapshot_entries / 4,
            max_payload_entries: (snapshot_entries * 3).div_ceil(20),
            ..openraft::Config::default()
        };
        let settings = Arc::new(settings.validate().map_err(|error| error.to_string())?);
        let me = members.id();
        let group = config.group;
        let timer = Arc::new(Mutex::new(ElectionTimer::new(
            Instant::now(),
            draw_jitter(),
        )));
        let network = VoterLink {
            timer: timer.clone(),
            members: members.clone(),
            group,
            peer: me,
        };
        let raft = Raft::new(
            VoterId(me.0),
            settings,
            network,
            log.clone(),
            registers.clone(),
        )
        .await;
        let raft = raft.map_err(|error| error.to_string())?;
        if config.founders.contains(&me) && !log.is_copy() {
            let founders = BTreeSet::from_iter(config.founders.iter().map(|node| VoterId(node.0)));
            let _refused_unless_the_log_is_empty = raft.initialize(founders).await;
        }
        Ok(Self {
            group,
            registers,
            log,
            raft,
            members,
            timer,
            leads_since: Mutex::default(),
            change: Arc::default(),
            arriving: Mutex::default(),
            proven_leader: Arc::default(),
        })
    }

    pub(super) async fn stop(&self) {
        let _it_may_have_failed = self.raft.shutdown().await;
    }

    /// Returns why the instance has stopped, as after an error of the disk.
    pub(super) fn failure(&self) -> Option<String> {
        self.raft
            .metrics()
            .borrow_watched()
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string)
    }

    fn voters(&self) -> VoterSets {
        voter_sets(&self.raft.metrics().borrow_watched().membership_config)
    }

    /// Sends a heartbeat or starts an election, if either is due.
    pub(super) async fn tick(&self) {
        let (state, has_leader) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.current_leader.is_some())
        };
        let links = self
            .members
            .peers()
            .map(|peers| peers.connected())
            .unwrap_or_default();
        let voters = self.voters();
        let mut reachable = Vec::from_iter(links.iter().map(|(peer, _)| *peer));
        reachable.push(self.members.id());
        let slowest = links
            .iter()
            .filter(|(peer, _)| voters.all().contains(peer))
            .map(|(_, round_trip)| *round_trip)
            .max();
        let (silence, is_due) = {
            let timer = lock(&self.timer);
            let now = Instant::now();
            let round_trip = slowest.unwrap_or_default();
            (
                timer.silence(now),
                timer.is_due(now, has_leader, round_trip),
            )
        };
        let may_stand =
            state != ServerState::Learner && !self.log.is_copy() && voters.is_majority(&reachable);
        let _a_failure_shows_in_the_metrics = match state {
            ServerState::Leader if silence >= HEARTBEAT_INTERVAL => {
                self.leads_for();
                self.raft.trigger().heartbeat().await
            }
            ServerState::Leader => return,
            _ if may_stand && is_due => {
                let asks_before = false;
                self.raft.trigger().elect(asks_before).await
            }
            _ => return,
        };
        self.note_activity();
    }

    fn note_activity(&self) {
        lock(&self.timer).note_activity(Instant::now(), draw_jitter());
    }

    /// Returns a lower bound on how long this voter has led in the current term.
    fn leads_for(&self) -> Duration {
        let term = self.raft.metrics().borrow_watched().current_term;
        let mut since = lock(&self.leads_since);
        since.take_if(|(known_term, _)| *known_term != term);
        since
            .get_or_insert_with(|| (term, Instant::now()))
            .1
            .elapsed()
    }

    /// Fails unless a voter with a copied log may follow the sender of a message. Otherwise begins to find that out.
    ///
    /// A former leader may have missed entries that this voter has forgotten, so the two must not form a majority. A
    /// read proves that the sender leads a majority of the others, because this voter refuses the sender meanwhile.
    fn require_proven_leader(&self, peer: NodeId, term: u64) -> Result<(), String> {
        let refusal = || COPIED_LOG.to_owned();
        let proven = self.proven_leader.clone().try_lock_owned();
        let mut proven = proven.map_err(|_| refusal())?;
        if proven.is_some_and(|(leader, first_term)| leader == peer && first_term <= term) {
            return Ok(());
        }
        let members = self.members.clone();
        let read = GroupRequest(self.group, GroupCall::Read(Vec::new()));
        tasks::spawn(async move {
            if let Ok(GroupAnswer::Served(..)) = members.call(peer, &read).await {
                *proven = Some((peer, term));
            }
        });
        Err(refusal())
    }

    pub(super) async fn receive(
        &self,
        peer: NodeId,
        message: VoterMessage,
    ) -> Result<VoterAnswer, String> {
        if self.log.is_copy() {
            let vote = match &message {
                VoterMessage::Append(request) => request.vote,
                VoterMessage::Snapshot(part) => part.vote,
                VoterMessage::Vote(_) => return Err(COPIED_LOG.to_owned()),
            };
            self.require_proven_leader(peer, vote.leader_id.term)?;
        }

        let answer = match message {
            VoterMessage::Append(request) => self.append(request).await?,
            VoterMessage::Vote(request) => {
                let response = self.raft.vote(request).await;
                VoterAnswer::Vote(response.map_err(|error| error.to_string())?)
            }
            VoterMessage::Snapshot(part) => {
                let vote = part.vote;
                let Some(whole) = lock(&self.arriving).add(part)? else {
                    return Ok(VoterAnswer::Snapshot(None));
                };
                let response = self.raft.install_full_snapshot(vote, whole).await;
                VoterAnswer::Snapshot(Some(response.map_err(|error| error.to_string())?))
            }
        };
        match &answer {
            VoterAnswer::HigherVote(_) => {}
            VoterAnswer::Vote(response) if !response.vote_granted => {}
            _ => self.note_activity(),
        }
        Ok(answer)
    }

    async fn append(&self, request: AppendEntriesRequest<LogTypes>) -> Result<VoterAnswer, String> {
        // An earlier term's commit index can lag behind entries that this voter has confirmed.
        let committed = request
            .leader_commit
            .filter(|id| id.leader_id == request.vote.leader_id);
        let result = self.raft.append_entries(request).await;
        let last = match result.map_err(|error| error.to_string())? {
            Ok(last) => last,
            Err(AppendError::Conflict { log_id, .. }) => return Ok(VoterAnswer::Conflict(log_id)),
            Err(AppendError::HigherVote(vote)) => return Ok(VoterAnswer::HigherVote(vote)),
        };
        if let Some(committed) = committed {
            let noted = self.log.note_committed(committed).await;
            noted.map_err(|error| error.to_string())?;
        }
        Ok(VoterAnswer::Appended(last))
    }

    /// Serves a call if this voter leads a majority.
    pub(super) async fn lead(&self, call: GroupCall) -> GroupAnswer {
        match timeout(Duration::from_millis(MESSAGE_MS), self.serve(call)).await {
            Ok(Some(reply)) => GroupAnswer::Served(reply, self.voters()),
            _ => {
                let leader = self
                    .raft
                    .metrics()
                    .borrow_watched()
                    .current_leader
                    .map(|voter| NodeId(voter.0));
                GroupAnswer::Elsewhere(leader.filter(|leader| *leader != self.members.id()))
            }
        }
    }

    async fn serve(&self, call: GroupCall) -> Option<GroupReply> {
        if let GroupCall::Write(command) = call {
            return Some(GroupReply::Written(
                self.raft.client_write(command).await.ok()?.data,
            ));
        }
        self.raft
            .ensure_linearizable(ReadPolicy::ReadIndex)
            .await
            .ok()?;
        if let GroupCall::SetVoters(from, voters) = call {
            return Some(self.begin_change(&from, &voters));
        }

        let age_max = self.leads_for() + (LEASE_TIME - RENEWAL_GRACE);
        let applied = lock(&self.registers.applied);
        let registers = &applied.registers;
        Some(match call {
            GroupCall::Write(_) | GroupCall::SetVoters(..) => return None,
            GroupCall::Read(leases) => {
                let read = |lease| {
                    Some((
                        registers.state(lease)?.clone(),
                        applied.age_of(lease).min(age_max),
                    ))
                };
                GroupReply::States(leases.into_iter().map(read).collect())
            }
            GroupCall::FindAnswer(lease, key) => {
                GroupReply::Answer(registers.answer(lease, key).cloned())
            }
            GroupCall::ListPathLocks(leases) => {
                let list = |lease| {
                    registers
                        .path_locks(lease)
                        .map(move |(id, lock)| ListedPathLock {
                            lease,
                            id: *id,
                            lock: lock.clone(),
                        })
                };
                GroupReply::PathLocks(leases.into_iter().flat_map(list).collect())
            }
        })
    }

    /// Starts a change of the voters, unless a change is running or has just failed.
    fn begin_change(&self, from: &VoterSets, voters: &[NodeId]) -> GroupReply {
        let Ok(mut failure) = self.change.clone().try_lock_owned() else {
            return GroupReply::Changing(None);
        };
        let earlier = failure.take();
        // The leader has confirmed its log, but the last entry there need not be committed.
        if self.voters().0 == [voters] && lock(&self.registers.applied).voters() == self.voters() {
            return GroupReply::Changed;
        } else if earlier.is_some() {
            return GroupReply::Changing(earlier);
        } else if self.voters() != *from && self.voters().0.last().is_none_or(|last| last != voters)
        {
            return GroupReply::Changing(Some(
                "another change of the voters came between".to_owned(),
            ));
        }
        let raft = self.raft.clone();
        let voters = BTreeSet::from_iter(voters.iter().map(|node| VoterId(node.0)));
        let change = async move {
            // openraft's own wait allows a lag. A voter with a copied log needs the old voters in order to catch up.
            let awaits_catch_up = false;
            for voter in &voters {
                let added = raft
                    .add_learner(*voter, EmptyNode {}, awaits_catch_up)
                    .await?;
                let has_log = |metrics: &RaftMetrics<LogTypes>| {
                    // A node that no longer leads has no such list, and its change fails below.
                    let matched = metrics.replication.as_ref();
                    matched.is_none_or(|matched| matched.get(voter) >= Some(&Some(added.log_id)))
                };
                let _the_change_fails_too = raft.wait(None).metrics(has_log, "catch-up").await;
            }

            let keeps_removed_as_learners = false;
            raft.change_membership(voters, keeps_removed_as_learners)
                .await
                .map(drop)
        };
        tasks::spawn(async move {
            *failure = match timeout(JOIN_TIMEOUT, change).await {
                // The caller asks the next leader.
                Ok(Err(error)) if error.forward_to_leader().is_none() => Some(error.to_string()),
                Ok(_) => None,
                Err(_) => Some("the new voters do not answer".to_owned()),
            };
        });
        GroupReply::Changing(None)
    }
}

fn draw_jitter() -> Duration {
    Duration::from_millis(getrandom::u64().unwrap_or(0) % JITTER_MS)
}

/// The link to one other voter.
#[derive(Clone)]
struct VoterLink {
    timer: Arc<Mutex<ElectionTimer>>,
    members: Arc<MemberService>,
    group: u64,
    peer: NodeId,
}

fn unexpected(answer: &VoterAnswer) -> Unreachable<LogTypes> {
    Unreachable::from_string(format!("the answer does not fit the message: {answer:?}"))
}

impl VoterLink {
    async fn send(
        &self,
        message: VoterMessage,
        option: &RPCOption,
    ) -> Result<VoterAnswer, Unreachable<LogTypes>> {
        let request = VoterRequest(self.group, message);
        timeout(option.hard_ttl(), self.members.call(self.peer, &request))
            .await
            .map_err(|elapsed| Unreachable::new(&elapsed))?
            .map_err(|error| Unreachable::new(&error))
    }
}

impl RaftNetworkFactory<LogTypes> for VoterLink {
    type Network = Self;

    async fn new_client(&mut self, target: VoterId, _: &EmptyNode) -> Self {
        Self {
            peer: NodeId(target.0),
            ..self.clone()
        }
    }
}

impl RaftNetworkV2<LogTypes> for VoterLink {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<LogTypes>,
        option: RPCOption,
    ) -> Result<AppendResult<LogTypes>, RPCError<LogTypes>> {
        match self.send(VoterMessage::Append(request), &option).await? {
            VoterAnswer::Appended(last) => Ok(Ok(last)),
            VoterAnswer::Conflict(log_id) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            VoterAnswer::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote))),
            other => Err(unexpected(&other).into()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<LogTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<LogTypes>, RPCError<LogTypes>> {
        let own_log = request.last_log_id;
        match self.send(VoterMessage::Vote(request), &option).await? {
            VoterAnswer::Vote(answer) => {
                if answer.last_log_id > own_log {
                    lock(&self.timer).note_later_log(Instant::now());
                }
                Ok(answer)
            }
            other => Err(unexpected(&other).into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<LogTypes>,
        snapshot: VoterSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<LogTypes>, StreamingError<LogTypes>> {
        let transfer = async {
            let mut answer = VoterAnswer::Snapshot(None);
            for part in split_snapshot(vote, &snapshot) {
                answer = self.send(VoterMessage::Snapshot(part), &option).await?;
            }
            match answer {
                VoterAnswer::Snapshot(Some(response)) => Ok(response),
                other => Err(unexpected(&other)),
            }
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = transfer => Ok(response?),
        }
    }
}
