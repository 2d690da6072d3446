//! Recorded frames, which notice a change of the messages that has not raised their version.

use bytes::Bytes;

use super::*;
use crate::protocol::frame::FrameCodec;
use crate::transport::FRAME_BYTES_MAX;

/// All frames of a node `old` that joins, sets a key, broadcasts and leaves.
const RECORDED_FRAMES: [&str; 5] = [
    "15fca58b03cba06b5736faf67e06cba06b5736faf67e0101036f6c64000a000002010000020106726567696f\
     6e010265750200080100ffffffffffffffffff0101cba06b5736faf67e010201",
    "6b567bd603cba06b5736faf67e080100ffffffffffffffffff0102cba06b5736faf67e010211507a0e2f5e69\
     d5010101000100c5146e80000000000000000001000100c5146e80000000000000000000",
    "4504051503cba06b5736faf67e000100c5146e80000000010000010000",
    "5ea97dab03cba06b5736faf67e018e5af8403074db330001001b00cba06b5736faf67e010000020301046c6f\
     61640103302e340300018e5af8403074db330101001501036f6c6401000a000002010374616704626f6479",
    "08004b2c03cba06b5736faf67e018e5af8403074db330201001800cba06b5736faf67e010001030401000104\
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
fn the_same_messages_give_the_recorded_frames() {
    let codec = FrameCodec::new("", hash::hash_bytes(b"old"), FRAME_BYTES_MAX);
    for frame in recorded_frames() {
        let (_, messages) = codec.decode(&frame).unwrap();
        assert_eq!(codec.encode(messages), [frame]);
    }
}
