//! How frames travel between nodes: the trait, its implementations, and their shared test suite.

pub mod conformance;
mod memory;
mod pool;
mod quic;
mod sockets;
#[doc(hidden)]
pub mod tcp;
#[doc(hidden)]
pub mod tls;

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

pub use bytes::Bytes;

pub use self::memory::{LinkConditions, MemoryNetwork, MemoryTransport};
pub use self::sockets::{SocketProtocols, SocketTransport};

/// The largest frame. Such a frame fits in one UDP datagram.
pub const FRAME_BYTES_MAX: usize = 63 << 10;
/// The least that a transport may state as its [largest frame](GossipTransport::frame_bytes_max).
pub const FRAME_BYTES_MIN: usize = 512;

/// Carries whole frames between addresses.
///
/// A transport may drop, repeat and reorder frames, because the protocol repairs all three faults. A transport must not
/// change a frame. Encryption and admission are the transport's job. [`conformance::check`] tests an implementation.
pub trait GossipTransport: Send + 'static {
    /// Returns the address at which this transport receives.
    fn local_addr(&self) -> SocketAddr;

    /// Returns the largest frame that the transport carries, at least [`FRAME_BYTES_MIN`]. A node
    /// asks once, at its start, and cuts longer messages into fragments.
    fn frame_bytes_max(&self) -> usize {
        FRAME_BYTES_MAX
    }

    /// Queues or drops a frame of up to [`Self::frame_bytes_max`] bytes. Must not block.
    fn send(&mut self, to: SocketAddr, frame: Bytes);

    /// Returns the next frame, with an address at which the sender receives. `None` stops the node.
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<(SocketAddr, Bytes)>>;

    /// Returns the next address whose node turned out to have another secret. A transport without admission returns no
    /// address. [`crate::GossipNode::joined`] reports the address.
    fn poll_refusal(&mut self, _cx: &mut Context<'_>) -> Poll<SocketAddr> {
        Poll::Pending
    }

    /// Releases the address for a new transport.
    fn close(self: Box<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(std::future::ready(()))
    }
}
