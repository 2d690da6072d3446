//! The recent broadcasts of a node, in order of arrival, for neighbours that missed some.
//!
//! Each entry has a position that never changes, and a neighbour acknowledges positions. Pure logic.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use super::BroadcastPayload;
use super::seen::BroadcastId;

/// The log drops its oldest entries above this weight.
const WEIGHT_MAX: u64 = 64 << 20;
/// The weight of an entry is its length plus this, which bounds the number of entries too.
const ENTRY_WEIGHT: u64 = 1 << 10;

#[derive(Debug)]
pub(super) struct LoggedBroadcast {
    payload: BroadcastPayload,
    arrived: Duration,
    /// The weight of all earlier entries, including dropped entries.
    weight_before: u64,
    /// Neighbours that are known to have the broadcast.
    pub(super) holders: Vec<u64>,
}

impl LoggedBroadcast {
    pub(super) fn id(&self) -> BroadcastId {
        self.payload.id
    }

    /// Returns the time since the author sent the broadcast, without the time on the wire.
    pub(super) fn age(&self, now: Duration) -> Duration {
        Duration::from_millis(self.payload.age_ms.into()) + now.saturating_sub(self.arrived)
    }

    /// Returns the payload as the next node receives it.
    pub(super) fn forwarded(&self, now: Duration) -> BroadcastPayload {
        BroadcastPayload {
            age_ms: u32::try_from(self.age(now).as_millis()).unwrap_or(u32::MAX),
            ..self.payload.forwarded()
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct BroadcastLog {
    entries: VecDeque<LoggedBroadcast>,
    positions: HashMap<BroadcastId, u64>,
    start: u64,
    weight: u64,
}

impl BroadcastLog {
    /// Returns the position of the oldest entry.
    pub(super) fn start(&self) -> u64 {
        self.start
    }

    /// Returns the position of the next entry.
    pub(super) fn end(&self) -> u64 {
        self.start + self.entries.len() as u64
    }

    pub(super) fn push(&mut self, payload: BroadcastPayload, holders: Vec<u64>, now: Duration) {
        self.positions.insert(payload.id, self.end());
        let weight_before = self.weight;
        self.weight += ENTRY_WEIGHT + payload.body.len() as u64;
        self.entries.push_back(LoggedBroadcast {
            payload,
            arrived: now,
            weight_before,
            holders,
        });
        while self.weight_from(self.start) > WEIGHT_MAX {
            self.pop();
        }
    }

    pub(super) fn expire(&mut self, now: Duration, retention: Duration) {
        let is_old = |entry: &LoggedBroadcast| entry.arrived + retention <= now;
        while self.entries.front().is_some_and(is_old) {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.positions.remove(&entry.id());
            self.start += 1;
        }
    }

    pub(super) fn at(&self, position: u64) -> Option<&LoggedBroadcast> {
        let index = usize::try_from(position.checked_sub(self.start)?).ok()?;
        self.entries.get(index)
    }

    pub(super) fn get_mut(&mut self, id: BroadcastId) -> Option<&mut LoggedBroadcast> {
        let index = usize::try_from(self.positions.get(&id)? - self.start).ok()?;
        self.entries.get_mut(index)
    }

    /// Returns the weight of the entries at and after a position.
    pub(super) fn weight_from(&self, position: u64) -> u64 {
        let first = self.at(position.max(self.start));
        first.map_or(0, |entry| self.weight - entry.weight_before)
    }
}
