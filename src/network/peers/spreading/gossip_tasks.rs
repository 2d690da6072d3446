//! The two gossip tasks: one runs chitchat over the links, the other starts rounds and reports
//! changes.
//!
//! chitchat's own timer cannot change its interval, so that timer is slow and serves only garbage
//! collection. [`observe`] starts the rounds at the pace that [`GossipPace`] chooses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_gossip::state::VersionedState;
use chitchat::transport::{Socket, Transport};
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable,
    FailureDetectorConfig, NodeState, Serializable, spawn_chitchat,
};
use data_encoding::BASE64URL_NOPAD;
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};

use super::gossip::{
    KEY_ADDRS, KEY_LEAVING, KEY_LINKS, KEY_PENDING, RESERVED_PREFIX, synthetic_addr,
};
use super::gossip_pace::{GossipPace, HeartbeatCount, HeartbeatLog, PUSH_PEERS};
use super::large_cell;
use crate::peers::core::PeerContext;
use crate::peers::events::PeerEvent;
use crate::peers::links::link::PeerLink;
use crate::peers::membership::key::take_random;

/// The interval of chitchat's own timer.
const COLLECT_INTERVAL: Duration = Duration::from_secs(120);
/// Capacity of chitchat's inbox. Overflow is dropped and repaired by a later round.
const INBOX_MAX: usize = 1024;
/// Retention time for deleted keys and dead incarnations.
const GRACE: Duration = Duration::from_secs(15 * 60);
/// A longer delta may have reached the limit of a message, and left changes for another round.
const PARTIAL_DELTA_BYTES: usize = 8 << 10;

/// Returns a node's name for chitchat. Kept short, because every message's digest lists every name.
fn short_name(node: NodeId) -> String {
    let hash = blake3::derive_key("cellfs 2026 gossip name", &node.0);
    BASE64URL_NOPAD.encode(&hash)[..12].to_owned()
}

/// Passes a message from a link to chitchat.
pub(crate) fn receive(core: &PeerContext, from: NodeId, bytes: &[u8]) {
    match ChitchatMessage::deserialize(&mut &*bytes) {
        Ok(message) => {
            if let Some(inbox) = &*lock(&core.gossip.inbox) {
                let _ = inbox.try_send((synthetic_addr(from), message));
            }
        }
        Err(error) => tracing::debug!(peer = ?from, %error, "malformed gossip message"),
    }
}

/// A chitchat transport over the peer links.
struct ChitchatTransport(Weak<PeerContext>);

#[async_trait]
impl Transport for ChitchatTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (to, inbox) = mpsc::channel(INBOX_MAX);
        if let Some(core) = self.0.upgrade() {
            *lock(&core.gossip.inbox) = Some(to);
        }
        let core = Weak::clone(&self.0);
        Ok(Box::new(GossipSocket {
            core,
            inbox,
            delivered_delta: false,
        }))
    }
}

struct GossipSocket {
    core: Weak<PeerContext>,
    inbox: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
    /// Whether the last message handed to chitchat changed any state.
    delivered_delta: bool,
}

#[async_trait]
impl Socket for GossipSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if let Some(core) = self.core.upgrade() {
            // chitchat's own timer must not fill its table with all members of a large cell.
            if matches!(message, ChitchatMessage::Syn { .. })
                && large_cell::uses_partial_digests(&core)
            {
                return Ok(());
            }
            let node = lock(&core.gossip.directory).get(&to).copied();
            if let Some(link) = node.and_then(|n| core.link(n)) {
                link.send_gossip(Bytes::from(message.serialize_to_vec()));
            }
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // chitchat has applied the last message by now. Its listeners do not report deletions.
        if std::mem::take(&mut self.delivered_delta)
            && let Some(core) = self.core.upgrade()
        {
            core.gossip.wake.notify_one();
        }
        match self.inbox.recv().await {
            Some(received) => {
                if let ChitchatMessage::SynAck { delta, .. } | ChitchatMessage::Ack { delta } =
                    &received.1
                {
                    // An empty delta consists of its one-byte end marker.
                    self.delivered_delta = delta.serialized_len() > 1;
                    if delta.serialized_len() > PARTIAL_DELTA_BYTES
                        && let Some(core) = self.core.upgrade()
                    {
                        core.gossip.has_partial_delta.store(true, Ordering::Relaxed);
                    }
                }
                Ok(received)
            }
            // A new loop has taken over, or the node stops.
            None => std::future::pending().await,
        }
    }
}

/// Runs chitchat until shutdown.
pub(crate) async fn run_chitchat(core: Arc<PeerContext>) {
    // A new loop counts its versions from zero, so peers must see it as a new incarnation.
    let generation = core.generation + core.gossip.starts.fetch_add(1, Ordering::Relaxed);
    let handle = Arc::new(start(&core, generation).await);
    *lock(&core.gossip.handle) = Some(Arc::clone(&handle));
    start_rounds(
        &core,
        if core.demand.is_large() {
            1
        } else {
            usize::MAX
        },
    );
    core.gossip.wake.notify_one();
    jobs::note_run();
    let end = tokio::select! {
        end = handle.termination_watcher() => Some(end),
        () = core.stopped() => None,
    };
    handle.abort();
    *lock(&core.gossip.handle) = None;
    // chitchat's task ends only by a panic. Passing that on makes the supervisor report and restart it.
    assert!(core.is_stopped(), "chitchat has ended: {end:?}");
}

async fn start(core: &Arc<PeerContext>, generation: u64) -> ChitchatHandle {
    let addr = synthetic_addr(core.me);
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(short_name(core.me), generation, addr),
        cluster_id: core.cell.short(),
        gossip_interval: COLLECT_INTERVAL,
        listen_addr: addr,
        seed_nodes: Vec::new(),
        // This detector only decides when chitchat drops a state: after minutes of silence.
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: 8.0,
            sampling_window_size: 1,
            max_interval: GRACE,
            initial_interval: COLLECT_INTERVAL / 2,
            dead_node_grace_period: GRACE,
        },
        marked_for_deletion_grace_period: GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
    };
    let own: Vec<_> = lock(&core.gossip.own).clone().into_iter().collect();
    spawn_chitchat(config, own, &ChitchatTransport(Arc::downgrade(core)))
        .await
        .expect("only the transport could fail, and it opens no socket")
}

/// Feeds the local state to chitchat and emits events for remote changes.
pub(crate) async fn observe(core: Arc<PeerContext>) {
    let gossip = &core.gossip;
    let mut pace = GossipPace::new(core.config.gossip_interval, Instant::now());
    let mut heartbeats = HeartbeatLog::default();
    let mut changes = core.changes.subscribe();
    loop {
        tokio::select! {
            () = gossip.wake.notified() => {}
            _ = changes.changed() => pace.note_change(Instant::now()),
            () = sleep_until(pace.next_round().into()) => {
                let links = core.links().len();
                // A large cell has no heartbeats to carry, and each of its rounds carries much.
                let (alive, most) = if core.demand.is_large() {
                    (links, 1)
                } else {
                    (lock(&gossip.alive).len(), usize::MAX)
                };
                start_rounds(&core, pace.take_round(Instant::now(), links, alive).min(most));
            }
            () = core.stopped() => return,
        }
        if core.demand.is_large() {
            // An edit changes the state of every member, and its own way to them must come first.
            sleep(core.demand.gathering_time()).await;
        }
        let Some(handle) = lock(&gossip.handle).clone() else {
            continue;
        };
        let chitchat = handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        let pushed = sync_own_state(&core, &mut chitchat);
        let changed = read_changes(&core, &chitchat);
        let mut alive = live_members(&core, &chitchat, &mut heartbeats);
        drop(chitchat);
        alive.append(&mut core.demand.list_available());
        if pushed {
            start_rounds(
                &core,
                if core.demand.is_large() {
                    1
                } else {
                    PUSH_PEERS
                },
            );
        }
        let others = core.with_log(|log| log.members().count().saturating_sub(1));
        pace.note_links(core.links().len(), others, Instant::now());
        if alive != *lock(&gossip.alive) || gossip.has_partial_delta.swap(false, Ordering::Relaxed)
        {
            pace.note_change(Instant::now());
        } else if pushed || !changed.is_empty() {
            pace.note_pushed_change(Instant::now());
        }
        emit_changes(&core, changed);
        emit_liveness_changes(&core, alive);
        jobs::note_run();
    }
}

/// Starts a round with each of `count` random linked peers.
fn start_rounds(core: &PeerContext, count: usize) {
    let mut peers = core.links();
    let chosen = std::iter::from_fn(|| take_random(&mut peers)).take(count);
    start_rounds_with(core, &chosen.collect::<Vec<_>>());
}

/// Starts a round with a newly connected peer.
pub(crate) fn greet(core: &PeerContext, link: &Arc<PeerLink>) {
    // Rounds that run side by side would each carry all states of a large cell.
    if !large_cell::uses_partial_digests(core) || core.links().len() == 1 {
        start_rounds_with(core, std::slice::from_ref(link));
    }
    core.gossip.wake.notify_one();
}

fn start_rounds_with(core: &PeerContext, links: &[Arc<PeerLink>]) {
    if large_cell::uses_partial_digests(core) {
        for link in links {
            large_cell::start_round(core, link);
        }
    } else if let Some(handle) = &*lock(&core.gossip.handle) {
        for link in links {
            let _fails_after_its_end = handle.gossip(synthetic_addr(link.node));
        }
    }
}

/// Copies the local state into chitchat. Returns whether anything changed.
fn sync_own_state(core: &PeerContext, chitchat: &mut Chitchat) -> bool {
    let own = lock(&core.gossip.own).clone();
    let state = chitchat.self_node_state();
    let before = state.max_version();
    let gone: Vec<String> = state
        .key_values()
        .filter(|(k, _)| !own.contains_key(*k))
        .map(|(k, _)| k.to_owned())
        .collect();
    for key in gone {
        state.delete(&key);
    }
    for (key, value) in own {
        state.set(key, value);
    }
    mirror_own_state(core, state);
    state.max_version() != before
}

/// Copies chitchat's versions of the local state into the table of partial digests. With equal
/// versions, a peer can compare what it hears through either.
fn mirror_own_state(core: &PeerContext, state: &NodeState) {
    let mut table = lock(&core.state_table);
    let key = table.own_key();
    let generation = state.chitchat_id().generation_id;
    table.update(key, |own| {
        if own.generation != generation {
            own.generation = generation;
            own.state = VersionedState::default();
        }
        let entries = state.key_values_including_deleted();
        let mut newer: Vec<_> = entries
            .filter(|(_, v)| v.version > own.state.version())
            .collect();
        newer.sort_by_key(|(_, entry)| entry.version);
        for (key, entry) in newer {
            let value = (!entry.is_deleted()).then_some(entry.value.as_str());
            own.state.write_at(key, value, entry.version);
        }
    });
}

/// A changed key of a node's gossiped state.
struct GossipChange {
    node: NodeId,
    key: String,
    /// The new value, or `None` if the key was deleted.
    value: Option<String>,
}

/// Updates `seen` from chitchat and from the table of partial digests, and returns the changes.
fn read_changes(core: &PeerContext, chitchat: &Chitchat) -> Vec<GossipChange> {
    // A link proves which run of a node is the current one. A run that a restored backup has undone
    // can have a much higher generation. Restarts of the gossip loop add only a few.
    const LOOP_RESTARTS_MAX: u64 = 16;
    let boots: BTreeMap<NodeId, u64> = core
        .links()
        .iter()
        .map(|link| (link.node, link.boot))
        .collect();
    let is_undone = |node: &NodeId, generation: u64| {
        boots
            .get(node)
            .is_some_and(|boot| generation.saturating_sub(*boot) > LOOP_RESTARTS_MAX)
    };
    let directory = lock(&core.gossip.directory).clone();
    let mut table = lock(&core.state_table);
    let former = table.records().filter(|(_, r)| {
        !core.is_member(r.identity.node) || is_undone(&r.identity.node, r.generation)
    });
    for key in former.map(|(key, _)| key).collect::<Vec<_>>() {
        table.remove(key);
    }

    let mut seen = lock(&core.gossip.seen);
    seen.retain(|n, _| core.is_member(*n));
    for (node, state) in seen.iter_mut() {
        if is_undone(node, state.generation) {
            state.generation = 0;
            state.version = 0;
        }
    }

    let mut changes = Vec::new();
    for (id, state) in chitchat.node_states() {
        if let Some(&node) = directory.get(&id.gossip_advertise_addr)
            && node != core.me
            && core.is_member(node)
            && !is_undone(&node, id.generation_id)
        {
            let known = seen.entry(node).or_default();
            let keys = known.advance(id.generation_id, state.max_version(), state.key_values());
            changes.extend(
                keys.into_iter()
                    .map(|(key, value)| GossipChange { node, key, value }),
            );
        }
    }
    for (_, record) in table.records().filter(|(_, r)| r.identity.node != core.me) {
        let node = record.identity.node;
        let known = seen.entry(node).or_default();
        let keys = known.advance(
            record.generation,
            record.state.version(),
            record.state.iter(),
        );
        changes.extend(
            keys.into_iter()
                .map(|(key, value)| GossipChange { node, key, value }),
        );
    }
    changes
}

/// Returns the members alive according to a link or to gossip.
fn live_members(
    core: &PeerContext,
    chitchat: &Chitchat,
    heartbeats: &mut HeartbeatLog,
) -> BTreeSet<NodeId> {
    let directory = lock(&core.gossip.directory).clone();
    let seen = lock(&core.gossip.seen);
    let leaving = |n: &NodeId| {
        seen.get(n)
            .is_some_and(|state| state.values.contains_key(KEY_LEAVING))
    };
    let now = Instant::now();
    for (id, state) in chitchat.node_states() {
        if let Some(node) = directory.get(&id.gossip_advertise_addr) {
            let count = HeartbeatCount {
                generation: id.generation_id,
                counter: state.heartbeat().into(),
            };
            heartbeats.record(*node, count, now);
        }
    }

    let heard = heartbeats
        .recent(now, core.config.gossip_interval, seen.len())
        .filter(|node| !leaving(node));
    let links = core.links();
    let linked = links.iter().map(|link| link.node);
    let alive: BTreeSet<NodeId> = heard
        .chain(linked)
        .filter(|n| *n != core.me && core.is_member(*n))
        .collect();
    heartbeats.note_alive(&alive, links.len());
    alive
}

fn emit_changes(core: &PeerContext, changes: Vec<GossipChange>) {
    for GossipChange { node, key, value } in changes {
        if key == KEY_ADDRS {
            let listed = value.iter().flat_map(|value| value.split(','));
            let said: Vec<SocketAddr> = listed.filter_map(|addr| addr.parse().ok()).collect();
            let seen = core.link(node).and_then(|l| l.conn.addr());
            core.record_addrs(node, seen, &said);
        } else if key == KEY_LINKS {
            core.demand.lists_changed.notify_one();
        } else if key.starts_with(KEY_PENDING) {
            core.events.emit(PeerEvent::Pending);
        } else if !key.starts_with(RESERVED_PREFIX) {
            core.events.emit(PeerEvent::State { node, key, value });
        }
    }
}

fn emit_liveness_changes(core: &PeerContext, now: BTreeSet<NodeId>) {
    let before = std::mem::replace(&mut *lock(&core.gossip.alive), now.clone());
    for &node in now.difference(&before) {
        core.events.emit(PeerEvent::Alive { node });
    }
    for &node in before.difference(&now) {
        core.events.emit(PeerEvent::Lost { node });
    }
}
