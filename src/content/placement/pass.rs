//! Runs the passes. A pass compares the copies on this node with the layout, publishes the node's
//! claims, and queues downloads and drops.
//!
//! Tasks: one job, which also advances the downloads of all feeders. Each of its steps runs on a blocking thread.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::disk_reserve::choose_reserve;
use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::sync::lock;
use cellfs_base::{clock, jobs};
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::CommandResult;
use cellfs_model::record::state::RecordState;
use cellfs_volume::{Volume, VolumeResult};
use tokio::time::timeout;

use super::facts::CellSnapshot;
use super::planner::{PassOutcome, SlotOrder, VolumePlanner};
use super::{PassSummary, PlacementService};
use crate::keep::downloads::{DownloadQueue, QueueFeeder};
use crate::pass_trigger::{CLAIMS_KEY, ROOM_KEY};
use crate::rules::NodeCondition;
use crate::rules::claims::ClaimLog;
use crate::rules::layout::CellLayout;
use crate::rules::plan::PlacementPass;
use crate::rules::tally::PlacementTally;

/// The interval for looking at the disk and at absent members.
const IDLE_TICK: Duration = Duration::from_secs(2);
/// The interval for looking after downloads.
const BUSY_TICK: Duration = Duration::from_millis(200);
/// The least pause between two passes.
const PASS_PAUSE: Duration = Duration::from_millis(100);
/// The pause is at least this many times as long as the last pass, which bounds the CPU load.
const PAUSE_PER_PASS: u32 = 8;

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

/// The room on the disk that takes large files, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct PlacementRoom {
    pub free: u64,
    /// The space that copies must leave free.
    pub reserve: u64,
}

/// What the states of the volumes show about recent writes.
struct RecentWrites {
    /// Whether a ref has changed since the last look.
    has_push: bool,
    /// Whether people count as working.
    is_busy: bool,
}

/// The damage that the last check found in a volume.
#[derive(Debug)]
struct KnownDamage {
    /// The store's count of damaged chunks.
    chunk_count: u64,
    /// The retained copies that lacked chunks.
    copies: HashSet<Oid>,
}

/// What one pass leaves for the next.
#[derive(Debug, Default)]
struct PassMemory {
    next_pass: Option<Instant>,
    /// A time at which a pass is due without any change.
    repeat_at: Option<Instant>,
    cell: Option<(Arc<CellLayout>, Vec<NodeCondition>)>,
    /// When the owners last changed. Later content is new, and is fetched at full speed.
    reshuffled_ms: u64,
    /// The free space at the last pass, if that pass declined copies.
    declined_at_free: Option<u64>,
    damage: BTreeMap<VolumeName, KnownDamage>,
    /// The state of each volume, and when a file or a ref last changed.
    last_change: Option<(Vec<RecordState>, Instant)>,
    last_eviction: Option<Instant>,
}

impl PassMemory {
    /// Takes the state of each volume. Returns whether a ref has changed, and whether people work.
    fn notice_writes(&mut self, states: Vec<RecordState>) -> RecentWrites {
        let (known, since) = self
            .last_change
            .get_or_insert_with(|| (states.clone(), Instant::now()));
        // A push can name content that no file has.
        let has_push = !known
            .iter()
            .map(|state| state.refs)
            .eq(states.iter().map(|state| state.refs));
        // Commits that change nothing, such as those that cover a forgotten node, are nobody's work.
        if has_push
            || !known
                .iter()
                .map(|state| state.ids)
                .eq(states.iter().map(|state| state.ids))
        {
            *known = states;
            *since = Instant::now();
        }

        RecentWrites {
            has_push,
            is_busy: since.elapsed() < BUSY_TIME,
        }
    }

    /// Returns whether the layout or a node's condition has changed since the last call.
    fn notice_cell(
        &mut self,
        layout: &Arc<CellLayout>,
        conditions: &[NodeCondition],
        now_ms: u64,
    ) -> bool {
        let before = self.cell.replace((layout.clone(), conditions.to_vec()));
        let before = before.filter(|(known, _)| known.nodes() == layout.nodes());
        // A link that comes or goes needs a pass, but gives no content other owners.
        let owner_input = |member: &NodeCondition| (member.is_lost, member.is_full);
        let has_same_owners = before.as_ref().is_some_and(|(_, known)| {
            known
                .iter()
                .map(owner_input)
                .eq(conditions.iter().map(owner_input))
        });
        if !has_same_owners {
            self.reshuffled_ms = now_ms;
        }
        before.is_none_or(|(_, known)| known != conditions)
    }
}

impl PlacementService {
    /// The job that runs the passes and advances the downloads.
    pub(super) async fn run_passes(self: Arc<Self>) {
        let passes = &self.passes;
        // A run that panicked may have ended in the middle of a pass.
        passes.is_pass_running.store(false, Ordering::SeqCst);
        passes.request_pass();

        let memory = Arc::<Mutex<PassMemory>>::default();
        let queue = &self.keep.state.downloads;
        loop {
            while !passes.is_active() && queue.try_lock().is_ok_and(|queue| queue.is_empty()) {
                passes.wake.notified().await;
            }
            let step = async {
                if !self.members.require_peers()?.is_member(self.members.id()) {
                    return Ok(IDLE_TICK);
                }
                // A full disk must not keep the node from giving copies away.
                if passes.is_active()
                    && let Err(error) = self.roles.store_own_facts().await
                {
                    tracing::debug!(%error, "cannot enter this node into the layout");
                }
                self.blocking_with(&memory, |this, memory| this.step(&mut lock(memory)))
                    .await
            };
            let pause = jobs::try_round("cannot place copies; retrying", step).await;
            if pause.is_none() {
                passes.is_pass_due.store(true, Ordering::SeqCst);
            }
            let _woken = timeout(pause.unwrap_or(IDLE_TICK), passes.wake.notified()).await;
        }
    }

    /// Runs a pass if one is due, and advances the downloads. Returns the time until the next step.
    fn step(&self, memory: &mut PassMemory) -> CommandResult<Duration> {
        let mut downloads = lock(&self.keep.state.downloads);
        if self.passes.is_active() {
            self.run_pass_if_due(memory, &mut downloads)?;
            self.keep.pace_downloads(&mut downloads);
        }
        self.keep.advance_downloads(&mut downloads)?;

        let tick = if downloads.is_empty() {
            IDLE_TICK
        } else {
            BUSY_TICK
        };
        let is_due = self.passes.is_pass_due.load(Ordering::SeqCst);
        let next_pass = memory.next_pass.filter(|_| is_due);
        let until_pass = next_pass.map(|at| at.saturating_duration_since(Instant::now()));
        Ok(tick.min(until_pass.unwrap_or(tick)))
    }

    fn run_pass_if_due(
        &self,
        memory: &mut PassMemory,
        downloads: &mut DownloadQueue,
    ) -> CommandResult<()> {
        let is_due = &self.passes.is_pass_due;
        let is_running = &self.passes.is_pass_running;
        if self.notice_changes(memory, &self.cell_snapshot()?) {
            is_due.store(true, Ordering::SeqCst);
        }

        // The first reading of the history would make the pause after the first pass far too long.
        if memory.next_pass.is_none() {
            self.keep.read_histories();
        }
        let began = Instant::now();
        if memory.next_pass.is_none_or(|at| at <= began) && is_due.swap(false, Ordering::SeqCst) {
            // This pause applies if the pass fails.
            memory.next_pass = Some(began + IDLE_TICK);
            is_running.store(true, Ordering::SeqCst);
            // Claims that arrived since the first snapshot have not left a request for a pass.
            let done = self
                .cell_snapshot()
                .and_then(|cell| Ok(self.run_pass(&cell, memory, downloads)?));
            is_running.store(false, Ordering::SeqCst);
            self.passes.pass_ended.notify_waiters();
            done?;
            let pause = PASS_PAUSE.max(began.elapsed() * PAUSE_PER_PASS);
            memory.next_pass = Some(Instant::now() + pause);
        }
        Ok(())
    }

    /// Returns the free bytes and the disk reserve.
    pub fn measure_room(&self) -> io::Result<PlacementRoom> {
        let disk = self.members.measure_disk()?;
        let reserve = choose_reserve(disk, self.options.share.disk_reserve);
        Ok(PlacementRoom {
            free: disk.free_bytes,
            reserve,
        })
    }

    /// Deletes about `bytes` of cached content, which is worth less than any copy.
    fn make_room(&self, mut bytes: u64) -> VolumeResult<()> {
        for volume in self.volumes.all() {
            bytes = bytes.saturating_sub(self.eviction.free_cache(&volume, bytes)?);
        }
        Ok(())
    }

    /// Gossips whether the disk is under its reserve. Returns the free bytes.
    fn report_room(&self, memory: &mut PassMemory) -> VolumeResult<u64> {
        let PlacementRoom {
            mut free,
            mut reserve,
        } = self.measure_room()?;
        let Some(peers) = self.members.peers() else {
            return Ok(free);
        };
        let was_full = peers.own_state(ROOM_KEY).as_deref() == Some("full");
        if was_full {
            // Free space that hovers at the reserve must not change the owners again and again.
            reserve = reserve.saturating_add(reserve / 20);
        }

        let is_due = memory
            .last_eviction
            .is_none_or(|at| at.elapsed() > EVICTION_INTERVAL);
        if free < reserve && (is_due || !was_full) {
            memory.last_eviction = Some(Instant::now());
            self.make_room(reserve - free)?;
            free = self.measure_room()?.free;
        }
        if was_full != (free < reserve) {
            let text = if was_full { "ok" } else { "full" };
            peers.set_state(ROOM_KEY, text).map_err(io::Error::other)?;
            self.passes.wake.notify_one();
        }
        Ok(free)
    }

    /// Looks for the changes that send no signal. Returns whether a pass is due.
    fn notice_changes(&self, memory: &mut PassMemory, cell: &CellSnapshot) -> bool {
        let volumes = self.volumes.all();
        let states = volumes.iter().map(|volume| volume.view().state).collect();
        let RecentWrites { has_push, is_busy } = memory.notice_writes(states);
        self.passes.is_busy.store(is_busy, Ordering::Relaxed);
        let free = self.report_room(memory);
        let free = free.inspect_err(|error| tracing::warn!(%error, "cannot make room on the disk"));
        let has_room = free
            .ok()
            .zip(memory.declined_at_free)
            .is_some_and(|(now, then)| now > then + ROOM_STEP_BYTES);
        let has_damage = volumes.iter().any(|volume| {
            let known = memory
                .damage
                .get(volume.name())
                .map_or(0, |damage| damage.chunk_count);
            volume.large.has_chunks()
                && volume
                    .chunks()
                    .is_ok_and(|chunks| chunks.damaged_count() != known)
        });
        let is_repeat = memory.repeat_at.is_some_and(|at| at <= Instant::now());
        let has_new_cell = memory.notice_cell(&cell.layout, &cell.conditions, clock::now_ms());
        has_new_cell || has_push || has_room || has_damage || is_repeat
    }

    fn run_pass(
        &self,
        cell: &CellSnapshot,
        memory: &mut PassMemory,
        downloads: &mut DownloadQueue,
    ) -> VolumeResult<()> {
        memory.repeat_at = None;
        let mut outcome = self.plan_volumes(cell, memory, downloads)?;
        // A copy is declined only if it does not fit even without the cache.
        if outcome.declined_bytes > 0 {
            self.make_room(outcome.declined_bytes)?;
            outcome = self.plan_volumes(cell, memory, downloads)?;
        }
        memory.declined_at_free = match outcome.declined_bytes {
            0 => None,
            _ => Some(self.measure_room()?.free),
        };
        let state = &self.state;
        let run = getrandom::u64().unwrap_or_else(|_| clock::now_ms());
        let end = {
            let mut log = lock(&state.own_claims);
            let log = log.get_or_insert_with(|| ClaimLog::new(run));
            log.replace(outcome.claims);
            log.end().to_string()
        };
        if let Some(peers) = self.members.peers()
            && peers.own_state(CLAIMS_KEY).as_ref() != Some(&end)
        {
            peers
                .set_state(CLAIMS_KEY, &end)
                .map_err(io::Error::other)?;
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
        if self.started.elapsed() < SETTLE_TIME && (0..cell.members.len()).any(is_unheard) {
            memory.repeat_at = Some(self.started + SETTLE_TIME);
            return Ok(());
        }

        // No signal comes when the pause after a refused drop ends, or when new content is overdue.
        if !outcome.surplus.is_empty() || is_spreading {
            memory.repeat_at = Some(Instant::now() + REPEAT_INTERVAL);
        }
        self.eviction
            .surplus
            .replace(QueueFeeder::Layout, outcome.surplus);
        self.keep
            .replace_downloads(downloads, QueueFeeder::Layout, outcome.missing)
    }

    fn plan_volumes(
        &self,
        cell: &CellSnapshot,
        memory: &mut PassMemory,
        downloads: &DownloadQueue,
    ) -> VolumeResult<PassOutcome> {
        let PlacementRoom { free, reserve } = self.measure_room()?;
        // All volumes are on one disk, so each gets the room that the earlier ones have left.
        let mut room =
            free.saturating_sub(reserve.saturating_add(self.keep.bytes_to_come(downloads)));
        let now_ms = clock::now_ms();
        let mut outcome = PassOutcome {
            tally: PlacementTally::new(cell.members.len()),
            ..PassOutcome::default()
        };
        for volume in self.volumes.all() {
            self.keep.scan_now(&volume)?;
            let (files, basis) = self.keep.scanned_items(&volume)?;
            // No count equals this one, so the first pass looks at all copies.
            let damage = memory.damage.entry(volume.name().clone());
            let damage = damage.or_insert_with(|| KnownDamage {
                chunk_count: u64::MAX,
                copies: HashSet::new(),
            });
            update_damage(&volume, damage)?;
            let placement = self.volume_placement(cell, volume.name());
            let pass = PlacementPass {
                basis,
                layout: &cell.layout,
                conditions: &placement.conditions,
                own: cell.own,
                promises_min: self.options.copies,
                room,
                declined_bytes: 0,
            };
            let old = self.keep.update_old_versions(&volume, &files, basis);
            let mut planner = VolumePlanner {
                volume: &volume,
                placement: &placement,
                pass,
                downloads,
                damaged: &damage.copies,
                now_ms,
                reshuffled_ms: memory.reshuffled_ms,
                outcome: &mut outcome,
                slots: SlotOrder::default(),
                unmarked: Vec::new(),
            };
            self.keep
                .visit_items(&volume, &files, basis, &old, |item| planner.plan(item))?;
            let (room_left, unmarked) = planner.finish();
            self.keep.settle_unmarked(&volume, unmarked)?;
            room = room_left;
        }
        Ok(outcome)
    }
}

/// Updates the retained copies that lack chunks. Looks at all copies only after new damage.
fn update_damage(volume: &Volume, damage: &mut KnownDamage) -> VolumeResult<()> {
    let large = &volume.large;
    let found = if large.has_chunks() {
        volume.chunks()?.damaged_count()
    } else {
        0
    };
    if damage.chunk_count != found {
        damage.chunk_count = found;
        damage.copies.extend(large.retained_files());
    }

    let is_whole = |head: &Oid| {
        large
            .missing_chunks(head, 1)
            .is_ok_and(|lacks| lacks.is_empty())
    };
    damage
        .copies
        .retain(|head| large.is_retained(head) && !is_whole(head));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_the_owners_makes_content_old() {
        let mut memory = PassMemory::default();
        let layout = Arc::<CellLayout>::default();
        let mut notice = |condition, now_ms| {
            let is_due = memory.notice_cell(&layout, &[condition], now_ms);
            (is_due, memory.reshuffled_ms)
        };
        let away = NodeCondition::default();
        assert_eq!(notice(away, 1), (true, 1));
        assert_eq!(notice(away, 2), (false, 1));
        assert_eq!(
            notice(
                NodeCondition {
                    is_connected: true,
                    ..away
                },
                3
            ),
            (true, 1)
        );
        assert_eq!(
            notice(
                NodeCondition {
                    is_lost: true,
                    ..away
                },
                4
            ),
            (true, 4)
        );
        assert_eq!(
            notice(
                NodeCondition {
                    is_full: true,
                    ..away
                },
                5
            ),
            (true, 5)
        );
    }
}
