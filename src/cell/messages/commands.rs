//! Declares and serves `cellfs gossip kv`, `send` and `receive`. Bodies are base64.

use std::collections::BTreeMap;
use std::sync::Arc;

use cellfs_control::command;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::{MessageService, current_members};
use crate::blocking::Blocking;
use crate::members::find_member;

/// The entries that one member gossips.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberEntries {
    /// The member's id.
    pub node: String,
    /// The member's name.
    pub name: String,
    /// Whether the member answers. If not, the entries are the last that this node heard.
    pub alive: bool,
    /// The values by key.
    pub entries: BTreeMap<String, String>,
}

/// A message to broadcast.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SendCommand {
    /// The tag.
    pub tag: String,
    /// The body.
    pub body: String,
    /// The number of other members to wait for.
    pub acks: usize,
    /// How long the node keeps trying to reach each member.
    pub timeout_ms: u64,
}
command!(SendCommand, "gossip send" => SendReport);

/// Which other members have a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SendReport {
    /// The names of the members whose node has queued the message for its receivers.
    pub confirmed: Vec<String>,
    /// The names of all other members.
    pub unconfirmed: Vec<String>,
}

/// A place between two messages of one run of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageCursor {
    /// The id of the node's run.
    pub generation: u64,
    /// The number of messages before the cursor.
    pub position: u64,
}

/// Consecutive messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessagePage {
    /// The selected messages, in order of arrival.
    pub messages: Vec<CellMessage>,
    /// Where the next request continues.
    pub cursor: MessageCursor,
    /// Whether too many receivers were waiting already, so that this receiver has to poll.
    pub must_poll: bool,
}

/// A broadcast of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CellMessage {
    /// The author's id.
    pub node: String,
    /// The author's name.
    pub name: String,
    /// The tag.
    pub tag: String,
    /// The body.
    pub body: String,
}

/// Sets or deletes an entry of the local node. The answer is whether the entry changed.
#[derive(Debug, Serialize, Deserialize)]
pub struct WriteEntryCommand {
    /// The key.
    pub key: String,
    /// The new value, or none to delete the entry.
    pub value: Option<String>,
}
command!(WriteEntryCommand, "gossip write" => bool);

/// Returns the ids of all members, sorted by name. Only the entries of one member fit a line.
#[derive(Debug, Serialize, Deserialize)]
pub struct EntryOwnersCommand;
command!(EntryOwnersCommand, "gossip members" => Vec<String>);

/// Returns the entries of one member.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReadEntriesCommand {
    /// The node's id, id prefix or name. Defaults to this node.
    pub node: Option<String>,
}
command!(ReadEntriesCommand, "gossip read" => MemberEntries);

/// Returns the next messages, and waits for the first one.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReceiveCommand {
    /// Selects the messages with this tag.
    pub tag: Option<String>,
    /// Where the last page ended. Without a cursor, the answer is the current end.
    pub since: Option<MessageCursor>,
}
command!(ReceiveCommand, "gossip receive" => MessagePage);

impl MessageService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, WriteEntryCommand { key, value }| async move {
            this.blocking(move |this| this.write_entry(&key, value))
                .await
        });
        table.add(self, |this, EntryOwnersCommand| async move {
            let members = current_members(this.members.require_peers()?).into_iter();
            Ok(members.map(|member| member.node.to_string()).collect())
        });
        table.add(self, |this, ReadEntriesCommand { node }| async move {
            let peers = this.members.require_peers()?;
            let node = node.map(|text| find_member(peers, &text)).transpose()?;
            this.read_entries_of(node.unwrap_or_else(|| peers.node()))
        });
        table.add(self, |this, command| async move {
            this.send_message(command).await
        });
        table.add(self, |this, ReceiveCommand { tag, since }| async move {
            this.receive_messages(tag.as_deref(), since).await
        });
    }
}
