//! The member's side of the join protocol.
//!
//! Invariants: a joiner learns nothing until the token is proved or the pairing code is admitted.
//! An unknown token and a wrong proof get the same refusal. A join request must arrive within the
//! handshake timeout; only nodes on the bounded pending list may stay longer.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::core::Core;
use super::dial::Slot;
use super::error::{PeersError, Refusal};
use super::events::Event;
use super::grant::{
    ANSWER_BYTES_MAX, Answer, Confirmed, EXPORTER_LABEL, Offer, Passed, WISH_BYTES_MAX, Way, Wish,
};
use super::hello::{HELLO_TIMEOUT, Said, read_preamble};
use super::link::Ask;
use super::locks::lock;
use super::pending::{self, PENDING_TIME, Waiting};
use super::roll::Standing;
use super::statement::{CHAIN_MAX, NODE_NAME_BYTES_MAX};
use super::ticket::{ADDRS_MAX, TokenName};
use super::transport::{Close, Conn, RecvStream, SendStream};
use super::wire::{read_frame, write_frame};
use super::{cell, proxy};
use crate::base::id::NodeId;

/// Timeout for the issuer's response to a forwarded request.
const PASS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for the joiner to read the response.
const FAREWELL: Duration = Duration::from_secs(10);

/// Serves an incoming join connection.
pub(crate) async fn answer(core: Arc<Core>, conn: Conn, addr: Option<SocketAddr>, slot: Slot) {
    let addr = addr.unwrap_or_else(|| SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
    let heard = timeout(HELLO_TIMEOUT, listen(&core, &conn)).await;
    let (wish, mut send, recv) = match heard {
        Ok(Ok(heard)) => heard,
        Ok(Err(Said::Refuse(why))) => return conn.refuse(&why),
        Ok(Err(Said::Lost(why))) => {
            tracing::debug!(?addr, why, "a join broke off");
            return conn.close(Close::Protocol);
        }
        Err(_) => return conn.close(Close::Protocol),
    };
    let answer = match &wish.way {
        Way::Token { name, .. } => match conn.exporter(EXPORTER_LABEL) {
            Ok(exporter) => {
                let name = *name;
                let joiner = conn.node();
                let passed = Passed {
                    joiner,
                    exporter,
                    wish,
                };
                by_token(&core, name, passed).await
            }
            Err(_) => Answer::refuse(Refusal::Internal),
        },
        Way::Signed { name, signature } => {
            proxy::redeem_signed(&core, &conn, &wish, name, signature).await
        }
        Way::Code => match by_code(&core, &conn, &wish, addr, &mut send, recv, slot).await {
            Some(answer) => answer,
            None => return conn.close(Close::Done),
        },
    };
    if let Err(why) = &answer.outcome {
        tracing::info!(%addr, joiner = ?conn.node(), ?why, "a join was refused");
    }
    if write_frame(&mut send, &answer).await.is_ok() {
        send.finish();
        // The joiner closes the connection after reading the response.
        let _ = timeout(FAREWELL, conn.ended()).await;
    }
    conn.close(Close::Done);
}

async fn listen(core: &Core, conn: &Conn) -> Result<(Wish, SendStream, RecvStream), Said> {
    let (send, mut recv) = conn.accept_bi().await.map_err(super::hello::lost)?;
    read_preamble(&mut recv, core.config.protocol).await?;
    let mut wish: Wish = read_frame(&mut recv, WISH_BYTES_MAX)
        .await
        .map_err(|_| Said::Refuse(Refusal::Malformed))?;
    wish.addrs.truncate(ADDRS_MAX);
    wish.name
        .truncate(wish.name.floor_char_boundary(NODE_NAME_BYTES_MAX));
    Ok((wish, send, recv))
}

/// Redeems a token locally, or forwards the request to the token's issuer.
async fn by_token(core: &Arc<Core>, name: TokenName, passed: Passed) -> Answer {
    if name.is_of(core.me) {
        return proxy::redeem(core, core.me, passed).await;
    }
    let issuer = core.with_roll(|r| {
        let mut all = r.standings().keys().copied();
        all.find(|n| name.is_of(*n) && r.is_member(*n))
    });
    let Some(link) = issuer.and_then(|n| core.link(n)) else {
        return Answer::refuse(Refusal::IssuerUnreachable);
    };
    let asked = async {
        let (mut send, mut recv) = link.ask(Ask::Join).await?;
        write_frame(&mut send, &passed).await?;
        send.finish();
        read_frame::<Answer>(&mut recv, ANSWER_BYTES_MAX).await
    };
    match timeout(PASS_TIMEOUT, asked).await {
        Ok(Ok(answer)) => answer,
        _ => Answer::refuse(Refusal::IssuerUnreachable),
    }
}

/// Lists the joiner as pending and waits until the users on the two sides confirm the code. Returns
/// `None` if no response remains to be sent.
async fn by_code(
    core: &Arc<Core>,
    conn: &Conn,
    wish: &Wish,
    addr: SocketAddr,
    send: &mut SendStream,
    mut recv: RecvStream,
    slot: Slot,
) -> Option<Answer> {
    let joiner = conn.node();
    let tag = pending::cell_tag(core.cell);
    let name = cell::good_name(&wish.name, joiner);
    let forgotten =
        core.with_roll(|r| matches!(r.standing(joiner), Some(Standing::Forgotten { .. })));
    let offered = if forgotten {
        Err(Refusal::Forgotten)
    } else {
        let code = || pending::code(joiner, core.me, &tag);
        lock(&core.pending).offer(joiner, name, addr, code)
    };
    let waiting = match offered {
        Ok(waiting) => waiting,
        Err(why) => {
            tracing::info!(%addr, ?joiner, ?why, "a join was refused");
            write_frame(send, &Err::<Offer, _>(why)).await.ok()?;
            let _ = timeout(FAREWELL, conn.ended()).await;
            return None;
        }
    };
    publish(core, joiner, &waiting);
    let offer = Offer { cell_tag: tag };
    write_frame(send, &Ok::<_, Refusal>(offer)).await.ok()?;
    // From here on the pending list limits connections, to a single connection per node.
    drop(slot);
    let agreed = async {
        let confirmed = async { read_frame::<Confirmed>(&mut recv, 64).await.map_err(drop) };
        let admitted = admitted(core, joiner, waiting.visit);
        tokio::try_join!(confirmed, admitted).is_ok()
    };
    let agreed = tokio::select! {
        agreed = timeout(PENDING_TIME, agreed) => agreed.unwrap_or(false),
        _ = conn.ended() => return None,
        () = core.stopped() => return None,
    };
    if !agreed {
        return Some(Answer::refuse(Refusal::NotAdmitted));
    }
    core.note_addrs(joiner, None, &wish.addrs);
    let outcome = Ok(proxy::grant(core));
    Some(Answer {
        outcome,
        proof: None,
    })
}

/// Waits until the joiner is a member. Fails if the entry expires or the joiner reconnects.
async fn admitted(core: &Core, joiner: NodeId, visit: u64) -> Result<(), ()> {
    let mut changes = core.changes.subscribe();
    loop {
        if core.is_member(joiner) {
            return Ok(());
        }
        if !lock(&core.pending).is_waiting(joiner, visit) {
            return Err(());
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep(Duration::from_secs(5)) => {}
        }
    }
}

/// Gossips a pending joiner to the members.
fn publish(core: &Core, joiner: NodeId, waiting: &Waiting) {
    core.gossip
        .set_own(&pending_key(joiner), Some(pending::to_text(waiting)));
    core.events.tell(Event::Pending);
    // Wake the task of the joiner's previous connection, so the task exits.
    core.changed();
}

/// Removes admitted and expired nodes from the pending list.
pub(crate) fn tidy_pending(core: &Core) {
    let mut gone = lock(&core.pending).expire();
    for (node, _) in lock(&core.pending).list() {
        if core.is_member(node) {
            gone.push(node);
        }
    }
    for node in &gone {
        lock(&core.pending).remove(*node);
        core.gossip.set_own(&pending_key(*node), None);
    }
    if !gone.is_empty() {
        core.events.tell(Event::Pending);
    }
}

fn pending_key(joiner: NodeId) -> String {
    format!("{}{joiner}", super::gossip::KEY_PENDING)
}

/// Lists the cell's pending nodes as (joiner, contacted member, code, address, name).
pub(crate) fn all_pending(core: &Core) -> Vec<(NodeId, NodeId, String, SocketAddr, String)> {
    let mut all: Vec<_> = lock(&core.pending)
        .list()
        .into_iter()
        .map(|(node, w)| (node, core.me, w.code, w.addr, w.name))
        .collect();
    for (member, key, text) in core.gossip.with_prefix(super::gossip::KEY_PENDING) {
        let joiner = key.parse::<NodeId>().ok();
        if let (Some(joiner), Some((code, addr, name))) = (joiner, pending::from_text(&text)) {
            all.push((joiner, member, code, addr, name));
        }
    }
    all.retain(|(joiner, ..)| !core.is_member(*joiner));
    all
}

/// Admits the node waiting with the pairing code at any member.
pub(crate) async fn admit(core: &Arc<Core>, text: &str) -> Result<NodeId, PeersError> {
    let unknown = || PeersError::NoSuchCode(text.trim().to_owned());
    let code = pending::tidy_code(text).ok_or_else(unknown)?;
    let tag = pending::cell_tag(core.cell);
    // Recompute the code instead of trusting the gossiped value.
    let (joiner, name) = all_pending(core)
        .into_iter()
        .filter(|(.., c, _, _)| *c == code)
        .find(|(joiner, member, ..)| pending::code(*joiner, *member, &tag) == code)
        .map(|(joiner, _, _, _, name)| (joiner, name))
        .ok_or_else(unknown)?;
    if !core.with_roll(|r| r.depth(core.me).is_some_and(|d| d < CHAIN_MAX)) {
        return Err(Refusal::ChainTooLong.into());
    }
    let statement = cell::certificate(core.key(), core.cell, joiner, &name)?;
    core.learn(vec![statement], None);
    core.save().await?;
    tidy_pending(core);
    Ok(joiner)
}
