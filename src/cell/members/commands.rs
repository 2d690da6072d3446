//! Declares and serves `cellfs invite`, `members`, `admit` and `--join` on a running node.

use std::sync::Arc;
use std::time::Duration;

use cellfs_control::command;
use cellfs_control::failure::CommandResult;
use cellfs_control::table::CommandTable;
use cellfs_network::peers;
pub use cellfs_network::peers::MemberRole;
use cellfs_network::peers::MemberState;
use serde::{Deserialize, Serialize};

use super::MemberService;

/// The parameters of a new ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteCommand {
    /// What the new members may do.
    pub role: MemberRole,
    /// The number of nodes allowed to join.
    pub uses: u32,
    /// The lifetime in seconds.
    pub expires_s: u64,
    /// Return only the token, for use with `--join HOST`.
    pub only_token: bool,
}
command!(InviteCommand, "invite" => String);

cellfs_base::state_enum! {
    /// Whether a node belongs to the cell.
    #[derive(Default)]
    pub enum MembershipState {
        /// The node is a member.
        Member = "member",
        /// The node waits to be admitted.
        #[default]
        Pending = "pending",
        /// The node has left.
        Left = "left",
        /// A member has removed the node.
        Forgotten = "forgotten",
    }
}

/// A current, former or pending member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberEntry {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// Whether the node belongs to the cell.
    pub state: MembershipState,
    /// The pairing code of a pending node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The node's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addr: Option<String>,
    /// Unix time of the last membership change, or 0 for a pending node.
    pub since: i64,
    /// Whether the member joined with a ticket that was used more often than it allows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub surplus: bool,
    /// Whether the member may only read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The role of a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<MemberRole>,
}

/// Lists the members and the pending joiners.
#[derive(Debug, Serialize, Deserialize)]
pub struct MembersCommand;
command!(MembersCommand, "members" => Vec<MemberEntry>);

/// Admits a pending node.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdmitCommand {
    /// The node's pairing code.
    pub code: String,
}
command!(AdmitCommand, "admit" => MemberEntry);

/// Connects to members at new addresses. The answer is a list of notes for the user.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReconnectCommand {
    /// The values of `--join`.
    pub join: Vec<String>,
}
command!(ReconnectCommand, "reconnect" => Vec<String>);

impl MemberService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        self.serve_secret_commands(table);
        self.serve_ticket_commands(table);
        table.add(self, |this, command: InviteCommand| async move {
            this.invite(command).await
        });
        table.add(self, |this, MembersCommand| async move {
            let members = this.require_peers()?.members();
            Ok(members.into_iter().map(member_info).collect())
        });
        table.add(self, |this, AdmitCommand { code }| async move {
            this.refuse_if_named()?;
            let peers = this.require_peers()?;
            let node = peers.admit(&code).await?;
            let found = peers.members().into_iter().find(|m| m.node == node);
            Ok(found.map(member_info).unwrap_or_default())
        });
        table.add(self, |this, ReconnectCommand { join }| async move {
            this.reconnect(&join).await
        });
    }

    async fn invite(&self, what: InviteCommand) -> CommandResult<String> {
        if what.only_token {
            // A token alone would not tell the new machine that the cell is a named one.
            self.refuse_if_named()?;
        }
        let expires = Duration::from_secs(what.expires_s);
        let ticket = self
            .require_peers()?
            .invite_as(what.role, what.uses, expires)
            .await?;
        Ok(if what.only_token {
            ticket.token.to_string()
        } else {
            ticket.to_string()
        })
    }
}

/// Describes a member for `cellfs node list`.
pub fn member_info(m: peers::MemberInfo) -> MemberEntry {
    let state = match &m.state {
        MemberState::Us | MemberState::Alive | MemberState::Unreachable => MembershipState::Member,
        MemberState::Pending { .. } => MembershipState::Pending,
        MemberState::Left => MembershipState::Left,
        MemberState::Forgotten => MembershipState::Forgotten,
    };
    let code = match &m.state {
        MemberState::Pending { code, .. } => Some(code.clone()),
        _ => None,
    };
    MemberEntry {
        node: m.node.to_string(),
        state,
        name: m.name,
        code,
        addr: m.addr.map(|a| a.to_string()),
        surplus: m.surplus,
        read_only: m.read_only,
        role: m.role,
        since: i64::try_from(m.since_ms / 1000).unwrap_or(0),
    }
}
