//! Watches over the [stores](cellfs_programs::stores) that a program of this node is using when a merge changes them.
//!
//! Such a program goes on from the state that it has read, but its later commits follow the merge, so the history
//! would show no concurrent change. The node therefore commits the program's writes before the merge, and tells the
//! next commit that changes the store. Ordered directories are exempt. Threads: the volume's, without the lock.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::record::state::RecordState;
use cellfs_programs::stores::find_changed_in_use;
use cellfs_programs::stores::finder::{StoreFinder, StorePlace};
use cellfs_programs::stores::formats::MemberPart;
use cellfs_storage::git::objects::{LayeredStore, ObjectStore};

use super::demand::DemandScope;
use super::plan::CommitPurpose;
use super::worker::VolumeWorker;
use crate::history::stores::OvertakenStore;
use crate::history::view::View;
use crate::history::writer::CommitWriter;
use crate::inodes::inode::InodeNumber;
use crate::{Volume, VolumeResult};

/// The kernel reports the last close of a file after the program has ended.
const CLOSE_REPORTED_WITHIN: Duration = Duration::from_secs(1);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A store that a merge changes, with the files of it that programs are writing.
#[derive(Debug)]
pub(super) struct StoreInUse {
    store: OvertakenStore,
    files: HashSet<InodeNumber>,
    /// The paths of those files that have uncommitted content.
    uncommitted: Vec<VolumePath>,
}

/// Lists the stores that differ between a view and the state `new`, and that a program is writing. `stage` has the objects of both.
pub(super) fn find_stores_in_use(
    volume: &Volume,
    old: &View,
    stage: &dyn ObjectStore,
    new: &RecordState,
) -> VolumeResult<Vec<StoreInUse>> {
    if volume.lock().written_inodes().next().is_none() {
        return Ok(Vec::new());
    }
    let is_written = |dir, name: &EntryName| {
        let table = volume.lock();
        let dir = table.by_id.get(&dir);
        let file = dir.and_then(|dir| table.bound_inode(*dir, name));
        file.is_some_and(|ino| table.has_writer(ino))
    };
    let src = volume.store.source_of(stage);
    let mut in_use = Vec::new();
    for (identity, lacks_log) in find_changed_in_use(src, &old.state, new, &is_written)? {
        let Some(place) = identity.place() else {
            continue;
        };
        let heads = old.head_ids();
        let mut used = StoreInUse {
            store: OvertakenStore {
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
            paths.retain(|path| place.part_of(path) == Some(MemberPart::Data));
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

/// Like [`find_stores_in_use`], for a view that a merge has made.
pub(super) fn find_merged_in_use(
    volume: &Volume,
    old: &View,
    new: &View,
) -> VolumeResult<Vec<StoreInUse>> {
    let both = LayeredStore::new(old.stage.clone(), new.stage.clone());
    find_stores_in_use(volume, old, &both, &new.state)
}

/// Makes the next commit that changes one of `stores` list it as unsettled.
pub(super) fn note_overtaken(volume: &Volume, stores: Vec<StoreInUse>) {
    let mut table = volume.lock();
    for StoreInUse { store, files, .. } in stores {
        table.store_writers.note_overtaken(store, files);
    }
}

/// Returns a member of a store that a program has open.
///
/// # Errors
/// Fails if the view cannot be read.
pub fn find_open_member(volume: &Volume, place: &StorePlace) -> VolumeResult<Option<VolumePath>> {
    let table = volume.lock();
    let open = table.inodes.values().filter(|inode| inode.opens > 0);
    for inode in open.filter(|inode| inode.kind.has_bytes()) {
        let mut paths = table.list_paths(inode)?.into_iter();
        if let Some(path) = paths.find(|path| place.part_of(path).is_some()) {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Lists the replicated stores of which some data is local, each with one such path.
///
/// # Errors
/// Fails on an I/O or object store error.
pub fn find_local_data(volume: &Volume) -> VolumeResult<Vec<(VolumePath, StorePlace)>> {
    let view = volume.view();
    let mut finder = StoreFinder::new(volume.gather_evidence(&view).0);
    let mut found = BTreeMap::new();
    for path in volume
        .local_entries()?
        .into_iter()
        .filter_map(|entry| entry.path)
    {
        // A store whose own file is local is not replicated at all.
        let store = finder.store_of(&path)?.filter(|store| store.path != path);
        if let Some(store) = store.filter(|store| store.part_of(&path) == Some(MemberPart::Data))
            && finder.has_data(&store)?
        {
            found.entry(store.path.clone()).or_insert((path, store));
        }
    }
    Ok(found.into_values().collect())
}

/// Gives a program that has just ended the time to be seen closing a store.
///
/// # Errors
/// See [`find_open_member`].
pub fn await_closed_store(volume: &Volume, place: &StorePlace) -> VolumeResult<()> {
    let deadline = Instant::now() + CLOSE_REPORTED_WITHIN;
    while find_open_member(volume, place)?.is_some() && Instant::now() < deadline {
        std::thread::sleep(CLOSE_POLL_INTERVAL);
    }
    Ok(())
}

impl VolumeWorker<'_> {
    /// Lists the overtaken stores as unsettled, because the next process would not know them.
    pub(crate) fn commit_overtaken_stores(&mut self) -> VolumeResult<()> {
        let overtaken = self.volume.lock().gather_store_evidence().overtaken;
        if overtaken.iter().all(|store| store.lacks_log) {
            return Ok(());
        }
        let view = self.volume.view();
        let mut next = self.next_commit(&view);
        next.stores.overtaken = overtaken;
        next.stores.is_last_chance = true;
        self.install(&view, &view.new_stage(), next)
    }

    /// Commits the writes to `stores`, so that they belong to this node's side. Returns whether there were any.
    pub(super) fn commit_stores(&mut self, stores: &[StoreInUse]) -> bool {
        let paths = Vec::from_iter(stores.iter().flat_map(|store| &store.uncommitted).cloned());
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
