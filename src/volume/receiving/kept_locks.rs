//! Keeps the lock files and the shared memory of a [store](cellfs_programs::stores) while a program uses them.
//!
//! The programs of one machine coordinate through such a file, so all must open the same inode. Another node's version
//! says nothing about them, and even a reader writes one. That version therefore waits until the last writer has closed the file.
//!
//! The file may describe the store's data, as LMDB's has the number of the last transaction. It therefore follows the view
//! as soon as the data does. Threads: the volume's, under the table's lock.

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_programs::find_owner_of_lock;

use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::{Volume, VolumeResult};

/// Returns the inode at a name if it is an uncounted member of a store, and must stay although the view has `now` there.
pub(super) fn find_kept_lock(
    volume: &Volume,
    table: &InodeTable,
    dir: InodeNumber,
    name: &EntryName,
    now: Option<&VisibleEntry>,
) -> VolumeResult<Option<InodeNumber>> {
    let bound = table.inodes.bound_inode(dir, name);
    let Some(ino) = bound.filter(|ino| table.inodes.is_open_for_writing(*ino)) else {
        return Ok(None);
    };
    let inode = table.inode(ino)?;
    if inode.lease.is_some() || now.is_some_and(|now| table.still_shows(ino, now)) {
        return Ok(None);
    }

    let view = IntentContext {
        src: volume.source(&table.view),
        state: &table.view.state,
    };
    let path = VolumePath::from_names(&table.inodes.path_of(dir)).join(name);
    let Some(owner) = find_owner_of_lock(view, &path)? else {
        return Ok(None);
    };
    let is_data = |path: &VolumePath| owner.has_data_at(path);
    let is_kept = inode.data.is_empty() || has_current_data(table, view, is_data, dir)?;
    Ok(is_kept.then_some(ino))
}

/// Returns whether a program has data of the store open in `dir`, and a further program would open the same inode.
fn has_current_data(
    table: &InodeTable,
    view: IntentContext<'_>,
    is_data: impl Fn(&VolumePath) -> bool,
    dir: InodeNumber,
) -> VolumeResult<bool> {
    let parent = table.inode(dir)?;
    let parent_path = VolumePath::from_names(&table.inodes.path_of(dir));
    for name in parent.children.keys() {
        let Some(ino) = table.inodes.bound_inode(dir, name) else {
            continue;
        };
        let is_open = table.inodes.get(&ino).is_some_and(|inode| inode.opens > 0);
        if !is_open || !is_data(&parent_path.join(name)) {
            continue;
        }
        let now = visible::lookup(view.src, view.state, &parent.shown.dirs, name)?;
        if table.is_being_written(ino) || now.is_some_and(|now| table.still_shows(ino, &now)) {
            return Ok(true);
        }
    }
    Ok(false)
}
