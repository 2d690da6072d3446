//! Serves `cellfs invite`, `members` and `admit`.

use std::time::Duration;

use super::MemberService;
use crate::control::failure::CommandResult;
use crate::control::wire::{InviteRequest, MemberEntry, ReadOnlyTicket};
use crate::network::peers;
use crate::network::peers::MemberState;

impl MemberService {
    pub(crate) async fn invite_read_only(
        &self,
        what: InviteRequest,
    ) -> CommandResult<ReadOnlyTicket> {
        let peers = self.require_peers()?;
        let expires = Duration::from_secs(what.expires_s);
        let ticket = peers.invite_read_only(what.uses, expires).await?;
        let mut outdated = peers.members();
        outdated.retain(|m| peers.is_member(m.node) && self.predates_settings(m.node));
        Ok(ReadOnlyTicket {
            ticket: match what.only_token {
                true => ticket.token.to_string(),
                false => ticket.to_string(),
            },
            outdated: outdated.into_iter().map(|member| member.name).collect(),
        })
    }
}

pub(crate) fn state_name(m: &peers::MemberInfo) -> &'static str {
    match &m.state {
        MemberState::Us => "us",
        MemberState::Alive if m.connected => "connected",
        MemberState::Alive => "alive",
        MemberState::Unreachable => "unreachable",
        MemberState::Left => "left",
        MemberState::Forgotten => "forgotten",
        MemberState::Pending { .. } => "pending",
    }
}

pub(crate) fn member_info(m: peers::MemberInfo) -> MemberEntry {
    let state = match &m.state {
        MemberState::Us | MemberState::Alive | MemberState::Unreachable => "member",
        _ => state_name(&m),
    };
    let code = match &m.state {
        MemberState::Pending { code, .. } => Some(code.clone()),
        _ => None,
    };
    MemberEntry {
        node: m.node.to_string(),
        state: state.to_owned(),
        name: m.name,
        code,
        addr: m.addr.map(|a| a.to_string()),
        surplus: m.surplus,
        read_only: m.read_only,
        since: i64::try_from(m.since_ms / 1000).unwrap_or(0),
    }
}
