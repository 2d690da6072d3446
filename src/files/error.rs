//! Why an operation on files or objects failed, and the limits behind some of the reasons.
//!
//! An error is plain data, so a leader can send it back. It names the situation; the gateway chooses
//! the code and the advice of its protocol.

use std::io;

use cellfs_base::cid::Cid;
use cellfs_base::id::VolumeName;
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::memory::{self, MemoryShortage};
use cellfs_base::path::VolumePath;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_cell::volumes::awaited::NotReceived;
use cellfs_cell::volumes::large_file_index::LargeFileIndexError;
use cellfs_control::failure::CommandError;
use cellfs_model::lease::LeaseRefusal;
use cellfs_past::HistoryError;
use cellfs_replication::leaders::LeadError;
use cellfs_replication::levels::reports::ReplicaReport;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::by_path::{PathError, PathRefusal};
use serde::{Deserialize, Serialize};

/// The longest file or object.
pub const CONTENT_BYTES_MAX: u64 = 1 << 40;
/// The most uploads into temporary files at once.
pub(super) const UPLOADS_MAX: usize = 64;
/// A node takes one such upload for each part of its memory of this size. An upload holds a thread and its buffers.
const MEMORY_PER_UPLOAD_BYTES: u64 = 16 << 20;
/// The most changes in one commit.
pub const BATCH_CHANGES_MAX: usize = 10_000;
/// The most bytes in the small files of a batch, which pass through memory together.
pub(super) const BATCH_BYTES_MAX: u64 = 256 << 20;

/// The result of an operation of [`super::Files`].
pub type FilesResult<T> = Result<T, FilesError>;

/// Why an operation failed. Nothing has changed, unless the variant says otherwise.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum FilesError {
    /// The request has no token.
    #[error("the request has no token")]
    NoToken,
    /// The token is unknown, expired or revoked.
    #[error("the token is unknown, expired or revoked")]
    InvalidToken,
    /// Holds the way to write access.
    #[error("the token can only read here")]
    ReadOnlyToken(String),
    /// Holds the volume and the path that the token covers.
    #[error("the request lies outside the token's volume or path")]
    OutOfScope(Option<VolumeName>, VolumePath),
    /// This node takes no writes.
    #[error("this node is read-only")]
    ReadOnlyNode,
    /// The node is leaving the cell, or stopping.
    #[error("{0}")]
    NodeGoing(String),
    /// A read at a level has not seen the versions of enough members.
    #[error("the versions of {} of {} nodes are here; the level needs {}", .0.durable, .0.nodes, .0.required)]
    TooFewAnswers(ReplicaReport),
    /// Holds the message of the `--before-accept` command.
    #[error("{0}")]
    NotApproved(String),
    /// A batch is empty or has too many changes.
    #[error("a batch has 1 to {BATCH_CHANGES_MAX} changes")]
    BatchLength,
    /// The small files of a batch exceed their common limit.
    #[error("the small files of a batch exceed the limit of {BATCH_BYTES_MAX} bytes")]
    BatchTooLarge,
    /// The content exceeds the limit for one file.
    #[error("the body is longer than the limit of {CONTENT_BYTES_MAX} bytes")]
    ContentTooLong,
    /// All slots for large uploads are taken.
    #[error(
        "the node has reached its limit of {} large uploads at once",
        uploads_max()
    )]
    TooManyUploads,
    /// The client has sent no content for too long.
    #[error("the upload stalled")]
    UploadStalled,
    /// The upload has ended early, for the given reason.
    #[error("the upload broke off: {0}")]
    UploadBroken(String),
    /// Another node has, or is judging, a newer version.
    #[error("the leader has not got the newest version from the other nodes in time")]
    LeaderBehind,
    /// The leader may or may not have applied the operation.
    #[error("the connection to the leader broke: {0}")]
    LeaderLost(String),
    /// The leader may or may not have applied the operation.
    #[error("the leader has not answered in time")]
    LeaderSilent,
    /// The variant says whether a change may still take effect.
    #[error(transparent)]
    Lease(#[from] LeaseRefusal),
    /// The request breaks a rule of ordered directories, which the text names.
    #[error("{0}")]
    BreaksOrder(String),
    /// An earlier, different request had the same id.
    #[error("an earlier, different request had the same id")]
    ReusedRequestId,
    /// The volume does not exist.
    #[error("there is no volume {0}")]
    NoVolume(VolumeName),
    /// Holds the names of the volume's hosts.
    #[error("volume {} is not on this node, but on {}", .0, .1.join(", "))]
    VolumeElsewhere(VolumeName, Vec<String>),
    /// Holds the names of the volume's hosts, of which there may be none.
    #[error("volume {0} is not on this node, and no reachable node stores it")]
    VolumeUnreachable(VolumeName, Vec<String>),
    /// The volume serves no client until it has removed purged content.
    #[error("volume {0} is removing purged content")]
    Purging(VolumeName),
    /// An entry is missing or in the way, or a condition does not hold.
    #[error(transparent)]
    Path(#[from] PathRefusal),
    /// Holds the type of a special file.
    #[error("/{0} is a {1}, which has no content")]
    NoContent(VolumePath, String),
    /// The volume has no object with this id.
    #[error("there is no object {0} in volume {1}")]
    NoObject(Cid, VolumeName),
    /// The object is listed, but no connected node has its content.
    #[error("{0}")]
    ObjectUnavailable(String),
    /// The content of an object does not have the expected id.
    #[error("{0}")]
    WrongId(String),
    /// The revision of a read names no state.
    #[error("{0}")]
    UnknownRevision(String),
    /// The requested time precedes the first state.
    #[error("the path did not exist at that time")]
    BeforeFirstState,
    /// The retention policy has removed the state of the revision.
    #[error("{0}")]
    StateExpired(String),
    /// The retention policy has deleted the content.
    #[error("{}", VolumeError::Expired)]
    ContentExpired,
    /// A purge has removed the content.
    #[error("{}", VolumeError::Purged)]
    ContentPurged,
    /// The node's disk has no room for the write.
    #[error("the disk of the node is full")]
    DiskFull,
    /// The node failed, or has refused the call as it would refuse a command.
    #[error(transparent)]
    Node(#[from] CommandError),
    /// A limit of the volume forbids the write.
    #[error(transparent)]
    Limit(#[from] LimitRefusal),
    /// An upload exceeds what a link still takes, which is this many bytes.
    #[error("the link takes only {} more", cellfs_base::readable::format_bytes(*.0))]
    LinkFull(u64),
    /// A change would write to a path that Linux and git cannot name.
    #[error("the path is longer than the limit of {PATH_BYTES_MAX} bytes")]
    PathTooLong,
    /// The node is still joining, and cannot tell what the volume has.
    #[error("{}", NotReceived(.0.clone()))]
    NotReceived(VolumeName),
    /// Other requests hold the memory that the content needs.
    #[error("{}", MemoryShortage)]
    ShortOfMemory,
    /// The write stays, but too few nodes have confirmed it. The text names no node, because guests read it.
    #[error("level={} is not reached: {}", .0.level, .0.describe_shortfall())]
    LevelMissed(ReplicaReport),
}

/// Returns [`UPLOADS_MAX`], or fewer on a node with little memory.
pub(super) fn uploads_max() -> usize {
    let affordable = memory::total_bytes() / MEMORY_PER_UPLOAD_BYTES;
    usize::try_from(affordable).map_or(UPLOADS_MAX, |count| count.clamp(1, UPLOADS_MAX))
}

impl From<MemoryShortage> for FilesError {
    fn from(_: MemoryShortage) -> Self {
        Self::ShortOfMemory
    }
}

impl FilesError {
    pub(crate) fn failed(error: impl std::fmt::Display) -> Self {
        Self::Node(CommandError::failed(error))
    }

    /// Returns whether another node might have served the request.
    pub(super) fn is_fault_of_node(&self) -> bool {
        matches!(
            self,
            Self::ReadOnlyNode
                | Self::NodeGoing(_)
                | Self::LeaderLost(_)
                | Self::LeaderSilent
                | Self::DiskFull
                | Self::Node(_)
                | Self::NoVolume(_)
                | Self::NotReceived(_)
                | Self::VolumeElsewhere(..)
                | Self::VolumeUnreachable(..)
                | Self::Lease(LeaseRefusal::Unavailable(_) | LeaseRefusal::Unconfirmed(_))
        )
    }
}

impl From<NotReceived> for FilesError {
    fn from(NotReceived(volume): NotReceived) -> Self {
        Self::NotReceived(volume)
    }
}

impl From<LeadError> for FilesError {
    fn from(error: LeadError) -> Self {
        match error {
            LeadError::SteppingDown => Self::NodeGoing("the leader is stopping".into()),
            LeadError::TimedOut => Self::LeaderBehind,
            LeadError::Failed(failure) => failure.into(),
        }
    }
}

impl From<PathError> for FilesError {
    fn from(error: PathError) -> Self {
        match error {
            PathError::Refused(refusal) => refusal.into(),
            PathError::History(error) => error.into(),
            PathError::Volume(error) => error.into(),
        }
    }
}

impl From<HistoryError> for FilesError {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Records(_) => Self::failed(error),
            HistoryError::Expired { .. } => Self::StateExpired(error.to_string()),
            HistoryError::BeforeFirst { .. } | HistoryError::Empty => Self::BeforeFirstState,
            _ => Self::UnknownRevision(error.to_string()),
        }
    }
}

impl From<VolumeError> for FilesError {
    fn from(error: VolumeError) -> Self {
        match error {
            error if error.is_full() => Self::DiskFull,
            VolumeError::ReadOnly => Self::ReadOnlyNode,
            VolumeError::Expired => Self::ContentExpired,
            VolumeError::Lease(refusal) => Self::Lease(refusal),
            VolumeError::Limit(refusal) => Self::Limit(refusal),
            VolumeError::BreaksOrder(why) => Self::BreaksOrder(why),
            VolumeError::NeedsLeases(_) => Self::Lease(LeaseRefusal::Unavailable(
                "its ordering has just begun".into(),
            )),
            VolumeError::Purged => Self::ContentPurged,
            VolumeError::Stopped => Self::NodeGoing(error.to_string()),
            error => Self::failed(error),
        }
    }
}

impl From<LargeFileIndexError> for FilesError {
    fn from(error: LargeFileIndexError) -> Self {
        match error {
            error if error.is_full() => Self::DiskFull,
            LargeFileIndexError::HashMismatch(_) => Self::WrongId(error.to_string()),
            error => Self::failed(error),
        }
    }
}

/// For errors of the node's own disk.
impl From<io::Error> for FilesError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::DiskFull,
            _ => Self::failed(format!("the disk of the node failed: {error}")),
        }
    }
}
