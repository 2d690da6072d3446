//! The answer of `cellfs status --check` and `GET /v1/health`.

use serde::{Deserialize, Serialize};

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

/// The health of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    /// The worst color among the reasons.
    pub status: HealthColor,
    /// The worst reasons first.
    pub reasons: Vec<HealthReason>,
}
