//! Atomic exchange of two names (`RENAME_EXCHANGE`).

use rustix::fs::RenameFlags;

use super::names::{created_file_id, is_inside};
use super::patches::from_changes;
use super::{FsResult, VolumeFs, save};
use crate::base::clock;
use crate::base::name::EntryName;
use crate::model::record::model::FileKind;
use crate::volume::error::VolumeError;
use crate::volume::inode::{ChildEntry, InodeNumber};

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
        let (from, to) = ((from, &old), (to, &new));
        self.check_name_writable(from.0, from.1)?;
        self.check_name_writable(to.0, to.1)?;
        self.check_movable(from)?;
        self.check_movable(to)?;
        self.check_same_order(from.0, to.0)?;
        if self.local_rename(from, to, RenameFlags::EXCHANGE)? {
            return Ok(());
        }
        let before = [self.resolve(from)?, self.resolve(to)?];
        let mut table = self.lock_names(&[from, to])?;
        let one = self.require_as_primary(&mut table, from)?;
        let other = self.require_as_primary(&mut table, to)?;
        if one == other {
            return Ok(());
        }
        if is_inside(&table, to.0, one) || is_inside(&table, from.0, other) {
            return Err(VolumeError::Invalid("a directory cannot move into itself"));
        }
        self.volume.limits().require_unprotected(to.1)?;
        let now = clock::now_ns();
        let forth = self.move_changes(&mut table, (one, None), to)?;
        let back = self.move_changes(&mut table, (other, None), from)?;
        let split_ids = [created_file_id(&forth), created_file_id(&back)];
        let patches = from_changes([forth, back].concat());
        let since = self.log_name_change(&mut table, patches, &[from.0, to.0], now)?;
        let moves = [(one, from.0, to), (other, to.0, from)];
        for (ino, _, (dir, name)) in moves.into_iter().rev() {
            table.set_child(dir, name.clone(), ChildEntry::Bound { ino, since });
        }
        for (ino, old_dir, (dir, name)) in moves {
            table.mark_moved(ino, dir, name.clone(), now);
            table.waiting.end(ino);
            if table.inode(ino)?.kind == FileKind::Dir {
                table.inode_mut(old_dir)?.subdirs.adjust(-1);
                table.inode_mut(dir)?.subdirs.adjust(1);
            }
        }
        for (ino, id) in [one, other].into_iter().zip(split_ids) {
            if let Some(id) = id {
                save::split_off_file(&mut table, ino, id)?;
            }
        }
        let notices = [
            self.name_notice(&table, from, Some(one), Some(other)),
            self.name_notice(&table, to, Some(other), Some(one)),
        ];
        let is_outdated = before != [Some(one), Some(other)];
        self.names_changed(table, [from, to], notices, now, is_outdated);
        Ok(())
    }
}
