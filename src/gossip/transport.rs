//! How frames travel between nodes: the trait, its implementations, and their shared test suite.

pub mod conformance;
mod memory;
mod pool;
mod quic;
mod sockets;
pub(crate) mod tcp;
pub(crate) mod tls;

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

pub use bytes::Bytes;

pub use self::memory::{LinkConditions, MemoryNetwork, MemoryTransport};
pub use self::sockets::{SocketProtocols, SocketTransport};

/// The largest frame. It fits in one UDP datagram.
pub const FRAME_BYTES_MAX: usize = 63 << 10;

/// Carries whole frames between addresses.
///
/// A transport may drop, repeat and reorder frames, because the protocol repairs all three. It must
/// not change a frame. Encryption and admission are the transport's job.
/// [`conformance::check`] tests an implementation.
pub trait GossipTransport: Send + 'static {
    /// Returns the address at which this transport receives.
    fn local_addr(&self) -> SocketAddr;

    /// Queues a frame of up to [`FRAME_BYTES_MAX`] bytes, or drops it. Must not block.
    fn send(&mut self, to: SocketAddr, frame: Bytes);

    /// Returns the next frame, with an address at which its sender receives. `None` stops the node.
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<(SocketAddr, Bytes)>>;

    /// Releases the address, so that a new transport can take it.
    fn close(self: Box<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(std::future::ready(()))
    }
}
