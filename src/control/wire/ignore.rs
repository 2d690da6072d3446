//! Requests and answers of `cellfs ignore`.

use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;
use crate::base::path::VolumePath;

/// A request for the local paths of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoreRequest {
    /// The volume, or the node's own volume if absent.
    pub volume: Option<VolumeName>,
    /// Asks for replicated directories that look generated instead.
    pub suggest: bool,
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
