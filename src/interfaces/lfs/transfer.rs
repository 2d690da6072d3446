//! Object downloads with range support, and uploads with hash verification.
//!
//! Data moves between the network and blocking disk threads through a bounded queue. When either
//! side stops, the opposite side stops soon after. A partial upload is deleted on drop.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::precondition::ConditionVerdict;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_base::tasks;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_storage::chunk::Sha256;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap};
use hyper::{Method, Request, StatusCode};
use tempfile::TempPath;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::call::LfsCall;
use super::wire::{
    LfsErrorResponse, LfsHandlerResult, LfsObjectSpec, error_response, io_refusal, json,
    read_json_body, unprocessable,
};
use super::{
    BUFFER_BYTES, EMPTY_ID, LfsPresence, LfsRefusal, LfsResult, OBJECT_BYTES_MAX, PresenceCheck,
    WAIT_TIMEOUT, parse_id,
};
use crate::git::MissingVolume;
use crate::http::{
    QUEUED_BUFFERS, build_response, drain_body, next_buffer, parse_conditions, requested_range,
    set_header, stream_range,
};

const CONTENT_TYPE: &str = "application/octet-stream";

impl LfsCall<'_> {
    pub(super) async fn download(
        &self,
        request: &Request<Incoming>,
        id: Sha256,
    ) -> LfsHandlerResult {
        let slot = acquire_slot(&self.gateway.downloads).await?;
        let source = match id {
            EMPTY_ID => None,
            _ => Some(self.gateway.host.open(&self.volume, id).await?),
        };
        let len = source.as_ref().map_or(0, |source| source.len());
        let tag = format!("\"{id}\"");
        let mut response = build_response(StatusCode::OK, CONTENT_TYPE, "");
        set_header(&mut response, header::ETAG, &tag);
        set_header(&mut response, header::CACHE_CONTROL, "private, no-cache");
        match parse_conditions(request.headers()).evaluate(Some((&id.to_string(), None))) {
            ConditionVerdict::Proceed => {}
            ConditionVerdict::Changed => {
                let why = format!("the object's ETag is {tag}");
                return Err(error_response(StatusCode::PRECONDITION_FAILED, why));
            }
            ConditionVerdict::Unchanged => {
                *response.status_mut() = StatusCode::NOT_MODIFIED;
                return Ok(response);
            }
        }

        let range = requested_range(request.method(), request.headers(), &tag, len);
        let Some(bytes) = range.bytes(len) else {
            let why = format!("object {id} has {len} bytes");
            let mut refusal = error_response(StatusCode::RANGE_NOT_SATISFIABLE, why);
            range.describe(&mut refusal, len);
            return Err(refusal);
        };
        range.describe(&mut response, len);
        let sent = bytes.end - bytes.start;
        set_header(&mut response, header::CONTENT_LENGTH, sent);
        set_header(&mut response, header::ACCEPT_RANGES, "bytes");
        set_header(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        if let Some(source) = source.filter(|_| request.method() != Method::HEAD) {
            *response.body_mut() = stream_range(source, bytes, BUFFER_BYTES, slot);
        }
        Ok(response)
    }

    pub(super) async fn upload(&self, request: Request<Incoming>, id: Sha256) -> LfsHandlerResult {
        let (head, mut body) = request.into_parts();
        let store = async {
            let size = upload_size(head.uri.query().unwrap_or_default(), &head.headers)?;
            self.gateway.host.check_room(&self.volume, size).await?;
            let _slot = acquire_slot(&self.gateway.uploads).await?;
            if let Some(file) = self.receive(&mut body, size, id).await? {
                let host = &self.gateway.host;
                host.store_upload(&self.volume, id, file).await?;
            }
            Ok(build_response(StatusCode::OK, CONTENT_TYPE, ""))
        };
        let stored: LfsHandlerResult = store.await;
        if stored.is_err() {
            drain_body(body).await;
        }
        stored
    }

    /// Writes the body to a temporary file and verifies size and hash. Returns `None` for the empty
    /// object.
    async fn receive(
        &self,
        body: &mut Incoming,
        size: u64,
        id: Sha256,
    ) -> Result<Option<TempPath>, LfsErrorResponse> {
        let state = self
            .gateway
            .volume_state(&self.volume, MissingVolume::Create)
            .await?;
        let (send, buffers) = channel(QUEUED_BUFFERS);
        let disk = self.gateway.host.find_disk_room(&self.volume);
        let writing = tasks::spawn_blocking(move || write(&state.incoming, buffers, disk.as_ref()));
        let came = feed(body, size, &send).await;
        drop(send);
        let written = writing.await.map_err(io::Error::other).flatten();
        // Report a disk error first, because a disk error also causes a short upload.
        let (file, sha256) = written.map_err(|e| io_refusal("store an upload", &e))?;
        let came = came?;
        if came != size {
            let why = format!("received {came} bytes, expected {size}");
            return Err(unprocessable(why));
        }
        if sha256 != id {
            return Err(LfsRefusal::HashMismatch(id).into());
        }
        Ok((size > 0).then_some(file))
    }

    pub(super) async fn verify_object(&self, request: Request<Incoming>) -> LfsHandlerResult {
        let requested: LfsObjectSpec = read_json_body(request).await?;
        let id = parse_id(&requested.oid).map_err(|e| unprocessable(e.to_string()))?;
        let presence = if id == EMPTY_ID {
            LfsPresence::Complete(0)
        } else {
            let all = self
                .gateway
                .host
                .presence(&self.volume, vec![id], PresenceCheck::Indexed);
            all.await?.pop().unwrap_or(LfsPresence::Absent)
        };
        match presence {
            LfsPresence::Complete(len) if u64::try_from(requested.size) == Ok(len) => {
                Ok(json(StatusCode::OK, &serde_json::json!({})))
            }
            LfsPresence::Complete(len) => {
                let why = format!("object {id} has {len} bytes, not {}", requested.size);
                Err(unprocessable(why))
            }
            LfsPresence::Partial(_) | LfsPresence::Fetchable(_) => {
                Err(LfsRefusal::Partial(id).into())
            }
            LfsPresence::Absent => Err(LfsRefusal::Absent(id).into()),
        }
    }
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
    let Some(size) = declared.or(sent) else {
        let why = "an upload needs a Content-Length header or a size parameter";
        return Err(error_response(StatusCode::LENGTH_REQUIRED, why));
    };
    if headers.contains_key(header::CONTENT_ENCODING) {
        let why = "Content-Encoding is not supported for uploads";
        return Err(error_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }
    match (number(size), number(sent.unwrap_or(size))) {
        (Some(size), Some(sent)) if size == sent && size <= OBJECT_BYTES_MAX => Ok(size),
        (Some(size), Some(_)) if size > OBJECT_BYTES_MAX => {
            let why = format!("an object may have at most {OBJECT_BYTES_MAX} bytes");
            Err(unprocessable(why))
        }
        _ => Err(unprocessable(
            "the size parameter is invalid or differs from Content-Length",
        )),
    }
}

/// Forwards the body to the writer thread until either ends. Returns the number of bytes received.
async fn feed(
    body: &mut Incoming,
    size: u64,
    send: &Sender<Bytes>,
) -> Result<u64, LfsErrorResponse> {
    let mut came = 0;
    let broke = |e: io::Error| match e.kind() {
        io::ErrorKind::TimedOut => {
            error_response(StatusCode::REQUEST_TIMEOUT, "the upload stalled")
        }
        _ => error_response(
            StatusCode::BAD_REQUEST,
            format!("the upload was cut off: {e}"),
        ),
    };
    while let Some(buffer) = next_buffer(body).await.map_err(broke)? {
        came += buffer.len() as u64;
        if came > size {
            let why = format!("received more than the declared {size} bytes");
            return Err(unprocessable(why));
        }
        if send.send(buffer).await.is_err() {
            break;
        }
    }
    Ok(came)
}

/// Writes and hashes the received buffers. Dropping the result deletes the file.
fn write(
    dir: &Path,
    mut buffers: Receiver<Bytes>,
    disk: Option<&IncomingRoom>,
) -> io::Result<(TempPath, Sha256)> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    let mut hash = Sha256Hasher::default();
    while let Some(buffer) = buffers.blocking_recv() {
        if let Some(disk) = disk {
            disk.claim_blocking(buffer.len() as u64)?;
        }
        hash.update(&buffer);
        file.write_all(&buffer)?;
    }
    Ok((file.into_temp_path(), Sha256(hash.finish())))
}

/// Waits for a free transfer slot.
async fn acquire_slot(slots: &Arc<Semaphore>) -> LfsResult<OwnedSemaphorePermit> {
    match tokio::time::timeout(WAIT_TIMEOUT, slots.clone().acquire_owned()).await {
        Ok(Ok(slot)) => Ok(slot),
        _ => Err(LfsRefusal::Busy("too many transfers at once".to_owned())),
    }
}
