//! The reports of `cellfs status`, `GET /v1/status` and `GET /v1/health`.

use std::path::PathBuf;

use cellfs_base::jobs::JobReport;
use cellfs_base::kernel::FuseFeatures;
use cellfs_base::rate_limits::RateLimits;
use cellfs_cell::limits::LimitsStatus;
use cellfs_cell::volumes::content_disk::ContentDiskStatus;
use cellfs_cell::volumes::reports::MountStatus;
use cellfs_content::reports::CopiesStatus;
use cellfs_control::readiness::SyncProgress;
use cellfs_handover::reports::{HealthColor, HealthReason, LossReport};
use cellfs_mirrors::commands::MirrorStatus;
use cellfs_replication::reports::{Backlog, PeerStatus};
use serde::{Deserialize, Serialize};

/// The response to `cellfs status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's id.
    pub node: String,
    /// The process id.
    pub pid: u32,
    /// The cellfs version.
    pub version: String,
    /// The node's display name.
    pub name: String,
    /// The listen address.
    pub listen: String,
    /// The address of the node's SSH server, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ssh_listen: Option<String>,
    /// The directory with the volumes as plain files, if the node keeps one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkout: Option<PathBuf>,
    /// The second disk, if the node has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_disk: Option<ContentDiskStatus>,
    /// The cell's id.
    pub cell: String,
    /// The state directory.
    pub state: PathBuf,
    /// Free space on the disk of the state directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// Warnings for the user, such as clock skew.
    pub warnings: Vec<String>,
    /// The node's peers.
    pub peers: Vec<PeerStatus>,
    /// The mounted folders.
    pub mounts: Vec<MountStatus>,
    /// What the kernel has offered. Absent until the node has mounted a folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<FuseFeatures>,
    /// The node's volumes.
    pub volumes: Vec<VolumeStatus>,
    /// The names of the volumes that cannot be opened, which `volumes` lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unopened: Vec<String>,
    /// The cell's mirrors.
    pub mirrors: Vec<MirrorStatus>,
    /// Large-file downloads. Absent before the first download since the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<TransferStatus>,
    /// The state of the content with a number of copies. Absent until a number is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<CopiesStatus>,
    /// Advice on what would serve this node better, in sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hints: Vec<String>,
    /// The damage that the node has found and repaired since its start, in sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repairs: Vec<String>,
    /// The ordered directories and their voters, if the cell has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ordering: Option<cellfs_ordering::reports::OrderingStatus>,
    /// The first SFTP uploads that are running or unfinished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uploads: Vec<cellfs_files::uploads::UploadStatus>,
    /// The background jobs.
    pub jobs: Vec<JobReport>,
}

impl NodeStatus {
    /// Lists the peers that are still members.
    pub fn members(&self) -> impl Iterator<Item = &PeerStatus> {
        self.peers.iter().filter(|peer| !peer.state.has_departed())
    }
}

/// The progress of large-file downloads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferStatus {
    /// Number of files being downloaded.
    pub files: u64,
    /// Number of queued files.
    pub waiting: u64,
    /// Bytes received since the node started.
    pub bytes_done: u64,
    /// Bytes missing from the files being downloaded.
    pub bytes_left: u64,
    /// Recent rate in bytes per second.
    pub rate: u64,
    /// Estimated remaining seconds. Null while the rate is zero.
    pub seconds_left: Option<u64>,
    /// The sending peers.
    pub from: Vec<TransferSource>,
    /// Reasons for stalled downloads.
    pub stuck: Vec<String>,
}

/// A peer sending large-file content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferSource {
    /// The peer's id.
    pub node: String,
    /// Bytes received from the peer since the node started.
    pub bytes_done: u64,
    /// Recent rate in bytes per second.
    pub rate: u64,
}

/// The state of a volume on the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// The volume's name.
    pub name: String,
    /// The view's commit. Null for an empty volume.
    pub view: Option<String>,
    /// The heads forming the view.
    pub heads: Vec<HeadStatus>,
    /// Number of inodes with uncommitted changes.
    pub dirty: u64,
    /// Number of branches with announced but unfetched heads.
    pub behind: u64,
    /// Whether this node has yet to receive the volume for the first time; absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
    /// `ok`, or `poisoned: ` followed by the reason.
    pub journal: String,
    /// Number of topmost paths that stay on this node.
    pub local: u64,
    /// The running fetch, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync: Option<SyncProgress>,
    /// The quota and the protection, if the volume has either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<LimitsStatus>,
}

/// The latest commit of a branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadStatus {
    /// The author's id.
    pub node: String,
    /// The branch id.
    pub branch: String,
    /// The sequence number within the branch.
    pub seq: u64,
    /// The record commit.
    pub id: String,
    /// The content commit.
    pub content: String,
}

/// The first line of `cellfs status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusSummary {
    /// Such as `Up to date on 3 of 3 nodes`, without a full stop.
    pub sentence: String,
    /// Whether no transfer runs, and another node has all changes or the cell has no other node.
    pub is_settled: bool,
    /// The conflicts in all volumes.
    pub conflicts: u64,
}

/// Whether the other nodes can do without this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DepartureVerdict {
    /// The other nodes are being asked.
    #[default]
    Checking,
    /// The cell has no other node.
    OnlyNode,
    /// This many files are still being written.
    Unsaved(u64),
    /// The check has failed, for this reason.
    Unknown(String),
    /// No connected node has what the report lists.
    OnlyHere(LossReport),
    /// Connected nodes have everything. The report can have doubts.
    Safe(LossReport),
}

/// One answer to whether all is up to date, with the reports that it follows from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeOverview {
    /// The answer.
    pub summary: StatusSummary,
    /// Whether this node may be switched off.
    pub departure: DepartureVerdict,
    /// The node's state.
    pub status: NodeStatus,
    /// What this node and the connected members have yet to receive.
    pub traffic: TrafficReport,
}

/// The health of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    /// The worst color among the reasons.
    pub status: HealthColor,
    /// The worst reasons first.
    pub reasons: Vec<HealthReason>,
}

/// What a connected member has yet to receive, from any node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberBacklog {
    /// The member's name.
    pub name: String,
    /// Whether the member has not answered, so that the amounts are unknown.
    pub silent: bool,
    /// The amounts.
    #[serde(flatten)]
    pub backlog: Backlog,
}

/// The answer to a `TrafficCommand`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficReport {
    /// Whether the node is paused.
    pub paused: bool,
    /// The limits.
    #[serde(flatten)]
    pub limits: RateLimits,
    /// What this node lacks, if anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receiving: Option<Backlog>,
    /// The connected members that lack something, or do not answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sending: Vec<MemberBacklog>,
}
