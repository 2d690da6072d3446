//! The two gossip tasks: one runs chitchat over the links, the other starts rounds and reports
//! changes.
//!
//! chitchat's own timer cannot change its interval, so that timer is slow and serves only garbage
//! collection. [`observe`] starts the rounds at the pace that [`GossipPace`] chooses, gives chitchat the node's own
//! state, and takes what chitchat has heard into the table. The versions are those of the table throughout.
//!
//! The transport's `send` only queues on a link, and `recv` never fails.

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_gossip::state::KeyChange;
use cellfs_gossip::table::{MemberDelta, RecordIdentity};
use chitchat::transport::{Socket, Transport};
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, DeletionStatus,
    Deserializable, FailureDetectorConfig, NodeState, Serializable, VersionedValue, spawn_chitchat,
};
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};

use super::gossip::{KEY_ADDRS, KEY_LEAVING, KEY_LINKS, KEY_PENDING, RESERVED_PREFIX, TableMember};
use super::gossip_intake::{drop_outdated_states, take_delta};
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

/// Returns the address by which chitchat knows a node. It follows from the id, so a node that moves stays the same member.
fn synthetic_addr(node: NodeId) -> SocketAddr {
    let ip = Ipv6Addr::from_octets(std::array::from_fn(|at| node.0[at]));
    SocketAddr::new(ip.into(), 1)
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
            if matches!(message, ChitchatMessage::Syn { .. }) && core.demand.is_large() {
                return Ok(());
            }
            let links = core.links();
            if let Some(link) = links.iter().find(|link| synthetic_addr(link.node) == to) {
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
    let handle = Arc::new(start(&core).await);
    pass_own_state(&core, &mut *handle.chitchat().lock().await);
    *lock(&core.gossip.handle) = Some(Arc::clone(&handle));
    start_rounds(&core, usize::MAX);
    core.gossip.wake.notify_one();
    jobs::note_run();
    let end = tokio::select! {
        end = handle.termination_watcher() => Some(end),
        () = core.stopped() => None,
    };
    handle.abort();
    *lock(&core.gossip.handle) = None;
    // A new loop counts its heartbeats from zero, so peers must see it as a new generation.
    let own_key = TableMember { node: core.me }.key();
    lock(&core.gossip.table).update(own_key, |own| own.generation += 1);
    // chitchat's task ends only by a panic. Passing that on makes the supervisor report and restart it.
    assert!(core.is_stopped(), "chitchat has ended: {end:?}");
}

async fn start(core: &Arc<PeerContext>) -> ChitchatHandle {
    let generation = lock(&core.gossip.table).own().generation;
    let addr = synthetic_addr(core.me);
    let config = ChitchatConfig {
        // The address names the node, and every message would repeat a name for each member.
        chitchat_id: ChitchatId::new(String::new(), generation, addr),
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
    spawn_chitchat(config, Vec::new(), &ChitchatTransport(Arc::downgrade(core)))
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
                // A large cell has no heartbeats to carry.
                let alive = if core.demand.is_large() { links } else { lock(&gossip.alive).len() };
                start_rounds(&core, pace.take_round(Instant::now(), links, alive));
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
        let pushed = pass_own_state(&core, &mut chitchat);
        drop_outdated_states(&core);
        take_heard_states(&core, &chitchat, &mut heartbeats);
        drop(chitchat);

        let changed = std::mem::take(&mut *lock(&gossip.unreported));
        let others = core.with_log(|log| log.members().count().saturating_sub(1));
        let mut alive = live_members(&core, &mut heartbeats, others);
        alive.append(&mut core.demand.list_available());
        if pushed {
            start_rounds(&core, PUSH_PEERS);
        }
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

/// Starts a round with each of `count` random linked peers. A large cell takes one at most, because its rounds carry much.
fn start_rounds(core: &PeerContext, count: usize) {
    let count = if core.demand.is_large() {
        count.min(1)
    } else {
        count
    };
    let mut peers = core.links();
    let chosen = std::iter::from_fn(|| take_random(&mut peers)).take(count);
    start_rounds_with(core, &chosen.collect::<Vec<_>>());
}

/// Starts a round with a newly connected peer.
pub(crate) fn greet(core: &PeerContext, link: &Arc<PeerLink>) {
    // Rounds that run side by side would each carry all states of a large cell.
    if !core.demand.is_large() || core.links().len() == 1 {
        start_rounds_with(core, std::slice::from_ref(link));
    }
    core.gossip.wake.notify_one();
}

fn start_rounds_with(core: &PeerContext, links: &[Arc<PeerLink>]) {
    if core.demand.is_large() {
        for link in links {
            large_cell::start_round(core, link);
        }
    } else if let Some(handle) = &*lock(&core.gossip.handle) {
        for link in links {
            let _fails_after_its_end = handle.gossip(synthetic_addr(link.node));
        }
    }
}

/// Gives chitchat the local state with its versions. Returns whether chitchat lacked any of it.
fn pass_own_state(core: &PeerContext, chitchat: &mut Chitchat) -> bool {
    let table = lock(&core.gossip.table);
    let own = &table.own().state;
    let passed = chitchat.self_node_state();
    if passed.max_version() == own.version() {
        return false;
    }

    let id = passed.chitchat_id().clone();
    // Both the table and chitchat forget old deletions.
    let floor = passed.last_gc_version().max(own.floor());
    let writes = own.writes().map(|(key, value, version)| {
        let status = match value {
            Some(_) => DeletionStatus::Set,
            None => DeletionStatus::Deleted(tokio::time::Instant::now()),
        };
        let value = value.unwrap_or_default().to_owned();
        (
            key.to_owned(),
            VersionedValue {
                value,
                version,
                status,
            },
        )
    });
    chitchat.reset_node_state_if_update(&id, writes, own.version(), floor);
    true
}

/// Takes the heartbeats and the newer states that chitchat has heard of the other members.
fn take_heard_states(core: &PeerContext, chitchat: &Chitchat, heartbeats: &mut HeartbeatLog) {
    let others: HashMap<SocketAddr, NodeId> = core.with_log(|log| {
        let others = log.members().filter(|node| *node != core.me);
        others.map(|node| (synthetic_addr(node), node)).collect()
    });
    for (id, state) in chitchat.node_states() {
        if let Some(&node) = others.get(&id.gossip_advertise_addr) {
            let count = HeartbeatCount {
                generation: id.generation_id,
                counter: state.heartbeat().into(),
            };
            heartbeats.record(node, count, Instant::now());
            take_heard_state(core, TableMember { node }, state);
        }
    }
}

fn take_heard_state(core: &PeerContext, member: TableMember, state: &NodeState) {
    let generation = state.chitchat_id().generation_id;
    let version = state.max_version();
    let known = lock(&core.gossip.table)
        .get(member.key())
        .map(|record| (record.generation, record.state.version()));
    // At version 0, chitchat knows only a heartbeat.
    if version > 0 && known < Some((generation, version)) {
        let live = state
            .key_values_including_deleted()
            .filter(|(_, write)| !write.is_deleted())
            .map(|(key, write)| (key, write.value.as_str(), write.version));
        take_delta(core, &MemberDelta::whole(member, generation, version, live));
    }
}

/// Returns the members alive according to a link or to gossip. `others` is the number of other members.
fn live_members(
    core: &PeerContext,
    heartbeats: &mut HeartbeatLog,
    others: usize,
) -> BTreeSet<NodeId> {
    let heard = heartbeats
        .recent(Instant::now(), core.config.gossip_interval, others)
        .filter(|node| core.gossip.value(*node, KEY_LEAVING).is_none());
    let links = core.links();
    let linked = links.iter().map(|link| link.node);
    let alive: BTreeSet<NodeId> = heard
        .chain(linked)
        .filter(|n| *n != core.me && core.is_member(*n))
        .collect();
    heartbeats.note_alive(&alive, links.len());
    alive
}

fn emit_changes(core: &PeerContext, changes: Vec<(NodeId, KeyChange)>) {
    for (node, (key, value)) in changes {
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
