//! Knows the files that are open for writing, and the stores that have changed under their programs.
//!
//! Threads: any, under the lock of the inode table.

use std::collections::HashSet;

use cellfs_programs::{GroupEvidence, OvertakenGroup};

use super::inode::InodeNumber;
use super::inode_table::InodeTable;

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct OpenWriters {
    /// Has every inode with a handle that may write.
    open: HashSet<InodeNumber>,
    /// Each store with the files that its program still has open, or has left with uncommitted writes.
    overtaken: Vec<(OvertakenGroup, HashSet<InodeNumber>)>,
    /// The lock files that keep their names against the view, because programs use them.
    pub(crate) kept_locks: HashSet<InodeNumber>,
}

impl OpenWriters {
    pub(crate) fn note_open(&mut self, ino: InodeNumber) {
        self.open.insert(ino);
    }

    /// Notes that a store has changed under the program that has `files` open. An earlier such change counts first.
    pub(crate) fn note_overtaken(&mut self, group: OvertakenGroup, files: HashSet<InodeNumber>) {
        let mut known = self.overtaken.iter_mut();
        match known.find(|(_, open)| !open.is_disjoint(&files)) {
            Some((earlier, open)) => {
                if earlier.lacks_log {
                    earlier.identity = group.identity;
                    earlier.lacks_log = group.lacks_log;
                }
                open.extend(files);
            }
            None => self.overtaken.push((group, files)),
        }
    }
}

impl InodeTable {
    /// Notes that the last handle that may write to an inode is closed. The uncommitted writes to an overtaken store
    /// remain those of its program, in whichever of its files they are.
    pub(crate) fn note_last_writer(&mut self, ino: InodeNumber) {
        self.open_writers.open.remove(&ino);
        let mut overtaken = std::mem::take(&mut self.open_writers.overtaken);
        for (group, files) in &mut overtaken {
            if files.remove(&ino) {
                let dirty = self.uncommitted.dirty_inodes();
                files.extend(dirty.filter(|file| *file == ino || self.is_data_of(group, *file)));
            }
        }
        self.open_writers.overtaken = overtaken;
    }

    fn is_data_of(&self, group: &OvertakenGroup, ino: InodeNumber) -> bool {
        let Some((place, inode)) = group.identity.place().zip(self.inodes.get(&ino)) else {
            return false;
        };
        let is_data = |path| place.has_data_at(path);
        // A path that cannot be read may be one of the store.
        let paths = self.list_paths(inode);
        paths
            .as_ref()
            .map_or(true, |paths| paths.iter().any(is_data))
    }

    /// Forgets the kept lock files that programs have closed. Returns whether there were any, which can now follow the view.
    pub(crate) fn release_kept_locks(&mut self) -> bool {
        let mut kept = std::mem::take(&mut self.open_writers.kept_locks);
        let count = kept.len();
        kept.retain(|ino| self.inodes.is_open_for_writing(*ino));
        self.open_writers.kept_locks = kept;
        self.open_writers.kept_locks.len() < count
    }

    /// Returns whether an inode is open for writing, or has uncommitted content.
    pub(crate) fn has_writer(&self, ino: InodeNumber) -> bool {
        self.is_dirty(ino) || self.inodes.get(&ino).is_some_and(|inode| inode.writers > 0)
    }

    /// Lists the inodes that are open for writing, or have uncommitted content.
    pub(crate) fn written_inodes(&self) -> impl Iterator<Item = InodeNumber> {
        let open = self.open_writers.open.iter().copied();
        let all = open.chain(self.uncommitted.dirty_inodes());
        all.filter(|ino| self.has_writer(*ino))
    }

    /// Finds the stores whose programs may write with an outdated idea of them, and forgets the others.
    pub(crate) fn gather_group_evidence(&mut self) -> GroupEvidence {
        let mut overtaken = std::mem::take(&mut self.open_writers.overtaken);
        overtaken.retain_mut(|(_, files)| {
            files.retain(|ino| self.has_writer(*ino));
            !files.is_empty()
        });
        let groups = overtaken.iter().map(|(group, _)| group.clone()).collect();
        self.open_writers.overtaken = overtaken;

        let fallbacks = self.holds.fallbacks.iter();
        let offered = fallbacks.filter_map(|(id, fallback)| {
            Some((*id, fallback.offered.as_ref()?.version.stamp.dot()))
        });
        GroupEvidence {
            overtaken: groups,
            earlier_versions: offered.collect(),
            ..GroupEvidence::default()
        }
    }
}
