//! Joining, state updates, doubts and departures.
//!
//! A neighbour that finds a member silent broadcasts a doubt. The member refutes the doubt with a
//! new version. Each node reports the member as lost when its own timer ends without a refutation,
//! so no node passes a final verdict to another.
//!
//! Invariant: `doubts` has an entry for exactly the doubted records of other members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::frame::{BroadcastBody, GossipMessage, encode_after};
use super::{FrameSender, GossipProtocol, MemberIdentity};
use crate::error::GossipError;
use crate::event::{GossipEvent, GossipMember, MemberLiveness};
use crate::hash::hash_numbers;
use crate::limits;
use crate::router::BroadcastId;
use crate::state::KeyChange;
use crate::status::GossipHealth;
use crate::table::{DeltaBatch, DeltaEffect, MemberDelta, MemberRecord, PASS_END};

/// The key under which a leaving member writes its reason. Applications cannot use the empty key.
const LEAVE_KEY: &str = "";
/// Nodes that join at the same time need a second pass to find each other.
const JOIN_PASSES_MAX: u8 = 4;
const EARLY_DELTAS_MAX: usize = 256;
/// A node with peers asks its seeds once in about this many heartbeats, to find a separate group.
const SEED_HEARTBEATS: usize = 30;

/// How far the doubt about a member has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DoubtStage {
    /// The member still has time to refute the doubt.
    Refutable,
    /// The application has been told that the member is gone.
    Reported,
}

/// Why a member is not counted as alive.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemberDoubt {
    since: Duration,
    /// Whether the application has heard that the member is lost or has left.
    is_reported: bool,
}

impl GossipProtocol {
    /// Introduces this node to another node, and starts to read that node's member table.
    pub(crate) fn join(&mut self, addr: SocketAddr) {
        if addr != self.table.own().identity.addr
            && let Some(own) = self.table.delta(self.table.own_key(), 0)
        {
            self.join_passes = JOIN_PASSES_MAX;
            self.send(addr, GossipMessage::Join(own));
            self.send(addr, GossipMessage::Digest(self.table.full_pass(0)));
        }
    }

    pub(super) fn hear_join(
        &mut self,
        sender: FrameSender,
        delta: &MemberDelta<MemberIdentity>,
        now: Duration,
    ) {
        let before = self.table.entry(delta.key);
        self.apply_delta(sender, delta, now);
        if self.table.entry(delta.key) != before {
            self.publish(&BroadcastBody::Delta(delta.clone()), now);
        }
    }

    /// Applies a batch, or a part of a batch, and answers it.
    pub(super) fn hear_deltas(
        &mut self,
        sender: FrameSender,
        batch: &DeltaBatch<MemberIdentity>,
        now: Duration,
    ) {
        let members = self.table.undoubted_count();
        let mut answer = self.table.answer_wanted(&batch.wanted);
        for delta in &batch.deltas {
            let was_doubted = self.doubts.contains_key(&delta.key);
            match self.apply_delta(sender, delta, now) {
                DeltaEffect::Gap => answer.wanted.push(self.table.request(delta.key)),
                DeltaEffect::Outdated => self.send_record(delta.key, sender.1),
                // A doubt from the far side of a partition has not reached the doubted member.
                _ if !was_doubted
                    && self.doubts.get(&delta.key).is_some_and(|d| !d.is_reported) =>
                {
                    self.tell_doubted(delta.key);
                }
                _ => {}
            }
            self.apply_early_deltas(sender, delta.key, now);
        }
        if !answer.is_empty() {
            self.send(sender.1, GossipMessage::Deltas(answer));
        }
        self.has_join_news |= self.table.undoubted_count() > members;
    }

    /// Continues a pass through the sender's table, after a batch has ended.
    pub(super) fn continue_pass(&mut self, sender: FrameSender, mut resume_at: Option<u64>) {
        if resume_at.take_if(|key| *key == PASS_END).is_some() {
            self.has_read_table = true;
            self.table_source = Some(sender.1);
        }
        // Any other batch counts as an end too, which restarts a pass that has lost a frame.
        if resume_at.is_none() && self.join_passes > 0 {
            self.has_joined = true;
            self.join_passes -= 1;
            if !std::mem::take(&mut self.has_join_news) {
                self.join_passes = 0;
            }
            resume_at = (self.join_passes > 0).then_some(0);
        }
        if let Some(key) = resume_at {
            self.send(sender.1, GossipMessage::Digest(self.table.full_pass(key)));
        }
    }

    /// Returns whether this node has read the table of the node at `addr`, or has heard of that
    /// node from another table. A node with several addresses can answer from another address.
    pub(crate) fn has_joined_through(&self, addr: SocketAddr) -> bool {
        self.table_source.is_some_and(|source| {
            let mut peers = self.live_peers();
            peers.any(|(_, peer)| source == addr || peer.addr == addr)
        })
    }

    pub(super) fn hear_broadcast_delta(
        &mut self,
        sender: FrameSender,
        delta: MemberDelta<MemberIdentity>,
        now: Duration,
    ) {
        let key = delta.key;
        self.flow.observe(key, delta.size());
        // A departure can overtake the news of the joining.
        let is_gap = self.apply_delta(sender, &delta, now) == DeltaEffect::Gap;
        if !is_gap && self.table.get(key).is_some() {
            self.apply_early_deltas(sender, key, now);
            return;
        }
        if self.early_deltas.len() == EARLY_DELTAS_MAX {
            self.early_deltas.clear();
        }
        self.early_deltas.insert((key, delta.state.from), delta);
    }

    fn apply_early_deltas(&mut self, sender: FrameSender, key: u64, now: Duration) {
        while let Some((&place, _)) = self.early_deltas.range((key, 0)..=(key, u64::MAX)).next()
            && self
                .table
                .get(key)
                .is_some_and(|r| place.1 <= r.state.version())
            && let Some(delta) = self.early_deltas.remove(&place)
        {
            self.apply_delta(sender, &delta, now);
        }
    }

    /// Applies a delta, and acts on everything but a gap or an outdated sender.
    fn apply_delta(
        &mut self,
        sender: FrameSender,
        delta: &MemberDelta<MemberIdentity>,
        now: Duration,
    ) -> DeltaEffect<MemberIdentity> {
        let own_key = self.table.own_key();
        match self.table.apply(delta) {
            DeltaEffect::Added => self.report_joined(delta.key),
            DeltaEffect::Changed { keys, is_restart } => {
                self.report_changed(delta.key, keys, is_restart, now);
            }
            _ if self.table.own().is_doubted => {}
            DeltaEffect::OwnDoubted { is_current } => {
                if is_current {
                    self.write_own(|own| own.state.advance(), now);
                }
                self.send_record(own_key, sender.1);
            }
            // A live process at another address keeps the name. Otherwise the record is from an
            // earlier start of this node, and the clock has gone back since.
            DeltaEffect::OwnSuperseded(other)
                if other.addr != self.table.own().identity.addr && !delta.is_doubted =>
            {
                self.superseded_by = Some(other.addr);
            }
            DeltaEffect::OwnSuperseded(_) => {
                let generation = delta.generation.saturating_add(1);
                self.table.update(own_key, |r| r.generation = generation);
                self.publish_own(0, now);
                self.send_record(own_key, sender.1);
            }
            other => return other,
        }
        DeltaEffect::None
    }

    fn report_joined(&mut self, key: u64) {
        self.met_members += 1;
        self.is_membership_changed = true;
        if let Some(record) = self.table.get(key) {
            let member = self.describe(key, record);
            self.events.push(GossipEvent::Joined(member));
        }
    }

    fn report_changed(&mut self, key: u64, keys: Vec<KeyChange>, is_restart: bool, now: Duration) {
        let Some(record) = self.table.get(key) else {
            return;
        };
        let name = record.identity.name.to_string();
        let is_doubted = record.is_doubted;
        let reason = record.state.get(LEAVE_KEY).map(str::to_owned);
        let old = self.doubts.get(&key).copied();
        if is_restart {
            // The address may be new, and the old link's history says nothing about this process.
            self.overlay.remove(key);
        }
        self.is_membership_changed |= is_restart || is_doubted != old.is_some();
        let is_reported = old.is_some_and(|doubt| doubt.is_reported);
        if !is_doubted {
            self.doubts.remove(&key);
            if is_reported {
                return self.report_joined(key);
            }
        }
        for (key, value) in keys {
            if key != LEAVE_KEY && !is_reported {
                let member = name.clone();
                self.events.push(GossipEvent::State { member, key, value });
            }
        }
        if is_doubted && !is_reported {
            let stage = if reason.is_some() {
                DoubtStage::Reported
            } else {
                DoubtStage::Refutable
            };
            self.start_doubt(key, stage, now);
            if let Some(reason) = reason {
                let member = name;
                tracing::info!(target: "cellfs::gossip::protocol::membership", member, reason, "a member has left");
                self.events.push(GossipEvent::Left { member, reason });
            }
        }
    }

    fn start_doubt(&mut self, key: u64, stage: DoubtStage, now: Duration) {
        let is_reported = stage == DoubtStage::Reported;
        let since = now;
        self.doubts.insert(key, MemberDoubt { since, is_reported });
        self.doubt_timers[usize::from(is_reported)].push_back((now, key));
        self.overlay.remove(key);
        self.is_membership_changed = true;
    }

    fn send_record(&mut self, key: u64, to: SocketAddr) {
        if let Some(delta) = self.table.delta(key, 0) {
            let batch = DeltaBatch::new(vec![delta], Vec::new());
            self.send(to, GossipMessage::Deltas(batch));
        }
    }

    fn tell_doubted(&mut self, key: u64) {
        if let Some(record) = self.table.get(key) {
            self.send_record(key, record.identity.addr);
        }
    }

    /// Reacts to a sign of life. Returns true if the sender was unknown or doubted.
    pub(super) fn check_sender(&mut self, key: u64, addr: SocketAddr) -> bool {
        match self.table.get(key) {
            Some(record) if !record.is_doubted => return false,
            Some(_) => self.send_record(key, addr),
            None => {
                let batch = DeltaBatch::new(Vec::new(), vec![self.table.request(key)]);
                self.send(addr, GossipMessage::Deltas(batch));
            }
        }
        true
    }

    /// Runs the failure detectors and the timers of doubts.
    pub(super) fn check_members(&mut self, is_paused: bool, now: Duration) {
        if is_paused {
            // The heartbeats and refutations of the pause are still unread.
            self.overlay.excuse_all(now);
            for (since, key) in std::mem::take(&mut self.doubt_timers[0]) {
                if self.doubts.get(&key).is_some_and(|d| d.since == since) {
                    self.start_doubt(key, DoubtStage::Refutable, now);
                }
            }
        }

        let verdicts = self.overlay.check(&self.table, now);
        for addr in verdicts.ping {
            self.send(addr, GossipMessage::Ping);
        }
        for key in verdicts.doubt {
            self.doubt(key, now);
        }
        while let Some(key) = self.next_due_doubt(DoubtStage::Refutable, now) {
            self.start_doubt(key, DoubtStage::Reported, now);
            if let Some(record) = self.table.get(key) {
                let member = record.identity.name.to_string();
                self.events.push(GossipEvent::Lost { member });
            }
        }
        while let Some(key) = self.next_due_doubt(DoubtStage::Reported, now) {
            self.doubts.remove(&key);
            self.table.remove(key);
        }
        // A DISCONNECT or a dead link may have left room in the active view.
        self.is_membership_changed = true;
    }

    fn next_due_doubt(&mut self, stage: DoubtStage, now: Duration) -> Option<u64> {
        let is_reported = stage == DoubtStage::Reported;
        let wait = if is_reported {
            self.config.remove_after
        } else {
            self.config.refute_within
        };
        let timers = &mut self.doubt_timers[usize::from(is_reported)];
        while let Some(&(since, key)) = timers.front() {
            let doubt = self.doubts.get(&key);
            let is_current =
                doubt.is_some_and(|d| (d.since, d.is_reported) == (since, is_reported));
            if is_current && now.saturating_sub(since) < wait {
                break;
            }
            timers.pop_front();
            if is_current {
                return Some(key);
            }
        }
        None
    }

    fn doubt(&mut self, key: u64, now: Duration) {
        let mark = |record: &mut MemberRecord<_>| {
            (!std::mem::replace(&mut record.is_doubted, true)).then_some(record.state.version())
        };
        if let Some(Some(version)) = self.table.update(key, mark)
            && let Some(delta) = self.table.delta(key, version)
        {
            self.start_doubt(key, DoubtStage::Refutable, now);
            self.tell_doubted(key);
            // All neighbours of a dead member choose the same id, so the group hears one doubt.
            let stream = hash_numbers(&[key, delta.generation, version]);
            let id = BroadcastId { stream, number: 0 };
            self.publish_as(
                id,
                encode_after(Vec::new(), &BroadcastBody::Delta(delta)),
                now,
            );
        }
    }

    /// Compares tables with a neighbour that differs, and looks for lost members and for seeds.
    pub(super) fn reconcile(&mut self) {
        let checksum = self.table.checksum();
        let differing = self
            .overlay
            .links
            .values()
            .filter(|l| l.differs_from(checksum));
        let differing: Vec<_> = differing.map(|link| link.addr).collect();
        if let Some(addr) = self.rng.choice(differing) {
            self.send(addr, GossipMessage::Summary(self.table.summary()));
        }

        // The whole group pings each lost member about once in a heartbeat interval.
        let alive = self.table.undoubted_count().max(1);
        if self.rng.usize(..alive) < self.doubts.len() {
            let mut lost = self.doubts.range(self.rng.u64(..)..).chain(&self.doubts);
            let record = lost.next().and_then(|(key, _)| self.table.get(*key));
            if let Some(record) = record {
                self.send(record.identity.addr, GossipMessage::Ping);
            }
        }
        self.wants_seeds |= alive == 1 || self.rng.usize(..SEED_HEARTBEATS * alive) == 0;
    }

    /// Sets or deletes a key of this node. Returns the time to wait for if the rate is exceeded.
    pub(crate) fn set_state(
        &mut self,
        key: &str,
        value: Option<&str>,
        now: Duration,
    ) -> Result<Option<Duration>, GossipError> {
        let own = &self.table.own().state;
        let others = own.iter().filter(|(other, _)| *other != key);
        limits::check_key(key)?;
        limits::check_state(others.chain(value.map(|value| (key, value))))?;
        if own.get(key) == value {
            return Ok(None);
        }
        if let Some(until) = self.flow.blocked_until(now) {
            // The rate can rise in the meantime.
            return Ok(Some(until.min(now + self.config.heartbeat)));
        }
        let bytes = self.write_own(|own| own.state.write(key, value), now);
        self.flow.charge(bytes, now);
        Ok(None)
    }

    /// Tells the group that this node leaves.
    pub(crate) fn leave(&mut self, reason: &str, now: Duration) {
        let write = |own: &mut MemberRecord<_>| {
            own.state.write(LEAVE_KEY, Some(reason));
            own.is_doubted = true;
        };
        self.write_own(write, now);
    }

    /// Changes this node's record and broadcasts the change. Returns the size of the delta.
    fn write_own(
        &mut self,
        change: impl FnOnce(&mut MemberRecord<MemberIdentity>),
        now: Duration,
    ) -> usize {
        let before = self.table.own().state.version();
        self.table.update(self.table.own_key(), change);
        self.publish_own(before, now)
    }

    fn publish_own(&mut self, from: u64, now: Duration) -> usize {
        let Some(delta) = self.table.delta(self.table.own_key(), from) else {
            return 0;
        };
        let bytes = delta.size();
        self.flow.observe(delta.key, bytes);
        // Members that come later read the whole record from the table.
        if self.has_peers() {
            self.publish(&BroadcastBody::Delta(delta), now);
        }
        bytes
    }

    /// Returns whether any other member counts as alive.
    pub(crate) fn has_peers(&self) -> bool {
        self.live_peers().next().is_some()
    }

    /// Returns the other members that count as alive.
    pub(super) fn live_peers(&self) -> impl Iterator<Item = (u64, &MemberIdentity)> {
        let others = self.table.records().filter(|(key, record)| {
            *key != self.table.own_key() && self.liveness(*key, record) == MemberLiveness::Alive
        });
        others.map(|(key, record)| (key, &record.identity))
    }

    /// Returns the members that were reported as lost, or have left, at or after a time.
    pub(super) fn lost_since(
        &self,
        time: Duration,
    ) -> impl Iterator<Item = (u64, &MemberIdentity)> {
        let lost = self
            .doubts
            .iter()
            .filter(move |(_, d)| d.is_reported && d.since >= time);
        lost.filter_map(|(key, _)| Some((*key, &self.table.get(*key)?.identity)))
    }

    /// Returns the reason for which this node has left.
    pub(crate) fn leave_reason(&self) -> Option<&str> {
        self.table.own().state.get(LEAVE_KEY)
    }

    /// Returns the health of this node, if it is running.
    pub(crate) fn health(&self) -> GossipHealth {
        let records = self.table.records();
        let lost = records.filter(|(key, r)| self.liveness(*key, r) == MemberLiveness::Lost);
        GossipHealth::of_members(1 + self.live_peers().count(), lost.count())
    }

    /// Adds a queue of events that begins with the live members, and returns its number.
    pub(crate) fn subscribe(&mut self) -> u64 {
        let members = self.live_peers().filter_map(|(key, _)| self.member(key));
        let mut members: Vec<_> = members.collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        self.events
            .subscribe(members.into_iter().map(GossipEvent::Joined))
    }

    fn liveness(&self, key: u64, record: &MemberRecord<MemberIdentity>) -> MemberLiveness {
        let is_lost = record.is_doubted && self.doubts.get(&key).is_some_and(|d| d.is_reported);
        match record.state.get(LEAVE_KEY) {
            Some(reason) => MemberLiveness::Left(reason.to_owned()),
            None if is_lost => MemberLiveness::Lost,
            None => MemberLiveness::Alive,
        }
    }

    fn describe(&self, key: u64, record: &MemberRecord<MemberIdentity>) -> GossipMember {
        let state = record.state.iter().filter(|(key, _)| *key != LEAVE_KEY);
        let state: BTreeMap<_, _> = state.map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
        GossipMember {
            name: record.identity.name.to_string(),
            addr: record.identity.addr,
            liveness: self.liveness(key, record),
            state,
        }
    }

    /// Returns the member with a key.
    pub(crate) fn member(&self, key: u64) -> Option<GossipMember> {
        Some(self.describe(key, self.table.get(key)?))
    }

    /// Returns all members, including this node and members that are lost or have left.
    pub(crate) fn members(&self) -> Vec<GossipMember> {
        let records = self.table.records();
        records.map(|(key, r)| self.describe(key, r)).collect()
    }
}
