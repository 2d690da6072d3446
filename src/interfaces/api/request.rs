//! A request to the API: its credentials, and its body as the content of a write.

use std::io;

use bytes::Bytes;
use cellfs_base::access::AccessRights;
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::id::VolumeName;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::tasks;
use cellfs_files::FilesCall;
use cellfs_files::{CONTENT_BYTES_MAX, ClientCredentials, FilesError, UploadSource};
use futures::future::BoxFuture;
use hyper::body::{Body, Incoming};
use hyper::header;
use hyper::http::request::Parts;

use super::error::{ApiError, ApiResult};
use super::form::{FormDecoder, FormError};
use super::query::QueryParameters;
use crate::http::{HttpPeer, drain_body, next_buffer, request_token};

const REQUEST_ID_HEADER: header::HeaderName = header::HeaderName::from_static("idempotency-key");

/// A request whose method and parameter names suit its route.
pub(super) struct ApiRequest {
    pub(super) head: Parts,
    /// The unread body.
    pub(super) body: Incoming,
    pub(super) peer: HttpPeer,
    /// The part of the path that the route's template leaves open, still percent-encoded.
    pub(super) rest: String,
    pub(super) query: QueryParameters,
    /// Whether a handler has started to read the body, which tells a waiting client to send it.
    pub(super) is_body_requested: bool,
    /// Present if the content is the file in a form.
    pub(super) form: Option<FormDecoder>,
    /// The cause of a failed upload, if the form is to blame.
    pub(super) form_error: Option<FormError>,
}

impl ApiRequest {
    pub(super) fn is_read(&self) -> bool {
        self.head.method.is_safe()
    }

    /// Returns the rights that the method needs.
    pub(super) fn rights(&self) -> AccessRights {
        if self.is_read() {
            AccessRights::Read
        } else {
            AccessRights::Write
        }
    }

    pub(super) fn credentials(&self) -> ClientCredentials {
        // A request that the web page has passed on comes with the credentials of its session.
        let forwarded = self.head.extensions.get().cloned();
        let token = || request_token(&self.head.headers).map(ClientCredentials::Token);
        forwarded
            .or_else(token)
            .unwrap_or(ClientCredentials::Missing)
    }

    /// Returns the call of the service for this request.
    pub(super) fn begin_call(&self, volume: VolumeName, demand: ConsistencyDemand) -> FilesCall {
        let mut call = FilesCall::new(self.credentials(), volume, demand);
        call.is_plain_read =
            self.query.bytes("consistency").is_some() && demand.level == ConsistencyLevel::Lazy;
        let id = self.head.headers.get(REQUEST_ID_HEADER);
        call.request_id = id
            .map(|id| data_encoding::HEXLOWER.encode(id.as_bytes()))
            .filter(|id| !id.is_empty());
        call
    }

    /// Refuses a write that any web page can cause: a browser adds remembered Basic credentials to
    /// the form that the page submits.
    pub(super) fn check_origin(&self) -> ApiResult<()> {
        let headers = &self.head.headers;
        let is_basic = |value: &[u8]| value.to_ascii_lowercase().starts_with(b"basic");
        if !self.is_read()
            && headers.contains_key(header::ORIGIN)
            && headers
                .get(header::AUTHORIZATION)
                .is_some_and(|value| is_basic(value.as_bytes()))
        {
            let error = "a web page cannot write with Basic credentials";
            let hint = "send `Authorization: Bearer TOKEN`";
            return Err(ApiError::forbidden(error, hint));
        }
        Ok(())
    }

    /// Refuses a body that is too long, or whose headers say that it is not the plain content.
    /// From here on, a form reads as the file in it.
    pub(super) fn prepare_body(&mut self) -> ApiResult<()> {
        let headers = &self.head.headers;
        if headers
            .get(header::CONTENT_ENCODING)
            .is_some_and(|encoding| encoding != "identity")
        {
            let hint = "send it without Content-Encoding";
            return Err(ApiError::encoded("the body is encoded", hint));
        }
        if headers.contains_key(header::CONTENT_RANGE) {
            let error = "a write cannot have a Content-Range";
            return Err(ApiError::bad_request(error, "send the whole content"));
        }
        if let Some(media_type) = headers.get(header::CONTENT_TYPE) {
            let media_type = String::from_utf8_lossy(media_type.as_bytes());
            self.form = FormDecoder::for_media_type(&media_type)?;
        }
        if self.body.size_hint().lower() <= CONTENT_BYTES_MAX {
            Ok(())
        } else {
            Err(FilesError::ContentTooLong.into())
        }
    }

    /// Translates the error of a write that has read the body.
    pub(super) fn explain(&self, error: FilesError) -> ApiError {
        self.form_error.map_or_else(|| error.into(), ApiError::from)
    }

    /// Reads the rest of the body in the background. Closing the connection under a client that is
    /// still sending would make the client miss the response.
    pub(super) fn discard_body(self) {
        let is_waiting = self.head.headers.contains_key(header::EXPECT) && !self.is_body_requested;
        if !is_waiting && !self.body.is_end_stream() {
            tasks::spawn(drain_body(self.body));
        }
    }
}

impl UploadSource for ApiRequest {
    fn stated_len(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }

    fn is_long(&self) -> bool {
        let declared = self.body.size_hint().exact();
        declared.is_none_or(|len| len > SMALL_FILE_BYTES_MAX)
    }

    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            self.is_body_requested = true;
            let buffer = next_buffer(&mut self.body).await?;
            let Some(form) = &mut self.form else {
                return Ok(buffer);
            };
            let decoded = match buffer {
                Some(buffer) => form.decode(buffer).map(Some),
                None => form.finish().map(|()| None),
            };
            decoded.map_err(|error| io::Error::other(*self.form_error.insert(error)))
        })
    }
}
