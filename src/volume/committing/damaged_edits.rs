//! Holds back the commit of an edited large file while an unchanged part of it is damaged.
//!
//! The SHA-256 needs the right bytes, which only another node may have. Other files are committed meanwhile, and the
//! edit stays in the journal.
//!
//! Invariant: the worker finds such damage before it takes a batch, and never waits for another node. Threads: the
//! worker, and the callers of a flush.

use std::time::Duration;

use cellfs_base::clock;
use cellfs_base::path::VolumePath;

use super::commit::{CommitScope, is_due};
use crate::error::VolumeError;
use crate::inodes::inode::VolumeInode;
use crate::large::container_check::AbsentChunks;
use crate::large::hashing::PassLimits;
use crate::{Volume, VolumeResult};

const RETRY_AFTER: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
const TOPIC: &str = "damaged edit";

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

/// Hashes the edited large files that a commit of this scope takes, so that it finds them hashed or held back.
pub(super) fn hash_edits(volume: &Volume, what: CommitScope, limits: PassLimits<'_>) {
    let table = volume.lock();
    let now = clock::now_ms();
    let dirty = table.dirty.iter().filter_map(|ino| table.inodes.get(ino));
    let taken = dirty.filter(|inode| match what {
        CommitScope::Prehashed => is_due(inode, now) && volume.needs_prehash(inode).is_none(),
        CommitScope::Closed => is_due(inode, now),
        CommitScope::All => true,
    });
    let taken = taken.filter(|inode| limits.absent == AbsentChunks::Fetch || !is_held_back(inode));
    let files = taken.filter_map(|inode| inode.data.overlay());
    let edited = files.filter(|file| file.record.origin().is_some() && !file.is_watched());
    // The prehash thread has passed over the others.
    let edited =
        edited.filter(|file| what != CommitScope::Prehashed || !file.is_prehash_finished());
    let edited = Vec::from_iter(edited.cloned());
    drop(table);
    for file in edited {
        if let Err(error) = volume.large.hash_overlay(&file, limits) {
            tracing::debug!(%error, "cannot hash an edited large file");
        }
    }
}

/// Describes the first file at or below `path` that is held back.
fn describe(volume: &Volume, path: Option<&VolumePath>) -> Option<String> {
    let table = volume.lock();
    let dirty = table.dirty.iter().filter_map(|ino| table.inodes.get(ino));
    let held = dirty.filter(|inode| is_held_back(inode));
    let mut paths = held.map(|inode| VolumePath::from_names(&table.path_of(inode.ino)));
    let file = paths.find(|file| path.is_none_or(|path| file.starts_with(path)))?;
    Some(format!(
        "the change of {file} is not committed: another part of the file is damaged on this node's disk, and no \
         connected node has that part. Connect a node that has the file, or replace the file"
    ))
}

pub(super) fn update_warning(volume: &Volume) {
    volume.warnings().set(TOPIC, describe(volume, None));
}

/// Fails if a file is held back at or below `path`, or anywhere if there is no path.
pub(crate) fn require_none(volume: &Volume, path: Option<&VolumePath>) -> VolumeResult<()> {
    describe(volume, path).map_or(Ok(()), |why| Err(VolumeError::DamagedEdit(why)))
}

/// Prepares a flush on the caller's thread, which may wait for other nodes and holds up no other commit.
pub(crate) fn prepare_flush(volume: &Volume) {
    hash_edits(
        volume,
        CommitScope::All,
        PassLimits::in_background(&|| true),
    );
}
