//! Streams content from a blocking reader to a client, and discards the bodies of refused requests.
//!
//! Invariant: a download holds a few buffers, and no thread while the client is slow.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::{Instant, timeout};

use super::reply::{ResponseBody, stream};

/// A client idle for this long counts as disconnected.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of buffers queued between disk and network.
pub const QUEUED_BUFFERS: usize = 4;
/// Limits for draining a rejected upload so the client can read the error.
const LINGER: Duration = Duration::from_secs(120);
const LINGER_BYTES: u64 = 64 << 20;

/// A blocking reader for the content of a file or object.
pub trait ContentReader: Send {
    /// Returns the size in bytes.
    fn len(&self) -> u64;

    /// Returns whether the content is empty.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Reads 1 to `max_len` bytes at offset `at`. The offset must be below the length.
    ///
    /// # Errors
    /// Fails on I/O errors. Earlier reads remain valid.
    fn read(&mut self, at: u64, max_len: usize) -> io::Result<Bytes>;
}

/// Returns a body with the bytes in `range`. `slot` is released when the reading ends.
pub fn stream_range(
    source: Box<dyn ContentReader>,
    range: Range<u64>,
    buffer_bytes: usize,
    slot: OwnedSemaphorePermit,
) -> ResponseBody {
    let (send, buffers) = channel(QUEUED_BUFFERS);
    tokio::spawn(async move {
        if let Err(error) = send_range(source, range, buffer_bytes, &send).await {
            tracing::debug!(%error, "download aborted");
            let _ = timeout(STALL_TIMEOUT, send.send(Err(error))).await;
        }
        drop(slot);
    });
    stream(futures::stream::unfold(buffers, |mut buffers| async move {
        buffers.recv().await.map(|buffer| (buffer, buffers))
    }))
}

/// Sends the bytes `from..to`, stopping early if the client disconnects.
async fn send_range(
    mut source: Box<dyn ContentReader>,
    Range {
        start: mut from,
        end: to,
    }: Range<u64>,
    buffer_bytes: usize,
    send: &Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    while from < to {
        let max_len = usize::try_from(to - from)
            .unwrap_or(buffer_bytes)
            .min(buffer_bytes);
        let read = tokio::task::spawn_blocking(move || {
            let buffer = source.read(from, max_len);
            (source, buffer)
        });
        let (back, buffer) = read.await.map_err(io::Error::other)?;
        source = back;
        let buffer = buffer?;
        if buffer.is_empty() || buffer.len() > max_len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        from += buffer.len() as u64;
        match timeout(STALL_TIMEOUT, send.send(Ok(buffer))).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Ok(()),
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
    Ok(())
}

/// Drains a rejected upload for a limited time. A client still sending would miss the error if the
/// connection closed.
pub async fn drain_body(mut body: Incoming) {
    let end = Instant::now() + LINGER;
    let mut left = LINGER_BYTES;
    while let Ok(Some(Ok(frame))) = tokio::time::timeout_at(end, body.frame()).await {
        let n = frame.data_ref().map_or(0, |d| d.len() as u64);
        let Some(rest) = left.checked_sub(n) else {
            return;
        };
        left = rest;
    }
}
