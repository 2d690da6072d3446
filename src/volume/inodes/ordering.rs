//! What the inode table knows about ordered directories: which inodes need a lease, and the pending proposal.
//!
//! Lock order: the inode table, then the board. Threads: any, under the lock of the inode table.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use cellfs_base::id::{FileId, LeaseId};
use cellfs_base::name::EntryName;
use cellfs_commits::view::View;
use cellfs_model::lease::{LeaseRefusal, OrderedDirectory};
use cellfs_model::record::model::FileKind;

use crate::error::VolumeError;
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;

pub mod board;
pub(crate) mod proposal;

/// The part of the inode table that concerns ordered directories.
#[derive(Debug, Default)]
pub(crate) struct OrderedState {
    pub(crate) board: Arc<board::LeaseBoard>,
    /// No directory lies in another.
    pub(crate) directories: Vec<OrderedDirectory>,
    pub(crate) proposal: Option<proposal::PendingProposal>,
    /// Open files whose writes were set aside. Every further request fails.
    pub(crate) revoked: HashSet<InodeNumber>,
}

impl InodeTable {
    /// Returns the view without the commits that the voters have yet to accept.
    #[must_use]
    pub fn shared_view(&self) -> &View {
        self.ordered
            .proposal
            .as_ref()
            .map_or_else(|| self.unheld_view(), |proposal| &proposal.shared)
    }

    /// Returns the lease that changes of an inode need.
    ///
    /// # Errors
    /// Fails if the inode's writes were set aside.
    pub fn lease_of(&self, ino: InodeNumber) -> Result<Option<LeaseId>, VolumeError> {
        if self.ordered.revoked.contains(&ino) {
            return Err(LeaseRefusal::SetAside.into());
        }
        Ok(self.inodes.get(&ino).and_then(|inode| inode.lease))
    }

    /// Returns the lease of an entry that has, or is to get, a name in a directory.
    pub(crate) fn lease_at(
        &self,
        dir: InodeNumber,
        name: &EntryName,
        kind: FileKind,
    ) -> Option<LeaseId> {
        let inherited = self.inodes.get(&dir)?.lease;
        if inherited.is_some() || kind != FileKind::Dir || self.ordered.directories.is_empty() {
            return inherited;
        }
        let path = self.inodes.path_in_folder(dir)?.join(name);
        let found = self
            .ordered
            .directories
            .iter()
            .find(|directory| directory.path == path);
        found.map(|directory| directory.lease)
    }

    /// Returns the lease of an ordered directory at or below a name.
    pub(crate) fn lease_below(&self, dir: InodeNumber, name: &EntryName) -> Option<LeaseId> {
        if self.ordered.directories.is_empty() {
            return None;
        }
        let path = self.inodes.path_in_folder(dir)?.join(name);
        let mut directories = self.ordered.directories.iter();
        let found = directories.find(|directory| directory.path.starts_with(&path));
        found.map(|directory| directory.lease)
    }

    /// Returns the first lease that any of the files has.
    pub(crate) fn lease_of_files(&self, mut ids: impl Iterator<Item = FileId>) -> Option<LeaseId> {
        if self.ordered.directories.is_empty() {
            return None;
        }
        ids.find_map(|id| self.inodes.get(self.by_id.get(&id)?)?.lease)
    }

    /// Returns the leases whose directories have changes that no commit has taken.
    pub(crate) fn uncommitted_leases(&self) -> BTreeSet<LeaseId> {
        if self.ordered.directories.is_empty() {
            return BTreeSet::new();
        }
        let written = self.dirty_inodes().filter_map(|inode| inode.lease);
        let changes = self.uncommitted.changes().iter();
        written
            .chain(changes.filter_map(|pending| pending.lease))
            .collect()
    }

    /// Returns whether a commit of changes in ordered directories is being written.
    pub(crate) fn is_committing_ordered(&self) -> bool {
        let is_ordered = |pending: &VolumeInode| pending.lease.is_some();
        self.uncommitted
            .committing_inodes()
            .any(|ino| self.inodes.get(&ino).is_some_and(is_ordered))
    }
}
