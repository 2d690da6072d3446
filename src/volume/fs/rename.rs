//! `rename` in four steps: find the inodes, check the request, write the journal, update the table.
//!
//! Invariant: all steps after the first run under one hold of the table's lock, and the table
//! changes only after the journal has the entry. Threads: any number of FUSE workers.

use std::time::Instant;

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::change::MetadataUpdate;
use cellfs_model::record::model::FileKind;
use cellfs_programs::saves::SaveStart;
use cellfs_programs::saves::names::{is_backup_name, is_temporary_name};
use rustix::fs::RenameFlags;

use super::local_save::RULE_FILES;
use super::names::{RenameMode, created_file_id, is_inside};
use super::patches::from_changes;
use super::save::{NameSuccessor, ResumedFile, SavedOverFile};
use super::tenures::NameArrival;
use super::trash::TrashCrossing;
use super::{FolderName, FsResult, RawFolderName, VolumeFs, save};
use crate::Volume;
use crate::error::VolumeError;
use crate::inodes::inode::{ChildEntry, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};

/// What the new name showed when the request arrived, before any wait for a commit.
#[derive(Default)]
pub(super) struct TargetAtRequest {
    file: Option<(InodeNumber, FileId)>,
    /// Set only if another inode of that file has uncommitted content.
    shown: Option<VisibleEntry>,
}

/// The names and inodes of one rename.
pub(super) struct RenameOperands<'a> {
    from: FolderName<'a>,
    to: FolderName<'a>,
    moved: InodeNumber,
    /// The inode that loses the new name.
    target: Option<InodeNumber>,
    /// An inode that came to the new name during the wait, and stays as a conflict copy.
    latecomer: Option<InodeNumber>,
}

/// What a rename means for the identity of the moved file.
enum RenameEffect {
    /// A save: the moved inode continues `file`, as a version written over `over`.
    Save {
        file: InodeNumber,
        over: Box<VisibleEntry>,
    },
    /// A save that has removed the old file first, or renamed it to a backup.
    Resume(Box<ResumedFile>),
    /// A plain move. A moved conflict copy becomes the file `new_id`.
    Move { new_id: Option<FileId> },
}

impl VolumeFs {
    /// Renames a file or directory.
    ///
    /// # Errors
    /// Fails like POSIX `rename`.
    pub fn rename(
        &self,
        from: RawFolderName<'_>,
        to: RawFolderName<'_>,
        mode: RenameMode,
    ) -> FsResult<()> {
        let [old, new] = self.admit_names(from, to)?;
        let from = FolderName::new(from.dir, &old);
        let to = FolderName::new(to.dir, &new);
        let flags = match mode {
            RenameMode::Replace => RenameFlags::empty(),
            RenameMode::NoReplace => RenameFlags::NOREPLACE,
        };
        if self.local_rename(from, to, flags)? {
            return Ok(());
        }
        self.prepare_index_move(from)?;
        let seen = self.target_at_request(to)?;
        let source = self.resolve(from)?;
        let crossing = self.trash_crossing(from.dir, to.dir);
        let _the_rename_works_without = self.commit_before_rename(from, to, source, crossing);

        let mut table = self.lock_names(&[to, from])?;
        let moved = self.require_as_primary(&mut table, from)?;
        let op = self.find_operands(&mut table, [from, to], moved, mode, &seen)?;
        if op.target == Some(moved) {
            return Ok(());
        }
        self.check_rename(&table, &op, mode)?;

        if let Some(crossing) = crossing {
            self.renew_identities(&mut table, from, crossing, op.target);
        }
        let now = clock::now_ns();
        let notices = self.perform_rename(&mut table, &op, seen, Vec::new(), now)?;
        if from.dir != to.dir
            && crossing.is_none()
            && let Err(error) = self.store_owner_after_move(&mut table, moved, to.dir)
        {
            tracing::warn!(%error, "cannot store the owner of a moved entry");
        }
        let is_outdated = source != Some(moved);
        self.names_changed(table, [from, to], notices, now, is_outdated);
        Ok(())
    }

    /// Returns the stored forms of two names, if both may change and an entry may move between them.
    pub(super) fn admit_names(
        &self,
        from: RawFolderName<'_>,
        to: RawFolderName<'_>,
    ) -> FsResult<[EntryName; 2]> {
        let old = self.own_trash().require_stored(from.dir, from.name)?;
        let new = self.own_trash().require_stored(to.dir, to.name)?;
        self.check_name_writable(from.dir, &old)?;
        self.check_name_writable(to.dir, &new)?;
        self.check_movable(FolderName::new(from.dir, &old))?;
        self.check_movable(FolderName::new(to.dir, &new))?;
        self.check_same_order(from.dir, to.dir)?;
        Ok([old, new])
    }

    /// Commits the moved entry if it is about to get another id, which only a committed file can.
    fn commit_before_rename(
        &self,
        from: FolderName<'_>,
        to: FolderName<'_>,
        source: Option<InodeNumber>,
        crossing: Option<TrashCrossing>,
    ) -> FsResult<()> {
        match source {
            _ if crossing.is_some() => self.commit_before_crossing(from),
            Some(ino) if SaveStart::of(from.name, Some(to.name)).is_some() => {
                self.save_judge().commit_before_backup(ino)
            }
            _ => Ok(()),
        }
    }

    /// Journals a checked rename in one entry with `patches`, and updates the table. Returns the
    /// notices for watchers of other mounts.
    pub(super) fn perform_rename(
        &self,
        table: &mut InodeTable,
        op: &RenameOperands<'_>,
        seen: TargetAtRequest,
        mut patches: Vec<JournalPatch>,
        now: i64,
    ) -> FsResult<[Option<CacheInvalidation>; 2]> {
        let (effect, planned) = self.plan_rename(table, op, seen)?;
        patches.extend(planned);
        let judge = self.save_judge();
        // A save over a file leaves that file's location, and so its tenure, as it is.
        let placed = match &effect {
            RenameEffect::Save { .. } => None,
            RenameEffect::Resume(resumed) => Some(resumed.shown.id()),
            RenameEffect::Move { new_id } => new_id.or(Some(table.inode(op.moved)?.id())),
        };
        let arrival = placed.map(|file| NameArrival {
            file,
            continued: judge.judge_rename(table, op.moved, op.to, op.target),
        });
        patches.extend(arrival.and_then(NameArrival::patch));
        let mut dirs = vec![op.from.dir, op.to.dir];
        dirs.dedup();
        let entry = self.log_name_change(table, patches, &dirs, now)?;
        judge.note_departure(table, op.moved, op.from, Some(op.to.name));
        if let Some(arrival) = arrival {
            arrival.note(table, op.to);
        }
        let notices = [
            self.name_notice(table, op.from, Some(op.moved), None),
            self.name_notice(table, op.to, op.target, Some(op.moved)),
        ];
        self.apply_rename(table, op, effect, entry, now)?;
        Ok(notices)
    }

    pub(super) fn target_at_request(&self, at: FolderName<'_>) -> FsResult<TargetAtRequest> {
        let FolderName { dir, name } = at;
        let mut table = self.volume.lock();
        let Some(ino) = table.child(self.volume.cx(), dir, name)? else {
            return Ok(TargetAtRequest::default());
        };
        let inode = table.inode(ino)?;
        let has_other_writer =
            table.other_writer(ino).is_some() && table.is_metadata_committed(ino);
        Ok(TargetAtRequest {
            file: Some((ino, inode.id())),
            shown: has_other_writer.then(|| inode.shown.clone()),
        })
    }

    pub(super) fn find_operands<'a>(
        &self,
        table: &mut InodeTable,
        [from, to]: [FolderName<'a>; 2],
        moved: InodeNumber,
        mode: RenameMode,
        seen: &TargetAtRequest,
    ) -> FsResult<RenameOperands<'a>> {
        let target = self.resolve_as_primary(table, to)?;
        if table.inode(to.dir)?.removed {
            return Err(VolumeError::NotFound);
        }

        // Local writes keep the inode, so a new inode means another file or a remote version. A
        // directory has no content to lose, and a save is merged with a remote version.
        let is_unseen = |t: &VolumeInode| {
            let is_saved_over = |id| id == t.id() && save::is_save_over(table, moved, t.ino);
            t.kind != FileKind::Dir
                && seen
                    .file
                    .is_none_or(|(ino, id)| ino != t.ino && !is_saved_over(id))
        };
        let replaced = target.filter(|t| mode == RenameMode::Replace && *t != moved);
        let latecomer = replaced.filter(|t| table.inodes.get(t).is_none_or(is_unseen));
        Ok(RenameOperands {
            from,
            to,
            moved,
            target: target.filter(|_| latecomer.is_none()),
            latecomer,
        })
    }

    pub(super) fn check_rename(
        &self,
        table: &InodeTable,
        op: &RenameOperands<'_>,
        mode: RenameMode,
    ) -> FsResult<()> {
        if op.target.is_some() && mode == RenameMode::NoReplace {
            return Err(VolumeError::Exists);
        }
        let is_dir = table.inode(op.moved)?.kind == FileKind::Dir;
        if is_dir && is_inside(table, op.to.dir, op.moved) {
            return Err(VolumeError::Invalid("a directory cannot move into itself"));
        }

        let limits = &self.volume.limits;
        limits.check_move(table, table.inode(op.moved)?)?;
        // The program would go on to write a new file under the old name.
        if limits.current().is_protected
            && is_backup_name(op.from.name.as_bytes(), op.to.name.as_bytes())
        {
            limits.require_unprotected(op.from.name)?;
        }

        let Some(target) = op.target else {
            return Ok(());
        };
        limits.check_overwrite(table.inode(target)?)?;
        match (is_dir, table.inode(target)?.kind == FileKind::Dir) {
            (true, false) => Err(VolumeError::NotDir),
            (false, true) => Err(VolumeError::IsDir),
            (true, true) if !table.list(self.volume.cx(), target)?.is_empty() => {
                Err(VolumeError::NotEmpty)
            }
            _ => Ok(()),
        }
    }

    fn plan_rename(
        &self,
        table: &mut InodeTable,
        op: &RenameOperands<'_>,
        seen: TargetAtRequest,
    ) -> FsResult<(RenameEffect, Vec<JournalPatch>)> {
        if let Some(resumed) = self.find_file_to_continue(table, op)? {
            let old = SavedOverFile {
                version: &resumed.shown,
                shown: &resumed.shown,
                attr: resumed.attr,
                is_dirty: false,
            };
            let mut patches = from_changes(self.drop_changes(table, op.moved)?);
            patches.extend(resumed.patches.iter().cloned());
            patches.extend(self.save_judge().save_patches(table, op.moved, old)?);
            return Ok((RenameEffect::Resume(Box::new(resumed)), patches));
        }

        let is_save = |t: &InodeNumber| save::is_save_over(table, op.moved, *t);
        let Some(file) = op.target.filter(is_save) else {
            let changes = self.move_changes(table, op.moved, op.target, op.to)?;
            let new_id = created_file_id(&changes);
            return Ok((RenameEffect::Move { new_id }, from_changes(changes)));
        };
        let over = Box::new(version_saved_over(table, file, op.to, seen)?);
        let replaced = table.inode(file)?;
        let old = SavedOverFile {
            version: &over,
            shown: &replaced.shown,
            attr: replaced.attr,
            is_dirty: table.is_dirty(file),
        };
        let mut patches = from_changes(self.drop_changes(table, op.moved)?);
        patches.extend(self.save_judge().save_patches(table, op.moved, old)?);
        // Further passthrough writes to the replaced inode are discarded.
        patches.extend(Volume::take_unbind_patch(table, file));
        Ok((RenameEffect::Save { file, over }, patches))
    }

    /// Returns the file that has just left the new name, if the rename completes its save.
    fn find_file_to_continue(
        &self,
        table: &mut InodeTable,
        op: &RenameOperands<'_>,
    ) -> FsResult<Option<ResumedFile>> {
        let moved = table.inode(op.moved)?;
        let is_free = op.target.is_none() && op.latecomer.is_none();
        // A save would end the wait of a file that is still on its way to a local name.
        let may_stay_local =
            table.waiting.contains(op.moved) && is_temporary_name(op.to.name.as_bytes());
        // In an ordered directory nothing is merged, and other nodes must see a new file.
        if !is_free || may_stay_local || moved.lease.is_some() {
            return Ok(None);
        }
        let successor = NameSuccessor::Renamed(op.moved);
        self.save_judge()
            .find_resumable_file(table, op.to, successor)
    }

    fn apply_rename(
        &self,
        table: &mut InodeTable,
        op: &RenameOperands<'_>,
        effect: RenameEffect,
        since: u64,
        now: i64,
    ) -> FsResult<()> {
        let from = op.from.dir;
        let old = op.from.name;
        let to = op.to.dir;
        let new = op.to.name;
        let ino = op.moved;
        if let Some(latecomer) = op.latecomer {
            table.inode_mut(latecomer)?.unbind(to, new);
            table.stale.insert((to, new.clone()));
        }

        // The change of a replaced file must not wait together with the moved file.
        let replaces_shared = op
            .target
            .is_some_and(|target| !table.waiting.contains(target));
        let is_save = !matches!(effect, RenameEffect::Move { .. });
        if replaces_shared || is_save || RULE_FILES.contains(&new.as_bytes()) {
            table.waiting.end(ino);
        } else if !is_temporary_name(new.as_bytes()) {
            table.waiting.note_final_name(ino, Instant::now());
        }
        if let Some(target) = op.target {
            table.waiting.inherit_deadline(ino, target);
        }
        match effect {
            RenameEffect::Save { file, over } => save::take_over(table, ino, file, *over, now)?,
            RenameEffect::Resume(resumed) => {
                table.mark_moved(ino, to, new.clone(), now);
                save::resume(table, ino, *resumed, now)?;
            }
            RenameEffect::Move { new_id } => {
                if let Some(target) = op.target {
                    table.mark_removed(target, now);
                }
                self.save_judge()
                    .note_vacated_name(table, ino, op.from, Some(op.to));
                table.mark_moved(ino, to, new.clone(), now);
                if let Some(id) = new_id {
                    save::split_off_file(table, ino, id)?;
                }
            }
        }
        table.set_child(from, old.clone(), ChildEntry::Absent { since });
        table.set_child(to, new.clone(), ChildEntry::Bound { ino, since });
        table.note_new_name(ino);
        let moved = table.inode_mut(ino)?;
        if moved.kind == FileKind::Dir {
            table.inode_mut(from)?.subdirs.adjust(-1);
            if op.target.is_none() {
                table.inode_mut(to)?.subdirs.adjust(1);
            }
        }
        Ok(())
    }

    /// Stores the owner of the entries that a rename has brought into `dir`, if a creation in `dir`
    /// would store it. This mount shows the same owner afterwards.
    fn store_owner_after_move(
        &self,
        table: &mut InodeTable,
        moved: InodeNumber,
        dir: InodeNumber,
    ) -> FsResult<()> {
        let (Some(uid), gid) =
            self.owner
                .stored_owner(self.owner.uid, self.owner.gid, table.inode(dir)?)
        else {
            return Ok(());
        };
        let mut todo = vec![moved];
        while let Some(ino) = todo.pop() {
            let Some(inode) = table.inodes.get(&ino) else {
                continue;
            };
            if inode.attr.uid.is_some() {
                table.drop_if_idle(ino);
                continue;
            }

            let is_dir = inode.kind == FileKind::Dir;
            let gid = inode.attr.gid.or(gid);
            let mut fields = vec![MetadataUpdate::SetUid(uid)];
            fields.extend(gid.map(MetadataUpdate::SetGid));
            self.log_fields(table, ino, &fields)?;
            let attr = &mut table.inode_mut(ino)?.attr;
            attr.uid = Some(uid);
            attr.gid = gid;
            if is_dir {
                for entry in table.list(self.volume.cx(), ino)? {
                    todo.extend(table.child(self.volume.cx(), ino, &entry.name)?);
                }
            }
        }
        Ok(())
    }
}

/// Returns the version that a save replaces. A version committed during the wait is not replaced,
/// because the program has not seen it: the two versions are merged.
fn version_saved_over(
    table: &mut InodeTable,
    file: InodeNumber,
    at: FolderName<'_>,
    seen: TargetAtRequest,
) -> FsResult<VisibleEntry> {
    let FolderName { dir, name } = at;
    let now = &table.inode(file)?.shown;
    let earlier = seen.shown.or_else(|| {
        let (before, _) = seen.file.filter(|(before, _)| *before != file)?;
        Some(table.inodes.get(&before)?.shown.clone())
    });
    match earlier.filter(|e| e.id() == now.id() && e.versions != now.versions) {
        Some(over) => {
            table.stale.insert((dir, name.clone()));
            Ok(over)
        }
        None => Ok(now.clone()),
    }
}
