//! The job that drives the replication state machine: feeds in events and executes the effects.
//!
//! After a panic a new machine learns the heads again from the volumes and the gossip. Tasks: one, and
//! one for each fetch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_cell::roles::RoleService;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_network::peers;
use cellfs_network::peers::{PeerNetwork, STATE_VALUE_BYTES_MAX, verify};
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_network::replicator::machine::{
    MembershipOracle, ReplicationEffect, ReplicationEvent, ReplicationMachine, VolumeFrontier,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::fetch_handle::FetchHandle;
use super::pacing::AnnouncementPacer;
use super::{
    FetchOutcome, GOSSIP_KEY, ReplicationService, ReplicatorMessage, decode, decode_gossiped_heads,
    encode, fetch,
};

/// Interval for checking retry timers.
const TICK: Duration = Duration::from_millis(50);
/// Interval for rereading the whole gossip state, in case an event was lost.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for checking fetches for progress.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for finding heads that need a cover commit.
const COVER_INTERVAL: Duration = Duration::from_millis(500);
/// The timers above keep running for this long after the last message or event.
const ACTIVE_FOR: Duration = Duration::from_secs(5);
/// Replaces [`COVER_INTERVAL`] on an idle node.
const IDLE_COVER: Duration = Duration::from_secs(5);
/// Replaces [`SWEEP_INTERVAL`] on an idle node.
const IDLE_SWEEP: Duration = Duration::from_secs(60);

/// The replicator's two queues, which outlast a restart of its job.
pub struct ReplicatorInputs {
    /// The messages from the volumes and other services.
    pub messages: mpsc::Receiver<ReplicatorMessage>,
    /// The changes in the cell.
    pub events: mpsc::Receiver<peers::PeerEvent>,
    /// Shows each event to the other services first.
    pub observe: Box<dyn Fn(&peers::PeerEvent) + Send + Sync>,
    /// Whether the job has run before.
    pub has_run: bool,
}

cellfs_base::opaque_debug!(ReplicatorInputs);

/// The payload flooded once a commit is durable.
#[derive(Serialize, Deserialize)]
struct CommitBroadcast {
    head: HeadAnnouncement,
    /// A pack of the commit's new objects, if small. Saves a round trip for a peer that has the
    /// parents. Verified like a fetched pack.
    pack: Option<Vec<u8>>,
}

fn frontier(volume: VolumeName, view: &View) -> VolumeFrontier {
    VolumeFrontier {
        volume,
        seen: view.seen(),
        heads: view.heads.iter().map(|h| (h.node, h.id)).collect(),
    }
}

/// Membership and signature checks for the replicator.
struct PeerMembership<'a>(&'a PeerNetwork, &'a RoleService);

impl MembershipOracle for PeerMembership<'_> {
    fn me(&self) -> NodeId {
        self.0.node()
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.0.may_write(node)
    }

    fn may_pass_on(&self, reporter: NodeId, author: NodeId) -> bool {
        self.0.may_pass_on(reporter, author)
    }

    fn is_signed(&self, head: &HeadAnnouncement) -> bool {
        let signature = <[u8; 64]>::try_from(head.signature.as_slice());
        signature.is_ok_and(|s| verify(head.node, &head.signed_bytes(&self.0.cell()), &s))
    }

    fn list_unlinked(&self) -> BTreeSet<NodeId> {
        self.0.list_on_demand()
    }

    fn is_restricted(&self, volume: &VolumeName) -> bool {
        self.1.volume_hosts(volume).is_some()
    }
}

/// The job that runs the state machine.
pub(crate) async fn run(
    service: Arc<ReplicationService>,
    inputs: Arc<tokio::sync::Mutex<ReplicatorInputs>>,
) {
    let ReplicatorInputs {
        messages,
        events,
        observe,
        has_run,
    } = &mut *inputs.lock().await;
    let mut seed = [0; 8];
    if getrandom::fill(&mut seed).is_err() {
        tracing::warn!("no randomness; peers are chosen in a fixed order");
    }

    let mut r = ReplicationDriver {
        service: &service,
        machine: ReplicationMachine::new(u64::from_le_bytes(seed)),
        seen_alive: BTreeMap::new(),
        pacer: AnnouncementPacer::default(),
        saved: BTreeMap::new(),
        started: Instant::now(),
    };
    let [mut alive, mut tick] = [LIVENESS_INTERVAL, TICK].map(pausable_timer);
    let [mut cover, mut idle_cover] = [COVER_INTERVAL, IDLE_COVER].map(pausable_timer);
    let [mut sweep, mut idle_sweep] = [SWEEP_INTERVAL, IDLE_SWEEP].map(pausable_timer);
    let mut last_input = Instant::now();
    if std::mem::replace(has_run, true) {
        r.resume();
    }
    loop {
        jobs::note_run();
        r.publish_backlog();
        let is_fetching = r.is_fetching();
        let is_active = is_fetching || last_input.elapsed() < ACTIVE_FOR;
        let held_until = r
            .pacer
            .due()
            .map(|ms| r.started + Duration::from_millis(ms));
        tokio::select! {
            message = messages.recv() => {
                let Some(message) = message else { return };
                r.handle_message(message);
                last_input = Instant::now();
            }
            event = events.recv() => {
                let Some(event) = event else { return };
                observe(&event);
                r.handle_peer_event(event);
                last_input = Instant::now();
            }
            () = tokio::time::sleep_until(held_until.unwrap_or(last_input).into()), if held_until.is_some() => {
                r.release_announcements();
            }
            _ = tick.tick(), if is_fetching => {
                r.dispatch(ReplicationEvent::Tick);
                // The choice of a peer is a pass over all members.
                tick.reset_after(TICK.max(service.members.gathering_time() / 4));
            }
            _ = alive.tick(), if is_fetching => r.report_active_fetches(),
            _ = sweep.tick(), if is_active => {
                r.sweep();
                sweep.reset_after(SWEEP_INTERVAL.max(10 * service.members.gathering_time()));
            }
            _ = cover.tick(), if is_active => {
                r.check_orphaned_heads();
                cover.reset_after(COVER_INTERVAL.max(2 * service.members.gathering_time()));
            }
            _ = idle_sweep.tick(), if !is_active => r.sweep(),
            _ = idle_cover.tick(), if !is_active => {
                r.check_orphaned_heads();
                idle_cover.reset_after(IDLE_COVER.max(20 * service.members.gathering_time()));
            }
        }
    }
}

/// Makes a timer that does not catch up on the ticks that it missed while it was not polled.
fn pausable_timer(period: Duration) -> tokio::time::Interval {
    let mut timer = tokio::time::interval(period);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    timer
}

struct ReplicationDriver<'a> {
    service: &'a Arc<ReplicationService>,
    machine: ReplicationMachine,
    /// Bytes received per fetch at the last liveness check.
    seen_alive: BTreeMap<VolumeName, u64>,
    pacer: AnnouncementPacer,
    /// The announcements that were last saved.
    saved: BTreeMap<VolumeName, Vec<HeadAnnouncement>>,
    started: Instant,
}

impl ReplicationDriver<'_> {
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Tells a new machine what the machine of a run that panicked knew.
    fn resume(&mut self) {
        for fetch in std::mem::take(&mut *self.service.fetches()).values() {
            fetch.cancel();
        }
        for volume in self.service.volumes.all() {
            let saved = self.service.load_announcements(volume.name());
            self.handle_message(ReplicatorMessage::Opened(volume.name().clone(), saved));
        }
        for peer in self.service.members.connected() {
            self.dispatch(ReplicationEvent::Up(peer));
        }
    }

    /// Whether a fetch is running or a head is still wanted.
    fn is_fetching(&self) -> bool {
        !self.machine.is_up_to_date() || !self.service.fetches().is_empty()
    }

    fn dispatch(&mut self, event: ReplicationEvent) {
        let is_paced = false;
        self.dispatch_paced(event, is_paced);
    }

    fn dispatch_paced(&mut self, event: ReplicationEvent, is_paced: bool) {
        let Some(p) = self.service.members.peers() else {
            return;
        };
        let now = self.now();
        for effect in self
            .machine
            .handle(event, &PeerMembership(p, &self.service.roles), now)
        {
            if let Some(effect) = self.pacer.pass(effect, is_paced, now) {
                self.execute(p, effect);
            }
        }
    }

    fn release_announcements(&mut self) {
        let effects = self.pacer.release(self.now());
        if let Some(peers) = self.service.members.peers() {
            effects
                .into_iter()
                .for_each(|effect| self.execute(peers, effect));
        }
    }

    /// Publishes how far each volume is behind. A sweep has one event for each volume and peer,
    /// so this runs once after the sweep, not after each event.
    fn publish_backlog(&self) {
        let mut behind = lock(&self.service.state.behind);
        for v in self.service.volumes.all() {
            behind.insert(v.name().clone(), self.machine.behind(v.name()));
        }
        drop(behind);
        self.service.state.behind_changed.notify_waiters();
    }

    fn handle_message(&mut self, m: ReplicatorMessage) {
        let is_paced = matches!(m, ReplicatorMessage::Accepted(..));
        match m {
            ReplicatorMessage::Committed(volume, head, pack)
            | ReplicatorMessage::Accepted(volume, head, pack) => {
                // A restore can bring back large files whose content is no longer stored locally.
                self.service.scans.request(&volume);
                let announcement = self.sign_announcement(volume, &head);
                self.dispatch_paced(ReplicationEvent::Committed(announcement, pack), is_paced);
            }
            ReplicatorMessage::Opened(name, kept) => {
                let Some(v) = self.service.volumes.get(&name) else {
                    return;
                };
                let view = v.view();
                let own = view
                    .heads
                    .iter()
                    .filter(|h| h.node == self.service.members.id());
                let mut announcements: Vec<HeadAnnouncement> = own
                    .map(|h| self.sign_announcement(name.clone(), h))
                    .collect();
                // A saved announcement of an own head may be signed for the node's former cell.
                let me = self.service.members.id();
                announcements.extend(kept.into_iter().filter(|head| head.node != me));
                let is_restricted = self.service.roles.volume_hosts(&name).is_some();
                let shown = frontier(name, &view);
                self.dispatch(ReplicationEvent::Opened {
                    shown,
                    announcements,
                });
                if is_restricted {
                    // A guest has ignored the volume's heads so far.
                    self.sweep();
                }
            }
            ReplicatorMessage::Removed(name) => {
                self.pacer.forget(&name);
                self.saved.remove(&name);
                let key = format!("{GOSSIP_KEY}{name}");
                if let Some(Err(error)) = self
                    .service
                    .members
                    .peers()
                    .map(|peers| peers.delete_state(&key))
                {
                    tracing::warn!(%error, "cannot withdraw the heads of a removed volume");
                }
                lock(&self.service.state.behind).remove(&name);
                self.dispatch(ReplicationEvent::Removed(name));
            }
            ReplicatorMessage::Fetched {
                volume,
                number,
                fetch,
                outcome,
            } => {
                if outcome == FetchOutcome::Denied {
                    self.dispatch(ReplicationEvent::Denied(number));
                }
                let v = self.service.volumes.get(&volume);
                let shown = v.map(|v| frontier(volume.clone(), &v.view()));
                let mut fetches = self.service.fetches();
                let current = fetches.get(&volume);
                if current.is_some_and(|f| Arc::ptr_eq(f, &fetch)) {
                    fetches.remove(&volume);
                }
                drop(fetches);
                let refuted = fetch.take_false_announcements();
                self.dispatch(ReplicationEvent::Fetched {
                    fetch: number,
                    shown,
                    ok: outcome == FetchOutcome::Done,
                    refuted,
                });
            }
        }
    }

    /// Reports active fetches to the state machine.
    fn report_active_fetches(&mut self) {
        let fetches = self.service.fetches().clone();
        self.seen_alive.retain(|v, _| fetches.contains_key(v));
        for (volume, fetch) in fetches {
            let seen = self.seen_alive.entry(volume.clone()).or_default();
            if fetch.is_alive_since(seen) {
                self.dispatch(ReplicationEvent::Alive(volume));
            }
        }
    }

    fn sign_announcement(&self, volume: VolumeName, h: &HeadInfo) -> HeadAnnouncement {
        let mut n = HeadAnnouncement {
            volume,
            node: h.node,
            branch: h.stamp.branch,
            seq: h.stamp.seq,
            id: h.id,
            signature: Vec::new(),
        };
        if let Some(p) = self.service.members.peers() {
            n.signature = self
                .service
                .members
                .key
                .sign(&n.signed_bytes(&p.cell()))
                .to_vec();
        }
        n
    }

    fn handle_peer_event(&mut self, e: peers::PeerEvent) {
        match e {
            peers::PeerEvent::Up { node, .. } => {
                self.dispatch(ReplicationEvent::Up(node));
                let state = self
                    .service
                    .members
                    .peers()
                    .map(|peers| peers.state_of(node));
                for (key, value) in state.unwrap_or_default() {
                    self.handle_gossip(node, &key, &value);
                }
            }
            peers::PeerEvent::Down { node } => self.dispatch(ReplicationEvent::Down(node)),
            peers::PeerEvent::Announce { author, payload } => {
                if let Some(CommitBroadcast { head, pack }) = decode(&payload) {
                    let from = author;
                    if self.service.volumes.follows(&head.volume, from) {
                        self.dispatch(ReplicationEvent::Announced { from, head, pack });
                    }
                } else {
                    self.service
                        .messages
                        .receive_flooded_message(author, &payload);
                }
            }
            peers::PeerEvent::State { node, key, value } => {
                if let Some(value) = value {
                    self.handle_gossip(node, &key, &value);
                }
            }
            peers::PeerEvent::Lagged { .. } => self.sweep(),
            peers::PeerEvent::Left { node, .. } if node == self.service.members.id() => {
                if self.service.members.is_leaving() {
                    tracing::info!("this node has left the cell");
                } else {
                    tracing::error!("this node is no longer a member of the cell");
                }
            }
            other => tracing::debug!(?other, "cell"),
        }
    }

    /// Rereads the gossiped heads, in case an event was lost.
    fn sweep(&mut self) {
        let Some(p) = self.service.members.peers() else {
            return;
        };
        for (node, value) in p.state_values_below(GOSSIP_KEY) {
            self.handle_gossip(node, GOSSIP_KEY, &value);
        }
    }

    fn handle_gossip(&mut self, node: NodeId, key: &str, value: &str) {
        if !key.starts_with(GOSSIP_KEY) || node == self.service.members.id() {
            return;
        }
        let from = node;
        let mut heads = decode_gossiped_heads(value);
        heads.retain(|head| self.service.volumes.follows(&head.volume, from));
        self.dispatch(ReplicationEvent::Gossiped { from, heads });
    }

    /// Asks the state machine to find heads that need a cover commit.
    fn check_orphaned_heads(&mut self) {
        let Some(p) = self.service.members.peers() else {
            return;
        };
        let me = self.service.members.id();
        let rank = p
            .connected()
            .iter()
            .filter(|(n, _)| *n < me && p.may_write(*n))
            .count();
        let volumes = self.service.volumes.all();
        let shown = volumes
            .iter()
            .map(|v| frontier(v.name().clone(), &v.view()));
        let shown = shown.collect();
        self.dispatch(ReplicationEvent::CheckHeads { shown, rank });
    }

    /// Saves the announcements of other nodes, if they have changed. A start signs this node's anew.
    fn save_announcements(&mut self, volume: &VolumeName, heads: &[HeadAnnouncement]) {
        let me = self.service.members.id();
        let foreign = Vec::from_iter(heads.iter().filter(|head| head.node != me).cloned());
        if self.saved.get(volume) != Some(&foreign) {
            self.service.save_announcements(volume, &foreign);
            self.saved.insert(volume.clone(), foreign);
        }
    }

    fn execute(&mut self, p: &PeerNetwork, effect: ReplicationEffect) {
        match effect {
            ReplicationEffect::Announce { head, pack } => {
                if let Some(b) = encode(&CommitBroadcast { head, pack })
                    && let Err(e) = p.announce(b)
                {
                    tracing::warn!(error = %e, "cannot announce a head");
                }
            }
            ReplicationEffect::Gossip { volume, mut heads } => {
                self.save_announcements(&volume, &heads);
                // Peers learn of omitted heads through the heads gossiped by other nodes.
                while let Some(b) = encode(&heads) {
                    let text = data_encoding::BASE64.encode(&b);
                    if text.len() <= STATE_VALUE_BYTES_MAX {
                        if let Err(e) = p.set_state(&format!("{GOSSIP_KEY}{volume}"), &text) {
                            tracing::warn!(error = %e, "cannot gossip heads");
                        }
                        break;
                    }
                    heads.pop();
                }
            }
            ReplicationEffect::CancelFetch(volume) => {
                if let Some(fetch) = self.service.fetches().remove(&volume) {
                    tracing::info!(%volume, from = %fetch.from.short(), "a fetch was given up");
                    fetch.cancel();
                }
            }
            ReplicationEffect::Cover {
                volume,
                heads,
                orphans,
            } => {
                let Some(v) = self.service.volumes.get(&volume) else {
                    return;
                };
                tasks::spawn_blocking(move || match v.cover(heads) {
                    Ok(()) => tracing::info!(%volume, ?orphans, "covered heads"),
                    Err(e) => tracing::warn!(%volume, error = %e, "cannot create a cover commit"),
                });
            }
            ReplicationEffect::Fetch {
                fetch: number,
                volume,
                from,
                want,
            } => {
                let service = Arc::clone(self.service);
                let fetch = Arc::new(FetchHandle::new(from));
                self.service.fetches().insert(volume.clone(), fetch.clone());
                tasks::spawn(async move {
                    let outcome = match fetch::fetch(&service, &volume, want, &fetch).await {
                        Ok(()) => FetchOutcome::Done,
                        Err(e) => {
                            tracing::debug!(%volume, from = %from.short(), error = %e, "fetch failed");
                            match e {
                                fetch::FetchError::NotHere => FetchOutcome::Denied,
                                _ => FetchOutcome::Failed,
                            }
                        }
                    };
                    let m = ReplicatorMessage::Fetched {
                        volume,
                        number,
                        fetch,
                        outcome,
                    };
                    if service.queue.send(m).await.is_err() {
                        tracing::debug!("fetch finished after the replicator stopped");
                    }
                });
            }
        }
    }
}
