//! Declares and serves `cellfs node drain` and `leave`, and the questions before `forget`.

use std::sync::Arc;

use cellfs_base::id::NodeId;
use cellfs_cell::members::find_member;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::HandoverService;
use super::reports::{HandoverProgress, LossReport};
use super::rules::HandoverGoal;

/// Leaves the cell once other members hold the local data.
#[derive(Debug, Serialize, Deserialize)]
pub struct LeaveCommand {
    /// Whether to leave without waiting for that.
    pub force: bool,
}
command!(LeaveCommand, "leave" => (), NO_TIMEOUT, ENDS_WITH_CLIENT, ENDS_NODE);

/// Returns the progress of a node that goes, or null if that node cannot be asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandoverCommand {
    /// The node's id, id prefix or name. Defaults to this node.
    pub node: Option<String>,
}
command!(HandoverCommand, "placement handover-progress" => Option<HandoverProgress>, NO_TIMEOUT);

/// Returns once other members have promised to keep everything that a draining node holds.
#[derive(Debug, Serialize, Deserialize)]
pub struct AwaitDrainCommand {
    /// The node's id, id prefix or name.
    pub node: String,
}
command!(AwaitDrainCommand, "placement await-drain" => (), NO_TIMEOUT, ENDS_WITH_CLIENT);

/// Lists what the cell loses if a node goes.
#[derive(Debug, Serialize, Deserialize)]
pub struct LossesCommand {
    /// The node's id, id prefix or name. Defaults to this node.
    pub node: Option<String>,
}
command!(LossesCommand, "placement losses" => LossReport, NO_TIMEOUT);

/// Names the members that lose their last path to the rest of the cell if a node goes.
#[derive(Debug, Serialize, Deserialize)]
pub struct CutOffCommand {
    /// The node's id, id prefix or name. Defaults to this node.
    pub node: Option<String>,
}
command!(CutOffCommand, "placement cut-off" => Vec<String>);

impl HandoverService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, LeaveCommand { force }| async move {
            this.leaving.leave(force).await
        });
        self.forgetting.serve_commands(table);
        table.add(self, |this, HandoverCommand { node }| async move {
            let status = this.giver.status_of(this.find_subject(node)?).await;
            Ok(status.map(|status| status.progress))
        });
        table.add(self, |this, LossesCommand { node }| async move {
            this.losses.list_losses(this.find_subject(node)?).await
        });
        table.add(self, |this, CutOffCommand { node }| async move {
            let peers = this.members.require_peers()?;
            let cut_off = peers.list_cut_off_without(this.find_subject(node)?);
            Ok(cut_off
                .iter()
                .map(|member| this.members.name_of(*member))
                .collect())
        });
        table.add(self, |this, AwaitDrainCommand { node }| async move {
            let subject = this.find_subject(Some(node))?;
            if this.giver.roles.is_draining(subject) {
                this.ordering.replace_voter(subject).await?;
            }
            let drained = this.giver.wait(subject, HandoverGoal::ContentSoFar).await;
            drained.map_err(|why| {
                let name = this.members.name_of(subject);
                if !this.giver.roles.is_draining(subject) {
                    return CommandError::failed(format!("the drain of {name} was cancelled"));
                }
                let hint = format!(
                    "the drain goes on when it can; to stop it: cellfs node drain {} --cancel",
                    this.members.argument_for(subject)
                );
                CommandError::failed(format!("{name} cannot finish draining now: {why}")).hint(hint)
            })
        });
    }

    /// Returns the member that a command names, or else this node.
    fn find_subject(&self, name: Option<String>) -> CommandResult<NodeId> {
        match name {
            Some(name) => find_member(self.members.require_peers()?, &name),
            None => Ok(self.members.id()),
        }
    }
}
