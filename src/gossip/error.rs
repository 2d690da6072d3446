//! The errors of the gossip library.

use std::io;
use std::net::SocketAddr;

use crate::event::BroadcastReceipt;
use crate::limits::KEYS_MAX;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GossipError {
    /// Input exceeds one of the [limits](crate::limits).
    #[error("{what} is too large: {size} bytes, and the limit is {max}")]
    TooLarge {
        /// The input.
        what: &'static str,
        /// Its size in bytes.
        size: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// A name, key or tag is empty.
    #[error("{what} is empty")]
    Empty {
        /// The input.
        what: &'static str,
    },
    /// The state has no room for another key.
    #[error("a node has at most {KEYS_MAX} keys; delete one first")]
    TooManyKeys,
    /// The builder's settings cannot work.
    #[error("invalid settings: {0}")]
    Settings(&'static str),
    /// The port could not be opened.
    #[error("cannot listen on {addr}: {source}")]
    Listen {
        /// The address as given.
        addr: String,
        /// The cause.
        source: io::Error,
    },
    /// No other member is alive, so a broadcast would reach no one.
    #[error("no other member is connected; check the seeds, the secret and the group's name")]
    NoPeers,
    /// Too few members confirmed in time. The broadcast can still reach the others.
    #[error("{} of {wanted} members confirmed the broadcast in time", receipt.confirmed.len())]
    Unconfirmed {
        /// The number of acknowledgements asked for.
        wanted: usize,
        /// The members that did and did not confirm.
        receipt: BroadcastReceipt,
    },
    /// The neighbours did not catch up in time, so the broadcast was not sent.
    #[error("the broadcast was not sent: the neighbours are too far behind; send it again later")]
    Congested,
    /// A value could not be encoded, or a body does not hold the requested type.
    #[error("cannot encode or decode the body: {0}")]
    Codec(String),
    /// A node that started later has the same name. This node has stopped.
    #[error("this node has stopped: the node at {0} has taken its name; give each node its own")]
    NameTaken(SocketAddr),
    /// The node has left, or its transport has ended.
    #[error("this node has stopped; start a new one")]
    Stopped,
    /// A seed is not a `host:port` that resolves, or the source of the seeds failed.
    #[error("cannot join: {0}")]
    BadSeed(String),
    /// The node at this address has another secret.
    #[error("cannot join: the node at {0} has another secret; give all members the same")]
    WrongSecret(SocketAddr),
    /// No node at these addresses answered within `join_timeout`.
    #[error("cannot join: no answer from {0:?}; check the addresses and the group's name")]
    NoAnswer(Vec<SocketAddr>),
    /// Too few members replied in time.
    #[error("{} of {wanted} members replied to the broadcast in time", receipt.replies.len())]
    TooFewReplies {
        /// The number of replies asked for.
        wanted: usize,
        /// The replies that arrived, and the members that did and did not confirm.
        receipt: BroadcastReceipt,
    },
    /// The author of the message does not wait for replies.
    #[error("the message takes no reply; its author must send it with `replies`")]
    ReplyNotWanted,
    /// Too many earlier replies of this node are still on their way, so the reply was not sent.
    #[error("the reply was not sent: too many replies are unconfirmed; send it again later")]
    TooManyReplies,
}
