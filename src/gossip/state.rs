//! One member's key-value state, and the deltas that bring a replica up to date (Scuttlebutt).
//!
//! Invariant: a replica at version V agrees with the owner on every key whose latest write has a
//! version of at most V. A delta therefore applies only if it starts at or below V. Pure logic.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::hash::hash_bytes;

/// Deleted keys that a state remembers. Beyond that, deltas list the live keys instead.
const TOMBSTONES_MAX: usize = 32;
/// A replica refuses to grow beyond this, whatever the owner's limits are.
const ENTRIES_MAX: usize = 4096;
/// An upper bound for the encoded lengths and version of an entry.
const ENTRY_OVERHEAD_BYTES: usize = 16;

/// A key with its new value, or with `None` after a deletion.
pub type KeyChange = (String, Option<String>);

/// The latest write of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct VersionedEntry {
    key: Box<str>,
    value: Option<Box<str>>,
    version: u64,
}

impl VersionedEntry {
    fn size(&self) -> usize {
        self.key.len() + self.value.as_deref().map_or(0, str::len) + ENTRY_OVERHEAD_BYTES
    }
}

/// The writes with versions above `from`, up to and including `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateDelta {
    pub(crate) from: u64,
    pub(crate) to: u64,
    entries: Vec<VersionedEntry>,
    /// Hashes of all live keys, if the sender has dropped tombstones that the receiver lacks.
    live_keys: Option<Vec<u64>>,
}

impl StateDelta {
    /// Returns the delta that holds a whole state: each live key with its value and version.
    pub(crate) fn whole<'a>(to: u64, live: impl Iterator<Item = (&'a str, &'a str, u64)>) -> Self {
        let entries = live.map(|(key, value, version)| VersionedEntry {
            key: key.into(),
            value: Some(value.into()),
            version,
        });
        Self {
            from: 0,
            to,
            entries: entries.collect(),
            live_keys: None,
        }
    }

    /// Returns an upper bound for the encoded size.
    pub(crate) fn size(&self) -> usize {
        let keys = self.live_keys.as_ref().map_or(0, Vec::len);
        32 + 10 * keys + self.entries.iter().map(VersionedEntry::size).sum::<usize>()
    }
}

/// A member's state, at its owner or at a replica.
#[derive(Debug, Clone, Default)]
pub struct VersionedState {
    /// Sorted by key. A vector, because a node holds thousands of small states.
    entries: Vec<VersionedEntry>,
    version: u64,
    /// Tombstones up to this version may be missing.
    floor: u64,
}

impl VersionedState {
    /// Returns the version of the latest write.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the value of a live key.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.entries.get(self.find(key).ok()?)?.value.as_deref()
    }

    /// Returns the live keys and their values, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.below("")
    }

    /// Like [`Self::iter`], for the keys that start with `prefix`.
    pub fn below(&self, prefix: &str) -> impl Iterator<Item = (&str, &str)> {
        let first = self.entries.partition_point(|entry| *entry.key < *prefix);
        self.entries[first..]
            .iter()
            .take_while(move |entry| entry.key.starts_with(prefix))
            .filter_map(|entry| Some((&*entry.key, entry.value.as_deref()?)))
    }

    /// Returns the latest write of each key with its version. A deletion has no value.
    pub fn writes(&self) -> impl Iterator<Item = (&str, Option<&str>, u64)> {
        let entries = self.entries.iter();
        entries.map(|entry| (&*entry.key, entry.value.as_deref(), entry.version))
    }

    /// Returns the version up to which [`Self::writes`] may lack deletions.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// Records a write by the owner, with the next version.
    pub fn write(&mut self, key: &str, value: Option<&str>) {
        self.version += 1;
        self.put(VersionedEntry {
            key: key.into(),
            value: value.map(Into::into),
            version: self.version,
        });
        self.drop_old_tombstones();
    }

    /// Takes the next version without changing a key.
    pub(crate) fn advance(&mut self) {
        self.version += 1;
    }

    /// Returns the writes after `from`, oldest first. Stops at `budget` bytes, but never before the
    /// first write.
    pub(crate) fn delta_since(&self, from: u64, budget: usize) -> StateDelta {
        let live_keys = (from > 0 && from < self.floor)
            .then(|| self.iter().map(|(key, _)| hash_key(key)).collect());
        let mut delta = StateDelta {
            from,
            to: self.version,
            entries: Vec::new(),
            live_keys,
        };
        // An empty replica has nothing to delete.
        let is_needed = |e: &&VersionedEntry| e.version > from && (from > 0 || e.value.is_some());
        let mut newer: Vec<_> = self.entries.iter().filter(is_needed).collect();
        newer.sort_by_key(|entry| entry.version);
        let mut size = delta.size();
        for entry in newer {
            size += entry.size();
            if size > budget && !delta.entries.is_empty() {
                delta.to = entry.version - 1;
                break;
            }
            delta.entries.push(entry.clone());
        }
        delta
    }

    /// Applies a delta and returns the changed keys, or `None` if the delta would leave a gap.
    pub(crate) fn apply(&mut self, delta: &StateDelta) -> Option<Vec<KeyChange>> {
        let mut changes = Vec::new();
        if delta.to <= self.version {
            return Some(changes);
        }
        if delta.from > self.version || delta.entries.len() > ENTRIES_MAX {
            return None;
        }

        let live_keys: Option<BTreeSet<u64>> = match &delta.live_keys {
            Some(keys) => Some(keys.iter().copied().collect()),
            None if delta.from == 0 && self.entries.is_empty() => Some(BTreeSet::new()),
            None if delta.from == 0 => {
                Some(delta.entries.iter().map(|e| hash_key(&e.key)).collect())
            }
            None => None,
        };
        if let Some(live_keys) = live_keys {
            self.entries.retain(|entry| {
                let is_live = live_keys.contains(&hash_key(&entry.key));
                if !is_live && entry.value.is_some() {
                    changes.push((entry.key.to_string(), None));
                }
                is_live
            });
            self.floor = delta.to;
        }
        if self.entries.is_empty() {
            self.entries.reserve_exact(delta.entries.len());
        }
        for entry in &delta.entries {
            let has_room = self.entries.len() < ENTRIES_MAX || self.find(&entry.key).is_ok();
            if entry.version <= self.version || entry.version > delta.to || !has_room {
                continue;
            }
            if self.get(&entry.key) != entry.value.as_deref() {
                let value = entry.value.as_deref().map(str::to_owned);
                changes.push((entry.key.to_string(), value));
            }
            self.put(entry.clone());
        }
        self.version = delta.to;
        self.drop_old_tombstones();
        Some(changes)
    }

    /// Returns the changes that lead from `old` to this state.
    pub fn changes_from(&self, old: &Self) -> Vec<KeyChange> {
        let gone = old.iter().filter(|(key, _)| self.get(key).is_none());
        let new = self.iter().filter(|(k, value)| old.get(k) != Some(value));
        gone.map(|(key, _)| (key.to_owned(), None))
            .chain(new.map(|(key, value)| (key.to_owned(), Some(value.to_owned()))))
            .collect()
    }

    fn find(&self, key: &str) -> Result<usize, usize> {
        self.entries.binary_search_by(|entry| (*entry.key).cmp(key))
    }

    fn put(&mut self, entry: VersionedEntry) {
        match self.find(&entry.key) {
            Ok(at) => self.entries[at] = entry,
            Err(at) => self.entries.insert(at, entry),
        }
    }

    fn drop_old_tombstones(&mut self) {
        let deleted = self.entries.iter().filter(|entry| entry.value.is_none());
        let mut versions: Vec<u64> = deleted.map(|entry| entry.version).collect();
        if versions.len() > TOMBSTONES_MAX {
            versions.sort_unstable();
            let newest_dropped = versions[versions.len() - TOMBSTONES_MAX / 2];
            self.entries
                .retain(|entry| entry.value.is_some() || entry.version > newest_dropped);
            self.floor = self.floor.max(newest_dropped);
        }
    }
}

fn hash_key(key: &str) -> u64 {
    hash_bytes(key.as_bytes())
}
