//! Routes the requests of members by kind, and serves the git objects that a member lacks.
//!
//! Runs on the I/O runtime; reading the repository happens on blocking threads.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;
use tokio_util::io::SyncIoBridge;

use super::request_wire::{PeerRequestKind, read_request};
use super::{
    NodeInner, copies, forward, messages, objects, read_only, replicas, retention, settings,
};
use crate::base::id::{NodeId, Oid};
use crate::peers::{PeerRequestHandler, RecvStream, SendStream};
use crate::replicator::exchange;
use crate::store::incoming::IncomingError;
use crate::transfer;

/// Timeout for the header of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of requests served concurrently. Further requests wait.
const CONCURRENT_REQUESTS: usize = 8;

static SERVE_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_REQUESTS);

/// Routes incoming requests from members by request kind.
#[derive(Debug)]
pub(super) struct PeerRequestRouter(pub(super) std::sync::Weak<NodeInner>);

#[async_trait]
impl PeerRequestHandler for PeerRequestRouter {
    async fn serve(&self, peer: NodeId, mut request: RecvStream, reply: SendStream) {
        let Some(node) = self.0.upgrade() else { return };
        let begin =
            async { io::Result::Ok((request.read_u32_le().await?, request.read_u8().await?)) };
        let Ok(Ok((len, kind))) = tokio::time::timeout(HEADER_TIMEOUT, begin).await else {
            return;
        };
        if let Err(error) = route_request(node, peer, (len, kind), request, reply).await {
            tracing::debug!(peer = %peer.short(), kind, %error, "cannot serve a request");
        }
    }
}

async fn route_request(
    node: Arc<NodeInner>,
    peer: NodeId,
    (len, kind): (u32, u8),
    mut request: RecvStream,
    reply: SendStream,
) -> io::Result<()> {
    match PeerRequestKind::from_byte(kind) {
        Some(PeerRequestKind::Chunks) => {
            let request = transfer::read_request(len, kind, &mut request).await?;
            node.transfers.serve(peer, request, reply).await;
        }
        Some(PeerRequestKind::Copies) => copies::serve(node, peer, len, request, reply).await?,
        Some(PeerRequestKind::Settings) => settings::serve(node, peer, len, request, reply).await?,
        Some(PeerRequestKind::Publish) => {
            let _permit = SERVE_PERMITS.acquire().await.map_err(io::Error::other)?;
            read_only::serve_publish(node, len, request, reply).await?;
        }
        Some(PeerRequestKind::Replicas) => replicas::serve(node, peer, len, request, reply).await?,
        Some(PeerRequestKind::Forward) => forward::serve(node, peer, len, request, reply).await?,
        Some(PeerRequestKind::Consent) => {
            retention::consent::serve(node, len, request, reply).await?;
        }
        Some(PeerRequestKind::Time) => {
            retention::time_inquiry::serve(node, len, request, reply).await?;
        }
        Some(PeerRequestKind::Inquiry) => {
            retention::inquiry::serve(node, peer, len, request, reply).await?;
        }
        Some(PeerRequestKind::Claims) => {
            super::placement::exchange::serve(node, len, request, reply).await?;
        }
        Some(PeerRequestKind::Inventory) => {
            super::inventory::wire::serve(node, peer, len, request, reply).await?;
        }
        Some(PeerRequestKind::Message) => messages::serve(&node, peer, len, request, reply).await?,
        Some(PeerRequestKind::ContentById) => {
            let _permit = SERVE_PERMITS.acquire().await.map_err(io::Error::other)?;
            objects::serve(node, len, request, reply).await?;
        }
        Some(PeerRequestKind::GitObjects) => {
            let _permit = SERVE_PERMITS.acquire().await.map_err(io::Error::other)?;
            let task = tokio::task::spawn_blocking(move || serve_fetch(&node, len, request, reply));
            let objects = task.await??;
            tracing::debug!(peer = %peer.short(), objects, "served");
        }
        None => {
            return Err(io::Error::other(
                "unknown kind; the peer may run a newer cellfs",
            ));
        }
    }
    Ok(())
}

fn serve_fetch(
    node: &NodeInner,
    len: u32,
    request: RecvStream,
    reply: SendStream,
) -> io::Result<u32> {
    let request = read_request(len, &mut SyncIoBridge::new(request))?;
    let mut to = io::BufWriter::with_capacity(64 << 10, SyncIoBridge::new(reply));
    let want: Vec<Oid> = request.want.iter().map(|b| Oid::from(*b)).collect();
    let volume = node.volume(&request.volume);
    let want = match &volume {
        Some(v) => v.servable_heads(&want),
        None => Vec::new(),
    };
    let count = u32::try_from(want.len()).map_err(io::Error::other)?;
    to.write_all(&count.to_le_bytes())?;
    for id in &want {
        to.write_all(id.as_slice())?;
    }
    // Flush now to show liveness: enumerating the missing objects can be slow.
    to.flush()?;
    let sent = match volume {
        Some(v) if !want.is_empty() => {
            let (repo, withheld) = (&**v.repo(), v.withheld_blobs().map_err(io::Error::other)?);
            let (is_withheld, removals) = (|id: &Oid| withheld.contains(id), repo.removals());
            let sent = exchange::send_missing_except(
                repo,
                v.cache(),
                &want,
                &request.have,
                &is_withheld,
                &mut to,
            );
            let warning = match &sent {
                // After a prune during the request, the peer asks again.
                Err(IncomingError::Objects(cause)) if removals == repo.removals() => {
                    Some(format!("cannot send changes to other nodes: {cause}"))
                }
                _ => None,
            };
            v.set_warning("send", warning);
            sent.map_err(io::Error::other)?
        }
        _ => 0,
    };
    to.flush()?;
    let mut inner = to.into_inner().map_err(io::IntoInnerError::into_error)?;
    inner.shutdown()?;
    Ok(sent)
}
