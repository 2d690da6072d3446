//! The reports on a departing node, and the reasons that a node gives to the health check.

use serde::{Deserialize, Serialize};

use super::rules::PassEnd;

/// How far a node has got with giving its content to the other members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HandoverProgress {
    /// The pieces of content that other members have not promised to keep yet.
    pub files: u64,
    /// The total bytes of the pieces in `files`.
    pub bytes: u64,
    /// The volumes whose commits no other member has confirmed yet.
    pub volumes: u64,
    /// What held up the last attempt, in sentences.
    pub obstacles: Vec<String>,
}

/// The content that the cell loses if a node goes now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LossReport {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// The content that no other reachable member has, in a line each.
    pub lost: Vec<String>,
    /// The further lines that did not fit.
    pub more: u64,
    /// What could not be checked, in sentences.
    pub doubts: Vec<String>,
    /// The content that only one of the remaining reachable members keeps, in a line each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_with_one_copy: Vec<String>,
    /// The commands that take the files with lost content back to their last whole versions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restore_commands: Vec<String>,
}

impl LossReport {
    /// The most lines in a report. Even with the longest paths, the lines fit one response.
    pub(super) const LINES_MAX: usize = 100;

    /// Adds a line. If the report is full, only counts the line.
    pub fn add(&mut self, line: impl FnOnce() -> String) {
        if self.lost.len() < Self::LINES_MAX {
            self.lost.push(line());
        } else {
            self.more += 1;
        }
    }
}

/// How well a node works, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthColor {
    /// Nothing is missing.
    Green,
    /// The node works, but a member, a copy or a mirror is missing.
    Yellow,
    /// Writes fail, or content is on no reachable node.
    Red,
}

impl HealthColor {
    /// Returns the name in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Green => "green",
            Self::Yellow => "yellow",
            Self::Red => "red",
        }
    }
}

/// One reason why a node is not green.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReason {
    /// The color that this reason causes.
    pub status: HealthColor,
    /// A stable word for programs, such as `member-unreachable`.
    pub code: String,
    /// What is wrong, and what to do.
    pub message: String,
}

/// The state of a node's handover.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HandoverStatus {
    pub(super) passes_begun: u64,
    /// The number and the end of the latest pass. Progress in the next pass changes the end to `Advanced`.
    pub(super) finished: Option<(u64, PassEnd)>,
    pub(super) progress: HandoverProgress,
}
