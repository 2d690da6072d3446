//! The TCP listener: access policy, routing and input limits.
//!
//! `GET /v1/node` is public. Git and `GET /v1/status` are served to loopback and TLS clients.
//! Remote plain HTTP exposes tokens and requires `--plain-http`. The first byte distinguishes TLS
//! from plain HTTP, so `GET /v1/node` works either way on a TLS port. TLS may also end at a reverse
//! proxy that the node trusts.
//!
//! Bulk connections from peer nodes share the port and are recognized by ALPN
//! ([`BulkConnectionHandler`]).
//!
//! The port is a crate of its own, so that it is optimized for speed without the gateways. The
//! servers return boxed futures, because a plain future would be compiled in the caller's crate.
//!
//! Invariant: headers, connections and waits are bounded, and no input causes a panic.

mod connection;
mod content;
mod forwarding;
mod framing;
mod range;
mod reply;
mod response_memory;
mod revocation;
mod self_signed;
mod tls;
mod traffic;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::access::AccessGrant;
use cellfs_base::config::ProxyOptions;
use cellfs_base::tasks;
use cellfs_control::failure::CommandError;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio_rustls::server::StartHandshake;
use tokio_util::sync::CancellationToken;

use self::framing::FramingFault;

pub use connection::serve_in_process;
pub use content::{QUEUED_BUFFERS, STALL_TIMEOUT, drain_body, next_buffer, stream_range};
pub use range::{RequestedRange, parse_conditions, parse_tags, requested_range};
pub use reply::ResponseBody;
pub use reply::{
    BASIC_CHALLENGE, HttpCredentials, build_response, decode_escapes, decode_pairs, insert_header,
    json, parse_credentials, request_token, set_header, stream, text, unauthorized, with_allow,
};
pub use revocation::send_while;
pub use self_signed::certificate_fingerprint;
pub use tls::PortCertificate;
pub use tls::load as load_tls;
pub use traffic::{HttpTraffic, traffic_bytes};

/// Maximum number of HTTP connections. Excess connections are closed.
pub const CONNECTIONS_MAX: usize = 512;
/// Maximum number of remote HTTP connections. The remainder is reserved for loopback.
const REMOTE_CONNECTIONS_MAX: usize = 384;
/// Extra slots usable only by bulk connections from peer nodes.
const CONNECTIONS_SPARE: usize = 16;
/// Timeout for a request head and for a TLS handshake.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest request head, in bytes.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Grace period for open requests at shutdown.
const DRAIN: Duration = Duration::from_secs(5);

/// The origin of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpPeer {
    /// The client address.
    pub addr: SocketAddr,
    /// Whether the client uses TLS, towards this node or towards a trusted proxy.
    pub secure: bool,
    /// Whether the client connects over loopback, and the node trusts that.
    pub is_local: bool,
}

impl HttpPeer {
    /// Returns whether a request comes from a program on this machine, which may read the health's color
    /// and the metrics without a token. A proxy or a web page is no such program.
    pub fn is_local_program(&self, headers: &hyper::HeaderMap) -> bool {
        self.is_local && !forwarding::is_forwarded(headers) && host_is_localhost_or_ip(headers)
    }
}

/// Supplies the node's `/v1` endpoints.
pub trait NodeEndpoints: Send + Sync + 'static {
    /// Returns the public body of `GET /v1/node`.
    fn node(&self) -> serde_json::Value;
    /// Body of `GET /v1/status`.
    fn status(&self) -> BoxFuture<'_, serde_json::Value>;
    /// Body of `GET /v1/status` for a client without a token: only the color of the health.
    fn brief_status(&self) -> BoxFuture<'_, serde_json::Value>;
    /// Returns what a token permits, or `None` if the token is not valid. Must not block.
    fn access(&self, token: &str) -> Option<AccessGrant>;
}

/// Handles the requests not covered by [`NodeEndpoints`].
pub trait HttpGateway: Send + Sync + 'static {
    /// Handles a request already admitted by the transport policy. The gateway checks tokens.
    fn call(
        &self,
        request: Request<Incoming>,
        peer: HttpPeer,
    ) -> BoxFuture<'_, Response<ResponseBody>>;
}

/// Accepts non-HTTP bulk connections from peer nodes on the shared port.
pub trait BulkConnectionHandler: Send + Sync + 'static {
    /// Returns the ALPN identifier of bulk connections.
    fn alpn(&self) -> &[u8];
    /// Takes over a connection. Returning frees the port's slot, so the handler's limits must apply
    /// by then.
    fn accept_bulk(&self, begun: StartHandshake<TcpStream>) -> BoxFuture<'_, ()>;
}

/// The handlers and access policy of the port.
#[derive(Clone)]
pub struct HttpSite {
    /// The node's `/v1` endpoints.
    pub endpoints: Arc<dyn NodeEndpoints>,
    /// The handler for the remaining requests.
    pub gateway: Arc<dyn HttpGateway>,
    /// The handler for connections from peer nodes.
    pub bulk_connections: Option<Arc<dyn BulkConnectionHandler>>,
    /// The TLS configuration, if enabled. See [`load_tls`].
    pub tls: Option<Arc<tokio_rustls::rustls::ServerConfig>>,
    /// Whether remote clients may use every route without TLS.
    pub plain_http: bool,
    /// The trusted proxies, and the public URL, which gateways get as an extension of each request.
    pub proxy: ProxyOptions,
}

impl std::fmt::Debug for HttpSite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpSite")
            .field("tls", &self.tls.is_some())
            .field("plain_http", &self.plain_http)
            .finish_non_exhaustive()
    }
}

/// Binding the TCP port failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on TCP {addr}: {source}")]
pub struct HttpBindError {
    /// The requested address.
    pub addr: SocketAddr,
    /// The underlying error.
    pub source: std::io::Error,
}

impl From<HttpBindError> for CommandError {
    fn from(e: HttpBindError) -> Self {
        if e.source.kind() == std::io::ErrorKind::AddrInUse {
            let ip = e.addr.ip();
            let port = e.addr.port();
            let hint = format!("choose another: --listen {ip}:{}", port.wrapping_add(1));
            return Self::failed(format!("TCP port {port} is taken by another program")).hint(hint);
        }
        Self::failed(&e).hint("choose another address: --listen ADDR:PORT")
    }
}

/// Binds the port. A wildcard address takes both IP families, as it does for UDP. Requires a tokio runtime.
///
/// # Errors
/// Fails if the address is in use or not permitted.
pub async fn bind(addr: SocketAddr) -> Result<TcpListener, HttpBindError> {
    // On a machine without IPv6, the plain attempt succeeds or names the cause.
    if addr.ip().is_unspecified()
        && let Ok(listener) = bind_both_families(addr.port())
    {
        return Ok(listener);
    }
    TcpListener::bind(addr)
        .await
        .map_err(|source| HttpBindError { addr, source })
}

fn bind_both_families(port: u16) -> std::io::Result<TcpListener> {
    let socket = tokio::net::TcpSocket::new_v6()?;
    socket2::SockRef::from(&socket).set_only_v6(false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((std::net::Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(1024)
}

/// Serves until `stop`, then gives open requests a few seconds to finish.
pub fn serve(
    listener: TcpListener,
    site: HttpSite,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(accept_connections(listener, site, stop))
}

async fn accept_connections(listener: TcpListener, site: HttpSite, stop: CancellationToken) {
    let [all, remote, spare] = [CONNECTIONS_MAX, REMOTE_CONNECTIONS_MAX, CONNECTIONS_SPARE]
        .map(|max| Arc::new(Semaphore::new(max)));
    let site = Arc::new(site);
    let mut open = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            a = listener.accept() => a,
            Some(_) = open.join_next(), if !open.is_empty() => continue,
        };
        let (stream, addr) = match accepted {
            Ok((stream, addr)) => (
                stream,
                SocketAddr::new(addr.ip().to_canonical(), addr.port()),
            ),
            Err(error) => {
                tracing::warn!(%error, "the HTTP port could not accept");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let slot = take_http_slot(&all, &remote, site.proxy.is_local(addr.ip()));
        // Without a slot for HTTP, only a bulk connection may proceed.
        let is_spare = slot.is_none();
        let Some(slot) = slot.or_else(|| Some((spare.clone().try_acquire_owned().ok()?, None)))
        else {
            tracing::debug!(%addr, "closed: too many connections are open");
            continue;
        };
        cellfs_base::jobs::note_run();
        let site = Arc::clone(&site);
        let stop = stop.clone();
        open.spawn(async move {
            connection::serve(stream, addr, site, is_spare, stop).await;
            drop(slot);
        });
    }
    drop(listener);
    let ended = async { while open.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(DRAIN, ended).await;
}

/// Takes the permits for an HTTP connection. A remote client counts against both limits.
fn take_http_slot(
    all: &Arc<Semaphore>,
    remote: &Arc<Semaphore>,
    is_local: bool,
) -> Option<(OwnedSemaphorePermit, Option<OwnedSemaphorePermit>)> {
    let remote = if is_local {
        None
    } else {
        Some(remote.clone().try_acquire_owned().ok()?)
    };
    Some((all.clone().try_acquire_owned().ok()?, remote))
}

/// Routes a request.
async fn route(
    mut request: Request<Incoming>,
    mut peer: HttpPeer,
    site: &HttpSite,
) -> Response<ResponseBody> {
    let is_public = request.uri().path() == "/v1/node";
    let has_own_tls = peer.secure;
    if site.proxy.trusts(peer.addr.ip()) {
        peer.secure = forwarding::client_uses_tls(request.headers()).unwrap_or(has_own_tls);
    }
    if !(is_public || peer.is_local || has_own_tls || peer.secure || site.plain_http) {
        return refuse_plain_http(request.uri().path(), site.tls.is_some());
    }
    if let Some(fault) = framing::find_fault(request.version(), request.headers()) {
        return refuse_framing(request, &fault);
    }
    if is_public {
        return reject_unless_get(&request)
            .unwrap_or_else(|| json(StatusCode::OK, &site.endpoints.node()));
    }

    let token = request_token(request.headers());
    if request.uri().path() != "/v1/status" {
        if let Some(url) = &site.proxy.public_url {
            request.extensions_mut().insert(url.clone());
        }
        let refusal = response_memory::RefusalFormat::of(&request);
        let handler = site.gateway.call(request, peer);
        let response = match refusal {
            Some(format) => response_memory::answer_in_turn(handler, format).await,
            None => handler.await,
        };
        return revocation::guard(response, token, &site.endpoints);
    }
    if let Some(wrong) = reject_unless_get(&request) {
        return wrong;
    }

    let open = peer.is_local_program(request.headers());
    match token.and_then(|token| site.endpoints.access(&token)) {
        Some(grant) if !grant.is_unscoped() => text(
            StatusCode::FORBIDDEN,
            "the status describes the whole node, but this token is confined to a volume or path: \
             cellfs token create NAME --all-volumes\n",
        ),
        Some(_) => json(StatusCode::OK, &site.endpoints.status().await),
        None if open => json(StatusCode::OK, &site.endpoints.brief_status().await),
        None => unauthorized(),
    }
}

/// Closes the connection too, because the start of the next request is in doubt.
fn refuse_framing(request: Request<Incoming>, fault: &FramingFault) -> Response<ResponseBody> {
    let error = fault.error;
    let hint = fault.hint;
    let mut response = if request.uri().path().starts_with("/v1/") {
        json(
            fault.status,
            &serde_json::json!({ "error": error, "hint": hint }),
        )
    } else {
        text(fault.status, format!("{error}: {hint}\n"))
    };
    set_header(&mut response, hyper::header::CONNECTION, "close");
    if !request.headers().contains_key(hyper::header::EXPECT) {
        tasks::spawn(drain_body(request.into_body()));
    }
    response
}

fn reject_unless_get(request: &Request<Incoming>) -> Option<Response<ResponseBody>> {
    let get = matches!(*request.method(), Method::GET | Method::HEAD);
    let why = "method not allowed: use GET\n";
    (!get).then(|| with_allow(text(StatusCode::METHOD_NOT_ALLOWED, why), "GET, HEAD"))
}

/// Answers in JSON for the API, and in text for git and the status.
fn refuse_plain_http(path: &str, tls_is_on: bool) -> Response<ResponseBody> {
    let advice = plain_http_refusal(tls_is_on);
    if !path.starts_with("/v1/") || path == "/v1/status" {
        return text(StatusCode::FORBIDDEN, advice);
    }
    let error = "plain HTTP from another machine is refused";
    let body = serde_json::json!({ "error": error, "hint": advice.trim_end() });
    json(StatusCode::FORBIDDEN, &body)
}

fn plain_http_refusal(tls_is_on: bool) -> &'static str {
    if tls_is_on {
        "This node answers other machines over TLS only, because tokens would travel in \
         clear: use https:// here, or start the node with --plain-http on a network that \
         you trust. Name a proxy that terminates TLS with --trusted-proxy.\n"
    } else {
        "This node answers other machines on this port only with GET /v1/node, because \
         tokens would travel in clear. Its owner can run `cellfs config set tls-self-signed=true`, \
         restart the node as that command says, and make a new link. The node also takes --tls-cert FILE \
         and --tls-key FILE, or --plain-http on a network that you trust. Name a proxy that \
         terminates TLS with --trusted-proxy.\n"
    }
}

/// Returns whether the `Host` header rules out a web page that reached loopback by DNS rebinding.
fn host_is_localhost_or_ip(headers: &hyper::HeaderMap) -> bool {
    let host = headers.get(hyper::header::HOST);
    let Some(host) = host.and_then(|h| h.to_str().ok()) else {
        return true;
    };
    let host = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost") || bare.parse::<std::net::IpAddr>().is_ok()
}
