//! Requests and answers of `cellfs volume`.

use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;

/// One line of `cellfs volume list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSummary {
    /// The volume's name.
    pub name: String,
    /// The short name of the default branch; null if the volume cannot be opened.
    pub default_branch: Option<String>,
    /// The commit that the folder shows; null while the volume is empty.
    pub view: Option<String>,
    /// Why the volume cannot be opened; otherwise null.
    pub error: Option<String>,
    /// The names of the nodes that store the volume; absent if all do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Vec<String>>,
}

/// A request to show or change a default branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultBranchRequest {
    /// The volume, or the node's own volume if absent.
    pub volume: Option<VolumeName>,
    /// The new default branch. If absent, nothing changes.
    pub branch: Option<String>,
}
