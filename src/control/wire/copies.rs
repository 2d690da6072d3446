//! Messages about the placement and retention of large files.

use serde::{Deserialize, Serialize};

use crate::base::cid::Cid;
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;

/// Sets or removes the pin rule for a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinRequest {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// A file or a directory.
    pub path: VolumePath,
    /// Whether to retain the path's large files. Absent removes the rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<bool>,
}

/// The result of `pin`, `unpin` or `drop`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinReport {
    /// Number of large files at or below the path.
    pub files: u64,
    /// The files' total size.
    pub bytes: u64,
    /// The bytes stored on the node.
    pub bytes_here: u64,
    /// The first files that could not be dropped yet.
    pub stays: Vec<DeferredDrop>,
    /// Number of further such files.
    pub stays_more: u64,
}

/// A file that could not be dropped yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeferredDrop {
    /// The file's path.
    pub path: VolumePath,
    /// The reason.
    pub why: String,
}

/// Large files and the nodes holding the files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementReport {
    /// The first files, sorted by path.
    pub files: Vec<FilePlacement>,
    /// Number of omitted files.
    pub more: u64,
    /// The names of unreachable members.
    pub silent: Vec<String>,
    /// If the path stays on this node: the topmost local path that contains the path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<VolumePath>,
}

/// The placement of a large file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePlacement {
    /// The path in the volume.
    pub path: VolumePath,
    /// The content id.
    pub id: Cid,
    /// The length in bytes.
    pub length: u64,
    /// Whether the node is to retain the file.
    pub kept: bool,
    /// The reason for `kept`.
    pub because: String,
    /// The download state. Null if the local copy is complete.
    pub coming: Option<String>,
    /// The nodes storing any part of the file, local node first.
    pub nodes: Vec<FileHolder>,
    /// The owners of the content. Absent without a number of copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<super::SlotReport>,
}

/// A node storing at least part of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHolder {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// The bytes stored.
    pub bytes: u64,
    /// Whether the copy is retained. Cached content may be evicted at any time.
    pub keeps: bool,
}

/// The parameters of `cellfs tags`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagsRequest {
    /// The node's new tags. Absent leaves the tags unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<Vec<String>>,
}

/// A node's tags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberTags {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// Whether the node is the local node.
    pub us: bool,
    /// The `--keep` policy: `share` shows as `all` until the cell has a number of copies. Empty while unknown.
    pub keeps: String,
    /// The node's tags.
    pub tags: Vec<String>,
}
