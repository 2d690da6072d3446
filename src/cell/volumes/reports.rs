//! The reports on volumes, their mounts, their conflicts and their local paths.

use std::path::PathBuf;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
pub use cellfs_past::conflicts::{PathConflict, PathConflictVersion};
pub use cellfs_past::stores::StoreDetails;
use serde::{Deserialize, Serialize};

/// A mounted folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountStatus {
    /// The folder.
    pub dir: PathBuf,
    /// The volume's name.
    pub volume: String,
    /// Whether writes are refused.
    pub read_only: bool,
    /// The nodes that `fsync` waits for, if the folder has the option `level`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<ConsistencyLevel>,
}

/// The local paths of a volume, or candidates for such paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoreReport {
    /// The first of the topmost local paths, sorted.
    pub local: Vec<VolumePath>,
    /// The first suggestions, largest first.
    pub suggestions: Vec<IgnoreSuggestion>,
    /// The number of omitted paths or suggestions.
    pub more: u64,
}

/// A replicated directory that is large and looks generated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoreSuggestion {
    /// The directory.
    pub path: VolumePath,
    /// The number of files below the directory.
    pub files: u64,
    /// Their total length.
    pub bytes: u64,
}

/// The answer of `cellfs volume create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHostsReport {
    /// The volume.
    pub name: VolumeName,
    /// The names of the nodes that store the volume.
    pub nodes: Vec<String>,
    /// Whether other nodes may not mount the volume.
    pub private: bool,
}

/// One line of `cellfs volume list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSummary {
    /// The volume's id, which is its first name.
    pub name: String,
    /// The volume's name; absent if that is the id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renamed_to: Option<String>,
    /// Whether this node keeps the volume although it was removed; absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// Whether this node has yet to receive the volume for the first time; absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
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

impl VolumeSummary {
    /// Returns whether this node has the volume, even if it cannot open it.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.default_branch.is_some() || self.error.is_some()
    }

    /// Returns the name that users know the volume by.
    #[must_use]
    pub fn shown_name(&self) -> &str {
        self.renamed_to.as_ref().unwrap_or(&self.name)
    }
}
