//! The messages that only a large cell needs: the tree of announcements, and partial digests.
//!
//! chitchat lists every member in each message, which limits a cell to about 1,000 members. A large
//! cell therefore reconciles the same versioned state through the gossip library's [`StateTable`].
//! A node with a link to an older release keeps using chitchat, and every node answers both.
//!
//! Lock order: `routing` < links and log; `table` < `seen` < log. Task: the router's timer.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::core::PeerContext;
use super::link::PeerLink;
use super::routing::{AnnouncementRouting, LinkedMember, key_of};
use super::wire;
use crate::base::id::NodeId;
use crate::base::jobs;
use crate::base::sync::lock;
use crate::gossip::router::{BroadcastId, LinkStatus, RouterMessage};
use crate::gossip::table::{
    DeltaBatch, DeltaEffect, PartialDigest, RecordIdentity, StateTable, TableSummary,
};

impl RecordIdentity for NodeId {
    fn key(&self) -> u64 {
        key_of(*self)
    }

    fn size(&self) -> usize {
        // The serialized form is hexadecimal at most.
        2 * self.0.len() + 1
    }
}

/// A message between two nodes of a large cell. Variants may only be appended.
#[derive(Debug, Serialize, Deserialize)]
enum LargeCellMessage {
    Status { status: LinkStatus, is_chosen: bool },
    Fetch(Vec<BroadcastId>),
    Summary(TableSummary),
    Digest(PartialDigest),
    Deltas(DeltaBatch<NodeId>),
}

/// The router and the state table of a node.
pub(crate) struct LargeCellState {
    routing: Mutex<AnnouncementRouting>,
    /// Whether links or members have changed since the neighbours were chosen.
    is_outdated: AtomicBool,
    timer_changed: Notify,
    started: Instant,
    pub(super) table: Mutex<StateTable<NodeId>>,
}

impl LargeCellState {
    pub(super) fn new(me: NodeId, generation: u64, gossip_interval: Duration) -> Self {
        Self {
            routing: Mutex::new(AnnouncementRouting::new(me, gossip_interval)),
            is_outdated: AtomicBool::new(true),
            timer_changed: Notify::new(),
            started: Instant::now(),
            table: Mutex::new(StateTable::new(me, generation)),
        }
    }

    /// Notes a change of links or members. The next announcement chooses its neighbours anew.
    pub(super) fn note_change(&self) {
        self.is_outdated.store(true, Ordering::Release);
        self.timer_changed.notify_one();
    }
}

fn is_large(core: &PeerContext) -> bool {
    core.with_log(|log| log.members().count() > core.config.small_cell_members_max)
}

/// Returns whether this node starts its gossip rounds with partial digests.
pub(super) fn uses_partial_digests(core: &PeerContext) -> bool {
    is_large(core) && core.links().iter().all(|link| link.is_scalable)
}

fn send(link: &PeerLink, message: &LargeCellMessage) {
    link.send_large_cell(wire::encode(message).into());
}

/// Starts a round of partial digests.
pub(super) fn start_round(core: &PeerContext, link: &PeerLink) {
    let summary = lock(&core.large_cell.table).summary();
    send(link, &LargeCellMessage::Summary(summary));
}

/// Calls the router with current neighbours, and sends its messages. `author` gets no payload.
pub(super) fn route(
    core: &PeerContext,
    author: Option<NodeId>,
    call: impl FnOnce(&mut AnnouncementRouting, Duration),
) {
    let state = &core.large_cell;
    let mut routing = lock(&state.routing);
    let (now, deadline) = (state.started.elapsed(), routing.deadline());
    if state.is_outdated.swap(false, Ordering::AcqRel) {
        let describe = |link: Arc<PeerLink>| LinkedMember {
            node: link.node,
            rtt_us: link.conn.rtt().map_or(u128::MAX, |rtt| rtt.as_micros()),
            is_scalable: link.is_scalable,
        };
        let links: Vec<_> = core.links().into_iter().map(describe).collect();
        routing.choose(&links, is_large(core), now);
    }
    call(&mut routing, now);
    for (node, message, is_chosen) in routing.take_outbox() {
        let Some(link) = core.link(node) else {
            continue;
        };
        match message {
            RouterMessage::Payload(_) if Some(node) == author => {}
            RouterMessage::Payload(payload) => link.send_announce(payload.body),
            RouterMessage::Fetch(ids) => send(&link, &LargeCellMessage::Fetch(ids)),
            RouterMessage::Status(status) => {
                send(&link, &LargeCellMessage::Status { status, is_chosen });
            }
        }
    }
    if routing.deadline() != deadline {
        state.timer_changed.notify_one();
    }
}

/// Runs the router's timer until shutdown.
pub(super) async fn run_timer(core: Arc<PeerContext>) {
    let state = &core.large_cell;
    loop {
        // A small cell chooses its neighbours at the next announcement, with fresh round trips.
        let is_tree = lock(&state.routing).deadline().is_some();
        if is_tree || is_large(&core) {
            route(&core, None, AnnouncementRouting::tick);
        }
        let deadline = lock(&state.routing).deadline();
        jobs::note_run();
        let due = state.started + deadline.unwrap_or_default();
        tokio::select! {
            () = sleep_until(due), if deadline.is_some() => {}
            () = state.timer_changed.notified() => {}
            () = core.stopped() => return,
        }
    }
}

/// Handles a message from a link.
pub(super) fn receive(core: &PeerContext, from: NodeId, bytes: &[u8]) {
    let (Ok(message), Some(link)) = (wire::decode(bytes), core.link(from)) else {
        return tracing::debug!(peer = ?from, "skipped a message of a large cell");
    };
    let table = &core.large_cell.table;
    let answer = match message {
        LargeCellMessage::Status { status, is_chosen } => {
            return route(core, None, |r, now| {
                r.hear_status(from, &status, is_chosen, now);
            });
        }
        LargeCellMessage::Fetch(ids) => {
            return route(core, None, |r, now| r.hear_fetch(from, &ids, now));
        }
        LargeCellMessage::Summary(summary) => {
            let digest = lock(table).answer_summary(&summary);
            return digest.map_or((), |d| send(&link, &LargeCellMessage::Digest(d)));
        }
        LargeCellMessage::Digest(digest) => lock(table).answer_digest(&digest),
        LargeCellMessage::Deltas(batch) => {
            let mut table = lock(table);
            for delta in &batch.deltas {
                if let DeltaEffect::Added | DeltaEffect::Changed { .. } = table.apply(delta) {
                    core.gossip.wake.notify_one();
                }
            }
            table.answer_wanted(&batch.wanted)
        }
    };
    if !answer.is_empty() {
        send(&link, &LargeCellMessage::Deltas(answer));
    }
}
