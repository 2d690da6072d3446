//! Makes a move to a trash a deletion, and offers each user a trash in root's folder.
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
use cellfs_base::path::VolumePath;
use cellfs_model::merge::git_import::PATH_BIT;
use cellfs_model::merge::intent::{self, EntryTarget};
use cellfs_model::merge::trash::{original_id, trashed_id};
use cellfs_model::merge::visible::{EntryRole, VersionRef};
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::{FileKind, Record};
use cellfs_programs::trash::{is_trash, trash_user};
use cellfs_storage::git::objects::ObjectStore;

use super::create::new_entry;
use super::names::created_file_id;
use super::patches::{from_changes, pending_version, recreation};
use super::{FolderName, FsResult, InodeStat, VolumeFs, attr_at, save, stale_entry};
use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::error::VolumeError;
use crate::inodes::entry_class::EntryClass;
use crate::inodes::inode::{ChildEntry, InodeNumber, ROOT_INO, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, FIRST_FRESH, InodeTable, null_oid};

/// The changes for more entries might not fit one journal entry.
const RENEWED_ENTRIES_MAX: usize = 200_000;
/// Marks the inode number of a trash that began as an offer. The table's counter never gets so far.
const OFFERED_BIT: InodeNumber = 1 << 60;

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
    identity: NameIdentity,
}

/// What a name stands for on the other side of the trash's border.
#[derive(Clone, Copy)]
enum NameIdentity {
    /// The same file as before.
    Kept,
    /// A new file or directory.
    File(FileId),
    /// The new hard link `id` to the new file of an earlier name.
    Link { id: FileId, file: FileId },
}

/// Returns whether a directory is a trash, or is inside one.
fn is_in_trash(table: &InodeTable, dir: InodeNumber) -> bool {
    let place_of = |ino: InodeNumber| table.inodes.get(&ino)?.place.as_ref();
    let mut places = table.inodes.with_ancestors(dir).flat_map(|dir| &dir.place);
    places.any(|(parent, name)| {
        let above = place_of(*parent).map_or(&[][..], |(_, above)| above.as_bytes());
        is_trash(name.as_bytes(), above)
    })
}

fn is_linked(inode: &VolumeInode) -> bool {
    inode.has_other_names() || inode.shown.has_other_names()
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

    /// Commits the entry at `at` and all below it, because only a committed file can change its id.
    pub(super) fn commit_before_crossing(&self, at: FolderName<'_>) -> FsResult<()> {
        if self.is_ordered(at.dir) {
            return Ok(());
        }
        let mut table = self.volume.lock();
        let mut names = table.inodes.path_of(at.dir);
        names.push(at.name.clone());
        let path = VolumePath::from_names(&names);
        for ino in table.waiting_below(&path) {
            table.waiting.end(ino);
        }
        drop(table);
        self.volume
            .commit(CommitPurpose::Call, DemandScope::Paths(vec![path]))
    }

    /// Gives the entry at `at`, and all below it, the ids for the other side of the trash's border.
    /// `target` is the inode that the rename replaces. After a failure, the entries are as before.
    pub(super) fn renew_identities(
        &self,
        table: &mut InodeTable,
        at: FolderName<'_>,
        crossing: TrashCrossing,
        target: Option<InodeNumber>,
    ) {
        // A file that returns from the trash over another file replaces that file in the usual way.
        // An ordered directory has no concurrent edits, and a protected volume no deletions.
        if crossing == TrashCrossing::Leaving && target.is_some()
            || !matches!(table.lease_of(at.dir), Ok(None))
            || self.volume.limits.current().is_protected
        {
            return;
        }
        let mut names = Vec::new();
        let done = self
            .bind_all(table, at, &mut names)
            .and_then(|()| self.choose_identities(table, &mut names, crossing))
            .and_then(|()| self.renew(table, &names));
        for name in names.iter().skip(1).rev() {
            table.drop_if_idle(name.ino);
        }
        if let Err(error) = done {
            tracing::warn!(%error, "a move to or from the trash counts as a plain move");
        }
    }

    /// Adds the name `top` and all names below it to `names`, each directory before its entries.
    fn bind_all(
        &self,
        table: &mut InodeTable,
        top: FolderName<'_>,
        names: &mut Vec<MovedName>,
    ) -> FsResult<()> {
        let mut todo = vec![(top.dir, top.name.clone())];
        while let Some((dir, name)) = todo.pop() {
            let ino = self.require_as_primary(table, FolderName::new(dir, &name))?;
            names.push(MovedName {
                dir,
                name,
                ino,
                identity: NameIdentity::Kept,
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

    /// Chooses new ids for the files that have all their names in `names`. An edit of any other file
    /// shows under the name that stays.
    fn choose_identities(
        &self,
        table: &mut InodeTable,
        names: &mut [MovedName],
        crossing: TrashCrossing,
    ) -> FsResult<()> {
        let mut name_counts = HashMap::new();
        for name in names.iter() {
            *name_counts.entry(name.ino).or_insert(0) += 1;
        }

        let mut new_files = HashMap::new();
        for name in names {
            if let Some(file) = new_files.get(&name.ino).copied() {
                let id = table.allocate_file_id();
                name.identity = NameIdentity::Link { id, file };
            } else if name_counts.remove(&name.ino) == Some(table.inode(name.ino)?.link_count)
                && let Some(id) = self.choose_new_id(table, name.ino, crossing)?
            {
                new_files.insert(name.ino, id);
                name.identity = NameIdentity::File(id);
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
        let is_written = table.is_dirty(inode.ino)
            || table.uncommitted.is_committing_content(inode.ino)
            || table.other_writer(inode.ino).is_some()
            || inode.is_write_passthrough() && inode.writers > 0;
        if inode.is_new || is_written {
            return Ok(false);
        }
        if is_linked(inode) && self.find_linked_records(table, inode)?.is_none() {
            return Ok(false);
        }
        // The directory of a submodule has a blob.
        if !inode.kind.has_bytes() {
            return Ok(blob.is_null());
        }
        Ok(table.view.stage.staged(&blob).is_some() || self.volume.repo.has(&blob)?)
    }

    /// Returns the records of a file and of its hard links, if they are committed and in no conflict.
    fn find_linked_records(
        &self,
        table: &InodeTable,
        inode: &VolumeInode,
    ) -> FsResult<Option<Vec<Record>>> {
        let others = inode.other_names.iter();
        let mut roles = others
            .clone()
            .map(|name| &name.role)
            .chain([&inode.shown.role]);
        let is_plain = table.is_metadata_committed(inode.ino)
            && inode.shown.versions.len() == 1
            && roles.all(|role| *role == EntryRole::Main);
        if !is_plain {
            return Ok(None);
        }

        let links = others.flat_map(|name| &name.link);
        let links = links.chain(&inode.shown.link_records);
        let mut records = Vec::new();
        for id in links.map(|link| link.id).chain([inode.id()]) {
            match self.intent_context(table).record(id)? {
                Some(record) if !record.has_multiple_versions() => records.push(record),
                _ => return Ok(None),
            }
        }
        Ok(Some(records))
    }

    /// Returns the changes that delete a file with all its names. The same entry deletes `copies`.
    fn deletion_changes(
        &self,
        table: &InodeTable,
        ino: InodeNumber,
        copies: &[VersionRef],
    ) -> FsResult<Vec<RecordChange>> {
        let inode = table.inode(ino)?;
        if is_linked(inode) {
            let records = self.find_linked_records(table, inode)?;
            Ok(Vec::from_iter(
                records.iter().flatten().map(RecordChange::drop_all),
            ))
        } else if self.matches_view(table, ino)? {
            Ok(intent::delete_in_batch(
                self.intent_context(table),
                &inode.shown,
                copies,
            )?)
        } else {
            self.drop_changes(table, ino)
        }
    }

    /// Journals the new ids as one entry, and updates the table.
    fn renew(&self, table: &mut InodeTable, names: &[MovedName]) -> FsResult<()> {
        let mut new_dirs = HashMap::new();
        let mut copies = Vec::new();
        for name in names {
            if let NameIdentity::File(id) = name.identity {
                let shown = &table.inode(name.ino)?.shown;
                new_dirs.extend(shown.dirs.iter().map(|old| (*old, id)));
                if shown.role != EntryRole::Main {
                    copies.extend(&shown.versions);
                }
            }
        }

        let mut changes = Vec::new();
        let mut deletions = Vec::new();
        // The names whose records change, and what they stand for afterwards.
        let mut changed = Vec::new();
        for name in names {
            let at = FolderName::new(name.dir, &name.name);
            let parent = table.inode(name.dir)?.id();
            let mut identity = name.identity;
            match identity {
                NameIdentity::File(id) => {
                    changes.extend(recreation(table.inode(name.ino)?, id, parent, &name.name));
                    deletions.push(self.deletion_changes(table, name.ino, &copies)?);
                }
                NameIdentity::Link { id, file } => {
                    let target = EntryTarget {
                        dirs: &[parent],
                        name: &name.name,
                    };
                    changes.extend(intent::create(
                        target,
                        id,
                        (FileKind::Link(file), null_oid()),
                    ));
                }
                NameIdentity::Kept if new_dirs.contains_key(&parent) => {
                    table.set_primary_name(name.ino, name.dir, &name.name);
                    let moves = self.move_changes(table, name.ino, None, at)?;
                    identity = created_file_id(&moves).map_or(identity, NameIdentity::File);
                    changes.extend(moves);
                }
                NameIdentity::Kept => continue,
            }
            changed.push((name, identity));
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

        for (name, identity) in changed {
            show_in_new_place(table, name, identity, since)?;
        }
        if let Err(error) = self.volume.local.follow_directories(&new_dirs) {
            tracing::warn!(%error, "cannot move local entries with their directory");
        }
        Ok(())
    }

    /// Looks up a user's trash at the top of root's folder, where that user could not create it. The
    /// directory exists only as an inode until a program changes it.
    pub(super) fn offer_trash(&self, dir: InodeNumber, name: &[u8]) -> FsResult<Option<InodeStat>> {
        let is_roots_top = dir == ROOT_INO && self.owner.uid == 0 && !self.read_only;
        let Some(uid) = trash_user(name, b"").filter(|uid| is_roots_top && *uid != 0) else {
            return Ok(None);
        };
        let name = EntryName::new(name)?;
        let rules = &self.volume.local_rules;
        let is_ignored = rules.ignores(dir, &name, EntryClass::Directory);
        if is_ignored.unwrap_or(true)
            || self.is_ordered(dir)
            || self.volume.limits.current().is_protected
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
        // Another node has made the directory. The kernel looks the name up again.
        if table.child(self.volume.cx(), ROOT_INO, &name)?.is_some() {
            return Err(VolumeError::Stale);
        }

        let id = table.allocate_file_id();
        let patches =
            from_changes(recreation(table.inode(ino)?, id, FileId::ROOT, &name).collect());
        let now = clock::now_ns();
        let since = self.log_name_change(&mut table, patches, &[ROOT_INO], now)?;
        renew_directory(&mut table, ino, id)?;
        table.inode_mut(ino)?.place = Some((ROOT_INO, name.clone()));
        table.set_child(ROOT_INO, name.clone(), ChildEntry::Bound { ino, since });
        table.touch_dir(ROOT_INO, now);
        table.inode_mut(ROOT_INO)?.subdirs.adjust(1);
        self.finish_change(table, [stale_entry(FolderName::new(ROOT_INO, &name))]);
        let listing = CacheInvalidation::Content { ino: ROOT_INO };
        self.volume.mounts.invalidate(None, &[listing]);
        Ok(())
    }
}

/// Updates an inode whose directory or whose own id has changed. The directory is updated already.
fn show_in_new_place(
    table: &mut InodeTable,
    moved: &MovedName,
    identity: NameIdentity,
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
    match identity {
        NameIdentity::File(id) if is_dir => renew_directory(table, *ino, id),
        NameIdentity::File(id) => {
            table.inode_mut(*ino)?.shown.link_records.clear();
            save::split_off_file(table, *ino, id)
        }
        NameIdentity::Link { id, .. } => {
            table.inode_mut(*ino)?.shown.link_records = vec![pending_version(id)];
            Ok(())
        }
        NameIdentity::Kept => Ok(()),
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
    table.uncommitted.touch(ino);
    Ok(())
}
