//! Ordered directories in a volume: which inodes need a lease, and the commits that wait for the voters.
//!
//! Changes in ordered directories go into separate commits, on a second branch. Until the voters accept such a
//! proposal, only this node's folders show the changes. Peers, clients and ordinary commits use the shared view, which
//! [`super::Volume::view`] returns. `docs/dev/ordering.md` has the design.
//!
//! Invariant: no ordinary commit descends from a proposal that is not accepted.
//! Lock order: the inode table, then the board. Threads: any, under the lock of the inode table.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use super::error::VolumeError;
use super::inode::{InodeNumber, ROOT_INO, VolumeInode};
use super::inode_table::InodeTable;
use super::view::View;
use crate::base::id::{FileId, LeaseId};
use crate::base::name::EntryName;
use crate::base::path::VolumePath;
use crate::model::lease::{LeaseRefusal, OrderedDirectory};
use crate::model::record::model::FileKind;

pub mod board;
mod commits;
mod directories;
mod handle;
pub(super) mod proposal;
pub(super) mod refresh;
pub(super) mod scope;
pub mod set_aside;

pub use handle::{CommitMode, OrderedAccess, OrderedVolume, ProposalSnapshot};

/// The part of the inode table that concerns ordered directories.
#[derive(Debug, Default)]
pub struct OrderedState {
    pub(super) board: Arc<board::LeaseBoard>,
    /// No directory lies in another.
    pub(super) directories: Vec<OrderedDirectory>,
    pub(super) proposal: Option<proposal::PendingProposal>,
    /// Open files whose writes were set aside. Every further request fails.
    pub(super) revoked: HashSet<InodeNumber>,
}

impl InodeTable {
    /// Returns the view without the commits that the voters have yet to accept.
    #[must_use]
    pub fn shared_view(&self) -> &View {
        (self.ordered.proposal.as_ref()).map_or(&self.view, |it| &it.shared)
    }

    /// Returns the lease that changes of an inode need.
    ///
    /// # Errors
    /// Fails if the inode's writes were set aside.
    pub fn lease_of(&self, ino: InodeNumber) -> Result<Option<LeaseId>, VolumeError> {
        if self.ordered.revoked.contains(&ino) {
            return Err(LeaseRefusal::SetAside.into());
        }
        Ok(self.inodes.get(&ino).and_then(|it| it.lease))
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
        let path = self.path_in_folder(dir)?.join(name);
        let found = self.ordered.directories.iter().find(|it| it.path == path);
        found.map(|it| it.lease)
    }

    /// Returns whether a name is an ordered directory, or a directory above an ordered directory.
    pub(crate) fn leads_to_ordered(&self, dir: InodeNumber, name: &EntryName) -> bool {
        let directories = &self.ordered.directories;
        let path = || Some(self.path_in_folder(dir)?.join(name));
        !directories.is_empty()
            && path().is_some_and(|path| directories.iter().any(|it| it.path.starts_with(&path)))
    }

    /// Returns the path of an inode, unless the inode or an ancestor has lost its name.
    fn path_in_folder(&self, ino: InodeNumber) -> Option<VolumePath> {
        let (names, mut at) = (self.path_of(ino), ino);
        for _ in &names {
            at = self.inodes.get(&at)?.place.as_ref()?.0;
        }
        (at == ROOT_INO).then(|| VolumePath::from_names(&names))
    }

    /// Returns the first lease that any of the files has.
    pub(super) fn lease_of_files(&self, mut ids: impl Iterator<Item = FileId>) -> Option<LeaseId> {
        if self.ordered.directories.is_empty() {
            return None;
        }
        ids.find_map(|id| self.inodes.get(self.by_id.get(&id)?)?.lease)
    }

    /// Returns the leases whose directories have changes that no commit has taken.
    pub(super) fn uncommitted_leases(&self) -> BTreeSet<LeaseId> {
        if self.ordered.directories.is_empty() {
            return BTreeSet::new();
        }
        let written = self
            .dirty
            .iter()
            .filter_map(|ino| self.inodes.get(ino)?.lease);
        written
            .chain(self.pending.iter().filter_map(|it| it.lease))
            .collect()
    }

    /// Returns whether a commit of changes in ordered directories is being written.
    pub(super) fn is_committing_ordered(&self) -> bool {
        let is_ordered = |it: &VolumeInode| it.lease.is_some();
        (self.committing.iter()).any(|ino| self.inodes.get(ino).is_some_and(is_ordered))
    }
}
