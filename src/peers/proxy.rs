//! Redeems tickets: on the issuer if the issuer is reachable, otherwise on any other member.
//!
//! Invariant: a use is on disk before its certificate leaves this node, and each member counts all
//! uses in its membership log. Members that are separated can together exceed the uses of a
//! ticket; `Roll::surplus_members` then names the extra nodes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::cell;
use super::core::Core;
use super::error::Refusal;
use super::grant::{
    Answer, EXPORTER_LABEL, GRANT_NODES_MAX, Grant, Passed, WISH_BYTES_MAX, Way, Wish, is_same,
    joiner_proof, session_challenge,
};
use super::invites::Invites;
use super::key;
use super::locks::lock;
use super::roll::{Roll, Standing};
use super::statement::CHAIN_MAX;
use super::ticket::{NodeAddr, TokenName};
use super::transport::{Conn, RecvStream, SendStream};
use super::verifier::TicketTerms;
use super::wire::{read_frame, write_frame};
use crate::base::clock;
use crate::base::id::NodeId;

/// Timeout for reading a forwarded request.
const PASSED_TIMEOUT: Duration = Duration::from_secs(5);

/// Redeems a token for a joiner connected to the member `via`.
pub(crate) async fn redeem_for(
    core: &Arc<Core>,
    via: NodeId,
    mut recv: RecvStream,
    mut send: SendStream,
) {
    let read = read_frame::<Passed>(&mut recv, WISH_BYTES_MAX);
    let Ok(Ok(passed)) = timeout(PASSED_TIMEOUT, read).await else {
        return;
    };
    let answer = redeem(core, via, passed).await;
    if write_frame(&mut send, &answer).await.is_ok() {
        send.finish();
    }
}

/// Redeems a locally issued token.
pub(crate) async fn redeem(core: &Arc<Core>, via: NodeId, passed: Passed) -> Answer {
    let Passed {
        joiner,
        exporter,
        wish,
    } = passed;
    let Way::Token { name, proof, cell } = wish.way else {
        return Answer::refuse(Refusal::Malformed);
    };
    // Serialize redemptions, so concurrent requests from a joiner yield a single certificate.
    let mut invites = core.invites.lock().await;
    let (Some(token), Some(terms)) = (invites.token(&name), invites.terms(&name, core.me)) else {
        return Answer::refuse(Refusal::TokenWrong);
    };
    if !is_same(&proof, &joiner_proof(&token, &exporter, joiner, via)) {
        return Answer::refuse(Refusal::TokenWrong);
    }
    // The joiner has proved the token and may now learn the specific reason for a refusal.
    let outcome = if cell.is_some_and(|c| c != core.cell) {
        Err(Refusal::OtherCell)
    } else {
        let_in(core, &mut invites, &terms, joiner, &wish.name).await
    };
    if outcome.is_ok() {
        core.note_addrs(joiner, None, &wish.addrs);
    }
    Answer::proved(outcome, &token.proof_key(), &exporter, joiner)
}

/// Redeems the ticket of an unreachable issuer, using the ticket's verifier.
pub(crate) async fn redeem_signed(
    core: &Arc<Core>,
    conn: &Conn,
    wish: &Wish,
    name: &TokenName,
    signature: &[u8],
) -> Answer {
    let Ok(exporter) = conn.exporter(EXPORTER_LABEL) else {
        return Answer::refuse(Refusal::Internal);
    };
    let joiner = conn.node();
    let challenge = session_challenge(&exporter, joiner, core.me);
    let is_proved = |terms: &TicketTerms| {
        <&[u8; 64]>::try_from(signature).is_ok_and(|s| key::verify(terms.public_key, &challenge, s))
    };
    let terms = lock(&core.verifiers).terms(name);
    let Some(terms) = terms.filter(|terms| core.is_member(terms.issuer) && is_proved(terms)) else {
        return Answer::refuse(Refusal::IssuerUnreachable);
    };
    // A connected issuer counts the uses exactly, so the joiner must try that way again.
    if core.link(terms.issuer).is_some() {
        return Answer::refuse(Refusal::Busy);
    }
    let mut invites = core.invites.lock().await;
    let outcome = let_in(core, &mut invites, &terms, joiner, &wish.name).await;
    if outcome.is_ok() {
        core.note_addrs(joiner, None, &wish.addrs);
    }
    Answer::proved(outcome, &terms.answer_key, &exporter, joiner)
}

async fn let_in(
    core: &Arc<Core>,
    invites: &mut Invites,
    terms: &TicketTerms,
    joiner: NodeId,
    name: &str,
) -> Result<Grant, Refusal> {
    let (standing, depth) = core.with_roll(|r| (r.standing(joiner).cloned(), r.depth(core.me)));
    match standing {
        Some(Standing::Forgotten { .. }) => return Err(Refusal::Forgotten),
        Some(Standing::Member { .. }) => return Ok(grant(core)),
        Some(Standing::Left { .. }) | None => {}
    }
    if !core.is_member(core.me) {
        return Err(Refusal::VoidCertificate);
    }
    if depth.is_none_or(|d| d >= CHAIN_MAX) {
        return Err(Refusal::ChainTooLong);
    }
    let now_s = clock::now_ms() / 1000;
    let users = core.with_roll(|r| r.ticket_users(terms.serial()));
    if now_s >= terms.expires_s {
        return Err(Refusal::TicketExpired);
    }
    if !users.contains(&joiner) && users.len() as u64 >= u64::from(terms.uses) {
        return Err(Refusal::TicketUsedUp);
    }
    if terms.issuer == core.me {
        invites.spend(&terms.name, joiner, now_s).await?;
    }
    let failed = |error| {
        tracing::error!(%error, "could not admit a node");
        Refusal::Internal
    };
    let statement =
        cell::certificate_with_serial(core.key(), core.cell, joiner, name, terms.serial());
    core.learn(vec![statement], None);
    core.save().await.map_err(failed)?;
    Ok(grant(core))
}

/// Collects the membership log and the addresses for a new member.
pub(crate) fn grant(core: &Core) -> Grant {
    let (log, members) = core.with_roll(|r: &Roll| {
        let log = r.statements().map(|(_, s)| s.clone()).collect();
        let members: Vec<NodeId> = r.standings().keys().copied().collect();
        (log, members)
    });
    let mut nodes = vec![NodeAddr {
        node: core.me,
        addrs: core.own_addrs(),
    }];
    let linked = |n: &NodeId| core.link(*n).is_none();
    let mut others: Vec<NodeId> = members.into_iter().filter(|n| *n != core.me).collect();
    others.sort_by_key(linked);
    for node in others {
        let addrs = core.addrs_of(node);
        if !addrs.is_empty() && nodes.len() < GRANT_NODES_MAX {
            nodes.push(NodeAddr { node, addrs });
        }
    }
    Grant {
        cell: core.cell,
        log,
        nodes,
    }
}
