//! Serves incoming bulk connections.
//!
//! Invariants: the handshake refuses a node without a current link. A connection closes with its
//! link, after [`IDLE_SERVED_MAX`] without a request, or after an unfinished request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::timeouts;
use cellfs_gossip::transport::tls::peer_key;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::timeout;
use tokio_rustls::server::StartHandshake;

use super::link::PeerLink;
use crate::peers::connections::bulk_connections::ALPN_BULK;
use crate::peers::connections::bulk_connections::exchange::{
    self, BulkConnection, BulkExchange, HangUpGuard,
};
use crate::peers::connections::streams;
use crate::peers::core::PeerContext;

/// The server's idle timeout, longer than the client's.
const IDLE_SERVED_MAX: Duration = Duration::from_secs(60);

/// Accepts a bulk connection and returns after the handshake.
pub(crate) async fn accept(core: &Arc<PeerContext>, begun: StartHandshake<TcpStream>) {
    let addr = begun.io.peer_addr().ok();
    match timeout(timeouts::BULK_HANDSHAKE, handshake(core, begun)).await {
        Ok(Ok((link, connection, place))) => {
            let task_core = core.clone();
            core.spawn(async move {
                tokio::select! {
                    ended = serve(&task_core, &link, connection) => {
                        tracing::trace!(peer = ?link.node, ?ended, "a bulk connection ended");
                    }
                    _ = link.conn.ended() => {}
                    () = task_core.stopped() => {}
                }
                drop(place);
            });
        }
        Ok(Err(error)) => tracing::debug!(?addr, %error, "cannot open a bulk connection"),
        Err(_) => tracing::debug!(?addr, "bulk connection handshake timed out"),
    }
}

async fn handshake(
    core: &Arc<PeerContext>,
    begun: StartHandshake<TcpStream>,
) -> io::Result<(Arc<PeerLink>, BulkConnection, OwnedSemaphorePermit)> {
    let judge = Arc::downgrade(core);
    let link_of = move |key| judge.upgrade()?.member_link(NodeId(key));
    let identity = &core.transport.tunnels().identity;
    let config = identity.server(ALPN_BULK, move |key| link_of(key).is_some())?;
    let begun = StartHandshake::from_parts(begun.accepted, exchange::configure_socket(begun.io)?);
    let stream = begun.into_stream(Arc::new(config)).await?;
    let link = peer_key(stream.get_ref().1).and_then(|key| core.member_link(NodeId(key)));
    let link = link.ok_or_else(|| io::Error::other("the peer is no longer connected"))?;
    let place = link.bulk.served.clone().try_acquire_owned();
    let place = place.map_err(|_| io::Error::other("the peer has too many bulk connections"))?;
    let mut connection = BulkConnection::new(stream.into(), link.bulk.traffic.clone());
    connection.send_welcome().await?;
    Ok((link, connection, place))
}

async fn serve(
    core: &PeerContext,
    link: &PeerLink,
    mut connection: BulkConnection,
) -> io::Result<()> {
    loop {
        timeout(IDLE_SERVED_MAX, connection.wait_for_request()).await??;
        let (home, back) = oneshot::channel();
        let exchange = BulkExchange::begin(connection, move |connection| {
            // The receiver is gone if the link has ended.
            let _ends_with_it = home.send(connection);
        });
        let _ends_when_this_does = HangUpGuard(Arc::downgrade(&exchange));
        let (reply, request) = streams::of_bulk_exchange(exchange);
        let (reply, request) = link.throttled(reply, request);
        core.handler.serve(link.node, request, reply).await;
        connection = back.await.map_err(io::Error::other)?;
        timeout(timeouts::TRANSFER, connection.complete_exchange()).await??;
    }
}
