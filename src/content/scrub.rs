//! Periodically verifies large-file content on disk and fetches damaged chunks again from peers.
//!
//! Invariant: a damaged chunk is marked as missing before the repair starts, so the node never
//! advertises the chunk. Tasks: a single task, reading in small steps on a blocking thread.

mod history;
mod loose_objects;
mod packs;

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::jobs;
use cellfs_base::jobs::Jobs;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::objects::catalog::ObjectFate;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::CommandResult;
use cellfs_volume::error::VolumeError;
use cellfs_volume::{Volume, VolumeResult};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::keep::KeepService;
use super::pass_trigger::PassTrigger;
use super::reports::VolumeScrubReport;

/// Interval between scrub steps.
pub const STEP_INTERVAL: Duration = Duration::from_secs(60);
/// Target duration of a full pass, subject to `STEP_BYTES_RANGE`.
const FULL_PASS: Duration = Duration::from_secs(30 * 24 * 3600);
/// Minimum and maximum bytes per background step.
const STEP_BYTES_RANGE: (u64, u64) = (4 << 20, 1 << 30);
/// Bytes per step of `cellfs node scrub`.
const STEP_BYTES: u64 = 64 << 20;
/// That command stops waiting for repairs once no chunk has arrived for this long.
const REPAIR_SILENCE_MAX: Duration = Duration::from_secs(20);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Verifies chunks and packs, and repairs them from other nodes.
pub struct ScrubService {
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) packs: PackScrubber,
}

cellfs_base::opaque_debug!(ScrubService);

/// The state of the checks of all volumes.
#[derive(Debug, Default)]
pub(crate) struct PackScrubber {
    volumes: Mutex<BTreeMap<VolumeName, PackScrubState>>,
    /// Signalled when a read has hit a damaged object, or has missed one.
    pub(crate) read_failed: Arc<Notify>,
    /// Signalled when a history may be incomplete.
    walk_requested: Notify,
    /// Held while a volume that does not open is repaired.
    reopening: Mutex<()>,
    /// The repairs of packs and of chunks since the start.
    repairs: AtomicU64,
}

/// What the checks of one volume have found.
#[derive(Debug, Default)]
struct PackScrubState {
    /// The last pack that the background check has read.
    position: Option<PathBuf>,
    /// The bytes that the background check may read. Negative after a large pack.
    allowance: i64,
    repaired: u64,
    /// The packs that are still damaged, with the reason.
    damaged: BTreeMap<PathBuf, String>,
    walks: history::WalkSchedule,
    /// The number of lost objects that were fetched again.
    fetched: u64,
    /// Why the last walk could not complete the history.
    incomplete: Option<String>,
}

/// Returns the bytes that a background step reads of a store with `total` bytes.
#[must_use]
pub fn step_bytes(total: u64) -> u64 {
    let (least, most) = STEP_BYTES_RANGE;
    (total.saturating_mul(STEP_INTERVAL.as_secs()) / FULL_PASS.as_secs()).clamp(least, most)
}

/// Lists the retained files that lack chunks.
fn list_damaged(volume: &Volume) -> HashSet<Oid> {
    let retained = volume.large.retained_files().into_iter();
    retained.filter(|head| is_damaged(volume, head)).collect()
}

pub(super) fn is_damaged(volume: &Volume, head: &Oid) -> bool {
    let large = &volume.large;
    large.is_retained(head)
        && large
            .missing_chunks(head, 1)
            .is_ok_and(|lacks| !lacks.is_empty())
}

/// Starts the jobs that verify and repair the repositories.
pub(crate) fn start(service: &Arc<ScrubService>, jobs: &Jobs) {
    jobs.spawn_for("scrub-packs", service, ScrubService::check_packs);
    jobs.spawn_for("repair-packs", service, ScrubService::repair_packs);
    jobs.spawn_for("scrub-history", service, ScrubService::check_histories);
}

/// Verifies and repairs chunks. All volumes must be open when this job starts.
pub(crate) async fn check_chunks(service: Arc<ScrubService>) {
    // The damage count per volume at the previous step, including damage found by ordinary reads.
    let mut found: BTreeMap<VolumeName, u64> = BTreeMap::new();
    for volume in service.volumes.all() {
        let failure = format!("volume {}: cannot look for earlier damage", volume.name());
        let recall = service.blocking(move |this| Ok(this.recall_damage(&volume)?));
        jobs::try_round(&failure, recall).await;
    }
    loop {
        tokio::time::sleep(STEP_INTERVAL).await;
        for v in service.volumes.all() {
            let before = found.get(v.name()).copied().unwrap_or(0);
            let volume = v.clone();
            let done = service.blocking(move |this| Ok(this.scrub_step(&volume, before)?));
            match jobs::round(done).await {
                Ok(damage) => drop(found.insert(v.name().clone(), damage)),
                Err(e) => jobs::note_error(format!("volume {}: scrub step failed", v.name()), e),
            }
        }
    }
}

/// The result of reading all chunks of a volume.
#[derive(Default)]
struct ChunkCheckCounts {
    bytes: u64,
    /// The number of damaged chunks.
    damaged: u64,
}

impl ScrubService {
    /// Runs a scrub step. Returns the damage count since the volume was opened.
    fn scrub_step(&self, v: &Arc<Volume>, before: u64) -> VolumeResult<u64> {
        if !v.large.has_chunks() {
            return Ok(before);
        }
        let chunks = v.chunks()?;
        let stats = chunks.stats();
        let done = chunks.scrub(step_bytes(stats.live_bytes + stats.container_bytes));
        let damage = chunks.damaged_count();
        if damage != before {
            self.repair(v)?;
        } else if done.as_ref().is_ok_and(|step| step.pass_complete) {
            self.repair_earlier_damage(v)?;
        }
        done?;
        Ok(damage)
    }

    /// Resumes the repairs that the last run has left open, so that a restart does not turn the node green.
    fn recall_damage(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        let large = &v.large;
        // Unlike `list_damaged`, this opens no container.
        if large
            .retained_files()
            .iter()
            .any(|head| large.is_damaged(head))
        {
            self.repair(v)?;
        }
        Ok(())
    }

    /// Repairs what an earlier run has found, and what was lost as a whole when the store was opened.
    fn repair_earlier_damage(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        let damaged = list_damaged(v);
        if damaged == lock(&*self.keep.keep_state(v)?).damaged {
            return Ok(());
        }
        self.repair(v)
    }

    /// Returns a number that grows with each repair.
    pub fn count_repairs(&self) -> u64 {
        self.packs.repairs.load(Ordering::Relaxed)
    }

    /// Starts fetching the missing chunks of wanted files, old versions and objects.
    fn repair(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        self.packs.repairs.fetch_add(1, Ordering::Relaxed);
        let mut damaged = HashSet::new();
        for head in list_damaged(v) {
            let sha256 = v.large.manifest_head(&head)?.sha256;
            let entry = self.objects.catalog.entry(v.name(), &sha256.0)?;
            let is_object = entry.is_some_and(|entry| entry.fate != ObjectFate::Deleted);
            if is_object && self.keep.keeps_all_objects(v) {
                self.keep.transfers.keep(v.name(), vec![(head, None)]);
            }

            // Until a purge is applied, its content also counts as purged at the paths that keep it.
            let is_settled = v.remover.has_applied_purges();
            let purge = v.remover.check_large_not_purged(&sha256);
            if !is_object && is_settled && matches!(purge, Err(VolumeError::Purged)) {
                // The list of copies has lost the record of the erasure, and no member has the content.
                v.large.mark_cached(&[head])?;
            } else {
                damaged.insert(head);
            }
        }
        lock(&*self.keep.keep_state(v)?).damaged = damaged;
        self.passes.sources.old_versions_due.notify_one();
        self.passes.request_pass();
        v.large.reset_large_file_changes();
        self.keep.scan_now(v)
    }

    /// Returns the number of large files, old versions and objects whose repair has not ended. Blocking.
    pub fn count_unrepaired(&self) -> usize {
        let count = |volume: &Arc<Volume>| {
            let known = lock(&*self.keep.keep_state(volume).ok()?).damaged.clone();
            Some(known.iter().filter(|head| is_damaged(volume, head)).count())
        };
        self.volumes.all().iter().filter_map(count).sum()
    }

    /// Verifies the content of every volume. Blocking.
    pub(crate) fn scrub_all(&self) -> CommandResult<Vec<VolumeScrubReport>> {
        self.open_damaged_volumes();
        let volumes = self.volumes.all();
        volumes.iter().map(|v| Ok(self.scrub_volume(v)?)).collect()
    }

    fn scrub_volume(&self, v: &Arc<Volume>) -> VolumeResult<VolumeScrubReport> {
        let begin = Instant::now();
        // Packs come first, because they hold the manifests.
        let packs = self.check_repository(v)?;
        // The whole chunk store may be lost.
        let large = &v.large;
        let has_content = large.has_chunks() || !large.retained_files().is_empty();
        let ChunkCheckCounts { bytes, damaged } = if has_content {
            self.scrub_chunks(v)?
        } else {
            ChunkCheckCounts::default()
        };
        Ok(VolumeScrubReport {
            volume: v.name().to_string(),
            bytes: bytes + packs.bytes,
            damaged,
            damaged_packs: packs.damaged,
            repaired_packs: packs.repaired,
            fetched_objects: packs.fetched_objects,
            missing_objects: packs.missing_objects,
            incomplete_files: self.await_repairs(v),
            seconds: begin.elapsed().as_secs_f64(),
        })
    }

    /// Waits while missing chunks arrive. Returns the number of kept files that still lack chunks.
    fn await_repairs(&self, v: &Volume) -> u64 {
        let large = &v.large;
        let count_missing = |head: &Oid| {
            large
                .missing_chunks(head, usize::MAX)
                .map_or(1, |missing| missing.len())
        };
        let mut files = large.retained_files();
        let mut fewest = usize::MAX;
        let mut progress_at = Instant::now();
        loop {
            let mut missing = 0;
            files.retain(|head| {
                let count = count_missing(head);
                missing += count;
                count > 0
            });
            if missing < fewest {
                fewest = missing;
                progress_at = Instant::now();
            }
            let is_hopeless =
                !self.members.has_connected_peers() || progress_at.elapsed() > REPAIR_SILENCE_MAX;
            if files.is_empty() || is_hopeless || self.stop.is_cancelled() {
                return files.len() as u64;
            }
            std::thread::sleep(REPAIR_POLL_INTERVAL);
        }
    }

    /// Returns the bytes read and the number of damaged chunks.
    fn scrub_chunks(&self, v: &Arc<Volume>) -> VolumeResult<ChunkCheckCounts> {
        let chunks = v.chunks()?;
        let before = chunks.damaged_count();
        let mut bytes = 0;
        let mut rounds = 0;
        // The scrub cursor may be anywhere, so finish the current pass and then run a full pass.
        while rounds < 2 {
            let some = chunks.scrub(STEP_BYTES)?;
            bytes += some.bytes;
            rounds += u32::from(some.pass_complete);
        }
        let damaged = chunks.damaged_count() - before;
        if damaged > 0 {
            self.repair(v)?;
        } else {
            self.repair_earlier_damage(v)?;
        }
        Ok(ChunkCheckCounts { bytes, damaged })
    }
}
