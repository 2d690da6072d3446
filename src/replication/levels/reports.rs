//! The reports of `cellfs sync` and `cellfs info`, which the HTTP API answers with too.

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_count;
use cellfs_content::reports::SlotReport;
use serde::{Deserialize, Serialize};

use super::REASON_DAMAGED;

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
    /// Whether an old version stays on one node, because no other node keeps old versions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_sole_old_version: bool,
}

impl ReplicaReport {
    /// Orders the reports of one write. A missed level matters most, and then the level that asks for more nodes.
    #[must_use]
    pub fn rank(&self) -> (bool, usize) {
        (!self.reached, self.required)
    }

    /// Names the lacking nodes with their reasons.
    #[must_use]
    pub fn describe_lacking(&self) -> String {
        let each = self
            .lacking
            .iter()
            .map(|node| format!("{} ({})", node.name, node.reason));
        if self.lacking.is_empty() {
            format!(
                "only {} to keep it",
                format_count(self.nodes as u64, "node is", "nodes are")
            )
        } else {
            format!("not confirmed by {}", each.collect::<Vec<_>>().join(", "))
        }
    }

    /// Returns whether the node that waits has found its own copy damaged, so that waiting alone may not help.
    #[must_use]
    pub fn names_damage(&self) -> bool {
        self.lacking
            .iter()
            .any(|node| node.reason.starts_with(REASON_DAMAGED))
    }

    /// Describes a write that has missed its level.
    #[must_use]
    pub fn describe_shortfall(&self) -> String {
        let durable = self.durable;
        let nodes = self.nodes;
        let nodes = format_count(nodes as u64, "node", "nodes");
        format!("durable on {durable} of {nodes}; the change stays and goes on spreading")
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

/// What a path is on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathFacts {
    /// `file`, `directory`, `symlink`, `special`, `local` or `absent`.
    pub kind: String,
    /// The length of a file.
    pub size: Option<u64>,
    /// The number of large files at or below the path.
    pub large_files: u64,
    /// The topmost local path that contains the path.
    pub local: Option<VolumePath>,
    /// What the folder shows in place of the current state, whose content has not arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shown: Option<EarlierState>,
}

/// What a folder shows at a path until newer content has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EarlierState {
    /// The last complete version of a large file.
    LastCompleteVersion,
    /// The earlier state of a database or a repository.
    EarlierGroup,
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
