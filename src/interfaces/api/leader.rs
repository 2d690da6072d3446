//! Both ends of `consistency=leader`: passes a request on to the leader, and serves it there.
//!
//! A write is passed on only after this node has received and approved all of it. A forwarded
//! request is never forwarded again.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::header::{self, HeaderName};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

use super::error::{ApiError, ApiResult};
use super::store::{LeaderStream, ReceivedBody};
use super::{ApiGateway, ApiRequest, ApiResponse};
use crate::base::access::AccessGrant;
use crate::base::consistency::{ConsistencyDemand, ConsistencyLevel};
use crate::base::id::VolumeName;
use crate::interfaces::http::{
    HEAD_BYTES_MAX, HEAD_TIMEOUT, HttpGateway, HttpPeer, ResponseBody, stream,
};

/// The headers that concern only the client's own connection.
const CONNECTION_HEADERS: [HeaderName; 6] = [
    header::AUTHORIZATION,
    header::CONNECTION,
    header::EXPECT,
    header::ORIGIN,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];
/// The timeout grows by a second for each this many bytes that the leader has to receive and store.
const SLOWEST_BYTES_PER_SECOND: u64 = 256 << 10;
/// Bytes per read of a spooled body.
const READ_BYTES: usize = 256 << 10;

impl ApiGateway {
    /// Returns the leader's response if the request asks for a leader and that is another node.
    pub(super) async fn forward_to_leader(
        &self,
        (request, body): (&ApiRequest, Option<&ReceivedBody>),
        grant: &AccessGrant,
        (volume, key): (&VolumeName, &[u8]),
        demand: ConsistencyDemand,
    ) -> ApiResult<Option<hyper::Response<ResponseBody>>> {
        if demand.level != ConsistencyLevel::Leader || request.forwarded_grant().is_some() {
            return Ok(None);
        }
        match self.host.connect_to_leader(grant, volume, key).await {
            Some(stream) => forward((&request.head, body), stream, demand.timeout)
                .await
                .map(Some),
            None => Ok(None),
        }
    }

    /// Answers one request from another member, which has verified the token behind `grant`.
    ///
    /// # Errors
    /// Fails if the stream breaks or does not carry HTTP.
    pub async fn serve_forwarded(
        self: Arc<Self>,
        stream: Box<dyn LeaderStream>,
        grant: AccessGrant,
    ) -> io::Result<()> {
        let peer = HttpPeer {
            addr: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            secure: true,
        };
        let service = service_fn(move |mut request: Request<_>| {
            request.extensions_mut().insert(grant.clone());
            let gateway = self.clone();
            async move { Ok::<_, Infallible>(gateway.call(request, peer).await) }
        });
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service);
        connection.await.map_err(io::Error::other)
    }
}

/// Returns a body as a stream, with its length.
fn replay(body: Option<&ReceivedBody>) -> io::Result<(ResponseBody, u64)> {
    Ok(match body {
        Some(ReceivedBody::Spooled(path, len)) => {
            let file = tokio::fs::File::from_std(std::fs::File::open(path)?);
            (stream(ReaderStream::with_capacity(file, READ_BYTES)), *len)
        }
        Some(ReceivedBody::Buffered(bytes)) => {
            let once = futures::stream::iter([Ok(bytes.clone().into())]);
            (stream(once), bytes.len() as u64)
        }
        None => (stream(futures::stream::empty()), 0),
    })
}

async fn forward(
    (head, body): (&Parts, Option<&ReceivedBody>),
    leader: Box<dyn LeaderStream>,
    limit: Duration,
) -> ApiResponse {
    const HINT: &str = "the leader may or may not have applied the request; repeating is safe";
    let broke = |error: hyper::Error| {
        let error = format!("the connection to the leader broke: {error}");
        ApiError::new(StatusCode::BAD_GATEWAY, error, HINT)
    };
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(leader));
    let (mut sender, connection) = handshake.await.map_err(broke)?;
    // The connection ends when the response has been read or is dropped.
    tokio::spawn(connection);
    let (body, len) = replay(body)?;
    let mut outgoing = Request::from_parts(head.clone(), body);
    for name in CONNECTION_HEADERS {
        outgoing.headers_mut().remove(name);
    }
    outgoing
        .headers_mut()
        .insert(header::CONTENT_LENGTH, len.into());
    let limit = limit + Duration::from_secs(len / SLOWEST_BYTES_PER_SECOND);
    let Ok(response) = timeout(limit, sender.send_request(outgoing)).await else {
        let error = "the leader has not answered in time";
        return Err(ApiError::new(StatusCode::GATEWAY_TIMEOUT, error, HINT));
    };
    let mut response = response.map_err(broke)?;
    response.headers_mut().remove(header::CONNECTION);
    Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
}
