//! Requests and answers of `cellfs retention`, and the part of `cellfs gc` that deletes content.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;
use crate::base::retention_policy::RetentionPolicy;

/// A request to show or change the retention policy of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRequest {
    /// The volume, or the node's own volume if absent.
    pub volume: Option<VolumeName>,
    /// The new policy. If absent, nothing changes.
    pub change: Option<PolicyChange>,
    /// With a new policy: the policy also cuts the history, of the default branch and of the
    /// branches and tags that match these patterns.
    #[serde(default)]
    pub history: Option<Vec<String>>,
    /// Reports on the new policy without setting the policy.
    pub dry_run: bool,
}

/// A new retention policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PolicyChange {
    /// Nothing expires.
    KeepAll,
    /// Content expires unless the policy keeps the content.
    Set(RetentionPolicy),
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
    #[serde(default)]
    pub history: Option<HistoryReport>,
    /// The members that have not confirmed a new policy yet.
    pub unreached: Vec<String>,
    /// What a new policy expires that the previous one keeps. Null without a new policy.
    #[serde(default)]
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

/// A mirror that holds a cut back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorHold {
    /// The mirror's id.
    pub id: String,
    /// The URL without credentials.
    pub url: String,
    /// The commit that the server has, or null if the node knows of none.
    pub commit: Option<String>,
}

impl fmt::Display for MirrorHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, url, commit } = self;
        write!(f, "mirror {id} ({url}) holds the cut back: ")?;
        match commit {
            Some(commit) => write!(f, "its server is at commit {commit:.10}")?,
            None => write!(f, "no round has found a commit on its server yet")?,
        }
        write!(f, ". To cut anyway: cellfs mirror remove {id}")
    }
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
    #[serde(default)]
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
