//! `consistency=leader` with nodes of release 0.1.0, which forward the HTTP request itself.
//!
//! The `Files` service chooses and accepts the other node, and hands the connection to this file.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use cellfs_base::tasks;
use cellfs_services::files::{
    ClientCredentials, FilesError, LeaderStream, OldLeader, OldSenderHandler,
};
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::header::{self, HeaderName};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use super::{ApiGateway, ApiResponse};
use crate::http::{HttpGateway, HttpPeer, server_builder, stream};

/// The headers that concern only the client's own connection.
const CONNECTION_HEADERS: [HeaderName; 6] = [
    header::AUTHORIZATION,
    header::CONNECTION,
    header::EXPECT,
    header::ORIGIN,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

impl OldSenderHandler for ApiGateway {
    fn serve_forwarded<'a>(
        self: Arc<Self>,
        stream: Box<dyn LeaderStream>,
        credentials: ClientCredentials,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let addr = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
            let peer = HttpPeer {
                addr,
                secure: true,
                is_local: false,
            };
            let service = service_fn(move |mut request: Request<_>| {
                request.extensions_mut().insert(credentials.clone());
                let gateway = self.clone();
                async move { Ok::<_, Infallible>(gateway.call(request, peer).await) }
            });
            let connection = server_builder().serve_connection(TokioIo::new(stream), service);
            connection.await.map_err(io::Error::other)
        })
    }
}

/// Sends a request that the service has checked to an old leader, and returns the response.
pub(super) async fn pass_on(head: &Parts, leader: OldLeader) -> ApiResponse {
    let broke = |error: hyper::Error| FilesError::LeaderLost(error.to_string());
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(leader.stream));
    let (mut sender, connection) = handshake.await.map_err(broke)?;
    // The connection ends when the response has been read or is dropped.
    tasks::spawn(connection);
    let body = leader.body.replay().map_err(FilesError::from)?;
    let mut outgoing = Request::from_parts(head.clone(), stream(body));
    let headers = outgoing.headers_mut();
    for name in CONNECTION_HEADERS {
        headers.remove(name);
    }

    // The body is the bare content, even if the client has sent a form.
    headers.remove(header::CONTENT_TYPE);
    headers.insert(header::CONTENT_LENGTH, leader.body.size().into());
    let answer = timeout(leader.timeout, sender.send_request(outgoing)).await;
    let mut response = answer
        .map_err(|_| FilesError::LeaderSilent)?
        .map_err(broke)?;
    response.headers_mut().remove(header::CONNECTION);
    Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
}
