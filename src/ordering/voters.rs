//! Chooses and changes the voters, also when a voter leaves the cell, and when a node can take an empty seat.
//!
//! Invariant: a majority of the new voters has every accepted commit before the change is reported done.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_control::failure::{CommandError, CommandResult};

use super::OrderingService;
use super::config::{OrderingConfig, VoterSets};
use super::setup::without_majority;
use super::wire::{GroupCall, GroupReply, StoreRequest};

/// More voters slow every change down, and hardly add safety.
const VOTERS_MAX: usize = 7;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Empty seats are filled once the choice has stood for this long, so that a departing node is not chosen.
const REFILL_DELAY: Duration = Duration::from_secs(5);

/// Fills `seats` from `candidates`, with the current voters first.
fn plan_voters(current: &[NodeId], mut candidates: Vec<NodeId>, seats: usize) -> Vec<NodeId> {
    candidates.sort_by_key(|voter| !current.contains(voter));
    if candidates.len() < seats {
        // An even number of voters survives no more losses than one voter less.
        candidates.truncate(candidates.len().saturating_sub(1) / 2 * 2 + 1);
    }
    candidates.truncate(seats);
    candidates.sort_unstable();
    candidates
}

impl OrderingService {
    fn can_vote(&self, node: NodeId, volumes: &[VolumeName]) -> Result<(), String> {
        let name = self.members.name_of(node);
        if !self.members.may_administer(node) {
            return Err(format!(
                "{name} cannot vote, because it is no administrator"
            ));
        } else if !self.group.reachable().contains(&node) {
            return Err(format!("{name} is not connected"));
        }
        match volumes
            .iter()
            .find(|volume| !self.roles.is_removed(volume) && !self.roles.hosts_volume(node, volume))
        {
            Some(volume) => Err(format!(
                "{name} cannot vote, because it does not store volume {volume}"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn check_voters(
        &self,
        voters: &[NodeId],
        volumes: &[VolumeName],
    ) -> CommandResult<()> {
        let hint =
            "name connected nodes that store the volumes: cellfs order --voters NODE,NODE,NODE";
        if !(1..=VOTERS_MAX).contains(&voters.len()) {
            return Err(
                CommandError::failed(format!("a cell has 1 to {VOTERS_MAX} voters")).hint(hint),
            );
        }
        let checked = voters
            .iter()
            .try_for_each(|voter| self.can_vote(*voter, volumes));
        checked.map_err(|why| CommandError::failed(why).hint(hint))
    }

    /// Lists the nodes that could vote: this node, then the nearest.
    fn list_candidates(&self, volumes: &[VolumeName]) -> Vec<NodeId> {
        let all = [self.members.id()]
            .into_iter()
            .chain(self.members.connected());
        all.filter(|voter| {
            self.can_vote(*voter, volumes).is_ok() && !self.roles.is_draining(*voter)
        })
        .collect()
    }

    /// Returns three voters, or one voter in a smaller cell: two voters would both have to be up.
    pub(super) fn choose_voters(&self, volumes: &[VolumeName]) -> Vec<NodeId> {
        let mut voters = self.list_candidates(volumes);

        voters.truncate(if voters.len() >= 3 { 3 } else { 1 });
        voters.sort_unstable();
        voters
    }

    /// Waits until a majority of `voters` has the accepted commits.
    async fn spread_accepted(
        &self,
        config: &OrderingConfig,
        voters: &[NodeId],
    ) -> CommandResult<()> {
        let states = self
            .group
            .read(config.leases())
            .await
            .map_err(without_majority)?;
        for ((name, _), state) in config.directories.iter().zip(states) {
            let Some((state, _)) = state.filter(|_| !self.roles.is_removed(name)) else {
                continue;
            };
            if let Some(volume) = self.volumes.get(name) {
                self.courier.obtain(&volume, &state.accepted).await?;
            }
            let base = state.accepted.iter().map(|head| head.dot).collect();
            let volume = name.clone();
            let heads = Vec::new();
            let packs = Vec::new();
            let large = Vec::new();
            let request = StoreRequest {
                volume,
                base,
                heads,
                packs,
                large,
            };
            let stored = self
                .courier
                .store_on(&VoterSets(vec![voters.to_vec()]), request)
                .await;
            stored.map_err(|why| CommandError::failed(why).hint("run the command again"))?;
        }
        Ok(())
    }

    /// Lists the voters in the setting, and with `seats` also their chosen number.
    async fn list_voters(
        self: &Arc<Self>,
        group: u64,
        voters: VoterSets,
        seats: Option<usize>,
    ) -> CommandResult<()> {
        self.edit_config(move |mut config| {
            if let Some(config) = config.as_mut().filter(|config| config.group == group) {
                config.list_voters(voters);
                config.seats = seats.unwrap_or(config.seats);
            }
            Ok(config)
        })
        .await
        .map(drop)
    }

    pub(super) async fn set_voters(
        self: &Arc<Self>,
        voters: Vec<NodeId>,
        seats: usize,
    ) -> CommandResult<()> {
        let Some(config) = self.config() else {
            return Err(
                CommandError::failed("no directory is ordered, so the cell has no voters").hint(
                    "name them with the first directory: cellfs order DIR --voters NODE,NODE,NODE",
                ),
            );
        };
        self.check_voters(
            &voters,
            &Vec::from_iter(config.directories.iter().map(|(volume, _)| volume.clone())),
        )?;
        self.spread_accepted(&config, &voters).await?;
        let from = self.group.voters(&config);
        let mut both = from.clone();
        both.0.push(voters.clone());
        self.list_voters(config.group, both, None).await?;
        let began = Instant::now();
        let wanted = VoterSets(vec![voters.clone()]);
        let unfinished = |why| {
            CommandError::failed(format!("the change of the voters has not finished: {why}"))
                .hint("run the command again")
        };
        loop {
            let reply = self
                .group
                .call(GroupCall::SetVoters(from.clone(), voters.clone()))
                .await
                .map_err(unfinished)?;
            match reply {
                GroupReply::Changed
                    if self
                        .config()
                        .is_some_and(|config| self.group.voters(&config) == wanted) =>
                {
                    break;
                }
                GroupReply::Changing(Some(why)) => {
                    if let Ok(current) = self.current_voters().await {
                        self.list_voters(config.group, current, None).await?;
                    }
                    return Err(unfinished(why));
                }
                _ if began.elapsed() > CHANGE_TIMEOUT => {
                    return Err(unfinished("it takes too long".to_owned()));
                }
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
        self.spread_accepted(&config, &voters).await?;
        self.list_voters(config.group, wanted, Some(seats)).await
    }

    /// Returns the setting if it has an unfinished change, and this node is the first connected voter.
    fn find_unfinished_change(&self) -> Option<OrderingConfig> {
        let config = self.config().filter(|config| !config.change.is_empty())?;
        let reachable = self.group.reachable();
        let connected = config
            .voters
            .iter()
            .filter(|voter| reachable.contains(voter));
        (connected.min() == Some(&self.members.id())).then_some(config)
    }

    /// Ends a change of the voters that a cut or a restart has interrupted. It completes the change if the log has begun
    /// it, and otherwise takes it back. `seen` keeps the change, and its time, between calls.
    pub(super) async fn end_interrupted_change(
        self: &Arc<Self>,
        seen: &mut Option<(VoterSets, Instant)>,
    ) -> CommandResult<()> {
        let command = self.state.changing.try_lock();
        let Some(config) = self.find_unfinished_change().filter(|_| command.is_ok()) else {
            *seen = None;
            return Ok(());
        };
        seen.take_if(|(earlier, _)| *earlier != config.change);
        let (_, since) = seen.get_or_insert_with(|| (config.change.clone(), Instant::now()));
        if since.elapsed() < CHANGE_TIMEOUT {
            return Ok(());
        }
        *seen = None;

        let current = self.current_voters().await?;
        match &current.0[..] {
            [_, new] => self.set_voters(new.clone(), config.seats).await,
            _ => self.list_voters(config.group, current, None).await,
        }
    }

    /// If this node's voter runs without being listed, asks the log. Then lists the voter again, or stops the voter.
    pub(super) async fn settle_own_vote(self: &Arc<Self>) -> CommandResult<()> {
        let Some(config) = self
            .config()
            .filter(|config| self.group.is_unlisted_voter(config))
        else {
            return Ok(());
        };
        match self.current_voters().await {
            Ok(voters) if voters.all().contains(&self.members.id()) => {
                self.list_voters(config.group, voters, None).await?;
            }
            Ok(_) => self.group.dismiss_voter(&config),
            Err(_without_a_majority) => {}
        }
        Ok(())
    }

    /// Returns the voters by the log, if a majority answers.
    async fn current_voters(&self) -> CommandResult<VoterSets> {
        self.group
            .read(Vec::new())
            .await
            .map_err(without_majority)?;
        Ok(self
            .config()
            .map(|config| self.group.voters(&config))
            .unwrap_or_default())
    }

    /// Takes the vote from a departing node. Another node gets the vote, if a candidate exists.
    ///
    /// # Errors
    /// Fails without a majority, or if no node could vote afterwards.
    pub async fn replace_voter(self: &Arc<Self>, going: NodeId) -> CommandResult<()> {
        let Some(config) = self
            .config()
            .filter(|config| config.voters.contains(&going))
        else {
            return Ok(());
        };
        let _one_at_a_time = self.state.changing.lock().await;
        let volumes = Vec::from_iter(config.directories.iter().map(|(volume, _)| volume.clone()));
        let current = self.current_voters().await?.all();
        let mut candidates = self.list_candidates(&volumes);
        candidates.retain(|voter| *voter != going);
        let seats = if config.seats == 0 {
            current.len()
        } else {
            config.seats
        };
        let voters = plan_voters(&current, candidates, seats);
        if voters.is_empty() {
            let what = format!(
                "{} votes for the ordered directories, and no other node can",
                self.members.name_of(going)
            );
            return Err(CommandError::failed(what)
                .hint("connect a node that stores their volumes, or run: cellfs order --off DIR"));
        }
        self.set_voters(voters, seats).await
    }

    /// Returns whether the settings list a node as a voter.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.config()
            .is_some_and(|config| config.voters.contains(&node))
    }

    /// Lists the voters that are still members, without those that are only about to get a vote.
    fn list_seated(&self, config: &OrderingConfig) -> Vec<NodeId> {
        let mut seated = config.voters.clone();
        seated.retain(|voter| self.members.may_write(*voter) && !config.is_joining(*voter));
        seated
    }

    /// Returns other voters if seats are empty, all remaining voters are connected, and this node is their first.
    fn plan_refill(&self) -> Option<Vec<NodeId>> {
        let config = self.config().filter(|config| config.change.is_empty())?;
        let seated = self.list_seated(&config);
        if seated.len() >= config.seats || seated.iter().min() != Some(&self.members.id()) {
            return None;
        }
        let volumes = Vec::from_iter(config.directories.iter().map(|(volume, _)| volume.clone()));
        let candidates = self.list_candidates(&volumes);
        let are_ready = seated.iter().all(|voter| candidates.contains(voter))
            && self.group.describe_absence(&config).is_none();
        let voters = plan_voters(&seated, candidates, config.seats);
        (are_ready && voters != config.voters).then_some(voters)
    }

    /// Fills the seats that departed nodes have left. `planned` keeps the choice, and its time, between calls.
    pub(super) async fn refill_seats(
        self: &Arc<Self>,
        planned: &mut Option<(Vec<NodeId>, Instant)>,
    ) -> CommandResult<()> {
        let command = self.state.changing.try_lock();
        let voters = self.plan_refill().filter(|_| command.is_ok());
        planned.take_if(|(earlier, _)| Some(&*earlier) != voters.as_ref());
        let (Some(voters), Some(config)) = (voters, self.config()) else {
            return Ok(());
        };
        let (_, since) = planned.get_or_insert_with(|| (voters.clone(), Instant::now()));
        if since.elapsed() < REFILL_DELAY {
            return Ok(());
        }
        *planned = None;
        self.set_voters(voters, config.seats).await
    }

    /// Warns while fewer nodes vote than was chosen.
    pub fn describe_empty_seats(&self) -> Option<String> {
        let config = self.config()?;
        let seated = self.list_seated(&config);
        let names = Vec::from_iter(seated.iter().map(|voter| self.members.argument_for(*voter)));
        (!seated.is_empty() && seated.len() < config.seats).then(|| {
            format!(
                "the ordered directories have {} of the {} voters that were chosen; connect more nodes that store \
                 their volumes, or run: cellfs order --voters {}",
                seated.len(),
                config.seats,
                names.join(",")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seats_go_to_the_current_voters_first_and_a_shortage_leaves_an_odd_number() {
        let nodes =
            |numbers: &[u8]| Vec::from_iter(numbers.iter().map(|number| NodeId([*number; 32])));
        let plan =
            |current, candidates, seats| plan_voters(&nodes(current), nodes(candidates), seats);
        assert_eq!(plan(&[4], &[1, 2, 3, 4], 3), nodes(&[1, 2, 4]));
        assert_eq!(plan(&[2, 3], &[1, 2], 3), nodes(&[2]));
        assert_eq!(plan(&[1], &[1, 2, 3, 4], 5), nodes(&[1, 2, 3]));
        assert_eq!(plan(&[1], &[3, 2, 1], 2), nodes(&[1, 3]));
        assert_eq!(plan(&[1], &[], 3), []);
    }
}
