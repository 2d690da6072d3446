//! The interface through which requests of members reach the rest of the node.

use cellfs_base::id::NodeId;
use futures::future::BoxFuture;

use super::connections::streams::{RecvStream, SendStream};

/// The application's handler for requests from members.
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Serves a request opened with `PeerNetwork::request`. The handler must end the reply with
    /// [`SendStream::finish`] or `shutdown`, or the peer sees an aborted stream. Written bytes may
    /// stay buffered until a flush or the end.
    fn serve(&self, peer: NodeId, request: RecvStream, reply: SendStream) -> BoxFuture<'_, ()>;
}
