//! Replicates ticket verifiers to all members and stores them.
//!
//! The verifiers are a replicated set. The issuer of a ticket also offers them to every peer at once.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{clock, format, timeouts};

use super::verifier::{TicketTerms, TicketVerifier};
use crate::peers::connections::silence::limit_silence;
use crate::peers::connections::streams::{RecvStream, SendStream};
use crate::peers::core::PeerContext;
use crate::peers::links::link::LinkRequestKind;
use crate::peers::spreading::gossip::KEY_VERIFIERS;
use crate::peers::spreading::gossip_pace::PUSH_PEERS;
use crate::peers::spreading::set_sync;
use crate::replicated_set::{OfferFormat, OfferOutcome, OfferPace, ReplicatedSet, SetReplica};

/// Every frame of this offer begins with the format version. In the other two frames, that byte is the
/// encoding of `Some` and of `true`, so the receiver must never answer `None` or `false`.
const OFFER: OfferFormat = OfferFormat {
    items_prefix: &[format::CELL],
    // Enough for a full set of verifiers.
    frame_bytes_max: 1 << 20,
};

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

/// Keeps the members' verifiers in step, until shutdown.
pub(crate) async fn replicate(core: Arc<PeerContext>) {
    set_sync::replicate(&core, &VerifierReplica(&core)).await;
}

/// Sends every peer the verifiers that it lacks, and waits until the peers have stored them.
pub(crate) async fn offer_to_all(core: Arc<PeerContext>) {
    let replica = VerifierReplica(&core);
    let links = core.links();
    futures::future::join_all(links.iter().map(|link| replica.offer(link.node))).await;
}

struct VerifierReplica<'a>(&'a PeerContext);

impl SetReplica for VerifierReplica<'_> {
    const GOSSIP_KEY: &'static str = KEY_VERIFIERS;
    // After a new ticket all digests differ briefly, although the issuer has told every peer.
    const PACE: OfferPace = OfferPace {
        settle: Duration::from_secs(2),
        retry: Duration::from_secs(10),
        fan_out: PUSH_PEERS,
    };

    fn digest(&self) -> String {
        lock(&self.0.verifiers).gossiped_digest()
    }

    fn offers_to_new_links(&self) -> bool {
        true
    }

    async fn offer(&self, peer: NodeId) -> OfferOutcome {
        let exchange = async {
            let link = self.0.link(peer).ok_or(io::ErrorKind::NotConnected)?;
            let (send, recv) = link.open_request(LinkRequestKind::Verifiers).await?;
            let missing = |ids: &_| lock(&self.0.verifiers).missing_from(ids);
            OFFER.send(send, recv, missing).await
        };
        let outcome = limit_silence(timeouts::CONFIRMATION, exchange).await;
        tracing::trace!(?peer, ?outcome, "offered ticket verifiers");
        // The confirmation says nothing about verifiers that the peer has refused.
        OfferOutcome::Sent
    }
}

/// Serves a member's offer.
pub(crate) async fn receive(
    core: &PeerContext,
    from: NodeId,
    send: SendStream,
    recv: RecvStream,
) -> io::Result<()> {
    let ids = lock(&core.verifiers).ids();
    let store = |mut verifiers: Vec<TicketVerifier>| async move {
        // A new member gets the same verifiers from every peer at once; check each signature once.
        verifiers.retain(|v| lock(&core.verifiers).terms(&v.terms.name).is_none());
        // Other members must not displace real verifiers with their own.
        verifiers.retain(|v| core.may_administer(from) || core.may_administer(v.terms.issuer));
        verifiers.retain(|v| v.is_authentic(core.cell));
        merge(core, verifiers).await;
        true
    };
    OFFER.receive(send, recv, Some(ids), store).await
}

#[cfg(test)]
mod tests {
    use super::super::ticket::InviteToken;
    use super::*;
    use crate::peers::membership::key::NodeKey;
    use crate::replicated_set::assert_offer_bytes;

    #[test]
    fn released_offer_keeps_its_bytes() {
        let key = NodeKey::from_seed([1; 32]);
        let terms = TicketTerms::new(
            key.node(),
            &InviteToken::generate(key.node(), crate::peers::MemberRole::Admin).unwrap(),
            1,
            2,
        );
        let verifier = postcard::to_vec(&TicketVerifier::sign(terms, &key, key.node())).unwrap();
        let items = [&b"\x01\x01"[..], &verifier].concat();
        assert_offer_bytes::<u64, TicketVerifier>(OFFER, 300, b"\x01\x01\xac\x02", &items);
    }
}
