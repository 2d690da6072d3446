//! Carries broadcasts over a set of neighbours: by flood, or by a Plumtree.
//!
//! A flood pushes each payload to all neighbours. A tree pushes only along its edges; the flag
//! `is_graft` of a `LinkStatus` is Plumtree's GRAFT when set, and PRUNE when cleared. In both
//! shapes a node also announces the ids in its log (IHAVE) until the neighbour acknowledges them,
//! and fetches announced broadcasts that do not arrive. That repairs losses, broken trees and
//! partitions, for as long as the log keeps a broadcast.
//!
//! A node that had to fetch a broadcast is behind a break in the tree. The node tells its
//! neighbours that the broadcast is overdue, and they fetch it without waiting. A broadcast
//! therefore waits for one fetch timer, however many breaks it crosses.
//!
//! Invariant: `BroadcastRouter::accept` returns true at most once for an id. Pure logic: callers
//! pass the time, choose the neighbours and drain the outbox.

mod log;
mod seen;
mod tree;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::log::BroadcastLog;
pub use self::seen::{BroadcastId, SeenBroadcasts};
use self::tree::{TreeBeacon, TreePosition};
use crate::hash::hash_numbers;

/// Groups with more members than this use the tree.
pub(crate) const FLOOD_MEMBERS_MAX: usize = 200;
/// Ids in one announcement or fetch.
const IDS_MAX: usize = 512;
/// Announced broadcasts that a node waits for. Further announcements are not acknowledged.
const MISSING_MAX: usize = 1 << 16;
/// One in this many nodes pushes a fetched broadcast to the tree neighbours that cannot be told
/// that it is overdue. More pushes would mostly reach nodes that have fetched already.
const FETCHERS_PER_PUSH: u64 = 8;
/// The tree counts as idle after this many intervals without a broadcast or a new root.
const ACTIVE_INTERVALS: u32 = 10;
const FETCH_TRIES_MAX: usize = 24;
/// Bytes of payloads in the answer to one fetch. The rest is fetched again.
const FETCH_BYTES_MAX: usize = 4 << 20;
/// With this much unannounced weight in the log, a node announces at once and wants an answer.
const ANNOUNCE_WEIGHT: u64 = 256 << 10;
/// An author waits while a neighbour has not acknowledged this much weight.
const BACKLOG_WEIGHT_MAX: u64 = 2 << 20;

/// The timers of a router.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RouterTiming {
    /// The time between statuses on an idle link, and between the rounds of the tree.
    pub(crate) interval: Duration,
    /// The time between the rounds of an idle tree, if that is longer.
    pub(crate) idle_round: Duration,
    /// How long an announced broadcast may take along the tree, before the node fetches it.
    pub(crate) fetch_after: Duration,
    /// How long the log keeps a broadcast.
    pub(crate) retention: Duration,
}

/// A broadcast on its way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BroadcastPayload {
    pub(crate) id: BroadcastId,
    pub(crate) hops: u16,
    age_ms: u32,
    pub(crate) body: Bytes,
}

impl BroadcastPayload {
    pub(crate) fn new(id: BroadcastId, body: Bytes) -> Self {
        Self {
            id,
            hops: 0,
            age_ms: 0,
            body,
        }
    }

    /// Returns the payload as the next node receives it.
    pub(crate) fn forwarded(&self) -> Self {
        Self {
            hops: self.hops.saturating_add(1),
            ..self.clone()
        }
    }
}

/// What a node tells a neighbour regularly. Each status replaces the previous status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LinkStatus {
    beacon: Option<TreeBeacon>,
    /// Whether the receiver is the sender's parent.
    is_graft: bool,
    /// The sender's running time, up to the retention. Older broadcasts are not for the sender.
    uptime_ms: u32,
    /// The sender has all ids before this position of the receiver's log.
    acknowledged: u64,
    /// The sender announces nothing before this position of its own log.
    base: u64,
    /// `ids` come from the `length` positions that start `offset` after `base`.
    offset: u64,
    length: u64,
    ids: Vec<BroadcastId>,
    wants_answer: bool,
}

/// Whether a status asks the neighbour for a status in return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatusKind {
    Report,
    Question,
}

impl LinkStatus {
    /// Returns whether the sender waits for a status in return.
    pub(crate) fn needs_answer(&self) -> bool {
        self.wants_answer || self.offset > 0 || self.length > 0
    }

    /// Returns whether the status adds nothing to an earlier status. The receiver extrapolates the
    /// uptime.
    pub(crate) fn repeats(&self, earlier: &Self) -> bool {
        let content = |s: &Self| (s.beacon, s.is_graft, s.acknowledged, s.base);
        !self.needs_answer() && content(self) == content(earlier)
    }
}

/// A message between the routers of two neighbours.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RouterMessage {
    Payload(BroadcastPayload),
    Status(LinkStatus),
    Fetch(Vec<BroadcastId>),
    Overdue(Vec<BroadcastId>),
}

#[derive(Debug, Default)]
struct RouterLink {
    created: Duration,
    is_child: bool,
    beacon: Option<TreeBeacon>,
    /// When the last status arrived, and the uptime in that status.
    heard: Option<(Duration, Duration)>,
    /// Positions of the local log.
    acknowledged: u64,
    announced: u64,
    /// Since when `acknowledged` has been stuck below `announced`.
    waiting_since: Duration,
    /// A position of the neighbour's log.
    expected: u64,
    /// The ids to send in the next [`RouterMessage::Overdue`].
    overdue: Vec<BroadcastId>,
}

impl RouterLink {
    /// Returns the age of the oldest broadcast that is meant for the neighbour.
    fn age_max(&self, retention: Duration, now: Duration) -> Option<Duration> {
        let (heard, uptime) = self.heard?;
        Some((uptime + now.saturating_sub(heard)).min(retention))
    }
}

#[derive(Debug, Default)]
struct MissingBroadcast {
    holders: Vec<u64>,
    tries: usize,
    /// Until then, the answer to a fetch out of turn is on its way.
    awaited_until: Duration,
}

/// One node's part of the broadcast protocol.
#[derive(Debug, Default)]
pub(crate) struct BroadcastRouter {
    own_key: u64,
    timing: RouterTiming,
    /// Ids in one message of this node.
    ids_max: usize,
    links: BTreeMap<u64, RouterLink>,
    /// `None` while the node floods.
    tree: Option<TreePosition>,
    seen: SeenBroadcasts,
    log: BroadcastLog,
    missing: BTreeMap<BroadcastId, MissingBroadcast>,
    /// Sorted by time, because all entries wait equally long.
    fetches: VecDeque<(Duration, BroadcastId)>,
    next_status: Duration,
    next_round: Duration,
    next_idle_round: Duration,
    active_until: Duration,
    /// The end of the log at the last status round.
    round_position: u64,
    outbox: Vec<(u64, RouterMessage)>,
}

impl BroadcastRouter {
    /// Creates a flooding router. Times count from the start of the node.
    pub(crate) fn new(own_key: u64, timing: RouterTiming, ids_max: usize) -> Self {
        Self {
            own_key,
            timing,
            ids_max: ids_max.min(IDS_MAX),
            next_status: timing.interval,
            ..Self::default()
        }
    }

    /// Returns the messages to send, each with the key of its neighbour.
    pub(crate) fn take_outbox(&mut self) -> Vec<(u64, RouterMessage)> {
        for (&peer, link) in &mut self.links {
            let ids = std::mem::take(&mut link.overdue);
            let overdue = |ids: &[BroadcastId]| (peer, RouterMessage::Overdue(ids.to_vec()));
            self.outbox.extend(ids.chunks(self.ids_max).map(overdue));
        }
        std::mem::take(&mut self.outbox)
    }

    /// Selects the tree below `root`, or the flood. All nodes should choose the same root.
    pub(crate) fn set_root(&mut self, root: Option<u64>, now: Duration) {
        if root != self.tree.as_ref().map(TreePosition::root) {
            self.active_until = now + self.timing.interval * ACTIVE_INTERVALS;
            let parent = self.parent();
            self.tree = root.map(|root| TreePosition::new(self.own_key, root, parent));
        }
    }

    fn parent(&self) -> Option<u64> {
        self.tree.as_ref()?.parent
    }

    /// Replaces the neighbours.
    pub(crate) fn set_neighbors(&mut self, neighbors: &BTreeSet<u64>, now: Duration) {
        self.links.retain(|peer, _| neighbors.contains(peer));
        for &peer in neighbors {
            if !self.links.contains_key(&peer) {
                self.links.entry(peer).or_default().created = now;
                self.send_status(peer, StatusKind::Question, now);
            }
        }
        if let Some(tree) = &mut self.tree
            && tree.parent.is_some_and(|p| !self.links.contains_key(&p))
        {
            tree.parent = None;
            let beacons = self.links.iter().filter_map(|(p, l)| Some((*p, l.beacon?)));
            for (peer, beacon) in beacons {
                tree.hear(peer, beacon);
            }
            self.next_status = now;
        }
    }

    /// Takes a broadcast from a neighbour or from the local node. Forwards it and returns true if
    /// the broadcast is new.
    pub(crate) fn accept(
        &mut self,
        payload: &BroadcastPayload,
        from: Option<u64>,
        now: Duration,
    ) -> bool {
        if !self.seen.insert(payload.id, now) {
            if let Some(peer) = from {
                self.note_holder(payload.id, peer);
            }
            return false;
        }
        self.active_until = now + self.timing.interval * ACTIVE_INTERVALS;
        let MissingBroadcast {
            mut holders, tries, ..
        } = self.missing.remove(&payload.id).unwrap_or_default();
        let is_fetched = tries > 0 && from.is_some_and(|peer| holders.contains(&peer));
        let draw = hash_numbers(&[self.own_key, payload.id.stream, payload.id.number]);
        let is_pushed = !is_fetched || draw.is_multiple_of(FETCHERS_PER_PUSH);
        holders.extend(from);
        // An author without a parent is not in the tree yet.
        let is_attached = |tree: &TreePosition| tree.is_root || tree.parent.is_some();
        let tree = self.tree.as_ref();
        let tree = tree.filter(|tree| from.is_some() || is_attached(tree));
        for (&peer, link) in self.links.iter_mut().filter(|(p, _)| !holders.contains(p)) {
            let is_edge =
                |tree: &TreePosition| is_pushed && (link.is_child || tree.parent == Some(peer));
            if tree.is_some() && is_fetched && link.heard.is_some() {
                let age = Duration::from_millis(payload.age_ms.into());
                if link.age_max(self.timing.retention, now) >= Some(age) {
                    link.overdue.push(payload.id);
                }
            } else if tree.is_none_or(is_edge) {
                let message = RouterMessage::Payload(payload.forwarded());
                self.outbox.push((peer, message));
            }
        }
        self.log.push(payload.clone(), holders, now);
        self.log.expire(now, self.timing.retention);
        if self.log.weight_from(self.round_position) >= ANNOUNCE_WEIGHT {
            self.send_statuses(StatusKind::Question, now);
        } else if self.tree.is_some() {
            self.next_status = self.next_status.min(now + self.timing.fetch_after / 2);
        }
        true
    }

    /// Records that a neighbour has a logged broadcast, and so needs no announcement.
    fn note_holder(&mut self, id: BroadcastId, peer: u64) {
        if self.links.contains_key(&peer)
            && let Some(entry) = self.log.get_mut(id)
            && !entry.holders.contains(&peer)
        {
            entry.holders.push(peer);
        }
    }

    /// Handles a neighbour's status.
    pub(crate) fn hear_status(&mut self, peer: u64, status: &LinkStatus, now: Duration) {
        let Some(link) = self.links.get(&peer) else {
            return;
        };
        // A new link announces broadcasts that no push will bring any more.
        if now < link.created + self.timing.fetch_after {
            self.hear_overdue(peer, &status.ids, now);
        }

        let mut has_all = status.ids.len() <= IDS_MAX;
        for id in status.ids.iter().take(IDS_MAX) {
            has_all &= self.hear_id(*id, peer, now);
        }
        let link = self.links.entry(peer).or_default();
        let start = status.base.saturating_add(status.offset);
        let end = start.saturating_add(status.length);
        // The upper bound matters after the neighbour has restarted with an empty log.
        link.expected = link.expected.clamp(status.base, end);
        if start <= link.expected && has_all {
            link.expected = end;
        }
        if (link.acknowledged + 1..=link.announced).contains(&status.acknowledged) {
            link.acknowledged = status.acknowledged;
            link.waiting_since = now;
        }
        let uptime = Duration::from_millis(status.uptime_ms.into());
        let is_first = link.heard.replace((now, uptime)).is_none();
        link.is_child = status.is_graft;
        link.beacon = status.beacon;
        if let (Some(tree), Some(beacon)) = (&mut self.tree, status.beacon)
            && tree.hear(peer, beacon)
        {
            self.send_statuses(StatusKind::Report, now);
        } else if status.wants_answer || is_first {
            // The first status opens the log to the neighbour.
            let has_news = is_first && self.log.start() < self.log.end();
            let kind = if has_news {
                StatusKind::Question
            } else {
                StatusKind::Report
            };
            self.send_status(peer, kind, now);
        }
    }

    /// Handles an announced id. Returns false if there is no room to remember the id.
    fn hear_id(&mut self, id: BroadcastId, peer: u64, now: Duration) -> bool {
        if self.seen.contains(id) {
            self.note_holder(id, peer);
        } else if let Some(missing) = self.missing.get_mut(&id) {
            missing.holders.retain(|holder| *holder != peer);
            missing.holders.push(peer);
        } else if self.fetches.len() < MISSING_MAX {
            self.missing.entry(id).or_default().holders.push(peer);
            self.fetches.push_back((now + self.timing.fetch_after, id));
        } else {
            return false;
        }
        true
    }

    /// Fetches those broadcasts of a neighbour at once that are missing and not yet asked for.
    pub(crate) fn hear_overdue(&mut self, peer: u64, ids: &[BroadcastId], now: Duration) {
        let mut wanted = Vec::new();
        for id in ids.iter().take(IDS_MAX) {
            self.hear_id(*id, peer, now);
            if let Some(missing) = self.missing.get_mut(id).filter(|m| m.tries == 0) {
                missing.tries = 1;
                missing.awaited_until = now + self.timing.fetch_after;
                wanted.push(*id);
            }
        }
        self.send_fetches(peer, &wanted);
    }

    fn send_fetches(&mut self, peer: u64, ids: &[BroadcastId]) {
        let fetch = |ids: &[BroadcastId]| (peer, RouterMessage::Fetch(ids.to_vec()));
        self.outbox.extend(ids.chunks(self.ids_max).map(fetch));
    }

    /// Answers a fetch.
    pub(crate) fn hear_fetch(&mut self, peer: u64, ids: &[BroadcastId], now: Duration) {
        let mut bytes = 0;
        for id in ids.iter().take(IDS_MAX) {
            if bytes < FETCH_BYTES_MAX
                && let Some(entry) = self.log.get_mut(*id)
            {
                let payload = entry.forwarded(now);
                bytes += payload.body.len();
                self.outbox.push((peer, RouterMessage::Payload(payload)));
            }
        }
    }

    /// Returns when [`Self::tick`] has work.
    pub(crate) fn deadline(&self) -> Duration {
        let fetch = self.fetches.front().map_or(Duration::MAX, |(at, _)| *at);
        fetch.min(self.next_status)
    }

    /// Sends the statuses and fetches that are due.
    pub(crate) fn tick(&mut self, now: Duration) {
        if now >= self.next_status {
            self.log.expire(now, self.timing.retention);
            self.send_statuses(StatusKind::Report, now);
        }
        let mut fetches: BTreeMap<u64, Vec<BroadcastId>> = BTreeMap::new();
        while let Some(&(at, id)) = self.fetches.front() {
            let missing = self.missing.get_mut(&id);
            if at > now && missing.is_some() {
                break;
            }
            self.fetches.pop_front();
            let Some(missing) = missing else { continue };
            if now >= missing.awaited_until {
                let holder = missing.holders[missing.tries % missing.holders.len()];
                fetches.entry(holder).or_default().push(id);
                missing.tries += 1;
            }
            if missing.tries < FETCH_TRIES_MAX {
                self.fetches.push_back((now + self.timing.fetch_after, id));
            } else {
                self.missing.remove(&id);
            }
        }
        for (peer, ids) in fetches {
            self.send_fetches(peer, &ids);
        }
    }

    /// Sends a status to every neighbour.
    pub(crate) fn send_statuses(&mut self, kind: StatusKind, now: Duration) {
        let interval = self.timing.interval;
        let is_active = now < self.active_until;
        self.round_position = self.log.end();
        self.next_status = match &mut self.tree {
            Some(tree) if tree.is_root => {
                if now >= self.next_round {
                    // A new round is news on every link, so an idle tree has few rounds.
                    if is_active || now >= self.next_idle_round {
                        tree.start_round();
                        self.next_idle_round = now + self.timing.idle_round;
                    }
                    self.next_round = now + interval;
                }
                self.next_round
            }
            // The next beacon normally comes first and causes the next status.
            Some(_) if is_active => now + interval * 5 / 4,
            _ => now + interval,
        };
        for peer in self.links.keys().copied().collect::<Vec<_>>() {
            self.send_status(peer, kind, now);
        }
    }

    fn send_status(&mut self, peer: u64, kind: StatusKind, now: Duration) {
        let is_graft = self.parent() == Some(peer);
        let Some(link) = self.links.get_mut(&peer) else {
            return;
        };
        link.acknowledged = link.acknowledged.max(self.log.start());
        let is_overdue = now > link.waiting_since + self.timing.interval * 2;
        if link.announced <= link.acknowledged || is_overdue {
            link.announced = link.acknowledged;
            link.waiting_since = now;
        }

        let start = link.announced;
        let mut ids = Vec::new();
        if let Some(age_max) = link.age_max(self.timing.retention, now) {
            while let Some(entry) = self
                .log
                .at(link.announced)
                .filter(|_| ids.len() < self.ids_max)
            {
                if entry.age(now) <= age_max && !entry.holders.contains(&peer) {
                    ids.push(entry.id());
                }
                link.announced += 1;
            }
            if link.announced < self.log.end() {
                self.next_status = self.next_status.min(now + self.timing.fetch_after / 8);
            }
        }

        let uptime = now.min(self.timing.retention).as_millis();
        let status = LinkStatus {
            beacon: self.tree.as_ref().map(|tree| tree.beacon),
            is_graft,
            uptime_ms: u32::try_from(uptime).unwrap_or(u32::MAX),
            acknowledged: link.expected,
            base: link.acknowledged,
            offset: start - link.acknowledged,
            length: link.announced - start,
            ids,
            wants_answer: kind == StatusKind::Question,
        };
        self.outbox.push((peer, RouterMessage::Status(status)));
    }

    /// Returns whether every neighbour has acknowledged the whole log.
    pub(crate) fn is_flushed(&self) -> bool {
        let mut links = self.links.values();
        links.all(|link| self.log.weight_from(link.acknowledged) == 0)
    }

    /// Returns whether a responsive neighbour is so far behind that new broadcasts should wait.
    pub(crate) fn is_congested(&self, now: Duration) -> bool {
        let is_recent = |(heard, _): (Duration, _)| now < heard + self.timing.interval * 3;
        let mut responsive = self
            .links
            .values()
            .filter(|l| l.heard.is_some_and(is_recent));
        responsive.any(|link| self.log.weight_from(link.acknowledged) > BACKLOG_WEIGHT_MAX)
    }
}
