//! Atomic exchange of two names (`RENAME_EXCHANGE`).

use cellfs_base::clock;
use cellfs_model::record::model::FileKind;
use rustix::fs::RenameFlags;

use super::names::{created_file_id, is_inside};
use super::patches::from_changes;
use super::tenures::NameArrival;
use super::{FolderName, FsResult, RawFolderName, VolumeFs, save};
use crate::error::VolumeError;
use crate::inodes::inode::ChildEntry;

impl VolumeFs {
    /// Swaps the names of two files or directories.
    ///
    /// # Errors
    /// Fails with `NotFound` if either name is missing, `Invalid` if the entries are nested,
    /// `ReadOnly`, or a journal error.
    pub fn exchange(&self, from: RawFolderName<'_>, to: RawFolderName<'_>) -> FsResult<()> {
        let [old, new] = self.admit_names(from, to)?;
        let from = FolderName::new(from.dir, &old);
        let to = FolderName::new(to.dir, &new);
        if self.local_rename(from, to, RenameFlags::EXCHANGE)? {
            return Ok(());
        }
        self.prepare_index_move(from)?;
        self.prepare_index_move(to)?;
        let before = [self.resolve(from)?, self.resolve(to)?];
        let mut table = self.lock_names(&[from, to])?;
        let one = self.require_as_primary(&mut table, from)?;
        let other = self.require_as_primary(&mut table, to)?;
        if one == other {
            return Ok(());
        }
        if is_inside(&table, to.dir, one) || is_inside(&table, from.dir, other) {
            return Err(VolumeError::Invalid("a directory cannot move into itself"));
        }
        self.volume.limits.require_unprotected(to.name)?;
        let now = clock::now_ns();
        let forth = self.move_changes(&mut table, one, None, to)?;
        let back = self.move_changes(&mut table, other, None, from)?;
        let split_ids = [created_file_id(&forth), created_file_id(&back)];
        let mut patches = from_changes([forth, back].concat());
        // A program may save by an exchange with its temporary file, and may name the two in either order.
        let mut arrivals = Vec::new();
        for (moved, replaced, at, new_id) in [
            (one, other, to, split_ids[0]),
            (other, one, from, split_ids[1]),
        ] {
            let is_younger = table.inode(moved)?.created_ms > table.inode(replaced)?.created_ms;
            let continued = self
                .save_judge()
                .judge_rename(&table, moved, at, Some(replaced));
            let arrival = NameArrival {
                file: new_id.unwrap_or(table.inode(moved)?.id()),
                continued: continued.filter(|_| is_younger),
            };
            patches.extend(arrival.patch());
            arrivals.push((arrival, at));
        }
        let since = self.log_name_change(&mut table, patches, &[from.dir, to.dir], now)?;
        for (arrival, at) in arrivals {
            arrival.note(&mut table, at);
        }
        let moves = [(one, from.dir, to), (other, to.dir, from)];
        for (ino, _, FolderName { dir, name }) in moves.into_iter().rev() {
            table.set_child(dir, name.clone(), ChildEntry::Bound { ino, since });
        }
        for (ino, old_dir, FolderName { dir, name }) in moves {
            table.mark_moved(ino, dir, name.clone(), now);
            table.note_new_name(ino);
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
