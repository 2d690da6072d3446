//! The group of voters from any member's side: finds the leader, and runs the local voter if this node votes.
//!
//! Invariant: a call is repeated until an answer arrives. The commands of the log are safe to repeat.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::{LeaseId, NodeId};
use cellfs_base::sync::lock;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::hosts::is_removed_in;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::settings::map::CellSettings;
use cellfs_model::lease::registers::{LeaseCommand, LeaseOutcome, LeaseState};
use cellfs_network::request::RequestTable;
use tokio::time::sleep;

use super::config::{self, OrderingConfig, VoterSets};
use super::voter::COPIED_LOG;
use super::voter::LocalVoter;
use super::wire::{GroupAnswer, GroupCall, GroupReply, GroupRequest, VoterRequest};

const TICK: Duration = Duration::from_millis(200);
/// Outlasts an election.
const CALL_PATIENCE: Duration = Duration::from_secs(12);
/// Calls fail at once when too few voters have been connected for this long. A voter's restart takes less time.
const ABSENCE_PATIENCE: Duration = Duration::from_secs(5);
const RETRIES: Backoff = Backoff::from_millis(25, 200);
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The result of a call. The error says why there is no majority.
pub(super) type GroupResult<T> = Result<T, String>;

/// See the module documentation.
pub struct VoterGroup {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub state: GroupState,
}

cellfs_base::opaque_debug!(VoterGroup);

#[derive(Default)]
pub struct GroupState {
    decoded: Mutex<Option<(Arc<CellSettings>, Option<OrderingConfig>)>>,
    voter: tokio::sync::Mutex<Option<Arc<LocalVoter>>>,
    hints: Mutex<GroupHints>,
}

cellfs_base::opaque_debug!(GroupState);

#[derive(Default)]
struct GroupHints {
    group: u64,
    leader: Option<NodeId>,
    /// The voters that the latest answer named, and the setting at the time.
    voters: Option<(VoterSets, OrderingConfig)>,
    lacks_majority_since: Option<Instant>,
    has_copied_log: bool,
    /// Whether this node's voter must run even if the setting omits the voter. `None` while unknown.
    is_needed: Option<bool>,
    /// Why and when this node's voter has last failed.
    failure: Option<(String, Instant)>,
}

impl VoterGroup {
    pub(super) fn config(&self) -> Option<OrderingConfig> {
        let settings = self.settings.current();
        let mut decoded = lock(&self.state.decoded);
        decoded.take_if(|(source, _)| !Arc::ptr_eq(source, &settings));
        let decode = || {
            let is_removed = |volume: &_| is_removed_in(&settings, volume);
            let config = OrderingConfig::decode(settings.get(config::KEY));
            (
                settings.clone(),
                config.and_then(|config| config.without_removed(is_removed)),
            )
        };
        decoded.get_or_insert_with(decode).1.clone()
    }

    fn hints(&self, config: &OrderingConfig) -> std::sync::MutexGuard<'_, GroupHints> {
        let mut hints = lock(&self.state.hints);
        if hints.group != config.group {
            *hints = GroupHints {
                group: config.group,
                ..GroupHints::default()
            };
        }
        hints
    }

    /// Returns the voters as far as this node knows.
    pub(super) fn voters(&self, config: &OrderingConfig) -> VoterSets {
        match &self.hints(config).voters {
            Some((sets, then)) if then.voters == config.voters && then.change == config.change => {
                sets.clone()
            }
            _ => VoterSets(vec![config.voters.clone()]),
        }
    }

    /// Returns whether this node's voter runs although the setting omits the voter. Concurrent changes can drop a voter
    /// from the setting, so only the log can dismiss a voter.
    pub(super) fn is_unlisted_voter(&self, config: &OrderingConfig) -> bool {
        !config.voters.contains(&self.members.id())
            && *self
                .hints(config)
                .is_needed
                .get_or_insert_with(|| self.dir_of(config).exists())
    }

    /// Lets this node's voter stop, until the setting lists this node or a message from another voter arrives.
    pub(super) fn dismiss_voter(&self, config: &OrderingConfig) {
        self.hints(config).is_needed = Some(false);
    }

    fn takes_part(&self, config: &OrderingConfig) -> bool {
        config.voters.contains(&self.members.id()) || self.is_unlisted_voter(config)
    }

    /// Returns the connected members and this node.
    pub(super) fn reachable(&self) -> Vec<NodeId> {
        [self.members.connected(), vec![self.members.id()]].concat()
    }

    /// Names the missing voters, if the connected voters are no majority.
    pub(super) fn describe_absence(&self, config: &OrderingConfig) -> Option<String> {
        let voters = self.voters(config);
        let reachable = self.reachable();
        if voters.is_majority(&reachable) {
            return None;
        }
        let absent = voters
            .all()
            .into_iter()
            .filter(|voter| !reachable.contains(voter));
        let names = Vec::from_iter(absent.map(|voter| self.members.name_of(voter)));
        Some(format!(
            "no majority of the voters is connected; missing: {}",
            names.join(", ")
        ))
    }

    /// Returns why this node's voter takes no part, if there is a reason.
    pub(super) fn voter_failure(&self, config: &OrderingConfig) -> Option<String> {
        let hints = self.hints(config);
        let failure = hints
            .failure
            .clone()
            .filter(|(_, failed_at)| failed_at.elapsed() < 5 * RESTART_PAUSE);
        let is_waiting = hints.has_copied_log && config.voters.contains(&self.members.id());
        failure
            .map(|(why, _)| why)
            .or_else(|| is_waiting.then(|| COPIED_LOG.to_owned()))
    }

    /// Fails on a forgotten node. If forgotten voters return together, they are a majority of a group that may have
    /// been replaced.
    fn require_membership(&self) -> GroupResult<()> {
        if self
            .members
            .peers()
            .is_some_and(|peers| peers.is_refused_as_forgotten())
        {
            Err("the cell has forgotten this node".to_owned())
        } else {
            Ok(())
        }
    }

    pub(super) async fn call(&self, call: GroupCall) -> GroupResult<GroupReply> {
        let began = Instant::now();
        let mut pause = Duration::ZERO;
        let mut turn = 0;
        loop {
            self.require_membership()?;
            let config = self.config().ok_or("the directory is no longer ordered")?;
            let absent_for = self
                .hints(&config)
                .lacks_majority_since
                .map(|since| since.elapsed());
            let unlisted = self.is_unlisted_voter(&config).then(|| self.members.id());
            if absent_for > Some(ABSENCE_PATIENCE)
                && unlisted.is_none()
                && let Some(why) = self.describe_absence(&config)
            {
                return Err(why);
            }
            let leader = self.hints(&config).leader;
            let target = leader.or_else(|| {
                let reachable = self.reachable();
                let candidates = Vec::from_iter(
                    config
                        .voters
                        .iter()
                        .chain(&unlisted)
                        .filter(|voter| reachable.contains(voter)),
                );
                turn += 1;
                candidates
                    .get(turn % candidates.len().max(1))
                    .map(|voter| **voter)
            });
            let answer = match target {
                Some(target) => {
                    self.ask(target, GroupRequest(config.group, call.clone()))
                        .await
                }
                None => None,
            };
            let is_redirected = {
                let mut hints = self.hints(&config);
                match answer {
                    Some(GroupAnswer::Served(reply, voters)) => {
                        hints.leader = target;
                        hints.voters = Some((voters, config));
                        return Ok(reply);
                    }
                    Some(GroupAnswer::Elsewhere(leader)) => hints.leader = leader,
                    None => hints.leader = None,
                }
                leader.is_none() && hints.leader.is_some()
            };
            if began.elapsed() >= CALL_PATIENCE {
                let silent = || "no majority of the voters answers".to_owned();
                return Err(self.describe_absence(&config).unwrap_or_else(silent));
            }
            if !is_redirected {
                pause = RETRIES.next(pause);
                sleep(pause).await;
            }
        }
    }

    async fn ask(&self, voter: NodeId, request: GroupRequest) -> Option<GroupAnswer> {
        if voter == self.members.id() {
            Some(self.own_voter(request.0).await.ok()?.lead(request.1).await)
        } else {
            self.members.call(voter, &request).await.ok()
        }
    }

    pub(super) async fn write(&self, command: LeaseCommand) -> GroupResult<LeaseOutcome> {
        match self.call(GroupCall::Write(command)).await? {
            GroupReply::Written(outcome) => Ok(outcome),
            _ => Err(MALFORMED.to_owned()),
        }
    }

    /// Returns the state and the age of each lease, or `None` for a lease that does not exist.
    pub(super) async fn read(
        &self,
        leases: Vec<LeaseId>,
    ) -> GroupResult<Vec<Option<(LeaseState, Duration)>>> {
        let count = leases.len();
        match self.call(GroupCall::Read(leases)).await? {
            GroupReply::States(states) if states.len() == count => Ok(states),
            _ => Err(MALFORMED.to_owned()),
        }
    }

    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(
            self,
            |this, peer, VoterRequest(group, message)| async move {
                if !this.members.may_administer(peer) {
                    return Err("the member may not vote".to_owned());
                }
                if let Some(config) = this.config().filter(|config| config.group == group) {
                    this.hints(&config).is_needed = Some(true);
                }
                this.own_voter(group).await?.receive(peer, message).await
            },
        );
        table.serve(self, |this, peer, GroupRequest(group, call)| async move {
            if matches!(call, GroupCall::SetVoters(..)) && !this.members.may_administer(peer) {
                Err("the member may not change the voters".to_owned())
            } else if matches!(call, GroupCall::Write(_)) && !this.members.may_write(peer) {
                Err("the member may not write".to_owned())
            } else {
                Ok(this.own_voter(group).await?.lead(call).await)
            }
        });
    }

    fn dir_of(&self, config: &OrderingConfig) -> PathBuf {
        self.options
            .state
            .join(format!("ordering/{:016x}", config.group))
    }

    /// Returns this node's voter if it runs.
    pub(super) async fn running_voter(&self) -> Option<Arc<LocalVoter>> {
        self.state.voter.lock().await.clone()
    }

    /// Returns this node's voter of a group. Starts the voter if necessary.
    async fn own_voter(&self, group: u64) -> GroupResult<Arc<LocalVoter>> {
        self.require_membership()?;
        let mut voter = self.state.voter.lock().await;
        if let Some(running) = voter.as_ref().filter(|voter| voter.group == group) {
            return Ok(running.clone());
        }

        let config = self
            .config()
            .filter(|config| config.group == group && self.takes_part(config))
            .ok_or("this node is no voter of the group")?;
        let failure = self.hints(&config).failure.clone();
        if let Some((why, _)) = failure.filter(|(_, failed_at)| failed_at.elapsed() < RESTART_PAUSE)
        {
            return Err(why);
        }
        if let Some(earlier) = voter.take() {
            earlier.stop().await;
        }

        // A caller can be dropped at any moment, and must not leave a second instance on the same files.
        let dir = self.dir_of(&config);
        let start = LocalVoter::start(self.members.clone(), &config, dir);
        let started =
            tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(start));
        let started = started.inspect_err(|why| self.note_failure(&config, why))?;
        self.hints(&config).is_needed = Some(true);
        Ok(voter.insert(Arc::new(started)).clone())
    }

    fn note_failure(&self, config: &OrderingConfig, why: &str) {
        if self.voter_failure(config).is_none() {
            tracing::error!("this node cannot vote for ordered directories: {why}");
        }
        self.hints(config).failure = Some((why.to_owned(), Instant::now()));
    }

    /// Starts and stops this node's voter, and runs the voter's timers.
    pub(super) async fn run(&self) {
        let mut settings = self.settings.watch();
        loop {
            settings.mark_unchanged();
            let config = self.config();
            let mut running = self.state.voter.lock().await;
            let takes_part = config
                .as_ref()
                .is_some_and(|config| self.takes_part(config));
            let is_current = |voter: &LocalVoter| {
                takes_part
                    && config
                        .as_ref()
                        .is_some_and(|config| config.group == voter.group)
            };
            if let Some(ended) =
                running.take_if(|voter| !is_current(voter) || voter.failure().is_some())
            {
                config
                    .iter()
                    .zip(ended.failure())
                    .for_each(|(config, why)| self.note_failure(config, &why));
                ended.stop().await;
            }
            drop(running);
            let Some(config) = config else {
                let _the_sender_outlives_the_job = settings.changed().await;
                continue;
            };
            if takes_part && let Ok(voter) = self.own_voter(config.group).await {
                voter.tick().await;
                self.hints(&config).has_copied_log = voter.log.is_copy();
            }
            let is_absent = self.describe_absence(&config).is_some();
            {
                let since = &mut self.hints(&config).lacks_majority_since;
                *since = is_absent.then(|| since.unwrap_or_else(Instant::now));
            }
            sleep(if takes_part { TICK } else { 5 * TICK }).await;
        }
    }
}

pub(super) const MALFORMED: &str = "the voters' answer is malformed";
