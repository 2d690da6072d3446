//! Turns the verdict on each item of a volume into claims, downloads and drops.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_volume::Volume;

use super::eviction::SurplusCopy;
use super::facts::VolumePlacement;
use crate::keep::contents::{ItemKind, StoredItem};
use crate::keep::downloads::{DownloadQueue, MissingCopy};
use crate::rules::claims::{ClaimMap, CopyClaim, KeepStance};
use crate::rules::plan::PlacementPass;
use crate::rules::tally::PlacementTally;
use crate::rules::verdict::{ContentVerdict, LocalCopy};

/// The most drops, and downloads of each urgency, that a pass queues. Later passes queue the rest.
const QUEUED_MAX: usize = 16_384;
/// New content has this long to reach its number of copies before the health check minds.
const SPREAD_TIME_MS: u64 = 60_000;

/// What a pass has decided.
#[derive(Default)]
pub(super) struct PassOutcome {
    pub(super) tally: PlacementTally,
    pub(super) claims: ClaimMap,
    pub(super) missing: Vec<MissingCopy>,
    /// The entries of `missing` with no copy, one copy and more copies, and the old versions.
    pub(super) missing_counts: [usize; 4],
    pub(super) surplus: Vec<SurplusCopy>,
    pub(super) overdue: u64,
    pub(super) declined_bytes: u64,
}

/// Orders the versions of a file. The current version comes first and goes last, because the
/// others use the chunks in its container.
#[derive(Default)]
pub(super) struct SlotOrder {
    /// The slots with a current file that has yet to arrive.
    arriving: HashSet<u16>,
    /// The slots with an old version that waits for its owners.
    leaving: HashSet<u16>,
    /// The surplus copies, each with its slot if it is a current file.
    surplus: Vec<(Option<u16>, SurplusCopy)>,
}

/// The part of a pass that covers one volume.
pub(super) struct VolumePlanner<'a> {
    pub(super) volume: &'a Arc<Volume>,
    pub(super) placement: &'a VolumePlacement<'a>,
    pub(super) pass: PlacementPass<'a>,
    pub(super) downloads: &'a DownloadQueue,
    pub(super) damaged: &'a HashSet<Oid>,
    pub(super) now_ms: u64,
    /// When the owners last changed. Later content is new.
    pub(super) reshuffled_ms: u64,
    pub(super) outcome: &'a mut PassOutcome,
    pub(super) slots: SlotOrder,
    /// Content that is not to be here, and is marked neither as retained nor as cached.
    pub(super) unmarked: Vec<Oid>,
}

impl VolumePlanner<'_> {
    pub(super) fn plan(&mut self, item: &StoredItem) {
        let Some(content) = item.placed() else {
            return;
        };
        let key = self.placement.key_of(item);
        let mut claims = self.placement.claims_of(item);
        let own = self.pass.own;
        let is_old = item.kind == ItemKind::OldVersion;
        let local = match item.head {
            Some(head) if self.damaged.contains(&head) => LocalCopy::Damaged,
            Some(head) if self.volume.large.is_retained(&head) => LocalCopy::Complete,
            _ if self.downloads.is_running(key) => LocalCopy::Arriving,
            _ => LocalCopy::Absent,
        };
        // This node's published claim is from the last pass; the disk knows better.
        claims[own] = CopyClaim {
            is_held: local == LocalCopy::Complete,
            stance: item.stance,
        };
        // Nobody may ever have kept an old version, so the lack of any copy is no fault.
        if is_old && local == LocalCopy::Absent && !claims.iter().any(|claim| claim.is_held) {
            let owners = self
                .pass
                .layout
                .owners(&content, self.pass.conditions, &claims);
            if !owners.contains(&own) {
                self.note_unmarked(item);
            }
            return;
        }

        let (verdict, owners) = self.pass.plan(&content, local, &mut claims);
        let tally = &mut self.outcome.tally;
        let copies = tally.add(&content, is_old, &owners, self.pass.conditions, &claims);
        // A missing claim means the default, so the feed carries only what a node holds or declines.
        if claims[own] != CopyClaim::default() {
            self.outcome.claims.insert(key, claims[own]);
        }

        let is_overdue = !is_old
            && copies < content.copies.into()
            && item.written_ms.abs_diff(self.now_ms) > SPREAD_TIME_MS;
        self.outcome.overdue += u64::from(is_overdue);
        match (verdict, item.head) {
            (ContentVerdict::Fetch, _) => self.queue_download(item, copies),
            (ContentVerdict::Drop(terms), Some(head))
                if self.outcome.surplus.len() + self.slots.surplus.len() < QUEUED_MAX =>
            {
                let is_file = item.kind == ItemKind::File;
                let copy = SurplusCopy {
                    volume: self.volume.clone(),
                    head,
                    terms,
                    // The writer of a new file is likely to use the file again.
                    stays_cached: is_file && self.is_new(item),
                };
                let slot = is_file.then_some(item.slot);
                self.slots.surplus.push((slot, copy));
            }
            // With too few owners the old version never leaves, and must not hold up its file.
            (ContentVerdict::HandOver, _) if is_old && owners.len() >= content.copies.into() => {
                self.slots.leaving.insert(item.slot);
            }
            (ContentVerdict::Ignore, _) if local == LocalCopy::Absent => self.note_unmarked(item),
            _ => {}
        }
    }

    /// Returns the room that is left, and the unmarked content.
    pub(super) fn finish(self) -> (u64, Vec<Oid>) {
        let leaving = self.slots.leaving;
        let surplus = self.slots.surplus.into_iter();
        let ready = surplus.filter(|(slot, _)| slot.is_none_or(|slot| !leaving.contains(&slot)));
        self.outcome.surplus.extend(ready.map(|(_, copy)| copy));
        let declined = &mut self.outcome.declined_bytes;
        *declined = declined.saturating_add(self.pass.declined_bytes);
        (self.pass.room, self.unmarked)
    }

    fn is_new(&self, item: &StoredItem) -> bool {
        item.kind != ItemKind::OldVersion && item.written_ms >= self.reshuffled_ms
    }

    fn is_cached(&self, item: &StoredItem) -> bool {
        item.head
            .is_some_and(|head| self.volume.large.is_cached_only(&head))
    }

    fn note_unmarked(&mut self, item: &StoredItem) {
        if !self.is_cached(item) {
            self.unmarked.extend(item.head);
        }
    }

    /// `copies` is the number of copies on connected nodes.
    fn queue_download(&mut self, item: &StoredItem, copies: usize) {
        let key = self.placement.key_of(item);
        let is_new = self.is_new(item);
        let (urgency, may_start) = match item.kind {
            ItemKind::File => {
                // A file that no connected node has must not hold up its old versions.
                if copies > 0 {
                    self.slots.arriving.insert(item.slot);
                }
                // The scan downloads the files that this node keeps by its own rules.
                if item.stance == KeepStance::Keeps && !self.is_cached(item) {
                    return;
                }
                (copies.min(2), true)
            }
            ItemKind::Object => (copies.min(2), true),
            ItemKind::OldVersion => (3, copies > 0 && !self.slots.arriving.contains(&item.slot)),
        };
        let count = &mut self.outcome.missing_counts[urgency];
        // The next step cancels a running download that this list lacks.
        if may_start && *count < QUEUED_MAX || is_new || self.downloads.is_running(key) {
            *count += 1;
            self.outcome.missing.push(MissingCopy {
                volume: self.volume.clone(),
                key,
                item: item.clone(),
                copies,
                is_new,
            });
        }
    }
}
