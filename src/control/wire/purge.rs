//! Requests and answers of `cellfs purge`.

use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;
use crate::base::path::VolumePath;

/// A request to purge content, or to list the purges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeRequest {
    /// The volume, or the node's own volume if absent.
    pub volume: Option<VolumeName>,
    /// The file or directory. If absent, the node lists the earlier purges.
    pub path: Option<VolumePath>,
    /// Selects the versions that were written before this time and are no longer current.
    pub before: Option<String>,
    /// Selects the one version of this revision.
    pub at: Option<String>,
    /// Lists the content without removing it.
    pub dry_run: bool,
    /// The fingerprint of the dry run that the user has confirmed.
    pub fingerprint: Option<String>,
    /// Accepts the versions that hold the purges of `path`, and removes nothing.
    #[serde(default)]
    pub accept: bool,
}

/// What a purge removes, and how far the nodes are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeReport {
    /// The volume's name.
    pub volume: String,
    /// Whether the request was a dry run.
    pub dry_run: bool,
    /// The latest of the selected versions, oldest first.
    pub versions: Vec<PurgeVersionReport>,
    /// The number of selected versions.
    pub total: u64,
    /// Files whose current content is old enough for `before`, and stays.
    pub kept_paths: Vec<VolumePath>,
    /// The other paths that lose the content too.
    #[serde(default)]
    pub other_paths: Vec<PurgeOtherPath>,
    /// The number of commits that get new ids.
    pub rewritten_commits: u64,
    /// The branches and tags that get new values.
    pub rewritten_refs: Vec<String>,
    /// Identifies the selected content.
    pub fingerprint: String,
    /// The purge that was made, or without a path all purges, latest first.
    pub purges: Vec<ListedPurge>,
}

/// One piece of content that a purge removes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeVersionReport {
    /// Where the content was found.
    pub path: VolumePath,
    /// When the content was written, in Unix seconds.
    pub time: u64,
    /// The id of the git blob, or of a large file's pointer.
    pub blob: String,
    /// The size of the content.
    pub bytes: u64,
    /// Whether the folder has the content now.
    pub current: bool,
}

/// A path outside the selection that has had selected content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeOtherPath {
    /// A file, or in a long list the directory of several files.
    pub path: VolumePath,
    /// The number of files.
    pub files: u64,
    /// A branch or tag that has the content there now.
    #[serde(rename = "ref")]
    pub ref_name: Option<String>,
}

/// A version or an object that a purge met without having listed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlistedVersionReport {
    /// `held`, `accepted` or `removed`.
    pub state: String,
    /// The path of a version.
    pub path: Option<VolumePath>,
    /// The id of an object.
    pub object: Option<String>,
    /// The id of the git blob, or of a large file's pointer.
    pub blob: String,
    /// The size of the content.
    pub bytes: u64,
    /// The name of the node that found a version.
    pub node: Option<String>,
}

/// A purge with the progress of each member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPurge {
    /// The path that the user named.
    pub path: VolumePath,
    /// The time of the purge in Unix seconds.
    pub time: u64,
    /// The members.
    pub nodes: Vec<PurgeNodeState>,
    /// The first of the versions and objects that the purge did not list, held ones first.
    #[serde(default)]
    pub unlisted: Vec<UnlistedVersionReport>,
    /// The number of such versions and objects.
    #[serde(default)]
    pub unlisted_total: u64,
}

/// One member's progress with a purge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeNodeState {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// `done`, `working`, `in-use`, `held` or `away`.
    pub state: String,
}
