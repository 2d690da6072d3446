//! The interface through which requests of members reach the rest of the node.

use async_trait::async_trait;

use super::transport::{RecvStream, SendStream};
use crate::base::id::NodeId;

/// The application's handler for requests from members.
#[async_trait]
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Serves a request that a member opened with `PeerNetwork::request`. Ends the reply with
    /// [`SendStream::finish`] or `shutdown`; a reply dropped before is seen as broken off. What is
    /// written is sure to be on its way after a flush, or the end.
    async fn serve(&self, peer: NodeId, request: RecvStream, reply: SendStream);
}
