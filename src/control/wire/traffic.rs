//! The requests and reports of `pause`, `resume`, `rate`, and the transfers in `status`.

use serde::{Deserialize, Serialize};

use crate::base::rate_limits::RateLimits;

/// A request about the traffic with other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficRequest {
    /// Asks only for the pause and the limits.
    Settings,
    /// Also asks this node and its connected members what they lack.
    Progress,
    /// Begins or ends a pause.
    Pause(bool),
    /// Sets the limits until the node stops.
    Limit(RateLimits),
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
}

/// What a connected member has yet to receive, from any node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberBacklog {
    /// The member's name.
    pub name: String,
    /// Whether the member has not answered, so that the amounts are unknown.
    #[serde(default)]
    pub silent: bool,
    /// The amounts.
    #[serde(flatten)]
    pub backlog: Backlog,
}

/// The answer to a [`TrafficRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficReport {
    /// Whether the node is paused.
    pub paused: bool,
    /// The limits.
    #[serde(flatten)]
    pub limits: RateLimits,
    /// What this node lacks, if anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receiving: Option<Backlog>,
    /// The connected members that lack something, or do not answer.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sending: Vec<MemberBacklog>,
}
