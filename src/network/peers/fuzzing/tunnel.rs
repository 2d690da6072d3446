//! Fuzzes the two wrappings of QUIC packets: the frames of a tunnel, and forwarded datagrams.

use std::cell::RefCell;
use std::io::{ErrorKind, IoSliceMut};
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use cellfs_gossip::transport::tcp;
use iroh::endpoint::transports::{CustomEndpoint, CustomTransport, RecvInfo};
use iroh_base::CustomAddr;
use noq::udp::RecvMeta;
use tokio::io::AsyncWriteExt;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use crate::peers::connections::tunnel::TunnelHub;
use crate::peers::membership::key::NodeKey;
use crate::peers::routing::route::{HopId, PieceJoiner, Route};

/// The room that QUIC offers for a packet.
const PACKET_BYTES_MAX: usize = 1500;

thread_local! {
    static RUNTIME: Runtime = Builder::new_current_thread().enable_time().build().expect("a runtime");
    static HUB: TunnelHub = TunnelHub::new(&NodeKey::from_seed([1; 32])).expect("a valid key");
    static ENDPOINT: RefCell<Box<dyn CustomEndpoint>> =
        RefCell::new(HUB.with(TunnelHub::bind).expect("an unbound hub"));
}

/// Returns the frames of a stream that arrives in pieces.
fn read_frames(bytes: &[u8], piece_len: usize) -> Vec<Bytes> {
    let frames = RefCell::new(Vec::new());
    let (mut sender, receiver) = tokio::io::duplex(piece_len);
    let (_outgoing, queue) = mpsc::channel(1);
    let send = async move { sender.write_all(bytes).await };
    let receive = tcp::exchange(receiver, queue, Duration::from_secs(3600), |frame| {
        frames.borrow_mut().push(frame);
        std::future::ready(())
    });
    let both = futures::future::join(send, receive);
    let (sent, end) = RUNTIME.with(|runtime| runtime.block_on(both));
    assert!(sent.is_ok() && end.kind() == ErrorKind::UnexpectedEof);
    frames.into_inner()
}

fn encode_frames(frames: &[Bytes]) -> Vec<u8> {
    let mut stream = Vec::new();
    for frame in frames {
        let len = u16::try_from(frame.len()).expect("a length of 16 bits");
        stream.extend(len.to_be_bytes());
        stream.extend_from_slice(frame);
    }
    stream
}

/// Passes a packet on to QUIC, which must get all of the packet or nothing.
fn deliver(packet: &Bytes) {
    let mut buffer = [0; PACKET_BYTES_MAX];
    let mut metas = [RecvMeta::default()];
    let mut infos = [RecvInfo::new(CustomAddr::from_parts(0, &[]), None)];
    HUB.with(|hub| hub.deliver_forwarded(HopId([1; 8]), packet.clone()));
    let polled = ENDPOINT.with_borrow_mut(|endpoint| {
        let mut context = Context::from_waker(Waker::noop());
        let mut buffers = [IoSliceMut::new(&mut buffer)];
        endpoint.poll_recv(&mut context, &mut buffers, &mut metas, &mut infos)
    });
    let fits = (1..=PACKET_BYTES_MAX).contains(&packet.len());
    assert_eq!(polled.is_ready(), fits);
    assert!(!fits || buffer[..metas[0].len] == packet[..]);
}

/// Checks the stream of a tunnel. The first byte chooses the size of the pieces in which it arrives.
pub fn check_frames(bytes: &[u8]) -> bool {
    let Some((piece_len, stream)) = bytes.split_first() else {
        return false;
    };
    let frames = read_frames(stream, 1 + usize::from(*piece_len));
    frames.iter().for_each(deliver);

    // The frames are all of the stream, except for an unfinished last frame.
    let rest = stream.strip_prefix(encode_frames(&frames).as_slice());
    let rest = rest.expect("the frames have the bytes of the stream");
    if let Some((len, begun)) = rest.split_first_chunk() {
        assert!(begun.len() < usize::from(u16::from_be_bytes(*len)));
    }
    rest.is_empty() && !frames.is_empty()
}

/// Returns a stream with an empty frame, a packet, and a frame that is too long for a packet.
pub fn frame_seeds() -> Vec<Vec<u8>> {
    let frames = [0, 40, PACKET_BYTES_MAX + 1].map(|len| Bytes::from(vec![7; len]));
    vec![[vec![100], encode_frames(&frames)].concat()]
}

/// Checks a list of forwarded datagrams.
pub fn check_datagrams(bytes: &[u8]) -> bool {
    let mut joiner = PieceJoiner::default();
    let mut has_packet = false;
    for datagram in postcard::from_bytes::<Vec<Bytes>>(bytes).unwrap_or_default() {
        let Some((route, piece)) = Route::unwrap(&datagram) else {
            continue;
        };
        assert!(route.step(route.sender(), route.forwarders()[0]).is_some());
        assert_eq!(route.reversed().reversed(), route);
        let Some(packet) = joiner.add(piece) else {
            continue;
        };
        deliver(&packet);
        for wrapped in route.wrap(0, &packet) {
            assert!(Route::unwrap(&wrapped).is_some_and(|(again, _)| again == route));
        }
        has_packet = true;
    }
    has_packet
}

/// Returns the datagrams of a whole packet, and those of a packet in two pieces.
pub fn datagram_seeds() -> Vec<Vec<u8>> {
    let datagram = [&[0, 0, 3][..], &[1; 8], &[2; 8], &[3; 8], b"packet"].concat();
    let (route, _) = Route::unwrap(&datagram.into()).expect("a whole packet with three hops");
    let encode = |len| postcard::to_vec(&route.wrap(1, &vec![7; len])).expect("a list");
    [20, 1200].map(encode).into()
}
