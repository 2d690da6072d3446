//! The streams of a request or message, on a QUIC connection or a bulk connection.
//!
//! Every read and write notes its activity for [`super::silence`], and waits for its turn under the
//! node's rate limits.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::bulk_connections::BulkExchange;
use super::silence::StreamActivity;
use super::throttle::{Direction, LinkThrottle, StreamThrottle};
use super::transport::CloseReason;
use super::usage::{LinkUsage, LinkUse};

/// Waits until a stream may move bytes, and returns how many.
fn poll_turn(throttle: &mut Option<StreamThrottle>, context: &mut Context<'_>) -> Poll<usize> {
    throttle
        .as_mut()
        .map_or(Poll::Ready(usize::MAX), |throttle| {
            throttle.poll_turn(context)
        })
}

/// Returns the two halves of a request on a bulk connection.
pub(crate) fn of_bulk_exchange(exchange: Arc<BulkExchange>) -> (SendStream, RecvStream) {
    let send = SendStream::new(SendStreamKind::Bulk(exchange.clone()), Duration::ZERO);
    let recv = RecvStream::new(RecvStreamKind::Bulk(exchange), Duration::ZERO);
    (send, recv)
}

/// Makes the streams of a request count as a use of their link, for as long as one of them exists.
pub(crate) fn count_use(send: &mut SendStream, recv: &mut RecvStream, usage: &Arc<LinkUsage>) {
    send.link_use = Some(usage.begin());
    recv.link_use = Some(usage.begin());
}

/// The writing half of a QUIC stream or bulk exchange. Dropping an unfinished stream aborts the
/// stream, so the reader never mistakes truncated data for complete data.
#[derive(Debug)]
pub struct SendStream {
    inner: SendStreamKind,
    finished: bool,
    round_trip: Duration,
    throttle: Option<StreamThrottle>,
    link_use: Option<LinkUse>,
}

#[derive(Debug)]
pub(crate) enum SendStreamKind {
    Quic(iroh::endpoint::SendStream),
    Bulk(Arc<BulkExchange>),
}

impl SendStream {
    pub(crate) fn new(inner: SendStreamKind, round_trip: Duration) -> Self {
        Self {
            inner,
            finished: false,
            round_trip,
            throttle: None,
            link_use: None,
        }
    }

    pub(crate) fn throttled(mut self, link: &LinkThrottle) -> Self {
        self.throttle = Some(link.for_stream(Direction::Upload));
        self
    }

    /// Sets the send priority within the connection. Higher values go first, and the default is 0.
    /// Has no effect on a bulk connection.
    pub fn set_priority(&self, priority: i32) {
        if let SendStreamKind::Quic(inner) = &self.inner {
            let _a_closed_stream_sends_nothing = inner.set_priority(priority);
        }
    }

    /// Ends the stream: the reader sees its end after the last byte.
    pub fn finish(&mut self) {
        self.finished = true;
        match &mut self.inner {
            SendStreamKind::Quic(inner) => _ = inner.finish(),
            SendStreamKind::Bulk(exchange) => exchange.finish(),
        }
    }

    /// Ends the stream, and waits until it has arrived. If the reader cancels first, the buffered rest
    /// is dropped: QUIC would send all of a finished stream.
    pub async fn finish_unless_cancelled(mut self) {
        self.finish();
        if let SendStreamKind::Quic(inner) = &mut self.inner
            && let Ok(Some(code)) = inner.stopped().await
        {
            let _already_gone = inner.reset(code);
        }
    }
}

impl AsyncWrite for SendStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let buf = &buf[..buf.len().min(ready!(poll_turn(&mut self.throttle, cx)))];
        let polled = match &mut self.inner {
            SendStreamKind::Quic(inner) => AsyncWrite::poll_write(Pin::new(inner), cx, buf),
            SendStreamKind::Bulk(exchange) => exchange.with(|stream| stream.poll_write(cx, buf)),
        };
        if let (Some(throttle), Poll::Ready(Ok(len))) = (&mut self.throttle, &polled) {
            throttle.count(*len);
        }

        let activity = StreamActivity {
            round_trip: self.round_trip,
            written_bytes: match polled {
                Poll::Ready(Ok(len)) => len as u64,
                Poll::Ready(Err(_)) | Poll::Pending => 0,
            },
            ..StreamActivity::default()
        };
        activity.note();
        polled
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.inner {
            SendStreamKind::Quic(inner) => AsyncWrite::poll_flush(Pin::new(inner), cx),
            SendStreamKind::Bulk(exchange) => exchange.with(|stream| stream.poll_flush(cx)),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finished = true;
        match &mut self.inner {
            SendStreamKind::Quic(inner) => AsyncWrite::poll_shutdown(Pin::new(inner), cx),
            SendStreamKind::Bulk(exchange) => {
                exchange.finish();
                Poll::Ready(Ok(()))
            }
        }
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        match &mut self.inner {
            SendStreamKind::Quic(inner) => _ = inner.reset(CloseReason::Done.code()),
            SendStreamKind::Bulk(exchange) => exchange.hang_up(),
        }
    }
}

/// The reading half of a stream. Dropping the half early tells the writer to stop.
#[derive(Debug)]
pub struct RecvStream {
    inner: RecvStreamKind,
    round_trip: Duration,
    throttle: Option<StreamThrottle>,
    link_use: Option<LinkUse>,
}

#[derive(Debug)]
pub(crate) enum RecvStreamKind {
    Quic(iroh::endpoint::RecvStream),
    Bulk(Arc<BulkExchange>),
}

impl RecvStream {
    pub(crate) fn new(inner: RecvStreamKind, round_trip: Duration) -> Self {
        Self {
            inner,
            round_trip,
            throttle: None,
            link_use: None,
        }
    }

    pub(crate) fn throttled(mut self, link: &LinkThrottle) -> Self {
        self.throttle = Some(link.for_stream(Direction::Download));
        self
    }

    /// Returns whether the stream uses a bulk connection, which can fail independently of the link.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        matches!(self.inner, RecvStreamKind::Bulk(_))
    }
}

impl AsyncRead for RecvStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let piece = ready!(poll_turn(&mut self.throttle, cx));
        let mut read = |buf: &mut ReadBuf<'_>| match &mut self.inner {
            RecvStreamKind::Quic(inner) => AsyncRead::poll_read(Pin::new(inner), cx, buf),
            RecvStreamKind::Bulk(exchange) => exchange.with(|stream| stream.poll_read(cx, buf)),
        };
        let polled = if piece < buf.remaining() {
            let mut part = ReadBuf::new(buf.initialize_unfilled_to(piece));
            let polled = read(&mut part);
            let len = part.filled().len();
            buf.advance(len);
            polled
        } else {
            read(buf)
        };
        if let Some(throttle) = self.throttle.as_mut().filter(|_| polled.is_ready()) {
            throttle.count(buf.filled().len() - before);
        }

        let activity = StreamActivity {
            round_trip: self.round_trip,
            has_received: buf.filled().len() > before,
            awaits_answer: polled.is_pending(),
            written_bytes: 0,
        };
        activity.note();
        polled
    }
}
