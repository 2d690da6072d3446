//! What a node has yet to receive, and how it sees a peer, as `cellfs status` shows them.

use serde::{Deserialize, Serialize};

cellfs_base::state_enum! {
    /// Whether the node reaches a peer, and whether the peer is still a member.
    #[derive(Default)]
    pub enum PeerState {
        /// The node has a connection to the peer.
        Connected = "connected",
        /// The peer has been heard of lately, but the node has no connection to it.
        Alive = "alive",
        /// The peer has not been heard of lately.
        #[default]
        Unreachable = "unreachable",
        /// The peer has left the cell.
        Left = "left",
        /// A member has removed the peer.
        Forgotten = "forgotten",
    }
}

impl PeerState {
    /// Returns whether the peer is known to be running.
    pub fn is_up(&self) -> bool {
        matches!(self, Self::Connected | Self::Alive)
    }

    /// Returns whether the peer is known to be no member any more.
    pub fn has_departed(&self) -> bool {
        matches!(self, Self::Left | Self::Forgotten)
    }
}

/// A peer, as seen by the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's id.
    pub node: String,
    /// The peer's name.
    pub name: String,
    /// Whether the node reaches the peer.
    pub state: PeerState,
    /// The peer's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addr: Option<String>,
    /// The port that the peer names as its own. A router can give `addr` another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// `local`, `direct`, `tcp`, `forwarded` or `on-demand`; absent without a connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The ids of the members that forward, nearest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub via: Vec<String>,
    /// When the last connection ended, in seconds since 1970; absent unless that was in this run of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen: Option<u64>,
    /// Round trip, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<u64>,
    /// Commits of the answering node that the peer lacked at its last report; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// The free disk space that the peer last reported; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// The peer's release; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// What a node has yet to receive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backlog {
    /// An estimate for the running transfers, before compression. 0 while unknown.
    pub bytes_left: u64,
    /// Such bytes per second.
    pub rate: u64,
    /// Large files whose download has not begun.
    pub files_waiting: u64,
    /// Whether commits are arriving. Later commits and their large files are not counted yet.
    pub more_may_follow: bool,
    /// Why commits or large files have not arrived for minutes.
    pub stall: Option<String>,
    /// Whether something waits because the disk is full up to its reserve.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_room: bool,
}
