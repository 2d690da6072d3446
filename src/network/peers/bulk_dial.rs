//! The client side of bulk connections: takes a connection from the pool of a link, and dials more
//! connections in the background.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::bulk_connections::exchange::{self, BulkConnection, BulkExchange};
use super::bulk_connections::{ALPN_BULK, BulkPool, DIALLED_MAX, PAUSE_MIN};
use super::core::PeerContext;
use super::link::PeerLink;
use crate::base::sync::lock;
use crate::base::timeouts;

/// Members with a longer round-trip time are reached over the link, because a bulk connection idles
/// for a round trip per request.
const RTT_MAX: Duration = Duration::from_millis(10);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(300);

impl BulkPool {
    /// Borrows a connection for a request, if available. A non-urgent request waits for a busy
    /// connection.
    pub(crate) async fn acquire(
        core: &Arc<PeerContext>,
        link: &Arc<PeerLink>,
        is_urgent: bool,
    ) -> Option<Arc<BulkExchange>> {
        let pool = &link.bulk;
        loop {
            let freed = pool.freed.notified();
            let mut freed = std::pin::pin!(freed);
            // Register before checking the pool, so no wake-up is lost.
            freed.as_mut().enable();
            pool.dial_if_needed(core, link);
            {
                let mut ours = lock(&pool.outgoing);
                if ours.is_closed {
                    return None;
                }
                if let Some(connection) = ours.take(is_urgent) {
                    let home = Arc::downgrade(pool);
                    let exchange = BulkExchange::begin(connection, move |connection| {
                        if let Some(pool) = home.upgrade() {
                            pool.release(connection, is_urgent);
                        }
                    });
                    ours.busy.push(Arc::downgrade(&exchange));
                    return Some(exchange);
                }
                if is_urgent || ours.open == 0 {
                    return None;
                }
            }
            freed.await;
        }
    }

    fn dial_if_needed(&self, core: &Arc<PeerContext>, link: &Arc<PeerLink>) {
        {
            let mut ours = lock(&self.outgoing);
            let may = !ours.is_dialling && !ours.is_closed && ours.open < DIALLED_MAX;
            if !may || ours.try_at > Instant::now() {
                return;
            }
            if link.conn.rtt().is_none_or(|rtt| rtt > RTT_MAX) {
                ours.try_at = Instant::now() + PAUSE_MIN;
                return;
            }
            ours.is_dialling = true;
        }
        let (task_core, link) = (core.clone(), link.clone());
        core.spawn(async move {
            tokio::select! {
                () = link.bulk.dial(&task_core, &link) => {}
                _ = link.conn.ended() => {}
                () = task_core.stopped() => {}
            }
        });
    }

    /// Dials until the pool is full or a dial fails.
    async fn dial(&self, core: &PeerContext, link: &PeerLink) {
        loop {
            let dialled = dial(core, link).await;
            let mut ours = lock(&self.outgoing);
            match dialled {
                Ok(connection) if !ours.is_closed => {
                    ours.idle.push((connection, Instant::now()));
                    ours.open += 1;
                    ours.pause = PAUSE_MIN;
                    self.freed.notify_one();
                    if ours.open < DIALLED_MAX {
                        continue;
                    }
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(peer = ?link.node, %error, pause = ?ours.pause, "cannot open a bulk connection");
                    ours.try_at = Instant::now() + ours.pause;
                    ours.pause = (2 * ours.pause).min(PAUSE_MAX);
                }
            }
            ours.is_dialling = false;
            return;
        }
    }
}

/// Returns a member's candidate addresses: the link's address, then the advertised addresses.
fn addrs(core: &PeerContext, link: &PeerLink) -> Vec<SocketAddr> {
    let mut all: Vec<SocketAddr> = link.conn.addr().into_iter().collect();
    for addr in core.addrs_of(link.node) {
        if !all.contains(&addr) {
            all.push(addr);
        }
    }
    all
}

async fn dial(core: &PeerContext, link: &PeerLink) -> io::Result<BulkConnection> {
    let identity = core.tls_identity.as_ref();
    let identity = identity.ok_or_else(|| io::Error::other("no key for TLS"))?;
    let config = identity.client(ALPN_BULK, link.node.0);
    let config = config.map_err(io::Error::other)?;
    let tls = TlsConnector::from(Arc::new(config));
    let mut failed = io::Error::other("no address is known");
    for addr in addrs(core, link) {
        let connection = async {
            let socket = TcpStream::connect(addr).await?;
            let name = ServerName::IpAddress(addr.ip().into());
            let stream = tls
                .connect(name, exchange::configure_socket(socket)?)
                .await?;
            let mut connection = BulkConnection::new(stream.into());
            connection.traffic = link.bulk.traffic.clone();
            // In TLS 1.3 the client finishes before the server has checked the client's key, so
            // wait for confirmation.
            connection.wait_for_welcome().await?;
            io::Result::Ok(connection)
        };
        match timeout(timeouts::BULK_DIAL, connection).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(e)) => failed = e,
            Err(e) => failed = e.into(),
        }
    }
    Err(failed)
}

#[cfg(test)]
impl super::PeerNetwork {
    /// Accepts bulk connections on the TCP port matching the UDP port, like a real node. Returns
    /// false if the port is taken.
    pub(crate) async fn open_tcp(&self) -> bool {
        let Ok(listener) = tokio::net::TcpListener::bind(self.local_addr()).await else {
            return false;
        };
        let core = self.core.clone();
        self.core.spawn(async move {
            while let Some(Ok((socket, _))) = tokio::select! {
                accepted = listener.accept() => Some(accepted),
                () = core.stopped() => None,
            } {
                let core = core.clone();
                tokio::spawn(async move {
                    let hello = tokio_rustls::rustls::server::Acceptor::default();
                    let begun = tokio_rustls::LazyConfigAcceptor::new(hello, socket).await;
                    if let Ok(begun) = begun {
                        super::bulk_serve::accept(&core, begun).await;
                    }
                });
            }
        });
        true
    }

    /// Breaks the outgoing bulk connections. Returns the bytes sent over bulk connections.
    pub(crate) fn break_bulk_connections(&self) -> u64 {
        let links = self.core.links();
        links.iter().for_each(|l| l.bulk.hang_up());
        let sent = |l: &Arc<PeerLink>| {
            l.bulk
                .traffic
                .sent
                .load(std::sync::atomic::Ordering::Relaxed)
        };
        links.iter().map(sent).sum()
    }
}
