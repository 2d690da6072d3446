//! Routes the requests of members by kind. Runs on the I/O runtime.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;

use super::{NodeInner, forward};
use crate::base::id::NodeId;
use crate::base::timeouts;
use crate::network::peers::{PeerRequestHandler, RecvStream, SendStream, limit_silence};
use crate::network::transfer;
use crate::services::copies::promises;
use crate::services::replication::fetch_handle::FetchHandle;
use crate::services::request_wire::{PeerRequestKind, read_body};
use crate::services::volumes::publish;
use crate::services::{levels, messages, objects, retention, settings};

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
        let Ok(Ok((len, kind))) = limit_silence(timeouts::REQUEST, begin).await else {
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
        Some(PeerRequestKind::Segment) => {
            let header = limit_silence(timeouts::TRANSFER, read_body(len, &mut request)).await??;
            FetchHandle::deliver_segment(
                node.replication.fetches().values(),
                (peer, header),
                (request, reply),
            );
        }
        Some(PeerRequestKind::Copies) => {
            promises::serve(node.promises.clone(), peer, len, request, reply).await?
        }
        Some(PeerRequestKind::Settings) => {
            settings::serve(node.settings.clone(), peer, len, request, reply).await?
        }
        Some(PeerRequestKind::Publish) => {
            let _permit = SERVE_PERMITS.acquire().await.map_err(io::Error::other)?;
            publish::serve_publish(node.volumes.clone(), len, request, reply).await?;
        }
        Some(PeerRequestKind::Replicas) => {
            levels::serve(node.levels.clone(), peer, len, request, reply).await?
        }
        Some(PeerRequestKind::Forward) => forward::serve(node, peer, len, request, reply).await?,
        Some(PeerRequestKind::Consent) => {
            retention::consent::serve(node.retention.clone(), len, request, reply).await?;
        }
        Some(PeerRequestKind::Time) => {
            retention::time_inquiry::serve(node.retention.clone(), len, request, reply).await?;
        }
        Some(PeerRequestKind::Inquiry) => {
            retention::inquiry::serve(node.retention.clone(), peer, len, request, reply).await?;
        }
        Some(PeerRequestKind::Claims) => {
            crate::services::copies::placement::exchange::serve(
                node.placement.clone(),
                len,
                request,
                reply,
            )
            .await?;
        }
        Some(PeerRequestKind::Inventory) => {
            crate::services::handover::wire::serve(
                node.handover.clone(),
                peer,
                len,
                request,
                reply,
            )
            .await?;
        }
        Some(PeerRequestKind::Message) => {
            messages::serve(&node.messages, peer, len, request, reply).await?
        }
        Some(PeerRequestKind::ContentById) => {
            let _permit = SERVE_PERMITS.acquire().await.map_err(io::Error::other)?;
            objects::serve(node.objects.clone(), len, request, reply).await?;
        }
        Some(kind @ (PeerRequestKind::GitObjects | PeerRequestKind::ObjectStream)) => {
            let asked = async {
                match kind {
                    PeerRequestKind::GitObjects => {
                        read_body(len, &mut request).await.map(|it| (it, None))
                    }
                    _ => read_body(len, &mut request)
                        .await
                        .map(|(it, terms)| (it, Some(terms))),
                }
            };
            let asked = limit_silence(timeouts::REQUEST, asked).await??;
            let _permit = SERVE_PERMITS.acquire().await.map_err(io::Error::other)?;
            let serve = move || {
                crate::services::replication::serve::serve(&node.replication, peer, asked, reply)
            };
            let objects = tokio::task::spawn_blocking(serve).await??;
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
