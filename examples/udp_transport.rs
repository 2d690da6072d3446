//! A transport of one's own: plain UDP, without encryption, for a trusted network.
//!
//! `cargo run --example udp_transport` runs the shared transport suite on it.

use std::net::SocketAddr;
use std::task::{Context, Poll, ready};

use cellfs::gossip::transport::{Bytes, GossipTransport, conformance};
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;

/// A datagram of this size crosses nearly every network without IP fragments.
const DATAGRAM_BYTES_MAX: usize = 1200;

struct UdpTransport {
    socket: UdpSocket,
    addr: SocketAddr,
    buffer: Vec<u8>,
}

impl UdpTransport {
    async fn bind(addr: SocketAddr) -> std::io::Result<Self> {
        let socket = UdpSocket::bind(addr).await?;
        // `try_send_to` fails until tokio has seen the socket writable once.
        socket.writable().await?;
        Ok(Self {
            addr: socket.local_addr()?,
            socket,
            buffer: vec![0; DATAGRAM_BYTES_MAX],
        })
    }
}

impl GossipTransport for UdpTransport {
    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn frame_bytes_max(&self) -> usize {
        DATAGRAM_BYTES_MAX
    }

    fn send(&mut self, to: SocketAddr, frame: Bytes) {
        // The protocol repairs a dropped frame.
        let _ = self.socket.try_send_to(&frame, to);
    }

    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<(SocketAddr, Bytes)>> {
        let mut frame = ReadBuf::new(&mut self.buffer);
        let from = ready!(self.socket.poll_recv_from(cx, &mut frame)).ok();
        Poll::Ready(from.map(|from| (from, Bytes::copy_from_slice(frame.filled()))))
    }
}

#[tokio::main]
async fn main() {
    // A program would pass the transport to `Node::builder().transport(...)`.
    conformance::check(async |addr: Option<SocketAddr>| {
        let addr = addr.unwrap_or_else(|| ([127, 0, 0, 1], 0).into());
        UdpTransport::bind(addr).await.expect("a free port")
    })
    .await;
    println!("the UDP transport passes the shared suite");
}
