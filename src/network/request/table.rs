//! The serving side of requests: a table from kinds to handlers.
//!
//! The table reads and checks a request, waits for its turn, runs the handler and writes the answer. Any
//! failure resets the stream, which the caller sees as a refusal.
//!
//! Invariant: no timeout cuts a handler short. Only a handler with heartbeats is dropped, when its caller
//! has gone. Threads: the runtime, with one task for each request.

use std::collections::HashMap;
use std::fmt::{self, Display};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::kind::{AnswerFraming, RequestKind, prefix_len};
use super::{PeerRequest, RequestStreams};
use crate::base::id::NodeId;
use crate::base::timeouts;
use crate::network::frame;
use crate::network::peers::{PeerRequestHandler, RecvStream, SendStream, limit_silence};

/// The bytes and the pace of [`AnswerFraming::AfterHeartbeats`].
pub(super) const STILL_WORKING: u8 = 0;
pub(super) const ANSWER_FOLLOWS: u8 = 1;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// Serves a request of the given length, after its kind has been read.
type KindHandler =
    Box<dyn Fn(NodeId, usize, RequestStreams) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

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
            let work = run_in_turn::<R, _, _>(turns, answer(service, peer, request));
            async move {
                let RequestStreams { mut to, .. } = streams;
                write_answer(R::KIND, work, &mut to).await?;
                to.finish();
                Ok(())
            }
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
            run_in_turn::<R, _, _>(turns, converse(service, peer, request, streams))
        });
    }

    fn insert<S, R, F>(
        &mut self,
        service: &Arc<S>,
        run: impl Fn(Arc<S>, NodeId, R, RequestStreams, Arc<Semaphore>) -> F
        + Copy
        + Send
        + Sync
        + 'static,
    ) where
        S: Send + Sync + 'static,
        R: PeerRequest,
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let service = Arc::downgrade(service);
        let turns = Arc::new(Semaphore::new(R::SERVED_MAX));
        let handler: KindHandler = Box::new(move |peer, len, mut streams| {
            let (service, turns) = (service.clone(), turns.clone());
            let serve = async move {
                let body = frame::read_bytes(&mut streams.from, len, R::BYTES_MAX);
                let body = limit_silence(timeouts::TRANSFER, body).await??;
                let request = frame::decode_body(&[], &body)?;
                let service = service.upgrade().ok_or(io::ErrorKind::NotConnected)?;
                run(service, peer, request, streams, turns).await
            };
            serve.boxed()
        });
        let replaced = self.by_prefix.insert(R::KIND.prefix(), handler);
        assert!(replaced.is_none(), "{:?} has two handlers", R::KIND);
    }

    async fn dispatch(&self, peer: NodeId, mut streams: RequestStreams) -> io::Result<()> {
        let (prefix, len) =
            limit_silence(timeouts::REQUEST, read_kind(&mut streams.from)).await??;
        let served = match self.by_prefix.get(&prefix) {
            Some(handler) => handler(peer, len, streams).await,
            None => Err(io::Error::other("unknown; the peer may run a newer cellfs")),
        };
        served.map_err(|error| io::Error::other(format!("kind {prefix:?}: {error}")))
    }
}

#[async_trait]
impl PeerRequestHandler for RequestTable {
    async fn serve(&self, peer: NodeId, from: RecvStream, to: SendStream) {
        if let Err(error) = self.dispatch(peer, RequestStreams { to, from }).await {
            tracing::debug!(peer = %peer.short(), %error, "cannot serve a request");
        }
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

/// Runs a handler once fewer than [`PeerRequest::SERVED_MAX`] others run.
async fn run_in_turn<R: PeerRequest, T, E: Display>(
    turns: Arc<Semaphore>,
    work: impl Future<Output = Result<T, E>>,
) -> io::Result<T> {
    let turn = match R::KIND.framing() {
        AnswerFraming::AfterHeartbeats => turns.acquire().await,
        // By then the caller has given up, so a longer queue would only pile up useless work.
        _ => timeout(R::TIMEOUT, turns.acquire()).await?,
    };
    let _turn = turn.map_err(io::Error::other)?;
    work.await.map_err(|it| io::Error::other(it.to_string()))
}

/// Awaits an answer, and writes it in the framing of its kind.
pub(super) async fn write_answer<T: Serialize>(
    kind: RequestKind,
    work: impl Future<Output = io::Result<T>>,
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut work = pin!(work);
    let bytes = match kind.framing() {
        AnswerFraming::Bare => frame::encode_body(&[], &work.await?),
        AnswerFraming::WithLength => frame::encode(&[], &work.await?),
        AnswerFraming::AfterHeartbeats => loop {
            if let Ok(answer) = timeout(HEARTBEAT_INTERVAL, &mut work).await {
                break frame::encode_body(&[ANSWER_FOLLOWS], &answer?);
            }
            // A caller that has gone fails this write, which ends the work.
            limit_silence(timeouts::TRANSFER, to.write_all(&[STILL_WORKING])).await??;
        },
    };
    limit_silence(timeouts::TRANSFER, to.write_all(&bytes)).await?
}
