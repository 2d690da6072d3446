//! Nodes of the first release, which read only frames of version 1.

use std::task::{Context, Poll};

use bytes::Bytes;

use super::*;
use crate::protocol::frame::{FrameCodec, GossipMessage};
use crate::transport::{FRAME_BYTES_MAX, MemoryTransport};

/// All frames of a node `old` of commit 3d29ec6 that joins, sets a key, broadcasts and leaves.
const RECORDED_FRAMES: [&str; 5] = [
    "7c5dc20c01cba06b5736faf67e06cba06b5736faf67e0101036f6c64000a000002010000020106726567696f\
     6e010265750200080100ffffffffffffffffff0101cba06b5736faf67e010201",
    "56328f1101cba06b5736faf67e080100ffffffffffffffffff0102cba06b5736faf67e010211507a0e2f5e69\
     d5010101000100c5146e80000000000000000001000100c5146e80000000000000000000",
    "1822638501cba06b5736faf67e000100c5146e80000000010000010000",
    "a20082a701cba06b5736faf67e018e5af8403074db330001001b00cba06b5736faf67e010000020301046c6f\
     61640103302e340300018e5af8403074db330101001501036f6c6401000a000002010374616704626f6479",
    "18db33e401cba06b5736faf67e018e5af8403074db330201001800cba06b5736faf67e010001030401000104\
     646f6e650400000100fdf7dca500000001000103038e5af8403074db33008e5af8403074db33018e5af84030\
     74db330201",
];

fn recorded_frames() -> [Bytes; RECORDED_FRAMES.len()] {
    RECORDED_FRAMES.map(|hex| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    })
}

#[tokio::test(start_paused = true)]
async fn recorded_frames_are_understood() {
    let network = network(1);
    let node = builder(&network, "new").start().await.unwrap();
    let mut old = network.transport();
    for frame in recorded_frames() {
        old.send(node.addr(), frame);
    }
    sleep(SECOND).await;
    let expected = [
        r#"old joined {"region": "eu"}"#,
        r#"old load=Some("0.4")"#,
        "old sent tag",
        "old left: done",
    ];
    assert_eq!(story(&node), expected);
}

#[test]
fn the_same_messages_give_the_recorded_frames_and_the_version_mark() {
    let codec = FrameCodec::new("", hash::hash_bytes(b"old"), FRAME_BYTES_MAX);
    for frame in recorded_frames() {
        let (_, messages) = codec.decode(&frame).unwrap();
        let mut expected = frame[..13].to_vec();
        for message in &messages {
            expected.extend(postcard::to_vec(message).unwrap());
        }
        assert_eq!(expected, frame);
        for message in messages {
            let mut expected = [&frame[..13], &postcard::to_vec(&message).unwrap()].concat();
            if matches!(message, GossipMessage::Heartbeat { .. }) {
                // An empty fetch.
                expected.extend([2, 0]);
            }
            assert_eq!(codec.encode(vec![message]), [codec.seal(expected)]);
        }
    }
}

/// Hides the version mark in both directions. A frame of version 2 stops the node.
struct FirstReleaseTransport(MemoryTransport);

fn remove_mark(frame: &[u8]) -> Bytes {
    assert_eq!(frame[4], 1, "the version");
    let codec = FrameCodec::new("", 0, FRAME_BYTES_MAX);
    let mut unmarked = frame[..13].to_vec();
    for message in codec.decode(frame).unwrap().1 {
        if !matches!(&message, GossipMessage::Fetch(ids) if ids.is_empty()) {
            unmarked.extend(postcard::to_vec(&message).unwrap());
        }
    }
    codec.seal(unmarked)
}

impl GossipTransport for FirstReleaseTransport {
    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    fn send(&mut self, to: SocketAddr, frame: Bytes) {
        self.0.send(to, remove_mark(&frame));
    }

    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<(SocketAddr, Bytes)>> {
        let received = std::task::ready!(self.0.poll_recv(cx));
        Poll::Ready(received.map(|(from, frame)| (from, remove_mark(&frame))))
    }
}

#[tokio::test(start_paused = true)]
async fn a_neighbour_without_the_mark_gets_every_heartbeat_and_no_newer_frame() {
    let network = network(2);
    let mut config = Config::lan();
    config.flood_members_max = 0;
    let mut nodes = group(&network, 24, config).await;
    let old = builder(&network, "old").transport(FirstReleaseTransport(network.transport()));
    let old = old
        .config(config)
        .seeds(addrs(&nodes))
        .start()
        .await
        .unwrap();
    sleep(30 * SECOND).await;
    let before = old.metrics();
    sleep(10 * SECOND).await;
    // A heartbeat has at least 40 bytes.
    let received = old.metrics().received_bytes - before.received_bytes;
    assert!(received >= 10 * 40 * before.neighbors as u64, "{received}");

    // The deaths break the tree, so that broadcasts become overdue.
    nodes.truncate(14);
    for node in &nodes {
        node.broadcast_raw("tag", "").await.unwrap();
    }
    sleep(10 * SECOND).await;
    let messages = story(&old)
        .into_iter()
        .filter(|line| line.ends_with("sent tag"));
    assert_eq!((messages.count(), old.status()), (14, Status::Running));
}
