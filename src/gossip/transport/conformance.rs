//! The test suite that every transport must pass, including transports of other crates.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::{FRAME_BYTES_MAX, FRAME_BYTES_MIN, GossipTransport};
use crate::{GossipConfig, GossipEvent, GossipNode};

/// Ends a step that hangs.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const RESEND_PAUSE: Duration = Duration::from_millis(200);
const BURST: u8 = 200;

/// Tests a transport. `open` returns a new transport: at the given address, or else at a free one.
///
/// # Panics
/// Panics with the name of the first step that fails.
pub async fn check<T: GossipTransport>(mut open: impl AsyncFnMut(Option<SocketAddr>) -> T) {
    let mut a = open(None).await;
    let mut b = open(None).await;
    let largest = a.frame_bytes_max().min(FRAME_BYTES_MAX);
    assert!(
        largest >= FRAME_BYTES_MIN,
        "not true: the largest frame has at least {FRAME_BYTES_MIN} bytes"
    );
    step("frames of all sizes arrive in both directions", async {
        let sizes = [1, 1_100, 1_500, 20_000].into_iter();
        for size in sizes.filter(|size| *size < largest).chain([largest]) {
            carry(&mut a, &mut b, size).await;
            carry(&mut b, &mut a, size).await;
        }
    })
    .await;
    let addr = b.local_addr();
    step("close returns", Box::new(b).close()).await;
    let mut c = open(None).await;
    step("an absent peer does not hold up others", async {
        for _ in 0..2_000 {
            a.send(addr, Bytes::from_static(b"unheard"));
        }
        carry(&mut a, &mut c, 2).await;
    })
    .await;
    step("a new transport at an old address is reached", async {
        let mut b = open(Some(addr)).await;
        carry(&mut a, &mut b, 3).await;
    })
    .await;
    let transports = [open(None).await, open(None).await, open(None).await];
    step("nodes form a group", run_group(transports)).await;
}

async fn step(name: &str, work: impl Future<Output = ()>) {
    assert!(
        timeout(STEP_TIMEOUT, work).await.is_ok(),
        "not true: {name}"
    );
}

/// Sends a frame until it arrives. Earlier steps use other sizes, so their frames are skipped.
async fn carry<T: GossipTransport>(from: &mut T, to: &mut T, size: usize) {
    let frame: Bytes = (0..=u8::MAX).cycle().take(size).collect();
    loop {
        from.send(to.local_addr(), frame.clone());
        while let Ok(received) = timeout(RESEND_PAUSE, poll_fn(|cx| to.poll_recv(cx))).await {
            let (sender, received) = received.expect("the transport stays open");
            if received.len() == size {
                assert!(received == frame, "a frame of {size} bytes was changed");
                assert_eq!(sender, from.local_addr(), "the sender's address");
                return;
            }
        }
    }
}

/// Joins nodes in a chain, and checks state, a burst of broadcasts, and a departure.
async fn run_group<T: GossipTransport>(transports: [T; 3]) {
    let mut nodes: Vec<GossipNode> = Vec::new();
    for transport in transports {
        let seeds = Vec::from_iter(nodes.last().map(GossipNode::addr));
        let builder = GossipNode::builder().config(GossipConfig::lan());
        let node = builder.transport(transport).seeds(seeds).start().await;
        nodes.push(node.expect("the node starts"));
    }

    let first = &nodes[0];
    let last = &nodes[2];
    first.state().set("load", "0.4").await.expect("a valid key");
    while last.lookup(first.name(), "load").is_none() || first.members().len() < 3 {
        sleep(RESEND_PAUSE / 10).await;
    }
    for number in 0..BURST {
        let broadcast = first.broadcast_raw("number", vec![number; 2_000]);
        let acks = if number + 1 == BURST { 2 } else { 0 };
        let sent = broadcast.acks(acks).timeout(STEP_TIMEOUT).await;
        sent.expect("the members confirm");
    }

    let mut numbers = Vec::new();
    while let Some(event) = last.events().next().await {
        match event {
            GossipEvent::Message(message) => numbers.push(message.body[0]),
            GossipEvent::Left { reason, .. } if reason == "done" => break,
            _ => continue,
        }
        if numbers.len() == usize::from(BURST) {
            first.leave("done").await.expect("the node leaves");
        }
    }
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..BURST), "each broadcast once");
}
