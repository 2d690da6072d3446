//! The requests of `cellfs kv`, `cellfs send` and `cellfs receive`. Bodies are base64.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A request about the gossiped entries or the broadcasts of a cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub enum GossipRequest {
    /// Sets or deletes an entry of the local node. Returns whether the entry changed.
    Write {
        /// The key.
        key: String,
        /// The new value, or none to delete the entry.
        value: Option<String>,
    },
    /// Returns the ids of all members, sorted by name.
    Members,
    /// Returns the [`MemberEntries`] of one member, which fit in a response line.
    Read {
        /// The member's name, id or id prefix. The default is the local node.
        node: Option<String>,
    },
    /// Broadcasts a message. Returns a [`SendReport`].
    Send(SendRequest),
    /// Returns a [`MessagePage`], waiting for the first message.
    Receive {
        /// Selects the messages with this tag.
        tag: Option<String>,
        /// Where the last page ended. Without a cursor, the answer is the current end.
        since: Option<MessageCursor>,
    },
}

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
pub struct SendRequest {
    /// The tag.
    pub tag: String,
    /// The body.
    pub body: String,
    /// The number of other members to wait for.
    pub acks: usize,
    /// How long the node keeps trying to reach each member.
    pub timeout_ms: u64,
}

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
