//! Errors of the HTTP API: a status, and JSON with `error` and `hint`.

use std::fmt::Display;

use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use serde::{Deserialize, Serialize};

use crate::control::failure::{CommandError, CommandExitCode};
use crate::interfaces::http::{ResponseBody, build_response};

/// The result of an API operation.
pub type ApiResult<T> = Result<T, ApiError>;

/// A refused or failed API request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{error}")]
pub struct ApiError {
    status: u16,
    /// What happened.
    pub error: String,
    /// What the client can do about it.
    pub hint: String,
}

impl ApiError {
    /// Creates an error with any status.
    #[must_use]
    pub fn new(status: StatusCode, error: impl Display, hint: impl Display) -> Self {
        Self {
            status: status.as_u16(),
            error: error.to_string(),
            hint: hint.to_string(),
        }
    }

    /// Creates a 400 error.
    #[must_use]
    pub fn bad_request(error: impl Display, hint: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error, hint)
    }

    /// Creates a 403 error.
    #[must_use]
    pub fn forbidden(error: impl Display, hint: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, error, hint)
    }

    /// Creates a 500 error, for a failure of the node.
    #[must_use]
    pub fn failed(error: impl Display) -> Self {
        let hint = "run `cellfs status` on the node";
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, error, hint)
    }

    /// Creates a 507 error.
    #[must_use]
    pub fn disk_full() -> Self {
        let hint = "free space on the disk of the state directory, or use another node";
        Self::new(
            StatusCode::INSUFFICIENT_STORAGE,
            "the disk of the node is full",
            hint,
        )
    }

    /// Returns the HTTP status.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.status).unwrap_or(StatusCode::BAD_GATEWAY)
    }

    /// Builds the response, with the headers that the status requires.
    #[must_use]
    pub fn into_response(self) -> Response<ResponseBody> {
        let body = serde_json::json!({ "error": self.error, "hint": self.hint });
        let mut response = build_response(self.status(), "application/json", format!("{body}\n"));
        let extra: &[_] = match self.status() {
            StatusCode::UNAUTHORIZED => &[
                (header::WWW_AUTHENTICATE, "Basic realm=\"cellfs\""),
                (header::WWW_AUTHENTICATE, "Bearer realm=\"cellfs\""),
            ],
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                &[(header::RETRY_AFTER, "1")]
            }
            _ => &[],
        };
        for (name, value) in extra {
            let value = HeaderValue::from_static(value);
            response.headers_mut().append(name, value);
        }
        response
    }
}

impl From<CommandError> for ApiError {
    fn from(failure: CommandError) -> Self {
        let mut error = Self::failed(failure.what);
        if failure.code == CommandExitCode::Usage {
            error.status = StatusCode::BAD_REQUEST.as_u16();
        }
        error.hint = failure.hint.unwrap_or(error.hint);
        error
    }
}

impl From<std::io::Error> for ApiError {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
                Self::disk_full()
            }
            _ => Self::failed(format!("the disk of the node failed: {error}")),
        }
    }
}
