//! Widens the window of a fetch on a long, fast link, by continuing the response in further streams.
//!
//! A QUIC stream has at most 2 MiB in flight. Once the congestion window comes near that, the sender ends
//! the stream and sends each further MiB as a *segment*: a request of its own, which the receiver answers
//! when it has read the segment. The unanswered segments follow the congestion window.
//!
//! Invariant: a stream of a response ends without an error only if the response is complete, or the next
//! segment has been opened. Threads: the runtime.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::timeouts;
use cellfs_network::peers::{PeerNetwork, RecvStream, SendStream, limit_silence};
use cellfs_network::request::{PeerRequest, RequestKind, RequestStreams};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::sync::mpsc;

const SEGMENT_BYTES: u64 = 1 << 20;
/// A smaller congestion window does not fill the window of one stream.
const WIDE_WINDOW_BYTES_MIN: u64 = 3 << 19;
/// Leaves room for other streams in the connection's send window.
const UNREAD_SEGMENTS_MAX: usize = 12;

/// Names a response among those that a node has asked for in this run.
pub(crate) type ResponseToken = u64;

/// Begins a segment.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SegmentHeader {
    pub(crate) token: ResponseToken,
    /// The first segment follows the response's own stream, and has the index 0.
    index: u32,
}

impl PeerRequest for SegmentHeader {
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::Segment;
    const BYTES_MAX: usize = 10 + 5;
    const TIMEOUT: Duration = timeouts::TRANSFER;
}

/// Returns how many segments may be unread, or 0 if one stream is enough.
fn count_segments(congestion_window: u64) -> usize {
    if congestion_window < WIDE_WINDOW_BYTES_MIN {
        return 0;
    }
    // Twice the window leaves room for it to grow.
    let count = usize::try_from(congestion_window / (SEGMENT_BYTES / 2) + 1);
    count.map_or(UNREAD_SEGMENTS_MAX, |count| count.min(UNREAD_SEGMENTS_MAX))
}

/// The sender's state of a response that may continue in segments.
#[derive(Debug)]
pub(crate) struct SegmentSender {
    peer: NodeId,
    next: SegmentHeader,
    /// The bytes in the current stream.
    written: u64,
    /// Each ends when the receiver has read its segment.
    unread: VecDeque<RecvStream>,
}

impl SegmentSender {
    pub(crate) fn new(peer: NodeId, token: ResponseToken) -> Self {
        Self {
            peer,
            next: SegmentHeader { token, index: 0 },
            written: 0,
            unread: VecDeque::new(),
        }
    }

    /// Returns the most bytes for the next write.
    pub(crate) fn room(&self) -> usize {
        // A full stream that goes on takes small writes, so that the window is checked often.
        let room = SEGMENT_BYTES.saturating_sub(self.written).max(64 << 10);
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    pub(crate) fn count_written(&mut self, bytes: usize) {
        self.written += bytes as u64;
    }

    /// Replaces `current` with a new segment, if it is full and the link is wide. A segment gets a
    /// priority below `priority` and below the earlier segments.
    pub(crate) async fn advance(
        &mut self,
        peers: &PeerNetwork,
        current: &mut SendStream,
        priority: i32,
    ) -> io::Result<()> {
        if self.written < SEGMENT_BYTES {
            return Ok(());
        }
        let allowed = peers.congestion_window(self.peer).map_or(0, count_segments);
        if allowed == 0 {
            return Ok(());
        }
        while self.unread.len() >= allowed
            && let Some(mut oldest) = self.unread.pop_front()
        {
            let _end = limit_silence(timeouts::TRANSFER, oldest.read(&mut [0])).await??;
        }

        let segment = peers.open(self.peer, &self.next).await?;
        self.next.index += 1;
        segment
            .to
            .set_priority(priority.saturating_sub_unsigned(self.next.index));
        self.unread.push_back(segment.from);
        std::mem::replace(current, segment.to).finish();
        self.written = 0;
        Ok(())
    }
}

/// A segment's bytes, and what to call when they have been read.
type ArrivedSegment<R> = (R, Box<dyn FnOnce() + Send>);

/// Takes the segments of one response.
#[derive(Debug)]
pub(crate) struct SegmentInbox<R = RecvStream> {
    pub(crate) token: ResponseToken,
    to_reader: mpsc::Sender<(u32, ArrivedSegment<R>)>,
}

impl<R> SegmentInbox<R> {
    /// Returns an inbox, and what makes a reader of the response's own stream. The inbox has to exist
    /// before the request leaves. Once it is dropped, no further segment is awaited.
    pub(crate) fn open() -> (Self, impl FnOnce(R) -> SegmentReader<R>) {
        static NEXT_TOKEN: AtomicU64 = AtomicU64::new(0);
        let (to_reader, arrivals) = mpsc::channel(UNREAD_SEGMENTS_MAX);
        let read_from = |first| SegmentReader {
            current: first,
            acknowledge: None,
            next_index: 0,
            early: BTreeMap::new(),
            arrivals,
        };
        let token = NEXT_TOKEN.fetch_add(1, Ordering::Relaxed);
        (Self { token, to_reader }, read_from)
    }

    /// Passes a segment to the reader. A reader that is gone drops the segment, which ends the sender.
    pub(crate) fn deliver(&self, header: SegmentHeader, segment: ArrivedSegment<R>) {
        let _dropped_if_unwanted = self.to_reader.try_send((header.index, segment));
    }
}

/// Reads a response's own stream, and then its segments in order.
pub(crate) struct SegmentReader<R = RecvStream> {
    current: R,
    acknowledge: Option<Box<dyn FnOnce() + Send>>,
    next_index: u32,
    early: BTreeMap<u32, ArrivedSegment<R>>,
    arrivals: mpsc::Receiver<(u32, ArrivedSegment<R>)>,
}

impl<R: AsyncRead + Unpin> AsyncRead for SegmentReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let room = buffer.remaining();
        loop {
            ready!(Pin::new(&mut this.current).poll_read(context, buffer))?;
            if room == 0 || buffer.remaining() < room {
                return Poll::Ready(Ok(()));
            }
            if let Some(acknowledge) = this.acknowledge.take() {
                acknowledge();
            }
            let (next, acknowledge) = loop {
                if let Some(next) = this.early.remove(&this.next_index) {
                    break next;
                }
                let Some((index, segment)) = ready!(this.arrivals.poll_recv(context)) else {
                    return Poll::Ready(Ok(()));
                };
                let ahead = index.checked_sub(this.next_index);
                if ahead.is_none_or(|ahead| ahead as usize >= UNREAD_SEGMENTS_MAX) {
                    return Poll::Ready(Err(io::Error::other("a segment is out of order")));
                }
                this.early.insert(index, segment);
            };
            this.current = next;
            this.acknowledge = Some(acknowledge);
            this.next_index += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn released_request_keeps_its_bytes() {
        let header = SegmentHeader {
            token: 9,
            index: 300,
        };
        cellfs_network::request::assert_request_bytes(&header, &[b"\x22\x09\xac\x02"]);
    }

    #[test]
    fn unread_segments_follow_the_congestion_window() {
        let counts = [500_000, 1_600_000, 4 << 20, u64::MAX].map(count_segments);
        assert_eq!(counts, [0, 4, 9, UNREAD_SEGMENTS_MAX]);
    }

    #[tokio::test]
    async fn segments_are_read_in_order_and_acknowledged_at_their_end() {
        let (inbox, read_from) = SegmentInbox::open();
        let mut reader = read_from(&b"a"[..]);
        let acknowledged = Arc::new(AtomicU64::new(0));
        let deliver = |index, bytes: &'static [u8]| {
            let token = inbox.token;
            let count = acknowledged.clone();
            let acknowledge = move || {
                count.fetch_add(1, Ordering::Relaxed);
            };
            inbox.deliver(
                SegmentHeader { token, index },
                (bytes, Box::new(acknowledge)),
            );
        };
        deliver(2, b"de");
        deliver(0, b"bc");
        let mut bytes = [0; 5];
        reader.read_exact(&mut bytes[..3]).await.unwrap();
        assert_eq!(acknowledged.load(Ordering::Relaxed), 0);
        assert!(futures::poll!(Box::pin(reader.read_u8())).is_pending());
        deliver(1, b"");
        reader.read_exact(&mut bytes[3..]).await.unwrap();
        assert_eq!(
            (&bytes, acknowledged.load(Ordering::Relaxed)),
            (b"abcde", 2)
        );
        deliver(1000, b"f");
        assert!(
            reader
                .read_u8()
                .await
                .unwrap_err()
                .to_string()
                .contains("order")
        );
    }

    #[tokio::test]
    async fn response_without_an_inbox_ends_with_its_stream() {
        let (inbox, read_from) = SegmentInbox::open();
        let mut reader = read_from(&b"whole"[..]);
        drop(inbox);
        let mut text = String::new();
        reader.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "whole");
    }
}
