//! The reports of `cellfs volume retention`, `purge` and `gc`.

use cellfs_base::path::VolumePath;
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_mirrors::commands::MirrorHold;
use cellfs_storage::git::gc::RepoSize;
use serde::{Deserialize, Serialize};

/// The result of compacting a volume's repository.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VolumeGcReport {
    /// The volume's name.
    pub volume: String,
    /// The size before compaction.
    pub before: RepoSize,
    /// The size after compaction.
    pub after: RepoSize,
    /// The duration.
    pub seconds: f64,
    /// The deletion of expired large content.
    pub expiry: ExpiryReport,
    /// If the disk had no room to compact the repository: the most free bytes that it lacked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_bytes: Option<u64>,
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

cellfs_base::state_enum! {
    /// What became of content that a purge did not list.
    pub enum UnlistedVersionState {
        /// The content stays, and holds the purge.
        Held = "held",
        /// The content stays, and the user has accepted that.
        Accepted = "accepted",
        /// The purge has removed the content.
        Removed = "removed",
    }
}

/// A version or an object that a purge met without having listed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlistedVersionReport {
    /// What became of the content.
    pub state: UnlistedVersionState,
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
    pub unlisted: Vec<UnlistedVersionReport>,
    /// The number of such versions and objects.
    pub unlisted_total: u64,
}

cellfs_base::state_enum! {
    /// How far a member is with a purge.
    pub enum PurgeState {
        /// The member has deleted the content.
        Done = "done",
        /// The member has yet to delete the content.
        Working = "working",
        /// Open files, or copies that were set aside, still have the content.
        InUse = "in-use",
        /// Unlisted versions or backups still have the content.
        Held = "held",
        /// A forgotten node made the purge, so the member deletes nothing for it.
        Void = "void",
        /// The member has not answered.
        Away = "away",
    }
}

/// One member's progress with a purge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeNodeState {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// How far the node is.
    pub state: PurgeState,
    /// If the node keeps backups that hold the purge: the Unix time by which they have expired, if the node keeps running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_backups_until: Option<u64>,
}

/// A policy, and its effect on the large content of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionReport {
    /// The volume's name.
    pub volume: String,
    /// Null if everything is kept.
    pub policy: Option<RetentionPolicy>,
    /// Whether the request was a dry run.
    pub dry_run: bool,
    /// The kept content, by reason.
    pub kept: Vec<KeptContent>,
    /// The content that the node has no reason to keep.
    pub expired: ContentAmount,
    /// The effect on commits and small files. Null if the policy keeps them all.
    pub history: Option<HistoryReport>,
    /// The members that have not confirmed a new policy yet.
    pub unreached: Vec<String>,
    /// What a new policy expires that the previous one keeps. Null without a new policy.
    pub loss: Option<PolicyLoss>,
}

/// The content of a volume that a change of the policy expires at once, on all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyLoss {
    /// The versions of large files.
    pub versions: u64,
    /// The sum of their lengths.
    pub bytes: u64,
    /// The commits of the continuous history.
    pub commits: u64,
    /// The daily and monthly states before the cut.
    pub snapshots: u64,
    /// The bytes of old commits on the branches and tags that the policy newly names.
    pub ref_bytes: u64,
}

/// The effect of a policy on the repository of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryReport {
    /// Patterns of the branches and tags that are cut like the default branch.
    pub refs: Vec<String>,
    /// The time of the last cut in Unix seconds, or null before the first.
    pub complete_from: Option<u64>,
    /// The commits that the policy keeps.
    pub commits: u64,
    /// The older states that the policy keeps.
    pub snapshots: u64,
    /// The bytes of those commits and states.
    pub bytes: u64,
    /// The bytes that only other branches and tags need.
    pub ref_bytes: u64,
    /// The commits that the next cut removes.
    pub expired_commits: u64,
    /// An estimate of the bytes that the next cut frees.
    pub expired_bytes: u64,
    /// The mirrors for whose sake older commits stay.
    pub held_by: Vec<MirrorHold>,
}

/// The content that is kept for one reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptContent {
    /// A fixed name for the reason, such as `daily`.
    pub reason: String,
    /// The reason in words.
    pub description: String,
    /// The name of the absent member for which the content is kept.
    pub node: Option<String>,
    /// The amount on this node.
    #[serde(flatten)]
    pub amount: ContentAmount,
}

/// An amount of large content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentAmount {
    /// The number of versions and objects.
    pub versions: u64,
    /// Their bytes on the disk. Shared chunks count once.
    pub bytes: u64,
}

/// The result of deleting expired content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiryReport {
    /// The deleted content.
    pub freed: ContentAmount,
    /// Why some expired content stays; otherwise null.
    pub blocked: Option<String>,
}
