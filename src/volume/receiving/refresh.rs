//! Gives the inodes in ordered directories their new versions in place, so that open files follow.
//!
//! Elsewhere a remote version gets a new inode. Here only one node writes at a time, and the kernel
//! caches nothing, so one file can keep one inode as on a local disk.
//! Threads: the volume's, under the table's lock.

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::model::FileKind;
use cellfs_programs::needs_new_inode;

use crate::history::paths::{names_from_root, place_in_state};
use crate::history::view::View;
use crate::inodes::inode::{InodeNumber, PageCacheState, ROOT_INO};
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
        let is_file = inode.kind == FileKind::File && kind.posix_kind() == FileKind::File;
        let name = inode.place.as_ref().map(|(_, name)| name.as_bytes());
        let keeps_inode =
            is_file && !name.is_some_and(needs_new_inode) && inode.local_index().is_none();
        if keeps_inode && inode.shown.blob != blob && inode.passthrough.is_none() {
            let shown = VisibleEntry {
                kind,
                blob,
                ..inode.shown.clone()
            };
            let data = table.data_of(volume.cx(), &shown)?;
            let inode = table.inode_mut(ino)?;
            inode.data = data;
            inode.shown = shown;
            // The number stays, and the writer may have kept the length and the modification time.
            inode.attr.ctime = inode.attr.ctime.max(clock::now_ns());
            inode.pages = PageCacheState::Old;
            inode.created_ms = 0;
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
