//! Chooses and changes the voters, also when a voter leaves the cell.
//!
//! Invariant: a majority of the new voters has every accepted commit before the change is reported done.

use std::collections::BTreeSet;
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

impl OrderingService {
    fn can_vote(&self, node: NodeId, volumes: &[VolumeName]) -> Result<(), String> {
        let name = self.members.name_of(node);
        if !self.members.may_write(node) {
            return Err(format!(
                "{name} cannot vote, because it is read-only or no member"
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

    async fn list_voters(self: &Arc<Self>, group: u64, voters: Vec<NodeId>) -> CommandResult<()> {
        self.edit_config(move |mut config| {
            config
                .iter_mut()
                .filter(|config| config.group == group)
                .for_each(|config| config.voters.clone_from(&voters));
            Ok(config)
        })
        .await
        .map(drop)
    }

    pub(super) async fn set_voters(self: &Arc<Self>, voters: Vec<NodeId>) -> CommandResult<()> {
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
        let both = BTreeSet::from_iter(from.all().into_iter().chain(voters.clone()));
        self.list_voters(config.group, both.into_iter().collect())
            .await?;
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
                        self.list_voters(config.group, current).await?;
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
        self.list_voters(config.group, voters).await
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
            Ok(voters) if voters.contains(&self.members.id()) => {
                self.list_voters(config.group, voters).await?;
            }
            Ok(_) => self.group.dismiss_voter(&config),
            Err(_without_a_majority) => {}
        }
        Ok(())
    }

    /// Returns the voters by the log, if a majority answers.
    async fn current_voters(&self) -> CommandResult<Vec<NodeId>> {
        self.group
            .read(Vec::new())
            .await
            .map_err(without_majority)?;
        Ok(self
            .config()
            .map(|config| self.group.voters(&config).all())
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
        let current = self.current_voters().await?;
        let mut voters = self.list_candidates(&volumes);
        voters.retain(|voter| *voter != going);
        voters.sort_by_key(|voter| !current.contains(voter));
        voters.truncate(current.len());
        // An even number of voters survives no more losses than one voter less.
        voters.truncate(voters.len().saturating_sub(1) / 2 * 2 + 1);
        voters.sort_unstable();
        if voters.is_empty() {
            let what = format!(
                "{} votes for the ordered directories, and no other node can",
                self.members.name_of(going)
            );
            return Err(CommandError::failed(what)
                .hint("connect a node that stores their volumes, or run: cellfs order --off DIR"));
        }
        self.set_voters(voters).await
    }
}
