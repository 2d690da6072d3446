//! Atomic exchange of two names (`RENAME_EXCHANGE`).

use super::names::{created_file_id, is_inside};
use super::{FsResult, VolumeFs, save};
use crate::base::clock;
use crate::base::name::EntryName;
use crate::model::record::change::{MetadataUpdate as Field, RecordChange};
use crate::model::record::model::FileKind;
use crate::storage::journal::JournalPatch;
use crate::volume::error::VolumeError;
use crate::volume::inode::{ChildEntry, InodeNumber};
use crate::volume::inode_table::InodeTable;

impl VolumeFs {
    /// Swaps the names of two files or directories.
    ///
    /// # Errors
    /// Fails with `NotFound` if either name is missing, `Invalid` if the entries are nested,
    /// `ReadOnly`, or a journal error.
    pub fn exchange(
        &self,
        (from, old): (InodeNumber, &[u8]),
        (to, new): (InodeNumber, &[u8]),
    ) -> FsResult<()> {
        let (old, new) = (EntryName::new(old)?, EntryName::new(new)?);
        self.check_name_writable(from, &old)?;
        self.check_name_writable(to, &new)?;
        if self.local_rename((from, &old), (to, &new), rustix::fs::RenameFlags::EXCHANGE)? {
            return Ok(());
        }
        let before = [self.resolve_ids(from, &old)?, self.resolve_ids(to, &new)?];
        let mut table = self.lock_for_name_change(|table: &mut InodeTable| {
            let both = [
                self.resolve_as_primary(table, from, &old)?,
                self.resolve_as_primary(table, to, &new)?,
            ];
            Ok(both.into_iter().flatten().collect())
        })?;
        let one = self.resolve_as_primary(&mut table, from, &old)?;
        let one = one.ok_or(VolumeError::NotFound)?;
        let other = self.resolve_as_primary(&mut table, to, &new)?;
        let other = other.ok_or(VolumeError::NotFound)?;
        if one == other {
            return Ok(());
        }
        if is_inside(&table, to, one) || is_inside(&table, from, other) {
            return Err(VolumeError::Invalid("a directory cannot move into itself"));
        }
        let now = clock::now_ns();
        let mut changes = self.move_changes(&mut table, (one, None), (to, &new))?;
        let back = self.move_changes(&mut table, (other, None), (from, &old))?;
        let split_ids = [
            (one, created_file_id(&changes)),
            (other, created_file_id(&back)),
        ];
        changes.extend(back);
        for dir in [from, to] {
            changes.push(RecordChange::Field {
                id: table.inode(dir)?.id(),
                field: Field::SetMtime(now),
            });
        }
        let patches = changes.into_iter().map(JournalPatch::Meta).collect();
        let since = self.volume.log(&mut table, patches)?;
        table.set_child(from, old.clone(), ChildEntry::Bound { ino: other, since });
        table.set_child(to, new.clone(), ChildEntry::Bound { ino: one, since });
        table.mark_moved(one, to, new.clone(), now);
        table.mark_moved(other, from, old.clone(), now);
        for (ino, to, from) in [(one, to, from), (other, from, to)] {
            table.waiting.end(ino);
            if table.inode(ino)?.kind == FileKind::Dir {
                table.inode_mut(from)?.subdirs.adjust(-1);
                table.inode_mut(to)?.subdirs.adjust(1);
            }
        }
        for (ino, id) in split_ids {
            if let Some(id) = id {
                save::split_off_file(&mut table, ino, id)?;
            }
        }
        let notices = [
            self.name_notice(&table, (from, &old), Some(one), Some(other)),
            self.name_notice(&table, (to, &new), Some(other), Some(one)),
        ];
        let is_outdated = before.map(|ids| ids.map(|(ino, _)| ino)) != [Some(one), Some(other)];
        self.names_changed(table, [(from, old), (to, new)], notices, now, is_outdated);
        Ok(())
    }
}
