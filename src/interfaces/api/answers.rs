//! Builds the responses for content, listings and writes.
//!
//! Invariant: headers hold only ids, numbers and fixed text, never a name that a user has chosen.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use cellfs_base::clock;
use cellfs_base::content::ContentReader;
use cellfs_base::listing::ListingPage;
use cellfs_base::precondition::ConditionVerdict;
use cellfs_base::tasks;
use cellfs_files::{StoredContent, WriteReceipt};
use cellfs_replication::levels::reports::ReplicaReport;
use httpdate::HttpDate;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::error::{ApiError, ApiResult, LEVEL_NOT_REACHED};
use super::media_type::{is_utf8_text, utf8_type};
use super::query::decode;
use super::request::ApiRequest;
use super::{ApiGateway, ApiResponse};
use crate::http::{
    self, ResponseBody, build_response, parse_conditions, requested_range, set_header, stream_range,
};

pub(super) const NODE_HEADER: HeaderName = HeaderName::from_static("cellfs-node");
const TIMING_HEADER: HeaderName = HeaderName::from_static("server-timing");
const REPLICAS_HEADER: HeaderName = HeaderName::from_static("cellfs-replicas");
const VERSION_HEADER: HeaderName = HeaderName::from_static("cellfs-version");

/// The most downloads of large content at once.
pub(super) const DOWNLOADS_MAX: usize = 128;
/// Bytes per read of large content.
const READ_BYTES: usize = 512 << 10;
/// This much of a large file decides whether it is UTF-8.
const SAMPLE_BYTES: usize = 64 << 10;
/// A `HEAD` goes without the charset if the start of a large file takes longer to fetch.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The length of a listing's tag.
const LISTING_TAG_DIGITS: usize = 32;

/// What a response says about its content.
#[derive(Debug)]
pub(super) struct ContentHead<'a> {
    pub(super) etag: &'a str,
    pub(super) modified: Option<i64>,
    pub(super) media_type: &'static str,
}

pub(super) fn set_version(response: &mut Response<ResponseBody>, version: Option<&str>) {
    if let Some(version) = version {
        set_header(response, VERSION_HEADER, version);
    }
}

pub(super) fn set_replicas(response: &mut Response<ResponseBody>, report: &ReplicaReport) {
    let replicas = format_args!("{}/{}", report.durable, report.nodes);
    set_header(response, REPLICAS_HEADER, replicas);
}

/// Adds a duration to the header `Server-Timing`.
pub(super) fn add_timing(response: &mut Response<ResponseBody>, name: &str, time: Duration) {
    let earlier = response.headers().get(TIMING_HEADER);
    let earlier = earlier.and_then(|value| value.to_str().ok());
    let earlier = earlier.map(|text| format!("{text}, ")).unwrap_or_default();
    let millis = time.as_millis();
    let hundredths = time.subsec_micros() % 1000 / 10;
    let value = format_args!("{earlier}{name};dur={millis}.{hundredths:02}");
    set_header(response, TIMING_HEADER, value);
}

impl ApiGateway {
    /// Answers a `GET` or `HEAD` of content, with its conditions and range.
    pub(super) async fn content_response(
        &self,
        request: &Parts,
        head: ContentHead<'_>,
        content: StoredContent,
    ) -> ApiResponse {
        let etag = ["\"", head.etag, "\""].concat();
        let len = content.size();
        let verdict = parse_conditions(&request.headers).evaluate(Some((head.etag, head.modified)));
        let range = requested_range(&request.method, &request.headers, &etag, len);
        let mut response = match refuse_by_verdict(verdict, &etag, head.media_type) {
            Some(refusal) => refusal,
            None => {
                let mut response = match range.bytes(len) {
                    Some(bytes) => self.send(request, &head, content, bytes).await?,
                    None => {
                        let hint = format!("the content has {len} bytes");
                        ApiError::empty_range("the range has no bytes", hint).into_response()
                    }
                };
                range.describe(&mut response, len);
                response
            }
        };
        set_header(&mut response, header::ETAG, etag);
        if let Some(modified) = head
            .modified
            .and_then(|seconds| u64::try_from(seconds).ok())
        {
            // A leader's clock may be ahead of this one, and hyper's own `Date` may lag.
            let now = clock::now_ms() / 1000;
            let date = |seconds| HttpDate::from(UNIX_EPOCH + Duration::from_secs(seconds));
            set_header(&mut response, header::DATE, date(now));
            set_header(
                &mut response,
                header::LAST_MODIFIED,
                date(modified.min(now)),
            );
        }
        Ok(response)
    }

    async fn send(
        &self,
        request: &Parts,
        head: &ContentHead<'_>,
        mut content: StoredContent,
        range: std::ops::Range<u64>,
    ) -> ApiResponse {
        let len = range.end - range.start;
        let mut text_type = utf8_type(head.media_type);
        if text_type.is_some() {
            let is_text = match request.method {
                Method::HEAD => timeout(SAMPLE_TIMEOUT, holds_utf8(&mut content))
                    .await
                    .unwrap_or(Ok(false))?,
                _ => holds_utf8(&mut content).await?,
            };
            text_type = text_type.filter(|_| is_text);
        }

        let respond = |bytes| build_response(StatusCode::OK, head.media_type, bytes);
        let mut response = match content {
            _ if request.method == Method::HEAD || len == 0 => respond(Bytes::new()),
            StoredContent::Buffered(bytes) => {
                let index = |at| usize::try_from(at).unwrap_or(bytes.len());
                respond(bytes.slice(index(range.start)..index(range.end)))
            }
            StoredContent::Streamed(source) => {
                let slot = self.downloads.clone().try_acquire_owned().map_err(|_| {
                    let limit = format!("{DOWNLOADS_MAX} large downloads at once");
                    let error = format!("the node has reached its limit of {limit}");
                    ApiError::too_many(error, "try again in a moment, or use another node")
                })?;
                let source = probe(source, range.start).await?;
                respond(Bytes::new()).map(|_| stream_range(source, range, READ_BYTES, slot))
            }
        };
        if let Some(text_type) = text_type {
            set_header(&mut response, header::CONTENT_TYPE, text_type);
        }

        http::insert_header(&mut response, header::CONTENT_LENGTH, len.into());
        // A page among the files must not run with the credentials that a browser has for the node.
        for (name, value) in const {
            [
                (header::ACCEPT_RANGES, HeaderValue::from_static("bytes")),
                (
                    header::X_CONTENT_TYPE_OPTIONS,
                    HeaderValue::from_static("nosniff"),
                ),
                (
                    header::CONTENT_SECURITY_POLICY,
                    HeaderValue::from_static("sandbox"),
                ),
            ]
        } {
            http::insert_header(&mut response, name, value);
        }
        Ok(response)
    }
}

/// Returns the answer to a read whose conditions do not hold for the quoted `etag`.
fn refuse_by_verdict(
    verdict: ConditionVerdict,
    etag: &str,
    media_type: &'static str,
) -> Option<Response<ResponseBody>> {
    match verdict {
        ConditionVerdict::Proceed => None,
        ConditionVerdict::Changed => {
            let error = "the content is not the version that the request names";
            Some(ApiError::changed(error, format!("the current ETag is {etag}")).into_response())
        }
        ConditionVerdict::Unchanged => {
            let mut response = build_response(StatusCode::NOT_MODIFIED, media_type, Bytes::new());
            // A cache would let this type replace the stored one, which may have a charset.
            response.headers_mut().remove(header::CONTENT_TYPE);
            Some(response)
        }
    }
}

/// Returns whether content is UTF-8 text. If the future is dropped, large content is lost.
async fn holds_utf8(content: &mut StoredContent) -> ApiResult<bool> {
    let len = content.size();
    let (start, back) = match std::mem::take(content) {
        StoredContent::Buffered(bytes) => (Ok(bytes.clone()), StoredContent::Buffered(bytes)),
        StoredContent::Streamed(mut source) => {
            let max_len = usize::try_from(len).map_or(SAMPLE_BYTES, |len| len.min(SAMPLE_BYTES));
            let read = move || (source.read(0, max_len), StoredContent::Streamed(source));
            tasks::spawn_blocking(read)
                .await
                .map_err(ApiError::failed)?
        }
    };
    *content = back;
    Ok(start.is_ok_and(|start| is_utf8_text(&start, len)))
}

/// Reads the first byte, so that unavailable content fails before the response starts.
async fn probe(mut source: Box<dyn ContentReader>, at: u64) -> ApiResult<Box<dyn ContentReader>> {
    let read = tasks::spawn_blocking(move || source.read(at, 1).map(|_| source));
    read.await.map_err(ApiError::failed)?.map_err(|error| {
        let hint = "start a node that has the content; `cellfs info PATH` lists the nodes";
        ApiError::unavailable(error, hint)
    })
}

/// Builds the JSON of a page, with the URL of the next page of the same version. The page's tag
/// is a hash of that JSON.
pub(super) fn listing(request: &ApiRequest, page: &ListingPage) -> ApiResponse {
    let last = page.entries.last().filter(|_| page.has_more);
    let next_url = last.map(|last| {
        let is_kept = |pair: &&str| {
            let name = decode(pair.split('=').next().unwrap_or_default()).unwrap_or_default();
            let is_replaced = name == b"after" || name == b"at" && page.version.is_some();
            !pair.is_empty() && !is_replaced
        };
        let given = request.head.uri.query().unwrap_or_default().split('&');
        let mut pairs: Vec<String> = given.filter(is_kept).map(str::to_owned).collect();
        pairs.extend(page.version.iter().map(|version| format!("at={version}")));
        let after = percent_encode(last.name.as_bytes(), NON_ALPHANUMERIC);
        pairs.push(format!("after={after}"));
        format!("{}?{}", request.head.uri.path(), pairs.join("&"))
    });
    let mut body = json!({
        "version": page.version,
        "next": last.map(|entry| &entry.name),
        "next_url": next_url,
    });
    if request.query.flag("keys-only")? {
        body["keys"] = json!(
            page.entries
                .iter()
                .map(|entry| &entry.name)
                .collect::<Vec<_>>()
        );
    } else {
        body["entries"] = json!(page.entries);
    }

    let body = format!("{body}\n");
    let hash = blake3::hash(body.as_bytes()).to_hex();
    let tag = &hash[..LISTING_TAG_DIGITS];
    let verdict = parse_conditions(&request.head.headers).evaluate(Some((tag, None)));
    let etag = format!("\"{tag}\"");
    let media_type = "application/json";
    let mut response = refuse_by_verdict(verdict, &etag, media_type)
        .unwrap_or_else(|| build_response(StatusCode::OK, media_type, body));
    set_header(&mut response, header::ETAG, etag);
    set_version(&mut response, page.version.as_deref());
    Ok(response)
}

/// Answers a single write. `body` holds the fields that name what was written.
pub(super) fn receipt(mut receipt: WriteReceipt, mut body: Value) -> Response<ResponseBody> {
    let written = receipt.entries.pop().unwrap_or_default();
    if let (Some(id), Some(stored)) = (body.get_mut("id"), &written.etag) {
        *id = json!(stored);
    }
    body["etag"] = json!(written.etag);
    let status = if written.is_created {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    let mut response = report_write(&receipt, status, body);
    if let Some(etag) = &written.etag {
        set_header(&mut response, header::ETAG, format_args!("\"{etag}\""));
    }
    response
}

/// Adds the version and the replicas to the answer of a write. `status` applies if the write has
/// reached its level.
pub(super) fn report_write(
    receipt: &WriteReceipt,
    mut status: StatusCode,
    mut body: Value,
) -> Response<ResponseBody> {
    let report = &receipt.replicas;
    body["version"] = json!(receipt.version);
    body["replicas"] = json!(report);
    if !report.reached {
        body["error"] = report.describe_shortfall().into();
        let lacking = report.describe_lacking();
        body["hint"] = format!("{lacking}; nothing is rolled back, and repeating is safe").into();
        status = LEVEL_NOT_REACHED;
    }

    let mut response = http::json(status, &body);
    set_version(&mut response, receipt.version.as_deref());
    set_replicas(&mut response, report);
    add_timing(&mut response, "replicate", receipt.waited);
    response
}
