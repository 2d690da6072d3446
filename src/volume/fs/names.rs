//! Removes names, and builds the record changes shared by removal and rename.

use std::sync::MutexGuard;

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::merge::intent;
use cellfs_model::merge::intent::EntryTarget;
use cellfs_model::merge::visible;
use cellfs_model::merge::visible::{EntryRole, VersionRef, VisibleEntry};
use cellfs_model::record::change::{PENDING_DOT, RecordChange};
use cellfs_model::record::model::{FileKind, FileLocation};
use cellfs_programs::saves::names::ADOPTION_PREFIX;

use super::patches::{FileDots, from_changes, mark_copy};
use super::{FolderName, FsResult, VolumeFs, link, stale_entry};
use crate::error::VolumeError;
use crate::inodes::entry_class::EntryClass;
use crate::inodes::inode::{ChildEntry, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};

/// How `rename` treats an existing destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenameMode {
    /// Replace the destination.
    Replace,
    /// Fail when the new name is taken.
    NoReplace,
}

/// Maximum number of commits made to bring the view up to date before a name operation.
const COMMITS_MAX: usize = 8;

impl VolumeFs {
    /// Unlinks a non-directory.
    ///
    /// # Errors
    /// Fails with `NotFound`, `IsDir`, `ReadOnly`, or a journal error.
    pub fn unlink(&self, dir: InodeNumber, name: &[u8]) -> FsResult<()> {
        self.remove(dir, name, EntryClass::NonDirectory)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Fails with `NotFound`, `NotDir`, `NotEmpty`, `ReadOnly`, or a journal error.
    pub fn rmdir(&self, dir: InodeNumber, name: &[u8]) -> FsResult<()> {
        let stored = self.own_trash().to_stored(dir, name)?;
        let stored = stored.ok_or(VolumeError::NotFound)?;
        self.remove(dir, stored.as_bytes(), EntryClass::Directory)
    }

    /// Makes room for a removal in an ordered directory, whose lease and commit need room before the answer.
    pub fn prepare_removal(&self, dir: InodeNumber) {
        if self.is_ordered(dir) {
            self.volume.make_room();
        }
    }

    fn remove(&self, dir: InodeNumber, name: &[u8], expected: EntryClass) -> FsResult<()> {
        crate::committing::room::note_deletion(&self.volume);
        match self.try_remove(dir, name, expected) {
            Err(error) if error.is_full() && self.volume.make_room() => {
                self.try_remove(dir, name, expected)
            }
            done => done,
        }
    }

    fn try_remove(&self, dir: InodeNumber, name: &[u8], expected: EntryClass) -> FsResult<()> {
        let name = EntryName::new(name)?;
        self.check_name_writable(dir, &name)?;

        let at = FolderName::new(dir, &name);
        self.check_movable(at)?;
        if self.local_remove(at, expected.is_dir())? {
            return Ok(());
        }
        match self.table_remove(at, expected) {
            Err(VolumeError::NotEmpty) => {
                self.remove_foreign_locks(at)?;
                self.table_remove(at, expected)
            }
            done => done,
        }
    }

    /// Removes a replicated entry.
    pub(super) fn table_remove(&self, at: FolderName<'_>, expected: EntryClass) -> FsResult<()> {
        let seen = self.resolve(at)?.ok_or(VolumeError::NotFound)?;
        let mut table = self.lock_names(&[at])?;
        let ino = self.require_as_primary(&mut table, at)?;
        let is_dir = table.inode(ino)?.kind == FileKind::Dir;
        // Local writes keep the inode, so a different file or a remote version took the name during
        // the wait, and the caller's target is already gone. A directory has no content to lose.
        if ino != seen && !is_dir {
            drop(table);
            self.invalidate_other_mounts(vec![stale_entry(at)]);
            return Ok(());
        }
        match (is_dir, expected.is_dir()) {
            (true, false) => return Err(VolumeError::IsDir),
            (false, true) => return Err(VolumeError::NotDir),
            (true, true) if !table.list(self.volume.cx(), ino)?.is_empty() => {
                return Err(VolumeError::NotEmpty);
            }
            _ => {}
        }
        if !at.name.as_bytes().starts_with(ADOPTION_PREFIX.as_bytes()) {
            self.volume.limits.check_overwrite(table.inode(ino)?)?;
        }
        let notice = self.remove_name(&mut table, ino, at)?;
        let stale = [stale_entry(at), CacheInvalidation::Attr { ino }];
        self.finish_change(table, stale.into_iter().chain(notice));
        Ok(())
    }

    /// Journals and applies the removal of an inode's primary name. Returns the notice for watchers
    /// of other mounts.
    pub(super) fn remove_name(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        at: FolderName<'_>,
    ) -> FsResult<Option<CacheInvalidation>> {
        let FolderName { dir, name } = at;
        let is_dir = table.inode(ino)?.kind == FileKind::Dir;
        let successor = link::successor_link(table, ino)?;
        let changes = match &successor {
            Some(successor) => self.move_to_link_changes(table, ino, successor)?,
            None => self.drop_changes(table, ino)?,
        };
        let now = clock::now_ns();
        let entry = self.log_name_change(table, from_changes(changes), &[dir], now)?;
        let notice = self.name_notice(table, at, Some(ino), None);
        self.save_judge().note_vacated_name(table, ino, at, None);
        self.save_judge().note_departure(table, ino, at, None);
        table.set_child(dir, name.clone(), ChildEntry::Absent { since: entry });
        table.mark_removed(ino, now);
        if let Some(successor) = successor {
            link::move_to_link(table, ino, successor, entry);
        }
        table.touch_dir(dir, now);
        if is_dir {
            table.inode_mut(dir)?.subdirs.adjust(-1);
        }
        Ok(notice)
    }

    /// Looks up a name and makes the name the inode's primary name.
    pub(super) fn resolve_as_primary(
        &self,
        table: &mut InodeTable,
        at: FolderName<'_>,
    ) -> FsResult<Option<InodeNumber>> {
        let FolderName { dir, name } = at;
        let ino = table.child(self.volume.cx(), dir, name)?;
        if let Some(ino) = ino {
            table.set_primary_name(ino, dir, name);
        }
        Ok(ino)
    }

    /// Like [`Self::resolve_as_primary`], for a name that must exist.
    pub(super) fn require_as_primary(
        &self,
        table: &mut InodeTable,
        at: FolderName<'_>,
    ) -> FsResult<InodeNumber> {
        let ino = self.resolve_as_primary(table, at)?;
        ino.ok_or(VolumeError::NotFound)
    }

    /// Like [`Self::lock_for_name_change`], for the inodes at `names`.
    pub(super) fn lock_names(
        &self,
        names: &[FolderName<'_>],
    ) -> FsResult<MutexGuard<'_, InodeTable>> {
        self.lock_for_name_change(|table| {
            let inodes = names.iter().map(|at| self.resolve_as_primary(table, *at));
            inodes.filter_map(Result::transpose).collect()
        })
    }

    /// Returns the changes that remove an inode's primary name.
    pub(super) fn drop_changes(
        &self,
        table: &InodeTable,
        ino: InodeNumber,
    ) -> FsResult<Vec<RecordChange>> {
        let i = table.inode(ino)?;
        if let Some(mut out) = self.delete_in_view(table, ino)? {
            link::drop_content_with_last_name(i, &mut out);
            return Ok(out);
        }

        // The view differs from the inode, so build the changes from the versions seen locally.
        let copies = match i.kind {
            FileKind::Dir => Vec::new(),
            _ => self.conflict_copies_of_all_names(table, i)?,
        };
        let mut out = link::drop_name(i, &self.all_dots(table, i)?, &copies);
        if i.kind != FileKind::Dir && i.has_other_names() {
            return Ok(out);
        }
        for FileDots {
            id,
            content,
            location,
        } in self.all_dots(table, i)?
        {
            out.push(RecordChange::Drop {
                id,
                content,
                location,
            });
        }
        for v in self.conflict_copies(table, i)? {
            let stays = !i.shown.link_records.is_empty() && v.id == i.id();
            if stays {
                // The last link becomes the file's own location, where only conflict copies remain.
                out.push(RecordChange::Move {
                    id: v.id,
                    base: vec![PENDING_DOT],
                    parent: i.shown.parents.first().copied().unwrap_or(FileId::ROOT),
                    name: i.shown.name.clone(),
                    prev: None,
                });
            }
            out.push(mark_copy(&v, if stays { PENDING_DOT } else { v.location }));
        }
        Ok(out)
    }

    /// Locks the table for a name operation on the selected inodes. If a file has several versions,
    /// first commits the pending changes so the view is accurate. An uncontested file needs no
    /// commit.
    pub(super) fn lock_for_name_change(
        &self,
        select_inodes: impl Fn(&mut InodeTable) -> FsResult<Vec<InodeNumber>>,
    ) -> FsResult<MutexGuard<'_, InodeTable>> {
        for _ in 0..COMMITS_MAX {
            let mut table = self.lock_as_sole_writer(&select_inodes)?;
            let mut inos = select_inodes(&mut table)?;
            let mut all = true;
            // The inodes with uncommitted writes to the conflict copies of the selected names.
            let mut copies = Vec::new();
            for ino in &inos {
                // An operation on a conflict copy may move the content to a different file id.
                let waits = link::is_dirty_copy(&table, table.inode(*ino)?);
                let uncontested = self.is_uncontested(&table, *ino)?;
                let plain = uncontested || self.matches_view(&table, *ino)?;
                all = all && plain && !waits;
                if !uncontested {
                    let versions = self.conflict_copies(&table, table.inode(*ino)?)?;
                    let writers = versions.iter().filter_map(|v| table.writer_of(v.id));
                    copies.extend(writers.filter(|writer| writer != ino));
                }
            }
            // An operation on the main name may also reference the versions of the conflict copies.
            if all && copies.is_empty() {
                return Ok(table);
            }
            inos.extend(copies);
            drop(table);
            if self.commit_for_call(inos).is_err() {
                // Removing files must work on a full disk.
                break;
            }
        }
        // The commit failed or the file keeps changing. Fall back to the versions in the inode.
        self.lock_as_sole_writer(select_inodes)
    }

    /// Returns whether an inode's file has a single version and no conflict copy.
    fn is_uncontested(&self, table: &InodeTable, ino: InodeNumber) -> FsResult<bool> {
        let i = table.inode(ino)?;
        let s = &i.shown;
        if i.kind == FileKind::Dir {
            return Ok(true);
        }
        if s.role != EntryRole::Main || s.versions.len() > 1 || s.link_records.len() > 1 {
            return Ok(false);
        }
        let src = self.volume.source(&table.view);
        let state = &table.view.state;
        let record = state.record(src, i.id())?;
        if record.is_some_and(|r| r.has_multiple_versions()) {
            return Ok(false);
        }
        Ok(visible::entries_for_name(src, state, &s.parents, &s.name)?.len() <= 1)
    }

    /// Returns whether the view has the inode's versions at the inode's name. If so, changes are
    /// computed from the view; otherwise from the inode.
    pub(super) fn matches_view(&self, table: &InodeTable, ino: InodeNumber) -> FsResult<bool> {
        let s = &table.inode(ino)?.shown;
        if !table.is_metadata_committed(ino) {
            return Ok(false);
        }
        let src = self.volume.source(&table.view);
        let state = &table.view.state;
        let now = visible::lookup(src, state, &s.parents, &s.name)?;
        Ok(now.is_some_and(|now| is_same_entry(&now, s)))
    }

    /// Returns the changes that delete the entry of an inode, if the inode [matches the view](Self::matches_view).
    fn delete_in_view(
        &self,
        table: &InodeTable,
        ino: InodeNumber,
    ) -> FsResult<Option<Vec<RecordChange>>> {
        if !table.is_metadata_committed(ino) {
            return Ok(None);
        }
        let shown = &table.inode(ino)?.shown;
        let context = self.intent_context(table);
        let src = self.volume.source(&table.view);
        let state = &table.view.state;
        // In the usual case, one look at the name answers both questions.
        if let [only] = &visible::entries_for_name(src, state, &shown.parents, &shown.name)?[..]
            && only.role == EntryRole::Main
            && is_same_entry(only, shown)
        {
            return Ok(Some(intent::delete_sole_entry(context, shown)?));
        }
        if !self.matches_view(table, ino)? {
            return Ok(None);
        }
        Ok(Some(intent::delete(context, shown)?))
    }

    /// Returns the versions shown as conflict copies of an inode's primary name.
    fn conflict_copies(&self, table: &InodeTable, i: &VolumeInode) -> FsResult<Vec<VersionRef>> {
        let src = self.volume.source(&table.view);
        let state = &table.view.state;
        if i.kind == FileKind::Dir || i.shown.role != EntryRole::Main {
            return Ok(Vec::new());
        }
        let all = visible::entries_for_name(src, state, &i.shown.parents, &i.shown.name)?;
        let copies = all.into_iter().filter(|s| s.role != EntryRole::Main);
        // Exclude a conflict copy that an uncommitted rename moved to the main name.
        let is_own = |v: &VersionRef| {
            let mut own = i.shown.versions.iter();
            own.any(|o| (o.id, o.content) == (v.id, v.content))
        };
        let all = copies.flat_map(|s| s.versions);
        Ok(all.filter(|v| !is_own(v)).collect())
    }

    /// Returns a file's versions shown as conflict copies of any of the file's names.
    pub(super) fn conflict_copies_of_all_names(
        &self,
        table: &InodeTable,
        i: &VolumeInode,
    ) -> FsResult<Vec<VersionRef>> {
        let src = self.volume.source(&table.view);
        let state = &table.view.state;
        let mut out = Vec::new();
        let record = state.record(src, i.id())?;
        let places = record.map_or(Ok(Vec::new()), |r| state.name_entries(src, &r))?;
        for place in places {
            let dirs = visible::unified_dir_ids(src, state, place.parent)?;
            let all = visible::entries_for_name(src, state, &dirs, &place.name)?;
            let copies = all.into_iter().filter(|s| s.role != EntryRole::Main);
            let own = copies.flat_map(|s| s.versions);
            out.extend(own.filter(|v| v.id == i.id() && !i.shown.versions.contains(v)));
        }
        Ok(out)
    }

    /// Returns the content and location dots, committed or not, of the files that an inode
    /// represents. Excludes conflict copies.
    pub(super) fn all_dots(&self, table: &InodeTable, i: &VolumeInode) -> FsResult<Vec<FileDots>> {
        let mut copies = self.conflict_copies(table, i)?;
        if i.has_other_names() {
            copies.extend(self.conflict_copies_of_all_names(table, i)?);
        }
        let src = self.volume.source(&table.view);
        let mut ids: Vec<FileId> = i.shown.dirs.clone();
        ids.extend(i.shown.versions.iter().map(|v| v.id));
        ids.sort_unstable();
        ids.dedup();
        let mut out = Vec::new();
        for id in ids {
            let own = i.shown.versions.iter().filter(|v| v.id == id);
            let mut content: Vec<Dot> = own.clone().map(|v| v.content).collect();
            let mut location: Vec<Dot> = own.map(|v| v.location).collect();
            if let Some(r) = table.view.state.record(src, id)? {
                // Include only dots written or seen locally. An unseen remote version must survive.
                let own =
                    |dot: &Dot| table.is_branch_of_mounts(dot.branch) || i.kind == FileKind::Dir;
                let was = |dot: &Dot, part: fn(&VersionRef) -> Dot| {
                    let mut before = i.previous_versions.iter().filter(|v| v.id == id);
                    own(dot) || before.any(|v| part(v) == *dot)
                };
                let is_beside = |dot: &Dot| copies.iter().any(|v| v.id == id && v.content == *dot);
                let mut others = r.content.iter().map(|c| c.stamp.dot());
                content.extend(
                    others
                        .clone()
                        .filter(|d| was(d, |v| v.content) && !is_beside(d)),
                );

                // A location that outlives all versions would be filled with an old one.
                let ends_content = r.derived.links == 0 && others.all(|dot| content.contains(&dot));
                for place in &r.location {
                    let dot = place.stamp.dot();
                    if !location.contains(&dot)
                        && (was(&dot, |v| v.location)
                            || ends_content && repeats_name(place, &i.shown)
                            || self.is_from_earlier_start(table, place.stamp))
                    {
                        location.push(dot);
                    }
                }
            }
            out.push(FileDots {
                id,
                content,
                location,
            });
        }
        Ok(out)
    }

    /// Returns whether this node made a commit before its last stop or crash. An inode knows the versions of such
    /// commits, but not a move that has lost to another one.
    fn is_from_earlier_start(&self, table: &InodeTable, stamp: Stamp) -> bool {
        table.earlier_commits.precedes_mounts(stamp.dot())
            && self.volume.store.author_of(&table.view, stamp) == Some(self.volume.node())
    }

    /// Finishes an operation on two names: updates the directories, wakes the worker and
    /// invalidates caches. `is_outdated` means that a remote version took a name during a wait, so
    /// the calling kernel has moved the wrong inode.
    pub(super) fn names_changed(
        &self,
        mut table: MutexGuard<'_, InodeTable>,
        names: [FolderName<'_>; 2],
        notices: [Option<CacheInvalidation>; 2],
        now: i64,
        is_outdated: bool,
    ) {
        for FolderName { dir, .. } in names {
            table.touch_dir(dir, now);
        }
        drop(table);
        self.volume.work.wake();
        let entries = names.map(stale_entry);
        if is_outdated {
            self.volume.mounts.invalidate(None, &entries);
        }
        self.invalidate_other_mounts(notices.into_iter().flatten().chain(entries).collect());
    }

    /// Returns the inode at a name.
    pub(super) fn resolve(&self, at: FolderName<'_>) -> FsResult<Option<InodeNumber>> {
        let FolderName { dir, name } = at;
        self.volume.lock().child(self.volume.cx(), dir, name)
    }

    /// Returns the changes that move an inode to a new name, where it replaces `target`.
    pub(super) fn move_changes(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        target: Option<InodeNumber>,
        destination: FolderName<'_>,
    ) -> FsResult<Vec<RecordChange>> {
        let FolderName { dir: to, name: new } = destination;
        link::reject_dirty_conflict_copy(table, table.inode(ino)?)?;
        let fresh = table.allocate_file_id();
        let dirs = table.inode(to)?.shown.dirs.clone();
        let known = self.matches_view(table, ino)?;
        if known && target.map_or(Ok(true), |t| self.matches_view(table, t))? {
            let place = EntryTarget {
                dirs: &dirs,
                name: new,
            };
            let replaced = target.map(|t| table.inode(t)).transpose()?;
            let context = self.intent_context(table);
            let shown = &table.inode(ino)?.shown;
            let mut out = intent::rename(
                context,
                shown,
                place,
                replaced.map(|replaced| &replaced.shown),
                fresh,
            )?;
            if let Some(replaced) = replaced {
                link::drop_content_with_last_name(replaced, &mut out);
            }
            return Ok(out);
        }

        let mut out = Vec::new();
        if let Some(t) = target {
            out.extend(self.drop_changes(table, t)?);
        }
        let i = table.inode(ino)?;
        let prev = i.shown.parents.first().map(|p| (*p, i.shown.name.clone()));
        let ids: Vec<FileId> = i.shown.versions.iter().map(|v| v.id).collect();
        let copies = self.conflict_copies(table, i)?;
        let own = if i.shown.link_records.is_empty() {
            self.all_dots(table, i)?
        } else {
            link::dots_of_name(i)
        };
        for FileDots {
            id, location: base, ..
        } in own
        {
            out.push(RecordChange::Move {
                id,
                base,
                parent: dirs.first().copied().unwrap_or(FileId::ROOT),
                name: new.clone(),
                prev: prev.clone(),
            });
        }
        for v in copies {
            // Conflict copies of the same file follow the rename.
            let goes = ids.contains(&v.id);
            out.push(mark_copy(&v, if goes { PENDING_DOT } else { v.location }));
        }
        Ok(out)
    }
}

/// Returns whether a location is no move, and has only brought a deleted file back at the shown name.
fn repeats_name(place: &FileLocation, shown: &VisibleEntry) -> bool {
    place.prev.is_none() && place.name == shown.name && shown.parents.contains(&place.parent)
}

/// Returns the new file id if the changes split the moved entry off as a separate file.
pub(super) fn created_file_id(changes: &[RecordChange]) -> Option<FileId> {
    changes.iter().find_map(|c| match c {
        RecordChange::Create { id, .. } => Some(*id),
        _ => None,
    })
}

/// Returns whether `dir` is `top` or a descendant of `top`.
pub(super) fn is_inside(table: &InodeTable, dir: InodeNumber, top: InodeNumber) -> bool {
    let mut at = dir;
    for _ in 0..4096 {
        if at == top {
            return true;
        }
        match table.inodes.get(&at).and_then(|i| i.place.as_ref()) {
            Some((p, _)) => at = *p,
            None => return false,
        }
    }
    true
}

/// Returns whether the entry of a view stands for the same directories, or versions and links, as the shown one.
fn is_same_entry(now: &VisibleEntry, shown: &VisibleEntry) -> bool {
    let has_same_versions =
        now.versions == shown.versions && now.link_records == shown.link_records;
    now.dirs == shown.dirs && (shown.kind == FileKind::Dir || has_same_versions)
}
