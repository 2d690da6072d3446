//! The library's protocol, as one pure state machine.
//!
//! Inputs are frames, calls of the application and the time since the node's start. Outputs are
//! frames, events and the next deadline. All random choices come from one seeded generator, so the
//! same inputs give the same outputs. This file connects the parts; its submodules add membership
//! and messages. `docs/dev/gossip.md` explains the whole.

mod flow;
mod fragments;
pub(crate) mod frame;
mod membership;
mod messages;
mod overlay;
mod pace;
mod phi;
mod probe;
mod replies;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use self::flow::UpdateFlow;
use self::fragments::FragmentAssembly;
use self::frame::{
    BroadcastBody, FrameCodec, FrameRejection, GOSSIP_FRAME_VERSION, GossipMessage, encode_after,
};
use self::membership::MemberDoubt;
pub(crate) use self::messages::AwaitedAnswers;
use self::messages::PendingAcks;
use self::overlay::NeighborOverlay;
use self::replies::ReplyOutbox;
use crate::config::GossipConfig;
use crate::event::{EventQueues, GossipMetrics};
use crate::hash::hash_bytes;
use crate::router::{
    BroadcastId, BroadcastPayload, BroadcastRouter, RouterMessage, RouterTiming, StatusKind,
};
use crate::table::{DeltaBatch, MemberDelta, RecordIdentity, StateTable};

/// Failure detectors and timers are checked this often in each heartbeat interval.
const TICKS_PER_HEARTBEAT: u32 = 4;

/// A member's name and address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberIdentity {
    pub(crate) name: Box<str>,
    pub(crate) addr: SocketAddr,
}

impl RecordIdentity for MemberIdentity {
    fn key(&self) -> u64 {
        hash_bytes(self.name.as_bytes())
    }

    fn size(&self) -> usize {
        self.name.len() + 24
    }
}

type MemberTable = StateTable<MemberIdentity>;

/// Why a peer sent the payload of a broadcast.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PayloadDelivery {
    /// The broadcast is spreading. A duplicate is ignored.
    Spreading,
    /// The sender repeats the broadcast. A duplicate is handled again.
    Reminder,
}

/// A node's key, and the address from which its frame came.
type FrameSender = (u64, SocketAddr);

/// What a node starts with.
#[derive(Debug, Clone)]
pub(crate) struct ProtocolSetup {
    pub(crate) identity: MemberIdentity,
    pub(crate) group: String,
    pub(crate) generation: u64,
    pub(crate) config: GossipConfig,
    pub(crate) state: BTreeMap<String, String>,
    pub(crate) random_seed: u64,
    pub(crate) frame_bytes_max: usize,
}

/// One node's part of the protocol.
#[derive(Debug)]
pub(crate) struct GossipProtocol {
    pub(crate) config: GossipConfig,
    rng: Rng,
    codec: FrameCodec,
    fragments: FragmentAssembly,
    table: MemberTable,
    overlay: NeighborOverlay,
    router: BroadcastRouter,
    flow: UpdateFlow,
    doubts: BTreeMap<u64, MemberDoubt>,
    /// Doubts in order of their start, before and after the member was reported.
    doubt_timers: [VecDeque<(Duration, u64)>; 2],
    /// Broadcast deltas that overtook their predecessors, by member and first version.
    early_deltas: BTreeMap<(u64, u64), MemberDelta<MemberIdentity>>,
    pending_acks: BTreeMap<BroadcastId, PendingAcks>,
    replies: ReplyOutbox,
    next_id: BroadcastId,
    /// Whether a member came or went since the neighbours were chosen.
    is_membership_changed: bool,
    /// Remaining passes through a seed's table. A pass without news ends the joining.
    join_passes: u8,
    has_join_news: bool,
    /// Whether a node has answered this node's joining.
    pub(crate) has_joined: bool,
    /// Whether this node has read a member table to the end.
    pub(crate) has_read_table: bool,
    /// The address of the node whose table this node last read to the end.
    pub(crate) table_source: Option<SocketAddr>,
    /// How often a member has joined or come back.
    pub(crate) met_members: u64,
    /// Set when the node wants to contact its seeds; the driver clears it.
    pub(crate) wants_seeds: bool,
    /// The address of a later process with this node's name.
    pub(crate) superseded_by: Option<SocketAddr>,
    next_tick: Duration,
    ticks: u32,
    outbox: BTreeMap<SocketAddr, Vec<GossipMessage>>,
    pub(crate) events: EventQueues,
    pub(crate) metrics: GossipMetrics,
}

impl GossipProtocol {
    pub(crate) fn new(setup: ProtocolSetup) -> Self {
        let config = setup.config;
        let mut rng = Rng::with_seed(setup.random_seed);
        let mut table = StateTable::new(setup.identity, setup.generation);
        let own_key = table.own_key();
        table.update(own_key, |own| {
            // Version 0 means "unknown" in a digest.
            own.state.advance();
            for (key, value) in &setup.state {
                own.state.write(key, Some(value));
            }
        });
        let codec = FrameCodec::new(&setup.group, own_key, setup.frame_bytes_max);
        table.digest_bytes_max = codec.message_bytes_max();
        let timing = RouterTiming {
            interval: config.heartbeat,
            idle_round: pace::quiet_time(config.heartbeat),
            fetch_after: config.fetch_after,
            retention: config.message_retention,
        };
        Self {
            table,
            overlay: NeighborOverlay::new(&config),
            router: BroadcastRouter::new(own_key, timing, codec.ids_max()),
            codec,
            fragments: FragmentAssembly::default(),
            flow: UpdateFlow::new(config.update_bytes_per_second),
            doubts: BTreeMap::new(),
            doubt_timers: Default::default(),
            early_deltas: BTreeMap::new(),
            pending_acks: BTreeMap::new(),
            replies: ReplyOutbox::default(),
            next_id: BroadcastId {
                stream: rng.u64(..),
                number: 0,
            },
            is_membership_changed: false,
            join_passes: 0,
            has_join_news: false,
            has_joined: false,
            has_read_table: false,
            table_source: None,
            met_members: 0,
            wants_seeds: false,
            superseded_by: None,
            next_tick: config.heartbeat / TICKS_PER_HEARTBEAT,
            ticks: 0,
            outbox: BTreeMap::new(),
            events: EventQueues::default(),
            metrics: GossipMetrics::default(),
            config,
            rng,
        }
    }

    /// Handles a frame from the transport.
    pub(crate) fn receive(&mut self, from: SocketAddr, frame: &[u8], now: Duration) {
        self.metrics.received_bytes += frame.len() as u64;
        match self.codec.decode(frame) {
            Ok((key, messages)) => {
                for message in messages {
                    self.handle((key, from), message, now);
                }
            }
            Err(FrameRejection::OtherVersion(version)) => {
                self.metrics.newer_frames += 1;
                if self.metrics.newer_frames.is_power_of_two() {
                    tracing::warn!(
                        target: "cellfs::gossip::protocol",
                        "skipping the frames of {from}, which have version {version} and not \
                         {GOSSIP_FRAME_VERSION}: build all members with the same release of cellfs"
                    );
                }
            }
            Err(FrameRejection::Malformed) => self.metrics.malformed_frames += 1,
        }
    }

    fn handle(&mut self, sender: FrameSender, message: GossipMessage, now: Duration) {
        let (key, addr) = sender;
        match message {
            GossipMessage::Join(delta) => self.hear_join(sender, &delta, now),
            GossipMessage::Summary(summary) => {
                if let Some(digest) = self.table.answer_summary(&summary) {
                    self.send(addr, GossipMessage::Digest(digest));
                }
            }
            GossipMessage::Digest(digest) => {
                // Even an empty answer is sent, because a joining node waits for it.
                let batch = self.table.answer_digest(&digest);
                self.send(addr, GossipMessage::Deltas(batch));
            }
            GossipMessage::Deltas(batch) => {
                self.hear_deltas(sender, &batch, now);
                self.continue_pass(sender, batch.resume_at);
            }
            GossipMessage::MoreDeltas(deltas) => {
                self.hear_deltas(sender, &DeltaBatch::new(deltas, Vec::new()), now);
            }
            GossipMessage::Fragment(fragment) => {
                let whole = self.fragments.insert(fragment);
                match whole.map(|bytes| postcard::from_bytes(&bytes)) {
                    None => {}
                    Some(Err(_) | Ok(GossipMessage::Fragment(_))) => {
                        self.metrics.malformed_frames += 1;
                    }
                    Some(Ok(message)) => self.handle(sender, message, now),
                }
            }
            // Another process has this node's name. The messages above settle which one stays.
            _ if key == self.table.own_key() => {}
            GossipMessage::Heartbeat {
                claim,
                checksum,
                status,
            } => {
                if let Some(evicted) = self.overlay.hear(key, addr, claim, &mut self.rng, now) {
                    self.send(evicted, GossipMessage::Disconnect);
                }
                if let Some(link) = self.overlay.links.get_mut(&key) {
                    link.differs = checksum != self.table.checksum();
                    link.checksum = checksum;
                    if status.needs_answer() {
                        link.pace.owe_heartbeat();
                    }
                }
                self.check_sender(key, addr);
                self.update_router(now);
                self.router.hear_status(key, &status, now);
            }
            GossipMessage::Payload(payload) => {
                self.hear_payload(sender, &payload, PayloadDelivery::Spreading, now);
            }
            GossipMessage::Reminder(payload) => {
                self.hear_payload(sender, &payload, PayloadDelivery::Reminder, now);
            }
            GossipMessage::Fetch(ids) => self.router.hear_fetch(key, &ids, now),
            GossipMessage::Disconnect => self.overlay.hear_disconnect(key),
            GossipMessage::Overdue(ids) => self.router.hear_overdue(key, &ids, now),
            GossipMessage::Ping => {
                if let Some(link) = self.overlay.links.get_mut(&key) {
                    link.pace.owe_heartbeat();
                }
                self.send(addr, GossipMessage::Pong);
            }
            GossipMessage::Pong => {
                self.overlay.hear_pong(key, now);
                if self.check_sender(key, addr) {
                    self.send(addr, GossipMessage::Digest(self.table.full_pass(0)));
                }
            }
            GossipMessage::Ack(id) => self.hear_ack(key, id),
            GossipMessage::Reply(reply) => self.hear_reply(key, addr, reply),
            GossipMessage::ReplyAck(id) => self.replies.remove(id),
        }
    }

    fn hear_payload(
        &mut self,
        sender: FrameSender,
        payload: &BroadcastPayload,
        delivery: PayloadDelivery,
        now: Duration,
    ) {
        let is_new = self.router.accept(payload, Some(sender.0), now);
        if is_new {
            self.metrics.first_payloads += 1;
            self.metrics.hops_max = self.metrics.hops_max.max(payload.hops.into());
        } else {
            self.metrics.duplicate_payloads += 1;
        }
        if !is_new && delivery != PayloadDelivery::Reminder {
            return;
        }
        match postcard::take_from_bytes(&payload.body) {
            Ok((BroadcastBody::Delta(delta), _)) => self.hear_broadcast_delta(sender, delta, now),
            Ok((BroadcastBody::Message(message), trailer)) => {
                self.hear_message(payload, message, trailer, is_new);
            }
            Err(_) => self.metrics.malformed_frames += 1,
        }
    }

    /// Starts a broadcast with the next id of this node.
    fn publish(&mut self, body: &BroadcastBody, now: Duration) {
        let id = self.take_id();
        self.publish_as(id, encode_after(Vec::new(), body), now);
    }

    fn take_id(&mut self) -> BroadcastId {
        let id = self.next_id;
        self.next_id.number += 1;
        id
    }

    fn publish_as(&mut self, id: BroadcastId, body: Vec<u8>, now: Duration) -> BroadcastPayload {
        self.update_router(now);
        let payload = BroadcastPayload::new(id, body.into());
        self.router.accept(&payload, None, now);
        payload
    }

    fn send(&mut self, to: SocketAddr, message: GossipMessage) {
        self.outbox.entry(to).or_default().push(message);
    }

    /// Brings the neighbours in line with the members, and the router with the neighbours.
    fn update_router(&mut self, now: Duration) {
        if std::mem::take(&mut self.is_membership_changed) {
            self.overlay.refresh(&self.table, &mut self.rng, now);
            let is_large = self.table.undoubted_count() > self.config.flood_members_max;
            let first = self.table.records().find(|(_, record)| !record.is_doubted);
            self.router
                .set_root(first.map(|(key, _)| key).filter(|_| is_large), now);
        }
        if std::mem::take(&mut self.overlay.is_changed) {
            let neighbors = self.overlay.links.keys().copied();
            self.router.set_neighbors(&neighbors.collect(), now);
        }
    }

    /// Returns when [`Self::tick`] has work.
    pub(crate) fn deadline(&self) -> Duration {
        self.router.deadline().min(self.next_tick)
    }

    /// Runs the timers that are due.
    pub(crate) fn tick(&mut self, now: Duration) {
        if now >= self.next_tick {
            let is_paused = now > self.next_tick + self.config.heartbeat;
            self.next_tick = now + self.config.heartbeat / TICKS_PER_HEARTBEAT;
            self.ticks = self.ticks.wrapping_add(1);
            self.check_members(is_paused, now);
            self.send_reminders(now);
            self.repeat_replies(now);
            if self.ticks.is_multiple_of(TICKS_PER_HEARTBEAT) {
                let is_congested = self.router.is_congested(now);
                let members = self.table.undoubted_count();
                self.flow.adapt(members, is_congested, now);
                self.reconcile();
            }
            self.update_router(now);
        }
        self.router.tick(now);
    }

    /// Returns the frames to send.
    pub(crate) fn take_frames(&mut self, now: Duration) -> Vec<(SocketAddr, Bytes)> {
        self.update_router(now);
        for (key, message) in self.router.take_outbox() {
            let link = self.overlay.links.get_mut(&key);
            let addr = link.as_ref().map(|link| link.addr);
            let addr = addr.or_else(|| Some(self.table.get(key)?.identity.addr));
            let message = match message {
                RouterMessage::Payload(payload) => GossipMessage::Payload(payload),
                RouterMessage::Fetch(ids) => GossipMessage::Fetch(ids),
                RouterMessage::Overdue(ids) => GossipMessage::Overdue(ids),
                RouterMessage::Status(status) => {
                    let claim = link.as_ref().map(|link| link.claim).unwrap_or_default();
                    let checksum = self.table.checksum();
                    if let Some(link) = link {
                        let pause = self.overlay.quiet_pause * u32::from(link.is_quiet());
                        if !link.pace.admit(claim, checksum, &status, pause, now) {
                            continue;
                        }
                    }
                    GossipMessage::Heartbeat {
                        claim,
                        checksum,
                        status,
                    }
                }
            };
            if let Some(addr) = addr {
                self.send(addr, message);
            }
        }

        let mut frames = Vec::new();
        for (addr, messages) in std::mem::take(&mut self.outbox) {
            for frame in self.codec.encode(messages) {
                self.metrics.sent_bytes += frame.len() as u64;
                frames.push((addr, frame));
            }
        }
        self.metrics.neighbors = self.overlay.links.len();
        frames
    }

    /// Asks the neighbours to acknowledge all broadcasts now.
    pub(crate) fn flush(&mut self, now: Duration) {
        self.router.send_statuses(StatusKind::Question, now);
    }

    /// Returns whether every neighbour has heard of all broadcasts, and all replies have arrived.
    pub(crate) fn is_flushed(&self) -> bool {
        self.router.is_flushed() && self.replies.is_empty()
    }
}
