//! Serves `cellfs node gc`.

use std::sync::Arc;
use std::time::Instant;

use cellfs_base::disk_space::measure_usable;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_storage::git::gc;
use cellfs_storage::git::gc::{GcSizes, RepoSize};
use cellfs_volume::Volume;

use super::RetentionService;
use super::reports::{ExpiryReport, VolumeGcReport};

fn compact_repository(
    v: &Volume,
    begin: Instant,
    pruned_from: Option<RepoSize>,
    expiry: ExpiryReport,
) -> CommandResult<VolumeGcReport> {
    v.blobs.empty_blob_cache()?;
    let size = gc::size(v.repo.path()).map_err(CommandError::failed)?;
    let missing_bytes = size.bytes.saturating_sub(measure_usable(v.repo.path()));
    let (done, missing_bytes) = match v.gc() {
        Ok(done) => (done, None),
        // The deletions have happened, and are what the user of a full disk has asked for.
        Err(error) if missing_bytes > 0 && error.to_string().contains("space") => {
            let unchanged = GcSizes {
                before: size,
                after: size,
            };
            (unchanged, Some(missing_bytes))
        }
        Err(error) => {
            return Err(CommandError::failed(format!(
                "volume {}: {error}",
                v.name()
            )));
        }
    };
    Ok(VolumeGcReport {
        volume: v.name().to_string(),
        before: pruned_from.unwrap_or(done.before),
        after: done.after,
        seconds: begin.elapsed().as_secs_f64(),
        expiry,
        missing_bytes,
    })
}

impl RetentionService {
    /// Deletes expired content, cuts the history, empties the cache of blobs, and compacts the repository of each volume.
    pub(crate) async fn collect_garbage(self: &Arc<Self>) -> CommandResult<Vec<VolumeGcReport>> {
        let mut out = Vec::new();
        for v in self.volumes.all() {
            let begin = Instant::now();
            // Deleting comes first, because compacting needs free space.
            let mut expiry = self.expiry.delete_expired(&v).await?;
            let before = gc::size(v.repo.path()).map_err(CommandError::failed)?;
            let refusal = self.cutter.cut_history(&v).await?;
            expiry.blocked = expiry.blocked.or(refusal);
            self.pruner.remove_objects(&v).await?;
            let pruned_from = (!v.remover.removals()?.is_empty()).then_some(before);
            let compact = move |_: &_| compact_repository(&v, begin, pruned_from, expiry);
            out.push(self.blocking(compact).await?);
        }
        Ok(out)
    }
}
