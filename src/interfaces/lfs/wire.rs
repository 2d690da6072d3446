//! JSON bodies and error responses of the git-lfs API.

use std::collections::BTreeMap;
use std::io;

use cellfs_base::memory::{MemoryClaim, MemoryShortage};
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{JSON_BYTES_MAX, LfsRefusal, WAIT_TIMEOUT};
use crate::http::{BASIC_CHALLENGE, ResponseBody, build_response, set_header};

/// The media type of git-lfs JSON bodies.
pub(super) const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";

/// An HTTP error response.
pub(super) type LfsErrorResponse = Box<Response<ResponseBody>>;

/// The result of a request handler.
pub(super) type LfsHandlerResult = Result<Response<ResponseBody>, LfsErrorResponse>;

/// The body of `POST objects/batch`. The optional `ref` field is ignored.
#[derive(Debug, Deserialize)]
pub(super) struct LfsBatchRequest {
    pub(super) operation: String,
    pub(super) transfers: Option<Vec<String>>,
    pub(super) objects: Vec<LfsObjectSpec>,
    pub(super) hash_algo: Option<String>,
}

/// An object listed in a request.
#[derive(Debug, Deserialize)]
pub(super) struct LfsObjectSpec {
    pub(super) oid: String,
    pub(super) size: i64,
}

/// The response to a batch request.
#[derive(Debug, Serialize)]
pub(super) struct LfsBatchResponse {
    pub(super) transfer: &'static str,
    pub(super) objects: Vec<LfsObjectResult>,
    pub(super) hash_algo: &'static str,
}

/// The batch result for an object.
#[derive(Debug, Serialize)]
pub(super) struct LfsObjectResult {
    pub(super) oid: String,
    pub(super) size: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) actions: Option<LfsActions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<LfsObjectError>,
}

/// The requests that the client should make next, by name.
pub(super) type LfsActions = BTreeMap<&'static str, LfsAction>;

/// The URL for an action. Never expires, because every request is authenticated separately.
#[derive(Debug, Serialize)]
pub(super) struct LfsAction {
    pub(super) href: String,
    /// Headers for the request.
    pub(super) header: BTreeMap<&'static str, String>,
}

/// A per-object error in a batch response.
#[derive(Debug, Serialize)]
pub(super) struct LfsObjectError {
    pub(super) code: u16,
    pub(super) message: String,
}

/// Builds a JSON response.
pub(super) fn json<T: Serialize>(status: StatusCode, value: &T) -> Response<ResponseBody> {
    // Serializing strings and numbers cannot fail.
    let text = serde_json::to_vec(value).unwrap_or_default();
    build_response(status, MEDIA_TYPE, text)
}

/// Builds an error response.
pub(super) fn error_response(status: StatusCode, why: impl Into<String>) -> LfsErrorResponse {
    Box::new(json(status, &serde_json::json!({ "message": why.into() })))
}

/// Builds the response to a request that is well-formed, but has a wrong value.
pub(super) fn unprocessable(why: impl Into<String>) -> LfsErrorResponse {
    error_response(StatusCode::UNPROCESSABLE_ENTITY, why)
}

/// Builds a 401 response with a Basic challenge.
pub(super) fn unauthorized() -> LfsErrorResponse {
    let why = "a token is needed: `cellfs volume url` on a node prints a URL that carries one";
    let mut r = error_response(StatusCode::UNAUTHORIZED, why);
    let basic = HeaderValue::from_static(BASIC_CHALLENGE);
    r.headers_mut().insert("lfs-authenticate", basic.clone());
    r.headers_mut().insert(header::WWW_AUTHENTICATE, basic);
    r
}

/// Maps a refusal to an HTTP status.
pub(super) fn status(refusal: &LfsRefusal) -> StatusCode {
    match refusal {
        LfsRefusal::NotFound(_) | LfsRefusal::Absent(_) | LfsRefusal::Partial(_) => {
            StatusCode::NOT_FOUND
        }
        LfsRefusal::HashMismatch(_) | LfsRefusal::Purged(_) => StatusCode::UNPROCESSABLE_ENTITY,
        LfsRefusal::Full | LfsRefusal::OverQuota(_) => StatusCode::INSUFFICIENT_STORAGE,
        LfsRefusal::Busy(_) => StatusCode::TOO_MANY_REQUESTS,
        LfsRefusal::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl From<LfsRefusal> for LfsErrorResponse {
    fn from(refusal: LfsRefusal) -> Self {
        let mut response = error_response(status(&refusal), refusal.to_string());
        match refusal {
            LfsRefusal::Failed(why) => tracing::warn!(error = %why, "git-lfs request failed"),
            LfsRefusal::Busy(_) => set_header(&mut response, header::RETRY_AFTER, 5),
            _ => {}
        }
        response
    }
}

/// Converts an I/O error to a refusal.
pub(super) fn io_refusal(what: &str, e: &io::Error) -> LfsRefusal {
    match e.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => LfsRefusal::Full,
        _ => LfsRefusal::Failed(format!("could not {what}: {e}")),
    }
}

fn media_type(headers: &HeaderMap) -> &str {
    let value = headers.get(header::CONTENT_TYPE).map(HeaderValue::to_str);
    let value = value.and_then(Result::ok).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim()
}

/// Reads and parses the JSON body of a request.
pub(super) async fn read_json_body<T: DeserializeOwned>(
    request: Request<Incoming>,
) -> Result<T, LfsErrorResponse> {
    let (head, body) = request.into_parts();
    let kind = media_type(&head.headers);
    let is_json =
        kind.eq_ignore_ascii_case(MEDIA_TYPE) || kind.eq_ignore_ascii_case("application/json");
    if !is_json || head.headers.contains_key(header::CONTENT_ENCODING) {
        let why = format!("the body must be {MEDIA_TYPE} without a Content-Encoding");
        return Err(error_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }

    let len = body.size_hint().exact().unwrap_or(u64::MAX);
    let _claim = MemoryClaim::new(len.min(JSON_BYTES_MAX as u64)).map_err(|shortage| {
        let why = format!("{shortage}: {}", MemoryShortage::HINT);
        error_response(StatusCode::TOO_MANY_REQUESTS, why)
    })?;
    let all = Limited::new(body, JSON_BYTES_MAX).collect();
    let all = match tokio::time::timeout(WAIT_TIMEOUT, all).await {
        Ok(Ok(all)) => all.to_bytes(),
        Ok(Err(e)) if e.is::<http_body_util::LengthLimitError>() => {
            let why = format!("more than {JSON_BYTES_MAX} bytes in one request");
            return Err(error_response(StatusCode::PAYLOAD_TOO_LARGE, why));
        }
        Ok(Err(e)) => return Err(error_response(StatusCode::BAD_REQUEST, e.to_string())),
        Err(_) => {
            let why = "timed out reading the request body";
            return Err(error_response(StatusCode::REQUEST_TIMEOUT, why));
        }
    };
    serde_json::from_slice(&all).map_err(|e| {
        let why = format!("invalid JSON request: {e}");
        error_response(StatusCode::BAD_REQUEST, why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_fields_are_omitted_from_json() {
        let result = LfsObjectResult {
            oid: "a".to_owned(),
            size: 1,
            actions: None,
            error: Some(LfsObjectError {
                code: 404,
                message: "no".to_owned(),
            }),
        };
        let text = serde_json::to_string(&result).expect("json");
        assert_eq!(
            text,
            r#"{"oid":"a","size":1,"error":{"code":404,"message":"no"}}"#
        );
    }

    #[test]
    fn media_type_ignores_parameters() {
        let of = |v: &str| {
            let mut h = HeaderMap::new();
            h.insert(header::CONTENT_TYPE, v.parse().expect("a value"));
            media_type(&h).to_owned()
        };
        assert_eq!(
            of("application/vnd.git-lfs+json; charset=utf-8"),
            MEDIA_TYPE
        );
        assert_eq!(media_type(&HeaderMap::new()), "");
    }
}
