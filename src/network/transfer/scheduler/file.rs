//! Scheduler state per file: missing chunks, availability at peers, and progress.
//!
//! Invariant: every requested chunk is missing. Memory per chunk: a missing bit, a requested bit, a
//! bit per partial holder, and a two-byte counter once a partial holder exists.

use std::collections::BTreeMap;
use std::sync::Arc;

use cellfs_base::backoff::Backoff;
use cellfs_base::id::NodeId;

use super::chunk_set::{ChunkAvailability, ChunkSet};
use super::search::HolderSearch;

/// Initial interval between availability queries. Doubles up to the maximum while the answer is
/// unchanged.
const REQUERY_MS: u64 = 2_000;
const REQUERY_MS_MAX: u64 = 30_000;
/// The initial interval grows by `REQUERY_MS` per this many response bytes, keeping query traffic
/// far below chunk traffic.
const ANSWER_BYTES: u64 = 4096;
/// Number of bitmap words searched for the rarest chunk, from a random start.
const SCAN_WORDS: usize = 1024;
/// Maximum run of consecutive chunks requested from a peer. Runs keep disk access sequential and
/// availability lists short.
const RUN_MAX: u32 = 16;
/// The pauses after failures of the local disk.
const DISK_RETRIES: Backoff = Backoff::from_millis(500, 30_000);
/// Measurement interval for a file's rate.
const METER_MS: u64 = 1_000;

/// A peer's reported chunks of the file, and the query schedule.
#[derive(Debug)]
pub(super) struct PeerAvailability {
    pub(super) held: ChunkAvailability,
    /// The start of the outstanding query, if any.
    pub(super) asked_at: Option<u64>,
    /// The time of the next query.
    pub(super) next: u64,
    pause: u64,
    /// Whether the peer has ever answered.
    pub(super) is_known: bool,
}

impl Default for PeerAvailability {
    fn default() -> Self {
        Self {
            held: ChunkAvailability::Nothing,
            asked_at: None,
            next: 0,
            pause: REQUERY_MS,
            is_known: false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ScheduledFile {
    pub(super) lens: Arc<[u32]>,
    /// Whether to download the whole file instead of only the readers' chunks.
    pub(super) keep: bool,
    /// Whether the background download only moves a copy, and so can wait.
    pub(super) is_paced: bool,
    pub(super) missing: ChunkSet,
    pub(super) requested: ChunkSet,
    pub(super) holders: BTreeMap<NodeId, PeerAvailability>,
    pub(super) search: HolderSearch,
    /// Number of partial holders per chunk. Empty until a partial holder appears.
    holder_counts: Vec<u16>,
    pub(super) total: u64,
    pub(super) left: u64,
    meter: (u64, u64),
    pub(super) rate: u64,
    pub(super) paused_until: u64,
    /// The pause for readers does not grow, because they may use room that a background download must leave.
    pub(super) reads_paused_until: u64,
    faults: u32,
    /// The start of the current stall.
    pub(super) stuck_since: Option<u64>,
    pub(super) stuck_reported: bool,
}

impl ScheduledFile {
    pub(super) fn new(lens: Arc<[u32]>, missing: ChunkSet, keep: bool, now: u64) -> Self {
        let len_of = |n: u32| lens.get(n as usize).copied().map_or(0, u64::from);
        let left = missing.iter_from(0).map(len_of).sum();
        let requested = ChunkSet::none(missing.len());
        Self {
            lens,
            keep,
            missing,
            requested,
            total: left,
            left,
            meter: (now, 0),
            search: HolderSearch::new(now),
            ..Self::default()
        }
    }

    pub(super) fn len_of(&self, chunk: u32) -> u32 {
        self.lens.get(chunk as usize).copied().unwrap_or(0)
    }

    fn adjust_holder_counts(&mut self, held: &ChunkAvailability, change: i16) {
        let ChunkAvailability::Some(chunks) = held else {
            return;
        };
        if self.holder_counts.is_empty() {
            self.holder_counts = vec![0; self.lens.len()];
        }
        for n in chunks.iter_from(0) {
            if let Some(c) = self.holder_counts.get_mut(n as usize) {
                *c = c.saturating_add_signed(change);
            }
        }
    }

    fn holder_count(&self, chunk: u32) -> u16 {
        self.holder_counts.get(chunk as usize).copied().unwrap_or(0)
    }

    /// Records a peer's availability. Returns the query's response time.
    pub(super) fn record_availability(
        &mut self,
        peer: NodeId,
        held: ChunkAvailability,
        now: u64,
    ) -> Option<u64> {
        let held = match held {
            ChunkAvailability::Some(p) if p.len() != self.missing.len() => {
                ChunkAvailability::Nothing
            }
            held => held,
        };
        let mut holder = self.holders.remove(&peer).unwrap_or_default();
        let took = holder.asked_at.take().map(|at| now.saturating_sub(at));
        let same = holder.is_known && holder.held == held;
        holder.is_known = true;
        let bytes = match &held {
            ChunkAvailability::Some(p) => u64::from(p.len()) / 8,
            _ => 0,
        };
        let first = REQUERY_MS + REQUERY_MS * bytes / ANSWER_BYTES;
        holder.pause = if same {
            (holder.pause * 2).min(REQUERY_MS_MAX).max(first)
        } else {
            first
        };
        holder.next = now + holder.pause;
        if !same {
            self.adjust_holder_counts(&holder.held, -1);
            self.adjust_holder_counts(&held, 1);
            holder.held = held;
        }
        self.holders.insert(peer, holder);
        took
    }

    /// Backs off after a failed availability query.
    pub(super) fn on_query_failed(&mut self, peer: NodeId, now: u64) {
        let holder = self.holders.entry(peer).or_default();
        holder.asked_at = None;
        holder.pause = (holder.pause * 2).min(REQUERY_MS_MAX);
        holder.next = now + holder.pause;
    }

    /// Records that a peer lacks an advertised chunk.
    pub(super) fn mark_absent(&mut self, peer: NodeId, chunk: u32) {
        let Some(mut holder) = self.holders.remove(&peer) else {
            return;
        };
        if holder.held.has(chunk) {
            self.adjust_holder_counts(&holder.held, -1);
            let mut left = match std::mem::replace(&mut holder.held, ChunkAvailability::Nothing) {
                ChunkAvailability::Some(p) => p,
                _ => ChunkSet::all(self.missing.len()),
            };
            left.remove(chunk);
            holder.held = ChunkAvailability::from_set(left);
            self.adjust_holder_counts(&holder.held, 1);
        }
        self.holders.insert(peer, holder);
    }

    pub(super) fn forget_peer(&mut self, peer: NodeId) {
        if let Some(holder) = self.holders.remove(&peer) {
            self.adjust_holder_counts(&holder.held, -1);
        }
    }

    pub(super) fn holds(&self, peer: NodeId, chunk: u32) -> bool {
        self.holders.get(&peer).is_some_and(|h| h.held.has(chunk))
    }

    /// Returns whether a peer has any missing chunk.
    pub(super) fn can_supply(&self, peer: NodeId) -> bool {
        let held = self.holders.get(&peer).map(|h| &h.held);
        let held = held.filter(|w| **w != ChunkAvailability::Nothing);
        let missing = &self.missing;
        held.is_some_and(|w| (0..missing.words()).any(|n| w.word(n) & missing.word(n) != 0))
    }

    /// Returns whether a chunk is missing and not yet requested.
    pub(super) fn needs_request(&self, chunk: u32) -> bool {
        self.missing.has(chunk) && !self.requested.has(chunk)
    }

    /// Marks a chunk as stored. Returns whether the chunk was missing.
    pub(super) fn mark_stored(&mut self, chunk: u32) -> bool {
        if !self.missing.remove(chunk) {
            return false;
        }
        self.requested.remove(chunk);
        debug_assert!(
            (0..self.missing.words()).all(|n| self.requested.word(n) & !self.missing.word(n) == 0),
            "every requested chunk is missing"
        );
        self.faults = 0;
        self.search.microdoublings = 0;
        self.search.asked = 0;
        self.stuck_since = None;
        self.stuck_reported = false;
        self.left = self.left.saturating_sub(self.len_of(chunk).into());
        true
    }

    /// Counts a chunk from a peer for the rate, unless the chunk has arrived before.
    pub(super) fn count_received(&mut self, chunk: u32, now: u64) {
        if self.missing.has(chunk) {
            self.meter.1 += u64::from(self.len_of(chunk));
            self.update_rate(now);
        }
    }

    pub(super) fn update_rate(&mut self, now: u64) {
        let took = now.saturating_sub(self.meter.0);
        if took >= METER_MS {
            self.rate = self.meter.1 * 1000 / took;
            self.meter = (now, 0);
        }
    }

    /// Pauses the download after a local write failure.
    pub(super) fn disk_failed(&mut self, now: u64) {
        let pause = DISK_RETRIES.after_ms(self.faults);
        self.faults += 1;
        self.paused_until = now + pause;
        self.reads_paused_until = now + DISK_RETRIES.after_ms(0);
    }

    /// Picks the rarest unrequested chunk held by `peer`, breaking ties randomly. Returns the index
    /// and the length of the run of equally rare chunks starting there.
    pub(super) fn rarest(&self, peer: NodeId, random: u32) -> Option<RarestRun> {
        let holder = self.holders.get(&peer)?;
        let len = self.missing.len().max(1);
        let from = random % len;
        let words = self.missing.words();
        let first = from as usize / 64;
        let behind = u64::MAX << (from % 64);
        let mut best: Option<(u16, u32)> = None;
        // The scan wraps around, so the first word is visited twice: high bits first, low bits
        // last.
        for n in 0..=words {
            let at = (first + n) % words.max(1);
            let mask = match n {
                0 => behind,
                _ if n == words => !behind,
                _ => u64::MAX,
            };
            let mut open =
                self.missing.word(at) & !self.requested.word(at) & holder.held.word(at) & mask;
            while open != 0 {
                let chunk = u32::try_from(at * 64).ok()? + open.trailing_zeros();
                let common = self.holder_count(chunk);
                if best.is_none_or(|(c, _)| common < c) {
                    best = Some((common, chunk));
                }
                // Without partial holders, all chunks are equally rare.
                if self.holder_counts.is_empty() {
                    break;
                }
                open &= open - 1;
            }
            if best.is_some_and(|(c, _)| c == 0 || n >= SCAN_WORDS) {
                break;
            }
        }

        let (common, chunk) = best?;
        let most = (len / 64).clamp(1, RUN_MAX);
        let as_rare = |n: &u32| {
            self.needs_request(*n) && holder.held.has(*n) && self.holder_count(*n) == common
        };
        let end = (chunk..len.min(chunk + most)).take_while(as_rare).count();
        Some(RarestRun {
            first_chunk: chunk,
            count: u32::try_from(end).unwrap_or(1),
        })
    }
}

/// Consecutive chunks that are equally rare.
pub(super) struct RarestRun {
    pub(super) first_chunk: u32,
    pub(super) count: u32,
}
