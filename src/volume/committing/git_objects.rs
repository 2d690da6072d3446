//! Keeps a large git object from being overtaken by the changes that rely on it.
//!
//! A very large file normally waits for the prehash thread, while later changes are committed. After
//! writing a pack, git moves refs and deletes loose objects. Other nodes would get those changes without
//! knowing of the pack. Threads: the volume's, under the table's lock.

use crate::Volume;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;

/// Makes the next commit take the finished git objects that would wait for a prehash.
pub(super) fn force_finished_objects(volume: &Volume, table: &mut InodeTable) {
    let would_wait = |ino: &InodeNumber| {
        table.inodes.get(ino).is_some_and(|inode| {
            let is_finished = inode.writers == 0 || inode.dirty.is_some_and(|dirty| dirty.flushed);
            is_finished && volume.needs_prehash(inode).is_some()
        })
    };
    let waiting = table.dirty.iter().copied().filter(would_wait);
    let objects = Vec::from_iter(waiting.filter(|ino| is_git_object(table, *ino)));
    table.finished.forced.extend(objects);
}

/// Judges by the path alone. A wrong guess only lets the worker hash a file.
fn is_git_object(table: &InodeTable, ino: InodeNumber) -> bool {
    let path = table.path_of(ino);
    let [.., store, directory, _] = path.as_slice() else {
        return false;
    };
    store.as_bytes() == b"objects" && matches!(directory.as_bytes(), b"pack" | [_, _])
}
