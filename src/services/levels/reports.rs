//! The reports of `cellfs sync` and `cellfs locate`, which the HTTP API answers with too.

use serde::{Deserialize, Serialize};

use crate::base::consistency::ConsistencyLevel;
use crate::base::path::VolumePath;
use crate::services::copies::reports::SlotReport;

/// How far a write has spread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The requested level.
    pub level: ConsistencyLevel,
    /// Whether the level is reached.
    pub reached: bool,
    /// The nodes that have confirmed.
    pub durable: usize,
    /// The nodes that are to keep the write.
    pub nodes: usize,
    /// The nodes that the level asks for.
    pub required: usize,
    /// The first nodes that have not confirmed. Empty once the level is reached.
    pub lacking: Vec<LackingNode>,
}

impl ReplicaReport {
    /// Names the lacking nodes with their reasons.
    #[must_use]
    pub fn describe_lacking(&self) -> String {
        let each = (self.lacking.iter()).map(|it| format!("{} ({})", it.name, it.reason));
        match self.lacking.is_empty() {
            true => format!("only {} nodes are to keep it", self.nodes),
            false => format!("not confirmed by {}", each.collect::<Vec<_>>().join(", ")),
        }
    }

    /// Describes a write that has missed its level.
    #[must_use]
    pub fn describe_shortfall(&self) -> String {
        let (durable, nodes) = (self.durable, self.nodes);
        format!("durable on {durable} of {nodes}; it stays and goes on spreading")
    }
}

/// A member that has not confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LackingNode {
    /// The member's id.
    pub node: String,
    /// The member's name.
    pub name: String,
    /// What is known about the delay.
    pub reason: String,
}

/// The owner of a path, and the version on each member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocateReport {
    /// The path.
    pub path: VolumePath,
    /// The id of the first member that is reachable and takes writes.
    pub owner: Option<String>,
    /// The ids of the members that have the path with all of its content.
    pub holders: Vec<String>,
    /// All members, in the order of their claim to the path.
    pub nodes: Vec<LocatedVersion>,
    /// The owners of the content. Absent without a number of copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<SlotReport>,
}

/// The state of a path on one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocatedVersion {
    /// The member's id.
    pub node: String,
    /// The member's name.
    pub name: String,
    /// Whether the member answered.
    pub reachable: bool,
    /// The member's version, as in an `ETag` without quotes. Null if the member lacks the path.
    pub version: Option<String>,
}
