//! The default transport: QUIC, and TLS on TCP where UDP is closed, both on one port number.
//!
//! All nodes derive one key pair from the group's secret, and each end of a connection proves that
//! it has the key. Tasks: an acceptor for each protocol, and one task for each connection, so a
//! failure or a panic ends only that connection. The next frame dials again.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, select_ok};
use futures::{FutureExt, TryFutureExt};
use ring::hmac;
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

use super::pool::{ConnectionPool, HANDSHAKE_TIMEOUT};
use super::tls::TlsIdentity;
use super::{GossipTransport, quic, tcp};

const ALPN_GOSSIP: &[u8] = b"cellfs/gossip/1";
/// Received frames that wait for the node.
const INBOX_FRAMES_MAX: usize = 256;
/// Refusals that wait for the node. Further refusals are dropped, and recur at the next dial.
const REFUSALS_MAX: usize = 64;
/// Incoming handshakes at once, for each protocol.
const HANDSHAKES_MAX: usize = 256;
/// QUIC has this long before TCP is tried too.
const QUIC_HEAD_START: Duration = Duration::from_millis(500);
/// A port can stay taken for a moment after its node was dropped.
const BIND_TRIES: u32 = 50;
const BIND_PAUSE: Duration = Duration::from_millis(20);

/// The protocols that a node listens on and dials with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SocketProtocols {
    /// QUIC, and TCP to nodes that QUIC does not reach.
    #[default]
    Both,
    /// Only QUIC, on UDP.
    Quic,
    /// Only TLS on TCP.
    Tcp,
}

enum DialledConnection {
    Quic(noq::Connection),
    Tcp(Box<TlsStream<TcpStream>>),
}

/// Starts tasks that end when the transport closes.
#[derive(Debug, Clone)]
struct TransportTasks(watch::Receiver<bool>);

impl TransportTasks {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut is_closed = self.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = task => {}
                _ = is_closed.wait_for(|is_closed| *is_closed) => {}
            }
        });
    }
}

/// An encrypted transport on a port.
#[derive(Debug)]
pub struct SocketTransport {
    pool: Arc<ConnectionPool>,
    inbox: mpsc::Receiver<(SocketAddr, Bytes)>,
    refusals: (mpsc::Sender<SocketAddr>, mpsc::Receiver<SocketAddr>),
    endpoint: Option<noq::Endpoint>,
    tcp_client: Option<Arc<ClientConfig>>,
    is_closed: watch::Sender<bool>,
}

impl SocketTransport {
    /// Listens on `host:port`. Only transports with the same secret can connect.
    ///
    /// # Errors
    /// The address cannot be resolved, or the port cannot be opened.
    pub async fn bind(addr: &str, protocols: SocketProtocols, secret: &[u8]) -> io::Result<Self> {
        let found = lookup_host(addr).await?.next();
        let addr = found.ok_or_else(|| io::Error::other("the name has no address"))?;
        let PortSockets {
            local,
            udp,
            listener,
        } = open_port(addr, protocols).await?;
        if secret.is_empty() && !local.ip().is_loopback() {
            tracing::warn!(target: "cellfs::gossip::transport::sockets", %local, "without a secret, any program that reaches the port can join");
        }

        let seed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, ALPN_GOSSIP), secret);
        let seed: [u8; 32] = seed.as_ref().try_into().map_err(io::Error::other)?;
        let identity = TlsIdentity::new(&seed)?;
        let key = identity.public_key().ok_or(io::ErrorKind::InvalidData)?;
        let client = identity.client(ALPN_GOSSIP, key)?;
        let server = identity.server(ALPN_GOSSIP, move |theirs| theirs == key)?;
        let endpoint = udp.map(|socket| quic::endpoint(socket, &client, &server, &seed));
        let (deliveries, inbox) = mpsc::channel(INBOX_FRAMES_MAX);
        let transport = Self {
            pool: Arc::new(ConnectionPool::new(local, deliveries)),
            inbox,
            refusals: mpsc::channel(REFUSALS_MAX),
            endpoint: endpoint.transpose()?,
            tcp_client: listener.is_some().then(|| Arc::new(client)),
            is_closed: watch::Sender::new(false),
        };
        let pool = &transport.pool;
        let tasks = transport.tasks();
        if let Some(endpoint) = &transport.endpoint {
            tasks.spawn(accept_quic(endpoint.clone(), pool.clone(), tasks.clone()));
        }
        if let Some(listener) = listener {
            let accept = accept_tcp(listener, server.into(), pool.clone(), tasks.clone());
            tasks.spawn(accept);
        }
        Ok(transport)
    }

    fn tasks(&self) -> TransportTasks {
        TransportTasks(self.is_closed.subscribe())
    }

    /// Returns the attempts to connect. The first to succeed is used.
    fn dials(&self, to: SocketAddr) -> Vec<BoxFuture<'static, io::Result<DialledConnection>>> {
        let mut dials = Vec::new();
        if let Some(endpoint) = self.endpoint.clone() {
            let dial = async move { quic::dial(&endpoint, to).await.map(DialledConnection::Quic) };
            dials.push(dial.boxed());
        }
        if let Some(config) = self.tcp_client.clone() {
            let local = self.pool.local_addr();
            let is_second = !dials.is_empty();
            let dial = async move {
                if is_second {
                    sleep(QUIC_HEAD_START).await;
                }
                let stream = tcp::dial(config, local, to).await?;
                Ok(DialledConnection::Tcp(Box::new(stream)))
            };
            dials.push(dial.boxed());
        }
        dials
    }
}

impl Drop for SocketTransport {
    fn drop(&mut self) {
        if let Some(endpoint) = &self.endpoint {
            endpoint.close(0_u8.into(), b"");
        }
    }
}

impl GossipTransport for SocketTransport {
    fn local_addr(&self) -> SocketAddr {
        self.pool.local_addr()
    }

    fn send(&mut self, to: SocketAddr, frame: Bytes) {
        let Some(queue) = self.pool.send(to, frame) else {
            return;
        };
        // Each attempt reports for itself, because the other protocol may never get an answer.
        let report = |dial: BoxFuture<'static, _>| {
            let refusals = self.refusals.0.clone();
            dial.inspect_err(move |error| {
                if quic::is_wrong_key(error) || tcp::is_wrong_key(error) {
                    let _dropped_if_full = refusals.try_send(to);
                }
            })
        };
        let dials: Vec<_> = self.dials(to).into_iter().map(report).collect();
        let pool = self.pool.clone();
        self.tasks().spawn(async move {
            let dial = select_ok(dials).map(|result| result.map(|(first, _)| first));
            let dialled = timeout(HANDSHAKE_TIMEOUT, dial).await;
            match dialled.unwrap_or_else(|late| Err(late.into())) {
                Ok(DialledConnection::Quic(quic)) => quic::run(&pool, to, quic, queue).await,
                Ok(DialledConnection::Tcp(tcp)) => tcp::run(&pool, to, *tcp, queue).await,
                Err(error) => tracing::debug!(target: "cellfs::gossip::transport::sockets", %to, %error, "cannot connect"),
            }
        });
    }

    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<(SocketAddr, Bytes)>> {
        self.inbox.poll_recv(cx)
    }

    fn poll_refusal(&mut self, cx: &mut Context<'_>) -> Poll<SocketAddr> {
        match self.refusals.1.poll_recv(cx) {
            Poll::Ready(Some(addr)) => Poll::Ready(addr),
            _ => Poll::Pending,
        }
    }

    fn close(mut self: Box<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            if let Some(endpoint) = self.endpoint.take() {
                endpoint.close(0_u8.into(), b"");
                let _ = timeout(QUIC_HEAD_START, endpoint.wait_all_draining()).await;
                // Closed connections linger for seconds, and would keep the port. The endpoint also
                // holds its previous socket, so the move is made twice.
                for _ in 0..2 {
                    let elsewhere = UdpSocket::bind((self.local_addr().ip(), 0));
                    let _ = elsewhere.and_then(|socket| endpoint.rebind(socket));
                }
            }
            self.is_closed.send_replace(true);
            self.is_closed.closed().await;
        })
    }
}

/// The sockets that share a port number.
struct PortSockets {
    local: SocketAddr,
    udp: Option<UdpSocket>,
    listener: Option<TcpListener>,
}

/// Opens the same port number for each protocol.
async fn open_port(addr: SocketAddr, protocols: SocketProtocols) -> io::Result<PortSockets> {
    let open = || async {
        let mut local = addr;
        let mut udp = None;
        let mut listener = None;
        if protocols != SocketProtocols::Quic {
            local = listener
                .insert(TcpListener::bind(local).await?)
                .local_addr()?;
        }
        if protocols != SocketProtocols::Tcp {
            local = udp.insert(UdpSocket::bind(local)?).local_addr()?;
        }
        io::Result::Ok(PortSockets {
            local,
            udp,
            listener,
        })
    };
    for _ in 1..BIND_TRIES {
        match open().await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => sleep(BIND_PAUSE).await,
            result => return result,
        }
    }
    open().await
}

async fn accept_quic(endpoint: noq::Endpoint, pool: Arc<ConnectionPool>, tasks: TransportTasks) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Some(incoming) = endpoint.accept().await {
        // Under load, forged source addresses must not take the remaining places.
        let is_busy = handshakes.available_permits() < HANDSHAKES_MAX / 2;
        if is_busy && !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        let Ok(permit) = handshakes.clone().try_acquire_owned() else {
            continue;
        };
        let pool = pool.clone();
        let source = incoming.remote_address();
        let peer = SocketAddr::new(source.ip().to_canonical(), source.port());
        tasks.spawn(async move {
            if let Ok(Ok(connection)) = timeout(HANDSHAKE_TIMEOUT, incoming.into_future()).await {
                drop(permit);
                quic::run(&pool, peer, connection, pool.adopt(peer)).await;
            }
        });
    }
}

async fn accept_tcp(
    listener: TcpListener,
    config: Arc<ServerConfig>,
    pool: Arc<ConnectionPool>,
    tasks: TransportTasks,
) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Ok(permit) = handshakes.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            // The process may be out of descriptors.
            sleep(BIND_PAUSE).await;
            continue;
        };
        let pool = pool.clone();
        let config = config.clone();
        tasks.spawn(async move {
            if let Ok(Ok((peer, stream))) =
                timeout(HANDSHAKE_TIMEOUT, tcp::accept(config, stream)).await
            {
                drop(permit);
                let queue = pool.adopt(peer);
                tcp::run(&pool, peer, stream, queue).await;
            }
        });
    }
}
