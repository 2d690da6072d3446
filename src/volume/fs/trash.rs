//! Makes a move to the desktop's trash a deletion, and offers each user a trash in root's folder.
//!
//! Just before the rename, the entry and everything below it is deleted, and created again with other
//! file ids and the same content. A concurrent edit then meets a deletion, and keeps the file. A
//! rename out of the trash gives the old ids back. The inodes stay, so programs see a plain rename.
//!
//! Invariant: until the commit, the table binds every name below a renewed directory, because the
//! view does not know its id. Threads: any number of FUSE workers.

use std::collections::HashMap;

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::git_import::PATH_BIT;
use cellfs_model::merge::intent;
use cellfs_model::merge::trash::{is_trash, original_id, trash_user, trashed_id};
use cellfs_model::merge::visible::EntryRole;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;

use super::create::new_entry;
use super::names::created_file_id;
use super::patches::{from_changes, initial_fields, pending_version, set_fields};
use super::{FolderName, FsResult, InodeStat, VolumeFs, attr_at, save, stale_entry};
use crate::error::VolumeError;
use crate::inodes::entry_class::EntryClass;
use crate::inodes::inode::{ChildEntry, InodeNumber, ROOT_INO, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, FIRST_FRESH, InodeTable, null_oid};
use crate::journal::JournalPatch;

/// The changes for more entries might not fit one journal entry.
const RENEWED_ENTRIES_MAX: usize = 200_000;
/// Marks the inode number of a trash that began as an offer. The table's counter never gets so far.
const OFFERED_BIT: InodeNumber = 1 << 60;
/// No path has more directories.
const DEPTH_MAX: usize = 4096;

/// The direction in which a rename crosses the border of a trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrashCrossing {
    Entering,
    Leaving,
}

/// A name at or below the renamed entry.
struct MovedName {
    dir: InodeNumber,
    name: EntryName,
    ino: InodeNumber,
    /// The id that the entry gets, unless it keeps its own.
    new_id: Option<FileId>,
}

/// Returns whether a directory is a trash, or is inside one.
fn is_in_trash(table: &InodeTable, dir: InodeNumber) -> bool {
    let place_of = |ino: InodeNumber| table.inodes.get(&ino)?.place.as_ref();
    let places = std::iter::successors(place_of(dir), |(parent, _)| place_of(*parent));
    places.take(DEPTH_MAX).any(|(parent, name)| {
        let above = place_of(*parent).map_or(&[][..], |(_, above)| above.as_bytes());
        is_trash(name.as_bytes(), above)
    })
}

/// Returns whether one of the files is also reached through a hard link or a handle that writes.
/// These know the file and its directories by their ids, so all names must keep theirs.
fn has_shared_file(table: &InodeTable, names: &[MovedName]) -> bool {
    let mut inodes = names.iter().filter_map(|name| table.inodes.get(&name.ino));
    inodes
        .any(|inode| inode.writers > 0 || inode.has_other_names() || inode.shown.has_other_names())
}

/// Returns whether an inode may be a trash that no commit and no listing has yet.
pub(super) fn may_be_offered(ino: InodeNumber) -> bool {
    ino >> 60 == (FIRST_FRESH | OFFERED_BIT) >> 60
}

impl VolumeFs {
    /// Returns how a rename between two directories crosses the border of a trash, if it does.
    pub(super) fn trash_crossing(
        &self,
        from: InodeNumber,
        to: InodeNumber,
    ) -> Option<TrashCrossing> {
        if from == to {
            return None;
        }
        let table = self.volume.lock();
        match [from, to].map(|dir| is_in_trash(&table, dir)) {
            [false, true] => Some(TrashCrossing::Entering),
            [true, false] => Some(TrashCrossing::Leaving),
            _ => None,
        }
    }

    /// Gives the entry at `at`, and all below it, the ids for the other side of the trash's border.
    /// After a failure, the entries are as before.
    pub(super) fn renew_identities(
        &self,
        table: &mut InodeTable,
        at: FolderName<'_>,
        crossing: TrashCrossing,
    ) -> FsResult<()> {
        // An ordered directory has no concurrent edits, and a protected volume no deletions.
        if table.lease_of(at.dir)?.is_some() || self.volume.limits().current().is_protected {
            return Ok(());
        }
        let mut names = Vec::new();
        let done = self
            .bind_all(table, at, crossing, &mut names)
            .and_then(|()| {
                if has_shared_file(table, &names) {
                    return Ok(());
                }
                self.renew(table, &names)
            });
        for name in names.iter().skip(1).rev() {
            table.drop_if_idle(name.ino);
        }
        done
    }

    /// Adds the name `top` and all names below it to `names`, each directory before its entries.
    fn bind_all(
        &self,
        table: &mut InodeTable,
        top: FolderName<'_>,
        crossing: TrashCrossing,
        names: &mut Vec<MovedName>,
    ) -> FsResult<()> {
        let mut todo = vec![(top.dir, top.name.clone())];
        while let Some((dir, name)) = todo.pop() {
            let ino = self.require_as_primary(table, FolderName::new(dir, &name))?;
            let new_id = self.choose_new_id(table, ino, crossing)?;
            names.push(MovedName {
                dir,
                name,
                ino,
                new_id,
            });
            if table.inode(ino)?.kind == FileKind::Dir {
                let entries = table.list(self.volume.cx(), ino)?;
                todo.extend(entries.into_iter().map(|entry| (ino, entry.name)));
            }
            if names.len() + todo.len() > RENEWED_ENTRIES_MAX {
                return Err(VolumeError::Unsupported("deleting so many entries at once"));
            }
        }
        Ok(())
    }

    /// Returns the id that an inode gets, or `None` if it has to keep its own.
    fn choose_new_id(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        crossing: TrashCrossing,
    ) -> FsResult<Option<FileId>> {
        table.detect_writes(ino);
        let inode = table.inode(ino)?;
        if !self.can_renew(table, inode)? {
            return Ok(None);
        }

        let id = inode.id();
        let wanted = match crossing {
            // A conflict copy can share its id with another entry.
            _ if inode.shown.role != EntryRole::Main => None,
            TrashCrossing::Entering => Some(trashed_id(id, table.counters.branch)),
            TrashCrossing::Leaving => {
                let version = inode.shown.versions.first();
                version.and_then(|version| original_id(id, version.content.branch))
            }
        };
        if let Some(id) = wanted {
            let holder = table.by_id.get(&id).and_then(|ino| table.inodes.get(ino));
            let is_taken = holder.is_some_and(|holder| holder.place.is_some())
                || self.intent_context(table).record(id)?.is_some();
            if !is_taken {
                return Ok(Some(id));
            }
        }
        Ok((crossing == TrashCrossing::Entering).then(|| table.allocate_file_id()))
    }

    /// Returns whether a new record with the inode's blob would stand for all of the inode.
    fn can_renew(&self, table: &InodeTable, inode: &VolumeInode) -> FsResult<bool> {
        let blob = inode.shown.blob;
        let is_written = inode.dirty.is_some()
            || table.committing_blobs.contains_key(&inode.ino)
            || table.other_writer(inode.ino).is_some()
            || inode.is_write_passthrough() && inode.writers > 0
            || inode.data.preview().is_some();
        let is_linked = inode.has_other_names() || inode.shown.has_other_names();
        if inode.is_new || is_written || is_linked {
            return Ok(false);
        }
        // The directory of a submodule has a blob.
        if !inode.kind.has_bytes() {
            return Ok(blob.is_null());
        }
        Ok(table.view.stage.staged(&blob).is_some() || self.volume.is_stored(&blob)?)
    }

    /// Journals the new ids as one entry, and updates the table.
    fn renew(&self, table: &mut InodeTable, names: &[MovedName]) -> FsResult<()> {
        let mut new_dirs = HashMap::new();
        let mut copies = Vec::new();
        for name in names {
            if let Some(id) = name.new_id {
                let shown = &table.inode(name.ino)?.shown;
                new_dirs.extend(shown.dirs.iter().map(|old| (*old, id)));
                if shown.role != EntryRole::Main {
                    copies.extend(&shown.versions);
                }
            }
        }

        let mut changes = Vec::new();
        let mut deletions = Vec::new();
        // For each name whose record changes, the id of any new file.
        let mut changed = Vec::new();
        for name in names {
            let at = FolderName::new(name.dir, &name.name);
            let parent = table.inode(name.dir)?.id();
            if let Some(id) = name.new_id {
                let inode = table.inode(name.ino)?;
                changes.extend(recreation(inode, id, parent, &name.name));
                deletions.push(if self.matches_view(table, name.ino)? {
                    intent::delete_in_batch(self.intent_context(table), &inode.shown, &copies)?
                } else {
                    self.drop_changes(table, name.ino)?
                });
                changed.push((name, Some(id)));
            } else if new_dirs.contains_key(&parent) {
                table.set_primary_name(name.ino, name.dir, &name.name);
                let moves = self.move_changes(table, name.ino, None, at)?;
                changed.push((name, created_file_id(&moves)));
                changes.extend(moves);
            }
        }
        if changes.is_empty() {
            return Ok(());
        }
        for change in &mut changes {
            if let RecordChange::Create { parent, .. } | RecordChange::Move { parent, .. } = change
            {
                *parent = new_dirs.get(parent).copied().unwrap_or(*parent);
            }
        }
        changes.extend(deletions.into_iter().rev().flatten());
        let since = self.volume.log(table, from_changes(changes))?;

        for (name, new_id) in changed {
            show_in_new_place(table, name, new_id, since)?;
        }
        if let Err(error) = self.volume.local().follow_directories(&new_dirs) {
            tracing::warn!(%error, "cannot move local entries with their directory");
        }
        Ok(())
    }

    /// Looks up `.Trash-UID` at the top of root's folder, where that user could not create it. The
    /// directory exists only as an inode until a program changes it.
    pub(super) fn offer_trash(&self, dir: InodeNumber, name: &[u8]) -> FsResult<Option<InodeStat>> {
        let is_roots_top = dir == ROOT_INO && self.owner.uid == 0 && !self.read_only;
        let Some(uid) = trash_user(name, b"").filter(|uid| is_roots_top && *uid != 0) else {
            return Ok(None);
        };
        let name = EntryName::new(name)?;
        let is_ignored = self.volume.ignores(dir, &name, EntryClass::Directory);
        if is_ignored.unwrap_or(true)
            || self.is_ordered(dir)
            || self.volume.limits().current().is_protected
        {
            return Ok(None);
        }

        // No record ever has this id.
        let id = FileId {
            branch: PATH_BIT,
            n: uid.into(),
        };
        let mut table = self.volume.lock();
        let ino = match table.by_id.get(&id).copied() {
            Some(ino) => ino,
            None => {
                let ino = table.fresh_ino() | OFFERED_BIT;
                let attr = attr_at(0o700, Some(uid), None, clock::now_ns());
                let mut shown = new_entry(table.inode(dir)?, &name, id, FileKind::Dir, attr);
                shown.versions.clear();
                table.inodes.insert(ino, VolumeInode::new(ino, shown));
                table.by_id.insert(id, ino);
                ino
            }
        };
        table.inode_mut(ino)?.lookups += 1;
        Ok(Some(self.stat_of(table.inode(ino)?)))
    }

    /// Creates the directory that [`Self::offer_trash`] has offered, unless it exists by now.
    pub(super) fn create_offered_trash(&self, ino: InodeNumber) -> FsResult<()> {
        let mut table = self.volume.lock();
        let inode = table.inode(ino)?;
        if !inode.shown.versions.is_empty() {
            return Ok(());
        }
        let name = inode.shown.name.clone();
        let attr = inode.attr;
        // Another node has made the directory. The kernel looks the name up again.
        if table.child(self.volume.cx(), ROOT_INO, &name)?.is_some() {
            return Err(VolumeError::Stale);
        }

        let id = table.allocate_file_id();
        let mut patches = vec![JournalPatch::Meta(RecordChange::Create {
            id,
            parent: FileId::ROOT,
            name: name.clone(),
            kind: FileKind::Dir,
            blob: null_oid(),
        })];
        patches.extend(set_fields(id, initial_fields(attr, &Default::default())));
        let now = clock::now_ns();
        let since = self.log_name_change(&mut table, patches, &[ROOT_INO], now)?;
        renew_directory(&mut table, ino, id)?;
        table.inode_mut(ino)?.place = Some((ROOT_INO, name.clone()));
        table.set_child(ROOT_INO, name.clone(), ChildEntry::Bound { ino, since });
        table.touch_dir(ROOT_INO, now);
        table.inode_mut(ROOT_INO)?.subdirs.adjust(1);
        self.finish_change(table, [stale_entry(FolderName::new(ROOT_INO, &name))]);
        let listing = CacheInvalidation::Content { ino: ROOT_INO };
        self.volume.invalidate_mounts(None, vec![listing]);
        Ok(())
    }
}

/// Returns the changes that create a file with the content and the attributes of an inode.
fn recreation(
    inode: &VolumeInode,
    id: FileId,
    parent: FileId,
    name: &EntryName,
) -> impl Iterator<Item = RecordChange> + use<> {
    let creation = RecordChange::Create {
        id,
        parent,
        name: name.clone(),
        kind: inode.shown.kind,
        blob: inode.shown.blob,
    };
    let fields = initial_fields(inode.attr, &inode.shown.xattrs).into_iter();
    std::iter::once(creation).chain(fields.map(move |field| RecordChange::Field { id, field }))
}

/// Updates an inode whose directory or whose own id has changed. The directory is updated already.
fn show_in_new_place(
    table: &mut InodeTable,
    moved: &MovedName,
    new_id: Option<FileId>,
    since: u64,
) -> FsResult<()> {
    let MovedName { dir, name, ino, .. } = moved;
    table.set_primary_name(*ino, *dir, name);
    let inode = table.inode(*ino)?;
    let is_dir = inode.kind == FileKind::Dir;
    let ctime = inode.attr.ctime;
    table.mark_moved(*ino, *dir, name.clone(), ctime);
    table.set_child(*dir, name.clone(), ChildEntry::Bound { ino: *ino, since });
    // All names of the journal entry are committed together.
    table.waiting.end(*ino);
    match new_id {
        Some(id) if is_dir => renew_directory(table, *ino, id),
        Some(id) => save::split_off_file(table, *ino, id),
        None => Ok(()),
    }
}

/// Turns the inode of a directory into the new, uncommitted directory `id`.
fn renew_directory(table: &mut InodeTable, ino: InodeNumber, id: FileId) -> FsResult<()> {
    let inode = table.inode_mut(ino)?;
    let old_ids = std::mem::replace(&mut inode.shown.dirs, vec![id]);
    inode.shown.versions = vec![pending_version(id)];
    inode.previous_versions.clear();
    inode.is_new = true;
    for old in old_ids {
        table.by_id.remove(&old);
    }
    table.by_id.insert(id, ino);
    table.touched.insert(ino);
    Ok(())
}
