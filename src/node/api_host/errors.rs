//! Chooses the HTTP status and the hint for each failure of a file operation.

use hyper::StatusCode;

use crate::fs::by_path::PathError;
use crate::interfaces::api::ApiError;
use crate::model::history::HistoryError;
use crate::services::volumes::large_file_index::LargeFileIndexError;
use crate::volume::error::VolumeError;

impl From<PathError> for ApiError {
    fn from(error: PathError) -> Self {
        let conflict = |hint| (StatusCode::CONFLICT, hint);
        let (status, hint) = match error {
            PathError::Volume(error) => return error.into(),
            PathError::History(error) => return error.into(),
            PathError::ConditionFailed(_, ref current) => {
                let hint = match current {
                    Some(tag) => format!("the current ETag is \"{tag}\"; read the file again"),
                    None => "the path does not exist".to_owned(),
                };
                return Self::new(StatusCode::PRECONDITION_FAILED, error, hint);
            }
            PathError::NotFound(_) => (
                StatusCode::NOT_FOUND,
                "list the directory; ?consistency=quorum asks other nodes, and ?at=TIME reads the past",
            ),
            PathError::NotDirectory(_) => {
                conflict("delete or rename it first; links are not followed")
            }
            PathError::IsDirectory(_) => conflict("name a file, or delete the directory first"),
            PathError::NotEmpty(_) => conflict("add ?recursive to delete everything in it"),
            PathError::Exists(_) => conflict("delete it first, or choose another name"),
            PathError::IntoItself(_) => conflict("choose a destination outside it"),
            PathError::Reserved(_) => (StatusCode::FORBIDDEN, "the root and /.cellfs are reserved"),
            PathError::TooManyEntries(_) => (
                StatusCode::PAYLOAD_TOO_LARGE,
                "send a request for each subdirectory",
            ),
        };
        Self::new(status, error, hint)
    }
}

impl From<HistoryError> for ApiError {
    fn from(error: HistoryError) -> Self {
        const HINT: &str = "`at` takes a time in UTC such as 2026-11-21T10:00 or 10min, a \
                            Cellfs-Version or ETag that this node has, a branch or a tag";
        match error {
            HistoryError::Records(_) => Self::failed(error),
            HistoryError::Expired { .. } => Self::new(
                StatusCode::GONE,
                error,
                "cellfs log lists the states that are kept",
            ),
            HistoryError::BeforeFirst { .. } | HistoryError::Empty => Self::new(
                StatusCode::NOT_FOUND,
                "the path did not exist at that time",
                HINT,
            ),
            _ => Self::bad_request(error, HINT),
        }
    }
}

impl From<VolumeError> for ApiError {
    fn from(error: VolumeError) -> Self {
        const HINT: &str = "send the request to another node";
        match error {
            error if error.is_full() => Self::disk_full(),
            VolumeError::ReadOnly => Self::forbidden("this node is read-only", HINT),
            VolumeError::Expired => Self::new(
                StatusCode::GONE,
                error,
                "read a later version; cellfs retention shows the policy",
            ),
            VolumeError::Purged => Self::new(
                StatusCode::GONE,
                error,
                "read another version; cellfs purge lists the purges",
            ),
            VolumeError::Stopped => Self::new(StatusCode::SERVICE_UNAVAILABLE, error, HINT),
            error => Self::failed(error),
        }
    }
}

impl From<LargeFileIndexError> for ApiError {
    fn from(error: LargeFileIndexError) -> Self {
        match error {
            error if error.is_full() => Self::disk_full(),
            LargeFileIndexError::HashMismatch(_) => Self::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                error,
                "nothing was stored; PUT /v1/objects stores the content and answers with its id",
            ),
            error => Self::failed(error),
        }
    }
}
