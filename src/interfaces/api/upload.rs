//! Receives request bodies: short ones into memory, and longer ones into a temporary file.
//!
//! Invariants: an upload holds a few buffers however long it is, and an upload that breaks off
//! leaves no file. Threads: the runtime, and a blocking thread for each long upload.

use std::io::{self, Write};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::{StatusCode, header};
use tempfile::{NamedTempFile, TempPath};
use tokio::sync::mpsc::{Receiver, channel};
use tokio::time::timeout;

use super::answers::take_slot;
use super::error::{ApiError, ApiResult};
use super::store::ReceivedBody;
use super::{ApiGateway, ApiRequest};
use crate::base::id::VolumeName;
use crate::base::limit::SMALL_FILE_BYTES_MAX;
use crate::interfaces::http::STALL_TIMEOUT;
use crate::interfaces::lfs::OBJECT_BYTES_MAX;

/// The most uploads into temporary files at once.
pub(super) const UPLOADS_MAX: usize = 64;
/// Buffers between the network and the disk. Each has at most 64 KiB.
const QUEUED_BUFFERS: usize = 16;
/// The disk starts to write each time that this much has arrived, which shortens the final sync.
const WRITEBACK_BYTES: u64 = 8 << 20;

fn check_length(len: u64) -> ApiResult<()> {
    if len <= OBJECT_BYTES_MAX {
        return Ok(());
    }
    let error = format!("the body is longer than the limit of {OBJECT_BYTES_MAX} bytes");
    Err(ApiError::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        error,
        "split the content",
    ))
}

impl ApiRequest {
    /// Returns whether the body may be too long for memory.
    pub(super) fn has_long_body(&self) -> bool {
        let declared = self.body.size_hint().exact();
        declared.is_none_or(|len| len > SMALL_FILE_BYTES_MAX)
    }

    /// Refuses a body that is too long, or whose headers say that it is not the plain content.
    pub(super) fn check_body(&self) -> ApiResult<()> {
        let headers = &self.head.headers;
        if (headers.get(header::CONTENT_ENCODING)).is_some_and(|it| it != "identity") {
            let (status, error) = (StatusCode::UNSUPPORTED_MEDIA_TYPE, "the body is encoded");
            return Err(ApiError::new(
                status,
                error,
                "send it without Content-Encoding",
            ));
        }
        if headers.contains_key(header::CONTENT_RANGE) {
            let error = "a write cannot have a Content-Range";
            return Err(ApiError::bad_request(error, "send the whole content"));
        }
        check_length(self.body.size_hint().lower())
    }

    async fn next_buffer(&mut self) -> ApiResult<Option<Bytes>> {
        const HINT: &str = "nothing was stored; send the request again";
        self.is_body_requested = true;
        match timeout(STALL_TIMEOUT, self.body.frame()).await {
            Ok(None) => Ok(None),
            Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
            Ok(Some(Err(error))) => Err(ApiError::bad_request(
                format!("the upload broke off: {error}"),
                HINT,
            )),
            Err(_) => Err(ApiError::new(
                StatusCode::REQUEST_TIMEOUT,
                "the upload stalled",
                HINT,
            )),
        }
    }
}

impl ApiGateway {
    /// Reads the whole body of a request.
    pub(super) async fn receive(
        &self,
        request: &mut ApiRequest,
        volume: &VolumeName,
    ) -> ApiResult<ReceivedBody> {
        let mut start = Vec::new();
        while start.len() as u64 <= SMALL_FILE_BYTES_MAX {
            match request.next_buffer().await? {
                Some(buffer) => start.extend_from_slice(&buffer),
                None => return Ok(ReceivedBody::Buffered(start)),
            }
        }
        let _slot = take_slot(&self.uploads, UPLOADS_MAX, "uploads")?;
        let file = self.host.create_upload(volume).await?;
        let (send, buffers) = channel(QUEUED_BUFFERS);
        let writing = tokio::task::spawn_blocking(move || write_buffers(file, buffers));
        let (mut next, mut len) = (Some(Bytes::from(start)), 0);
        while let Some(buffer) = next {
            len += buffer.len() as u64;
            check_length(len)?;
            // The writer stops only after an error, which is returned below.
            if send.send(buffer).await.is_err() {
                break;
            }
            next = request.next_buffer().await?;
        }
        drop(send);
        let path = writing.await.map_err(ApiError::failed)??;
        Ok(ReceivedBody::Spooled(path, len))
    }
}

/// Writes the buffers until the channel closes. Dropping the result deletes the file.
fn write_buffers(mut file: NamedTempFile, mut buffers: Receiver<Bytes>) -> io::Result<TempPath> {
    let (mut written, mut flushed) = (0, 0);
    while let Some(buffer) = buffers.blocking_recv() {
        // The temporary file's own errors would name its path in the state directory.
        file.as_file_mut().write_all(&buffer)?;
        written += buffer.len() as u64;
        if written - flushed >= WRITEBACK_BYTES {
            crate::base::sys::start_writeback(file.as_file(), flushed..written);
            flushed = written;
        }
    }
    Ok(file.into_temp_path())
}
