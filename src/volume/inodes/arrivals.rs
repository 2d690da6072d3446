//! Finds the *arrivals* of a directory: the new entries that renames or links have brought, and that its `fsync` covers.
//!
//! An arrival is marked in its inode. If that inode is forgotten, only the directory is marked, so that a copy of a million
//! files leaves little in memory. Each entry that this node has written in such a directory then counts as an arrival.
//! Threads: any, under the lock of the inode table.

use std::collections::HashSet;

use cellfs_base::id::{BranchId, FileId};
use cellfs_base::name::EntryName;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::model::FileKind;
use serde::{Deserialize, Serialize};

use super::inode::{ChildEntry, InodeNumber, VolumeInode};
use super::inode_table::{InodeTable, ListedEntry, LookupContext};
use crate::VolumeResult;

/// What is known of arrivals apart from their inodes. A restart in place hands it to the next process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ArrivalMarks {
    /// The directories in which an [unconfirmed](VolumeInode::is_unconfirmed) inode was forgotten.
    dirs: HashSet<FileId>,
}

/// Lists the branches that have made a file and its content. A save keeps the id of the replaced file.
fn list_branches(entry: &VisibleEntry) -> impl Iterator<Item = BranchId> {
    let versions = entry.versions.iter().map(|version| version.content.branch);
    versions.chain([BranchId(entry.id().branch)])
}

impl InodeTable {
    /// Makes the next `fsync` of its directory cover the content, if the inode is a new file or directory.
    pub(crate) fn note_new_name(&mut self, ino: InodeNumber) {
        let is_earlier = |branch| self.is_earlier_branch(branch);
        let is_new = self.inodes.get(&ino).is_some_and(|inode| {
            inode.created_ms > 0 || list_branches(&inode.shown).any(is_earlier)
        });
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.is_unconfirmed = is_new && matches!(inode.kind, FileKind::File | FileKind::Dir);
        }
    }

    /// Continues the marks of the previous process.
    pub(crate) fn take_over_arrivals(&mut self, marks: ArrivalMarks) {
        self.arrivals = marks;
    }

    /// Returns the marks for the next process, whose inodes do not say which of them are arrivals.
    pub(crate) fn hand_over_arrivals(&self) -> ArrivalMarks {
        let mut marks = self.arrivals.clone();
        let arrivals = self.inodes.values().filter(|inode| inode.is_unconfirmed);
        let places = arrivals.flat_map(VolumeInode::places);
        let dirs = places.filter_map(|(dir, _)| self.inodes.get(&dir));
        marks.dirs.extend(dirs.map(VolumeInode::id));
        marks
    }

    pub(super) fn note_forgotten_arrival(&mut self, gone: &VolumeInode) {
        if !gone.is_unconfirmed || gone.removed {
            return;
        }
        let dirs = gone.places().filter_map(|(dir, _)| self.inodes.get(&dir));
        self.arrivals.dirs.extend(dirs.map(VolumeInode::id));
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
        let marked = &self.arrivals.dirs;
        if ids.iter().any(|id| marked.contains(id)) {
            for entry in self.list(cx, dir)? {
                if has_level(&entry.name) {
                    self.mark_if_written_here(cx, dir, entry)?;
                }
            }
            for id in &ids {
                self.arrivals.dirs.remove(id);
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

    /// Returns whether the file or its content comes from this node's mounts.
    fn is_written_here(&self, entry: &VisibleEntry) -> bool {
        list_branches(entry).any(|branch| self.is_branch_of_mounts(branch))
    }

    fn mark_if_written_here(
        &mut self,
        cx: LookupContext<'_>,
        dir: InodeNumber,
        entry: ListedEntry,
    ) -> VolumeResult<()> {
        if !matches!(entry.kind.posix_kind(), FileKind::File | FileKind::Dir) {
            return Ok(());
        }
        let ino = match (entry.ino, entry.shown) {
            (Some(ino), _) => {
                let inode = self.inode(ino)?;
                (inode.created_ms > 0 || self.is_written_here(&inode.shown)).then_some(ino)
            }
            (None, Some(shown)) if self.is_written_here(&shown) => Some(self.bind(cx, dir, shown)?),
            (None, _) => None,
        };
        if let Some(ino) = ino {
            self.inode_mut(ino)?.is_unconfirmed = true;
        }
        Ok(())
    }
}
