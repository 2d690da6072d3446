//! A member forwards only what comes from members.

use cellfs_base::sync::lock;

use super::*;
use crate::peers::connections::transport::ALPN_PEER;
use crate::peers::routing::route::HopId;

const PACKET: [u8; 6] = *b"packet";

fn make_datagram(route: &[NodeId]) -> bytes::Bytes {
    let header = [0, 0, u8::try_from(route.len()).unwrap()];
    let hops = route.iter().flat_map(|node| HopId::of(*node).0);
    header.into_iter().chain(hops).chain(PACKET).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn packets_of_strangers_and_of_forgotten_members_are_not_forwarded() {
    let middle = PeerTestNode::found("middle").await;
    let ticket = middle.ticket(3).await;
    let a = PeerTestNode::join("a", &ticket).await;
    let b = PeerTestNode::join("b", &ticket).await;
    let former = PeerTestNode::join("former", &ticket).await;
    until("the links", || middle.peers.connected().len() == 3).await;
    former.peers.shutdown().await;
    middle.peers.forget(former.id(), Vec::new()).await.unwrap();
    until("the links of a", || {
        a.peers.core.link(middle.id()).is_some()
    })
    .await;
    let link = a.peers.core.link(middle.id()).unwrap();

    let any = "127.0.0.1:0".parse().unwrap();
    let at = [middle.peers.core.transport.local_addr()];
    let outsiders = [NodeKey::generate().unwrap(), former.config.key.clone()];
    let mut kept = Vec::new();
    for key in &outsiders {
        let transport = QuicTransport::bind(key, any).await.unwrap();
        let conn = transport
            .dial(middle.id(), &at, ALPN_PEER, DEADLINE)
            .await
            .unwrap();
        conn.send_datagram(make_datagram(&[key.node(), middle.id(), b.id()]));
        conn.send_datagram(make_datagram(&[b.id(), middle.id(), a.id()]));
        link.conn
            .send_datagram(make_datagram(&[key.node(), a.id(), middle.id(), b.id()]));
        kept.push((transport, conn));
    }
    for (_, conn) in &kept {
        conn.ended().await;
    }
    // The members may also forward packets of their own, while they dial each other.
    let list_senders = |node: &PeerTestNode| {
        let delivered = lock(&node.peers.core.forwarding.delivered);
        let ours = delivered.iter().filter(|delivery| delivery.1 == PACKET);
        Vec::from_iter(ours.map(|delivery| delivery.0))
    };
    until("the links of b", || {
        b.peers.core.link(middle.id()).is_some()
    })
    .await;
    link.conn
        .send_datagram(make_datagram(&[a.id(), middle.id(), b.id()]));
    until("the packet of a member", || !list_senders(&b).is_empty()).await;
    assert_eq!(list_senders(&b), [HopId::of(a.id())]);
    assert_eq!(list_senders(&a), []);
}
