//! The error type of volume operations.

use std::ops::Range;

use cellfs_base::id::Oid;
use cellfs_base::name::InvalidName;
use cellfs_base::readable::format_bytes;
use cellfs_control::failure::CommandError;
use cellfs_past::HistoryError;
use cellfs_storage::chunk::manifest::ManifestReadError;
use cellfs_storage::chunk::store::ChunkError;
use cellfs_storage::git::objects::ObjectError;

use crate::journal::JournalError;

/// A fetch timed out, or no peer has the content.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot fetch chunks of a large file: {0}")]
pub struct ContentUnavailable(pub String);

/// Why a fetcher has not brought content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContentFetchError {
    /// The content has not arrived.
    Unavailable(ContentUnavailable),
    /// This node's disk cannot take the content.
    NoRoom,
}

impl From<ContentFetchError> for VolumeError {
    fn from(error: ContentFetchError) -> Self {
        match error {
            ContentFetchError::Unavailable(why) => why.into(),
            ContentFetchError::NoRoom => ChunkError::Full.into(),
        }
    }
}

/// A failed volume operation. The `fs` module maps the variants to errno values.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// No such name.
    #[error("no such file or directory")]
    NotFound,
    /// The name is taken.
    #[error("file exists")]
    Exists,
    /// The operation requires a directory.
    #[error("not a directory")]
    NotDir,
    /// The operation does not apply to a directory.
    #[error("is a directory")]
    IsDir,
    /// The extended attribute does not exist.
    #[error("no such attribute")]
    NoData,
    /// The file's extended attributes would exceed the limit.
    #[error("the file's extended attributes would exceed the limit")]
    XattrLimit,
    /// The directory is not empty.
    #[error("directory not empty")]
    NotEmpty,
    /// The inode no longer exists.
    #[error("stale file handle")]
    Stale,
    /// An argument is invalid.
    #[error("invalid argument: {0}")]
    Invalid(&'static str),
    /// The file would exceed the given maximum size in bytes.
    #[error("file too large: the limit is {0} bytes")]
    TooLarge(u64),
    /// A seek found no match between the offset and the end of the file.
    #[error("past the end of the file")]
    PastEnd,
    /// Today's permissions close an entry below `.cellfs`.
    #[error("permission denied")]
    Denied,
    /// Mounted read-only.
    #[error("read-only file system")]
    ReadOnly,
    /// The operation is not supported.
    #[error("not supported: {0}")]
    Unsupported(&'static str),
    /// The operation would move or link an entry between local and replicated paths.
    #[error("one path stays on this node and the other is replicated")]
    CrossesLocalBorder,
    /// The operation would move or link an entry into or out of an ordered directory.
    #[error("only one of the paths lies in the ordered directory")]
    CrossesOrderedBorder,
    /// A lock or a change in an ordered directory failed.
    #[error(transparent)]
    Lease(#[from] cellfs_model::lease::LeaseRefusal),
    /// A commit changes ordered directories whose leases the caller has not taken.
    #[error("the change reaches into an ordered directory")]
    NeedsLeases(std::collections::BTreeSet<cellfs_base::id::LeaseId>),
    /// A commit breaks a rule of ordered directories, as the text says.
    #[error("{0}")]
    BreaksOrder(String),
    /// The quota or the protection of the volume forbids the change.
    #[error("{0}; {hint}", hint = .0.hint())]
    Limit(#[from] cellfs_base::volume_limits::LimitRefusal),
    /// The file is data of a store that several nodes have changed.
    #[error(
        "several nodes have changed this store, so it cannot be opened until it is settled; see: cellfs conflicts"
    )]
    Unsettled,
    /// The node cannot keep a further lock.
    #[error("no locks are available")]
    TooManyLocks,
    /// Programs on several nodes wait for each other's ordered directories.
    #[error("programs on several nodes lock ordered directories in opposite order")]
    Deadlock,
    /// An operation on a local path failed. The calling program gets the same errno.
    #[error("local path: {0}")]
    Local(#[source] std::io::Error),
    /// The file name is invalid.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// A pushed commit has a path that no folder can show.
    #[error(
        "no folder can show {0:?}: a file name has at most 255 bytes; rename it and push again"
    )]
    PushedName(String),
    /// A journal operation failed.
    #[error("journal: {0}")]
    Journal(#[from] JournalError),
    /// The object store failed.
    #[error("objects: {0}")]
    Objects(#[from] ObjectError),
    /// The disk failed or is full.
    #[error("disk: {0}")]
    Io(#[from] std::io::Error),
    /// A change cannot be committed, for the reason that the text gives.
    #[error("{0}")]
    Uncommitted(String),
    /// Everything is committed but a file that changes too fast for a whole version, which the text names.
    #[error("{0}")]
    ChangingTooFast(String),
    /// The records are inconsistent.
    #[error("records: {0}")]
    Record(String),
    /// The records could not be read or written.
    #[error("records: {0}")]
    Records(#[from] cellfs_model::record::RecordError),
    /// The chunk store failed.
    #[error("chunks: {0}")]
    Chunks(#[from] ChunkError),
    /// Part of a large file is not stored locally and must be fetched first.
    #[error("bytes {range:?} of large file {head} are not stored on this node")]
    ContentMissing {
        /// The file's manifest head.
        head: Oid,
        /// The required byte range.
        range: Range<u64>,
    },
    /// The content of an old version of a large file was deleted.
    #[error("this version is older than the retention policy, and its content was deleted")]
    Expired,
    /// The content of a version was purged.
    #[error("this version was purged, and its content was deleted")]
    Purged,
    /// A received head does not contain a purge of this node.
    #[error("the sender has not applied a purge yet")]
    PredatesPurge,
    /// One side was brought back from a backup, and the other has a later purge or pruning of the former cell.
    #[error(
        "the volume was brought back from a backup, and a node has a later purge or pruning of the former cell; \
         upgrade that node, run `cellfs node leave --force` on it, and let it join again"
    )]
    UndoesRescue,
    /// Objects cannot be removed at the moment, for the given reason.
    #[error("{0}")]
    Busy(&'static str),
    /// A prune waits until the disk has this many more bytes free.
    #[error("rewriting the repository needs {} more free space on the disk", format_bytes(*.0))]
    PruneLacksRoom(u64),
    /// Too many requests are already waiting for missing content.
    #[error("too many requests are waiting for content from other nodes")]
    TooManyWaiters,
    /// A signal to the calling program ended the wait for content.
    #[error("interrupted while waiting for content")]
    Interrupted,
    /// Fetching missing content failed.
    #[error(transparent)]
    FetchFailed(#[from] ContentUnavailable),
    /// An `fsync` did not reach its level in time.
    #[error("{0}")]
    LevelNotReached(String),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopped,
}

impl From<HistoryError> for VolumeError {
    fn from(e: HistoryError) -> Self {
        match e {
            HistoryError::Records(e) => Self::Records(e),
            other => {
                tracing::debug!(error = %other, "no such snapshot");
                Self::NotFound
            }
        }
    }
}

impl From<ManifestReadError<ObjectError>> for VolumeError {
    fn from(e: ManifestReadError<ObjectError>) -> Self {
        match e {
            ManifestReadError::Get(e) => e.into(),
            ManifestReadError::Bad(id, e) => malformed_manifest(id, e).into(),
        }
    }
}

/// Returns the error for an object that is no valid manifest.
pub fn malformed_manifest(id: Oid, why: impl ToString) -> ObjectError {
    ObjectError::Malformed {
        id,
        expected: "a manifest",
        why: why.to_string(),
    }
}

impl From<VolumeError> for CommandError {
    fn from(error: VolumeError) -> Self {
        Self::failed(error)
    }
}

impl VolumeError {
    /// Turns the failure of a flush into success if only files that change too fast have stayed.
    ///
    /// # Errors
    /// Returns every other error.
    pub fn ignore_busy_files(self) -> Result<(), Self> {
        match self {
            Self::ChangingTooFast(_) => Ok(()),
            other => Err(other),
        }
    }

    /// Returns an error with the same meaning, for another caller of the same failed commit.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        match self {
            Self::Stopped => Self::Stopped,
            Self::ReadOnly => Self::ReadOnly,
            Self::Busy(why) => Self::Busy(why),
            Self::Limit(refusal) => Self::Limit(refusal.clone()),
            Self::Lease(refusal) => Self::Lease(refusal.clone()),
            Self::BreaksOrder(why) => Self::BreaksOrder(why.clone()),
            Self::NeedsLeases(leases) => Self::NeedsLeases(leases.clone()),
            full if full.is_full() => Self::Io(std::io::ErrorKind::StorageFull.into()),
            other => Self::Io(std::io::Error::other(other.to_string())),
        }
    }

    /// Returns whether the error means that the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        match self {
            Self::PruneLacksRoom(_) => true,
            Self::Journal(e) => matches!(e, JournalError::Full),
            Self::Chunks(e) => matches!(e, ChunkError::Full | ChunkError::CompactionLacksRoom(_)),
            Self::Io(e) => matches!(e.kind(), StorageFull | QuotaExceeded),
            _ => false,
        }
    }
}
