//! Tests for two nodes that dial each other, so that a second connection replaces their link.

use super::*;
use crate::peers::connections::transport::{ALPN_PEER, CloseReason};

/// Returns two nodes, the smaller id first, whose link the larger id has dialled.
async fn link_from_larger_id() -> [PeerTestNode; 2] {
    loop {
        let a = PeerTestNode::found("a").await;
        let b = PeerTestNode::join_unlisted("b", &a.ticket(1).await).await;
        if a.id() < b.id() {
            until("link", || a.has_link(&b) && b.has_link(&a)).await;
            return [a, b];
        }
    }
}

/// Dials from the smaller id, and waits until both nodes take that connection for their link.
async fn replace_link(smaller: &PeerTestNode, larger: &PeerTestNode) {
    let core = &smaller.peers.core;
    let addrs = [larger.peers.local_addr()];
    let dialled = core
        .transport
        .dial(larger.id(), &addrs, ALPN_PEER, DEADLINE);
    let conn = dialled.await.unwrap();
    let handshake = core.handshake(&conn).await.unwrap();
    core.spawn(dial::run_link(Arc::clone(core), conn, handshake));

    let is_dialler = |from: &PeerTestNode, to: &PeerTestNode| {
        from.peers.core.link(to.id()).unwrap().conn.is_dialler()
    };
    until("the new link", || {
        is_dialler(smaller, larger) && !is_dialler(larger, smaller)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_requests_outlast_the_replacement_of_their_link() {
    const BYTES: u32 = 500_000;
    let [a, b] = link_from_larger_id().await;
    let first = a.peers.core.link(b.id()).unwrap();
    let forth = a.peers.open_stream(b.id()).await.unwrap();
    let back = b.peers.open_stream(a.id()).await.unwrap();

    replace_link(&a, &b).await;
    let request = vec![7_u8; BYTES as usize];
    for (mut send, mut recv) in [forth, back] {
        send.write_all(&request).await.unwrap();
        send.finish();
        let mut answer = Vec::new();
        recv.read_to_end(&mut answer).await.unwrap();
        assert!(answer == request);
    }

    within(first.conn.ended())
        .await
        .expect("the idle duplicate ends");
    assert_eq!(ask(&a, &b, b"abc").await, b"cba");
    assert!(a.peers.sent(b.id()) >= 2 * u64::from(BYTES));
    for node in [&a, &b] {
        assert_eq!(node.saw(|event| matches!(event, PeerEvent::Down { .. })), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_ends_the_requests_on_a_replaced_link() {
    let [a, b] = link_from_larger_id().await;
    let (_send, mut recv) = b.peers.open_stream(a.id()).await.unwrap();
    replace_link(&a, &b).await;

    a.peers.set_paused(true);
    let read = within(recv.read_to_end(&mut Vec::new())).await;
    assert!(read.expect("the request ends").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_ends_a_duplicate_that_has_outlived_its_link() {
    let [a, b] = link_from_larger_id().await;
    let (_send, mut recv) = b.peers.open_stream(a.id()).await.unwrap();
    replace_link(&a, &b).await;

    // A large cell sets an idle link aside like this.
    let link = a.peers.core.link(b.id()).unwrap();
    assert!(a.peers.core.unregister_link(&link));

    a.peers.set_paused(true);
    let read = within(recv.read_to_end(&mut Vec::new())).await;
    assert!(read.expect("the request ends").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_link_stays_if_the_peer_closes_a_duplicate_at_once_like_an_older_release() {
    let [a, b] = link_from_larger_id().await;
    let ours = a.peers.core.link(b.id()).unwrap();
    let theirs = b.peers.core.link(a.id()).unwrap();
    replace_link(&a, &b).await;

    theirs.conn.close(CloseReason::Duplicate);
    within(ours.conn.ended()).await.expect("the duplicate ends");
    assert_eq!(ask(&a, &b, b"abc").await, b"cba");
    assert_eq!(a.saw(|event| matches!(event, PeerEvent::Down { .. })), 0);
}
