//! Tests with several nodes in a process, connected over loopback.
//!
//! The only timing assertions are generous deadlines.

mod admission;
mod bulk_connections;
mod duplicates;
mod flow;
mod forwarders;
mod garbage;
mod hooks;
mod large_cell;
#[cfg(feature = "benchmarks")]
mod measure;
mod state;
mod tickets;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::sync::lock;
use futures::future::BoxFuture;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::test_kit::{loopback_config as config, wait_until as until};

/// Timeout for awaited conditions.
const DEADLINE: Duration = Duration::from_secs(90);
const HOUR: Duration = Duration::from_secs(3600);

/// Replies with the reversed request. Aborts the reply midway for `BREAK_OFF`.
struct ReversingHandler;
const BREAK_OFF: &[u8] = b"break off";

impl PeerRequestHandler for ReversingHandler {
    fn serve(
        &self,
        _: NodeId,
        mut request: RecvStream,
        mut reply: SendStream,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut bytes = Vec::new();
            if request.read_to_end(&mut bytes).await.is_ok() {
                if bytes == BREAK_OFF {
                    let _ = reply.write_all(&[7; 200_000]).await;
                    return;
                }
                bytes.reverse();
                let _ = reply.write_all(&bytes).await;
                let _ = reply.shutdown().await;
            }
        })
    }
}

/// A running node with a temporary state directory.
struct PeerTestNode {
    config: PeerConfig,
    peers: Arc<PeerNetwork>,
    events: Arc<Mutex<Vec<PeerEvent>>>,
    dir: TempDir,
}

impl PeerTestNode {
    async fn found(name: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let config = config(&dir, name);
        let cell = CellMembership::found(&config.key, dir.path(), name).unwrap();
        Self::start(dir, config, cell).await
    }

    async fn start(dir: TempDir, config: PeerConfig, cell: CellMembership) -> Self {
        let (peers, mut from) =
            PeerNetwork::start(config.clone(), cell, Arc::new(ReversingHandler))
                .await
                .unwrap();
        let events = Arc::new(Mutex::new(Vec::new()));
        let to = Arc::clone(&events);
        tokio::spawn(async move {
            while let Some(event) = from.recv().await {
                lock(&to).push(event);
            }
        });
        Self {
            config,
            peers,
            events,
            dir,
        }
    }

    /// Joins with a ticket and starts the new node.
    async fn join(name: &str, ticket: &InviteTicket) -> Self {
        let dir = TempDir::new().unwrap();
        let config = config(&dir, name);
        let cell = CellMembership::join_with_ticket(&config, &ticket.to_string())
            .await
            .unwrap();
        Self::start(dir, config, cell).await
    }

    /// Like [`Self::join`], for a node that advertises no address, so that it dials the first link.
    async fn join_unlisted(name: &str, ticket: &InviteTicket) -> Self {
        let dir = TempDir::new().unwrap();
        let mut config = config(&dir, name);
        config.reach.advertise = vec!["127.0.0.1:0".parse().unwrap()];
        let cell = CellMembership::join_with_ticket(&config, &ticket.to_string())
            .await
            .unwrap();
        Self::start(dir, config, cell).await
    }

    /// Tries to join a new node with the ticket text.
    async fn try_join(ticket: &str) -> Result<CellMembership, PeersError> {
        let dir = TempDir::new().unwrap();
        CellMembership::join_with_ticket(&config(&dir, "try"), ticket).await
    }

    async fn ticket(&self, uses: u32) -> InviteTicket {
        self.peers.invite(uses, HOUR).await.unwrap()
    }

    /// Restarts the node on a new port.
    async fn restart(self) -> Self {
        let Self {
            config, peers, dir, ..
        } = self;
        peers.shutdown().await;
        drop(peers);
        let cell = CellMembership::load(&config.key, dir.path()).unwrap();
        Self::start(dir, config, cell).await
    }

    fn id(&self) -> NodeId {
        self.peers.node()
    }

    fn has_link(&self, to: &Self) -> bool {
        self.peers.connected().iter().any(|(n, _)| *n == to.id())
    }

    fn state_of(&self, node: NodeId) -> Option<MemberState> {
        let members = self.peers.members();
        members
            .into_iter()
            .find(|m| m.node == node)
            .map(|m| m.state)
    }

    fn saw(&self, wanted: impl Fn(&PeerEvent) -> bool) -> usize {
        lock(&self.events).iter().filter(|e| wanted(e)).count()
    }

    fn heard(&self, author: &Self, payload: &[u8]) -> usize {
        self.saw(|e| matches!(e, PeerEvent::Announce { author: a, payload: p } if *a == author.id() && p == payload))
    }

    fn value(&self, of: &Self, key: &str) -> Option<String> {
        self.peers.states().get(&of.id())?.get(key).cloned()
    }

    /// Serves `GET /v1/node` for this node.
    async fn info_server(&self) -> SocketAddr {
        serve_info(self.peers.node_info()).await
    }
}

async fn serve_info(info: NodeInfo) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let json = serde_json::to_string(&info).unwrap();
    let answer = format!(
        "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{json}",
        json.len()
    );
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = [0; 512];
            let _ = stream.read(&mut head).await;
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    addr
}

async fn within<T>(task: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(DEADLINE, task).await.ok()
}

/// Sends a request to `to` and returns the response.
async fn ask(from: &PeerTestNode, to: &PeerTestNode, bytes: &[u8]) -> Vec<u8> {
    let (mut send, mut recv) = from.peers.open_stream(to.id()).await.unwrap();
    send.write_all(bytes).await.unwrap();
    send.shutdown().await.unwrap();
    let mut answer = Vec::new();
    recv.read_to_end(&mut answer).await.unwrap();
    answer
}
