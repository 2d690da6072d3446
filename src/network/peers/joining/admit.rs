//! The member's side of the join protocol.
//!
//! Invariants: a joiner learns nothing until the token is proved or the pairing code is admitted.
//! An unknown token and a wrong proof get the same refusal. A join request must arrive within the
//! handshake timeout; only nodes on the bounded pending list may stay longer.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use futures::TryFutureExt;
use futures::future::OptionFuture;
use tokio::time::{sleep, timeout};

use super::grant::{
    EXPORTER_LABEL, ForwardedJoin, JoinMethod, JoinRequest, JoinResponse, PairingConfirmation,
    PairingOffer, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX,
};
use super::pending::{self, PENDING_TIME, PendingJoiner};
use super::redemption;
use super::ticket::{ADDRS_MAX, TokenName};
use crate::peers::connections::handshake_permits::HandshakePermit;
use crate::peers::connections::silence::limit_silence;
use crate::peers::connections::streams::{RecvStream, SendStream};
use crate::peers::connections::transport::{CloseReason, QuicConnection};
use crate::peers::core::PeerContext;
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::events::PeerEvent;
use crate::peers::links::demand;
use crate::peers::links::hello::{HandshakeAbort, read_preamble};
use crate::peers::links::link::LinkRequestKind;
use crate::peers::membership::membership_log::MemberStatus;
use crate::peers::membership::statement::NODE_NAME_BYTES_MAX;
use crate::peers::membership::{cell, revocation_exchange, secret};
use crate::peers::wire::{read_frame, write_frame};

/// Time allowed for the joiner to read the response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves an incoming join connection.
pub(crate) async fn serve_join(
    core: Arc<PeerContext>,
    conn: QuicConnection,
    addr: Option<SocketAddr>,
    slot: HandshakePermit,
) {
    let addr = addr.unwrap_or_else(|| SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
    let heard = timeout(conn.hello_timeout(), read_join_request(&core, &conn)).await;
    let (request, mut send, recv) = match heard {
        Ok(Ok(heard)) => heard,
        Ok(Err(HandshakeAbort::Refuse(why))) => return conn.refuse(&why),
        Ok(Err(HandshakeAbort::Lost(why))) => {
            tracing::debug!(?addr, why, "a join broke off");
            return conn.close(CloseReason::Protocol);
        }
        Err(_) => return conn.close(CloseReason::Protocol),
    };
    let answer = match &request.method {
        JoinMethod::Token { name, .. } => match conn.exporter(EXPORTER_LABEL) {
            Ok(exporter) => {
                let name = *name;
                let joiner = conn.node();
                let forwarded = ForwardedJoin {
                    joiner,
                    exporter,
                    request,
                };
                by_token(&core, name, forwarded).await
            }
            Err(_) => JoinResponse::refuse(PeerRefusal::Internal),
        },
        JoinMethod::Signed { name, signature } => {
            redemption::redeem_signed(&core, &conn, &request, name, signature).await
        }
        JoinMethod::Secret { signature } => secret::redeem(&core, &conn, &request, signature).await,
        JoinMethod::Revocations => {
            return revocation_exchange::answer(&core, &conn, send, recv).await;
        }
        JoinMethod::Code => {
            match by_code(&core, &conn, &request, addr, &mut send, recv, slot).await {
                Some(answer) => answer,
                None => return conn.close(CloseReason::Done),
            }
        }
    };
    if let Err(why) = &answer.outcome {
        tracing::info!(%addr, joiner = ?conn.node(), ?why, "a join was refused");
    }
    if write_frame(&mut send, &answer).await.is_ok() {
        send.finish();
        // The joiner closes the connection after reading the response.
        let _ = timeout(CLOSE_TIMEOUT, conn.ended()).await;
    }
    conn.close(CloseReason::Done);
}

async fn read_join_request(
    core: &PeerContext,
    conn: &QuicConnection,
) -> Result<(JoinRequest, SendStream, RecvStream), HandshakeAbort> {
    let (send, mut recv) = conn.accept_bi().await?;
    read_preamble(&mut recv, core.config.protocol).await?;
    let mut request: JoinRequest = read_frame(&mut recv, REQUEST_BYTES_MAX)
        .await
        .map_err(|_| HandshakeAbort::Refuse(PeerRefusal::Malformed))?;
    request.addrs.truncate(ADDRS_MAX);
    let name = &mut request.name;
    name.truncate(name.floor_char_boundary(NODE_NAME_BYTES_MAX));
    Ok((request, send, recv))
}

/// Redeems a token locally, or forwards the request to the token's issuer.
async fn by_token(
    core: &Arc<PeerContext>,
    name: TokenName,
    forwarded: ForwardedJoin,
) -> JoinResponse {
    if name.names_issuer(core.me) {
        return redemption::redeem(core, core.me, forwarded).await;
    }
    let issuer = core.with_log(|r| {
        let mut all = r.statuses().keys().copied();
        all.find(|n| name.names_issuer(*n) && r.may_administer(*n))
    });
    let link = OptionFuture::from(issuer.map(|issuer| demand::reach(core, issuer)));
    let Some(Some(link)) = link.await else {
        return JoinResponse::refuse(PeerRefusal::IssuerUnreachable);
    };
    let asked = async {
        let (mut send, mut recv) = link.open_request(LinkRequestKind::Join).await?;
        write_frame(&mut send, &forwarded).await?;
        send.finish();
        read_frame::<JoinResponse>(&mut recv, RESPONSE_BYTES_MAX).await
    };
    match limit_silence(timeouts::REQUEST, asked).await {
        Ok(Ok(answer)) => answer,
        _ => JoinResponse::refuse(PeerRefusal::IssuerUnreachable),
    }
}

/// Lists the joiner as pending and waits until the users on the two sides confirm the code. Returns
/// `None` if no response remains to be sent.
async fn by_code(
    core: &Arc<PeerContext>,
    conn: &QuicConnection,
    request: &JoinRequest,
    addr: SocketAddr,
    send: &mut SendStream,
    mut recv: RecvStream,
    slot: HandshakePermit,
) -> Option<JoinResponse> {
    let joiner = conn.node();
    let tag = pending::cell_tag(core.cell);
    let name = cell::sanitize_name(&request.name, joiner);
    let forgotten =
        core.with_log(|r| matches!(r.status(joiner), Some(MemberStatus::Forgotten { .. })));
    let offered = if forgotten {
        Err(PeerRefusal::Forgotten)
    } else if core.config.is_named_cell {
        // This refusal advises the joiner to use a ticket.
        Err(PeerRefusal::NotMember)
    } else {
        let code = || pending::code(joiner, core.me, &tag);
        lock(&core.pending).register(joiner, name, addr, code)
    };
    let waiting = match offered {
        Ok(waiting) => waiting,
        Err(why) => {
            tracing::info!(%addr, ?joiner, ?why, "a join was refused");
            write_frame(send, &Err::<PairingOffer, _>(why)).await.ok()?;
            let _ = timeout(CLOSE_TIMEOUT, conn.ended()).await;
            return None;
        }
    };
    publish(core, joiner, &waiting);
    let offer = PairingOffer { cell_tag: tag };
    write_frame(send, &Ok::<_, PeerRefusal>(offer)).await.ok()?;
    // From here on the pending list limits connections, to a single connection per node.
    drop(slot);
    let agreed = async {
        let confirmed = read_frame::<PairingConfirmation>(&mut recv, 64).map_err(drop);
        let admitted = wait_for_admission(core, joiner, waiting.visit);
        tokio::try_join!(confirmed, admitted).is_ok()
    };
    let agreed = tokio::select! {
        agreed = timeout(PENDING_TIME, agreed) => agreed.unwrap_or(false),
        _ = conn.ended() => return None,
        () = core.stopped() => return None,
    };
    if !agreed {
        return Some(JoinResponse::refuse(PeerRefusal::NotAdmitted));
    }
    core.record_addrs(joiner, None, &request.addrs);
    let outcome = Ok(redemption::grant(core));
    let proof = None;
    Some(JoinResponse { outcome, proof })
}

/// Waits until the joiner is a member. Fails if the entry expires or the joiner reconnects.
async fn wait_for_admission(core: &PeerContext, joiner: NodeId, visit: u64) -> Result<(), ()> {
    let mut changes = core.changes.subscribe();
    while !core.is_member(joiner) {
        if !lock(&core.pending).is_waiting(joiner, visit) {
            return Err(());
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep(Duration::from_secs(5)) => {}
        }
    }
    Ok(())
}

/// Gossips a pending joiner to the members.
fn publish(core: &PeerContext, joiner: NodeId, waiting: &PendingJoiner) {
    core.gossip
        .set_own(&pending_key(joiner), Some(pending::to_text(waiting)));
    core.events.emit(PeerEvent::Pending);
    // Wake the task of the joiner's previous connection, so the task exits.
    core.notify_changed();
}

/// Removes admitted and expired nodes from the pending list.
pub(crate) fn prune_pending(core: &PeerContext) {
    let mut gone = lock(&core.pending).expire();
    let waiting = lock(&core.pending).list().into_iter().map(|(node, _)| node);
    gone.extend(waiting.filter(|node| core.is_member(*node)));
    for node in &gone {
        lock(&core.pending).remove(*node);
        core.gossip.set_own(&pending_key(*node), None);
    }
    if !gone.is_empty() {
        core.events.emit(PeerEvent::Pending);
    }
}

fn pending_key(joiner: NodeId) -> String {
    format!("{}{joiner}", crate::peers::spreading::gossip::KEY_PENDING)
}

/// A node that waits for admission at some member of the cell.
pub(crate) struct PendingAdmission {
    pub(crate) joiner: NodeId,
    /// The member that the joiner has contacted.
    pub(crate) member: NodeId,
    pub(crate) code: String,
    pub(crate) addr: SocketAddr,
    pub(crate) name: String,
}

/// Lists the cell's pending nodes.
pub(crate) fn all_pending(core: &PeerContext) -> Vec<PendingAdmission> {
    let mut all: Vec<_> = lock(&core.pending)
        .list()
        .into_iter()
        .map(|(joiner, waiting)| PendingAdmission {
            joiner,
            member: core.me,
            code: waiting.code,
            addr: waiting.addr,
            name: waiting.name,
        })
        .collect();
    for gossiped in core
        .gossip
        .values_below(crate::peers::spreading::gossip::KEY_PENDING)
    {
        let member = gossiped.node;
        let joiner = gossiped.key_suffix.parse::<NodeId>().ok();
        if let Some(joiner) = joiner
            && core.gossip.is_alive(member)
            && let Some(pending::GossipedJoiner { code, addr, name }) =
                pending::from_text(&gossiped.value)
        {
            all.push(PendingAdmission {
                joiner,
                member,
                code,
                addr,
                name,
            });
        }
    }
    all.retain(|admission| !core.is_member(admission.joiner));
    all
}

/// Admits the node waiting with the pairing code at any member.
pub(crate) async fn admit(core: &Arc<PeerContext>, text: &str) -> Result<NodeId, PeersError> {
    let unknown = || PeersError::NoSuchCode(text.trim().to_owned());
    let code = pending::normalize_code(text).ok_or_else(unknown)?;
    let tag = pending::cell_tag(core.cell);
    // Recompute the code instead of trusting the gossiped value.
    let mut claims = all_pending(core)
        .into_iter()
        .filter(|claim| claim.code == code);
    let proved = claims.find(|claim| pending::code(claim.joiner, claim.member, &tag) == code);
    let PendingAdmission { joiner, name, .. } = proved.ok_or_else(unknown)?;
    core.check_chain_length()?;
    let statement = cell::certificate(core.key(), core.cell, joiner, &name)?;
    core.record(statement).await?;
    prune_pending(core);
    Ok(joiner)
}
