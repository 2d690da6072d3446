//! Tests for bulk connections: authentication, stream semantics and failures.

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::*;
use crate::peers::key::random;
use crate::peers::lanes::{Badge, SERVED_MAX};

/// Restarts the node until its port number is also free for TCP.
async fn with_tcp(mut node: Node) -> Node {
    while !node.peers.open_tcp().await {
        node = node.restart().await;
    }
    node
}

/// Two members whose TCP ports are open.
async fn two() -> (Node, Node) {
    let a = with_tcp(Node::found("a").await).await;
    let b = with_tcp(Node::join("b", &a.ticket(1).await).await).await;
    until("link", || a.has_link(&b) && b.has_link(&a)).await;
    (a, b)
}

/// Opens a request on a bulk connection.
async fn lane(from: &Node, to: &Node) -> (SendStream, RecvStream) {
    let opened = async {
        loop {
            let (mut send, recv) = from.peers.request_bytes(to.id(), true).await.unwrap();
            if recv.is_lane() {
                return (send, recv);
            }
            send.finish();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within(opened).await.expect("a lane")
}

async fn turned(mut lane: (SendStream, RecvStream), bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    lane.0.write_all(bytes).await?;
    lane.0.finish();
    let mut answer = Vec::new();
    lane.1.read_to_end(&mut answer).await?;
    answer.reverse();
    Ok(answer)
}

/// Returns the number of bulk connections from `of` served by `at`.
fn served(at: &Node, of: &Node) -> usize {
    let link = at.peers.core.link(of.id());
    link.map_or(0, |l| SERVED_MAX - l.lanes.places())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_asked_on_lanes_is_answered_as_on_the_link() {
    let (a, b) = two().await;
    let large: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
    for (from, to) in [(&a, &b), (&b, &a)] {
        for len in [0, 1, 131_067, 131_068, 131_069, 262_140, large.len()] {
            let bytes = &large[..len];
            assert!(turned(lane(from, to).await, bytes).await.unwrap() == bytes);
        }
        // The server attributes the connection to the right member.
        assert!(served(to, from) > 0);
    }
    // Requests beyond the pool size wait for a free connection.
    let all = (0..40_u8).map(|n| {
        let (a, b) = (&a, &b);
        async move {
            let opened = a.peers.request_bytes(b.id(), false).await.unwrap();
            assert!(opened.1.is_lane());
            let bytes = vec![n; 200_000];
            assert!(turned(opened, &bytes).await.unwrap() == bytes);
        }
    });
    within(futures::future::join_all(all)).await.expect("all");
    // Idle connections close on the client and the server.
    for link in a.peers.core.links() {
        link.lanes.tidy(Duration::ZERO);
    }
    until("closed", || served(&b, &a) == 0).await;
    assert!(turned(lane(&a, &b).await, b"again").await.unwrap() == b"again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_breaks_off_on_a_lane_is_no_whole_and_others_go_on() {
    let (a, b) = two().await;
    for _ in 0..10 {
        // A truncated response is an error.
        let mut part = Vec::new();
        let (mut send, mut recv) = lane(&a, &b).await;
        send.write_all(BREAK_OFF).await.unwrap();
        send.finish();
        assert!(recv.read_to_end(&mut part).await.is_err());
        // A truncated request gets no response.
        let (mut send, mut recv) = lane(&a, &b).await;
        send.write_all(&[1; 300_000]).await.unwrap();
        drop(send);
        assert!(recv.read_to_end(&mut Vec::new()).await.is_err());
        // The client drops the response midway.
        let (mut send, mut recv) = lane(&a, &b).await;
        send.write_all(&[2; 3_000_000]).await.unwrap();
        send.finish();
        recv.read_exact(&mut [0; 1000]).await.unwrap();
        drop((send, recv));
        assert!(turned(lane(&a, &b).await, b"next").await.unwrap() == b"next");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspending_closes_idle_and_busy_connections_until_the_next_dial() {
    let (a, b) = two().await;
    let busy = lane(&a, &b).await;
    until("a full pool", || served(&b, &a) == SERVED_MAX / 2).await;
    until("closed", || {
        a.peers.suspend_bulk_connections(b.id());
        served(&b, &a) == 0
    })
    .await;
    assert!(turned(busy, b"cut").await.is_err());
    let fallback = a.peers.request_bytes(b.id(), false).await.unwrap();
    assert!(turned(fallback, b"next").await.unwrap() == b"next");
    assert!(turned(lane(&a, &b).await, b"again").await.unwrap() == b"again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lanes_end_with_the_link() {
    let (a, b) = two().await;
    for (from, to) in [(&a, &b), (&b, &a)] {
        let (mut send, mut recv) = lane(from, to).await;
        send.write_all(&[1; 300_000]).await.unwrap();
        a.peers.set_cut(b.id(), true);
        let read = within(recv.read_to_end(&mut Vec::new())).await;
        assert!(read.expect("at once").is_err());
        // Bulk connections do not bypass a block.
        until("cut", || !from.has_link(to)).await;
        assert!(from.peers.request_bytes(to.id(), false).await.is_err());
        a.peers.set_cut(b.id(), false);
        until("mended", || a.has_link(&b) && b.has_link(&a)).await;
    }
    let (mut send, mut recv) = lane(&b, &a).await;
    send.write_all(&[1; 300_000]).await.unwrap();
    a.peers.forget(b.id(), Vec::new()).await.unwrap();
    let read = within(recv.read_to_end(&mut Vec::new())).await;
    assert!(read.expect("at once").is_err());
    // A forgotten node's key is refused.
    let late = knock(&a, a.id(), &b.config.key).await;
    assert!(late.is_empty(), "{late:?}");
}

/// Connects with `key`, expecting the node `expects`. Returns the bytes received after the
/// handshake.
async fn knock(at: &Node, expects: NodeId, key: &NodeKey) -> Vec<u8> {
    let config = Badge::new(key).unwrap().client(expects).unwrap();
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
async fn strangers_get_no_lane_and_leave_nothing() {
    let (a, b) = two().await;
    let stranger = NodeKey::draw().unwrap();
    assert!(knock(&a, a.id(), &stranger).await.is_empty());
    // The right client at the wrong node.
    assert!(knock(&a, b.id(), &b.config.key).await.is_empty());
    // A member receives the empty welcome response.
    assert_eq!(knock(&a, a.id(), &b.config.key).await, [0; 4]);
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
    assert!(turned(lane(&b, &a).await, b"abc").await.unwrap() == b"abc");
    assert!(a.has_link(&b) && b.has_link(&a));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_no_tcp_port_is_asked_over_the_link_at_once() {
    let a = Node::found("a").await;
    let b = Node::join("b", &a.ticket(1).await).await;
    // The listener accepts connections and never responds.
    let mute = TcpListener::bind(b.peers.local_addr()).await;
    until("link", || a.has_link(&b) && b.has_link(&a)).await;
    let began = std::time::Instant::now();
    for (from, to) in [(&a, &b), (&b, &a)] {
        for n in 0..100_u32 {
            let opened = from.peers.request_bytes(to.id(), n % 2 == 0).await.unwrap();
            assert!(!opened.1.is_lane());
            let bytes = n.to_le_bytes();
            assert!(turned(opened, &bytes).await.unwrap() == bytes);
        }
    }
    assert!(began.elapsed() < DEADLINE);
    drop(mute);
}
