//! Exchanges revocations with a node that has no link, because one of the two nodes refuses the other.
//!
//! Both sides call, since a firewall may let only one of them through. A node calls the members that refuse it as
//! forgotten, and the forgotten nodes that have not had their say.
//!
//! Invariants: nothing from such a call enters the log. A node that is no member learns only of its own revocation.
//! Task: one job.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{clock, jobs, timeouts};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep_until, timeout};

use super::membership_log::MembershipLog;
use super::membership_log::disputes::ChainedRevocation;
use crate::peers::connections::streams::{RecvStream, SendStream};
use crate::peers::connections::transport::{ALPN_JOIN, CloseReason, QuicConnection};
use crate::peers::core::PeerContext;
use crate::peers::error::PeerRefusal;
use crate::peers::joining::grant::{JoinMethod, JoinRequest};
use crate::peers::links::hello::write_preamble;
use crate::peers::wire::{read_frame, write_frame};

/// The largest message. It holds at least one revocation of any size.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The pauses between the calls of one node.
const RETRIES: Backoff = Backoff::from_secs(1, 600);
/// A forgotten node that stays silent for this long is no longer called. It can still call.
const CALLING_MS: u64 = 30 * 24 * 3_600_000;
const CALLS_AT_ONCE: usize = 8;

/// What each side of a call sends.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RevocationMessage {
    pub(crate) revocations: Vec<ChainedRevocation>,
    wall_ms: u64,
}

impl RevocationMessage {
    fn for_peer(core: &PeerContext, peer: NodeId) -> Self {
        let mut revocations = core.with_log(|log| log.revocations_for(core.me, peer));
        let mut bytes = 0;
        revocations.retain(|revocation| {
            bytes += revocation.len();
            bytes <= MESSAGE_BYTES_MAX / 2
        });
        let wall_ms = clock::now_ms();
        Self {
            revocations,
            wall_ms,
        }
    }

    fn apply(&self, core: &PeerContext, peer: NodeId) {
        if !core.is_member(peer) {
            let skew_ms = self
                .wall_ms
                .checked_signed_diff(clock::now_ms())
                .unwrap_or(0);
            return core.update_log(None, |log| {
                log.hear_refused(core.me, peer, &self.revocations, skew_ms);
                Vec::new()
            });
        }

        let names_me = |chained: &ChainedRevocation| {
            chained
                .revocation
                .as_forget()
                .is_some_and(|forget| forget.subject == core.me)
        };
        let is_misled = self.revocations.iter().any(names_me)
            && !core.with_log(|log| log.is_revoked_by(core.me, &self.revocations));
        if is_misled {
            lock(&core.misled).insert(peer);
        } else {
            lock(&core.misled).remove(&peer);
        }
    }
}

/// Answers a call, and closes the connection.
pub(crate) async fn answer(
    core: &PeerContext,
    conn: &QuicConnection,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let peer = conn.node();
    if core.with_log(|log| log.status(peer).is_none()) {
        return conn.refuse(&PeerRefusal::NotMember);
    }

    let exchange = async {
        let theirs: RevocationMessage = read_frame(&mut recv, MESSAGE_BYTES_MAX).await?;
        theirs.apply(core, peer);
        write_frame(&mut send, &RevocationMessage::for_peer(core, peer)).await?;
        send.finish();
        // The caller closes the connection after reading the answer.
        conn.ended().await;
        io::Result::Ok(())
    };
    let outcome = timeout(timeouts::SLOW_HANDSHAKE, exchange).await;
    tracing::debug!(?peer, ?outcome, "answered with revocations");
    conn.close(CloseReason::Done);
}

async fn call(core: &PeerContext, peer: NodeId, attempt: u32) -> io::Result<()> {
    let addrs = core.addrs_of(peer);
    let dial = core
        .transport
        .dial(peer, &addrs, ALPN_JOIN, timeouts::join_dial(attempt));
    let conn = dial
        .await
        .map_err(|error| io::Error::other(error.to_string()))?;

    let request = JoinRequest {
        method: JoinMethod::Revocations,
        name: String::new(),
        addrs: Vec::new(),
    };
    let exchange = async {
        let (mut send, mut recv) = conn.open_bi().await?;
        write_preamble(&mut send, core.config.protocol).await?;
        write_frame(&mut send, &request).await?;
        write_frame(&mut send, &RevocationMessage::for_peer(core, peer)).await?;
        read_frame::<RevocationMessage>(&mut recv, MESSAGE_BYTES_MAX).await
    };
    let theirs = timeout(timeouts::SLOW_HANDSHAKE, exchange).await;
    conn.close(CloseReason::Done);
    theirs??.apply(core, peer);
    Ok(())
}

async fn try_call(core: &PeerContext, peer: NodeId, attempt: u32) {
    if let Err(error) = call(core, peer, attempt).await {
        tracing::debug!(?peer, %error, "could not exchange revocations");
    }
}

fn list_callees(core: &PeerContext) -> BTreeSet<NodeId> {
    let since_ms = clock::now_ms().saturating_sub(CALLING_MS);
    let mut callees = core.with_log(|log| log.list_unheard(since_ms));
    let refusals = lock(&core.refusals).clone();
    for (node, refusal) in refusals {
        if matches!(
            refusal,
            PeerRefusal::Forgotten | PeerRefusal::VoidCertificate
        ) && core.is_member(node)
        {
            callees.insert(node);
        }
    }
    callees.retain(|node| {
        *node != core.me && !core.is_blocked(*node) && !core.addrs_of(*node).is_empty()
    });
    callees
}

/// When a node is called next.
struct CallSchedule {
    due: Instant,
    pause: Duration,
    attempt: u32,
}

/// Makes the calls, until shutdown.
pub(crate) async fn keep_calling(core: Arc<PeerContext>) {
    let core = &*core;
    let mut changes = core.changes.subscribe();
    let mut schedules: BTreeMap<NodeId, CallSchedule> = BTreeMap::new();
    let mut digest = [0; 32];
    loop {
        // A changed log may have a revocation that the callees lack.
        let current = core.with_log(MembershipLog::digest);
        let is_changed = std::mem::replace(&mut digest, current) != current;
        let callees = list_callees(core);
        schedules.retain(|node, _| !is_changed && callees.contains(node));

        let mut calls = Vec::new();
        for node in callees {
            let schedule = schedules.entry(node).or_insert_with(|| CallSchedule {
                due: Instant::now(),
                pause: Duration::ZERO,
                attempt: 0,
            });
            if schedule.due <= Instant::now() {
                calls.push((node, schedule.attempt));
                schedule.attempt += 1;
                schedule.pause = RETRIES.next(schedule.pause);
                schedule.due = Instant::now() + schedule.pause;
            }
        }
        for batch in calls.chunks(CALLS_AT_ONCE) {
            let running = Vec::from_iter(
                batch
                    .iter()
                    .map(|(node, attempt)| try_call(core, *node, *attempt)),
            );
            core.until_stopped(join_all(running)).await;
        }
        jobs::note_run();

        let due = schedules.values().map(|schedule| schedule.due).min();
        tokio::select! {
            () = core.stopped() => return,
            _ = changes.changed() => {}
            () = sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {}
        }
    }
}
