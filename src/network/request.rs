//! Requests between members.
//!
//! A request is a type that implements [`PeerRequest`]. [`PeerNetwork::call`] sends it and returns the
//! typed answer, which comes from the handler that the member has given to [`RequestTable::serve`].
//! If more than one value follows the request, [`PeerNetwork::open`] and
//! [`RequestTable::serve_streams`] hand over the streams after the request.
//!
//! Each request has a stream of its own, and begins with a frame whose prefix is its kind. The answer
//! is any number of heartbeats, a byte that tells a value from a [`RequestRefusal`], and that value or refusal.
//!
//! Invariants: a request or an answer above its limit is not read. A timeout limits the silence of the
//! other side, never the duration. Threads: the runtime.

mod kind;
mod table;
#[cfg(test)]
mod tests;

use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;

pub use self::kind::RequestKind;
pub use self::table::RequestTable;
use cellfs_base::id::NodeId;
use cellfs_base::limit::VOLUME_NAME_BYTES_MAX;

use self::table::{ANSWER_FOLLOWS, REFUSAL_BYTES_MAX, REFUSAL_FOLLOWS, STILL_WORKING};
use crate::frame;
use crate::peers::{PeerNetwork, PeerSilent, RecvStream, SendStream, limit_silence};

/// The most bytes of an encoded volume name, with which most requests begin.
pub const NAME_BYTES_MAX: usize = 1 + VOLUME_NAME_BYTES_MAX;
/// The limit of a request with a list that has no limit of its own, such as the heads of a volume.
pub const LIST_BYTES_MAX: usize = 1 << 20;

/// A request to a member. Its postcard encoding is the body of the request.
pub trait PeerRequest: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The answer, or [`RequestStreams`] if the two sides go on by themselves.
    type Answer;
    /// The kind, which no other type may have.
    const KIND: RequestKind;
    /// The largest encoded request, without its length and kind.
    const BYTES_MAX: usize;
    /// The longest silence that the caller accepts.
    const TIMEOUT: Duration;
    /// The largest encoded answer. The default suits a flag, a few numbers or a sentence.
    const ANSWER_BYTES_MAX: usize = 4 << 10;
    /// The most requests that a node serves at once. Further requests wait. By default, only QUIC's
    /// limit on the streams of each member applies.
    const SERVED_MAX: usize = Semaphore::MAX_PERMITS;
}

/// The constants of a [`PeerRequest`] that its caller needs.
#[derive(Clone, Copy)]
struct RequestTerms {
    timeout: Duration,
    answer_bytes_max: usize,
}

impl RequestTerms {
    fn of<R: PeerRequest>() -> Self {
        Self {
            timeout: R::TIMEOUT,
            answer_bytes_max: R::ANSWER_BYTES_MAX,
        }
    }
}

/// The two directions of a request's stream, after the request itself.
#[derive(Debug)]
pub struct RequestStreams {
    /// Carries bytes to the other side. A drop without `finish` resets the stream.
    pub to: SendStream,
    /// Brings bytes from the other side.
    pub from: RecvStream,
}

/// A value that travels as JSON text, because postcard cannot encode a type that leaves out fields.
#[derive(Debug)]
pub struct JsonText<T>(pub T);

impl<T: Serialize> Serialize for JsonText<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&serde_json::to_string(&self.0).map_err(ser::Error::custom)?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for JsonText<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let value = serde_json::from_str(&String::deserialize(from)?);
        value.map(Self).map_err(de::Error::custom)
    }
}

/// Why a member that has got a request gives no answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestRefusal {
    /// The request has waited in vain for one of the [`PeerRequest::SERVED_MAX`] turns.
    #[error("the member is busy")]
    Busy,
    /// The handler has failed, for this reason.
    #[error("the member has failed: {0}")]
    Failed(String),
}

/// Why a request got no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The member has no link, or the link has ended.
    #[error("the member is not connected")]
    Unreachable,
    /// The member has said why it gives no answer.
    #[error(transparent)]
    Refused(RequestRefusal),
    /// The member has reset the stream: it is stopping, cannot read the request, or has failed in the middle of a stream.
    #[error("the member has broken the request off")]
    Aborted,
    /// The member has a link, but has sent nothing for [`PeerRequest::TIMEOUT`].
    #[error("the member does not answer")]
    Silent,
    /// The request or the answer exceeds its limit, or the answer cannot be decoded.
    #[error("the request or its answer is malformed or too long")]
    Malformed,
}

impl From<PeerSilent> for RequestError {
    fn from(_: PeerSilent) -> Self {
        Self::Silent
    }
}

impl From<io::Error> for RequestError {
    fn from(error: io::Error) -> Self {
        // The list of links can lag behind the end of a connection, so only the stream knows.
        match error.kind() {
            io::ErrorKind::ConnectionReset => Self::Aborted,
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Self::Malformed,
            _ => Self::Unreachable,
        }
    }
}

impl From<RequestError> for io::Error {
    fn from(error: RequestError) -> Self {
        Self::other(error)
    }
}

impl PeerNetwork {
    /// Sends a request to a member and returns the answer.
    ///
    /// # Errors
    /// See [`RequestError`]. After any error, the member may or may not have served the request.
    pub async fn call<R>(&self, peer: NodeId, request: &R) -> Result<R::Answer, RequestError>
    where
        R: PeerRequest<Answer: DeserializeOwned>,
    {
        let terms = RequestTerms::of::<R>();
        let answer = self
            .call_encoded(peer, terms, encode_request(request)?)
            .await?;
        Ok(frame::decode_body(&[], &answer)?)
    }

    /// Returns the body of the answer. Not generic, so that all kinds share the code.
    fn call_encoded(
        &self,
        peer: NodeId,
        terms: RequestTerms,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, RequestError>> {
        let exchange = async move {
            let streams = self.open_encoded(peer, terms.timeout, request).await?;
            let RequestStreams { mut to, mut from } = streams;
            to.finish();
            read_answer(terms, &mut from).await
        };
        // One limit covers both directions, so the answer is due only once the request can have arrived.
        Box::pin(async move { limit_silence(terms.timeout, exchange).await? })
    }

    /// Sends a request to a member and returns its streams. The caller limits any further silence.
    ///
    /// # Errors
    /// See [`RequestError`]. A refusal usually shows only at the first read.
    pub async fn open<R: PeerRequest>(
        &self,
        peer: NodeId,
        request: &R,
    ) -> Result<RequestStreams, RequestError> {
        self.open_encoded(peer, R::TIMEOUT, encode_request(request)?)
            .await
    }

    fn open_encoded(
        &self,
        peer: NodeId,
        timeout: Duration,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<RequestStreams, RequestError>> {
        Box::pin(async move {
            let streams = limit_silence(timeout, self.open_stream(peer)).await?;
            send_request(streams, timeout, &request).await
        })
    }

    /// Like [`Self::open`], for a large answer. Uses a bulk connection if the member is nearby and
    /// reachable over TCP. A request that is not urgent waits for a free bulk connection.
    pub(crate) async fn open_bulk<R: PeerRequest>(
        &self,
        peer: NodeId,
        request: &R,
        is_urgent: bool,
    ) -> Result<RequestStreams, RequestError> {
        let streams = self.open_bulk_stream(peer, is_urgent).await;
        send_request(streams, R::TIMEOUT, &encode_request(request)?).await
    }
}

async fn send_request(
    streams: Option<(SendStream, RecvStream)>,
    timeout: Duration,
    request: &[u8],
) -> Result<RequestStreams, RequestError> {
    let (mut to, from) = streams.ok_or(RequestError::Unreachable)?;
    limit_silence(timeout, to.write_all(request)).await??;
    Ok(RequestStreams { to, from })
}

/// Encodes the frame of a request. Fails if the member would refuse its length.
pub(crate) fn encode_request<R: PeerRequest>(request: &R) -> Result<Vec<u8>, RequestError> {
    let prefix = R::KIND.prefix();
    let bytes = frame::encode(&prefix, request);
    if bytes.len() <= size_of::<u32>() + prefix.len() + R::BYTES_MAX {
        Ok(bytes)
    } else {
        Err(RequestError::Malformed)
    }
}

/// Reads the body of an answer.
async fn read_answer(
    terms: RequestTerms,
    from: &mut (impl AsyncRead + Unpin),
) -> Result<Vec<u8>, RequestError> {
    loop {
        match from.read_u8().await? {
            STILL_WORKING => {}
            ANSWER_FOLLOWS => return Ok(frame::read_rest(from, terms.answer_bytes_max).await?),
            REFUSAL_FOLLOWS => {
                let refusal = frame::read_rest(from, REFUSAL_BYTES_MAX).await?;
                return Err(RequestError::Refused(frame::decode_body(&[], &refusal)?));
            }
            _ => return Err(RequestError::Malformed),
        }
    }
}

#[cfg(any(test, feature = "test-kit"))]
mod test_kit;
#[cfg(any(test, feature = "test-kit"))]
pub use self::test_kit::{assert_answer_bytes, assert_request_bytes};
