//! Declares and serves `cellfs node tickets`, which lists and revokes tickets.

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::jobs;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_network::peers::{InviteToken, MemberRole, TicketInfo, TicketState};
use serde::{Deserialize, Serialize};

use super::MemberService;

cellfs_base::state_enum! {
    /// Whether a ticket admits nodes.
    pub enum ListedTicketState {
        /// The ticket admits nodes.
        Open = "open",
        /// As many nodes have joined as the ticket allows.
        Used = "used",
        /// The lifetime of the ticket is over.
        Expired = "expired",
        /// A member has revoked the ticket.
        Revoked = "revoked",
    }
}

impl ListedTicketState {
    /// Returns whether the ticket is known to admit no further node.
    pub fn has_ended(&self) -> bool {
        matches!(self, Self::Used | Self::Expired | Self::Revoked)
    }
}

/// A ticket, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketEntry {
    /// Selects the ticket in a command.
    pub id: String,
    /// The name of the node that made the ticket.
    pub issuer: String,
    /// The role that the ticket grants.
    pub role: MemberRole,
    /// The number of nodes that may join.
    pub uses: u32,
    /// The names of the nodes that have joined.
    pub used_by: Vec<String>,
    /// The Unix time of the expiry.
    pub expires: u64,
    /// Whether the ticket admits nodes.
    pub state: ListedTicketState,
}

/// The answer to the commands of this module.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TicketReport {
    /// All tickets, or the revoked one.
    pub tickets: Vec<TicketEntry>,
    /// The names of the members that still accept a revoked ticket.
    pub unreached: Vec<String>,
}

/// Lists the tickets.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListTicketsCommand;
command!(ListTicketsCommand, "tickets" => TicketReport);

/// Makes all members refuse a ticket.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevokeTicketCommand {
    /// The ticket's id, or the ticket itself.
    pub ticket: String,
}
command!(RevokeTicketCommand, "tickets revoke" => TicketReport);

fn format_id(serial: u64) -> String {
    format!("{:012x}", serial >> 16)
}

impl MemberService {
    pub(super) fn serve_ticket_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, ListTicketsCommand| async move {
            let tickets = this.require_peers()?.list_tickets();
            Ok(TicketReport {
                tickets: tickets
                    .iter()
                    .map(|ticket| this.describe_ticket(ticket))
                    .collect(),
                unreached: Vec::new(),
            })
        });
        table.add(self, |this, RevokeTicketCommand { ticket }| async move {
            this.revoke_ticket(&ticket).await
        });
    }

    /// Describes a ticket for a report.
    pub fn describe_ticket(&self, ticket: &TicketInfo) -> TicketEntry {
        let state = match ticket.state {
            TicketState::Open => ListedTicketState::Open,
            TicketState::UsedUp => ListedTicketState::Used,
            TicketState::Expired => ListedTicketState::Expired,
            TicketState::Revoked => ListedTicketState::Revoked,
        };
        TicketEntry {
            id: format_id(ticket.serial),
            issuer: self.name_of(ticket.issuer),
            role: ticket.role,
            uses: ticket.uses,
            used_by: ticket
                .users
                .iter()
                .map(|node| self.name_of(*node))
                .collect(),
            expires: ticket.expires_s,
            state,
        }
    }

    async fn revoke_ticket(&self, text: &str) -> CommandResult<TicketReport> {
        let peers = self.require_peers()?;
        let id = text.parse::<InviteToken>().map_or_else(
            |_| text.to_owned(),
            |token| format_id(token.serial_prefix()),
        );
        let mut tickets = peers.list_tickets().into_iter();
        // The message does not repeat the argument, which may be a secret.
        let mut ticket = tickets
            .find(|ticket| format_id(ticket.serial) == id)
            .ok_or_else(|| {
                CommandError::failed("this node knows no such ticket").hint("cellfs node tickets")
            })?;

        peers.revoke_ticket(ticket.serial).await?;
        ticket.state = TicketState::Revoked;
        let uninformed = peers.list_uninformed().await;
        let mut unreached = self.others();
        unreached.retain(|member| {
            peers.may_administer(member.node) && uninformed.contains(&member.node)
        });
        Ok(TicketReport {
            tickets: vec![self.describe_ticket(&ticket)],
            unreached: unreached.into_iter().map(|member| member.name).collect(),
        })
    }
}

/// Ends the membership of nodes that join with a ticket of a forgotten node, until the node stops.
pub(crate) async fn revoke_late_tickets(members: Arc<MemberService>) {
    const RETRY_INTERVAL: Duration = Duration::from_secs(10);
    while let Some(peers) = members.peers() {
        match peers.revoke_next_late_ticket().await {
            Ok(()) => jobs::note_run(),
            Err(error) => jobs::note_error("cannot revoke a ticket", error),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
