//! The messages of the control socket, also printed by commands as JSON.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::failure::CommandError;
use crate::base::consistency::ConsistencyLevel;
use crate::base::id::VolumeName;
use crate::base::mount_options::MountOptions;
use crate::base::path::VolumePath;

mod chunks;
mod commands;
mod copies;
mod events;
mod gc;
mod gossip;
mod handover;
mod health;
mod history;
mod ignore;
mod mirrors;
mod objects;
mod placement;
mod purge;
mod replicas;
mod retention;
mod tokens;
mod traffic;
mod volumes;

pub use chunks::ChunkReadRequest;
pub use commands::*;
pub use copies::{
    DeferredDrop, FileHolder, FilePlacement, MemberTags, PinReport, PinRequest, PlacementReport,
    TagsRequest,
};
pub use events::{
    CellEvent, ChangedPath, ConflictEvent, EventDetail, EventPage, EventQuery, MemberEvent,
    NewConflictCopy, START_CURSOR, VersionEvent,
};
pub use gc::{RepoSizeReport, VolumeGcReport, VolumeScrubReport};
pub use gossip::{
    CellMessage, GossipRequest, MemberEntries, MessageCursor, MessagePage, SendReport, SendRequest,
};
pub use handover::{HandoverProgress, LossReport};
pub use health::{HealthColor, HealthReason, HealthReport};
pub use history::{
    ChangeReport, ConflictCheckout, ConflictPage, ConflictReport, ConflictsRequest, DiffExport,
    DiffRequest, MergesRequest, MergesResponse, PathRequest, ReportedMerge, ReportedMergeSide,
    RequestedResolution, ResolveRequest, RestoreRequest, SkipReason, SkippedPath, VersionReport,
};
pub use ignore::{IgnoreReport, IgnoreRequest, IgnoreSuggestion};
pub use mirrors::{AddMirrorRequest, MirrorChange, MirrorStatus, SecretText};
pub use objects::{AddRequest, AddResponse, ObjectQuery, ObjectStat};
pub use placement::{
    CatalogObject, CopiesStatus, FileTotal, LayoutChange, LayoutEntry, LayoutPlan, LayoutReport,
    ObjectChange, ObjectPage, PlacementRequest, PlannedNode, SlotOwner, SlotReport,
    VolumeHostsReport,
};
pub use purge::{
    ListedPurge, PurgeNodeState, PurgeOtherPath, PurgeReport, PurgeRequest, PurgeVersionReport,
    UnlistedVersionReport,
};
pub use replicas::{
    LackingNode, LocateReport, LocatedVersion, ReplicaReport, SyncRequest, SyncUpdate,
};
pub use retention::{
    ContentAmount, ExpiryReport, HistoryReport, KeptContent, MirrorHold, PolicyChange, PolicyLoss,
    RetentionReport, RetentionRequest,
};
pub use tokens::{NewTokenRequest, ReadOnlyTicket, TokenRequest, TokenResponse, TokenSummary};
pub use traffic::{Backlog, MemberBacklog, TrafficReport, TrafficRequest};
pub use volumes::{DefaultBranchRequest, VolumeSummary};

/// Explains why the last member must confirm [`ControlRequest::Leave`].
pub const LAST_MEMBER: &str = "this node is the last member: leaving ends the cell, and its folder cannot be mounted afterwards";

/// A request with the protocol version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RequestLine {
    /// [`super::PROTOCOL_VERSION`] of the sender.
    pub v: u32,
    /// The request.
    #[serde(flatten)]
    pub request: ControlRequest,
}

/// A response with the protocol version, holding either a value or an error.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResponseLine {
    /// [`super::PROTOCOL_VERSION`] of the sender.
    pub v: u32,
    /// The result. The type depends on the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ok: Option<serde_json::Value>,
    /// The error, if the request failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<CommandError>,
}

/// A request to the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ControlRequest {
    /// Returns the [`NodeStatus`].
    Status,
    /// Mounts an additional folder. Returns [`super::readiness::ReadyInfo`].
    Attach(AttachRequest),
    /// Unmounts a folder.
    Detach {
        /// The folder.
        dir: PathBuf,
    },
    /// Issues a ticket. Returns the ticket text.
    Invite(InviteRequest),
    /// Returns a [`ReadOnlyTicket`]. An older node would ignore a field of [`Self::Invite`], and
    /// would issue a ticket with full rights.
    InviteReadOnly(InviteRequest),
    /// Creates, lists or revokes tokens. Returns a [`TokenResponse`].
    Token(TokenRequest),
    /// Returns a git URL containing a token.
    Url(UrlRequest),
    /// Returns a [`MemberEntry`] per member and pending joiner.
    Members,
    /// Admits a pending node.
    Admit {
        /// The node's pairing code.
        code: String,
    },
    /// Connect to members at new addresses. The answer is a list of notes for the user.
    Reconnect {
        /// The values of `--join`.
        join: Vec<String>,
    },
    /// Leaves the cell.
    Leave {
        /// Leave even if no peer holds the local data.
        #[serde(default)]
        force: bool,
    },
    /// Removes a node from the cell.
    Forget {
        /// The node's id, id prefix or name.
        node: String,
    },
    /// Returns a [`LogEntry`] per commit, newest first.
    Log(LogRequest),
    /// Returns a [`ConflictPage`].
    Conflicts(ConflictsRequest),
    /// Resolves a conflict. Returns a [`ChangeReport`].
    Resolve(ResolveRequest),
    /// Exports a conflict's versions. Returns a [`ConflictCheckout`].
    Checkout(PathRequest),
    /// Returns a [`MergesResponse`].
    Merges(MergesRequest),
    /// Exports two states of a path. Returns a [`DiffExport`].
    Diff(DiffRequest),
    /// Restores a path. Returns a [`ChangeReport`].
    Restore(RestoreRequest),
    /// Stores the content following the request. Returns an [`AddResponse`].
    Add(AddRequest),
    /// Returns the length, then the content, then the outcome.
    Get(ObjectQuery),
    /// Returns a part of a chunk, in base64.
    Chunk(ChunkReadRequest),
    /// Returns an [`ObjectStat`].
    Object(ObjectQuery),
    /// Returns a [`PlacementReport`].
    Where(PathRequest),
    /// Waits for other nodes. Returns a [`SyncUpdate`] every second, and one at the end.
    Sync(SyncRequest),
    /// Returns a [`LocateReport`].
    Locate(PathRequest),
    /// Sets or removes a pin rule. Returns a [`PinReport`].
    Pin(PinRequest),
    /// Returns the [`MemberTags`] per member.
    Tags(TagsRequest),
    /// Concerns the number or the place of copies. The request names its answer.
    Placement(PlacementRequest),
    /// Waits for events. Returns an [`EventPage`].
    Events(EventQuery),
    /// Uses the gossiped entries or the broadcasts. The request names its answer.
    Gossip(GossipRequest),
    /// Returns a [`HealthReport`].
    Health,
    /// Adds or replaces a mirror. Returns a [`MirrorChange`].
    AddMirror(AddMirrorRequest),
    /// Removes a mirror. Returns a [`MirrorChange`].
    RemoveMirror {
        /// The mirror's id or URL.
        mirror: SecretText,
    },
    /// Lists local paths, or suggests some. Returns an [`IgnoreReport`].
    Ignored(IgnoreRequest),
    /// Shows or changes a retention policy. Returns a [`RetentionReport`].
    Retention(RetentionRequest),
    /// Purges content, or lists the purges. Returns a [`PurgeReport`].
    Purge(PurgeRequest),
    /// Deletes expired content and compacts the repositories. Returns a [`VolumeGcReport`] per volume.
    Gc,
    /// Verifies large-file content. Returns a [`VolumeScrubReport`] per volume.
    Scrub,
    /// Pauses, limits or describes the traffic with other nodes. Returns a [`TrafficReport`].
    Traffic(TrafficRequest),
    /// List the volumes: a [`VolumeSummary`] of each.
    Volumes,
    /// Show or change a default branch: [`VolumeSummary`].
    DefaultBranch(DefaultBranchRequest),
    /// Restarts as `program`. Open files in mounted folders stay open.
    Restart {
        /// An absolute path.
        program: PathBuf,
    },
    /// Unmounts every folder and stops the node.
    Shutdown,
}

/// A folder to mount on a running node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachRequest {
    /// The folder, absolute.
    pub dir: PathBuf,
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Whether the mount starts read-only.
    #[serde(default)]
    pub read_only: bool,
    /// The mount options.
    #[serde(default)]
    pub options: MountOptions,
    /// The mount option `level`.
    #[serde(default)]
    pub level: ConsistencyLevel,
}

/// The parameters of a new ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteRequest {
    /// The number of nodes allowed to join.
    pub uses: u32,
    /// The lifetime in seconds.
    pub expires_s: u64,
    /// Return only the token, for use with `--join HOST`.
    #[serde(default)]
    pub only_token: bool,
}

/// The parameters of a git URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlRequest {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Whether the token allows pushing.
    #[serde(default)]
    pub write: bool,
    /// The host, with an optional port. Chosen by the node if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

/// The parameters of `cellfs log`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// Restricts the log to a path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<VolumePath>,
    /// The maximum number of entries.
    #[serde(default = "LogRequest::default_limit")]
    pub limit: u32,
}

impl LogRequest {
    /// Returns the default number of entries.
    #[must_use]
    pub fn default_limit() -> u32 {
        50
    }
}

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
    /// The cell's id.
    pub cell: String,
    /// The state directory.
    #[serde(default)]
    pub state: PathBuf,
    /// Free space on the disk of the state directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// Warnings for the user, such as clock skew.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The node's peers.
    #[serde(default)]
    pub peers: Vec<PeerStatus>,
    /// The mounted folders.
    #[serde(default)]
    pub mounts: Vec<MountStatus>,
    /// The node's volumes.
    #[serde(default)]
    pub volumes: Vec<VolumeStatus>,
    /// The cell's mirrors.
    #[serde(default)]
    pub mirrors: Vec<MirrorStatus>,
    /// Large-file downloads. Absent before the first download since the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<TransferStatus>,
    /// The state of the content with a number of copies. Absent until a number is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<CopiesStatus>,
    /// The damage that the node has found and repaired since its start, in sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repairs: Vec<String>,
    /// The background jobs.
    #[serde(default)]
    pub jobs: Vec<crate::base::jobs::JobReport>,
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

/// A peer, as seen by the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's id.
    pub node: String,
    /// The peer's name.
    pub name: String,
    /// `connected`, `unreachable`, `left` and the like.
    pub state: String,
    /// The peer's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addr: Option<String>,
    /// Round trip, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<u64>,
    /// Commits of the answering node that the peer lacked at its last report; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// The free disk space that the peer last reported; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// The peer's release; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// A mounted folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountStatus {
    /// The folder.
    pub dir: PathBuf,
    /// The volume's name.
    pub volume: String,
    /// Whether writes are refused.
    pub read_only: bool,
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
    /// `ok`, or `poisoned: ` followed by the reason.
    pub journal: String,
    /// Number of topmost paths that stay on this node.
    #[serde(default)]
    pub local: u64,
    /// The running fetch, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync: Option<SyncProgress>,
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

/// The progress of a fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncProgress {
    /// Objects received.
    pub objects_done: u64,
    /// Total objects, or 0 while unknown.
    pub objects_total: u64,
    /// Bytes received.
    pub bytes_done: u64,
    /// The serving node's id.
    #[serde(default)]
    pub from: String,
}

/// A current, former or pending member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberEntry {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// `member`, `pending`, `left`, `forgotten`.
    pub state: String,
    /// The pairing code of a pending node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The node's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addr: Option<String>,
    /// Unix time of the last membership change, or 0 for a pending node.
    #[serde(default)]
    pub since: i64,
    /// Whether the member joined with a ticket that was used more often than it allows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub surplus: bool,
    /// Whether the member may only read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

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
    /// The version is older than the retention policy, and its content is gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// The version's content was purged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub purged: bool,
}
