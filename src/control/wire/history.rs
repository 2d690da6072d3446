//! Messages of the history and conflict commands.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;
use crate::base::path::VolumePath;

/// A path in a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathRequest {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// The path.
    pub path: VolumePath,
}

/// Requests a page of the conflict list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictsRequest {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Restricts the list to conflicts at or below the path.
    #[serde(default)]
    pub below: VolumePath,
    /// Number of conflicts to skip.
    #[serde(default)]
    pub skip: u64,
}

/// A page of the conflict list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictPage {
    /// The conflicts, sorted by path.
    pub conflicts: Vec<ConflictReport>,
    /// The total across pages.
    pub total: u64,
    /// Mistakes in `.gitattributes` files, and encodings that prevent a merge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A path with several concurrent versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictReport {
    /// The conflicted path.
    pub path: VolumePath,
    /// The version shown at the path. Null if the path was deleted.
    pub main: Option<VersionReport>,
    /// The remaining versions, shown as conflict copies.
    pub copies: Vec<VersionReport>,
}

/// A version of a conflicted file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionReport {
    /// The path showing the version.
    pub path: VolumePath,
    /// `file`, `link` or `directory`.
    pub kind: String,
    /// The author's node id. Empty if unknown.
    pub node: String,
    /// The author's name. Empty if unknown.
    pub name: String,
    /// The write time in Unix seconds.
    pub time: i64,
    /// The size in bytes.
    pub size: u64,
}

/// Resolves a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolveRequest {
    /// The conflicted path.
    #[serde(flatten)]
    pub of: PathRequest,
    /// The version to keep.
    pub take: RequestedResolution,
}

/// The version chosen to resolve a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestedResolution {
    /// The version shown at the path.
    Main,
    /// The named conflict copy in the same directory.
    Copy(VolumePath),
    /// The version written by a node, given by name or id prefix.
    Node(String),
    /// The user's edit of a [`ConflictCheckout`].
    Edited {
        /// The result file created by the node.
        file: PathBuf,
        /// The value of [`ConflictCheckout::seen`].
        seen: String,
    },
}

/// A conflict's versions, exported to files for editing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictCheckout {
    /// The conflict.
    pub conflict: ConflictReport,
    /// A temporary directory, to be removed by the caller.
    pub dir: PathBuf,
    /// A file in `dir` per version: the main version, if any, then the copies.
    pub files: Vec<PathBuf>,
    /// An empty file in `dir` for the result.
    pub result: PathBuf,
    /// A fingerprint of the versions, for detecting concurrent changes.
    pub seen: String,
}

/// Restores an earlier state of a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The path to restore.
    #[serde(flatten)]
    pub of: PathRequest,
    /// The source state: a time, a commit, a branch or a tag.
    pub at: String,
}

/// The result of `resolve` or `restore`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeReport {
    /// The path.
    pub path: VolumePath,
    /// The new content commit. Null if nothing changed.
    pub commit: Option<String>,
    /// Number of recreated files, links and directories.
    pub made: u64,
    /// Number of modified entries.
    pub changed: u64,
    /// Number of removed entries.
    pub removed: u64,
    /// The files that a restore has left as they are.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedPath>,
    /// The further such files that did not fit the report.
    #[serde(default)]
    pub more_skipped: u64,
}

/// A file that a restore leaves as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedPath {
    /// The path.
    pub path: VolumePath,
    /// The cause.
    pub reason: SkipReason,
}

/// Why earlier content does not come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SkipReason {
    /// The retention policy no longer keeps the content.
    Expired,
    /// A purge has removed the content.
    Purged,
    /// No connected node has an intact copy.
    Unavailable,
    /// A local entry has the path, and would hide the restored one on this node.
    Local,
}

impl SkipReason {
    /// Describes the cause.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Expired => "that version is older than the retention policy, and has expired",
            Self::Purged => "that version was purged",
            Self::Local => "a local entry has that path, and would hide the restored one",
            Self::Unavailable => {
                "no connected node has that version; it may have expired under an earlier policy"
            }
        }
    }

    /// Names the command that tells more.
    #[must_use]
    pub fn hint(self) -> &'static str {
        match self {
            Self::Expired | Self::Purged => "cellfs log FILE marks such versions",
            Self::Local => "copy the old version from .cellfs/at, or remove the local entry first",
            Self::Unavailable => "start a node that had the version: cellfs members",
        }
    }
}

/// The parameters of `cellfs merges`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergesRequest {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// The maximum number of merges.
    pub limit: u32,
}

/// A list of automatic merges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergesResponse {
    /// The merges, newest first.
    pub merges: Vec<ReportedMerge>,
    /// Whether the search covered the whole history or reached the limit.
    pub complete: bool,
}

/// An automatic merge of concurrent changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedMerge {
    /// `text`: edits of a file were combined. `directory`: directories with the same name were
    /// united. `copy`: a version keeps the name and the rest became conflict copies.
    pub what: String,
    /// The merged path.
    pub path: VolumePath,
    /// The time of the later change, in Unix seconds.
    pub time: i64,
    /// The changes.
    pub sides: Vec<ReportedMergeSide>,
}

/// A change taking part in a merge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedMergeSide {
    /// The author's node id.
    pub node: String,
    /// The author's name. Empty if unknown.
    pub name: String,
    /// The time of the change, in Unix seconds.
    pub time: i64,
    /// The commit showing only this side at the path.
    pub commit: String,
    /// The command restoring this side.
    pub undo: String,
}

/// Two states of a path to compare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffRequest {
    /// The path to compare.
    #[serde(flatten)]
    pub of: PathRequest,
    /// The old state: a time, a commit, a branch or a tag.
    pub a: String,
    /// The new state.
    pub b: String,
}

/// Two states of a path, exported to files for comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffExport {
    /// A temporary directory holding `a/PATH` and `b/PATH`, to be removed by the caller.
    pub dir: PathBuf,
    /// The differing files. An added or deleted file is exported on a single side.
    pub paths: Vec<VolumePath>,
}
