//! File operations by path, for clients without a mount.
//!
//! Reads use a snapshot of the committed view. A batch of changes is one commit, which mounts see
//! like a change from another node.
//!
//! Invariant: symbolic links are never followed, so an operation stays below the path that the
//! caller has checked. Threads: any that may block.

mod change;
mod edit;
mod group;
mod list;
mod past;
mod read;
mod save;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::change::{CLIENT_MODE_BITS, PathChange, PathEdit, WriteAttributes};
pub use self::edit::{EditRequest, NewContent, edit};
pub use self::group::EditQueue;
pub use self::read::{PathReader, PathStatus, PathVisibility};
use cellfs_base::name::SNAPSHOT_DIR_NAME;
use cellfs_base::path::VolumePath;
use cellfs_model::record::RecordError;
use cellfs_past::HistoryError;

use crate::error::VolumeError;

/// The most entries that one request copies or deletes.
const TREE_ENTRIES_MAX: usize = 100_000;

/// The result of an operation by path.
pub type PathResult<T> = Result<T, PathError>;

/// Why an operation by path failed.
#[derive(Debug, thiserror::Error)]
pub enum PathError {
    /// The volume is sound, but its entries do not permit the operation.
    #[error(transparent)]
    Refused(#[from] PathRefusal),
    /// The past cannot be read.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// The volume failed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

/// Why the entries of a volume do not permit an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PathRefusal {
    /// Nothing is at the path.
    #[error("there is no /{0}")]
    NotFound(VolumePath),
    /// A component of the path is a file or a symbolic link.
    #[error("/{0} is not a directory")]
    NotDirectory(VolumePath),
    /// The operation would replace a directory.
    #[error("/{0} is a directory")]
    IsDirectory(VolumePath),
    /// The directory has entries.
    #[error("/{0} is not empty")]
    NotEmpty(VolumePath),
    /// The destination is taken.
    #[error("/{0} exists")]
    Exists(VolumePath),
    /// The path is the root, or `.cellfs` in the root.
    #[error("/{0} cannot be changed")]
    Reserved(VolumePath),
    /// The destination lies in the source.
    #[error("/{0} cannot be moved or copied into itself")]
    IntoItself(VolumePath),
    /// A request would create or delete too many entries.
    #[error(
        "with /{0}, the request changes more entries than the limit of {TREE_ENTRIES_MAX} for one directory, \
         or than the node has memory for"
    )]
    TooManyEntries(VolumePath),
    /// A condition of the request does not hold. Holds the current tag, if the path exists.
    #[error("the request's condition does not hold for /{0}")]
    ConditionFailed(VolumePath, Option<String>),
    /// The attributes of a write are not permitted, for the given reason.
    #[error("/{0} cannot have these attributes: {1}")]
    InvalidAttributes(VolumePath, String),
    /// Another change of the batch alters the same entry, a directory above it, or another name or
    /// version of the same file.
    #[error("/{0} depends on another change of the same batch")]
    Overlap(VolumePath),
}

impl From<RecordError> for PathError {
    fn from(error: RecordError) -> Self {
        Self::Volume(error.into())
    }
}

/// Returns whether a path lies in `.cellfs`, where mounts show the history.
fn is_reserved(path: &VolumePath) -> bool {
    path.as_bytes().split(|byte| *byte == b'/').next() == Some(SNAPSHOT_DIR_NAME)
}
