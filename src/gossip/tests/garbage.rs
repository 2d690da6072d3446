//! Frames that no well-behaved member sends.

use super::*;
use crate::protocol::frame::{FrameCodec, GOSSIP_FRAME_VERSION};
use crate::protocol::{AwaitedAnswers, GossipProtocol, MemberIdentity, ProtocolSetup};
use crate::transport::{FRAME_BYTES_MAX, FRAME_BYTES_MIN};

fn protocol(port: u16, frame_bytes_max: usize) -> GossipProtocol {
    let mut config = Config::lan();
    config.flood_members_max = 0;
    GossipProtocol::new(ProtocolSetup {
        identity: MemberIdentity {
            name: port.to_string().into(),
            addr: ([10, 0, 0, 1], port).into(),
        },
        group: String::new(),
        generation: 1,
        config,
        state: [("key".to_owned(), "value".to_owned())].into(),
        random_seed: 1,
        frame_bytes_max,
    })
}

#[test]
fn a_million_random_frames_change_nothing_but_two_counters() {
    let mut node = protocol(1, FRAME_BYTES_MAX);
    let from = ([10, 0, 0, 2], 2).into();
    let before = format!("{node:?}");
    let mut rng = fastrand::Rng::with_seed(1);
    let mut noise = vec![0; 1 << 21];
    rng.fill(&mut noise);
    for start in 0..1_000_000 {
        node.receive(from, &noise[start..][..rng.usize(..200)], SECOND);
    }
    assert_eq!(node.metrics.malformed_frames, 1_000_000);
    node.metrics = GossipMetrics::default();
    assert_eq!(format!("{node:?}"), before);
}

/// A correct checksum takes the damage past the framing, into the protocol.
#[test]
fn damaged_frames_with_a_correct_checksum_cause_no_panic() {
    let codec = FrameCodec::new("", 0, FRAME_BYTES_MAX);
    let mut rng = fastrand::Rng::with_seed(2);
    let addr = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
    let mut accepted = 0;
    for frame_bytes_max in [FRAME_BYTES_MIN, FRAME_BYTES_MAX].repeat(30) {
        let mut nodes = [0, 1].map(|port| protocol(port, frame_bytes_max));
        nodes[1].join(addr(0));
        for step in 0..40 {
            let now = SECOND * step / 4;
            let from = usize::from(step % 2 == 0);
            let _ = nodes[from].set_state("step", Some(&step.to_string()), now);
            let (awaited, bytes) = match step {
                9 => (AwaitedAnswers::Replies(SECOND), 600),
                _ => (AwaitedAnswers::Nothing, 0),
            };
            let _ = nodes[from].broadcast("tag", &vec![0; bytes].into(), awaited, now);
            while let Some(event) = nodes[from].events.pop(None) {
                if let Event::Message(message) = event
                    && let Some(address) = message.reply_to
                {
                    nodes[from]
                        .reply(address, "tag", message.body, now)
                        .unwrap();
                }
            }
            nodes[from].tick(now);
            for (_, frame) in nodes[from].take_frames(now).into_iter().take(4) {
                let node = &mut nodes[1 - from];
                let from = addr(from.try_into().unwrap());
                node.receive(from, &frame, now);
                let mut damaged = frame.to_vec();
                let at = rng.usize(5..damaged.len());
                // The largest number that a varint can hold, or a random byte.
                let huge = [255, 255, 255, 255, 255, 255, 255, 255, 255, 1];
                let patch = if rng.bool() { &huge[..] } else { &[rng.u8(..)] };
                damaged.splice(at..=at, patch.iter().copied());
                let damaged = codec.seal(damaged);
                accepted += usize::from(codec.decode(&damaged).is_ok());
                node.receive(from, &damaged, now);
            }
        }
    }
    assert!(accepted > 500, "{accepted}");
}

#[tokio::test(start_paused = true)]
async fn other_versions_and_other_groups_are_skipped_and_counted() {
    let network = network(3);
    let nodes = group(&network, 2, Config::lan()).await;
    for version in [1, GOSSIP_FRAME_VERSION - 1, GOSSIP_FRAME_VERSION + 1] {
        let frame = FrameCodec::new("", 0, FRAME_BYTES_MAX).seal(vec![0, 0, 0, 0, version, 42]);
        network.transport().send(nodes[0].addr(), frame);
    }
    let stranger = builder(&network, "stranger").group("other");
    let stranger = stranger.seeds([nodes[0].addr()]).start().await.unwrap();
    let metrics = nodes[0].metrics();
    assert_eq!(metrics.newer_frames, 3);
    assert!(metrics.malformed_frames > 0);
    assert_eq!((alive(&nodes[0]), alive(&stranger)), (2, 1));
}
