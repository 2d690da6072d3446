//! Holds back the commit of an edited large file while an unchanged part of it is damaged.
//!
//! The SHA-256 needs the right bytes, which only another node may have. Other files are committed meanwhile, and the
//! edit stays in the journal.
//!
//! Invariant: the worker finds such damage before it takes a batch, and never waits for another node. Threads: the
//! worker, and the callers of a flush.

use std::sync::Arc;
use std::time::Duration;

use super::demand::DemandScope;
use super::plan::CommitPlan;
use crate::Volume;
use crate::inodes::inode::VolumeInode;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::overlay_file::OverlayFile;
use crate::large::hashing::PassLimits;

const RETRY_AFTER: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });

pub(super) fn is_held_back(inode: &VolumeInode) -> bool {
    let file = inode.data.overlay();
    file.is_some_and(|file| file.record.damaged_at().is_some())
}

/// Returns whether the last attempt at a repair is too recent for another.
pub(super) fn awaits_retry(inode: &VolumeInode) -> bool {
    let damaged_at = inode
        .data
        .overlay()
        .and_then(|file| file.record.damaged_at());
    damaged_at.is_some_and(|time| time.elapsed() < RETRY_AFTER)
}

/// Returns the overlay file of an inode if it is an edited copy of a large file.
fn edited_file(inode: &VolumeInode) -> Option<&Arc<OverlayFile>> {
    let file = inode.data.overlay();
    file.filter(|file| file.record.origin().is_some() && !file.is_watched())
}

/// Lists the edited large files that a plan takes and that the prehash thread has not passed over.
pub(super) fn list_unchecked(table: &InodeTable, plan: &CommitPlan) -> Vec<Arc<OverlayFile>> {
    let mut files = Vec::new();
    for taken in &plan.contents {
        if let Some(file) = table.inodes.get(&taken.ino).and_then(edited_file)
            && !(taken.may_lag && file.is_prehash_finished())
        {
            files.push(file.clone());
        }
    }
    files
}

/// Hashes edited large files, so that the next plan finds them hashed or damaged.
pub(super) fn hash_edits(volume: &Volume, files: &[Arc<OverlayFile>], limits: PassLimits<'_>) {
    for file in files {
        if let Err(error) = volume.large.hash_overlay(file, limits) {
            tracing::debug!(%error, "cannot hash an edited large file");
        }
    }
}

/// Prepares a flush on the caller's thread, which may wait for other nodes and holds up no other commit.
pub(super) fn prepare_flush(volume: &Volume, scope: &DemandScope) {
    let table = volume.lock();
    let wanted = scope.list_files(&table);
    let is_wanted =
        |inode: &&VolumeInode| wanted.as_ref().is_none_or(|ids| ids.contains(&inode.id()));
    let files = table
        .dirty_inodes()
        .filter(is_wanted)
        .filter_map(edited_file);
    let files = Vec::from_iter(files.cloned());
    drop(table);
    hash_edits(volume, &files, PassLimits::in_background(&|| true));
}
