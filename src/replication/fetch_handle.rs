//! Progress, liveness and cancellation of running fetches.
//!
//! Invariants: a cancelled fetch reads nothing more from the peer, and its result is ignored. Time
//! spent processing received data never counts as silence of the peer.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;
use cellfs_base::timeouts;
use cellfs_control::readiness::SyncProgress;
use cellfs_network::peers::{RecvStream, SendStream};
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_network::replicator::stream::StreamHeader;
use cellfs_storage::git::incoming::{ByteProgress, ObjectProgress, PackProgress};
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::segments::{SegmentHeader, SegmentInbox};

/// A running fetch, shared by the fetch task, the replicator task and status requests.
#[derive(Debug)]
pub struct FetchHandle {
    /// The peer serving the fetch.
    pub(crate) from: NodeId,
    /// Progress of the incoming pack.
    pub(crate) pack: PackProgress,
    bytes: AtomicU64,
    started: Instant,
    /// When the peer has named the heads in its answer to the latest request.
    heads_confirmed_at: Mutex<Option<Instant>>,
    other_slices: Mutex<OtherSlices>,
    /// The pack has arrived and is being verified and stored.
    received: AtomicBool,
    cancel_token: CancellationToken,
    /// Head announcements contradicted by the fetched commits.
    false_announcements: Mutex<Vec<HeadAnnouncement>>,
    /// Takes the segments of the latest request's response.
    segments: Mutex<Option<SegmentInbox>>,
}

/// The parts of a long history before and after the incoming pack.
#[derive(Clone, Copy, Debug, Default)]
struct OtherSlices {
    earlier_objects: u64,
    /// An estimate, like the bytes.
    later_objects: u64,
    later_bytes: u64,
}

/// An estimate of the rest of a fetch.
pub(crate) struct FetchEstimate {
    pub(crate) bytes_left: u64,
    pub(crate) bytes_per_second: u64,
}

impl FetchHandle {
    pub(crate) fn new(from: NodeId) -> Self {
        Self {
            from,
            pack: PackProgress::default(),
            bytes: AtomicU64::new(0),
            started: Instant::now(),
            heads_confirmed_at: Mutex::default(),
            other_slices: Mutex::default(),
            received: AtomicBool::new(false),
            cancel_token: CancellationToken::new(),
            false_announcements: Mutex::default(),
            segments: Mutex::default(),
        }
    }

    /// Sets where the segments of the next response go, if it may have any.
    pub(crate) fn expect_segments(&self, inbox: Option<SegmentInbox>) {
        *lock(&self.segments) = inbox;
    }

    /// Passes a member's segment to the fetch that awaits it, if there is one.
    pub(crate) fn deliver_segment<'a>(
        fetches: impl Iterator<Item = &'a Arc<Self>>,
        peer: NodeId,
        header: SegmentHeader,
        segment: RecvStream,
        mut reply: SendStream,
    ) {
        for fetch in fetches.filter(|fetch| fetch.from == peer) {
            if let Some(inbox) = lock(&fetch.segments)
                .as_ref()
                .filter(|inbox| inbox.token == header.token)
            {
                return inbox.deliver(header, (segment, Box::new(move || reply.finish())));
            }
        }
    }

    /// Records head announcements contradicted by the fetched commits.
    pub(crate) fn record_false_announcements(&self, lies: Vec<HeadAnnouncement>) {
        let mut all = lock(&self.false_announcements);
        all.extend(lies);
    }

    /// Takes the false announcements recorded so far.
    pub(crate) fn take_false_announcements(&self) -> Vec<HeadAnnouncement> {
        std::mem::take(&mut *lock(&self.false_announcements))
    }

    /// Cancels the fetch. The next read fails.
    pub(crate) fn cancel(&self) {
        self.cancel_token.cancel();
    }

    /// Cancels a fetch that the replicator does not watch, once its peer is silent.
    pub(crate) async fn cancel_if_silent(self: Arc<Self>) {
        let mut bytes = 0;
        loop {
            tokio::time::sleep(timeouts::INQUIRY).await;
            if !self.is_alive_since(&mut bytes) {
                return self.cancel();
            }
        }
    }

    /// Waits until the fetch is cancelled.
    pub(crate) async fn cancelled(&self) {
        self.cancel_token.cancelled().await;
    }

    /// Records that a stream begins after `earlier_objects`, and that further slices follow it.
    pub(crate) fn begin_stream(
        &self,
        header: &StreamHeader,
        earlier_objects: u64,
        slices_left: u32,
    ) {
        let later_objects = Thresholds::current().slice_objects * u64::from(slices_left);
        let objects_left = header.count.saturating_sub(header.start.records);
        let object_bytes = header.bytes_left / u64::from(objects_left.max(1));
        *lock(&self.other_slices) = OtherSlices {
            earlier_objects,
            later_objects,
            later_bytes: later_objects.saturating_mul(object_bytes),
        };
    }

    /// Counts the incoming pack among the earlier slices, before the next one is requested.
    pub(crate) fn finish_slice(&self) {
        let mut slices = *lock(&self.other_slices);
        slices.earlier_objects += self.pack.objects().total;
        self.reset();
        *lock(&self.other_slices) = slices;
    }

    /// Resets the progress before the request is repeated.
    pub(crate) fn reset(&self) {
        *lock(&self.heads_confirmed_at) = None;
        *lock(&self.other_slices) = OtherSlices::default();
        self.received.store(false, Ordering::Relaxed);
        self.pack.reset();
    }

    /// Records that the peer has named the heads. The pack follows.
    pub(crate) fn mark_heads_confirmed(&self) {
        *lock(&self.heads_confirmed_at) = Some(Instant::now());
    }

    /// Records that no more data is expected from the peer.
    pub(crate) fn mark_received(&self) {
        self.received.store(true, Ordering::Relaxed);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns whether the fetch was active since the byte count was `bytes`, and updates `bytes`.
    pub(crate) fn is_alive_since(&self, bytes: &mut u64) -> bool {
        let before = std::mem::replace(bytes, self.bytes());
        let ObjectProgress { done, total } = self.pack.objects();
        let all_came = total > 0 && done == total;
        let counting_since = lock(&self.heads_confirmed_at).filter(|_| total == 0);
        *bytes != before
            || self.received.load(Ordering::Relaxed)
            || all_came
            || counting_since.is_some_and(|since| since.elapsed() < timeouts::ENUMERATION)
    }

    /// Estimates the bytes that have yet to arrive, and how many do in a second.
    pub(crate) fn estimate_rest(&self) -> FetchEstimate {
        let ByteProgress { arrived, left } = self.pack.bytes();
        let ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        FetchEstimate {
            bytes_left: left.saturating_add(lock(&self.other_slices).later_bytes),
            bytes_per_second: arrived.saturating_mul(1000) / ms.max(1),
        }
    }

    /// Returns whether records have been arriving for longer than a fetch that fails at once takes.
    pub(crate) fn has_long_stream(&self) -> bool {
        self.pack.has_advanced() && self.started.elapsed() > timeouts::TRANSFER
    }

    /// Returns the progress for `cellfs status`.
    pub fn progress(&self) -> SyncProgress {
        let objects = self.pack.objects();
        let slices = *lock(&self.other_slices);
        SyncProgress {
            objects_done: slices.earlier_objects + objects.done,
            objects_total: slices.earlier_objects + objects.total + slices.later_objects,
            bytes_done: self.bytes(),
            from: self.from.to_string(),
        }
    }
}

/// Reads a peer's response, counting bytes. Reads fail once the fetch is cancelled.
pub(crate) struct FetchReader<R> {
    inner: R,
    fetch: Arc<FetchHandle>,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl<R> FetchReader<R> {
    pub(crate) fn new(inner: R, fetch: Arc<FetchHandle>) -> Self {
        let ended = Box::pin(fetch.cancel_token.clone().cancelled_owned());
        Self {
            inner,
            fetch,
            ended,
        }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for FetchReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.ended.as_mut().poll(cx).is_ready() {
            let why = "given up: the peer is gone or silent";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, why)));
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        let came = u64::try_from(buf.filled().len() - before).unwrap_or(0);
        self.fetch.bytes.fetch_add(came, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn cancelled_fetch_stops_waiting_for_the_peer() {
        let (mut peer, here) = tokio::io::duplex(64);
        let fetch = Arc::new(FetchHandle::new(NodeId([1; 32])));
        let mut answer = FetchReader::new(here, fetch.clone());
        peer.write_all(b"12345").await.unwrap();
        let mut seen = 0;
        assert!(!fetch.is_alive_since(&mut seen));
        answer.read_exact(&mut [0; 5]).await.unwrap();
        assert!(fetch.is_alive_since(&mut seen) && !fetch.is_alive_since(&mut seen));
        assert_eq!(fetch.progress().bytes_done, 5);
        let waits = tokio::spawn(async move { answer.read_exact(&mut [0; 1]).await });
        tokio::task::yield_now().await;
        fetch.cancel();
        let why = waits.await.unwrap().expect_err("nothing was sent");
        assert_eq!(why.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn only_waiting_for_bytes_is_silence() {
        let fetch = FetchHandle::new(NodeId([1; 32]));
        let mut seen = 0;
        assert!(!fetch.is_alive_since(&mut seen), "asked");
        fetch.mark_heads_confirmed();
        assert!(fetch.is_alive_since(&mut seen), "the peer counts");
        fetch.pack.set_total(2);
        assert!(!fetch.is_alive_since(&mut seen), "the pack has begun");
        fetch.pack.count_object();
        assert!(!fetch.is_alive_since(&mut seen));
        fetch.pack.count_object();
        assert!(fetch.is_alive_since(&mut seen), "the pack is being synced");
    }
}
