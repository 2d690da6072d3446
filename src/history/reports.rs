//! The reports on commits, deleted files, conflicts and merges.

use std::path::PathBuf;

use cellfs_base::path::VolumePath;
use cellfs_cell::volumes::reports::PathConflict;
pub use cellfs_past::merges::MergeLog;
use serde::{Deserialize, Serialize};

/// An entry of `cellfs log`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The content commit.
    pub id: String,
    /// The commit time in Unix seconds.
    pub time: i64,
    /// The author's name.
    pub author: String,
    /// The subject line or, in a file's history, a description of the change.
    pub summary: String,
    /// The author's node id. Only in a file's history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The kinds of change: `created`, `edited`, `moved`, `mode`, `owner`, `time`, `deleted`,
    /// `restored`. Only in a file's history.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub what: Vec<String>,
    /// The file's path at the commit. Only in a file's history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<VolumePath>,
    /// The previous path of a moved file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<VolumePath>,
    /// An id that is equal for equal content. Only in a file's history, and not for a deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// The version is older than the retention policy, and its content is gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// The version's content was purged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub purged: bool,
}

impl LogEntry {
    /// Returns the summary, and says if the version is gone.
    #[must_use]
    pub fn describe(&self) -> String {
        match (self.expired, self.purged) {
            (true, _) => format!("{} (older than the retention policy)", self.summary),
            (_, true) => format!("{} (purged)", self.summary),
            _ => self.summary.clone(),
        }
    }
}

/// The answer of `cellfs deleted`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedFiles {
    /// The volume's name.
    pub volume: String,
    /// The files and empty directories, newest first. Temporary files come after all others.
    pub files: Vec<RestorableFile>,
    /// Whether there are further files, beyond the limit or the size of an answer.
    pub more: bool,
    /// The topmost deleted directory that held the first file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<DeletedDirectory>,
    /// The deleted branches and tags, newest first, if the list is for the whole volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refs: Vec<DeletedRef>,
    /// Whether there are further branches or tags.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more_refs: bool,
}

/// A deleted branch or tag, as it was last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedRef {
    /// The full name.
    #[serde(rename = "ref")]
    pub full_name: String,
    /// The id of the commit, or of an annotated tag.
    pub commit: String,
    /// The time of the deletion in Unix seconds.
    pub time: i64,
    /// The id of the node that took the deletion.
    pub node: String,
    /// The name of that node.
    pub name: String,
}

/// A deleted file, as it was last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorableFile {
    /// The path at the time of the deletion, or below the named directory if that has been renamed since.
    pub path: VolumePath,
    /// The path in the revision, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_path: Option<VolumePath>,
    /// Whether the path is an empty directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub directory: bool,
    /// The size in bytes. Null if the content is gone and its size with it.
    pub size: Option<u64>,
    /// The time of the deletion in Unix seconds. Before a cut of the history, the latest possible time.
    pub time: i64,
    /// The id of the deleting node. Empty before a cut of the history.
    pub node: String,
    /// The name of the deleting node. Empty before a cut of the history.
    pub name: String,
    /// The revision to restore from.
    pub revision: String,
    /// The content is older than the retention policy, and is gone.
    pub expired: bool,
    /// The content was purged.
    pub purged: bool,
    /// Neither this node nor a connected one has the content.
    pub unavailable: bool,
}

impl RestorableFile {
    /// Returns why the file cannot be restored now, if it cannot.
    #[must_use]
    pub fn obstacle(&self) -> Option<&'static str> {
        match self {
            Self { purged: true, .. } => Some("purged"),
            Self { expired: true, .. } => Some("expired"),
            Self {
                unavailable: true, ..
            } => Some("on no connected node"),
            _ => None,
        }
    }
}

/// A deleted directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedDirectory {
    /// The path at the time of the deletion.
    pub path: VolumePath,
    /// The revision from before the directory was emptied.
    pub revision: String,
}

/// A page of the conflict list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictPage {
    /// The volume's name.
    pub volume: String,
    /// The conflicts, sorted by path.
    pub conflicts: Vec<PathConflict>,
    /// The total across pages.
    pub total: u64,
    /// Mistakes in `.gitattributes` files, and encodings that prevent a merge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The directories on this node with changes that the voters of an ordered directory never accepted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside: Vec<PathBuf>,
    /// The first conflict copies that Syncthing has made, on the first page.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub syncthing_copies: Vec<VolumePath>,
    /// The number of all such copies.
    pub syncthing_total: u64,
}

/// A conflict's versions, written to files for editing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictCheckout {
    /// The conflict.
    pub conflict: PathConflict,
    /// A temporary directory, to be removed by the caller.
    pub dir: PathBuf,
    /// A file in `dir` per version: the main version, if any, then the copies.
    pub files: Vec<PathBuf>,
    /// An empty file in `dir` for the result.
    pub result: PathBuf,
    /// A fingerprint of the versions, for detecting concurrent changes.
    pub seen: String,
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
    /// The entries that a restore has removed, as far as they fit an answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_paths: Vec<VolumePath>,
    /// The files that a restore has left as they are.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedPath>,
    /// The further such files that did not fit the report.
    pub more_skipped: u64,
    /// The new paths of the conflict copies that `resolve` has kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<VolumePath>,
    /// Set if `resolve` has settled a store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<SettledStore>,
}

/// What settling a store has replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettledStore {
    /// Whether the store had changed since its sides met.
    pub changed: bool,
    /// The path below `.cellfs/at` that shows the store as it was.
    pub previous: VolumePath,
    /// What the store's program needs now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

/// What a restore would remove.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePreview {
    /// The state, in a form that still means the same state later.
    pub at: String,
    /// Number of entries that would be removed.
    pub removed: u64,
    /// Those entries, as far as they fit an answer.
    pub removed_paths: Vec<VolumePath>,
    /// A fingerprint of all those entries.
    pub seen: String,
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
    /// The file was deleted shortly before the removal of its directory, perhaps on purpose.
    DeletedEarlier,
    /// The `.gitignore` that hid the file from clones is missing.
    Unprotected,
}

impl SkipReason {
    /// Describes the cause.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Expired => "that version is older than the retention policy, and has expired",
            Self::Purged => "that version was purged",
            Self::Local => "a local entry has that path, and would hide the restored one",
            Self::Unprotected => {
                "the .gitignore that hid the file is missing, so clones and links would get it"
            }
            Self::DeletedEarlier => "it was deleted shortly before the rest of the directory",
            Self::Unavailable => {
                "no connected node has that version; it may have expired under an earlier policy, or been purged on the nodes that had it"
            }
        }
    }

    /// Names the command that tells more.
    #[must_use]
    pub fn hint(self) -> &'static str {
        match self {
            Self::Expired | Self::Purged => "cellfs log FILE marks such versions",
            Self::Local => "copy the old version from .cellfs/at, or remove the local entry first",
            Self::Unprotected => {
                "restore that .gitignore first, or write a new one, and then restore the file by its path"
            }
            Self::DeletedEarlier => {
                "restore such a file by its path, or the directory with --at and an earlier time"
            }
            Self::Unavailable => {
                "if a node that had the version is off, start it; see: cellfs node list"
            }
        }
    }
}

/// Two states of a path, written to files for comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffCheckout {
    /// A temporary directory holding `a/PATH` and `b/PATH`, to be removed by the caller.
    pub dir: PathBuf,
    /// The differing files. An added or deleted file is written on a single side.
    pub paths: Vec<VolumePath>,
}
