//! The client side of bulk connections: takes a connection from the pool of a link, and dials more
//! connections in the background.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::link::PeerLink;
use crate::peers::connections::bulk_connections::exchange::{self, BulkConnection, BulkExchange};
use crate::peers::connections::bulk_connections::{ALPN_BULK, BulkPool, DIALLED_MAX, PAUSE_MIN};
use crate::peers::core::PeerContext;
use crate::peers::joining::ticket::distinct_addrs;

/// The pauses after failed dials.
const RETRIES: Backoff = Backoff::new(PAUSE_MIN, Duration::from_secs(300));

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
            if !may || ours.try_at > Some(Instant::now()) {
                return;
            }
            let round_trip_max = core.config.bulk_round_trip_max;
            if link.conn.rtt().is_none_or(|rtt| rtt > round_trip_max) {
                ours.try_at = Some(Instant::now() + PAUSE_MIN);
                return;
            }
            ours.is_dialling = true;
        }
        let task_core = core.clone();
        let link = link.clone();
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
                    ours.pause = Duration::ZERO;
                    self.freed.notify_one();
                    if ours.open < DIALLED_MAX {
                        continue;
                    }
                }
                Ok(_) => {}
                Err(error) => {
                    ours.pause = RETRIES.next(ours.pause);
                    tracing::debug!(peer = ?link.node, %error, pause = ?ours.pause, "cannot open a bulk connection");
                    ours.try_at = Some(Instant::now() + ours.pause);
                }
            }
            ours.is_dialling = false;
            return;
        }
    }
}

async fn dial(core: &PeerContext, link: &PeerLink) -> io::Result<BulkConnection> {
    let identity = &core.transport.tunnels().identity;
    let tls = TlsConnector::from(Arc::new(identity.client(ALPN_BULK, link.node.0)?));
    let mut failed = io::Error::other("no address is known");
    let current = link.conn.addr();
    let advertised = core.addrs_of(link.node);
    for addr in distinct_addrs(current.iter().chain(&advertised), usize::MAX) {
        let connection = async {
            let socket = exchange::configure_socket(TcpStream::connect(addr).await?)?;
            let stream = tls.connect(addr.ip().into(), socket).await?;
            let mut connection = BulkConnection::new(stream.into(), link.bulk.traffic.clone());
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
