//! Recovers a volume when it is opened: at once ([`super::recover`]), or when the disk has space
//! again ([`super::disk_full`]). Threads: the one that opens the volume, before the worker starts.

use std::sync::Arc;

use super::recover::temporary::keep_temporary_files_local;
use super::recover::{
    PreviousRunState, finish, head_refs, recovery_store_fn, replay_previous_run, restore_objects,
};
use super::{Volume, VolumeResult, disk_full};
use crate::base::clock;
use crate::storage::journal::RecoveredJournal;

/// Recovers a volume from the journal. On a full disk, defers the steps that need space.
pub(super) fn recover(volume: &Volume, found: RecoveredJournal) -> VolumeResult<()> {
    if found.torn_bytes > 0 {
        tracing::info!(
            bytes = found.torn_bytes,
            "truncated an incomplete entry at the end of the journal"
        );
    }
    if let Some(d) = &found.damage {
        tracing::error!(volume = %volume.name(), "{d}");
        volume.journal_damage.get_or_init(|| d.to_string());
    }
    let mut left = PreviousRunState {
        refs: head_refs(volume),
        overlay: volume.overlay_dir(),
        len_max: volume.file_bytes_max(),
        now_ns: clock::now_ns(),
        recovered: found,
    };
    restore_objects(volume, &left.recovered)?;
    // A node must start on a full disk too.
    if let Err(error) = keep_temporary_files_local(volume, &mut left) {
        tracing::warn!(volume = %volume.name(), %error, "cannot keep the temporary files of an interrupted save on this node");
    }
    let (done, numbers) = match replay_previous_run(
        volume,
        &volume.store.commit_context(),
        &left,
        &recovery_store_fn(volume),
    ) {
        Ok(done) => done,
        Err(e) if e.is_full() && left.recovered.damage.is_none() => {
            tracing::error!(volume = %volume.name(), error = %e, "the disk is full; the volume rejects writes until space is freed");
            return disk_full::recover_in_memory(volume, left);
        }
        Err(e) => return Err(e),
    };
    {
        let mut table = volume.lock();
        table.counters = numbers;
        table.view = done.view.clone();
        table.last_committed = done.committed;
    }
    volume.removals()?;
    match finish(volume, &left, done.recovered_files) {
        Err(e) if e.is_full() && left.recovered.damage.is_none() => {
            tracing::error!(volume = %volume.name(), error = %e, "the disk is full; the volume rejects writes until space is freed");
            disk_full::defer_recovery(volume, disk_full::DeferredRecovery::Cleanup(Arc::new(left)));
            Ok(())
        }
        done => done,
    }
}
