//! Errors of the HTTP API: a status, and JSON with `error` and `hint`.
//!
//! Invariant: this file chooses the status of every refusal and failure.

use std::fmt::Display;

use cellfs_base::id::VolumeName;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_cell::events::EventQueryError;
use cellfs_cell::events::entry::CursorError;
use cellfs_control::failure::{CommandError, CommandExitCode};
use cellfs_files::FilesError;
use cellfs_model::lease::LeaseRefusal;
use cellfs_volume::fs::by_path::PathRefusal;
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};

use super::form::FormError;
use crate::http;
use crate::http::ResponseBody;

/// The status of a write that is durable here, but has not reached its level in time.
pub(super) const LEVEL_NOT_REACHED: StatusCode = StatusCode::GATEWAY_TIMEOUT;

/// The result of an API operation.
pub(super) type ApiResult<T> = Result<T, ApiError>;

/// A refused or failed API request.
#[derive(Debug)]
pub(super) struct ApiError {
    status: StatusCode,
    /// What happened.
    error: String,
    /// What the client can do about it.
    hint: String,
    /// The index of the change of a batch that has failed.
    change: Option<usize>,
}

/// Defines a constructor for each kind of refusal that HTTP itself has.
macro_rules! refusals {
    ($($name:ident => $status:ident,)*) => {$(
        pub(super) fn $name(error: impl Display, hint: impl Display) -> Self {
            Self::new(StatusCode::$status, error, hint)
        }
    )*};
}

impl ApiError {
    fn new(status: StatusCode, error: impl Display, hint: impl Display) -> Self {
        Self {
            status,
            error: error.to_string(),
            hint: hint.to_string(),
            change: None,
        }
    }

    refusals! {
        bad_request => BAD_REQUEST,
        forbidden => FORBIDDEN,
        not_found => NOT_FOUND,
        wrong_method => METHOD_NOT_ALLOWED,
        stalled => REQUEST_TIMEOUT,
        conflict => CONFLICT,
        changed => PRECONDITION_FAILED,
        too_large => PAYLOAD_TOO_LARGE,
        name_too_long => URI_TOO_LONG,
        encoded => UNSUPPORTED_MEDIA_TYPE,
        empty_range => RANGE_NOT_SATISFIABLE,
        too_many => TOO_MANY_REQUESTS,
        unavailable => SERVICE_UNAVAILABLE,
    }

    /// Creates an error for a failure of the node.
    pub(super) fn failed(error: impl Display) -> Self {
        CommandError::failed(error).into()
    }

    /// Blames one change of a batch.
    pub(super) fn in_change(mut self, index: usize) -> Self {
        self.error = format!("changes[{index}]: {}", self.error);
        self.change = Some(index);
        self
    }

    /// Builds the response, with the headers that the status requires.
    pub(super) fn into_response(self) -> Response<ResponseBody> {
        let mut body = serde_json::json!({ "error": self.error, "hint": self.hint });
        if let Some(index) = self.change {
            body["change"] = index.into();
        }
        let mut response = http::json(self.status, &body);
        let extra: &[_] = match self.status {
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
        let status = match failure.code {
            CommandExitCode::Usage => StatusCode::BAD_REQUEST,
            CommandExitCode::Refused => StatusCode::FORBIDDEN,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let hint = failure
            .hint
            .as_deref()
            .unwrap_or("run `cellfs status` on the node");
        Self::new(status, &failure.what, hint)
    }
}

impl From<FormError> for ApiError {
    fn from(error: FormError) -> Self {
        let hint = "nothing was stored; send one file, with `curl -F file=@FILE` or `curl -T FILE`";
        Self::bad_request(error, hint)
    }
}

impl From<EventQueryError> for ApiError {
    fn from(error: EventQueryError) -> Self {
        let hint = "since=start sends all retained events; without a cursor, the stream starts now";
        match error {
            EventQueryError::Cursor(why @ CursorError::Malformed) => Self::bad_request(why, hint),
            EventQueryError::Cursor(why) => Self::new(StatusCode::GONE, why, hint),
            EventQueryError::Failed(failure) => failure.into(),
        }
    }
}

impl From<FilesError> for ApiError {
    fn from(error: FilesError) -> Self {
        Self::new(status_of(&error), &error, hint_for(&error))
    }
}

/// Returns the status that reports an error of the service.
pub(crate) fn status_of(error: &FilesError) -> StatusCode {
    use {FilesError as E, PathRefusal as P};
    match error {
        E::BatchLength | E::UploadBroken(_) | E::UnknownRevision(_) => StatusCode::BAD_REQUEST,
        E::Path(P::InvalidAttributes(..) | P::Overlap(_)) => StatusCode::BAD_REQUEST,
        E::NoToken | E::InvalidToken => StatusCode::UNAUTHORIZED,
        E::ReadOnlyToken(_) | E::OutOfScope(..) | E::ReadOnlyNode => StatusCode::FORBIDDEN,
        E::NotApproved(_) | E::Path(P::Reserved(_)) => StatusCode::FORBIDDEN,
        E::NoVolume(_) | E::NoObject(..) | E::BeforeFirstState => StatusCode::NOT_FOUND,
        E::Path(P::NotFound(_)) => StatusCode::NOT_FOUND,
        E::VolumeElsewhere(..) => StatusCode::NOT_FOUND,
        E::VolumeUnreachable(..) => StatusCode::SERVICE_UNAVAILABLE,
        E::UploadStalled => StatusCode::REQUEST_TIMEOUT,
        E::Path(P::NotDirectory(_) | P::IsDirectory(_) | P::NotEmpty(_)) => StatusCode::CONFLICT,
        E::Path(P::Exists(_) | P::IntoItself(_)) => StatusCode::CONFLICT,
        E::NoContent(..) => StatusCode::CONFLICT,
        E::StateExpired(_) | E::ContentExpired | E::ContentPurged => StatusCode::GONE,
        E::Path(P::ConditionFailed(..)) => StatusCode::PRECONDITION_FAILED,
        E::Path(P::TooManyEntries(_)) => StatusCode::PAYLOAD_TOO_LARGE,
        E::BatchTooLarge | E::ContentTooLong | E::LinkFull(_) => StatusCode::PAYLOAD_TOO_LARGE,
        E::PathTooLong => StatusCode::URI_TOO_LONG,
        E::WrongId(_) | E::ReusedRequestId => StatusCode::UNPROCESSABLE_ENTITY,
        E::BreaksOrder(_) => StatusCode::CONFLICT,
        E::Lease(LeaseRefusal::Unconfirmed(_) | LeaseRefusal::SetAside) => {
            StatusCode::GATEWAY_TIMEOUT
        }
        E::Lease(_) => StatusCode::SERVICE_UNAVAILABLE,
        E::TooManyUploads | E::ShortOfMemory => StatusCode::TOO_MANY_REQUESTS,
        E::LeaderLost(_) => StatusCode::BAD_GATEWAY,
        E::NodeGoing(_) | E::Purging(_) | E::NotReceived(_) | E::ObjectUnavailable(_) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        E::TooFewAnswers(_) | E::LeaderSilent | E::LeaderBehind => StatusCode::GATEWAY_TIMEOUT,
        E::LevelMissed(_) => LEVEL_NOT_REACHED,
        E::DiskFull | E::Limit(LimitRefusal::OverQuota(_)) => StatusCode::INSUFFICIENT_STORAGE,
        E::Limit(LimitRefusal::Protected(_)) => StatusCode::FORBIDDEN,
        E::Node(failure) => ApiError::from(failure.clone()).status,
    }
}

fn hint_for(error: &FilesError) -> String {
    use {FilesError as E, PathRefusal as P};
    let hint: &str = match error {
        E::NoToken | E::InvalidToken => {
            "create a token with `cellfs token create NAME`, and send it in the header \
             `Authorization: Bearer TOKEN`"
        }
        E::ReadOnlyToken(hint) => hint,
        E::OutOfScope(volume, path) => {
            let volume = volume.as_ref().map_or("VOLUME", VolumeName::as_str);
            &format!("the token is valid for /v1/files/{volume}/{path}")
        }
        E::ReadOnlyNode | E::NodeGoing(_) => "send the request to another node",
        E::TooFewAnswers(report) => {
            &(report.describe_lacking() + "; consistency=lazy reads this node alone")
        }
        E::LevelMissed(report) => &report.describe_lacking(),
        E::NotApproved(_) => "the node's --before-accept command refused the write",
        E::BatchLength | E::BatchTooLarge | E::Path(P::Overlap(_)) => {
            "send the changes in separate requests"
        }
        E::PathTooLong => "use shorter names",
        E::ContentTooLong => "split the content",
        E::LinkFull(_) => "nothing was stored; ask for a new link",
        E::TooManyUploads | E::ShortOfMemory => "try again in a moment, or use another node",
        E::UploadStalled | E::UploadBroken(_) => "nothing was stored; send the request again",
        E::LeaderBehind => "nothing was changed; try again, or give a longer ?timeout=",
        E::Lease(LeaseRefusal::Unconfirmed(_) | LeaseRefusal::SetAside) => {
            "the request may have taken effect; with the same Idempotency-Key, repeating it is safe"
        }
        E::Lease(_) => "nothing was changed; try again. consistency=lazy reads this node alone",
        E::BreaksOrder(_) => "`cellfs order` lists the ordered directories",
        E::Limit(refusal) => refusal.hint(),
        E::ReusedRequestId => "give each request an Idempotency-Key of its own",
        E::LeaderLost(_) | E::LeaderSilent => {
            "the leader may or may not have applied the request; repeating is safe"
        }
        E::NoVolume(name) => &format!(
            "`cellfs volume list` lists the volumes; POST /v1/files/{name}?mkdir creates it, \
             but only `cellfs volume create` can use the name of a removed volume"
        ),
        E::VolumeElsewhere(..) => {
            "send the request there; with consistency=leader, this node passes reads and writes \
             on to one of those nodes that takes writes"
        }
        E::VolumeUnreachable(name, hosts) if hosts.is_empty() => {
            &format!("choose its nodes: cellfs volume create {name} --nodes LIST")
        }
        E::VolumeUnreachable(_, hosts) => &format!("start one of: {}", hosts.join(", ")),
        E::NotReceived(_) => "nothing was changed; `cellfs status` shows the progress",
        E::Purging(_) => {
            "try again, or ask another node; if this lasts, `cellfs status` names the cause"
        }
        E::Path(P::NotFound(_)) => {
            "list the directory; ?consistency=quorum asks other nodes, and ?at=TIME reads the past"
        }
        E::Path(P::NotDirectory(_)) => "delete or rename it first; links are not followed",
        E::Path(P::IsDirectory(_)) => "name a file, or delete the directory first",
        E::Path(P::NotEmpty(_)) => "add ?recursive to delete everything in it",
        E::Path(P::Exists(_)) => "delete it first, or choose another name",
        E::Path(P::IntoItself(_)) => "choose a destination outside it",
        E::Path(P::Reserved(_)) => "the root and /.cellfs are reserved",
        E::Path(P::TooManyEntries(_)) => "send a request for each subdirectory",
        E::Path(P::InvalidAttributes(..)) => "set such attributes through a mounted folder",
        E::Path(P::ConditionFailed(_, None)) => "the path does not exist",
        E::Path(P::ConditionFailed(_, Some(tag))) => {
            &format!("the current ETag is \"{tag}\"; read the file again")
        }
        E::NoContent(..) => "use it through a mounted folder",
        E::NoObject(..) => "GET /v1/objects lists the objects; ?volume=NAME selects another volume",
        E::ObjectUnavailable(_) => "start a node that has the content",
        E::WrongId(_) => {
            "nothing was stored; PUT /v1/objects stores the content and answers with its id"
        }
        E::UnknownRevision(_) | E::BeforeFirstState => {
            "`at` takes a time in UTC such as 2026-11-21T10:00 or 10min, a Cellfs-Version or ETag \
             that this node has, a branch or a tag"
        }
        E::StateExpired(_) => "cellfs log lists the states that are kept",
        E::ContentExpired => "read a later version; cellfs volume retention shows the policy",
        E::ContentPurged => "read another version; cellfs volume purge lists the purges",
        E::DiskFull => {
            "free space on the disk that `cellfs status --check` names, or use another node"
        }
        E::Node(failure) => &ApiError::from(failure.clone()).hint,
    };
    hint.to_owned()
}
