//! Watches over the [stores](cellfs_programs::stores) that a program of this node is using when a merge changes them.
//!
//! Such a program goes on from the state that it has read, but its later commits follow the merge, so the history
//! would show no concurrent change. The node therefore commits the program's writes before the merge, and tells the
//! next commit that changes the store. Ordered directories are exempt. Threads: the volume's, without the lock.

use std::collections::HashSet;

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_model::record::state::RecordState;
use cellfs_programs::OvertakenGroup;
use cellfs_programs::find_changed_in_use;
use cellfs_storage::git::objects::{LayeredStore, ObjectStore};

use super::demand::DemandScope;
use super::plan::CommitPurpose;
use super::worker::VolumeWorker;
use crate::inodes::inode::InodeNumber;
use crate::{Volume, VolumeResult};

/// A store that a merge changes, with the files of it that programs are writing.
#[derive(Debug)]
pub(super) struct GroupInUse {
    group: OvertakenGroup,
    files: HashSet<InodeNumber>,
    /// The paths of those files that have uncommitted content.
    uncommitted: Vec<VolumePath>,
}

/// Lists the stores that differ between a view and the state `new`, and that a program is writing. `stage` has the objects of both.
pub(super) fn find_groups_in_use(
    volume: &Volume,
    old: &View,
    stage: &dyn ObjectStore,
    new: &RecordState,
) -> VolumeResult<Vec<GroupInUse>> {
    if volume.lock().written_inodes().next().is_none() {
        return Ok(Vec::new());
    }
    let is_written = |dir, name: &EntryName| {
        let table = volume.lock();
        let dir = table.by_id.get(&dir);
        let file = dir.and_then(|dir| table.inodes.bound_inode(*dir, name));
        file.is_some_and(|ino| table.has_writer(ino))
    };
    let src = volume.store.source_of(stage);
    let mut in_use = Vec::new();
    for (identity, lacks_log) in find_changed_in_use(src, &old.state, new, &is_written)? {
        let Some(place) = identity.place() else {
            continue;
        };
        let heads = old.head_ids();
        let mut used = GroupInUse {
            group: OvertakenGroup {
                identity,
                heads,
                lacks_log,
            },
            files: HashSet::new(),
            uncommitted: Vec::new(),
        };

        let table = volume.lock();
        let inodes = table
            .written_inodes()
            .filter_map(|ino| table.inodes.get(&ino));
        for inode in inodes.filter(|inode| inode.lease.is_none()) {
            let mut paths = table.list_paths(inode)?;
            paths.retain(|path| place.has_data_at(path));
            used.files.extend(paths.first().map(|_| inode.ino));
            if table.is_dirty(inode.ino) {
                used.uncommitted.extend(paths);
            }
        }
        // A merge does not hurry the commit of an ordinary file.
        if lacks_log && used.uncommitted.iter().all(|path| *path == place.path) {
            used.uncommitted.clear();
        }
        in_use.extend(Some(used).filter(|used| !used.files.is_empty()));
    }
    Ok(in_use)
}

/// Like [`find_groups_in_use`], for a view that a merge has made.
pub(super) fn find_merged_in_use(
    volume: &Volume,
    old: &View,
    new: &View,
) -> VolumeResult<Vec<GroupInUse>> {
    let both = LayeredStore::new(old.stage.clone(), new.stage.clone());
    find_groups_in_use(volume, old, &both, &new.state)
}

/// Makes the next commit that changes one of `groups` list it as unsettled.
pub(super) fn note_overtaken(volume: &Volume, groups: Vec<GroupInUse>) {
    let mut table = volume.lock();
    for GroupInUse { group, files, .. } in groups {
        table.open_writers.note_overtaken(group, files);
    }
}

/// Returns the first path of an open file that `is_wanted`.
///
/// # Errors
/// Fails if the view cannot be read.
pub fn find_open_path(
    volume: &Volume,
    is_wanted: impl Fn(&VolumePath) -> bool,
) -> VolumeResult<Option<VolumePath>> {
    let table = volume.lock();
    let open = table.inodes.values().filter(|inode| inode.opens > 0);
    for inode in open.filter(|inode| inode.kind.has_bytes()) {
        if let Some(path) = table.list_paths(inode)?.into_iter().find(&is_wanted) {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

impl VolumeWorker<'_> {
    /// Lists the overtaken stores as unsettled, because the next process would not know them.
    pub(crate) fn commit_overtaken_groups(&mut self) -> VolumeResult<()> {
        let overtaken = self.volume.lock().gather_group_evidence().overtaken;
        if overtaken.iter().all(|group| group.lacks_log) {
            return Ok(());
        }
        let view = self.volume.view();
        let mut next = self.next_commit(&view);
        next.evidence.overtaken = overtaken;
        next.evidence.is_last_chance = true;
        self.install(&view, &view.new_stage(), next)
    }

    /// Commits the writes to `groups`, so that they belong to this node's side. Returns whether there were any.
    pub(super) fn commit_groups(&mut self, groups: &[GroupInUse]) -> bool {
        let paths = Vec::from_iter(groups.iter().flat_map(|group| &group.uncommitted).cloned());
        if paths.is_empty() {
            return false;
        }
        // Writes that stay count as those of an overtaken program, so the merge need not wait for them.
        if let Err(error) = self.commit(CommitPurpose::Barrier, DemandScope::Paths(paths)) {
            tracing::debug!(%error, "cannot commit a store before another node's change of it");
        }
        true
    }
}
