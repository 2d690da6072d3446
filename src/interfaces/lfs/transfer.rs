//! Object downloads with range support, and uploads with hash verification.
//!
//! Data moves between the network and blocking disk threads through a bounded queue. When either
//! side stops, the opposite side stops soon after. A partial upload is deleted on drop.

use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use tempfile::TempPath;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::timeout;

use super::route::acquire_slot;
use super::wire::{
    LfsErrorResponse, LfsHandlerResult, LfsObjectSpec, error_response, io_refusal, read_json_body,
    refusal_response,
};
use super::{
    BUFFER_BYTES, LfsGateway, LfsId, LfsPresence, LfsRefusal, OBJECT_BYTES_MAX, QUEUED_BUFFERS,
    STALL_TIMEOUT,
};
use crate::base::id::VolumeName;
use crate::base::sha256::Sha256Hasher;
use crate::interfaces::http::{
    ContentReader, RequestedRange, ResponseBody, build_response, drain_body, requested_range,
    stream, stream_range,
};

/// Reader for the empty object.
struct EmptyLfsObject;

impl ContentReader for EmptyLfsObject {
    fn len(&self) -> u64 {
        0
    }

    fn read(&mut self, _: u64, _: usize) -> io::Result<Bytes> {
        Ok(Bytes::new())
    }
}

pub(super) async fn download(
    gateway: &LfsGateway,
    request: &Request<Incoming>,
    volume: &VolumeName,
    id: LfsId,
) -> LfsHandlerResult {
    let slot = acquire_slot(&gateway.downloads).await?;
    let source: Box<dyn ContentReader> = if id == LfsId::EMPTY {
        Box::new(EmptyLfsObject)
    } else {
        let opened = gateway.host.open(volume, id).await;
        opened.map_err(|r| refusal_response(&r))?
    };
    let len = source.len();
    let tag = format!("\"{id}\"");
    if let Some(response) = check_preconditions(request.headers(), &tag) {
        return Ok(response);
    }
    let part = requested_range((request.method(), request.headers()), &tag, len);
    let (status, from, to) = match part {
        RequestedRange::All => (StatusCode::OK, 0, len),
        RequestedRange::Part(from, to) => (StatusCode::PARTIAL_CONTENT, from, to),
        RequestedRange::Unsatisfiable => {
            let why = format!("object {id} has {len} bytes");
            let mut r = error_response(StatusCode::RANGE_NOT_SATISFIABLE, why);
            set(
                r.headers_mut(),
                header::CONTENT_RANGE,
                format!("bytes */{len}"),
            );
            return Err(r);
        }
    };
    let body = if *request.method() == Method::HEAD {
        stream(futures::stream::empty())
    } else {
        stream_range(source, from..to, BUFFER_BYTES, slot)
    };
    let mut r = Response::new(body);
    *r.status_mut() = status;
    let h = r.headers_mut();
    if status == StatusCode::PARTIAL_CONTENT {
        let range = format!("bytes {from}-{}/{len}", to - 1);
        set(h, header::CONTENT_RANGE, range);
    }
    set(h, header::CONTENT_LENGTH, (to - from).to_string());
    set(h, header::ETAG, tag);
    for (name, value) in [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::ACCEPT_RANGES, "bytes"),
        (header::CACHE_CONTROL, "private, no-cache"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        h.insert(name, HeaderValue::from_static(value));
    }
    Ok(r)
}

/// Evaluates `If-Match` and `If-None-Match`; returns the response if one of them ends the request.
fn check_preconditions(headers: &HeaderMap, tag: &str) -> Option<Response<ResponseBody>> {
    let lists = |name: HeaderName, tags: &[&str]| {
        let values = headers
            .get_all(name)
            .into_iter()
            .filter_map(|value| value.to_str().ok());
        values
            .flat_map(|value| value.split(','))
            .any(|listed| tags.contains(&listed.trim()))
    };
    if headers.contains_key(header::IF_MATCH) && !lists(header::IF_MATCH, &["*", tag]) {
        return Some(*error_response(
            StatusCode::PRECONDITION_FAILED,
            format!("the object's ETag is {tag}"),
        ));
    }
    lists(header::IF_NONE_MATCH, &["*", tag, &format!("W/{tag}")]).then(|| {
        let mut response = build_response(
            StatusCode::NOT_MODIFIED,
            "application/octet-stream",
            Bytes::new(),
        );
        set(response.headers_mut(), header::ETAG, tag.to_owned());
        set(
            response.headers_mut(),
            header::CACHE_CONTROL,
            "private, no-cache".to_owned(),
        );
        response
    })
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: String) {
    if let Ok(value) = value.parse() {
        headers.insert(name, value);
    }
}

pub(super) async fn upload(
    gateway: &LfsGateway,
    request: Request<Incoming>,
    volume: &VolumeName,
    id: LfsId,
) -> LfsHandlerResult {
    let (head, mut body) = request.into_parts();
    if let Err(r) = receive_and_store(gateway, &head, &mut body, volume, id).await {
        drain_body(body).await;
        return Err(r);
    }
    Ok(build_response(
        StatusCode::OK,
        "application/octet-stream",
        Bytes::new(),
    ))
}

/// Receives an upload and passes the file to the host.
async fn receive_and_store(
    gateway: &LfsGateway,
    head: &Parts,
    body: &mut Incoming,
    volume: &VolumeName,
    id: LfsId,
) -> Result<(), LfsErrorResponse> {
    let size = upload_size(head.uri.query().unwrap_or_default(), &head.headers)?;
    let _slot = acquire_slot(&gateway.uploads).await?;
    if let Some(file) = receive(gateway, body, volume, size, id).await? {
        let taken = gateway.host.store_upload(volume, id, file).await;
        taken.map_err(|r| refusal_response(&r))?;
    }
    Ok(())
}

/// Returns the upload size. The `size` parameter from the batch response and `Content-Length` must
/// agree.
fn upload_size(query: &str, headers: &HeaderMap) -> Result<u64, LfsErrorResponse> {
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        digits.then(|| text.parse::<u64>().ok())?
    };
    let declared = query.split('&').find_map(|p| p.strip_prefix("size="));
    let sent = headers.get(header::CONTENT_LENGTH);
    let sent = sent.and_then(|v| v.to_str().ok());
    let (size, sent) = match (declared, sent) {
        (None, None) => {
            let why = "an upload needs a Content-Length header or a size parameter";
            return Err(error_response(StatusCode::LENGTH_REQUIRED, why));
        }
        (Some(declared), None) => (number(declared), number(declared)),
        (None, Some(sent)) => (number(sent), number(sent)),
        (Some(declared), Some(sent)) => (number(declared), number(sent)),
    };
    if headers.contains_key(header::CONTENT_ENCODING) {
        let why = "Content-Encoding is not supported for uploads";
        return Err(error_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }
    match (size, sent) {
        (Some(size), Some(sent)) if size == sent && size <= OBJECT_BYTES_MAX => Ok(size),
        (Some(size), Some(_)) if size > OBJECT_BYTES_MAX => {
            let why = format!("an object may have at most {OBJECT_BYTES_MAX} bytes");
            Err(error_response(StatusCode::UNPROCESSABLE_ENTITY, why))
        }
        _ => Err(error_response(
            StatusCode::UNPROCESSABLE_ENTITY,
            "the size parameter is invalid or differs from Content-Length",
        )),
    }
}

/// A temporary upload file and the hash of the content.
struct LfsUploadFile {
    file: TempPath,
    sha256: [u8; 32],
}

/// Writes the body to a temporary file and verifies size and hash. Returns `None` for the empty
/// object.
async fn receive(
    gateway: &LfsGateway,
    body: &mut Incoming,
    volume: &VolumeName,
    size: u64,
    id: LfsId,
) -> Result<Option<TempPath>, LfsErrorResponse> {
    let state = gateway.volume_state(volume, true).await;
    let state = state.map_err(|r| refusal_response(&r))?;
    let (send, buffers) = channel(QUEUED_BUFFERS);
    let writing = tokio::task::spawn_blocking(move || write(state.incoming(), buffers));
    let came = feed(body, size, &send).await;
    drop(send);
    let written = writing.await.map_err(io::Error::other).flatten();
    // Report a disk error first, because a disk error also causes a short upload.
    let written = written.map_err(|e| refusal_response(&io_refusal("store an upload", &e)))?;
    let came = came?;
    if came != size {
        let why = format!("received {came} bytes, expected {size}");
        return Err(error_response(StatusCode::UNPROCESSABLE_ENTITY, why));
    }
    if written.sha256 != id.0 {
        return Err(refusal_response(&LfsRefusal::HashMismatch(id)));
    }
    Ok((size > 0).then_some(written.file))
}

/// Forwards the body to the writer thread until either ends. Returns the number of bytes received.
async fn feed(
    body: &mut Incoming,
    size: u64,
    send: &Sender<Bytes>,
) -> Result<u64, LfsErrorResponse> {
    let mut came = 0;
    loop {
        let frame = match timeout(STALL_TIMEOUT, body.frame()).await {
            Ok(None) => return Ok(came),
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(e))) => {
                let why = format!("the upload was cut off: {e}");
                return Err(error_response(StatusCode::BAD_REQUEST, why));
            }
            Err(_) => {
                let why = "the upload stalled";
                return Err(error_response(StatusCode::REQUEST_TIMEOUT, why));
            }
        };
        let Ok(buffer) = frame.into_data() else {
            continue;
        };
        came += buffer.len() as u64;
        if came > size {
            let why = format!("received more than the declared {size} bytes");
            return Err(error_response(StatusCode::UNPROCESSABLE_ENTITY, why));
        }
        if send.send(buffer).await.is_err() {
            return Ok(came);
        }
    }
}

/// Writes and hashes the received buffers. Dropping the result deletes the file.
fn write(dir: &Path, mut buffers: Receiver<Bytes>) -> io::Result<LfsUploadFile> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    let mut hash = Sha256Hasher::default();
    while let Some(buffer) = buffers.blocking_recv() {
        hash.update(&buffer);
        file.write_all(&buffer)?;
    }
    Ok(LfsUploadFile {
        file: file.into_temp_path(),
        sha256: hash.finish(),
    })
}

pub(super) async fn verify(
    gateway: &LfsGateway,
    request: Request<Incoming>,
    volume: &VolumeName,
) -> LfsHandlerResult {
    let requested: LfsObjectSpec = read_json_body(request).await?;
    let id: LfsId = requested
        .oid
        .parse()
        .map_err(|e| error_response(StatusCode::UNPROCESSABLE_ENTITY, format!("{e}")))?;
    let presence = if id == LfsId::EMPTY {
        LfsPresence::Complete(0)
    } else {
        let all = gateway.host.presence(volume, vec![id], false).await;
        let all = all.map_err(|r| refusal_response(&r))?;
        all.into_iter().next().unwrap_or(LfsPresence::Absent)
    };
    match presence {
        LfsPresence::Complete(len) if u64::try_from(requested.size) == Ok(len) => {
            Ok(build_response(
                StatusCode::OK,
                super::wire::MEDIA_TYPE,
                Bytes::from_static(b"{}"),
            ))
        }
        LfsPresence::Complete(len) => {
            let why = format!("object {id} has {len} bytes, not {}", requested.size);
            Err(error_response(StatusCode::UNPROCESSABLE_ENTITY, why))
        }
        LfsPresence::Partial(_) | LfsPresence::Fetchable(_) => {
            Err(refusal_response(&LfsRefusal::Partial(id)))
        }
        LfsPresence::Absent => Err(refusal_response(&LfsRefusal::Absent(id))),
    }
}
