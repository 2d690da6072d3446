//! Tests for bulk connections: authentication, stream semantics and failures.

use cellfs_gossip::transport::tls::TlsIdentity;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::*;
use crate::peers::connections::bulk_connections::{ALPN_BULK, SERVED_MAX};
use crate::peers::membership::key::random;

/// Restarts the node until its port number is also free for TCP.
async fn with_tcp(mut node: PeerTestNode) -> PeerTestNode {
    while !node.peers.open_tcp().await {
        node = node.restart().await;
    }
    node
}

/// Two members whose TCP ports are open.
async fn two() -> (PeerTestNode, PeerTestNode) {
    let a = with_tcp(PeerTestNode::found("a").await).await;
    let b = with_tcp(PeerTestNode::join("b", &a.ticket(1).await).await).await;
    until("link", || a.has_link(&b) && b.has_link(&a)).await;
    (a, b)
}

/// Like [`two`], for tests that count the connections of a pool. Each link has a pool of its own.
async fn two_with_one_pool() -> (PeerTestNode, PeerTestNode) {
    let a = with_tcp(PeerTestNode::found("a").await).await;
    let b = with_tcp(PeerTestNode::join_unlisted("b", &a.ticket(1).await).await).await;
    until("link", || a.has_link(&b) && b.has_link(&a)).await;
    (a, b)
}

/// Both directions of a request, as the network opens them.
type OpenedStreams = (SendStream, RecvStream);

/// Opens a request on a bulk connection.
async fn open_bulk(from: &PeerTestNode, to: &PeerTestNode) -> OpenedStreams {
    let opened = async {
        loop {
            let (mut send, recv) = from.peers.open_bulk_stream(to.id(), true).await.unwrap();
            if recv.is_bulk() {
                return (send, recv);
            }
            send.finish();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within(opened).await.expect("a lane")
}

async fn round_trip(streams: OpenedStreams, bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let (mut send, mut recv) = streams;
    send.write_all(bytes).await?;
    send.finish();
    let mut answer = Vec::new();
    recv.read_to_end(&mut answer).await?;
    answer.reverse();
    Ok(answer)
}

/// Returns the number of bulk connections from `of` served by `at`.
fn served(at: &PeerTestNode, of: &PeerTestNode) -> usize {
    let link = at.peers.core.link(of.id());
    link.map_or(0, |l| SERVED_MAX - l.bulk.served.available_permits())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_requests_behave_like_link_requests() {
    let (a, b) = two_with_one_pool().await;
    let large: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
    for (from, to) in [(&a, &b), (&b, &a)] {
        for len in [0, 1, 131_067, 131_068, 131_069, 262_140, large.len()] {
            let bytes = &large[..len];
            assert!(round_trip(open_bulk(from, to).await, bytes).await.unwrap() == bytes);
        }
        // The server attributes the connection to the right member.
        assert!(served(to, from) > 0);
    }

    // Requests beyond the pool size wait for a free connection.
    let all = (0..40_u8).map(|n| {
        let a = &a;
        let b = &b;
        async move {
            let opened = a.peers.open_bulk_stream(b.id(), false).await.unwrap();
            assert!(opened.1.is_bulk());
            let bytes = vec![n; 200_000];
            assert!(round_trip(opened, &bytes).await.unwrap() == bytes);
        }
    });
    within(futures::future::join_all(all)).await.expect("all");
    // Idle connections close on the client and the server.
    for link in a.peers.core.links() {
        link.bulk.close_idle(Duration::ZERO);
    }
    until("closed", || served(&b, &a) == 0).await;
    assert!(round_trip(open_bulk(&a, &b).await, b"again").await.unwrap() == b"again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_exchange_fails_without_affecting_later_requests() {
    let (a, b) = two().await;
    for _ in 0..10 {
        // A truncated response is an error.
        let mut part = Vec::new();
        let (mut send, mut recv) = open_bulk(&a, &b).await;
        send.write_all(BREAK_OFF).await.unwrap();
        send.finish();
        assert!(recv.read_to_end(&mut part).await.is_err());
        // A truncated request gets no response.
        let (mut send, mut recv) = open_bulk(&a, &b).await;
        send.write_all(&[1; 300_000]).await.unwrap();
        drop(send);
        assert!(recv.read_to_end(&mut Vec::new()).await.is_err());
        // The client drops the response midway.
        let (mut send, mut recv) = open_bulk(&a, &b).await;
        send.write_all(&[2; 3_000_000]).await.unwrap();
        send.finish();
        recv.read_exact(&mut [0; 1000]).await.unwrap();
        drop((send, recv));
        assert!(round_trip(open_bulk(&a, &b).await, b"next").await.unwrap() == b"next");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspending_closes_idle_and_busy_connections_until_the_next_dial() {
    let (a, b) = two_with_one_pool().await;
    let busy = open_bulk(&a, &b).await;
    until("a full pool", || served(&b, &a) == SERVED_MAX / 2).await;
    until("closed", || {
        a.peers.suspend_bulk_connections(b.id());
        served(&b, &a) == 0
    })
    .await;
    assert!(round_trip(busy, b"cut").await.is_err());
    let fallback = a.peers.open_bulk_stream(b.id(), false).await.unwrap();
    assert!(round_trip(fallback, b"next").await.unwrap() == b"next");
    assert!(round_trip(open_bulk(&a, &b).await, b"again").await.unwrap() == b"again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_connections_close_with_the_link() {
    let (a, b) = two().await;
    for (from, to) in [(&a, &b), (&b, &a)] {
        let (mut send, mut recv) = open_bulk(from, to).await;
        send.write_all(&[1; 300_000]).await.unwrap();
        a.peers.set_blocked(b.id(), true);
        let read = within(recv.read_to_end(&mut Vec::new())).await;
        assert!(read.expect("at once").is_err());
        // Bulk connections do not bypass a block.
        until("cut", || !a.has_link(&b) && !b.has_link(&a)).await;
        assert!(from.peers.open_bulk_stream(to.id(), false).await.is_none());
        a.peers.set_blocked(b.id(), false);
        until("link", || a.has_link(&b) && b.has_link(&a)).await;
    }

    let (mut send, mut recv) = open_bulk(&b, &a).await;
    send.write_all(&[1; 300_000]).await.unwrap();
    a.peers.forget(b.id(), Vec::new()).await.unwrap();
    let read = within(recv.read_to_end(&mut Vec::new())).await;
    assert!(read.expect("at once").is_err());
    // A forgotten node's key is refused.
    let late = try_connect(&a, a.id(), &b.config.key).await;
    assert!(late.is_empty(), "{late:?}");
}

/// Connects with `key`, expecting the node `expects`. Returns the bytes received after the
/// handshake.
async fn try_connect(at: &PeerTestNode, expects: NodeId, key: &NodeKey) -> Vec<u8> {
    let config = TlsIdentity::new(&key.seed())
        .unwrap()
        .client(ALPN_BULK, expects.0)
        .unwrap();
    let addr = at.peers.local_addr();
    let socket = TcpStream::connect(addr).await.unwrap();
    let name = ServerName::IpAddress(addr.ip().into());
    let connected = TlsConnector::from(Arc::new(config)).connect(name, socket);
    let mut came = Vec::new();
    if let Ok(mut stream) = connected.await {
        let _ = stream.write_all(&[0; 100]).await;
        let _ = within(stream.take(4).read_to_end(&mut came))
            .await
            .expect("closed");
    }
    came
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_members_get_no_bulk_connection() {
    let (a, b) = two().await;
    let stranger = NodeKey::generate().unwrap();
    assert!(try_connect(&a, a.id(), &stranger).await.is_empty());
    // The right client at the wrong node.
    assert!(try_connect(&a, b.id(), &b.config.key).await.is_empty());
    // A member receives the empty welcome response.
    assert_eq!(try_connect(&a, a.id(), &b.config.key).await, [0; 4]);
    for n in 0..300_usize {
        let mut bytes: Vec<u8> = (0..10).flat_map(|_| random::<32>().unwrap()).collect();
        bytes.truncate(n);
        if n % 2 == 0 {
            // Send the start of an incomplete `ClientHello`.
            bytes.splice(0..0, [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]);
        }
        let mut socket = TcpStream::connect(a.peers.local_addr()).await.unwrap();
        let _ = socket.write_all(&bytes).await;
    }
    assert_eq!(served(&a, &b), 0);
    assert!(round_trip(open_bulk(&b, &a).await, b"abc").await.unwrap() == b"abc");
    assert!(a.has_link(&b) && b.has_link(&a));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_use_the_link_when_tcp_is_unavailable() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    // The listener accepts connections and never responds.
    let mute = TcpListener::bind(b.peers.local_addr()).await;
    until("link", || a.has_link(&b) && b.has_link(&a)).await;
    let began = Instant::now();
    for (from, to) in [(&a, &b), (&b, &a)] {
        for n in 0..100_u32 {
            let opened = from
                .peers
                .open_bulk_stream(to.id(), n % 2 == 0)
                .await
                .unwrap();
            assert!(!opened.1.is_bulk());
            let bytes = n.to_le_bytes();
            assert!(round_trip(opened, &bytes).await.unwrap() == bytes);
        }
    }
    assert!(began.elapsed() < DEADLINE);
    drop(mute);
}
