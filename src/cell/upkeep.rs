//! The job that keeps the indexes and caches of each volume up to date, so that no command or git client has to, and
//! that frees the memory of a volume at rest.
//!
//! Invariant: a round costs what is new since the last one. Tasks: one job, with its rounds on a blocking thread.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::{disk_space, interrupt, jobs, memory_budget, sys};
use cellfs_commits::state_files::expected;
use cellfs_control::failure::CommandResult;
use cellfs_volume::Volume;
use cellfs_volume::fs::history_tip;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::blocking::Blocking;
use crate::inventory::InventoryService;
use crate::volumes::VolumeService;
use crate::volumes::awaited::AwaitedMarks;

const ROUND_PAUSE: Duration = Duration::from_secs(5);
/// A failed round may have read a long history, and only a repair helps.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);
/// A cache is freed if it has hardly been used for so long.
const RELEASE_PAUSE: Duration = Duration::from_secs(10);
/// Any work leaves free memory behind. That memory goes back to the kernel after so much processor time.
const TRIM_WORK: Duration = Duration::from_millis(500);
/// With less free space, no room is spent on what only saves time.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// See the module documentation.
pub(crate) struct UpkeepService {
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) inventory: Arc<InventoryService>,
}

/// What the last round has left of one volume.
#[derive(Debug, Default)]
struct UpkeepRound {
    heads: Vec<Oid>,
    /// The end of the pause after a failure.
    paused_until: Option<Instant>,
}

/// Returns whether the directory of an open volume has gone. Another job may have created it again for a file of its own.
fn has_vanished(volume_dir: &Path) -> io::Result<bool> {
    let has_repository = volume_dir.join("git/config").try_exists()?;
    Ok(!has_repository && !volume_dir.join("journal").try_exists()?)
}

impl UpkeepService {
    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        // A thread cannot be dropped, so its work is interrupted instead.
        let stop = CancellationToken::new();
        let _on_drop = stop.clone().drop_guard();
        let mut rounds = BTreeMap::<VolumeName, UpkeepRound>::new();
        let mut released_at = Instant::now();
        let mut work_at_trim = Duration::ZERO;
        loop {
            sleep(ROUND_PAUSE).await;
            for volume in self.volumes.all() {
                let last = rounds.entry(volume.name().clone()).or_default();
                self.run_round(volume, last, stop.clone()).await;
            }
            if released_at.elapsed() >= RELEASE_PAUSE {
                let release = self.blocking(move |this| Ok(this.free_memory(work_at_trim)));
                if let Some(work) = jobs::try_round("cannot free memory", release).await {
                    work_at_trim = work;
                }
                released_at = Instant::now();
            }
        }
    }

    async fn run_round(
        self: &Arc<Self>,
        volume: Arc<Volume>,
        last: &mut UpkeepRound,
        stop: CancellationToken,
    ) {
        let is_paused = last.paused_until.is_some_and(|end| Instant::now() < end);
        // A commit that waits for disk space exists in memory only.
        if is_paused || volume.is_waiting_for_space() {
            return;
        }

        let heads = volume.view().head_ids();
        let is_resting = heads == last.heads;
        last.heads = heads;
        let failure = format!("volume {}: cannot index the history", volume.name());
        let round = self.blocking(move |this| {
            let renew = || match this.renew(&volume, is_resting) {
                Err(_) if interrupt::is_requested() => Ok(()),
                outcome => outcome,
            };
            interrupt::with_check(move || stop.is_cancelled(), renew)
        });
        if jobs::try_round(&failure, round).await.is_none() {
            last.paused_until = Some(Instant::now() + FAILURE_PAUSE);
        }
    }

    /// Blocking.
    fn renew(&self, volume: &Volume, is_resting: bool) -> CommandResult<()> {
        // The node closes a volume before it deletes the directory.
        if has_vanished(volume.dir())? && self.volumes.get(volume.name()).is_some() {
            let state = &self.volumes.options.state;
            // The open volume still has its view, so the mark withholds it only from the next start on.
            if !AwaitedMarks(state).is_lost(volume.name())? {
                AwaitedMarks(state).mark_lost(volume.name())?;
            }
            expected::note_lost_volume(state, volume.dir())?;
            return Ok(());
        }

        volume.local_indexes().record_accepted_versions();
        let repo = &volume.repo;
        let history = self.volumes.history(volume);
        repo.read_across_prunes(|| history.update_index(&history_tip(&volume.view())))?;
        repo.read_across_prunes(|| volume.large.with_file_list(|_| ()))?;

        let has_room = || {
            let disk = disk_space::measure(repo.path());
            disk.is_ok_and(|disk| disk.free_bytes >= FREE_BYTES_MIN)
        };
        if !(is_resting && volume.upkeep.is_due() && has_room()) {
            return Ok(());
        }
        repo.read_across_prunes(|| {
            self.inventory.with_version_index(volume, |index| {
                index.update(volume, &volume.view())?;
                index.save_for_next_start(volume)
            })
        })?;
        volume.upkeep.prepare_fetch()?;
        volume.upkeep.compact_packs()?;
        Ok(())
    }

    /// Takes and returns the processor time at the last trim of the heap. Blocking.
    fn free_memory(&self, work_at_trim: Duration) -> Duration {
        let mut has_freed = false;
        let volumes = self.volumes.all();
        let counts = Vec::from_iter(volumes.iter().map(|volume| volume.upkeep.count_inodes()));
        let total: usize = counts.iter().sum();
        for (volume, count) in volumes.into_iter().zip(counts) {
            // Each volume gives up the same fraction. One that is in use grows again, so an idle one makes room.
            let share = memory_budget::inodes_max().saturating_mul(count) / total.max(1);
            volume.blobs.release_idle_cache_files();
            has_freed |= volume.upkeep.release_idle_caches(share);
            has_freed |= self.volumes.history(&volume).release_idle_caches();
        }
        if !has_freed && sys::processor_time() < work_at_trim + TRIM_WORK {
            return work_at_trim;
        }
        sys::release_free_memory();
        sys::processor_time()
    }
}
