//! Establishes connections: the acceptor, and a dialler for each member that needs a link.
//!
//! Invariants: a member has at most one short and one slow dial in flight, and the node at most
//! [`DIALS_AT_ONCE`] of each kind of [`DialPlaces`]. Short dials are retried forever, at most the longest of [`RETRIES`] plus their timeout
//! apart, or [`REFUSED_PAUSE_MAX`] if the member refuses them. At most
//! [`UNAUTHENTICATED_MAX`] connections are unauthenticated; further attempts are refused with a
//! single packet. Above [`UNVALIDATED_MAX`], a client must first validate its address.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{jobs, timeouts};
use futures::future::{Either, select};
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::task::{self, JoinSet};
use tokio::time::{sleep, timeout};

use super::hello::HandshakeError;
use super::link::PeerLink;
use super::{demand, hello, session};
use crate::peers::connections::handshake_permits::{AddressLimiter, HandshakePermit};
use crate::peers::connections::transport::{
    ALPN_PEER, CloseReason, ConnectionEnd, DialError, IncomingConnection, QuicConnection,
};
use crate::peers::core::PeerContext;
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::joining::admit;
use crate::peers::joining::join::unreachable;
use crate::peers::joining::ticket::{NodeAddr, distinct_addrs};
use crate::peers::membership::key::random_below;
use crate::peers::routing::forwarding;
use crate::peers::spreading::gossip_tasks;

/// Dials in flight.
const DIALS_AT_ONCE: usize = 16;
/// In a larger cell, short dials for which no request waits take one more place for each so many members.
const MEMBERS_PER_PLACE: usize = 25;
/// The pauses after failed dials.
const RETRIES: Backoff = Backoff::from_millis(100, 5_000);
/// The longest pause between dials of a paused member. That member dials when it resumes, so the pause
/// matters only if a firewall stops its dial.
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of unauthenticated connections.
const UNAUTHENTICATED_MAX: usize = 256;
/// Number of unauthenticated connections accepted without address validation.
const UNVALIDATED_MAX: usize = 64;
/// The node with the larger id delays the first dial, to avoid duplicate connections.
const TIE_BREAK_DELAY: Duration = Duration::from_millis(150);
/// A request waits this long for a direct path, before the dial also tries other members.
const DIRECT_HEAD_START: Duration = Duration::from_millis(700);

/// Accepts connections until the port closes.
pub(crate) async fn accept(core: Arc<PeerContext>) {
    let slots = Arc::new(Semaphore::new(UNAUTHENTICATED_MAX));
    let per_address = AddressLimiter::default();
    while let Some(Some(incoming)) = core.until_stopped(core.transport.accept()).await {
        if core.is_paused() {
            incoming.refuse();
            continue;
        }
        let is_crowded = slots.available_permits() < UNAUTHENTICATED_MAX - UNVALIDATED_MAX;
        let Some(incoming) = incoming.validated_if(is_crowded) else {
            continue;
        };
        let place = per_address.acquire(incoming.addr().map(|a| a.ip()));
        let slot = Arc::clone(&slots).try_acquire_owned();
        let (Some(place), Ok(slot)) = (place, slot) else {
            incoming.refuse();
            continue;
        };
        core.spawn(handle_incoming(Arc::clone(&core), incoming, (place, slot)));
        jobs::note_run();
    }
}

async fn handle_incoming(
    core: Arc<PeerContext>,
    incoming: IncomingConnection,
    slot: HandshakePermit,
) {
    let addr = incoming.addr();
    let conn = match timeout(timeouts::SLOW_HANDSHAKE, incoming.accept()).await {
        Ok(Ok(conn)) => conn,
        Ok(Err(error)) => return tracing::debug!(?addr, error, "a handshake failed"),
        Err(_) => return tracing::debug!(?addr, "a handshake took too long"),
    };
    if conn.is_join() {
        return admit::serve_join(core, conn, addr, slot).await;
    }
    match core.handshake(&conn).await {
        Ok(handshake) => {
            drop(slot);
            run_link(core, conn, handshake).await;
        }
        // Log routine refusals only at debug level, so arbitrary clients cannot flood the log.
        Err(HandshakeError::Refusing(reason))
            if !matches!(
                reason,
                PeerRefusal::Malformed | PeerRefusal::NotMember | PeerRefusal::Busy
            ) =>
        {
            tracing::info!(?addr, peer = ?conn.node(), %reason, "a node was refused");
        }
        Err(unmet) => tracing::debug!(?addr, peer = ?conn.node(), ?unmet, "no link"),
    }
}

/// Ends a link when its task ends, also by a panic. A link that stayed registered would never be dialled
/// again.
pub(crate) struct LinkGuard(pub(crate) Arc<PeerContext>, pub(crate) Arc<PeerLink>);

impl Drop for LinkGuard {
    fn drop(&mut self) {
        self.1.conn.close(CloseReason::Protocol);
        self.0.drop_link(&self.1);
    }
}

/// Runs an authenticated connection as a link until closed, unless an existing link takes precedence.
pub(crate) async fn run_link(
    core: Arc<PeerContext>,
    conn: QuicConnection,
    handshake: hello::CompletedHandshake,
) {
    let hello = handshake.hello.clone();
    let (link, queues, control) = PeerLink::new(conn, handshake, core.throttle.clone());
    let guard = LinkGuard(Arc::clone(&core), Arc::clone(&link));
    if core.register_link(&link, &hello) {
        gossip_tasks::greet(&core, &link);
    } else if demand::finish_duplicate(&core, &link) {
        link.conn.trust();
    } else {
        return;
    }

    let ended = session::run(Arc::clone(&core), Arc::clone(&link), queues, control).await;
    tracing::debug!(peer = ?link.node, ?ended, "link ended");
    if matches!(ended, ConnectionEnd::Closed(CloseReason::Duplicate)) {
        await_replacement(&core, &link).await;
    }
    drop(guard);
    if let ConnectionEnd::Refused(reason) = ended {
        core.note_refusal(link.node, reason);
    }
}

/// Waits for the connection that the member has preferred, whose handshake may end later on this side. The
/// member would count as unreachable in between, and a leader would not ask it.
async fn await_replacement(core: &PeerContext, link: &Arc<PeerLink>) {
    let is_current = || {
        core.link(link.node)
            .is_some_and(|current| Arc::ptr_eq(&current, link))
    };
    let replaced = async {
        while is_current() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    let limit =
        timeouts::with_round_trips(timeouts::PROMPT_ANSWER, link.conn.rtt().unwrap_or_default());
    let _perhaps_lost = timeout(limit, replaced).await;
}

/// Ends each link whose path carries only small packets, so that the next dial finds another path.
pub(crate) async fn end_narrow_links(core: Arc<PeerContext>) {
    while core
        .until_stopped(core.transport.await_black_hole())
        .await
        .is_some()
    {
        for link in core
            .links()
            .iter()
            .filter(|link| link.conn.is_in_black_hole())
        {
            tracing::warn!(peer = ?link.node, "the path loses all large packets; trying another");
            link.conn.close(CloseReason::Done);
        }
        jobs::note_run();
    }
}

/// Dials a member once at addresses that the user gave, independently of its dialler.
///
/// The addresses may be outdated, so they enter the address book only after the handshake.
pub(crate) async fn connect(core: &Arc<PeerContext>, to: &NodeAddr) -> Result<(), PeersError> {
    let is_there = |link: Arc<PeerLink>| link.conn.addr().is_some_and(|a| to.addrs.contains(&a));
    if core.link(to.node).is_some_and(is_there) {
        return Ok(());
    }
    let dial = core
        .transport
        .dial(to.node, &to.addrs, ALPN_PEER, timeouts::DIAL);
    let conn = dial.await.map_err(|why| unreachable(to, why.to_string()))?;
    match core.handshake(&conn).await {
        Ok(handshake) => {
            // The new connection can lose against a dead link; the dialler then needs the address.
            core.record_addrs(to.node, conn.addr(), &handshake.hello.addrs);
            core.spawn(run_link(Arc::clone(core), conn, handshake));
            Ok(())
        }
        Err(HandshakeError::Duplicate) => Ok(()),
        Err(HandshakeError::Refused(reason)) => Err(reason.into()),
        Err(HandshakeError::Refusing(_)) => Err(PeersError::NoSuchMember(to.node)),
        Err(HandshakeError::Failed(why)) => Err(unreachable(to, why)),
    }
}

/// The running diallers. They outlive a restart of [`keep_dialling`], because each also runs the link
/// that it has made.
pub(crate) struct MemberDiallers {
    tasks: JoinSet<()>,
    by_member: HashMap<NodeId, task::Id>,
    slots: Arc<DialPlaces>,
}

/// Limits the dials in flight.
struct DialPlaces {
    /// For short dials for which a request waits.
    awaited: Semaphore,
    short: Semaphore,
    slow: Semaphore,
}

impl DialPlaces {
    /// Waits for the places of a dial.
    ///
    /// If a machine or a network is overloaded, dials fail, and each failure makes the members of a large cell dial other
    /// neighbours. Without a tight limit, those dials alone would keep up the overload.
    async fn acquire(
        &self,
        core: &PeerContext,
        node: NodeId,
        limit: Duration,
    ) -> Option<SemaphorePermit<'_>> {
        if limit > timeouts::DIAL {
            return self.slow.acquire().await.ok();
        }
        let members = core.with_log(|log| log.members().count());
        let places = (members / MEMBERS_PER_PLACE).clamp(1, DIALS_AT_ONCE / 2);
        let mut changes = core.changes.subscribe();
        let awaited = async {
            while !core.demand.is_awaited(node) && changes.changed().await.is_ok() {}
            self.awaited.acquire().await
        };
        tokio::select! {
            biased;
            permit = awaited => permit.ok(),
            permit = self.short.acquire_many(u32::try_from(places).unwrap_or(1)) => permit.ok(),
        }
    }
}

impl Default for MemberDiallers {
    fn default() -> Self {
        Self {
            tasks: JoinSet::new(),
            by_member: HashMap::new(),
            slots: Arc::new(DialPlaces {
                awaited: Semaphore::new(DIALS_AT_ONCE),
                short: Semaphore::new(DIALS_AT_ONCE),
                slow: Semaphore::new(DIALS_AT_ONCE),
            }),
        }
    }
}

/// Keeps one dialler for each wanted member. The panic of a dialler becomes the job's.
pub(crate) async fn keep_dialling(core: Arc<PeerContext>, diallers: Arc<Mutex<MemberDiallers>>) {
    let MemberDiallers {
        tasks,
        by_member,
        slots,
    } = &mut *diallers.lock().await;
    let mut changes = core.changes.subscribe();
    loop {
        let members: Vec<NodeId> = core.with_log(|log| log.members().collect());
        for node in members
            .into_iter()
            .filter(|node| *node != core.me && core.demand.wants(*node))
        {
            by_member.entry(node).or_insert_with(|| {
                let run = dialler(Arc::clone(&core), node, Arc::clone(slots));
                tasks.spawn(core.track(run)).id()
            });
        }
        jobs::note_run();
        tokio::select! {
            _ = changes.changed() => {}
            Some(ended) = tasks.join_next_with_id() => {
                let id = ended.as_ref().map_or_else(task::JoinError::id, |ended| ended.0);
                by_member.retain(|_, task| *task != id);
                if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                    std::panic::resume_unwind(panic);
                }
            }
            // The diallers close their links by themselves.
            () = core.stopped() => return tasks.detach_all(),
        }
    }
}

async fn dialler(core: Arc<PeerContext>, node: NodeId, slots: Arc<DialPlaces>) {
    let core = &core;
    if core.me > node && !core.demand.is_awaited(node) {
        sleep(TIE_BREAK_DELAY).await;
    }
    let mut backoff = RETRIES.first;
    let mut refused = None;
    let mut changes = core.changes.subscribe();
    while !core.is_stopped() && core.is_member(node) && core.demand.wants(node) {
        if addrs_to_dial(core, node).is_none() {
            backoff = RETRIES.first;
            core.until_stopped(changes.changed()).await;
            continue;
        }
        core.forwarding.forget_route(node);
        // A short dial finds the end of an outage soon, and only a slow one outlasts a long round trip.
        let slow = async {
            sleep(timeouts::DIAL).await;
            let mut pause = RETRIES.longest;
            dial_repeatedly(core, node, &slots, timeouts::SLOW_HANDSHAKE, &mut pause).await
        };
        // A second connection would replace the one that the member has made meanwhile.
        let linked =
            async { while changes.changed().await.is_ok() && core.link(node).is_none() {} };
        // Shutdown must not wait for an unresponsive peer.
        let conn = tokio::select! {
            conn = dial_repeatedly(core, node, &slots, timeouts::DIAL, &mut backoff) => conn,
            conn = slow => conn,
            () = linked => None,
            () = core.stopped() => return,
        };
        let Some(conn) = conn else { continue };
        let started = Instant::now();
        if !handle_outgoing(core, conn, &mut refused).await {
            demand::note_failed_dial(core, node);
        }
        // Reset the backoff after a long-lived connection.
        if started.elapsed() > 2 * RETRIES.longest {
            backoff = RETRIES.first;
        }
        core.until_stopped(back_off(&mut backoff)).await;
    }
}

/// Returns the addresses of a member that needs a dial.
pub(crate) fn addrs_to_dial(core: &PeerContext, node: NodeId) -> Option<Vec<SocketAddr>> {
    let is_wanted = core.demand.wants(node) && core.is_member(node) && !core.is_blocked(node);
    if !is_wanted || core.link(node).is_some() {
        return None;
    }
    let nearby = lock(&core.nearby).get(&node).cloned().unwrap_or_default();
    let addrs = distinct_addrs(nearby.iter().chain(&core.addrs_of(node)), usize::MAX);
    Some(addrs).filter(|addrs| !addrs.is_empty())
}

/// Dials until there is a connection. Returns `None` if the member no longer needs one.
async fn dial_repeatedly(
    core: &PeerContext,
    node: NodeId,
    slots: &DialPlaces,
    limit: Duration,
    backoff: &mut Duration,
) -> Option<QuicConnection> {
    let mut refused_since = None;
    loop {
        let slot = slots.acquire(core, node, limit).await;
        let addrs = addrs_to_dial(core, node)?;
        let error = match dial_any_path(core, node, &addrs, limit).await {
            Ok(conn) => return Some(conn),
            Err(error) => error,
        };
        drop(slot);
        demand::note_failed_dial(core, node);
        tracing::debug!(peer = ?node, %error, "could not dial");
        if matches!(error, DialError::Refused) {
            // The member answers in time, so the short dials are enough for a while.
            let refused_for = refused_since.get_or_insert_with(Instant::now).elapsed();
            let pause = if limit > timeouts::DIAL {
                10 * REFUSED_PAUSE_MAX
            } else {
                (refused_for / 4).min(REFUSED_PAUSE_MAX)
            };
            sleep(pause).await;
        } else {
            refused_since = None;
        }
        back_off(backoff).await;
    }
}

/// Dials a member directly, and if it does not answer, through other members.
async fn dial_any_path(
    core: &PeerContext,
    node: NodeId,
    addrs: &[SocketAddr],
    limit: Duration,
) -> Result<QuicConnection, DialError> {
    let mut direct = pin!(core.transport.dial(node, addrs, ALPN_PEER, limit));
    let forwarded = pin!(async {
        forwarding::choose_route(core, node).then_some(())?;
        core.transport.dial_forwarded(node, limit).await.ok()
    });
    let first = if core.demand.is_awaited(node) {
        timeout(DIRECT_HEAD_START, &mut direct).await.ok()
    } else {
        Some(direct.as_mut().await)
    };
    let (direct, forwarded) = match first {
        Some(direct) => (direct, forwarded),
        None => match select(direct, forwarded).await {
            Either::Left(direct_is_first) => direct_is_first,
            Either::Right((Some(conn), _)) => return Ok(conn),
            Either::Right((None, direct)) => return direct.await,
        },
    };
    match direct {
        Err(error @ DialError::Failed(_)) => forwarded.await.ok_or(error),
        direct => direct,
    }
}

async fn back_off(backoff: &mut Duration) {
    sleep(jittered(*backoff)).await;
    *backoff = RETRIES.next(*backoff);
}

/// Returns whether the member has accepted this node, on this connection or on another one.
async fn handle_outgoing(
    core: &Arc<PeerContext>,
    conn: QuicConnection,
    refused: &mut Option<PeerRefusal>,
) -> bool {
    let node = conn.node();
    match core.handshake(&conn).await {
        Ok(handshake) => {
            *refused = None;
            let mut changes = core.changes.subscribe();
            let mut run = Box::pin(run_link(Arc::clone(core), conn, handshake));
            let set_aside =
                async { while changes.changed().await.is_ok() && core.link(node).is_some() {} };
            tokio::select! {
                biased;
                () = &mut run => {}
                // The member's last requests on the old link must not delay a new one.
                () = set_aside => core.spawn(run),
            }
            return true;
        }
        Err(HandshakeError::Duplicate) => return true,
        // Report a repeated refusal only once.
        Err(HandshakeError::Refused(reason))
            if reason != PeerRefusal::Busy && refused.as_ref() != Some(&reason) =>
        {
            *refused = Some(reason.clone());
            tracing::warn!(peer = ?node, %reason, "a member refuses this node");
            core.note_refusal(node, reason);
        }
        Err(unmet) => tracing::debug!(peer = ?node, ?unmet, "no link"),
    }
    false
}

fn jittered(pause: Duration) -> Duration {
    let ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
    Duration::from_millis(ms / 2 + random_below(ms / 2 + 1))
}
