//! QUIC connections between node keys. Only this file, the streams and the tunnel depend on iroh.
//!
//! Invariants: a [`QuicConnection`] is encrypted and mutually authenticated. Until
//! [`QuicConnection::trust`] is called, the peer can open a single stream and have at most
//! [`UNTRUSTED_WINDOW_BYTES`] and its datagrams buffered. iroh's relays, discovery, port mapping and name servers
//! are disabled, so no traffic goes to third parties and no internet access is needed. The only tasks are iroh's.

mod path_choice;
mod probe_pace;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cellfs_base::config::TcpProxy;
use cellfs_base::id::NodeId;
use cellfs_base::timeouts;
use futures::future::{FutureExt, select_ok};
use iroh::dns::DnsResolver;
use iroh::endpoint::{
    BindOpts, ConnectOptions, ConnectingError, ConnectionError, IdleTimeout,
    Incoming as QuicIncoming, IncomingAddr, PortmapperConfig, QuicTransportConfig, Side,
    TransportErrorCode, VarInt, presets,
};
use iroh::{Endpoint, EndpointAddr, EndpointId, RelayMode, SecretKey, TransportAddr};

use self::path_choice::DirectPathSelector;
use super::congestion::{self, TolerantCubicFactory};
use super::streams::{RecvStream, RecvStreamKind, SendStream, SendStreamKind};
use super::tunnel::{self, TunnelHub};
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::joining::ticket::ADDRS_MAX;
use crate::peers::membership::key::NodeKey;
use crate::peers::routing::address_rank;
use crate::peers::routing::route::HopId;
use crate::peers::wire;

/// ALPN of connections between members.
pub(crate) const ALPN_PEER: &[u8] = b"cellfs/peer/1";
/// ALPN of join connections.
pub(crate) const ALPN_JOIN: &[u8] = b"cellfs/join/1";
/// UDP has this long before a dial tries TCP too, and again after TCP has shown that the peer runs.
const UDP_HEAD_START: Duration = Duration::from_secs(1);
/// The round-trip time assumed before the first measurement. Shutdown waits about nine times as
/// long for peers that never responded.
const FIRST_RTT: Duration = Duration::from_millis(100);
/// Receive window before the peer has proved membership.
const UNTRUSTED_WINDOW_BYTES: u32 = 128 << 10;
/// Receive window per connection to a member.
const MEMBER_WINDOW_BYTES: u32 = 48 << 20;
/// The QUIC library closes a connection when a stream has more than 1,024 gaps. A window of 2 MiB
/// stays below that limit even if every second packet is lost. 4 MiB can exceed the limit when a
/// third of the packets is lost, and 8 MiB when a fifth is lost.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Maximum unacknowledged bytes per connection.
const SEND_WINDOW_BYTES: u64 = 16 << 20;
/// The queue of datagrams in each direction of a connection. Forwarded paths see it as a router's queue.
const DATAGRAM_BUFFER_BYTES: usize = 128 << 10;
/// Maximum number of concurrent streams per member and stream type.
const MEMBER_STREAMS_MAX: u32 = 256;
/// Ping interval of an idle connection. Pings are most of the cost of an
/// idle node; iroh allows no interval above 5 s.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// iroh allows no longer idle timeout for a path.
const PATH_IDLE_MAX: Duration = Duration::from_secs(15);
/// The dialler pings a little earlier. With equal intervals the pings of both ends cross.
const DIALLER_KEEP_ALIVE: Duration = Duration::from_millis(4_850);

/// Why a connection is closed. Sent as the QUIC error code, so the order is fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The exchange is complete.
    Done,
    /// The close frame carries a [`PeerRefusal`].
    Refused,
    /// A second connection to the peer takes precedence.
    Duplicate,
    /// The closing node is shutting down.
    Shutdown,
    /// The peer is no longer a member.
    NotMember,
    /// The peer violated the protocol.
    Protocol,
}

impl CloseReason {
    const ALL: [Self; 6] = [
        Self::Done,
        Self::Refused,
        Self::Duplicate,
        Self::Shutdown,
        Self::NotMember,
        Self::Protocol,
    ];

    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    fn from_code(code: VarInt) -> Option<Self> {
        let at = usize::try_from(code.into_inner()).ok()?;
        Self::ALL.get(at).copied()
    }
}

/// How a connection ended, from the local point of view.
#[derive(Debug, Clone)]
pub(crate) enum ConnectionEnd {
    /// The peer refused the local node.
    Refused(PeerRefusal),
    /// The peer closed the connection.
    Closed(CloseReason),
    /// A timeout, a transport error or a local close.
    Failed(String),
}

/// Why a dial has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    /// The node runs, and takes no connection now.
    #[error("it refuses connections; it may be paused")]
    Refused,
    #[error("{0}")]
    Failed(String),
}

impl From<ConnectingError> for DialError {
    fn from(error: ConnectingError) -> Self {
        match &error {
            ConnectingError::ConnectionError {
                source: ConnectionError::ConnectionClosed(close),
                ..
            } if close.error_code == TransportErrorCode::CONNECTION_REFUSED => Self::Refused,
            _ => Self::Failed(format!("{error:#}")),
        }
    }
}

/// Builds the QUIC settings for one end of a connection. After the handshake, the shorter `idle_max`
/// of the two ends applies.
fn quic_config(
    controllers: &Arc<TolerantCubicFactory>,
    keep_alive: Duration,
    idle_max: Duration,
    initial_rtt: Duration,
) -> QuicTransportConfig {
    QuicTransportConfig::builder()
        .congestion_controller_factory(controllers.clone())
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .receive_window(VarInt::from_u32(UNTRUSTED_WINDOW_BYTES))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .initial_rtt(initial_rtt)
        .keep_alive_interval(keep_alive)
        .default_path_keep_alive_interval(keep_alive)
        .default_path_max_idle_timeout(idle_max.min(PATH_IDLE_MAX))
        .max_idle_timeout(IdleTimeout::try_from(idle_max).ok())
        .build()
}

/// The node's QUIC endpoint.
#[derive(Debug, Clone)]
pub(crate) struct QuicTransport {
    endpoint: Endpoint,
    listen: SocketAddr,
    tunnels: Arc<TunnelHub>,
    proxy: Option<TcpProxy>,
    controllers: Arc<TolerantCubicFactory>,
    /// Whether a handshake has had a long initial round trip; see [`probe_pace`].
    may_close_slowly: Arc<AtomicBool>,
    /// The addresses beyond a router that iroh has been given.
    public_addrs: Arc<tokio::sync::Mutex<Vec<SocketAddr>>>,
}

impl QuicTransport {
    /// Opens the port.
    pub(crate) async fn bind(key: &NodeKey, listen: SocketAddr) -> Result<Self, PeersError> {
        let failed = |why: String| PeersError::Bind { addr: listen, why };
        let tunnels = Arc::new(TunnelHub::new(key).map_err(|e| failed(e.to_string()))?);
        let controllers = Arc::default();
        let mut builder = Endpoint::builder(presets::Minimal)
            .add_custom_transport(tunnels.clone())
            .path_selector(Arc::new(DirectPathSelector))
            .dns_resolver(DnsResolver::builder().disable_fallback().build())
            .relay_mode(RelayMode::Disabled)
            .portmapper_config(PortmapperConfig::Disabled)
            .secret_key(SecretKey::from_bytes(&key.seed()))
            .alpns(vec![ALPN_PEER.to_vec(), ALPN_JOIN.to_vec()])
            .transport_config(quic_config(
                &controllers,
                KEEP_ALIVE,
                timeouts::CONNECTION,
                FIRST_RTT,
            ))
            .clear_ip_transports()
            .bind_addr(listen)
            .map_err(|e| failed(e.to_string()))?;
        // A wildcard address also binds the second IP family, if available.
        if listen.ip().is_unspecified() {
            let other = match listen.ip() {
                IpAddr::V4(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
                IpAddr::V6(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            };
            let opts = BindOpts::default().set_is_required(false);
            builder = builder
                .bind_addr_with_opts(SocketAddr::new(other, listen.port()), opts)
                .map_err(|e| failed(e.to_string()))?;
        }

        let endpoint = builder.bind().await.map_err(|e| failed(e.to_string()))?;
        Ok(Self {
            endpoint,
            listen,
            tunnels,
            proxy: None,
            controllers,
            may_close_slowly: Arc::default(),
            public_addrs: Arc::default(),
        })
    }

    /// Makes tunnels try a proxy beside the direct way.
    pub(crate) fn with_proxy(self, proxy: Option<TcpProxy>) -> Self {
        Self { proxy, ..self }
    }

    /// Returns the settings of a dial that waits for `limit`.
    fn dial_options(&self, limit: Duration) -> ConnectOptions {
        let idle_max = limit.max(timeouts::CONNECTION);
        let config = quic_config(&self.controllers, DIALLER_KEEP_ALIVE, idle_max, FIRST_RTT);
        ConnectOptions::new().with_transport_config(config)
    }

    /// Waits until a path of some connection turns out to carry only small packets.
    pub(crate) async fn await_black_hole(&self) {
        self.controllers.black_holes.notified().await;
    }

    pub(crate) fn tunnels(&self) -> &TunnelHub {
        &self.tunnels
    }

    /// Returns the bound address.
    pub(crate) fn local_addr(&self) -> SocketAddr {
        let mut bound = self.endpoint.bound_sockets().into_iter();
        let same_family = bound.find(|addr| addr.is_ipv4() == self.listen.is_ipv4());
        same_family.unwrap_or(self.listen)
    }

    /// Returns the local addresses to advertise.
    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        let local = self.local_addr();
        if !local.ip().is_unspecified() {
            return vec![local];
        }
        let mut addrs: Vec<_> = self.endpoint.addr().ip_addrs().copied().collect();
        address_rank::sort_by_routes(&mut addrs);
        addrs.truncate(ADDRS_MAX);
        addrs
    }

    /// Offers up to `most` of these addresses for punching holes, besides the machine's own.
    pub(crate) async fn set_public_addrs(&self, mut addrs: Vec<SocketAddr>, most: usize) {
        let mut offered = self.public_addrs.lock().await;
        let known = self.endpoint.addr();
        addrs.retain(|addr| offered.contains(addr) || known.ip_addrs().all(|known| known != addr));
        addrs.truncate(most);
        for gone in offered.iter().filter(|addr| !addrs.contains(addr)) {
            self.endpoint.remove_external_addr(gone).await;
        }
        for new in addrs.iter().filter(|addr| !offered.contains(addr)) {
            self.endpoint.add_external_addr(*new).await;
        }
        *offered = addrs;
    }

    /// Connects to a member through other members. [`crate::peers::routing::forwarding`] must have a route.
    pub(crate) async fn dial_forwarded(
        &self,
        node: NodeId,
        limit: Duration,
    ) -> Result<QuicConnection, DialError> {
        let addr = TransportAddr::Custom(tunnel::forwarded_addr(HopId::of(node)));
        self.handshake(node, vec![addr], ALPN_PEER, self.dial_options(limit), limit)
            .await
    }

    /// Connects to a node at these addresses: by UDP, or else through a tunnel on TCP.
    pub(crate) async fn dial(
        &self,
        node: NodeId,
        addrs: &[SocketAddr],
        alpn: &[u8],
        limit: Duration,
    ) -> Result<QuicConnection, DialError> {
        let first = self.dial_once(node, addrs, alpn, limit).await?;
        if alpn == ALPN_PEER
            && let Some((TransportAddr::Ip(addr), rtt)) = first.current_path()
            && let Some(initial_rtt) = probe_pace::choose_initial_round_trip(addr.ip(), rtt)
        {
            return Ok(self.redial(first, addr, initial_rtt).await);
        }
        Ok(first)
    }

    /// Replaces a new connection with one that has another initial round trip, or else keeps it.
    async fn redial(
        &self,
        first: QuicConnection,
        addr: SocketAddr,
        initial_rtt: Duration,
    ) -> QuicConnection {
        self.may_close_slowly.store(true, Ordering::Relaxed);
        let config = quic_config(
            &self.controllers,
            DIALLER_KEEP_ALIVE,
            timeouts::CONNECTION,
            initial_rtt,
        );
        let options = ConnectOptions::new()
            .with_transport_config(config)
            .with_additional_alpns(vec![probe_pace::encode_alpn(initial_rtt)]);
        // A third is about four measured round trips. The acceptor waits longer for the first hello.
        let addrs = vec![TransportAddr::Ip(addr)];
        let limit = initial_rtt / 3;
        let second = self.handshake(first.node(), addrs, ALPN_PEER, options, limit);
        let Ok(second) = second.await else {
            return first;
        };
        first.close(CloseReason::Duplicate);
        second
    }

    async fn dial_once(
        &self,
        node: NodeId,
        addrs: &[SocketAddr],
        alpn: &[u8],
        limit: Duration,
    ) -> Result<QuicConnection, DialError> {
        let connect = |addrs| self.handshake(node, addrs, alpn, self.dial_options(limit), limit);
        let udp = || addrs.iter().map(|addr| TransportAddr::Ip(*addr)).collect();
        let own_port = self.local_addr().port();
        let tunnel = async {
            tokio::time::sleep(UDP_HEAD_START).await;
            let mut dials = Vec::new();
            for &addr in addrs {
                dials.push(self.tunnels.dial(node, addr, None, own_port).boxed());
                if self.proxy.is_some() && !addr.ip().is_loopback() {
                    dials.push(
                        self.tunnels
                            .dial(node, addr, self.proxy.as_ref(), own_port)
                            .boxed(),
                    );
                }
            }
            if addrs.is_empty() {
                None
            } else {
                Some(select_ok(dials).await.ok()?.0)
            }
        };
        let tunnel = tokio::select! {
            connected = connect(udp()) => {
                return connected.map_err(|error| match (error, self.tunnels.describe_proxy_failure(node)) {
                    (DialError::Failed(why), Some(proxy)) => DialError::Failed(format!("{why}; {proxy}")),
                    (error, _) => error,
                });
            }
            Some(tunnel) = tunnel => tunnel,
        };
        // The peer may have started only just now.
        let again = tokio::time::timeout(UDP_HEAD_START, connect(udp()));
        if let Ok(connected) = again.await {
            return connected;
        }
        tracing::info!(peer = ?node, "the node does not answer by UDP, so the connection uses TCP");
        connect(vec![TransportAddr::Custom(tunnel)]).await
    }

    async fn handshake(
        &self,
        node: NodeId,
        addrs: Vec<TransportAddr>,
        alpn: &[u8],
        options: ConnectOptions,
        limit: Duration,
    ) -> Result<QuicConnection, DialError> {
        let id = EndpointId::from_bytes(&node.0).map_err(|e| DialError::Failed(e.to_string()))?;
        let to = EndpointAddr::new(id).with_addrs(addrs);
        let connect = async {
            let connecting = self.endpoint.connect_with_opts(to, alpn, options).await;
            let connecting = connecting.map_err(|e| DialError::Failed(format!("{e:#}")))?;
            Ok(QuicConnection(connecting.await?))
        };
        let late = |_| DialError::Failed(format!("no answer in {} s", limit.as_secs()));
        tokio::time::timeout(limit, connect).await.map_err(late)?
    }

    /// Waits for the next connection attempt. Returns `None` after [`Self::close`].
    pub(crate) async fn accept(&self) -> Option<IncomingConnection> {
        let incoming = self.endpoint.accept().await?;
        Some(IncomingConnection(incoming, self.clone()))
    }

    /// Closes the port after sending pending data.
    pub(crate) async fn close(&self) {
        let closing = self.endpoint.close();
        // A handshake without an answer lingers for nine initial round trips.
        if self.may_close_slowly.load(Ordering::Relaxed) {
            let _ends_with_the_process = tokio::time::timeout(timeouts::CLOSE, closing).await;
        } else {
            closing.await;
        }
        self.tunnels.close();
    }
}

/// An unauthenticated connection attempt.
pub(crate) struct IncomingConnection(QuicIncoming, QuicTransport);

impl IncomingConnection {
    /// Refuses the attempt with a single packet.
    pub(crate) fn refuse(self) {
        self.0.refuse();
    }

    /// Validates the address if `is_required`. Returns `None` after sending a QUIC retry.
    pub(crate) fn validated_if(self, is_required: bool) -> Option<Self> {
        if !is_required || self.0.remote_addr_validated() {
            return Some(self);
        }
        match self.0.retry() {
            Ok(()) => None,
            Err(e) => Some(Self(e.into_incoming(), self.1)),
        }
    }

    /// Returns the source address.
    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        match self.0.remote_addr() {
            IncomingAddr::Ip(addr) => Some(addr),
            IncomingAddr::Custom(addr) => tunnel::socket_addr_of(&addr),
            _ => None,
        }
    }

    /// Returns the initial round trip that the dialler asks for.
    fn initial_round_trip(&self) -> Option<Duration> {
        self.0
            .decrypt()?
            .alpns()?
            .find_map(|alpn| probe_pace::decode_alpn(&alpn.ok()?))
    }

    /// Completes the TLS handshake.
    pub(crate) async fn accept(self) -> Result<QuicConnection, String> {
        let accepting = match self.initial_round_trip() {
            None => self.0.accept(),
            Some(initial_rtt) => {
                self.1.may_close_slowly.store(true, Ordering::Relaxed);
                let quic = quic_config(
                    &self.1.controllers,
                    KEEP_ALIVE,
                    timeouts::CONNECTION,
                    initial_rtt,
                );
                let endpoint = &self.1.endpoint;
                let alpns = vec![ALPN_PEER.to_vec()];
                let config = endpoint
                    .create_server_config_builder(alpns)
                    .set_transport_config(quic);
                self.0.accept_with(Arc::new(config.build()))
            }
        };
        let accepted = accepting.map_err(|e| e.to_string())?.await;
        accepted.map(QuicConnection).map_err(|e| format!("{e:#}"))
    }
}

/// The amount of data exchanged with a peer.
#[derive(Debug, Clone, Copy, Default)]
pub struct PeerTraffic {
    /// Bytes received from the peer.
    pub received: u64,
    /// Bytes sent to the peer.
    pub sent: u64,
}

impl PeerTraffic {
    /// Returns the sums for each direction.
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            received: self.received + other.received,
            sent: self.sent + other.sent,
        }
    }
}

/// A connection to a node with an authenticated key. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct QuicConnection(iroh::endpoint::Connection);

impl QuicConnection {
    /// Returns the peer's node id.
    pub(crate) fn node(&self) -> NodeId {
        NodeId(*self.0.remote_id().as_bytes())
    }

    /// Returns whether the connection uses the join protocol.
    pub(crate) fn is_join(&self) -> bool {
        self.0.alpn() == ALPN_JOIN
    }

    /// Returns whether the local node dialled.
    pub(crate) fn is_dialler(&self) -> bool {
        self.0.side() == Side::Client
    }

    /// Returns the address and the round-trip time of the path in use.
    fn current_path(&self) -> Option<(TransportAddr, Duration)> {
        let paths = self.0.paths();
        let selected = paths.iter().find(|path| path.is_selected());
        let path = selected.or_else(|| paths.iter().next())?;
        Some((path.remote_addr().clone(), path.rtt()))
    }

    /// Returns the peer's current address.
    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        match self.current_path()?.0 {
            TransportAddr::Ip(addr) => Some(addr),
            TransportAddr::Custom(addr) => tunnel::socket_addr_of(&addr),
            _ => None,
        }
    }

    /// Returns the peer's current address, if the packets travel by UDP.
    pub(crate) fn udp_addr(&self) -> Option<SocketAddr> {
        match self.current_path()?.0 {
            TransportAddr::Ip(addr) => Some(addr),
            _ => None,
        }
    }

    /// Returns whether the packets travel through other members.
    pub(crate) fn is_forwarded(&self) -> bool {
        matches!(self.current_path(), Some((TransportAddr::Custom(addr), _)) if tunnel::is_forwarded(&addr))
    }

    /// Queues a datagram, and drops the oldest ones if the queue is full.
    pub(crate) fn send_datagram(&self, datagram: Bytes) {
        let _counts_as_lost = self.0.send_datagram(datagram);
    }

    /// Waits for a datagram. Returns `None` at the end of the connection.
    pub(crate) async fn read_datagram(&self) -> Option<Bytes> {
        self.0.read_datagram().await.ok()
    }

    /// Returns the current round-trip time.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        Some(self.current_path()?.1)
    }

    /// Returns the bytes that congestion control allows in flight.
    pub(crate) fn congestion_window(&self) -> Option<u64> {
        let paths = self.0.paths();
        Some(paths.iter().find(|path| path.is_selected())?.stats().cwnd)
    }

    /// Estimates the bytes a second that the connection can send, from its congestion window.
    pub(crate) fn send_rate(&self) -> Option<u64> {
        let paths = self.0.paths();
        let stats = paths.iter().find(|path| path.is_selected())?.stats();
        let micros = u64::try_from(stats.rtt.as_micros()).ok()?;
        stats.cwnd.saturating_mul(1_000_000).checked_div(micros)
    }

    /// Returns whether the UDP path in use carries only small packets.
    pub(crate) fn is_in_black_hole(&self) -> bool {
        let paths = self.0.paths();
        let path = paths.iter().find(|path| path.is_selected() && path.is_ip());
        path.and_then(|path| self.0.congestion_state(path.id()))
            .is_some_and(congestion::is_black_hole)
    }

    /// Returns the time that the peer has to prove its membership, or to ask for one.
    pub(crate) fn hello_timeout(&self) -> Duration {
        timeouts::with_round_trips(timeouts::HELLO, self.rtt().unwrap_or_default())
    }

    /// Returns the total UDP bytes received and sent.
    pub(crate) fn traffic_bytes(&self) -> PeerTraffic {
        let stats = self.0.stats();
        PeerTraffic {
            received: stats.udp_rx.bytes,
            sent: stats.udp_tx.bytes,
        }
    }

    /// Raises the stream and buffer limits once the peer has proved membership.
    pub(crate) fn trust(&self) {
        self.0.set_receive_window(MEMBER_WINDOW_BYTES.into());
        let streams = VarInt::from_u32(MEMBER_STREAMS_MAX);
        self.0.set_max_concurrent_bi_streams(streams);
        self.0.set_max_concurrent_uni_streams(streams);
    }

    /// Derives a 32-byte secret from the TLS session.
    pub(crate) fn exporter(&self, label: &[u8]) -> Result<[u8; 32], String> {
        let mut secret = [0; 32];
        self.0
            .export_keying_material(&mut secret, label, b"")
            .map_err(|_| "the session has no keys".to_owned())?;
        Ok(secret)
    }

    /// Opens a bidirectional stream.
    pub(crate) async fn open_bi(&self) -> io::Result<(SendStream, RecvStream)> {
        let (send, recv) = self.0.open_bi().await?;
        Ok(self.wrap(send, recv))
    }

    /// Accepts the next bidirectional stream.
    pub(crate) async fn accept_bi(&self) -> io::Result<(SendStream, RecvStream)> {
        let (send, recv) = self.0.accept_bi().await?;
        Ok(self.wrap(send, recv))
    }

    fn wrap(&self, send: noq::SendStream, recv: noq::RecvStream) -> (SendStream, RecvStream) {
        let send = SendStreamKind::Quic(send);
        let recv = RecvStreamKind::Quic(recv);
        let rtt = self.rtt().unwrap_or_default();
        (SendStream::new(send, rtt), RecvStream::new(recv, rtt))
    }

    /// Opens a unidirectional stream.
    pub(crate) async fn open_uni(&self) -> io::Result<SendStream> {
        let stream = SendStreamKind::Quic(self.0.open_uni().await?);
        Ok(SendStream::new(stream, self.rtt().unwrap_or_default()))
    }

    /// Accepts the next unidirectional stream.
    pub(crate) async fn accept_uni(&self) -> io::Result<RecvStream> {
        let stream = RecvStreamKind::Quic(self.0.accept_uni().await?);
        Ok(RecvStream::new(stream, self.rtt().unwrap_or_default()))
    }

    /// Closes the connection.
    pub(crate) fn close(&self, why: CloseReason) {
        self.0.close(why.code(), b"");
    }

    /// Closes the connection with a refusal.
    pub(crate) fn refuse(&self, why: &PeerRefusal) {
        self.0
            .close(CloseReason::Refused.code(), &wire::encode(why));
    }

    /// Waits for the end of the connection.
    pub(crate) async fn ended(&self) -> ConnectionEnd {
        match self.0.closed().await {
            ConnectionError::ApplicationClosed(close) => {
                match CloseReason::from_code(close.error_code) {
                    Some(CloseReason::Refused) => ConnectionEnd::Refused(
                        wire::decode(&close.reason).unwrap_or(PeerRefusal::Malformed),
                    ),
                    Some(why) => ConnectionEnd::Closed(why),
                    None => ConnectionEnd::Failed(close.to_string()),
                }
            }
            other => ConnectionEnd::Failed(other.to_string()),
        }
    }
}
