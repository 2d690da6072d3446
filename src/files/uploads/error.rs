//! Why an operation on an open file has failed.

use std::io;

use cellfs_volume::error::VolumeError;

use crate::FilesError;

/// The result of an operation of [`super::UploadService`].
pub type UploadResult<T> = Result<T, UploadError>;

/// Why an operation on an open file has failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum UploadError {
    /// Nothing is at the path.
    #[error("no such file or directory")]
    NotFound,
    /// The open was exclusive.
    #[error("the name exists")]
    Exists,
    /// The path is no file.
    #[error("this is a directory")]
    IsDirectory,
    /// The file was opened for reading.
    #[error("the handle is not open for writing")]
    NotWritable,
    /// The file has the mark of a broken upload, whose bytes are not here.
    #[error(
        "an upload over this file has not finished, and this node lacks its bytes for this token, so the file cannot \
         be continued: upload it from the start, or delete it"
    )]
    CannotResume,
    /// A purge has removed the draft.
    #[error("the path was purged during the upload")]
    Purged,
    /// The file is stored, but too few nodes have it yet. Holds the details.
    #[error("{0}")]
    LevelMissed(String),
    /// The volume, the token or the disk refuses the operation.
    #[error(transparent)]
    Files(#[from] FilesError),
}

impl From<io::Error> for UploadError {
    fn from(error: io::Error) -> Self {
        Self::Files(error.into())
    }
}

impl From<VolumeError> for UploadError {
    fn from(error: VolumeError) -> Self {
        Self::Files(error.into())
    }
}

impl UploadError {
    /// Returns whether the same publication would fail again, however long it waits.
    pub(super) fn is_final(&self) -> bool {
        let Self::Files(error) = self else {
            return true;
        };
        matches!(
            error,
            FilesError::InvalidToken
                | FilesError::ReadOnlyToken(_)
                | FilesError::OutOfScope(..)
                | FilesError::NotApproved(_)
                | FilesError::BreaksOrder(_)
                | FilesError::NoVolume(_)
                | FilesError::Path(_)
                | FilesError::Limit(_)
                | FilesError::ContentPurged
        )
    }
}
