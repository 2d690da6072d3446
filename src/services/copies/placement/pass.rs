//! One pass over all content: compares the copies on this node with the layout, publishes the
//! node's claims, and queues downloads and drops. All functions block.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::PlacementService;
use super::facts::CellSnapshot;
use super::moves::DownloadQueue;
use super::planner::{PassOutcome, SlotOrder, VolumePlanner};
use crate::base::clock;
use crate::base::id::{Oid, VolumeName};
use crate::base::sync::lock;
use crate::model::record::state::RecordState;
use crate::services::copies::pass_trigger::{CLAIMS_KEY, ROOM_KEY};
use crate::services::copies::rules::NodeCondition;
use crate::services::copies::rules::claims::ClaimLog;
use crate::services::copies::rules::layout::CellLayout;
use crate::services::copies::rules::plan::PlacementPass;
use crate::services::copies::rules::tally::PlacementTally;
use crate::volume::{Volume, VolumeResult};

/// The default disk reserve is a fiftieth of the disk, and at most this.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// A node that has declined copies looks again once its free space has grown by this much.
const ROOM_STEP_BYTES: u64 = 16 << 20;
/// After its start, a node waits at most this long for the claims of the other members.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The interval of passes while a surplus copy waits for another attempt, or new content spreads.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The interval for emptying the cache while the disk stays under its reserve.
const EVICTION_INTERVAL: Duration = Duration::from_secs(30);
/// People count as working for this long after a change on any node.
const BUSY_TIME: Duration = Duration::from_secs(3);

/// What one pass leaves for the next.
#[derive(Debug, Default)]
pub(crate) struct PassMemory {
    pub(crate) next_pass: Option<Instant>,
    /// A time at which a pass is due without any change.
    repeat_at: Option<Instant>,
    cell: Option<(Arc<CellLayout>, Vec<NodeCondition>)>,
    /// When the owners last changed. Later content is new, and is fetched at full speed.
    reshuffled_ms: u64,
    /// The free space at the last pass, if that pass declined copies.
    declined_at_free: Option<u64>,
    /// By volume: the count of damaged chunks at the last check, and the copies that lacked chunks.
    damage: BTreeMap<VolumeName, (u64, HashSet<Oid>)>,
    /// The state of each volume, and when a file or a ref last changed.
    last_change: Option<(Vec<RecordState>, Instant)>,
    last_eviction: Option<Instant>,
}

/// The outcome of the last pass, for `cellfs status`.
#[derive(Clone, Debug)]
pub(crate) struct PassSummary {
    pub(crate) layout: Arc<CellLayout>,
    pub(crate) tally: PlacementTally,
    pub(crate) declined_bytes: u64,
    /// The files and objects under their number of copies that are not new.
    pub(crate) overdue: u64,
}

impl PlacementService {
    /// Returns the free bytes and the disk reserve.
    pub(crate) fn measure_room(&self) -> std::io::Result<(u64, u64)> {
        let (free, total) = self.members.measure_disk()?;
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
        for volume in self.volumes.all() {
            bytes = bytes.saturating_sub(self.free_cache(&volume, bytes)?);
        }
        Ok(())
    }

    /// Gossips whether the disk is under its reserve. Returns the free bytes.
    fn report_room(&self, memory: &mut PassMemory) -> VolumeResult<u64> {
        let (mut free, mut reserve) = self.measure_room()?;
        let Some(peers) = self.members.peers() else {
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
            self.passes.wake.notify_one();
        }
        Ok(free)
    }

    /// Looks for the changes that send no signal. Returns whether a pass is due.
    pub(crate) fn notice_changes(&self, memory: &mut PassMemory, cell: &CellSnapshot) -> bool {
        let volumes = self.volumes.all();
        // Commits that change nothing, such as those that cover a forgotten node, are nobody's work.
        let states: Vec<_> = volumes.iter().map(|it| it.view().state).collect();
        let (known, since) = memory
            .last_change
            .get_or_insert_with(|| (states.clone(), Instant::now()));
        // A push can name content that no file has.
        let has_push = !known
            .iter()
            .map(|it| it.refs)
            .eq(states.iter().map(|it| it.refs));
        if has_push
            || !known
                .iter()
                .map(|it| it.ids)
                .eq(states.iter().map(|it| it.ids))
        {
            (*known, *since) = (states, Instant::now());
        }
        self.state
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
            || has_push
            || has_room
            || has_damage
            || memory.repeat_at.is_some_and(|at| at <= Instant::now())
    }

    pub(crate) fn run_pass(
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
        let state = &self.state;
        let run = getrandom::u64().unwrap_or_else(|_| clock::now_ms());
        let end = {
            let mut log = lock(&state.own_claims);
            let log = log.get_or_insert_with(|| ClaimLog::new(run));
            log.replace(outcome.claims);
            log.end().to_string()
        };
        if let Some(peers) = self
            .members
            .peers()
            .filter(|it| it.own_state(CLAIMS_KEY).as_ref() != Some(&end))
        {
            peers
                .set_state(CLAIMS_KEY, &end)
                .map_err(std::io::Error::other)?;
        }
        let is_spreading = outcome.tally.current.under.files > outcome.overdue;
        *lock(&state.summary) = Some(PassSummary {
            overdue: outcome.overdue,
            layout: cell.layout.clone(),
            tally: outcome.tally,
            declined_bytes: outcome.declined_bytes,
        });
        // Until the claims are known, pinned copies do not count, and content would move in vain.
        let is_unheard = |at: usize| {
            at != cell.own && cell.members[at].claims.is_none() && !cell.members[at].is_read_only
        };
        if state.started.elapsed() < SETTLE_TIME && (0..cell.members.len()).any(is_unheard) {
            memory.repeat_at = Some(state.started + SETTLE_TIME);
            return Ok(());
        }
        if !outcome.surplus.is_empty() || is_spreading {
            memory.repeat_at = Some(Instant::now() + REPEAT_INTERVAL);
        }
        *lock(&state.surplus) = outcome.surplus;
        state.surplus_found.notify_one();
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
        for volume in self.volumes.all() {
            self.keep.scan_now(&volume)?;
            let (files, basis) = self.keep.scanned_items(&volume)?;
            let damaged = find_damaged(
                &volume,
                memory
                    .damage
                    .entry(volume.name().clone())
                    .or_insert_with(|| (u64::MAX, HashSet::new())),
            )?;
            let placement = self.volume_placement(cell, volume.name());
            let pass = PlacementPass {
                layout: &cell.layout,
                conditions: &placement.conditions,
                own: cell.own,
                promises_min: self.options.copies,
                room,
                declined_bytes: 0,
            };
            let old = self.keep.update_old_versions(&volume, (&files, basis));
            let mut planner = VolumePlanner {
                volume: &volume,
                placement: &placement,
                pass,
                downloads,
                damaged: &damaged,
                now_ms,
                reshuffled_ms: memory.reshuffled_ms,
                outcome: &mut outcome,
                slots: SlotOrder::default(),
                unmarked: Vec::new(),
            };
            self.keep
                .visit_items(&volume, (&files, basis), &old, &mut |item| {
                    planner.plan(item);
                    Ok(())
                })?;
            let (room_left, unmarked) = planner.finish();
            self.settle_unmarked(&volume, unmarked)?;
            room = room_left;
        }
        Ok(outcome)
    }

    /// Gives a state to content that a reader has fetched. A complete copy may be the last one, so
    /// it goes only with promises.
    fn settle_unmarked(&self, volume: &Arc<Volume>, heads: Vec<Oid>) -> VolumeResult<()> {
        let mut incomplete = Vec::new();
        for head in heads {
            if !self.retain_if_complete(volume, head)? {
                incomplete.push(head);
            }
        }
        if incomplete.is_empty() {
            return Ok(());
        }
        self.transfers.unkeep(volume.name(), incomplete.clone());
        self.keep.mark_incomplete_as_cached(volume, &incomplete)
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
