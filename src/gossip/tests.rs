//! Tests of whole groups, on the memory transport in virtual time unless they concern sockets.

mod broadcasts;
mod garbage;
mod joining;
mod lifecycle;
mod membership;
mod reconciliation;
mod recorded;
mod replies;
#[cfg(feature = "eval")]
mod scenarios;
mod small_frames;
mod sockets;

use std::net::SocketAddr;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{sleep, timeout};

use super::*;
use crate::transport::{GossipTransport, LinkConditions, MemoryNetwork};

const SECOND: Duration = Duration::from_secs(1);

/// A network with a delay of 5 ms.
fn network(seed: u64) -> MemoryNetwork {
    let network = MemoryNetwork::new(seed);
    network.set_conditions(LinkConditions {
        delay: Duration::from_millis(5),
        ..LinkConditions::default()
    });
    network
}

fn builder(network: &MemoryNetwork, name: &str) -> NodeBuilder {
    let transport = network.transport();
    let seed = hash::hash_bytes(transport.local_addr().to_string().as_bytes());
    let builder = Node::builder().name(name).transport(transport);
    builder.reproducible(seed, 1)
}

/// Starts nodes named `n0`, `n1` and so on, lets the group settle, and discards its events.
async fn group(network: &MemoryNetwork, count: usize, config: Config) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..count {
        let seeds = Vec::from_iter(nodes.last().map(Node::addr));
        let node = builder(network, &format!("n{number}")).config(config);
        nodes.push(node.seeds(seeds).start().await.unwrap());
    }
    until("all know all", || nodes.iter().all(|n| alive(n) == count)).await;
    sleep(3 * SECOND).await;
    for node in &nodes {
        drain(node);
    }
    nodes
}

fn alive(node: &Node) -> usize {
    let members = node.members().into_iter();
    members
        .filter(|m| m.liveness == MemberLiveness::Alive)
        .count()
}

/// Takes the queued events.
fn drain(node: &Node) -> Vec<Event> {
    std::iter::from_fn(|| node.events().next().now_or_never()?).collect()
}

/// Takes the queued events, in words.
fn story(node: &Node) -> Vec<String> {
    drain(node).into_iter().map(describe).collect()
}

fn describe(event: Event) -> String {
    match event {
        Event::Joined(member) => format!("{} joined {:?}", member.name, member.state),
        Event::Left { member, reason } => format!("{member} left: {reason}"),
        Event::Lost { member } => format!("{member} lost"),
        Event::State { member, key, value } => format!("{member} {key}={value:?}"),
        Event::Message(message) => format!("{} sent {}", message.from, message.tag),
        Event::Lagged { missed } => format!("missed {missed}"),
    }
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            sleep(SECOND / 20).await;
        }
    };
    assert!(timeout(120 * SECOND, met).await.is_ok(), "never: {what}");
}

fn addrs(nodes: &[Node]) -> Vec<SocketAddr> {
    nodes.iter().map(Node::addr).collect()
}
