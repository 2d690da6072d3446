//! Establishes connections: the acceptor, and a dialler per member.
//!
//! Invariants: a member has at most one dial in flight, and the node at most [`DIALS_AT_ONCE`].
//! Dials are retried forever, at most [`BACKOFF_MAX`] plus the dial timeout apart. At most
//! [`UNAUTHENTICATED_MAX`] connections are unauthenticated; further attempts are refused with a
//! single packet. Above [`UNVALIDATED_MAX`], a client must first validate its address.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use super::core::Core;
use super::error::{PeersError, Refusal};
use super::hello::{HELLO_TIMEOUT, Unmet};
use super::join::unreachable;
use super::key::dice;
use super::link::Link;
use super::locks::lock;
use super::ticket::NodeAddr;
use super::transport::{ALPN_PEER, Close, Conn, Ended, Incoming};
use super::{admit, hello, session};
use crate::base::id::NodeId;

/// Dials in flight.
const DIALS_AT_ONCE: usize = 16;
/// Initial backoff after a failed dial. Doubles with every failure.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The longest pause between dials.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Maximum number of unauthenticated connections.
const STRANGERS_MAX: usize = 256;
/// Maximum number of unauthenticated connections per IP address.
const STRANGERS_PER_ADDR_MAX: usize = 128;
/// Number of unauthenticated connections accepted without address validation.
const STRANGERS_EASY: usize = 64;
/// The node with the larger id delays the first dial, to avoid duplicate connections.
const COURTESY: Duration = Duration::from_millis(150);

/// Accepts connections until the port closes.
pub(crate) async fn accept(core: Arc<Core>) {
    let slots = Arc::new(Semaphore::new(STRANGERS_MAX));
    let crowd = Crowd::default();
    loop {
        let incoming = tokio::select! {
            incoming = core.transport.accept() => incoming,
            () = core.stopped() => return,
        };
        let Some(incoming) = incoming else {
            return;
        };
        let incoming = if slots.available_permits() < STRANGERS_MAX - STRANGERS_EASY {
            match incoming.validated() {
                Some(incoming) => incoming,
                None => continue,
            }
        } else {
            incoming
        };
        let place = crowd.place(incoming.addr().map(|a| a.ip()));
        let slot = Arc::clone(&slots).try_acquire_owned();
        let (Some(place), Ok(slot)) = (place, slot) else {
            incoming.refuse();
            continue;
        };
        let slot = Slot {
            _place: place,
            _slot: slot,
        };
        let task_core = Arc::clone(&core);
        core.spawn(async move { answer(task_core, incoming, slot).await });
    }
}

/// The permit for an unauthenticated connection, released on drop.
pub(crate) struct Slot {
    _place: Place,
    _slot: OwnedSemaphorePermit,
}

/// Counts unauthenticated connections per IP address, so a single address cannot take every permit.
#[derive(Debug, Default, Clone)]
struct Crowd(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// A connection counted against an IP address.
struct Place(Crowd, IpAddr);

impl Crowd {
    fn place(&self, ip: Option<IpAddr>) -> Option<Place> {
        let ip = ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let mut crowd = lock(&self.0);
        let count = crowd.entry(ip).or_default();
        if *count >= STRANGERS_PER_ADDR_MAX {
            return None;
        }
        *count += 1;
        Some(Place(self.clone(), ip))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut crowd = lock(&self.0.0);
        if let Some(count) = crowd.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                crowd.remove(&self.1);
            }
        }
    }
}

async fn answer(core: Arc<Core>, incoming: Incoming, slot: Slot) {
    let addr = incoming.addr();
    let conn = match timeout(HELLO_TIMEOUT, incoming.accept()).await {
        Ok(Ok(conn)) => conn,
        Ok(Err(error)) => return tracing::debug!(?addr, error, "a handshake failed"),
        Err(_) => return tracing::debug!(?addr, "a handshake took too long"),
    };
    if conn.is_join() {
        return admit::answer(core, conn, addr, slot).await;
    }
    match core.greet(&conn, false).await {
        Ok(met) => {
            drop(slot);
            let _ = serve(core, conn, met).await;
        }
        // Log routine refusals only at debug level, so arbitrary clients cannot flood the log.
        Err(Unmet::Refusing(reason))
            if !matches!(
                reason,
                Refusal::Malformed | Refusal::NotMember | Refusal::Busy
            ) =>
        {
            tracing::info!(?addr, peer = ?conn.node(), %reason, "a node was refused");
        }
        Err(unmet) => tracing::debug!(?addr, peer = ?conn.node(), ?unmet, "no link"),
    }
}

/// Runs an authenticated connection as a link until closed. Returns false if an existing link takes
/// precedence.
async fn serve(core: Arc<Core>, conn: Conn, met: hello::Met) -> bool {
    let hello = met.hello.clone();
    let (link, queues, control) = Link::new(conn, met);
    if !core.raise(&link, &hello) {
        link.conn.close(Close::Duplicate);
        return false;
    }
    core.gossip.meet(link.node);
    let ended = session::run(Arc::clone(&core), Arc::clone(&link), queues, control).await;
    tracing::debug!(peer = ?link.node, ?ended, "link ended");
    core.drop_link(&link);
    if let Ended::Refused(reason) = ended {
        core.note_refusal(link.node, reason);
    }
    true
}

/// Dials a member once at addresses that the user gave, independently of its dialler.
///
/// The addresses may be outdated, so they enter the address book only after the handshake.
pub(crate) async fn connect(core: &Arc<Core>, to: &NodeAddr) -> Result<(), PeersError> {
    let is_there = |link: Arc<Link>| link.conn.addr().is_some_and(|a| to.addrs.contains(&a));
    if core.link(to.node).is_some_and(is_there) {
        return Ok(());
    }
    let conn = core.transport.dial(to.node, &to.addrs, ALPN_PEER).await;
    let conn = conn.map_err(|why| unreachable(to, why))?;
    match core.greet(&conn, true).await {
        Ok(met) => {
            // The new connection can lose against a dead link; the dialler then needs the address.
            core.note_addrs(to.node, conn.addr(), &met.hello.addrs);
            let task_core = Arc::clone(core);
            core.spawn(async move {
                serve(task_core, conn, met).await;
            });
            Ok(())
        }
        Err(Unmet::Duplicate) => Ok(()),
        Err(Unmet::Refused(reason)) => Err(reason.into()),
        Err(Unmet::Refusing(_)) => Err(PeersError::NoSuchMember(to.node)),
        Err(Unmet::Failed(why)) => Err(unreachable(to, why)),
    }
}

/// Keeps one dialler per member.
pub(crate) async fn keep_dialling(core: Arc<Core>) {
    let slots = Arc::new(Semaphore::new(DIALS_AT_ONCE));
    let dialled: Arc<Mutex<HashSet<NodeId>>> = Arc::default();
    let mut changes = core.changes.subscribe();
    loop {
        let members: Vec<NodeId> = core.with_roll(|r| {
            let all = r.standings().keys().copied();
            all.filter(|n| *n != core.me && r.is_member(*n)).collect()
        });
        for node in members {
            if !lock(&dialled).insert(node) {
                continue;
            }
            let (task_core, slots) = (Arc::clone(&core), Arc::clone(&slots));
            let dialled = Arc::clone(&dialled);
            core.spawn(async move {
                dialler(&task_core, node, slots).await;
                lock(&dialled).remove(&node);
                // The node may have rejoined meanwhile.
                task_core.changed();
            });
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = core.stopped() => return,
        }
    }
}

async fn dialler(core: &Arc<Core>, node: NodeId, slots: Arc<Semaphore>) {
    if core.me > node {
        sleep(COURTESY).await;
    }
    let mut backoff = BACKOFF_MIN;
    let mut refused = None;
    let mut changes = core.changes.subscribe();
    while !core.is_stopped() && core.is_member(node) {
        let addrs = core.addrs_of(node);
        if core.link(node).is_some() || addrs.is_empty() || core.is_cut(node) {
            backoff = BACKOFF_MIN;
            tokio::select! {
                _ = changes.changed() => {}
                () = core.stopped() => return,
            }
            continue;
        }
        let started = Instant::now();
        let dial = async {
            let _slot = slots.acquire().await;
            core.transport.dial(node, &addrs, ALPN_PEER).await
        };
        // Shutdown must not wait for an unresponsive peer.
        let conn = tokio::select! {
            conn = dial => conn,
            () = core.stopped() => return,
        };
        match conn {
            Ok(conn) => dialled(core, conn, &mut refused).await,
            Err(error) => tracing::debug!(peer = ?node, error, "could not dial"),
        }
        // Reset the backoff after a long-lived connection.
        if started.elapsed() > 2 * BACKOFF_MAX {
            backoff = BACKOFF_MIN;
        }
        tokio::select! {
            () = sleep(jittered(backoff)) => {}
            () = core.stopped() => return,
        }
        backoff = (2 * backoff).min(BACKOFF_MAX);
    }
}

async fn dialled(core: &Arc<Core>, conn: Conn, refused: &mut Option<Refusal>) {
    let node = conn.node();
    match core.greet(&conn, true).await {
        Ok(met) => {
            *refused = None;
            let _ = serve(Arc::clone(core), conn, met).await;
        }
        // Report a repeated refusal only once.
        Err(Unmet::Refused(reason))
            if reason != Refusal::Busy && refused.as_ref() != Some(&reason) =>
        {
            *refused = Some(reason.clone());
            tracing::warn!(peer = ?node, %reason, "a member refuses this node");
            core.note_refusal(node, reason);
        }
        Err(unmet) => tracing::debug!(peer = ?node, ?unmet, "no link"),
    }
}

fn jittered(pause: Duration) -> Duration {
    let ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
    Duration::from_millis(ms / 2 + dice(ms / 2 + 1))
}
