//! Lets tests look into a running network, and disturb it.

use std::net::SocketAddr;
use std::sync::Arc;

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;

use crate::peers::PeerNetwork;
use crate::peers::connections::transport::CloseReason;
use crate::peers::links::bulk_serve;
use crate::peers::links::link::PeerLink;

impl PeerNetwork {
    /// Returns the bound UDP address.
    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.core.transport.local_addr()
    }

    /// Returns the total bytes sent to a member.
    pub(crate) fn sent(&self, to: NodeId) -> u64 {
        self.traffic_bytes(to).map_or(0, |traffic| traffic.sent)
    }

    /// Blocks or unblocks connections to a node, to simulate a partition.
    pub(crate) fn set_blocked(&self, node: NodeId, is_blocked: bool) {
        if is_blocked {
            lock(&self.core.blocked).insert(node);
            if let Some(link) = self.core.link(node) {
                link.conn.close(CloseReason::Shutdown);
            }
        } else {
            lock(&self.core.blocked).remove(&node);
        }
        self.core.notify_changed();
    }

    /// Aborts chitchat, as a panic would.
    pub(crate) fn kill_gossip(&self) {
        if let Some(handle) = &*lock(&self.core.gossip.handle) {
            handle.abort();
        }
    }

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
                        bulk_serve::accept(&core, begun).await;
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
