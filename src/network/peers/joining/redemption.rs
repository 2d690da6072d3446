//! Redeems tickets: on the issuer if the issuer is reachable, otherwise on any other member.
//!
//! Invariant: a use is on disk before its certificate leaves this node, and each member counts all
//! uses in its membership log. Members that are separated can together exceed the uses of a
//! ticket; `MembershipLog::surplus_members` then names the extra nodes.

use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;

use super::grant::{
    EXPORTER_LABEL, ForwardedJoin, GRANT_NODES_MAX, JoinGrant, JoinMethod, JoinRequest,
    JoinResponse, REQUEST_BYTES_MAX, constant_time_eq, joiner_proof, session_challenge,
};
use super::invites::InviteLedger;
use super::ticket::TokenName;
use super::ticket_list;
use super::verifier::TicketTerms;
use crate::peers::connections::silence::limit_silence;
use crate::peers::connections::streams::{RecvStream, SendStream};
use crate::peers::connections::transport::QuicConnection;
use crate::peers::core::PeerContext;
use crate::peers::error::PeerRefusal;
use crate::peers::membership::cell;
use crate::peers::membership::key;
use crate::peers::membership::membership_log::MemberStatus;
use crate::peers::wire::{read_frame, write_frame};

/// Redeems a token for a joiner connected to the member `via`.
pub(crate) async fn serve_forwarded_join(
    core: &Arc<PeerContext>,
    via: NodeId,
    mut recv: RecvStream,
    mut send: SendStream,
) {
    let read = read_frame::<ForwardedJoin>(&mut recv, REQUEST_BYTES_MAX);
    let Ok(Ok(forwarded)) = limit_silence(timeouts::REQUEST, read).await else {
        return;
    };
    let answer = redeem(core, via, forwarded).await;
    if write_frame(&mut send, &answer).await.is_ok() {
        send.finish();
    }
}

/// Redeems a locally issued token.
pub(crate) async fn redeem(
    core: &Arc<PeerContext>,
    via: NodeId,
    forwarded: ForwardedJoin,
) -> JoinResponse {
    let ForwardedJoin {
        joiner,
        exporter,
        request,
    } = forwarded;
    let JoinMethod::Token { name, proof, cell } = request.method else {
        return JoinResponse::refuse(PeerRefusal::Malformed);
    };
    // Serialize redemptions, so concurrent requests from a joiner yield a single certificate.
    let mut invites = core.invites.lock().await;
    let (Some(token), Some(terms)) = (invites.token(&name), invites.terms(&name, core.me)) else {
        return JoinResponse::refuse(PeerRefusal::TokenWrong);
    };
    if !constant_time_eq(&proof, &joiner_proof(&token, &exporter, joiner, via)) {
        return JoinResponse::refuse(PeerRefusal::TokenWrong);
    }

    // The joiner has proved the token and may now learn the specific reason for a refusal.
    let outcome = if cell.is_some_and(|c| c != core.cell) {
        Err(PeerRefusal::OtherCell)
    } else {
        admit_joiner(core, &mut invites, &terms, joiner, &request).await
    };
    let outcome = outcome.inspect(|_| core.record_addrs(joiner, None, &request.addrs));
    JoinResponse::proved(outcome, &token.proof_key(), &exporter, joiner)
}

/// Redeems the ticket of an unreachable issuer, using the ticket's verifier.
pub(crate) async fn redeem_signed(
    core: &Arc<PeerContext>,
    conn: &QuicConnection,
    request: &JoinRequest,
    name: &TokenName,
    signature: &[u8],
) -> JoinResponse {
    let Ok(exporter) = conn.exporter(EXPORTER_LABEL) else {
        return JoinResponse::refuse(PeerRefusal::Internal);
    };
    let joiner = conn.node();
    let challenge = session_challenge(&exporter, joiner, core.me);
    let is_proved = |terms: &TicketTerms| key::verify(terms.public_key, &challenge, signature);
    let terms = lock(&core.verifiers).terms(name);
    let terms = terms.filter(|_| core.may_administer(core.me));
    let Some(terms) = terms.filter(|terms| core.may_administer(terms.issuer) && is_proved(terms))
    else {
        return JoinResponse::refuse(PeerRefusal::IssuerUnreachable);
    };
    // A connected issuer counts the uses exactly, so the joiner must try that way again.
    if core.is_connected(terms.issuer) {
        return JoinResponse::refuse(PeerRefusal::Busy);
    }
    let mut invites = core.invites.lock().await;
    let outcome = admit_joiner(core, &mut invites, &terms, joiner, request).await;
    let outcome = outcome.inspect(|_| core.record_addrs(joiner, None, &request.addrs));
    JoinResponse::proved(outcome, &terms.answer_key, &exporter, joiner)
}

async fn admit_joiner(
    core: &Arc<PeerContext>,
    invites: &mut InviteLedger,
    terms: &TicketTerms,
    joiner: NodeId,
    request: &JoinRequest,
) -> Result<JoinGrant, PeerRefusal> {
    let role = terms
        .name
        .role(terms.issuer)
        .ok_or(PeerRefusal::TokenWrong)?;
    match core.with_log(|log| log.status(joiner).cloned()) {
        Some(MemberStatus::Forgotten { .. }) => return Err(PeerRefusal::Forgotten),
        Some(MemberStatus::Member { .. }) => return Ok(grant(core)),
        Some(MemberStatus::Left { .. }) | None => {}
    }
    if !core.may_administer(core.me) {
        return Err(PeerRefusal::VoidCertificate);
    }
    if core.with_log(|log| ticket_list::is_revoked(log, terms.serial())) {
        return Err(PeerRefusal::TicketRevoked);
    }
    core.check_chain_length()?;
    let now_s = clock::now_ms() / 1000;
    let users = core.with_log(|r| r.ticket_users(terms.serial()));
    if now_s >= terms.expires_s {
        return Err(PeerRefusal::TicketExpired);
    }
    if !users.contains(&joiner) && users.len() as u64 >= u64::from(terms.uses) {
        return Err(PeerRefusal::TicketUsedUp);
    }
    if terms.issuer == core.me {
        invites.spend(&terms.name, joiner, now_s).await?;
    }

    let failed = |error| {
        tracing::error!(%error, "could not admit a node");
        PeerRefusal::Internal
    };
    let statement = cell::certificate_with_serial(
        core.key(),
        core.cell,
        joiner,
        &request.name,
        terms.serial(),
        role,
    );
    core.record(statement).await.map_err(failed)?;
    Ok(grant(core))
}

/// Collects the membership log and the addresses for a new member.
pub(crate) fn grant(core: &PeerContext) -> JoinGrant {
    let (log, mut others): (_, Vec<_>) = core.with_log(|log| {
        let statements = log
            .statements()
            .map(|(_, statement)| statement.clone())
            .collect();
        (statements, log.statuses().keys().copied().collect())
    });
    others.sort_by_key(|node| core.link(*node).is_none());
    let cell = core.cell;
    let nodes = core.contacts(others, GRANT_NODES_MAX);
    JoinGrant { cell, log, nodes }
}
