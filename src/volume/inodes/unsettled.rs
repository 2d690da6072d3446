//! Keeps programs from opening the data of an [unsettled store](cellfs_programs::stores), which mixes the files of
//! several machines.
//!
//! The worker lists the stores of a view before the folders show that view, so an open usually only compares the heads.
//! A store is known by ids, and therefore stays closed through a move that is not committed yet.
//! Threads: any that may block, without the lock of the inode table.

use std::collections::VecDeque;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::EntryRole;
use cellfs_programs::UnsettledFiles;

use super::inode::InodeNumber;
use super::inode_table::InodeTable;
use crate::error::VolumeError;
use crate::{Volume, VolumeResult};

/// The view that the folders show, and the next one.
const KNOWN_VIEWS_MAX: usize = 2;

/// Returns whether an inode is among `files`. The kernel does not say by which of its names a file is opened.
fn is_unsettled(files: &UnsettledFiles, table: &InodeTable, ino: InodeNumber) -> bool {
    let is_data_at = |(dir, name): (InodeNumber, &EntryName)| {
        let above = table.inodes.with_ancestors(dir);
        above.enumerate().any(|(depth, top)| {
            let Some(group) = files.find_directory(&top.shown.dirs) else {
                return false;
            };
            let between = table.inodes.with_ancestors(dir).take(depth);
            let places = between.filter_map(|inner| inner.place.as_ref());
            let mut names = Vec::from_iter(places.map(|(_, name)| name.clone()));
            names.reverse();
            group.has_data_at(&VolumePath::from_names(&names).join(name))
        })
    };
    table.inodes.get(&ino).is_some_and(|inode| {
        inode.shown.role == EntryRole::Main && files.has_file(inode.id())
            || inode.places().any(is_data_at)
    })
}

/// The unsettled stores of the latest views.
#[derive(Debug, Default)]
pub(crate) struct UnsettledCache {
    /// The refs of a single head whose note lists no store. Most commits keep the refs.
    settled_refs: Option<Oid>,
    /// The latest first.
    known: VecDeque<(Arc<Vec<HeadInfo>>, UnsettledFiles)>,
}

impl UnsettledCache {
    fn is_settled(&self, view: &View) -> bool {
        matches!(&view.heads[..], [only] if self.settled_refs == Some(only.state.refs))
    }

    fn find(&self, view: &View) -> Option<&UnsettledFiles> {
        let wanted = || view.heads.iter().map(|head| head.id);
        let mut known = self.known.iter();
        let found = known.find(|(heads, _)| heads.iter().map(|head| head.id).eq(wanted()));
        found.map(|(_, ids)| ids)
    }
}

/// Reads and remembers the stores of a view. `inspect` sees them under the lock of the table.
fn learn_view<T>(
    volume: &Volume,
    view: &View,
    inspect: impl FnOnce(&InodeTable, &UnsettledFiles) -> T,
) -> T {
    let read = || {
        let src = volume.source(view);
        let state = &view.state;
        let unsettled = volume.store.list_unsettled(view)?;
        VolumeResult::Ok(UnsettledFiles::read(
            IntentContext { src, state },
            &unsettled,
        )?)
    };
    let outcome = volume.repo.read_across_prunes(read);
    let is_settled = matches!(outcome, Ok(None));
    // A refusal would have to cover every file. The status reports the error.
    let ids = outcome.unwrap_or_else(|error| {
        tracing::warn!(volume = %volume.name(), %error, "cannot list the unsettled stores");
        None
    });
    let ids = ids.unwrap_or_default();

    let mut table = volume.lock();
    let answer = inspect(&table, &ids);
    let cache = &mut table.unsettled;
    match &view.heads[..] {
        [only] if is_settled => cache.settled_refs = Some(only.state.refs),
        _ => {
            cache.known.truncate(KNOWN_VIEWS_MAX - 1);
            cache.known.push_front((view.heads.clone(), ids));
        }
    }
    answer
}

/// Lists the stores of the view that the folders are about to show.
pub(crate) fn prepare_view(volume: &Volume, view: &View) {
    let table = volume.lock();
    let is_known = table.unsettled.is_settled(view) || table.unsettled.find(view).is_some();
    drop(table);
    if !is_known && volume.mounts.count() > 0 {
        learn_view(volume, view, |_, _| ());
    }
}

/// Fails if an inode is data of an unsettled store. Locks stay open, because a user may need them to end the program.
pub(crate) fn require_unmixed(volume: &Volume, ino: InodeNumber) -> VolumeResult<()> {
    let table = volume.lock();
    let view = table.unheld_view();
    if table.unsettled.is_settled(view) {
        return Ok(());
    }
    let is_mixed = if let Some(ids) = table.unsettled.find(view) {
        is_unsettled(ids, &table, ino)
    } else {
        let view = view.clone();
        drop(table);
        learn_view(volume, &view, |table, ids| is_unsettled(ids, table, ino))
    };
    if is_mixed {
        return Err(VolumeError::Unsettled);
    }
    Ok(())
}
