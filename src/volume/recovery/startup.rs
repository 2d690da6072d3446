//! Recovers a volume when it is opened: at once ([`super::recover`]), or when the disk has space
//! again ([`super::disk_full`]). Threads: the one that opens the volume, before the worker starts.

use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::damage_notes::DamageNotes;
use cellfs_commits::journal::RecoveredJournal;

use super::disk_full;
use super::lost_objects::require_latest_heads;
use super::recover::temporary::keep_temporary_files_local;
use super::recover::{
    PreviousRunState, finish, read_head_refs, restore_objects, uncommitted_files,
};
use crate::error::VolumeError;
use crate::large::container_check;
use crate::large::content_dir::move_aside;
use crate::{Volume, VolumeResult};

/// Recovers a volume from the journal. On a full disk, defers the steps that need space.
pub(crate) fn recover(volume: &Volume, found: RecoveredJournal) -> VolumeResult<()> {
    if found.torn_bytes > 0 {
        tracing::info!(
            bytes = found.torn_bytes,
            "truncated an incomplete entry at the end of the journal"
        );
    }
    if let Some(d) = &found.damage {
        let note = format!(
            "volume {}: the most recent writes may be lost: {d}",
            volume.name()
        );
        DamageNotes::in_dir(volume.dir()).add(&note)?;
    }

    let mut left = PreviousRunState {
        refs: read_head_refs(volume.repo.path()),
        overlay: volume.contents.overlay_dir.clone(),
        local: volume.store.dir.join(crate::local::LOCAL_DIR),
        len_max: volume.large.file_bytes_max(),
        now_ns: clock::now_ns(),
        recovered: found,
    };
    restore_objects(volume, &left.recovered)?;
    // Damage in the journal can take the objects of a commit, and has its own note.
    if left.recovered.damage.is_none() {
        require_latest_heads(&volume.store.commit_context(), &left.replay_input())?;
    }
    super::lost_overlays::note_lost_overlays(volume, &left)?;
    set_damaged_edits_aside(volume, &left)?;
    // A node must start on a full disk too.
    if let Err(error) = keep_temporary_files_local(volume, &mut left) {
        tracing::warn!(volume = %volume.name(), %error, "cannot keep the temporary files of an interrupted save on this node");
    }

    let waits_for_space = |e: &VolumeError| {
        let waits = e.is_full() && left.recovered.damage.is_none();
        if waits {
            tracing::error!(volume = %volume.name(), error = %e, "the disk is full; the volume rejects writes until space is freed");
        }
        waits
    };
    let (done, counters) = match left.commit(volume) {
        Err(e) if waits_for_space(&e) => return disk_full::recover_in_memory(volume, left),
        done => done?,
    };
    done.install(&mut volume.lock(), counters);
    volume.remover.removals()?;
    match finish(volume, &left, done.recovered_files) {
        Err(e) if waits_for_space(&e) => {
            disk_full::defer_recovery(volume, disk_full::DeferredRecovery::Cleanup(Arc::new(left)));
            Ok(())
        }
        done => done,
    }
}

/// Keeps damage in a file that was changed in its container from becoming content. The folder then has the last version.
fn set_damaged_edits_aside(volume: &Volume, run: &PreviousRunState) -> VolumeResult<()> {
    // A borrowed file has a second name in the chunk store.
    let is_shared = |entry: DirEntry| entry.metadata().is_ok_and(|file| file.nlink() > 1);
    if !fs::read_dir(&run.overlay)?.flatten().any(is_shared) {
        return Ok(());
    }
    for file in uncommitted_files(&*volume.repo, &run.replay_input())? {
        if let Some(overlay) = file.content.overlay()
            && !container_check::repair_after_crash(&volume.large, overlay)?
        {
            let path = move_aside(&run.overlay, overlay.number)?;
            tracing::error!(path = %path.display(), "a changed large file is damaged on disk; recover the change from this path");
        }
    }
    Ok(())
}
