//! Replicates ticket verifiers to all members and stores them.
//!
//! A node sends the verifiers that a peer lacks when it issues a ticket, when a link comes up, and
//! when the peer gossips a different digest. Nodes of the first release drop the request.

use std::sync::Arc;

use super::core::PeerContext;
use super::link::{LinkRequestKind, PeerLink};
use super::silence::limit_silence;
use super::streams::{RecvStream, SendStream};
use super::verifier::{TicketTerms, TicketVerifier};
use super::wire::{PeerFrameError, read_frame, write_frame};
use crate::base::clock;
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::timeouts;

/// Large enough for a full set of verifiers.
const FRAME_BYTES_MAX: usize = 1 << 20;

/// Signs and keeps the verifiers of this node's own tickets.
pub(crate) async fn add_own(core: &PeerContext, tickets: impl IntoIterator<Item = TicketTerms>) {
    let signed = tickets
        .into_iter()
        .map(|terms| TicketVerifier::sign(terms, core.key(), core.cell));
    merge(core, signed.collect()).await;
}

/// Adds authentic verifiers, drops expired ones, and stores the set if it changed.
pub(crate) async fn merge(core: &PeerContext, verifiers: Vec<TicketVerifier>) {
    if !lock(&core.verifiers).merge(verifiers, clock::now_ms() / 1000) {
        return;
    }
    core.notify_changed();
    if let Err(error) = core.save_verifiers().await {
        tracing::warn!(%error, "cannot store ticket verifiers; peers send them again after a restart");
    }
}

/// Runs [`send_to`] for all links.
pub(crate) async fn send_to_all(core: Arc<PeerContext>) {
    let sends = core
        .links()
        .into_iter()
        .map(|link| send_to(core.clone(), link));
    futures::future::join_all(sends).await;
}

/// Sends a peer the verifiers that it lacks, and waits until the peer has stored them.
pub(crate) async fn send_to(core: Arc<PeerContext>, link: Arc<PeerLink>) {
    let exchange = async {
        let (mut send, mut recv) = link.open_request(LinkRequestKind::Verifiers).await?;
        let known = read_frame(&mut recv, FRAME_BYTES_MAX).await?;
        let missing = lock(&core.verifiers).missing_from(&known);
        write_frame(&mut send, &missing).await?;
        send.finish();
        read_frame::<()>(&mut recv, FRAME_BYTES_MAX).await
    };
    let outcome = limit_silence(timeouts::CONFIRMATION, exchange).await;
    tracing::trace!(peer = ?link.node, ?outcome, "sent ticket verifiers");
}

/// Serves the other end of [`send_to`].
pub(crate) async fn receive(
    core: &PeerContext,
    from: NodeId,
    mut recv: RecvStream,
    mut send: SendStream,
) -> Result<(), PeerFrameError> {
    let known = lock(&core.verifiers).short_ids();
    write_frame(&mut send, &known).await?;
    let mut verifiers: Vec<TicketVerifier> = read_frame(&mut recv, FRAME_BYTES_MAX).await?;
    // A new member gets the same verifiers from every peer at once; check each signature once.
    verifiers.retain(|v| lock(&core.verifiers).terms(&v.terms.name).is_none());
    // A read-only member must not displace real verifiers with its own.
    verifiers.retain(|v| core.may_write(from) || core.may_write(v.terms.issuer));
    verifiers.retain(|v| v.is_authentic(core.cell));
    merge(core, verifiers).await;
    write_frame(&mut send, &()).await?;
    send.finish();
    Ok(())
}
