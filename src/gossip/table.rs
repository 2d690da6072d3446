//! The states of all members, and their reconciliation by partial digests.
//!
//! Members are sorted by a 64-bit key. An exchange has up to four messages: a summary with one
//! checksum for each of 64 key ranges, a digest of the ranges that differ, the deltas that the
//! digest lacks, and the deltas asked for in return. No message grows with the group: a digest
//! stops at `DIGEST_ENTRIES_MAX` members or at a full frame, and the next digest continues there.
//!
//! Invariants: records only move forward in the order (generation, version, doubted). Only the
//! owner raises its version, which also refutes a doubt. A doubted member is never added to a
//! table, so a member that all nodes have removed stays removed. Pure logic.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::hash::hash_numbers;
use crate::state::{KeyChange, StateDelta, VersionedState};

/// Members in one digest.
pub(crate) const DIGEST_ENTRIES_MAX: usize = 256;
/// Deltas fill a message up to this size.
pub(crate) const DELTAS_BYTES_MAX: usize = 52 << 10;
/// A full pass leaves out this last key. Its final batch then says to resume here, which tells it
/// from the batches outside the pass.
pub(crate) const PASS_END: u64 = u64::MAX;
const BUCKET_BITS: u32 = 6;
const BUCKETS: usize = 1 << BUCKET_BITS;
/// An upper bound for the encoded key, generation and flags of a delta.
const DELTA_OVERHEAD_BYTES: usize = 24;
/// Upper bounds for an encoded entry and an encoded range of a digest, and for the rest.
const DIGEST_ENTRY_BYTES: usize = 28;
const DIGEST_RANGE_BYTES: usize = 20;
const DIGEST_OVERHEAD_BYTES: usize = 16;
/// A table refuses further members.
const MEMBERS_MAX: usize = 1 << 16;

/// What stays the same during one generation of a member.
pub trait RecordIdentity: Clone {
    /// Returns the member's place in the table.
    fn key(&self) -> u64;
    /// Returns an upper bound for the encoded size.
    fn size(&self) -> usize;
}

/// What a node knows of one member.
#[derive(Debug, Clone)]
pub struct MemberRecord<I> {
    /// The identity from which the member's key is derived.
    pub identity: I,
    /// The number of the member's run, which grows with each restart.
    pub generation: u64,
    /// Whether some node has found the member silent, or the member has left, at this version.
    pub(crate) is_doubted: bool,
    /// The keys and values that the member has published.
    pub state: VersionedState,
}

/// How far a node knows a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestEntry {
    #[serde(with = "postcard::fixint::le")]
    key: u64,
    generation: u64,
    version: u64,
}

/// One checksum for each key range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableSummary(Vec<[u8; 4]>);

/// All undoubted members in some key ranges. Says nothing about other keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialDigest {
    ranges: Vec<RangeInclusive<u64>>,
    entries: Vec<DigestEntry>,
    /// Whether the sender goes through all keys, and so wants to know where to continue.
    is_full_pass: bool,
}

/// News about one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberDelta<I> {
    #[serde(with = "postcard::fixint::le")]
    pub(crate) key: u64,
    /// The member's run.
    pub generation: u64,
    /// Present if the delta starts at version 0.
    identity: Option<I>,
    pub(crate) is_doubted: bool,
    pub(crate) state: StateDelta,
}

impl<I: RecordIdentity> MemberDelta<I> {
    /// Returns a member's whole state at `version`, from each live key with its value and version.
    pub fn whole<'a>(
        identity: I,
        generation: u64,
        version: u64,
        live: impl Iterator<Item = (&'a str, &'a str, u64)>,
    ) -> Self {
        Self {
            key: identity.key(),
            generation,
            identity: Some(identity),
            is_doubted: false,
            state: StateDelta::whole(version, live),
        }
    }

    /// Returns an upper bound for the encoded size.
    pub(crate) fn size(&self) -> usize {
        DELTA_OVERHEAD_BYTES + self.identity.as_ref().map_or(0, I::size) + self.state.size()
    }
}

/// The answer to a digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeltaBatch<I> {
    /// News that the receiver lacks.
    pub deltas: Vec<MemberDelta<I>>,
    /// Members of which the receiver knows more.
    pub wanted: Vec<DigestEntry>,
    /// The key at which a full pass continues.
    pub(crate) resume_at: Option<u64>,
}

impl<I> DeltaBatch<I> {
    pub(crate) fn new(deltas: Vec<MemberDelta<I>>, wanted: Vec<DigestEntry>) -> Self {
        Self {
            deltas,
            wanted,
            resume_at: None,
        }
    }

    /// Returns whether the batch has nothing to tell or to ask.
    pub fn is_empty(&self) -> bool {
        self.deltas.is_empty() && self.wanted.is_empty() && self.resume_at.is_none()
    }
}

/// The effect of a delta.
#[derive(Debug, PartialEq, Eq)]
pub enum DeltaEffect<I> {
    /// The delta holds no news.
    None,
    /// Earlier writes are missing.
    Gap,
    /// The sender takes a member for alive that is doubted here.
    Outdated,
    /// The member is new.
    Added,
    /// The member's record has advanced.
    Changed {
        /// The keys whose values have changed.
        keys: Vec<KeyChange>,
        /// Whether the record belongs to a new generation.
        is_restart: bool,
    },
    /// The local node is doubted, at its current or at an earlier version.
    OwnDoubted {
        /// Whether the doubt concerns the current version.
        is_current: bool,
    },
    /// Another process has used the local node's key with a later generation.
    OwnSuperseded(I),
}

/// The records of all known members, including the local node.
#[derive(Debug)]
pub struct StateTable<I> {
    own_key: u64,
    records: BTreeMap<u64, MemberRecord<I>>,
    /// The XOR of the hashes of the undoubted records in each key range.
    checksums: [u32; BUCKETS],
    undoubted: usize,
    /// Where the next digest starts.
    cursor: u64,
    /// A digest stops before its encoding can exceed this size.
    pub(crate) digest_bytes_max: usize,
}

impl<I: RecordIdentity> StateTable<I> {
    /// Creates a table that holds only the local node, with an empty state at version 0.
    pub fn new(identity: I, generation: u64) -> Self {
        let mut table = Self {
            own_key: identity.key(),
            records: BTreeMap::new(),
            checksums: [0; BUCKETS],
            undoubted: 0,
            cursor: 0,
            digest_bytes_max: usize::MAX,
        };
        table.insert(MemberRecord {
            identity,
            generation,
            is_doubted: false,
            state: VersionedState::default(),
        });
        table
    }

    /// Returns the local node's key.
    pub fn own_key(&self) -> u64 {
        self.own_key
    }

    /// Returns the local node's record.
    pub fn own(&self) -> &MemberRecord<I> {
        &self.records[&self.own_key]
    }

    /// Returns the record of the member with a key.
    pub fn get(&self, key: u64) -> Option<&MemberRecord<I>> {
        self.records.get(&key)
    }

    /// Returns the member that a delta concerns, if the table or the delta names the member.
    pub fn identify(&self, delta: &MemberDelta<I>) -> Option<I> {
        let known = self.get(delta.key).map(|record| &record.identity);
        known.or(delta.identity.as_ref()).cloned()
    }

    /// Lists all records with their keys, in key order.
    pub fn records(&self) -> impl Iterator<Item = (u64, &MemberRecord<I>)> {
        self.records.iter().map(|(key, record)| (*key, record))
    }

    /// Returns the records in ring order, starting after `key` and ending with it.
    pub(crate) fn ring_after(
        &self,
        key: u64,
    ) -> impl DoubleEndedIterator<Item = (u64, &MemberRecord<I>)> {
        let after = (std::ops::Bound::Excluded(key), std::ops::Bound::Unbounded);
        let ring = self.records.range(after).chain(self.records.range(..=key));
        ring.map(|(key, record)| (*key, record))
    }

    pub(crate) fn undoubted_count(&self) -> usize {
        self.undoubted
    }

    /// Changes a record, keeping the checksums right.
    pub fn update<T>(
        &mut self,
        key: u64,
        change: impl FnOnce(&mut MemberRecord<I>) -> T,
    ) -> Option<T> {
        let record = self.records.get_mut(&key)?;
        let before = record_hash(key, record);
        let result = change(record);
        let after = record_hash(key, record);
        self.account(key, before, after);
        Some(result)
    }

    /// Removes a member other than the local node.
    pub fn remove(&mut self, key: u64) {
        if key != self.own_key
            && let Some(record) = self.records.remove(&key)
        {
            self.account(key, record_hash(key, &record), None);
        }
    }

    fn insert(&mut self, record: MemberRecord<I>) -> Option<MemberRecord<I>> {
        let key = record.identity.key();
        let after = record_hash(key, &record);
        let old = self.records.insert(key, record);
        self.account(key, old.as_ref().and_then(|o| record_hash(key, o)), after);
        old
    }

    fn account(&mut self, key: u64, before: Option<u32>, after: Option<u32>) {
        self.checksums[bucket_of(key)] ^= before.unwrap_or(0) ^ after.unwrap_or(0);
        self.undoubted += usize::from(after.is_some());
        self.undoubted -= usize::from(before.is_some());
    }

    /// Returns a checksum that is equal on nodes that agree about all undoubted members.
    pub(crate) fn checksum(&self) -> [u8; 4] {
        let all = self.checksums.iter().fold(0, |all, one| all ^ one);
        all.to_le_bytes()
    }

    /// Returns the checksums by which a peer finds the key ranges that differ.
    pub fn summary(&self) -> TableSummary {
        TableSummary(self.checksums.iter().map(|c| c.to_le_bytes()).collect())
    }

    /// Returns a digest of the ranges that differ from a peer's summary, starting where the last
    /// digest ended.
    pub fn answer_summary(&mut self, theirs: &TableSummary) -> Option<PartialDigest> {
        let differs = |at: &usize| theirs.0.get(*at) != Some(&self.checksums[*at].to_le_bytes());
        let differing: Vec<_> = (0..BUCKETS).filter(differs).map(bucket_range).collect();
        let cursor = self.cursor;
        let ahead = differing.iter().filter(|range| *range.end() >= cursor);
        let ahead = ahead.map(|range| cursor.max(*range.start())..=*range.end());
        let behind = differing.iter().filter(|range| *range.start() < cursor);
        let behind = behind.map(|range| *range.start()..=(cursor - 1).min(*range.end()));
        let digest = self.digest(ahead.chain(behind));
        self.cursor = digest.ranges.last()?.end().wrapping_add(1);
        Some(digest)
    }

    /// Returns the digest that starts or continues a pass through all keys.
    pub(crate) fn full_pass(&self, from: u64) -> PartialDigest {
        PartialDigest {
            is_full_pass: true,
            ..self.digest(std::iter::once(from..=PASS_END - 1))
        }
    }

    fn digest(&self, ranges: impl Iterator<Item = RangeInclusive<u64>>) -> PartialDigest {
        let mut digest = PartialDigest {
            ranges: Vec::new(),
            entries: Vec::new(),
            is_full_pass: false,
        };
        let is_full = |digest: &PartialDigest| {
            let bytes = DIGEST_OVERHEAD_BYTES
                + DIGEST_ENTRY_BYTES * (digest.entries.len() + 1)
                + DIGEST_RANGE_BYTES * (digest.ranges.len() + 1);
            digest.entries.len() == DIGEST_ENTRIES_MAX || bytes > self.digest_bytes_max
        };
        for range in ranges {
            if is_full(&digest) {
                break;
            }
            let records = self.records.range(range.clone());
            for (&key, _) in records.filter(|(_, record)| !record.is_doubted) {
                digest.entries.push(self.entry(key));
                if is_full(&digest) {
                    digest.ranges.push(*range.start()..=key);
                    return digest;
                }
            }
            digest.ranges.push(range);
        }
        digest
    }

    /// Returns how far this node knows a member.
    pub(crate) fn entry(&self, key: u64) -> DigestEntry {
        let record = self.records.get(&key);
        DigestEntry {
            key,
            generation: record.map_or(0, |record| record.generation),
            version: record.map_or(0, |record| record.state.version()),
        }
    }

    /// Returns the request for what this node lacks of a member.
    pub(crate) fn request(&self, key: u64) -> DigestEntry {
        let mut entry = self.entry(key);
        // News about the local node is from another process, so only the whole record helps.
        if key == self.own_key {
            entry.version = 0;
        }
        entry
    }

    /// Returns what the digest's sender lacks, and asks for what this node lacks.
    pub fn answer_digest(&self, digest: &PartialDigest) -> DeltaBatch<I> {
        let listed = digest.entries.iter().take(DIGEST_ENTRIES_MAX);
        let theirs: BTreeMap<u64, &DigestEntry> = listed.map(|e| (e.key, e)).collect();
        let ours = theirs.values().map(|entry| (self.entry(entry.key), entry));
        let older = ours.filter(|(o, t)| (o.generation, o.version) < (t.generation, t.version));
        let wanted = older.map(|(o, _)| self.request(o.key)).collect();
        let mut batch = DeltaBatch::new(Vec::new(), wanted);
        let mut budget = DELTAS_BYTES_MAX;
        let ranges = digest.ranges.iter().take(BUCKETS + 1);
        for range in ranges.filter(|range| !range.is_empty()) {
            for (&key, _) in self.records.range(range.clone()) {
                if !self.add_delta(key, theirs.get(&key).copied(), &mut batch, &mut budget) {
                    batch.resume_at = digest.is_full_pass.then_some(key);
                    return batch;
                }
            }
            batch.resume_at = range.end().checked_add(1).filter(|_| digest.is_full_pass);
        }
        batch
    }

    /// Returns the deltas that a peer has asked for.
    pub fn answer_wanted(&self, wanted: &[DigestEntry]) -> DeltaBatch<I> {
        let mut batch = DeltaBatch::new(Vec::new(), Vec::new());
        let mut budget = DELTAS_BYTES_MAX;
        for entry in wanted.iter().take(DIGEST_ENTRIES_MAX) {
            let known = Some(entry).filter(|entry| entry.version > 0);
            if !self.add_delta(entry.key, known, &mut batch, &mut budget) {
                break;
            }
        }
        batch
    }

    /// Adds what a peer lacks of one member. Returns false if the batch is full.
    fn add_delta(
        &self,
        key: u64,
        theirs: Option<&DigestEntry>,
        batch: &mut DeltaBatch<I>,
        budget: &mut usize,
    ) -> bool {
        let Some(record) = self.records.get(&key) else {
            return true;
        };
        let ours = (record.generation, record.state.version(), record.is_doubted);
        let from = match theirs {
            None if record.is_doubted => return true,
            Some(t) if ours <= (t.generation, t.version, false) => return true,
            Some(t) if t.generation == record.generation => t.version,
            _ => 0,
        };
        let Some(delta) = self.delta(key, from) else {
            return true;
        };
        // A state is split only if it exceeds a whole message, so a new member appears complete.
        if delta.size() > *budget && !batch.deltas.is_empty() {
            return false;
        }
        *budget = budget.saturating_sub(delta.size());
        batch.deltas.push(delta);
        true
    }

    /// Returns a member's writes after version `from`, as far as they fit in a message.
    pub(crate) fn delta(&self, key: u64, from: u64) -> Option<MemberDelta<I>> {
        let record = self.records.get(&key)?;
        let state = record.state.delta_since(from, DELTAS_BYTES_MAX);
        Some(MemberDelta {
            key,
            generation: record.generation,
            identity: (from == 0).then(|| record.identity.clone()),
            is_doubted: record.is_doubted && state.to == record.state.version(),
            state,
        })
    }

    /// Applies news about a member.
    pub fn apply(&mut self, delta: &MemberDelta<I>) -> DeltaEffect<I> {
        let identity = delta.identity.as_ref();
        let identity = identity.filter(|id| id.key() == delta.key && delta.state.from == 0);
        let known = self.records.get(&delta.key);
        let ours = known.map(|record| NewsRank {
            generation: record.generation,
            version: record.state.version(),
            is_doubted: record.is_doubted,
        });
        let theirs = NewsRank {
            generation: delta.generation,
            version: delta.state.to,
            is_doubted: delta.is_doubted,
        };

        match (ours, identity) {
            (Some(ours), _) if delta.key == self.own_key => own_effect(ours, theirs, identity),
            (Some(ours), _) if theirs <= ours => {
                if ours.is_doubted && !delta.is_doubted {
                    DeltaEffect::Outdated
                } else {
                    DeltaEffect::None
                }
            }
            (Some(ours), _) if ours.generation == delta.generation => {
                let keys = self.update(delta.key, |record| {
                    let keys = record.state.apply(&delta.state)?;
                    record.is_doubted = delta.is_doubted;
                    Some(keys)
                });
                let is_restart = false;
                let changed = |keys| DeltaEffect::Changed { keys, is_restart };
                keys.flatten().map_or(DeltaEffect::Gap, changed)
            }
            (None, _) if delta.is_doubted || self.records.len() >= MEMBERS_MAX => DeltaEffect::None,
            (_, None) => DeltaEffect::Gap,
            (_, Some(identity)) => self.replace(identity.clone(), delta),
        }
    }

    fn replace(&mut self, identity: I, delta: &MemberDelta<I>) -> DeltaEffect<I> {
        let mut state = VersionedState::default();
        state.apply(&delta.state);
        let keys = self.get(delta.key).map(|r| state.changes_from(&r.state));
        self.insert(MemberRecord {
            identity,
            generation: delta.generation,
            is_doubted: delta.is_doubted,
            state,
        });
        let is_restart = true;
        let changed = |keys| DeltaEffect::Changed { keys, is_restart };
        keys.map_or(DeltaEffect::Added, changed)
    }
}

/// How recent news about a member is. The order of the fields decides which news wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NewsRank {
    generation: u64,
    version: u64,
    is_doubted: bool,
}

/// Judges news about the local node.
fn own_effect<I: Clone>(ours: NewsRank, theirs: NewsRank, identity: Option<&I>) -> DeltaEffect<I> {
    let order = (theirs.generation, theirs.version).cmp(&(ours.generation, ours.version));
    match identity {
        Some(identity) if order.is_gt() => DeltaEffect::OwnSuperseded(identity.clone()),
        None if order.is_gt() => DeltaEffect::Gap,
        _ if theirs.is_doubted => DeltaEffect::OwnDoubted {
            is_current: order.is_eq(),
        },
        _ => DeltaEffect::None,
    }
}

fn record_hash<I>(key: u64, record: &MemberRecord<I>) -> Option<u32> {
    let hash = hash_numbers(&[key, record.generation, record.state.version()]);
    (!record.is_doubted).then_some((hash >> 32) as u32)
}

fn bucket_of(key: u64) -> usize {
    (key >> (64 - BUCKET_BITS)) as usize
}

fn bucket_range(bucket: usize) -> RangeInclusive<u64> {
    let start = (bucket as u64) << (64 - BUCKET_BITS);
    start..=start | (u64::MAX >> BUCKET_BITS)
}
