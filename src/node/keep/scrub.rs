//! Periodically verifies large-file content on disk and fetches damaged chunks again from peers.
//!
//! Invariant: a damaged chunk is marked as missing before the repair starts, so the node never
//! advertises the chunk. Tasks: a single task, reading in small steps on a blocking thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::base::id::VolumeName;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::VolumeScrubReport;
use crate::node::NodeInner;
use crate::volume::{Volume, VolumeResult};

/// Interval between scrub steps.
pub(super) const STEP_INTERVAL: Duration = Duration::from_secs(60);
/// Target duration of a full pass, subject to `STEP_BYTES_RANGE`.
const FULL_PASS: Duration = Duration::from_secs(30 * 24 * 3600);
/// Minimum and maximum bytes per background step.
const STEP_BYTES_RANGE: (u64, u64) = (4 << 20, 1 << 30);
/// Bytes per step of `cellfs scrub`.
const STEP_BYTES: u64 = 64 << 20;

/// Returns the bytes that a background step reads of a store with `total` bytes.
pub(super) fn step_bytes(total: u64) -> u64 {
    let (least, most) = STEP_BYTES_RANGE;
    (total.saturating_mul(STEP_INTERVAL.as_secs()) / FULL_PASS.as_secs()).clamp(least, most)
}

/// Scrubs until the node stops.
pub(in crate::node) async fn run(node: Arc<NodeInner>) {
    // The damage count per volume at the previous step, including damage found by ordinary reads.
    let mut found: BTreeMap<VolumeName, u64> = BTreeMap::new();
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(STEP_INTERVAL) => {}
        }
        for v in node.all_volumes() {
            let before = found.get(v.name()).copied().unwrap_or(0);
            let volume = v.clone();
            let done = node.blocking(move |n| {
                let damage = n.scrub_step(&volume, before);
                damage.map_err(CommandError::failed)
            });
            match done.await {
                Ok(damage) => drop(found.insert(v.name().clone(), damage)),
                Err(e) => tracing::warn!(volume = %v.name(), error = %e, "scrub step failed"),
            }
        }
    }
}

impl NodeInner {
    /// Runs a scrub step. Returns the damage count since the volume was opened.
    fn scrub_step(&self, v: &Arc<Volume>, before: u64) -> VolumeResult<u64> {
        if !v.has_chunks() {
            return Ok(before);
        }
        let chunks = v.chunks()?;
        let stats = chunks.stats();
        let done = chunks.scrub(step_bytes(stats.live_bytes + stats.container_bytes));
        let damage = chunks.damaged_count();
        if damage != before {
            self.repair(v)?;
        }
        done?;
        Ok(damage)
    }

    /// Starts fetching the missing chunks of wanted files.
    fn repair(&self, v: &Arc<Volume>) -> VolumeResult<()> {
        self.placement.request_pass();
        v.reset_large_file_changes();
        self.scan_now(v)
    }

    /// Verifies the content of every volume. Blocking.
    pub(in crate::node) fn scrub_all(&self) -> CommandResult<Vec<VolumeScrubReport>> {
        let mut out = Vec::new();
        for v in self.all_volumes() {
            out.push(self.scrub_volume(&v).map_err(CommandError::failed)?);
        }
        Ok(out)
    }

    fn scrub_volume(&self, v: &Arc<Volume>) -> VolumeResult<VolumeScrubReport> {
        let begin = Instant::now();
        // Packs come first, because they hold the manifests.
        let packs = self.check_all_packs(v)?;
        let (bytes, damaged) = match v.has_chunks() {
            true => self.scrub_chunks(v)?,
            false => (0, 0),
        };
        Ok(VolumeScrubReport {
            volume: v.name().to_string(),
            bytes: bytes + packs.bytes,
            damaged,
            damaged_packs: packs.damaged,
            repaired_packs: packs.repaired,
            seconds: begin.elapsed().as_secs_f64(),
        })
    }

    /// Returns the bytes read and the number of damaged chunks.
    fn scrub_chunks(&self, v: &Arc<Volume>) -> VolumeResult<(u64, u64)> {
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
        }
        Ok((bytes, damaged))
    }
}
