//! Declares and serves `cellfs order`.

use std::sync::Arc;

use cellfs_base::id::NodeId;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::find_member;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::command;
use cellfs_control::failure::CommandResult;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::OrderingService;
use super::reports::OrderingStatus;

/// What `cellfs order` changes.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OrderChange {
    /// Nothing, or only the voters.
    None,
    /// Orders a directory.
    On(PathRequest),
    /// Ends the ordering of a directory.
    Off(PathRequest),
    /// Replaces a group that has lost its majority.
    Recover,
}

/// Changes the ordered directories or the voters, and returns the result.
#[derive(Debug, Serialize, Deserialize)]
pub struct OrderCommand {
    /// The change.
    pub change: OrderChange,
    /// The ids, id prefixes or names of the nodes that are to vote. If empty, the voters stay or are chosen.
    pub voters: Vec<String>,
}
command!(OrderCommand, "order" => OrderReport, NO_TIMEOUT);

/// The answer to [`OrderCommand`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct OrderReport {
    /// The state after the change.
    #[serde(flatten)]
    pub status: OrderingStatus,
    /// Warnings for the user about the state.
    pub warnings: Vec<String>,
}

impl OrderingService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, command: OrderCommand| async move {
            let mut warnings = this.change_order(command).await?;
            let mut is_answered = false;
            if let Some(config) = this.config()
                && let Ok(states) = this.group.read(config.leases()).await
            {
                is_answered = true;
                for ((_, directory), state) in config.directories.iter().zip(states) {
                    match state {
                        Some((state, _)) => drop(
                            this.keeper(directory.lease)
                                .inspect(|tenure| tenure.note_holder(&state)),
                        ),
                        None => warnings.push(format!(
                            "a command for /{} has not finished; run it again",
                            directory.path
                        )),
                    }
                }
            }
            warnings.extend(this.list_troubles());
            warnings.extend(this.describe_empty_seats());
            let local = |this: &Arc<Self>| {
                Ok(Vec::from_iter(
                    this.volumes
                        .all()
                        .iter()
                        .filter_map(|volume| this.describe_local_paths(volume)),
                ))
            };
            warnings.extend(this.blocking(local).await?);
            let status = OrderingStatus {
                has_majority: is_answered,
                ..this.status().unwrap_or_default()
            };
            Ok(OrderReport { status, warnings })
        });
    }

    /// Returns warnings.
    async fn change_order(self: &Arc<Self>, command: OrderCommand) -> CommandResult<Vec<String>> {
        let peers = self.members.require_peers()?;
        let named = command.voters.iter().map(|voter| find_member(peers, voter));
        let named = named.collect::<CommandResult<std::collections::BTreeSet<NodeId>>>()?;
        let voters = Some(Vec::from_iter(named)).filter(|voters| !voters.is_empty());
        if voters.is_none() && matches!(command.change, OrderChange::None) {
            return Ok(Vec::new());
        }
        self.members.require_administrator()?;
        let _one_at_a_time = self.state.changing.lock().await;
        let is_change = self.config().is_some() || matches!(command.change, OrderChange::None);
        if let Some(voters) = voters
            .clone()
            .filter(|_| is_change && !matches!(command.change, OrderChange::Recover))
        {
            let seats = voters.len();
            self.set_voters(voters, seats).await?;
        }
        match command.change {
            OrderChange::None => {}
            OrderChange::Recover => self.recover(voters).await?,
            OrderChange::On(of) => {
                self.order(self.volumes.require(of.volume)?, of.path, voters)
                    .await?;
            }
            OrderChange::Off(of) => {
                let unaware = self
                    .end_ordering(&self.volumes.require(of.volume)?, &of.path)
                    .await?;
                let describe = |name| {
                    format!("{name} refuses changes in the directory until it is connected again")
                };
                return Ok(unaware
                    .into_iter()
                    .map(|member| describe(member.name))
                    .collect());
            }
        }
        Ok(Vec::new())
    }
}
