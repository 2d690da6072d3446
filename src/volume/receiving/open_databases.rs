//! Gives the open inode of a SQLite database the versions of other nodes, between two transactions.
//!
//! Elsewhere a remote version gets a new inode, which a connection would never see. A connection in rollback mode holds
//! no lock between transactions, and checks its cache against the database's change counter when it begins the next.
//! A connection in WAL mode holds a lock from its first transaction on, so its database waits until it is closed.
//!
//! Invariants: an inode changes only while it has no lock, and only if the counter that programs then read makes SQLite
//! drop its cache. No lock is granted until the kernel has dropped the old pages. Threads: the volume's and the mounts', under
//! the table's lock; `vol-database` while a lock waits.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::name::EntryName;
use cellfs_commits::view::View;
use cellfs_model::merge::diff::ChangedName;
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::record::model::FileKind;
use cellfs_programs::{
    CatchUpStage, CounterMask, DatabaseHeader, DatabaseProgress, OpenDatabase, database_name,
    is_shared_memory, sidecar_names,
};

use super::next_version::{FollowMode, may_take_version, take_version};
use crate::error::VolumeError;
use crate::inodes::inode::{ChildEntry, InodeContent, InodeNumber, PageCacheState, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::name_change::NameChange;
use crate::{Volume, VolumeResult};

/// Reads the header without waiting for other nodes.
fn read_header(volume: &Volume, data: &InodeContent) -> VolumeResult<DatabaseHeader> {
    DatabaseHeader::read(data.len(), |len| volume.contents.read(data, 0, len))
}

fn is_database(volume: &Volume, inode: &VolumeInode) -> bool {
    inode.kind == FileKind::File
        && inode.lease.is_none()
        && read_header(volume, &inode.data).is_ok_and(|header| header.has_magic())
}

/// Returns false for a database in rollback mode, because the backing file of an open inode cannot be exchanged. Call
/// without the lock. A writer waits for absent content, as passthrough would.
pub(crate) fn may_pass_through(volume: &Volume, data: &InodeContent, is_writer: bool) -> bool {
    let read = || read_header(volume, data);
    let header = if is_writer {
        volume.large.retry_with_fetch(read)
    } else {
        read()
    };
    !header.is_ok_and(|header| header.has_magic() && !header.keeps_lock())
}

/// Refuses to open a database or a log that has just been replaced, and so would not match the other files. The kernel
/// then looks the name up again.
pub(crate) fn check_current(volume: &Volume, inode: &VolumeInode) -> VolumeResult<()> {
    if inode.place.is_none()
        && !inode.removed
        && (database_name(&inode.shown.name).is_some() || is_database(volume, inode))
    {
        return Err(VolumeError::Stale);
    }
    Ok(())
}

/// Notes the databases that programs have kept open across a restart, whether or not they hold a lock.
pub(crate) fn recognize_open_files(volume: &Volume, table: &mut InodeTable) {
    let open = table.inodes.values().filter(|inode| inode.opens > 0);
    for ino in Vec::from_iter(open.map(|inode| inode.ino)) {
        recognize(volume, table, ino);
        // Nothing is known about the versions that the connections have cached.
        let mask = find_mask_after_restart(volume, table, ino);
        update_progress(table, ino, |progress| {
            progress.connections_at_lock = Some(u32::MAX);
            progress.mask = mask;
            progress.has_old_pages |= mask.is_some();
        });
        if let Some(inode) = table.inodes.get_mut(&ino).filter(|_| mask.is_some()) {
            inode.pages = PageCacheState::Old;
        }
    }
}

/// Returns a mask if the previous process may have had one, which is so for a version from another node.
fn find_mask_after_restart(
    volume: &Volume,
    table: &InodeTable,
    ino: InodeNumber,
) -> Option<CounterMask> {
    table.databases.open.get(&ino)?;
    let inode = table.inodes.get(&ino)?;
    let is_written =
        table.is_dirty(ino) || table.locks.on(ino).iter().any(|lock| lock.is_exclusive);
    if is_written
        || inode.passthrough.is_some()
        || !read_header(volume, &inode.data).ok()?.can_be_masked()
    {
        return None;
    }
    let author = volume
        .store
        .head_of(&table.view, inode.shown.versions.first()?.content);
    let is_own = author.is_some_and(|head| head.node == volume.node());
    (!is_own).then(|| CounterMask::for_version(&inode.shown.blob))
}

fn recognize(volume: &Volume, table: &mut InodeTable, ino: InodeNumber) {
    if !table.databases.open.contains_key(&ino)
        && let Some(inode) = table.inodes.get(&ino)
        && let Some((dir, name)) = &inode.place
        && is_database(volume, inode)
    {
        let database = OpenDatabase::new(*dir, name.clone());
        table.databases.open.insert(ino, database);
    }
}

/// Decides for each open database among the changed and the `waiting` names whether its files follow the table's view.
/// Must run before any of those names is reconciled. The folder has shown the view `shown` so far.
pub(super) fn follow_view(
    volume: &Volume,
    table: &mut InodeTable,
    changed: &[ChangedName],
    waiting: &[(InodeNumber, EntryName)],
    shown: &View,
    stale: &mut Vec<CacheInvalidation>,
) -> VolumeResult<()> {
    let changed_names = changed
        .iter()
        .filter_map(|change| Some((*table.by_id.get(&change.dir)?, &change.name)));
    let mut open = BTreeSet::new();
    for (dir, name) in changed_names.chain(waiting.iter().map(|(dir, name)| (*dir, name))) {
        let database = database_name(name);
        let main_name = database.as_ref().unwrap_or(name);
        let ino = table.inodes.bound_inode(dir, main_name);
        open.extend(ino.filter(|ino| table.inodes.get(ino).is_some_and(|inode| inode.opens > 0)));
    }

    for ino in open {
        // SQLite opens a database for writing, and locks it later. Other readers keep the version that they opened.
        if table.inode(ino)?.writers > 0 {
            recognize(volume, table, ino);
        }
        let Some(database) = table.databases.open.get(&ino) else {
            table.databases.never_locked.insert(ino);
            continue;
        };
        let place = (database.dir, database.name.clone());
        let has_waited = waiting.contains(&place);
        if !table.is_database_busy(ino, database) && follow_database(volume, table, ino)? {
            stale.push(CacheInvalidation::Content { ino });
            let events = NameChange::written_in_place(table.inode(ino)?).filter(|_| has_waited);
            stale.extend(events.map(CacheInvalidation::changed));
        }
        if !has_waited {
            keep_sidecars(volume, table, &place, shown)?;
        }
    }
    Ok(())
}

/// Binds the sidecars of a database that begins to wait. The folder is about to hide the view's sidecars, and SQLite may
/// not have looked its own up yet.
fn keep_sidecars(
    volume: &Volume,
    table: &mut InodeTable,
    place: &(InodeNumber, EntryName),
    shown: &View,
) -> VolumeResult<()> {
    let (dir, name) = place;
    if table.database_at(*dir, name).is_none() {
        return Ok(());
    }
    for sidecar in sidecar_names(name) {
        let parent = table.inode(*dir)?;
        let src = volume.source(shown);
        if !parent.children.contains_key(&sidecar)
            && let Some(entry) = visible::lookup(src, &shown.state, &parent.shown.dirs, &sidecar)?
        {
            table.bind(volume.cx(), *dir, entry)?;
        }
    }
    Ok(())
}

fn entry_in_view(
    volume: &Volume,
    table: &InodeTable,
    dir: InodeNumber,
    name: &EntryName,
) -> VolumeResult<Option<VisibleEntry>> {
    let view = &table.view;
    let dirs = &table.inode(dir)?.shown.dirs;
    Ok(visible::lookup(
        volume.source(view),
        &view.state,
        dirs,
        name,
    )?)
}

/// Returns the view's version of an open database, if that differs from the inode's content.
fn find_next_version(
    volume: &Volume,
    table: &InodeTable,
    ino: InodeNumber,
) -> VolumeResult<Option<VisibleEntry>> {
    let inode = table.inode(ino)?;
    let Some((dir, name)) = &inode.place else {
        return Ok(None);
    };
    let is_written = table.is_being_written(ino);
    let next = entry_in_view(volume, table, *dir, name)?;
    Ok(next.filter(|next| may_take_version(inode, is_written, next, FollowMode::BetweenLocks)))
}

/// Returns whether the view has a journal that SQLite would roll back. A journal that starts with a zero has ended.
fn has_hot_journal(volume: &Volume, table: &InodeTable, ino: InodeNumber) -> VolumeResult<bool> {
    for (dir, database) in table.inode(ino)?.places() {
        for name in sidecar_names(database).filter(|name| !is_shared_memory(name)) {
            if let Some(log) = entry_in_view(volume, table, dir, &name)? {
                let data = table.data_of(volume.cx(), &log)?;
                let start = volume.contents.read(&data, 0, 1);
                if !start.is_ok_and(|start| start.iter().all(|byte| *byte == 0)) {
                    return Ok(true);
                }
            }
        }
    }
    Ok(false)
}

/// Returns whether the view shows the content of an inode as a conflict copy.
fn has_lost_conflict(
    volume: &Volume,
    table: &InodeTable,
    inode: &VolumeInode,
) -> VolumeResult<bool> {
    let Some((dir, name)) = &inode.place else {
        return Ok(false);
    };
    let view = &table.view;
    let dirs = &table.inode(*dir)?.shown.dirs;
    let entries = visible::entries_for_name(volume.source(view), &view.state, dirs, name)?;
    Ok(entries.iter().any(|entry| entry.blob == inode.shown.blob))
}

fn update_progress(
    table: &mut InodeTable,
    ino: InodeNumber,
    update: impl FnOnce(&mut DatabaseProgress),
) {
    if let Some(database) = table.databases.open.get_mut(&ino) {
        update(&mut database.progress);
    }
}

/// Gives an idle database the view's version, or lets it wait. Returns whether the inode has changed. An inode that does
/// neither loses its name, like that of any other file.
fn follow_database(
    volume: &Volume,
    table: &mut InodeTable,
    ino: InodeNumber,
) -> VolumeResult<bool> {
    update_progress(table, ino, |progress| progress.is_held = false);
    let Some(next) = find_next_version(volume, table, ino)? else {
        return Ok(false);
    };
    let inode = table.inode(ino)?;
    let Ok(old) = read_header(volume, &inode.data) else {
        return Ok(false);
    };
    if inode.passthrough.is_some() {
        update_progress(table, ino, |progress| {
            progress.is_held = old.keeps_lock();
        });
        return Ok(false);
    }
    let data = table.data_of(volume.cx(), &next)?;
    let new = match read_header(volume, &data) {
        Ok(new) => new,
        Err(error) => {
            let is_absent = matches!(error, VolumeError::ContentMissing { .. });
            update_progress(table, ino, |progress| progress.is_held = is_absent);
            return Ok(false);
        }
    };

    let known = table.databases.open.get(&ino);
    let progress = known.map(|database| database.progress).unwrap_or_default();
    let cached = match progress.connections_at_lock {
        Some(connections) => progress.cached.after_lock(old.counter(), connections),
        None => progress.cached,
    };
    // A connection in WAL mode that holds no lock has cached nothing.
    let is_noticed = old.keeps_lock() || new.is_noticed_after(&old, cached);
    // A program whose rows have gone to a conflict copy had better fail than go on without them.
    if !is_noticed && (!new.can_be_masked() || has_lost_conflict(volume, table, inode)?) {
        return Ok(false);
    }
    // A rollback can take the counter back to one that a connection has cached.
    let needs_mask = !is_noticed || new.can_be_masked() && has_hot_journal(volume, table, ino)?;
    let mask = needs_mask.then(|| CounterMask::for_version(&next.blob));

    take_version(table.inode_mut(ino)?, &next, data, FollowMode::BetweenLocks);
    update_progress(table, ino, |progress| {
        progress.has_old_pages = true;
        progress.connections_at_lock = None;
        progress.cached = cached;
        progress.mask = mask;
    });
    Ok(true)
}

/// Gives an inode that was replaced before its first lock its name back, with the view's version. Until that lock, a
/// read-only connection looks like any other reader. Returns false if another program uses the name's inode.
pub(crate) fn reclaim_name(
    volume: &Volume,
    table: &mut InodeTable,
    ino: InodeNumber,
) -> VolumeResult<bool> {
    let inode = table.inode(ino)?;
    let id = inode.id();
    let name = inode.shown.name.clone();
    let dir = inode
        .shown
        .parents
        .first()
        .and_then(|parent| table.by_id.get(parent));
    let Some(dir) = dir
        .copied()
        .filter(|_| table.databases.never_locked.contains(&ino))
    else {
        return Ok(false);
    };
    let is_unused = |ino: InodeNumber| {
        let inode = table.inodes.get(&ino);
        !table.is_being_written(ino)
            && inode.is_some_and(|inode| inode.opens == 0 && !inode.has_other_names())
    };
    let successor = match table.inode(dir)?.children.get(&name) {
        None => None,
        Some(ChildEntry::Bound { ino, since: 0 }) if is_unused(*ino) => Some(*ino),
        Some(_) => return Ok(false),
    };

    table.inode_mut(ino)?.place = Some((dir, name.clone()));
    table
        .databases
        .open
        .insert(ino, OpenDatabase::new(dir, name.clone()));
    let followed = follow_database(volume, table, ino);
    if !matches!(followed, Ok(true)) {
        table.inode_mut(ino)?.place = None;
        table.databases.open.remove(&ino);
        return followed;
    }

    if let Some(successor) = successor.and_then(|ino| table.inodes.get_mut(&ino)) {
        successor.place = None;
        successor.link_count = 0;
    }
    table.inode_mut(ino)?.link_count = 1;
    table
        .inode_mut(dir)?
        .children
        .insert(name, ChildEntry::Bound { ino, since: 0 });
    table.by_id.insert(id, ino);
    update_progress(table, ino, |progress| progress.has_old_name = true);
    Ok(true)
}

/// Returns whether a lock on a database has to wait, and starts the thread that ends the wait. A request waits for the
/// view's version only once, so `has_caught_up` lets it read the older version that is at hand.
pub(crate) fn must_catch_up(
    volume: &Arc<Volume>,
    table: &mut InodeTable,
    ino: InodeNumber,
    has_caught_up: bool,
) -> VolumeResult<bool> {
    let Some(database) = table.databases.open.get(&ino) else {
        return Ok(false);
    };
    if database.progress.stage != CatchUpStage::Idle {
        return Ok(true);
    }
    let is_behind = !has_caught_up
        && !table.stale.is_empty()
        && table.stale.contains(&(database.dir, database.name.clone()))
        && table.inode(ino)?.passthrough.is_none()
        && !table.is_database_busy(ino, database);
    if !is_behind && !database.progress.has_old_pages {
        return Ok(false);
    }

    let volume = volume.clone();
    std::thread::Builder::new()
        .name("vol-database".to_owned())
        .spawn(move || {
            if is_behind && let Err(error) = show_next_version(&volume, ino) {
                tracing::debug!(ino, %error, "cannot show the next version of a database");
            }
            drop_old_pages(&volume, ino);
        })?;
    update_progress(table, ino, |progress| {
        progress.stage = CatchUpStage::Following;
    });
    Ok(true)
}

fn show_next_version(volume: &Volume, ino: InodeNumber) -> VolumeResult<()> {
    let table = volume.lock();
    let next = find_next_version(volume, &table, ino)?;
    let data = next.map(|next| table.data_of(volume.cx(), &next));
    drop(table);
    if let Some(data) = data.transpose()? {
        volume
            .large
            .retry_with_fetch(|| read_header(volume, &data))?;
    }

    volume.work.run(|worker| {
        let mut table = worker.volume.lock();
        let mut stale = Vec::new();
        let done = worker.volume.reconcile_waiting(&mut table, &mut stale);
        drop(table);
        worker.volume.mounts.invalidate(None, &stale);
        done
    })?
}

/// Waits until the kernel has forgotten the old pages and the old names of the logs, and then lets locks go on.
fn drop_old_pages(volume: &Volume, ino: InodeNumber) {
    update_progress(&mut volume.lock(), ino, |progress| {
        progress.stage = CatchUpStage::DroppingPages;
    });
    // The worker queues its invalidations after it has released the table, so they may not be queued yet.
    let mut stale = vec![CacheInvalidation::Content { ino }];
    if let Some(database) = volume.lock().databases.open.get(&ino) {
        let dir = database.dir;
        let own_name = database
            .progress
            .has_old_name
            .then(|| database.name.clone());
        let names = sidecar_names(&database.name).chain(own_name);
        stale.extend(names.map(|name| CacheInvalidation::Entry { dir, name }));
    }
    volume.mounts.invalidate(None, &stale);
    while !volume.mounts.wait_until_applied() {}

    let mut table = volume.lock();
    update_progress(&mut table, ino, |progress| {
        progress.has_old_pages = false;
        progress.has_old_name = false;
        progress.stage = CatchUpStage::Idle;
    });
    table.ordered.board.wake_locks();
}
