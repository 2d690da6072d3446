//! Hard links.
//!
//! A file's names share an inode. An operation first makes the name in use the inode's primary name
//! ([`VolumeFs::resolve_as_primary`]). The file's record holds the original name, and every further
//! name has a link record. If the original name is unlinked while a link is still uncommitted, the
//! file moves to the link's name.

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent;
use cellfs_model::merge::intent::EntryTarget;
use cellfs_model::merge::visible::{EntryRole, VersionRef};
use cellfs_model::record::change::{PENDING_DOT, RecordChange};
use cellfs_model::record::model::FileKind;

use super::errno::busy;
use super::patches::{FileDots, from_changes, mark_copy, pending_version};
use super::{FolderName, FsResult, InodeStat, VolumeFs, stale_entry};
use crate::error::VolumeError;
use crate::inodes::inode::{ChildEntry, InodeNumber, OtherName, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable, null_oid};

impl VolumeFs {
    /// Creates a hard link.
    ///
    /// # Errors
    /// Fails with `Exists`, `NotFound` for an unlinked file, `IsDir`, `ReadOnly`, or a journal
    /// error.
    pub fn link(&self, ino: InodeNumber, dir: InodeNumber, name: &[u8]) -> FsResult<InodeStat> {
        let name = EntryName::new(name)?;
        self.check_name_writable(dir, &name)?;
        self.check_inode_writable(ino)?;
        self.check_same_order(ino, dir)?;
        if let Some(stat) = self.local_link(ino, FolderName::new(dir, &name))? {
            return Ok(stat);
        }

        self.prepare_index_write(ino)?;
        let mut table = self.lock_for_name_change(|_| Ok(vec![ino]))?;
        let i = table.inode(ino)?;
        if i.kind == FileKind::Dir {
            return Err(VolumeError::IsDir);
        }
        if i.removed || i.link_count == 0 || table.inode(dir)?.removed {
            return Err(VolumeError::NotFound);
        }

        let has_place = i.place.is_some();
        reject_dirty_conflict_copy(&table, i)?;
        if table.child(self.volume.cx(), dir, &name)?.is_some() {
            return Err(VolumeError::Exists);
        }

        let fresh = table.allocate_file_id();
        let own = table.allocate_file_id();
        let parents = table.inode(dir)?.shown.dirs.clone();
        let target = EntryTarget {
            dirs: &parents,
            name: &name,
        };
        let sight = self.intent_context(&table);
        let shown = &table.inode(ino)?.shown;
        let changes = if has_place && self.matches_view(&table, ino)? {
            intent::link(sight, shown, target, fresh, own)?
        } else {
            let link = (FileKind::Link(shown.id()), null_oid());
            let mut made = intent::create(target, fresh, link);
            if has_place {
                made.extend(intent::assert_primary_name(sight, shown, shown.id())?);
            }
            made
        };
        // Linking a conflict copy may split the copy off as a separate file.
        let was_split = changes.iter().any(|c| c.id() == Some(own));
        let file = changes.iter().find_map(|c| match c {
            RecordChange::Create { id, kind, .. } if *id == fresh => kind.link_target(),
            _ => None,
        });
        let now = clock::now_ns();
        let since = self.log_name_change(&mut table, from_changes(changes), &[dir], now)?;
        if was_split {
            super::save::split_off_file(&mut table, ino, own)?;
        }
        table.set_child(dir, name.clone(), ChildEntry::Bound { ino, since });
        table.uncommitted.touch(ino);
        // A file with several names cannot become local.
        table.waiting.end(ino);
        table.touch_dir(dir, now);
        let i = table.inode_mut(ino)?;
        i.shown.versions.retain(|v| Some(v.id) == file);
        i.other_names.push(OtherName {
            dir,
            name: name.clone(),
            parents,
            role: EntryRole::Main,
            link: vec![pending_version(fresh)],
        });
        if i.place.is_none() {
            i.set_primary_name(dir, &name);
        }
        i.link_count += 1;
        i.lookups += 1;
        i.attr.ctime = now;
        table.note_new_name(ino);
        let stat = self.stat_of(table.inode(ino)?);
        let notice = self.name_notice(&table, FolderName::new(dir, &name), None, Some(ino));
        let stale = [
            stale_entry(FolderName::new(dir, &name)),
            CacheInvalidation::Attr { ino },
        ];
        self.finish_change(table, stale.into_iter().chain(notice));
        Ok(stat)
    }

    /// Returns the changes that move a file from the original name to `successor` and drop the link
    /// record.
    pub(super) fn move_to_link_changes(
        &self,
        table: &InodeTable,
        ino: InodeNumber,
        successor: &OtherName,
    ) -> FsResult<Vec<RecordChange>> {
        let i = table.inode(ino)?;
        let mut out: Vec<RecordChange> = successor.link.iter().map(drop_record).collect();
        for FileDots {
            id, location: base, ..
        } in self.all_dots(table, i)?
        {
            out.push(RecordChange::Move {
                id,
                base,
                parent: successor.parents.first().copied().unwrap_or_default(),
                name: successor.name.clone(),
                prev: None,
            });
        }
        Ok(out)
    }
}

/// Returns the link that replaces a file's original name on unlink. Only an uncommitted link
/// qualifies, since no peer knows the link record.
pub(super) fn successor_link(table: &InodeTable, ino: InodeNumber) -> FsResult<Option<OtherName>> {
    let i = table.inode(ino)?;
    let is_new =
        |o: &&OtherName| !o.link.is_empty() && o.link.iter().all(|l| l.content == PENDING_DOT);
    let own = i.kind != FileKind::Dir && i.shown.link_records.is_empty();
    Ok(i.other_names.iter().find(is_new).filter(|_| own).cloned())
}

/// Updates the inode table after a file has moved to the name of `successor`.
pub(super) fn move_to_link(
    table: &mut InodeTable,
    ino: InodeNumber,
    successor: OtherName,
    since: u64,
) {
    table.set_primary_name(ino, successor.dir, &successor.name);
    if let Some(i) = table.inodes.get_mut(&ino) {
        i.shown.link_records.clear();
        for v in &mut i.shown.versions {
            v.location = PENDING_DOT;
        }
    }
    let entry = ChildEntry::Bound { ino, since };
    table.set_child(successor.dir, successor.name, entry);
}

fn drop_record(l: &VersionRef) -> RecordChange {
    RecordChange::Drop {
        id: l.id,
        content: vec![l.content],
        location: vec![l.location],
    }
}

/// Returns the changes that remove a hard link, or only the link record for the last name. Conflict
/// copies stay in place.
pub(super) fn drop_name(
    i: &VolumeInode,
    all: &[FileDots],
    copies: &[VersionRef],
) -> Vec<RecordChange> {
    let link = &i.shown.link_records;
    let mut out: Vec<RecordChange> = link.iter().map(drop_record).collect();
    let gone: Vec<Dot> = link.iter().map(|l| l.location).collect();
    // No peer has seen an uncommitted link, so dropping the record is enough.
    let is_new = !link.is_empty() && link.iter().all(|l| l.content == PENDING_DOT);
    if i.kind == FileKind::Dir || is_new || (link.is_empty() && !i.has_other_names()) {
        return out;
    }
    if let Some(at) = link.first().or_else(|| i.shown.versions.first()) {
        // Insert at the front: a link record's `Drop` must be directly followed by the matching
        // `Unlink`.
        out.splice(0..0, copies.iter().map(|v| mark_copy(v, at.location)));
    }
    for FileDots {
        id,
        content,
        location,
    } in all
    {
        out.push(RecordChange::Unlink {
            id: *id,
            content: content.clone(),
            location: if link.is_empty() {
                location.clone()
            } else {
                gone.clone()
            },
        });
    }
    out
}

/// Adds a `Drop` to each `Unlink` in `changes` that takes the last name of `inode`. Only a `Drop`
/// makes recovery discard the uncommitted writes of the file.
pub(super) fn drop_content_with_last_name(inode: &VolumeInode, changes: &mut Vec<RecordChange>) {
    if inode.kind == FileKind::Dir || inode.has_other_names() {
        return;
    }
    let is_own = |id: &FileId| inode.shown.versions.iter().any(|version| version.id == *id);
    let end = |change: &RecordChange| match change {
        RecordChange::Unlink { id, content, .. } if is_own(id) => {
            Some(RecordChange::drop_versions(*id, content.clone()))
        }
        _ => None,
    };
    let drops: Vec<RecordChange> = changes.iter().filter_map(end).collect();
    changes.extend(drops);
}

/// Returns the ids and dots of the link records of the inode's primary name.
pub(super) fn dots_of_name(i: &VolumeInode) -> Vec<FileDots> {
    let dots = |l: &VersionRef| FileDots {
        id: l.id,
        content: vec![l.content],
        location: vec![l.location],
    };
    i.shown.link_records.iter().map(dots).collect()
}

/// Returns whether an inode is a conflict copy with uncommitted writes.
pub(super) fn is_dirty_copy(table: &InodeTable, i: &VolumeInode) -> bool {
    i.shown.role != EntryRole::Main && table.is_dirty(i.ino)
}

/// Fails for a conflict copy with uncommitted writes. Such a copy can be removed, but not moved or
/// linked: recovery would attribute the writes to the wrong file.
pub(super) fn reject_dirty_conflict_copy(table: &InodeTable, i: &VolumeInode) -> FsResult<()> {
    if is_dirty_copy(table, i) {
        return Err(busy());
    }
    Ok(())
}
