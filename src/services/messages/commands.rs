//! Routes the control requests of `cellfs kv`, `send` and `receive`.

use std::sync::Arc;

use serde_json::{Value, to_value};

use super::MessageService;
use super::key_values::current_members;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::GossipRequest;
use crate::services::blocking::Blocking;
use crate::services::members::find_member;

impl MessageService {
    pub(crate) async fn answer_gossip(
        self: &Arc<Self>,
        request: GossipRequest,
    ) -> CommandResult<Value> {
        let answer = match request {
            GossipRequest::Write { key, value } => to_value(
                self.blocking(move |this| this.write_entry(&key, value))
                    .await?,
            ),
            GossipRequest::Members => {
                let members = current_members(self.members.require_peers()?).into_iter();
                to_value(Vec::from_iter(
                    members.map(|member| member.node.to_string()),
                ))
            }
            GossipRequest::Read { node } => {
                let peers = self.members.require_peers()?;
                let node = node.map(|text| find_member(peers, &text)).transpose()?;
                to_value(self.read_entries_of(node.unwrap_or_else(|| peers.node()))?)
            }
            GossipRequest::Send(request) => to_value(self.send_message(request).await?),
            GossipRequest::Receive { tag, since } => {
                to_value(self.receive_messages(tag.as_deref(), since).await?)
            }
        };
        answer.map_err(CommandError::bug)
    }
}
