//! Gives the inodes in ordered directories their new versions in place, so that open files follow.
//!
//! Elsewhere a remote version gets a new inode. Here only one node writes at a time, and the kernel
//! caches nothing, so one file can keep one inode as on a local disk.
//! Threads: the volume's, under the table's lock.

use cellfs_base::id::FileId;
use cellfs_commits::view::View;
use cellfs_model::merge::visible::VisibleEntry;

use super::next_version::{FollowMode, may_take_version, take_version};
use crate::history::paths::{names_from_root, place_in_state};
use crate::inodes::inode::{InodeNumber, ROOT_INO};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::{Volume, VolumeResult};

/// Updates the content of the changed files. Returns the changed files and directories.
pub(crate) fn refresh_content(
    volume: &Volume,
    table: &mut InodeTable,
    from: &View,
    to: &View,
    stale: &mut Vec<CacheInvalidation>,
) -> VolumeResult<Vec<(FileId, InodeNumber)>> {
    if table.ordered.directories.is_empty() {
        return Ok(Vec::new());
    }
    let mut changed = Vec::new();
    volume
        .store
        .visit_changed_records(Some(from), to, |id, _, record| {
            if let (Some(record), Some(ino)) = (record, table.by_id.get(&id))
                && table
                    .inodes
                    .get(ino)
                    .is_some_and(|inode| inode.lease.is_some() && !inode.removed)
                && !table.is_being_written(*ino)
                && let [only] = record.visible_versions()
            {
                changed.push((id, *ino, only.kind, only.blob));
            }
        })?;
    for &(_, ino, kind, blob) in &changed {
        let inode = table.inode(ino)?;
        let next = VisibleEntry {
            kind,
            blob,
            ..inode.shown.clone()
        };
        let is_written = table.is_being_written(ino);
        if may_take_version(inode, is_written, &next, FollowMode::Ordered) {
            let data = table.data_of(volume.cx(), &next)?;
            take_version(table.inode_mut(ino)?, &next, data, FollowMode::Ordered);
            stale.push(CacheInvalidation::Content { ino });
        }
    }
    Ok(changed.into_iter().map(|(id, ino, ..)| (id, ino)).collect())
}

/// Binds the new names of inodes that another node has moved. An inode without a name takes no writes.
pub(crate) fn follow_moves(
    volume: &Volume,
    table: &mut InodeTable,
    changed: Vec<(FileId, InodeNumber)>,
) -> VolumeResult<()> {
    let view = table.view.clone();
    let src = volume.source(&view);
    let state = &view.state;
    for (id, ino) in changed {
        if ino == ROOT_INO
            || table
                .inodes
                .get(&ino)
                .is_none_or(|inode| inode.place.is_some())
        {
            continue;
        }
        let places = state
            .record(src, id)?
            .map(|record| state.name_entries(src, &record));
        let Some(place) = places
            .transpose()?
            .and_then(|places| places.into_iter().next())
        else {
            continue;
        };
        let Some(above) = names_from_root(place.parent, |id| place_in_state(src, state, id))?
        else {
            continue;
        };
        let mut at = ROOT_INO;
        for name in above.iter().chain([&place.name]) {
            match table.child(volume.cx(), at, name) {
                Ok(Some(child)) => at = child,
                _ => break,
            }
        }
        table.drop_if_idle(at);
    }
    Ok(())
}
