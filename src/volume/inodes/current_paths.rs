//! Finds where a file is now. An inode's own place can be outdated: it loses that place, or keeps the old one, when
//! another node moves or replaces the file or a directory above it.
//!
//! Pure except for reading records. Threads: any, under the lock of the inode table.

use cellfs_base::id::FileId;
use cellfs_base::path::VolumePath;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::{RecordResult, RecordStore};

use super::inode::{InodeNumber, ROOT_INO, VolumeInode};
use super::inode_table::InodeTable;
use crate::history::paths::{ParentAndName, names_from_root, place_in_state};

impl InodeTable {
    /// Lists the paths under which the writes to an inode appear, with its hard links. After a move from elsewhere, the
    /// list may have the old path too. A removed inode has none.
    ///
    /// # Errors
    /// Fails if the view cannot be read.
    pub(crate) fn list_paths(&self, inode: &VolumeInode) -> RecordResult<Vec<VolumePath>> {
        if inode.removed {
            return Ok(Vec::new());
        }
        if !inode.has_other_names() && self.is_path_current(inode.ino) {
            let names = self.inodes.path_of(inode.ino);
            return Ok(vec![VolumePath::from_names(&names)]);
        }

        let cache = TrieCache::default();
        let records = RecordStore::new(&*self.view.stage, &cache);
        let mut places = Vec::new();
        for (dir, name) in inode.places() {
            places.extend(self.inodes.get(&dir).map(|dir| (dir.id(), name.clone())));
        }
        if places.is_empty() {
            places.extend(last_place(inode));
        }
        let is_known = inode.places().count() >= inode.link_count.max(1) as usize;
        let has_all_places = is_known && !self.has_stale_place(inode);
        if !has_all_places && let Some(record) = self.view.state.record(records, inode.id())? {
            let entries = self.view.state.name_entries(records, &record)?;
            places.extend(entries.into_iter().map(|entry| (entry.parent, entry.name)));
        }

        let mut paths = Vec::new();
        for (dir, name) in places {
            let names = names_from_root(dir, |id| self.place_of_directory(records, id))?;
            // Moves on two nodes can form a cycle, which only the next commit breaks.
            paths.push(VolumePath::from_names(&names.unwrap_or_default()).join(&name));
        }
        paths.sort();
        paths.dedup();
        Ok(paths)
    }

    /// Returns whether the places of an inode and of all above it lead to the root, and agree with the view.
    fn is_path_current(&self, ino: InodeNumber) -> bool {
        let mut inodes = self.inodes.with_ancestors(ino);
        let end = inodes.find(|inode| inode.place.is_none() || self.has_stale_place(inode));
        end.is_some_and(|inode| inode.ino == ROOT_INO)
    }

    /// Returns whether the view has something else at the inode's name, which no program of this node has just given it.
    fn has_stale_place(&self, inode: &VolumeInode) -> bool {
        let Some(place) = inode.place.as_ref().filter(|at| self.stale.contains(*at)) else {
            return false;
        };
        let dir = self.inodes.get(&place.0);
        let child = dir.and_then(|dir| dir.children.get(&place.1));
        child.is_none_or(|child| child.since() == 0)
    }

    fn place_of_directory(
        &self,
        records: RecordStore<'_>,
        id: FileId,
    ) -> RecordResult<Option<ParentAndName>> {
        let inode = self.by_id.get(&id).and_then(|ino| self.inodes.get(ino));
        if let Some(inode) = inode.filter(|inode| !self.has_stale_place(inode))
            && let Some((dir, name)) = &inode.place
            && let Some(dir) = self.inodes.get(dir)
        {
            return Ok(Some((dir.id(), name.clone())));
        }
        let in_view = place_in_state(records, &self.view.state, id)?;
        Ok(in_view.or_else(|| last_place(inode?)))
    }
}

/// Returns where a write brings back an inode that another node has removed.
fn last_place(inode: &VolumeInode) -> Option<ParentAndName> {
    Some((*inode.shown.parents.first()?, inode.shown.name.clone()))
}
