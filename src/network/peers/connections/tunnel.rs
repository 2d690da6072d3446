//! Carries QUIC packets over TLS on TCP, between nodes that cannot exchange UDP. Also passes
//! packets between iroh and [`crate::peers::routing::forwarding`].
//!
//! To iroh a tunnel is one more path, so links, joins and their checks work unchanged inside it.
//! Invariant: a tunnel grants nothing. Its TLS handshake only proves the key under which its
//! packets are filed. Full queues drop packets, as a router would. Tasks: one for each tunnel.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use cellfs_base::config::TcpProxy;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::timeouts;
use cellfs_gossip::transport::tcp;
use cellfs_gossip::transport::tls::{TlsIdentity, peer_key};
use iroh::endpoint::transports::{
    CustomEndpoint, CustomSender, CustomTransport, RecvInfo, Transmit,
};
use iroh_base::CustomAddr;
use n0_watcher::{Direct, Watchable};
use noq::udp::RecvMeta;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::server::StartHandshake;
use tokio_rustls::{TlsConnector, TlsStream};
use tokio_util::sync::CancellationToken;

use super::bulk_connections::{ALPN_BULK, tolerate_loss};
use super::handshake_permits::AddressLimiter;
use super::http_proxy;
use crate::peers::membership::key::NodeKey;
use crate::peers::routing::route::HopId;

const ALPN_TUNNEL: &[u8] = b"cellfs/tunnel/1";
/// Marks tunnel addresses among iroh's custom addresses.
const TRANSPORT_ID: u64 = u64::from_be_bytes(*b"cellfs/t");
/// Marks the address of a member whose packets other members forward.
const FORWARDED_ID: u64 = u64::from_be_bytes(*b"cellfs/f");
/// Longer than the pings of an idle link are apart.
const IDLE_MAX: Duration = Duration::from_secs(20);
const QUEUE_PACKETS_MAX: usize = 1024;
/// Accepted tunnels of members, and of other nodes such as joiners.
const MEMBER_TUNNELS_MAX: usize = 4096;
const STRANGER_TUNNELS_MAX: usize = 256;
/// iroh batches packets only as far as every transport allows, so a lower value would slow UDP.
const SEGMENTS_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("64 is not zero");

type TunnelPacket = (CustomAddr, Bytes);

/// The open tunnels of one endpoint.
#[derive(Debug)]
pub(crate) struct TunnelHub {
    /// Also the identity of the bulk connections.
    pub(crate) identity: TlsIdentity,
    queues: Arc<TunnelQueues>,
    arrivals: mpsc::Sender<TunnelPacket>,
    /// Taken when iroh binds the transport.
    inbox: Mutex<Option<mpsc::Receiver<TunnelPacket>>>,
    /// The packets that iroh sends to forwarded addresses.
    pub(crate) forwarded_outbox: tokio::sync::Mutex<mpsc::Receiver<(HopId, Bytes)>>,
    members: Arc<Semaphore>,
    strangers: Arc<Semaphore>,
    per_address: AddressLimiter,
    /// Why the proxy has last failed to connect to each node.
    proxy_failures: Mutex<HashMap<NodeId, String>>,
    closed: CancellationToken,
}

impl Drop for TunnelHub {
    fn drop(&mut self) {
        self.close();
    }
}

/// Returns the address that the other end of a tunnel listens on.
pub(super) fn socket_addr_of(addr: &CustomAddr) -> Option<SocketAddr> {
    let data = (addr.id() == TRANSPORT_ID).then(|| addr.data())?;
    let (_, addr): (NodeId, SocketAddr) = postcard::from_bytes(data).ok()?;
    Some(addr)
}

/// Returns the address of a member behind any route.
pub(super) fn forwarded_addr(member: HopId) -> CustomAddr {
    CustomAddr::from_parts(FORWARDED_ID, &member.0)
}

pub(crate) fn is_forwarded(addr: &CustomAddr) -> bool {
    addr.id() == FORWARDED_ID
}

impl TunnelHub {
    pub(crate) fn new(key: &NodeKey) -> io::Result<Self> {
        let (arrivals, inbox) = mpsc::channel(QUEUE_PACKETS_MAX);
        let (forwarded, forwarded_outbox) = mpsc::channel(QUEUE_PACKETS_MAX);
        Ok(Self {
            identity: TlsIdentity::new(&key.seed())?,
            queues: Arc::new(TunnelQueues {
                tunnels: Mutex::default(),
                forwarded,
            }),
            forwarded_outbox: forwarded_outbox.into(),
            arrivals,
            inbox: Mutex::new(Some(inbox)),
            members: Arc::new(Semaphore::new(MEMBER_TUNNELS_MAX)),
            strangers: Arc::new(Semaphore::new(STRANGER_TUNNELS_MAX)),
            per_address: AddressLimiter::default(),
            proxy_failures: Mutex::default(),
            closed: CancellationToken::new(),
        })
    }

    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// Hands iroh a packet that other members have forwarded.
    pub(crate) fn deliver_forwarded(&self, from: HopId, packet: Bytes) {
        let _dropped_if_full = self.arrivals.try_send((forwarded_addr(from), packet));
    }

    /// Opens a tunnel to a node. `own_port` is the port that the local node listens on.
    pub(crate) async fn dial(
        &self,
        node: NodeId,
        addr: SocketAddr,
        proxy: Option<&TcpProxy>,
        own_port: u16,
    ) -> io::Result<CustomAddr> {
        let mut config = self.identity.client(ALPN_TUNNEL, node.0)?;
        // The port hands clients with this name to the peer network, and not to HTTP.
        config.alpn_protocols.push(ALPN_BULK.to_vec());
        let stream = match proxy {
            Some(proxy) => {
                let stream = http_proxy::connect(proxy, &addr.to_string()).await;
                let mut failures = lock(&self.proxy_failures);
                match &stream {
                    Ok(_) => failures.remove(&node),
                    Err(error) => failures.insert(node, error.to_string()),
                };
                stream?
            }
            None => TcpStream::connect(addr).await?,
        };
        tcp::configure(&stream)?;
        tolerate_loss(&stream);
        let tls = TlsConnector::from(Arc::new(config));
        let mut stream = tls.connect(ServerName::from(addr.ip()), stream).await?;
        if stream.get_ref().1.alpn_protocol() != Some(ALPN_TUNNEL) {
            return Err(io::Error::other("it takes no tunnel on this port"));
        }
        stream.write_u16(own_port).await?;
        stream.flush().await?;
        self.run(node, addr, stream.into(), ())
    }

    /// Returns why the proxy has failed, if it did at the last dial of a node.
    pub(crate) fn describe_proxy_failure(&self, node: NodeId) -> Option<String> {
        lock(&self.proxy_failures).get(&node).cloned()
    }

    /// Returns whether a TLS client asks for a tunnel.
    pub(crate) fn is_wanted(begun: &StartHandshake<TcpStream>) -> bool {
        let offered = begun.client_hello().alpn();
        offered.is_some_and(|mut names| names.any(|name| name == ALPN_TUNNEL))
    }

    /// Accepts a tunnel, and returns after the handshake.
    pub(crate) async fn accept(
        &self,
        begun: StartHandshake<TcpStream>,
        is_member: impl FnOnce(NodeId) -> bool,
    ) -> io::Result<()> {
        tcp::configure(&begun.io)?;
        tolerate_loss(&begun.io);
        let ip = begun.io.peer_addr()?.ip().to_canonical();
        let config = Arc::new(self.identity.server(ALPN_TUNNEL, |_| true)?);
        let handshake = async {
            let mut stream = begun.into_stream(config).await?;
            io::Result::Ok((stream.read_u16().await?, stream))
        };
        let (port, stream) = timeout(timeouts::SLOW_HANDSHAKE, handshake).await??;
        let node = NodeId(peer_key(stream.get_ref().1).ok_or(io::ErrorKind::InvalidData)?);
        let busy = || io::Error::other("too many tunnels are open");
        let (slots, place) = if is_member(node) {
            (&self.members, None)
        } else {
            let place = self.per_address.acquire(Some(ip)).ok_or_else(busy)?;
            (&self.strangers, Some(place))
        };
        let slot = slots.clone().try_acquire_owned().map_err(|_| busy())?;
        let addr = SocketAddr::new(ip, port);
        self.run(node, addr, stream.into(), (slot, place)).map(drop)
    }

    /// Starts a tunnel's task, which holds `permits`. Packets use the newest tunnel to a peer.
    fn run(
        &self,
        node: NodeId,
        peer_addr: SocketAddr,
        stream: TlsStream<TcpStream>,
        permits: impl Send + 'static,
    ) -> io::Result<CustomAddr> {
        let peer = (node, peer_addr);
        let data = postcard::to_vec(&peer).map_err(io::Error::other)?;
        let addr = CustomAddr::from_parts(TRANSPORT_ID, &data);
        let (queue, packets) = mpsc::channel(QUEUE_PACKETS_MAX);
        lock(&self.queues.tunnels).insert(addr.clone(), queue);
        let queues = self.queues.clone();
        let arrivals = self.arrivals.clone();
        let from = addr.clone();
        tasks::spawn(self.closed.clone().run_until_cancelled_owned(async move {
            let deliver = |packet| async {
                let _fails_after_close = arrivals.send((from.clone(), packet)).await;
            };
            let error = tcp::exchange(stream, packets, IDLE_MAX, deliver).await;
            tracing::debug!(?peer, %error, "a tunnel ended");
            lock(&queues.tunnels).retain(|_, queue| !queue.is_closed());
            drop(permits);
        }));
        Ok(addr)
    }
}

impl CustomTransport for TunnelHub {
    fn bind(&self) -> io::Result<Box<dyn CustomEndpoint>> {
        let inbox = lock(&self.inbox).take();
        Ok(Box::new(TunnelEndpoint {
            inbox: inbox.ok_or(io::ErrorKind::AddrInUse)?,
            queues: self.queues.clone(),
            local_addrs: Watchable::default(),
        }))
    }
}

/// The sending queues.
#[derive(Debug)]
struct TunnelQueues {
    tunnels: Mutex<HashMap<CustomAddr, mpsc::Sender<Bytes>>>,
    forwarded: mpsc::Sender<(HopId, Bytes)>,
}

impl CustomSender for TunnelQueues {
    fn is_valid_send_addr(&self, addr: &CustomAddr) -> bool {
        addr.id() == TRANSPORT_ID || is_forwarded(addr)
    }

    fn poll_send(
        &self,
        _: &mut Context<'_>,
        to: &CustomAddr,
        _: Option<&CustomAddr>,
        transmit: &Transmit<'_>,
    ) -> Poll<io::Result<()>> {
        let size = transmit.segment_size.unwrap_or(usize::MAX).max(1);
        let packets = transmit.contents.chunks(size).map(Bytes::copy_from_slice);
        if let (true, Ok(member)) = (is_forwarded(to), to.data().try_into()) {
            for packet in packets {
                let _dropped_if_full = self.forwarded.try_send((HopId(member), packet));
            }
        } else if let Some(queue) = lock(&self.tunnels).get(to) {
            for packet in packets {
                let _dropped_if_full = queue.try_send(packet);
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[derive(Debug)]
struct TunnelEndpoint {
    inbox: mpsc::Receiver<TunnelPacket>,
    queues: Arc<TunnelQueues>,
    /// Always empty: peers dial the node's ordinary addresses.
    local_addrs: Watchable<Vec<CustomAddr>>,
}

impl CustomEndpoint for TunnelEndpoint {
    fn watch_local_addrs(&self) -> Direct<Vec<CustomAddr>> {
        self.local_addrs.watch()
    }

    fn create_sender(&self) -> Arc<dyn CustomSender> {
        self.queues.clone()
    }

    fn poll_recv(
        &mut self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
        infos: &mut [RecvInfo],
    ) -> Poll<io::Result<usize>> {
        let mut slots = buffers.iter_mut().zip(metas).zip(infos);
        let Some(((buffer, meta), info)) = slots.next() else {
            return Poll::Ready(Ok(0));
        };
        while let Some((from, packet)) = ready!(self.inbox.poll_recv(cx)) {
            if let Some(room) = buffer.get_mut(..packet.len()).filter(|r| !r.is_empty()) {
                room.copy_from_slice(&packet);
                meta.len = packet.len();
                meta.stride = packet.len();
                *info = RecvInfo::new(from, None);
                return Poll::Ready(Ok(1));
            }
        }
        Poll::Pending
    }

    fn max_transmit_segments(&self) -> NonZeroUsize {
        SEGMENTS_MAX
    }
}
