//! Streams content from a blocking reader to a client, and reads or discards the bodies of requests.
//!
//! Invariant: a download holds a few buffers, and no thread while the client is slow. While the
//! content is slow, the client gets a byte every few seconds, because many clients give up after 30 s.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use cellfs_base::content::ContentReader;
use cellfs_base::tasks;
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
/// A buffer waits this long for the next one, before all but its last bytes are sent.
const PROMPT_READ_TIME: Duration = Duration::from_millis(20);
/// Those last bytes are sent one by one while the next read lasts.
const RESERVE_BYTES: usize = 256;
const RESERVE_INTERVAL: Duration = Duration::from_secs(5);
/// Limits for draining a rejected upload so the client can read the error.
const LINGER: Duration = Duration::from_secs(120);
const LINGER_BYTES: u64 = 64 << 20;

/// Returns a body with the bytes in `range`. `slot` is released when the reading ends.
pub fn stream_range(
    source: Box<dyn ContentReader>,
    range: Range<u64>,
    buffer_bytes: usize,
    slot: OwnedSemaphorePermit,
) -> ResponseBody {
    let (send, mut buffers) = channel(QUEUED_BUFFERS);
    tasks::spawn(async move {
        if let Err(error) = send_range(source, range, buffer_bytes, &send).await {
            tracing::debug!(%error, "download aborted");
            let _ = timeout(STALL_TIMEOUT, send.send(Err(error))).await;
        }
        drop(slot);
    });
    stream(futures::stream::poll_fn(move |cx| buffers.poll_recv(cx)))
}

/// Sends the bytes in `range`, stopping early if the client disconnects.
async fn send_range(
    mut source: Box<dyn ContentReader>,
    range: Range<u64>,
    buffer_bytes: usize,
    send: &Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    // Returns whether the client is still there.
    let deliver = async |bytes: Bytes| {
        let sent = timeout(STALL_TIMEOUT, async {
            bytes.is_empty() || send.send(Ok(bytes)).await.is_ok()
        });
        sent.await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))
    };
    // The previous buffer is held back, so that there are bytes to send during a slow read.
    let mut from = range.start;
    let mut unsent = Bytes::new();
    while from < range.end {
        let left = usize::try_from(range.end - from).unwrap_or(usize::MAX);
        let max_len = left.min(buffer_bytes);
        let mut read = tasks::spawn_blocking(move || {
            let buffer = source.read(from, max_len);
            (source, buffer)
        });
        let mut patience = PROMPT_READ_TIME;
        let (back, buffer) = loop {
            if let Ok(done) = timeout(patience, &mut read).await {
                break done.map_err(io::Error::other)?;
            }
            let len = unsent.len().saturating_sub(RESERVE_BYTES).max(1);
            if !deliver(unsent.split_to(len.min(unsent.len()))).await? {
                return Ok(());
            }
            patience = RESERVE_INTERVAL;
        };
        if !deliver(unsent).await? {
            return Ok(());
        }
        source = back;
        unsent = buffer?;
        if unsent.is_empty() || unsent.len() > max_len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        from += unsent.len() as u64;
    }
    deliver(unsent).await.map(drop)
}

/// Returns the next buffer of a request's body, or `None` at the end.
///
/// # Errors
/// Fails if the connection breaks, and with `TimedOut` if the client stalls.
pub async fn next_buffer(body: &mut Incoming) -> io::Result<Option<Bytes>> {
    let frame = timeout(STALL_TIMEOUT, body.frame()).await?;
    let frame = frame.transpose().map_err(io::Error::other)?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Drains a rejected upload for a limited time. A client still sending would miss the error if the
/// connection closed.
pub async fn drain_body(mut body: Incoming) {
    let end = Instant::now() + LINGER;
    let mut drained = 0;
    while drained <= LINGER_BYTES
        && let Ok(Some(Ok(frame))) = tokio::time::timeout_at(end, body.frame()).await
    {
        drained += frame.data_ref().map_or(0, |data| data.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Each read waits for its bytes.
    struct SlowSource(mpsc::Receiver<Bytes>);

    impl ContentReader for SlowSource {
        fn len(&self) -> u64 {
            2000
        }

        fn read(&mut self, _: u64, _: usize) -> io::Result<Bytes> {
            self.0.recv().map_err(io::Error::other)
        }
    }

    #[tokio::test]
    async fn client_gets_bytes_while_a_read_waits() {
        let content: Bytes = (0..=250).cycle().take(2000).collect();
        let (arrive, arrivals) = mpsc::channel();
        let (send, mut buffers) = channel(1);
        let source = Box::new(SlowSource(arrivals));
        tokio::spawn(async move { send_range(source, 0..2000, 1000, &send).await });
        arrive.send(content.slice(..1000)).unwrap();
        let mut received = Vec::new();
        for len in [1000 - RESERVE_BYTES, 1] {
            let buffer = buffers.recv().await.unwrap().unwrap();
            assert_eq!(buffer.len(), len);
            received.extend(buffer);
        }
        arrive.send(content.slice(1000..)).unwrap();
        while let Some(buffer) = buffers.recv().await {
            received.extend(buffer.unwrap());
        }
        assert_eq!(received, content);
    }
}
