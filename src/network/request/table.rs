//! The serving side of requests: a table from kinds to handlers.
//!
//! The table reads and checks a request, waits for its turn, runs the handler and writes the answer. The
//! error of a handler reaches the caller as a [`RequestRefusal`]. Any other failure resets the stream.
//!
//! Invariant: no timeout cuts a handler short. Only a handler with heartbeats is dropped, when its caller
//! has gone. Threads: the runtime, with one task for each request.

use std::collections::HashMap;
use std::fmt::{self, Display};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::operation_span;
use cellfs_base::tasks::OPERATION_TARGET;
use cellfs_base::timeouts;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::Instrument;

use super::kind::{RequestKind, prefix_len};
use super::{PeerRequest, RequestRefusal, RequestStreams};
use crate::frame;
use crate::peers::{PeerRequestHandler, RecvStream, SendStream, limit_silence};

/// The bytes with which an answer begins.
pub(super) const STILL_WORKING: u8 = 0;
pub(super) const ANSWER_FOLLOWS: u8 = 1;
pub(super) const REFUSAL_FOLLOWS: u8 = 2;
/// The reason of a refusal is cut to half of this.
pub(super) const REFUSAL_BYTES_MAX: usize = 2 << 10;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// The future of a handler. It is boxed, so that all kinds share the code around the handler.
type RequestWork<T> = BoxFuture<'static, Result<T, RequestRefusal>>;

/// Decodes the body of a request, and returns the work that serves the request.
type RequestStart =
    Box<dyn Fn(NodeId, &[u8], RequestStreams) -> io::Result<RequestWork<()>> + Send + Sync>;

struct KindHandler {
    kind: RequestKind,
    bytes_max: usize,
    start: RequestStart,
}

impl KindHandler {
    /// Serves a request of the given length, after its kind has been read.
    async fn serve(&self, peer: NodeId, len: usize, mut streams: RequestStreams) -> io::Result<()> {
        let body = frame::read_bytes(&mut streams.from, len, self.bytes_max);
        let body = limit_silence(timeouts::TRANSFER, body).await??;
        (self.start)(peer, &body, streams)?
            .await
            .map_err(io::Error::other)
    }
}

/// The handlers of a node. Each service adds its own before the network starts.
///
/// The table refers to a service weakly, because services hold the network, which holds the table.
#[derive(Default)]
pub struct RequestTable {
    by_prefix: HashMap<Vec<u8>, KindHandler>,
}

impl fmt::Debug for RequestTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.by_prefix.keys()).finish()
    }
}

impl RequestTable {
    /// Makes `answer` answer the requests of one type. An error of the handler refuses the request.
    ///
    /// # Panics
    /// Panics if the kind has a handler already.
    pub fn serve<S, R, E, F>(&mut self, service: &Arc<S>, answer: fn(Arc<S>, NodeId, R) -> F)
    where
        S: Send + Sync + 'static,
        R: PeerRequest<Answer: Serialize + Send>,
        E: Display + 'static,
        F: Future<Output = Result<R::Answer, E>> + Send + 'static,
    {
        self.insert(service, move |service, peer, request, streams, turns| {
            let work = answer(service, peer, request).map(|answer| match answer {
                Ok(answer) => Ok(frame::encode_body(&[ANSWER_FOLLOWS], &answer)),
                Err(error) => Err(to_refusal(error)),
            });
            answer_in_turn(turns, Box::pin(work), streams)
        });
    }

    /// Like [`Self::serve`], for a handler that goes on with the streams and limits their silence.
    ///
    /// # Panics
    /// Panics if the kind has a handler already.
    pub fn serve_streams<S, R, E, F>(
        &mut self,
        service: &Arc<S>,
        converse: fn(Arc<S>, NodeId, R, RequestStreams) -> F,
    ) where
        S: Send + Sync + 'static,
        R: PeerRequest<Answer = RequestStreams>,
        E: Display + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.insert(service, move |service, peer, request, streams, turns| {
            let work = converse(service, peer, request, streams).map(|end| end.map_err(to_refusal));
            Box::pin(turns.run(Box::pin(work)))
        });
    }

    fn insert<S: Send + Sync + 'static, R: PeerRequest>(
        &mut self,
        service: &Arc<S>,
        run: impl Fn(Arc<S>, NodeId, R, RequestStreams, RequestTurns) -> RequestWork<()>
        + Send
        + Sync
        + 'static,
    ) {
        let service = Arc::downgrade(service);
        let turns = RequestTurns {
            kind: R::KIND,
            free: Arc::new(Semaphore::new(R::SERVED_MAX)),
            caller_timeout: R::TIMEOUT,
        };
        let handler = KindHandler {
            kind: R::KIND,
            bytes_max: R::BYTES_MAX,
            start: Box::new(move |peer, body, streams| {
                let request = frame::decode_body(&[], body)?;
                let service = service.upgrade().ok_or(io::ErrorKind::NotConnected)?;
                Ok(run(service, peer, request, streams, turns.clone()))
            }),
        };
        let replaced = self.by_prefix.insert(R::KIND.prefix(), handler);
        assert!(replaced.is_none(), "{:?} has two handlers", R::KIND);
    }

    async fn dispatch(&self, peer: NodeId, mut streams: RequestStreams) -> io::Result<()> {
        let (prefix, len) =
            limit_silence(timeouts::REQUEST, read_kind(&mut streams.from)).await??;
        let served = match self.by_prefix.get(&prefix) {
            Some(handler) => {
                let span = operation_span!("request", kind = ?handler.kind, peer = %peer.short());
                let served = handler
                    .serve(peer, len, streams)
                    .instrument(span.clone())
                    .await;
                tracing::debug!(target: OPERATION_TARGET, parent: &span, ok = served.is_ok(), "ended");
                served
            }
            None => Err(io::Error::other("unknown")),
        };
        served.map_err(|error| io::Error::other(format!("kind {prefix:?}: {error}")))
    }
}

impl PeerRequestHandler for RequestTable {
    fn serve(&self, peer: NodeId, from: RecvStream, to: SendStream) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.dispatch(peer, RequestStreams { to, from }).await {
                tracing::debug!(peer = %peer.short(), %error, "cannot serve a request");
            }
        })
    }
}

/// Reads the beginning of a request. Returns its prefix and the length of its body.
async fn read_kind(from: &mut (impl AsyncRead + Unpin)) -> io::Result<(Vec<u8>, usize)> {
    let len = from.read_u32_le().await? as usize;
    let mut prefix = vec![from.read_u8().await?];
    prefix.resize(prefix_len(prefix[0]), 0);
    let len = len.checked_sub(prefix.len());
    let len = len.ok_or_else(|| frame::malformed("the request is shorter than its kind"))?;
    from.read_exact(&mut prefix[1..]).await?;
    Ok((prefix, len))
}

/// Limits how many requests of one kind are served at once.
#[derive(Clone)]
struct RequestTurns {
    kind: RequestKind,
    free: Arc<Semaphore>,
    caller_timeout: Duration,
}

impl RequestTurns {
    /// Runs a handler once fewer than [`PeerRequest::SERVED_MAX`] others run.
    async fn run<T>(self, work: RequestWork<T>) -> Result<T, RequestRefusal> {
        let turn = if self.kind.has_heartbeats() {
            self.free.acquire().await
        } else {
            // The refusal must reach the caller before it gives up.
            let turn = timeout(self.caller_timeout * 9 / 10, self.free.acquire()).await;
            turn.map_err(|_| RequestRefusal::Busy)?
        };
        let _turn = turn.map_err(to_refusal)?;
        work.await
    }
}

fn to_refusal(error: impl Display) -> RequestRefusal {
    let mut reason = error.to_string();
    reason.truncate(reason.floor_char_boundary(REFUSAL_BYTES_MAX / 2));
    RequestRefusal::Failed(reason)
}

fn answer_in_turn(
    turns: RequestTurns,
    work: RequestWork<Vec<u8>>,
    streams: RequestStreams,
) -> RequestWork<()> {
    Box::pin(async move {
        let RequestStreams { mut to, .. } = streams;
        let written = write_answer(turns.kind, turns.run(work), &mut to).await;
        written.map_err(to_refusal)?;
        to.finish();
        Ok(())
    })
}

/// Awaits an encoded answer and writes it or its refusal, with heartbeats meanwhile if the kind has them.
pub(super) async fn write_answer(
    kind: RequestKind,
    work: impl Future<Output = Result<Vec<u8>, RequestRefusal>>,
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut work = pin!(work);
    let answer = loop {
        if !kind.has_heartbeats() {
            break work.await;
        }
        if let Ok(answer) = timeout(HEARTBEAT_INTERVAL, &mut work).await {
            break answer;
        }
        // A caller that has gone fails this write, which ends the work.
        limit_silence(timeouts::TRANSFER, to.write_all(&[STILL_WORKING])).await??;
    };
    let bytes = answer.unwrap_or_else(|refusal| {
        tracing::debug!(?kind, %refusal, "refusing a request");
        frame::encode_body(&[REFUSAL_FOLLOWS], &refusal)
    });
    limit_silence(timeouts::TRANSFER, to.write_all(&bytes)).await?
}
