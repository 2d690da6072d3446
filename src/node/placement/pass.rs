//! One pass over all content: compares the copies on this node with the layout, publishes the
//! node's claims, and queues downloads and drops. All functions block.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::facts::{CLAIMS_KEY, CellSnapshot, ROOM_KEY};
use super::moves::{DownloadQueue, MissingCopy, SurplusCopy};
use crate::base::clock;
use crate::base::id::{Oid, VolumeName};
use crate::base::sync::lock;
use crate::node::NodeInner;
use crate::placement::NodeCondition;
use crate::placement::claims::{ClaimLog, ClaimMap, KeepStance};
use crate::placement::layout::CellLayout;
use crate::placement::plan::{LocalCopy, PlacementAction, PlacementPass};
use crate::placement::tally::PlacementTally;
use crate::volume::{Volume, VolumeResult};

/// The most drops, and downloads of each urgency, that a pass queues. Later passes queue the rest.
const QUEUED_MAX: usize = 16_384;
/// The default disk reserve is a fiftieth of the disk, and at most this.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// A node that has declined copies looks again once its free space has grown by this much.
const ROOM_STEP_BYTES: u64 = 16 << 20;
/// After its start, a node waits at most this long for the claims of the other members.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The interval of passes while a surplus copy waits for another attempt, or new content spreads.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// New content has this long to reach its number of copies before the health check minds.
const SPREAD_TIME_MS: u64 = 60_000;
/// The interval for emptying the cache while the disk stays under its reserve.
const EVICTION_INTERVAL: Duration = Duration::from_secs(30);
/// People count as working for this long after a commit on any node.
const BUSY_TIME: Duration = Duration::from_secs(3);

/// What one pass leaves for the next.
#[derive(Debug, Default)]
pub(super) struct PassMemory {
    pub(super) next_pass: Option<Instant>,
    /// A time at which a pass is due without any change.
    repeat_at: Option<Instant>,
    cell: Option<(Arc<CellLayout>, Vec<NodeCondition>)>,
    /// When the owners last changed. Later content is new, and is fetched at full speed.
    reshuffled_ms: u64,
    /// The free space at the last pass, if that pass declined copies.
    declined_at_free: Option<u64>,
    /// By volume: the count of damaged chunks at the last check, and the copies that lacked chunks.
    damage: BTreeMap<VolumeName, (u64, HashSet<Oid>)>,
    last_commit: Option<(Vec<Oid>, Instant)>,
    last_eviction: Option<Instant>,
}

/// The outcome of the last pass, for `cellfs status`.
#[derive(Clone, Debug)]
pub(super) struct PassSummary {
    pub(super) layout: Arc<CellLayout>,
    pub(super) tally: PlacementTally,
    pub(super) declined_bytes: u64,
    /// The files and objects under their number of copies that are not new.
    pub(super) overdue: u64,
}

/// What a pass has decided.
#[derive(Default)]
struct PassOutcome {
    tally: PlacementTally,
    claims: ClaimMap,
    missing: Vec<MissingCopy>,
    /// The entries of `missing` with no copy, one copy and more copies.
    missing_counts: [usize; 3],
    surplus: Vec<SurplusCopy>,
    overdue: u64,
    declined_bytes: u64,
}

impl NodeInner {
    /// Returns the free bytes and the disk reserve.
    pub(super) fn measure_room(&self) -> std::io::Result<(u64, u64)> {
        let (free, total) = self.measure_disk()?;
        Ok((
            free,
            self.options
                .share
                .disk_reserve
                .unwrap_or_else(|| RESERVE_BYTES_MAX.min(total / 50)),
        ))
    }

    /// Deletes about `bytes` of cached content, which is worth less than any copy.
    fn make_room(&self, mut bytes: u64) -> VolumeResult<()> {
        for volume in self.all_volumes() {
            bytes = bytes.saturating_sub(self.free_cache(&volume, bytes)?);
        }
        Ok(())
    }

    /// Gossips whether the disk is under its reserve. Returns the free bytes.
    fn report_room(&self, memory: &mut PassMemory) -> VolumeResult<u64> {
        let (mut free, mut reserve) = self.measure_room()?;
        let Some(peers) = self.peers() else {
            return Ok(free);
        };
        let was_full = peers.own_state(ROOM_KEY).as_deref() == Some("full");
        if was_full {
            // Free space that hovers at the reserve must not change the owners again and again.
            reserve = reserve.saturating_add(reserve / 20);
        }
        let is_due = !was_full
            || memory
                .last_eviction
                .is_none_or(|at| at.elapsed() > EVICTION_INTERVAL);
        if free < reserve && is_due {
            memory.last_eviction = Some(Instant::now());
            self.make_room(reserve - free)?;
            free = self.measure_room()?.0;
        }
        if was_full != (free < reserve) {
            let text = if was_full { "ok" } else { "full" };
            peers
                .set_state(ROOM_KEY, text)
                .map_err(std::io::Error::other)?;
            self.placement.wake.notify_one();
        }
        Ok(free)
    }

    /// Looks for the changes that send no signal. Returns whether a pass is due.
    pub(super) fn notice_changes(&self, memory: &mut PassMemory, cell: &CellSnapshot) -> bool {
        let volumes = self.all_volumes();
        let heads: Vec<Oid> = volumes
            .iter()
            .flat_map(|it| {
                it.view()
                    .heads
                    .iter()
                    .map(|head| head.id)
                    .collect::<Vec<_>>()
            })
            .collect();
        let (known, since) = memory
            .last_commit
            .get_or_insert_with(|| (heads.clone(), Instant::now()));
        if *known != heads {
            (*known, *since) = (heads, Instant::now());
        }
        self.placement
            .is_busy
            .store(since.elapsed() < BUSY_TIME, Ordering::Relaxed);

        let free = self
            .report_room(memory)
            .inspect_err(|error| tracing::warn!(%error, "cannot make room on the disk"));
        let has_room = (free.ok().zip(memory.declined_at_free))
            .is_some_and(|(now, then)| now > then + ROOM_STEP_BYTES);
        let has_damage = volumes.iter().any(|volume| {
            let known = memory
                .damage
                .get(volume.name())
                .map_or(0, |(count, _)| *count);
            volume.has_chunks() && volume.chunks().is_ok_and(|it| it.damaged_count() != known)
        });
        let before = memory
            .cell
            .replace((cell.layout.clone(), cell.conditions.clone()));
        let before = before.filter(|(layout, _)| layout.nodes() == cell.layout.nodes());
        let is_same = before
            .as_ref()
            .is_some_and(|(_, it)| *it == cell.conditions);
        let owner_input = |it: &NodeCondition| (it.is_lost, it.is_full);
        if !before.is_some_and(|(_, it)| {
            it.iter()
                .map(owner_input)
                .eq(cell.conditions.iter().map(owner_input))
        }) {
            memory.reshuffled_ms = clock::now_ms();
        }
        !is_same
            || has_room
            || has_damage
            || memory.repeat_at.is_some_and(|at| at <= Instant::now())
    }

    pub(super) fn run_pass(
        &self,
        cell: &CellSnapshot,
        memory: &mut PassMemory,
        downloads: &mut DownloadQueue,
    ) -> VolumeResult<()> {
        memory.repeat_at = None;
        let mut outcome = self.plan_volumes(cell, memory, downloads)?;
        if outcome.declined_bytes > 0 {
            self.make_room(outcome.declined_bytes)?;
            outcome = self.plan_volumes(cell, memory, downloads)?;
        }
        memory.declined_at_free = match outcome.declined_bytes {
            0 => None,
            _ => Some(self.measure_room()?.0),
        };
        let service = &self.placement;
        let run = getrandom::u64().unwrap_or_else(|_| clock::now_ms());
        let end = {
            let mut log = lock(&service.own_claims);
            let log = log.get_or_insert_with(|| ClaimLog::new(run));
            log.replace(outcome.claims);
            log.end().to_string()
        };
        if let Some(peers) = self
            .peers()
            .filter(|it| it.own_state(CLAIMS_KEY).as_ref() != Some(&end))
        {
            peers
                .set_state(CLAIMS_KEY, &end)
                .map_err(std::io::Error::other)?;
        }
        let is_spreading = outcome.tally.under.files > outcome.overdue;
        *lock(&service.summary) = Some(PassSummary {
            overdue: outcome.overdue,
            layout: cell.layout.clone(),
            tally: outcome.tally,
            declined_bytes: outcome.declined_bytes,
        });
        // Until the claims are known, pinned copies do not count, and content would move in vain.
        let is_unheard = |at: usize| {
            at != cell.own && cell.members[at].claims.is_none() && !cell.members[at].is_read_only
        };
        if service.started.elapsed() < SETTLE_TIME && (0..cell.members.len()).any(is_unheard) {
            memory.repeat_at = Some(service.started + SETTLE_TIME);
            return Ok(());
        }
        if !outcome.surplus.is_empty() || is_spreading {
            memory.repeat_at = Some(Instant::now() + REPEAT_INTERVAL);
        }
        *lock(&service.surplus) = outcome.surplus;
        service.surplus_found.notify_one();
        self.replace_downloads(downloads, outcome.missing)
    }

    fn plan_volumes(
        &self,
        cell: &CellSnapshot,
        memory: &mut PassMemory,
        downloads: &DownloadQueue,
    ) -> VolumeResult<PassOutcome> {
        let (free, reserve) = self.measure_room()?;
        let mut room = free
            .saturating_sub(reserve)
            .saturating_sub(downloads.bytes_to_come(&self.transfers.status()));
        let now_ms = clock::now_ms();
        let mut outcome = PassOutcome {
            tally: PlacementTally::new(cell.members.len()),
            ..PassOutcome::default()
        };
        for volume in self.all_volumes() {
            self.scan_now(&volume)?;
            let (files, basis) = self.scanned_items(&volume)?;
            let damaged = find_damaged(
                &volume,
                memory
                    .damage
                    .entry(volume.name().clone())
                    .or_insert_with(|| (u64::MAX, HashSet::new())),
            )?;
            let placement = self.volume_placement(cell, volume.name());
            let mut pass = PlacementPass {
                layout: &cell.layout,
                conditions: &placement.conditions,
                own: cell.own,
                promises_min: self.options.copies,
                room,
                declined_bytes: 0,
            };
            self.visit_items(&volume, (&files, basis), &mut |item| {
                let Some(content) = item.placed() else {
                    return Ok(());
                };
                let (key, mut claims) = (placement.key_of(item), placement.claims_of(item));
                let local = match item.head {
                    Some(head) if damaged.contains(&head) => LocalCopy::Damaged,
                    Some(head) if volume.is_retained(&head) => LocalCopy::Complete,
                    _ if downloads.is_running(key) => LocalCopy::Arriving,
                    _ => LocalCopy::Absent,
                };
                claims[cell.own].stance = item.stance;
                let (action, owners) = pass.plan(&content, local, &mut claims);
                let copies = outcome
                    .tally
                    .add(&content, &owners, pass.conditions, &claims);
                if claims[cell.own] != Default::default() {
                    outcome.claims.insert(key, claims[cell.own]);
                }
                let is_overdue = copies < content.copies.into()
                    && item.written_ms.abs_diff(now_ms) > SPREAD_TIME_MS;
                outcome.overdue += u64::from(is_overdue);
                let is_new = item.written_ms >= memory.reshuffled_ms;
                let is_cached = item.head.is_some_and(|head| volume.is_cached_only(&head));
                match (action, item.head) {
                    // The scan downloads the files that this node keeps by its own rules.
                    (PlacementAction::Fetch, _)
                        if item.is_file && item.stance == KeepStance::Keeps && !is_cached => {}
                    (PlacementAction::Fetch, _)
                        if outcome.missing_counts[copies.min(2)] < QUEUED_MAX
                            || is_new
                            || downloads.is_running(key) =>
                    {
                        outcome.missing_counts[copies.min(2)] += 1;
                        let (volume, item) = (volume.clone(), item.clone());
                        outcome.missing.push(MissingCopy {
                            volume,
                            key,
                            item,
                            copies,
                            is_new,
                        });
                    }
                    (PlacementAction::Drop { promises, peers }, Some(head))
                        if outcome.surplus.len() < QUEUED_MAX =>
                    {
                        // The writer of a new file is likely to use the file again.
                        let (volume, stays_cached) = (volume.clone(), is_new && item.is_file);
                        outcome.surplus.push(SurplusCopy {
                            volume,
                            head,
                            promises,
                            peers,
                            stays_cached,
                        });
                    }
                    (PlacementAction::Ignore, Some(head))
                        if !is_cached && local == LocalCopy::Absent =>
                    {
                        self.settle_unmarked(&volume, head)?;
                    }
                    _ => {}
                }
                Ok(())
            })?;
            room = pass.room;
            outcome.declined_bytes = outcome.declined_bytes.saturating_add(pass.declined_bytes);
        }
        Ok(outcome)
    }

    /// Gives a state to content that a reader has fetched. A complete copy may be the last one, so
    /// it goes only with promises.
    fn settle_unmarked(&self, volume: &Arc<Volume>, head: Oid) -> VolumeResult<()> {
        if self.retain_if_complete(volume, head)? {
            return Ok(());
        }
        self.transfers.unkeep(volume.name(), vec![head]);
        self.mark_incomplete_as_cached(volume, &[head])
    }
}

/// Returns the retained copies that lack chunks. Looks at all copies only after new damage.
fn find_damaged(
    volume: &Volume,
    (count, damaged): &mut (u64, HashSet<Oid>),
) -> VolumeResult<HashSet<Oid>> {
    let found = match volume.has_chunks() {
        true => volume.chunks()?.damaged_count(),
        false => 0,
    };
    if std::mem::replace(count, found) != found {
        damaged.extend(volume.retained_files());
    }
    damaged.retain(|head| {
        volume.is_retained(head) && !volume.missing_chunks(head, 1).is_ok_and(|it| it.is_empty())
    });
    Ok(damaged.clone())
}
