//! Groups on a transport that states a small largest frame.

use std::task::{Context, Poll};

use bytes::Bytes;

use super::*;
use crate::transport::{FRAME_BYTES_MIN, MemoryTransport, conformance};

/// A larger frame stops the node, which then fails the test.
struct NarrowTransport(MemoryTransport, usize);

impl GossipTransport for NarrowTransport {
    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    fn frame_bytes_max(&self) -> usize {
        self.1
    }

    fn send(&mut self, to: SocketAddr, frame: Bytes) {
        assert!(frame.len() <= self.1, "a frame of {} bytes", frame.len());
        self.0.send(to, frame);
    }

    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<(SocketAddr, Bytes)>> {
        self.0.poll_recv(cx)
    }
}

fn narrow(network: &MemoryNetwork, number: usize) -> NodeBuilder {
    let transport = NarrowTransport(network.transport(), FRAME_BYTES_MIN);
    builder(network, &format!("n{number}")).transport(transport)
}

/// Starts nodes with 64 keys each, and waits until all have all keys.
async fn converge(count: usize, loss: f64) {
    let network = network(1);
    network.set_conditions(LinkConditions {
        loss,
        ..LinkConditions::default()
    });
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..count {
        let node = narrow(&network, number).seeds(Vec::from_iter(nodes.last().map(Node::addr)));
        let add = |node: NodeBuilder, key| node.state(format!("key {key:02}"), number.to_string());
        nodes.push((0..64).fold(node, add).start().await.unwrap());
    }
    for node in &nodes {
        let mut unknown = count - 1;
        while unknown > 0 {
            let event = timeout(120 * SECOND, node.events().next()).await.unwrap();
            let Some(Event::Joined(member)) = event else {
                panic!("{event:?}");
            };
            let values = member.state.values();
            assert_eq!(
                values.filter(|value| **value == member.name[1..]).count(),
                64
            );
            unknown -= 1;
        }
    }
    assert!(nodes.iter().all(|node| node.health() == Health::Green));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; packaging/test.sh --full runs it"]
async fn two_hundred_nodes_with_64_keys_converge_through_frames_of_512_bytes() {
    converge(200, 0.0).await;
}

#[tokio::test(start_paused = true)]
async fn small_frames_converge_despite_loss() {
    converge(50, 0.1).await;
}

#[tokio::test(start_paused = true)]
async fn the_largest_input_crosses_a_lossy_link_in_small_frames() {
    let network = network(2);
    network.set_conditions(LinkConditions {
        loss: 0.1,
        ..LinkConditions::default()
    });
    let text = |letter: char, bytes| letter.to_string().repeat(bytes);
    let add = |node: NodeBuilder, key| node.state(text(key, 256), text(key, 4096));
    let first = ('a'..='g').fold(narrow(&network, 0), add);
    let first = first.start().await.unwrap();
    let second = narrow(&network, 1).seeds([first.addr()]);
    let second = second.start().await.unwrap();
    until("they meet", || alive(&first) + alive(&second) == 4).await;
    assert_eq!(second.member("n0"), first.member("n0"));

    drain(&second);
    let body: Bytes = (0..251).cycle().take(limits::BODY_BYTES_MAX).collect();
    let echo = async {
        let Some(Event::Message(message)) = second.events().next().await else {
            panic!("no message");
        };
        second.reply_raw(&message, &message.tag, message.body.clone())
    };
    let asked = first
        .broadcast_raw(&text('t', 256), body.clone())
        .replies(1);
    let (receipt, _) = tokio::join!(asked.timeout(20 * SECOND).into_future(), echo);
    assert_eq!(receipt.unwrap().replies[0].body, body);
}

#[tokio::test(start_paused = true)]
async fn a_narrow_transport_passes_the_shared_suite() {
    let network = network(3);
    conformance::check(async |addr: Option<SocketAddr>| {
        let old = addr.and_then(|addr| network.transport_at(addr));
        NarrowTransport(old.unwrap_or_else(|| network.transport()), 1200)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_transport_below_the_smallest_frame_is_refused() {
    let transport = NarrowTransport(network(4).transport(), FRAME_BYTES_MIN - 1);
    let started = Node::builder().transport(transport).start().await;
    assert!(matches!(started, Err(Error::Settings(_))));
}
