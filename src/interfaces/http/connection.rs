//! Serves a connection: detects TLS by the first byte and bulk connections by ALPN, and otherwise
//! speaks HTTP/1.1.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use cellfs_base::operation_span;
use cellfs_base::tasks::OPERATION_TARGET;
use futures::future::BoxFuture;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::server::Acceptor;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::traffic::counted;
use super::{HEAD_BYTES_MAX, HEAD_TIMEOUT, HttpPeer, HttpSite, route};

/// First byte of every TLS connection: a handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

/// Serves a connection. On a spare slot, only a bulk connection is accepted.
pub(super) async fn serve(
    stream: TcpStream,
    addr: SocketAddr,
    site: Arc<HttpSite>,
    is_spare: bool,
    stop: CancellationToken,
) {
    let _ = stream.set_nodelay(true);
    let mut first = [0; 1];
    let secure = match timeout(HEAD_TIMEOUT, stream.peek(&mut first)).await {
        Ok(Ok(1)) => first == [TLS_HANDSHAKE],
        _ => return,
    };
    let is_local = site.proxy.is_local(addr.ip());
    let peer = HttpPeer {
        addr,
        secure,
        is_local,
    };
    if !secure {
        if !is_spare {
            http(stream, peer, site, stop).await;
        }
        return;
    }

    let hello = LazyConfigAcceptor::new(Acceptor::default(), stream);
    let handshake = match timeout(HEAD_TIMEOUT, hello).await {
        Ok(Ok(handshake)) => handshake,
        Ok(Err(error)) => return tracing::debug!(%addr, %error, "invalid TLS ClientHello"),
        Err(_) => return tracing::debug!(%addr, "timed out waiting for the TLS ClientHello"),
    };
    if let Some(bulk) = &site.bulk_connections {
        let offered = handshake.client_hello().alpn();
        if offered.is_some_and(|mut all| all.any(|a| a == bulk.alpn())) {
            return bulk.accept_bulk(handshake).await;
        }
    }
    match site.tls.clone() {
        _ if is_spare => tracing::debug!(%addr, "closed: too many connections are open"),
        Some(tls) => match timeout(HEAD_TIMEOUT, handshake.into_stream(tls)).await {
            Ok(Ok(stream)) => http(stream, peer, site, stop).await,
            Ok(Err(error)) => tracing::debug!(%addr, %error, "TLS handshake failed"),
            Err(_) => tracing::debug!(%addr, "TLS handshake took too long"),
        },
        None => tracing::debug!(%addr, "TLS was tried on a port without TLS"),
    }
}

/// Serves a connection that another gateway of this process has made, and whose client is protected.
pub fn serve_in_process(
    stream: tokio::io::DuplexStream,
    site: Arc<HttpSite>,
) -> BoxFuture<'static, ()> {
    let addr = SocketAddr::from(([0, 0, 0, 0], 0));
    let secure = true;
    Box::pin(http(
        stream,
        HttpPeer {
            addr,
            secure,
            is_local: false,
        },
        site,
        CancellationToken::new(),
    ))
}

/// Returns the settings of a server, which bound the time and size of a request's head.
fn server_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX);
    builder
}

/// Returns a path of the API whole, and otherwise its first name. The further names in a path of
/// the web page hold the key of a session.
fn loggable_path(path: &str) -> &str {
    match path.match_indices('/').nth(1) {
        Some((end, _)) if !path.starts_with("/v1/") => &path[..end],
        _ => path,
    }
}

async fn http<S>(stream: S, peer: HttpPeer, site: Arc<HttpSite>, stop: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = service_fn(move |request: hyper::Request<_>| {
        let site = Arc::clone(&site);
        let span = operation_span!("http", method = %request.method(), path = loggable_path(request.uri().path()));
        let answer = async move {
            let response = route(request, peer, &site).await;
            tracing::debug!(target: OPERATION_TARGET, status = response.status().as_u16(), "answered");
            Ok::<_, Infallible>(response)
        };
        answer.instrument(span)
    });
    let stream = TokioIo::new(counted(stream));
    let connection = server_builder().serve_connection(stream, service);
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        ended = &mut connection => ended,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(addr = %peer.addr, %error, "an HTTP connection ended early");
    }
}
