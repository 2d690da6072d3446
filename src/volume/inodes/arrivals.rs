//! Finds the *arrivals* of a directory: the new entries that renames or links have brought, and that its `fsync` covers.
//!
//! An arrival is marked in its inode. If that inode is forgotten, only the directory is marked, so that a copy of a million
//! files leaves little in memory. Each entry that this node has created in such a directory then counts as an arrival.
//! Threads: any, under the lock of the inode table.

use cellfs_base::name::EntryName;

use super::inode::{ChildEntry, InodeNumber, VolumeInode};
use super::inode_table::{InodeTable, ListedEntry, LookupContext};
use crate::VolumeResult;

impl InodeTable {
    pub(super) fn note_forgotten_arrival(&mut self, gone: &VolumeInode) {
        if !gone.is_unconfirmed || gone.removed {
            return;
        }
        let dirs = gone.places().filter_map(|(dir, _)| self.inodes.get(&dir));
        self.dirs_with_forgotten_arrivals
            .extend(dirs.map(VolumeInode::id));
    }

    /// Lists the arrivals of a directory. Of the forgotten ones, it binds only those for which `has_level` is true.
    pub(crate) fn list_arrivals(
        &mut self,
        cx: LookupContext<'_>,
        dir: InodeNumber,
        has_level: impl Fn(&EntryName) -> bool,
    ) -> VolumeResult<Vec<(InodeNumber, EntryName)>> {
        // A merge with another directory of the same name may have changed the id.
        let directory = self.inode(dir)?;
        let mut ids = directory.shown.dirs.clone();
        ids.push(directory.id());
        let marked = &self.dirs_with_forgotten_arrivals;
        if ids.iter().any(|id| marked.contains(id)) {
            for entry in self.list(cx, dir)? {
                if has_level(&entry.name) {
                    self.mark_if_created_here(cx, dir, entry)?;
                }
            }
            for id in &ids {
                self.dirs_with_forgotten_arrivals.remove(id);
            }
        }

        let mut arrivals = Vec::new();
        for (name, child) in &self.inode(dir)?.children {
            if let ChildEntry::Bound { ino, .. } = child
                && self.inodes.get(ino).is_some_and(|new| new.is_unconfirmed)
            {
                arrivals.push((*ino, name.clone()));
            }
        }
        Ok(arrivals)
    }

    fn mark_if_created_here(
        &mut self,
        cx: LookupContext<'_>,
        dir: InodeNumber,
        entry: ListedEntry,
    ) -> VolumeResult<()> {
        let ino = match (entry.ino, entry.shown) {
            (Some(ino), _) => ino,
            (None, Some(shown)) => {
                let forgotten = self.forgotten.peek(shown.id());
                // A file with another name in use has an inode.
                let has_inode = self.by_id.contains_key(&shown.id());
                if !has_inode && forgotten.is_none_or(|inode| inode.created_ms == 0) {
                    return Ok(());
                }
                self.bind(cx, dir, shown)?
            }
            (None, None) => return Ok(()),
        };
        self.inode_mut(ino)?.note_new_name();
        if !self.inode(ino)?.is_unconfirmed {
            self.drop_if_idle(ino);
        }
        Ok(())
    }
}
